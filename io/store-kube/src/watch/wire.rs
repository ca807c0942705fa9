//! Wire formats of Kubernetes lists and watch events.

use http_body_util::BodyExt;
use kube::client::Body;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::KubeError;

/// One page of a list.
#[derive(Deserialize)]
pub(super) struct Page<'a> {
    pub(super) metadata: PageMeta,
    /// The objects on this page. An empty list may be sent as `null` or omitted.
    #[serde(borrow, default)]
    pub(super) items: Option<Vec<&'a RawValue>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PageMeta {
    pub(super) resource_version: String,
    /// The continue token for the next page. Absent or empty on the last page.
    #[serde(rename = "continue", default)]
    pub(super) next: Option<String>,
}

/// One line of a watch response, which holds one event.
#[derive(Deserialize)]
pub(super) struct Line<'a> {
    #[serde(rename = "type")]
    pub(super) kind: Kind,
    #[serde(borrow)]
    pub(super) object: &'a RawValue,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(super) enum Kind {
    Added,
    Modified,
    Deleted,
    Bookmark,
    Error,
}

/// The metadata that identifies an object: name, namespace and resource version.
#[derive(Deserialize)]
pub(super) struct Head {
    metadata: HeadMeta,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct HeadMeta {
    name: String,
    #[serde(default)]
    namespace: Option<String>,
    resource_version: String,
}

impl Head {
    /// Returns `NAMESPACE/NAME`, or just the name if the object has no namespace.
    pub(super) fn name(&self) -> Box<str> {
        match self.metadata.namespace.as_deref() {
            None | Some("") => self.metadata.name.as_str().into(),
            Some(namespace) => format!("{namespace}/{}", self.metadata.name).into(),
        }
    }

    pub(super) fn version(&self) -> &str {
        &self.metadata.resource_version
    }
}

/// A `BOOKMARK` event: the resource version that the watch has reached, without any changed object.
#[derive(Deserialize)]
pub(super) struct Bookmark {
    metadata: BookmarkMeta,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct BookmarkMeta {
    resource_version: String,
    #[serde(default)]
    annotations: Option<BookmarkNotes>,
}

#[derive(Deserialize)]
struct BookmarkNotes {
    #[serde(rename = "k8s.io/initial-events-end", default)]
    initial_events_end: Option<String>,
}

impl Bookmark {
    pub(super) fn version(&self) -> &str {
        &self.metadata.resource_version
    }

    /// Returns true if this bookmark marks the end of a streaming list.
    pub(super) fn ends_list(&self) -> bool {
        let notes = self.metadata.annotations.as_ref();
        notes.and_then(|notes| notes.initial_events_end.as_deref()) == Some("true")
    }
}

/// Reads an HTTP response body line by line.
pub(super) struct Lines {
    body: Body,
    /// Bytes that were received but not yet returned.
    buffer: Vec<u8>,
    /// Number of bytes at the start of `buffer` that are known to contain no newline.
    searched: usize,
}

impl Lines {
    pub(super) fn new(body: Body) -> Lines {
        Lines { body, buffer: Vec::new(), searched: 0 }
    }

    /// Returns the next line without its newline, or None once the response has ended. Cancel-safe: dropping the future loses
    /// no data.
    pub(super) async fn next_line(&mut self) -> Result<Option<Vec<u8>>, KubeError> {
        loop {
            let new = self.buffer.get(self.searched..).unwrap_or_default();
            if let Some(position) = new.iter().position(|byte| *byte == b'\n') {
                let rest = self.buffer.split_off(self.searched + position + 1);
                let mut line = std::mem::replace(&mut self.buffer, rest);
                line.pop();
                self.searched = 0;
                return Ok(Some(line));
            }
            self.searched = self.buffer.len();
            match self.body.frame().await {
                Some(Ok(frame)) => {
                    if let Some(data) = frame.data_ref() {
                        self.buffer.extend_from_slice(data);
                    }
                }
                Some(Err(error)) => return Err(error.into()),
                // Discard an incomplete last line. The next watch receives that event again.
                None => return Ok(None),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_and_pages_are_read_without_their_objects() {
        let text = r#"{"type":"ADDED","object":{"metadata":{"name":"web","namespace":"shop","resourceVersion":"7"},"spec":1}}"#;
        let line: Line<'_> = serde_json::from_slice(text.as_bytes()).unwrap();
        let head: Head = serde_json::from_str(line.object.get()).unwrap();
        assert_eq!((line.kind, &*head.name(), head.version()), (Kind::Added, "shop/web", "7"));
        let text = r#"{"metadata":{"resourceVersion":"9","continue":"x"},"items":null}"#;
        let page: Page<'_> = serde_json::from_str(text).unwrap();
        assert_eq!((page.items.is_none(), page.metadata.next.as_deref()), (true, Some("x")));
    }

    #[test]
    fn only_a_marked_bookmark_ends_a_list() {
        let bookmark = |notes: &str| {
            let text = format!(r#"{{"metadata":{{"resourceVersion":"9","annotations":{notes}}}}}"#);
            serde_json::from_str::<Bookmark>(&text).unwrap().ends_list()
        };
        assert!(bookmark(r#"{"k8s.io/initial-events-end":"true"}"#));
        assert!(!bookmark("null") && !bookmark("{}"));
    }

    #[test]
    fn response_is_split_into_complete_lines() {
        let runtime = tartan_threads::Runtime::start("lines").unwrap();
        let lines = runtime.wait(async {
            let mut lines = Lines::new(Body::from(b"one\n\ntwo\nthr".to_vec()));
            let mut found = Vec::new();
            while let Ok(Some(line)) = lines.next_line().await {
                found.push(String::from_utf8(line).unwrap());
            }
            found
        });
        assert_eq!(lines.unwrap(), ["one", "", "two"]);
    }
}

//! Describes kinds of Kubernetes objects, and builds their API paths.

use std::fmt::Write;
use std::time::Duration;

use serde_json::Value;

use crate::Pause;

/// Maximum duration of one watch request. Each request lasts a random time between half of this value and all of it.
pub(crate) const WATCH_DURATION: Duration = Duration::from_secs(600);
/// Number of objects per page of a list.
const PAGE_SIZE: u32 = 500;
/// The `Accept` header value that requests only metadata, for [`Resource::metadata_only`].
const METADATA: &str = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1";
const METADATA_LIST: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
const JSON: &str = "application/json";
/// The API path of CustomResourceDefinitions.
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

/// The API path and plural name under which a server serves a kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Place {
    /// The path of the API, such as `/api/v1`.
    pub(crate) api: &'static str,
    pub(crate) plural: &'static str,
}

impl Place {
    /// Returns the name of the kind's CustomResourceDefinition, or `None` in the core API.
    pub(crate) fn definition(self) -> Option<String> {
        let (group, _) = self.api.strip_prefix("/apis/")?.split_once('/')?;
        Some(format!("{}.{group}", self.plural))
    }

    /// Returns the name of the APIService that routes requests for the kind, or `None` in the core API.
    pub(crate) fn api_service(self) -> Option<String> {
        let (group, version) = self.api.strip_prefix("/apis/")?.split_once('/')?;
        Some(format!("{version}.{group}"))
    }
}

/// A kind of Kubernetes object, with optional filters for which objects to read.
#[derive(Debug, Clone)]
pub struct Resource {
    first: Place,
    others: Vec<Place>,
    namespace: Option<String>,
    /// The field or label selector, as a URL query parameter.
    selector: Option<String>,
    /// The selector as a JSON pointer (RFC 6901) and the values allowed there, for checking objects locally.
    selected: Option<(String, Vec<String>)>,
    is_metadata_only: bool,
    /// The API in which an extension API server stores the objects.
    pub(crate) storage: Option<&'static str>,
    pub(crate) is_custom: bool,
    pub(crate) is_optional: bool,
    pub(crate) watch_duration: Duration,
    pub(crate) reports_progress: bool,
    pub(crate) pause: Option<Pause>,
}

impl Resource {
    /// Describes a built-in kind by the path of its API, such as `/api/v1`, and its plural name.
    pub fn builtin(api: &'static str, plural: &'static str) -> Resource {
        Resource {
            first: Place { api, plural },
            others: Vec::new(),
            namespace: None,
            selector: None,
            selected: None,
            is_metadata_only: false,
            storage: None,
            is_custom: false,
            is_optional: false,
            watch_duration: WATCH_DURATION,
            reports_progress: false,
            pause: None,
        }
    }

    /// Describes a kind that is defined by a CustomResourceDefinition.
    pub fn custom(api: &'static str, plural: &'static str) -> Resource {
        Resource { is_custom: true, ..Resource::builtin(api, plural) }
    }

    /// Adds an alternative API and plural name under which a server may serve the kind. Watches try it too.
    #[must_use]
    pub fn or_in(mut self, api: &'static str, plural: &'static str) -> Resource {
        self.others.push(Place { api, plural });
        self
    }

    /// Declares that an extension API server may serve the kind, and stores its objects in this other API. A watch does not wait
    /// for such a server while it is down. The caller must follow the other API, too.
    #[must_use]
    pub fn stored_in(mut self, api: &'static str) -> Resource {
        self.storage = Some(api);
        self
    }

    /// Selects only the objects in `namespace`.
    #[must_use]
    pub fn in_namespace(mut self, namespace: &str) -> Resource {
        self.namespace = Some(namespace.into());
        self
    }

    /// Selects only the objects that have this value in a field, such as `spec.nodeName`.
    #[must_use]
    pub fn with_field(mut self, field: &str, value: &str) -> Resource {
        self.selector = Some(format!("fieldSelector={}", encode(&format!("{field}={value}"))));
        self.selected = Some((format!("/{}", field.replace('.', "/")), vec![value.into()]));
        self
    }

    /// Selects only the objects that have this label and value.
    #[must_use]
    pub fn with_label(mut self, label: &str, value: &str) -> Resource {
        self.selector = Some(format!("labelSelector={}", encode(&format!("{label}={value}"))));
        self.selected = Some((format!("/metadata/labels/{}", label.replace('/', "~1")), vec![value.into()]));
        self
    }

    /// Selects only the objects that have this label with one of these values.
    #[must_use]
    pub fn with_label_in(mut self, label: &str, values: Vec<String>) -> Resource {
        self.selector =
            Some(format!("labelSelector={}", encode(&format!("{label} in ({})", values.join(",")))));
        self.selected = Some((format!("/metadata/labels/{}", label.replace('/', "~1")), values));
        self
    }

    /// Requests only the objects' metadata.
    #[must_use]
    pub fn metadata_only(mut self) -> Resource {
        self.is_metadata_only = true;
        self
    }

    /// Marks the kind as optional: if the server does not serve it, it is treated as having no objects.
    #[must_use]
    pub fn optional(mut self) -> Resource {
        self.is_optional = true;
        self
    }

    /// Makes a watch report [`Event::Progress`](crate::Event::Progress) at least at this interval, for as long as it works. It
    /// sends a new request each time.
    #[must_use]
    pub fn with_progress_every(mut self, interval: Duration) -> Resource {
        (self.reports_progress, self.watch_duration) = (true, interval);
        self
    }

    /// Makes a watch report [`Event::Progress`](crate::Event::Progress), and obey `pause`.
    #[must_use]
    pub fn paused_by(mut self, pause: Pause) -> Resource {
        (self.reports_progress, self.pause) = (true, Some(pause));
        self
    }

    /// Returns true while the watch is paused.
    pub fn is_paused(&self) -> bool {
        self.pause.as_ref().is_some_and(Pause::has_begun)
    }

    /// Returns the kind's primary API location.
    pub(crate) fn first(&self) -> Place {
        self.first
    }

    /// Returns the API location at `position`, where 0 is the primary one, or `None` if `position` is out of range.
    pub(crate) fn place(&self, position: usize) -> Option<Place> {
        match position.checked_sub(1) {
            None => Some(self.first),
            Some(position) => self.others.get(position).copied(),
        }
    }

    /// Returns all API locations where a server may serve the kind.
    pub(crate) fn places(&self) -> impl Iterator<Item = Place> {
        [self.first].into_iter().chain(self.others.iter().copied())
    }

    /// Returns true if an object matches the selector, or if there is no selector.
    pub(crate) fn has(&self, object: &Value) -> bool {
        let is_value = |(place, values): &(String, Vec<String>)| {
            object.pointer(place).is_some_and(|found| values.iter().any(|value| found == value))
        };
        self.selected.as_ref().is_none_or(is_value)
    }

    /// Returns the path of the collection.
    pub(crate) fn path(&self, Place { api, plural }: Place) -> String {
        match &self.namespace {
            Some(namespace) => format!("{api}/namespaces/{namespace}/{plural}"),
            None => format!("{api}/{plural}"),
        }
    }

    /// Returns the path of one object. For a namespaced object, `name` may be `NAMESPACE/NAME`.
    pub(crate) fn object_path(&self, place: Place, name: &str) -> String {
        match name.split_once('/') {
            Some((namespace, name)) => {
                format!("{}/namespaces/{namespace}/{}/{name}", place.api, place.plural)
            }
            None => format!("{}/{name}", self.path(place)),
        }
    }

    /// Returns the path of the kind's CustomResourceDefinition. Returns `None` for built-in kinds and for optional kinds, whose
    /// definitions belong to other software and which the client may not be allowed to read.
    pub(crate) fn definition(&self, place: Place) -> Option<String> {
        let is_required = self.is_custom && !self.is_optional;
        place.definition().filter(|_| is_required).map(|name| format!("{DEFINITIONS}/{name}"))
    }

    /// Returns the URL path of one page of the list. `token` is the previous page's continue token.
    pub(crate) fn page(&self, place: Place, token: Option<&str>) -> String {
        let token = token.map(|token| format!("&continue={}", encode(token)));
        self.query(place, &format!("limit={PAGE_SIZE}{}", token.unwrap_or_default()))
    }

    /// Returns the URL path of a watch that starts at the resource version `from`. Without `from`, the server first sends all
    /// existing objects.
    pub(crate) fn watch(&self, place: Place, from: Option<&str>, seconds: u64) -> String {
        let start = match from {
            Some(version) => format!("resourceVersion={}", encode(version)),
            None => "sendInitialEvents=true&resourceVersionMatch=NotOlderThan".into(),
        };
        self.query(place, &format!("watch=1&allowWatchBookmarks=true&timeoutSeconds={seconds}&{start}"))
    }

    fn query(&self, place: Place, query: &str) -> String {
        let selector = self.selector.as_ref().map(|selector| format!("&{selector}")).unwrap_or_default();
        format!("{}?{query}{selector}", self.path(place))
    }

    /// Returns the `Accept` header value for a list or for single objects.
    pub(crate) fn accept(&self, is_list: bool) -> &'static str {
        match (self.is_metadata_only, is_list) {
            (true, true) => METADATA_LIST,
            (true, false) => METADATA,
            (false, _) => JSON,
        }
    }
}

/// Percent-encodes every byte except letters, digits and `-._~` (RFC 3986, section 2).
fn encode(text: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => encoded.push(byte.into()),
            // Writing to a `String` cannot fail.
            _ => drop(write!(encoded, "%{byte:02X}")),
        }
    }
    encoded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_those_of_the_kubernetes_api() {
        let pods = Resource::builtin("/api/v1", "pods").with_field("spec.nodeName", "n1");
        let core = pods.first();
        let base = "/api/v1/pods?watch=1&allowWatchBookmarks=true&timeoutSeconds=9";
        assert_eq!(
            pods.watch(core, Some("7"), 9),
            format!("{base}&resourceVersion=7&fieldSelector=spec.nodeName%3Dn1")
        );
        assert!(pods.watch(core, None, 9).contains("&sendInitialEvents=true&"));
        assert_eq!(pods.object_path(core, "shop/web"), "/api/v1/namespaces/shop/pods/web");
        let api = "/apis/coordination.k8s.io/v1";
        let leases = Resource::builtin(api, "leases").in_namespace("kube-node-lease");
        let path = format!("{api}/namespaces/kube-node-lease/leases");
        assert_eq!(leases.page(leases.first(), Some("a=")), format!("{path}?limit=500&continue=a%3D"));
        assert_eq!(leases.object_path(leases.first(), "n1"), format!("{path}/n1"));
        let definition = Resource::custom("/apis/a.example/v1", "pools");
        let definition = definition.definition(definition.first());
        assert_eq!(definition, Some(format!("{DEFINITIONS}/pools.a.example")));
        let pools = Resource::custom("/apis/a/v1", "pools").or_in("/apis/b/v1", "ippools");
        let places = (0..3).map(|position| pools.place(position).map(|place| pools.path(place)));
        let paths = ["/apis/a/v1/pools", "/apis/b/v1/ippools"].map(|path| Some(path.to_owned()));
        assert_eq!(places.collect::<Vec<_>>(), [&paths[..], &[None]].concat());
    }
}

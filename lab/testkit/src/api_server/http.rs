//! A minimal HTTP/1.1 server for Kubernetes API clients, with one thread per connection.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Write};
use std::net::TcpStream;

use serde_json::{Value, json};

use super::objects::{Change, Key, Objects, Selection};
use super::{Shared, State};

struct Request {
    method: String,
    path: String,
    query: BTreeMap<String, String>,
    format: String,
    token: String,
    body: Value,
}

/// The response to a request.
enum Answer {
    Object(Value),
    Error { code: u16, reason: &'static str, message: String, retry_after: u64 },
    Watch { kind: Key, selection: Selection, from: u64, list: Option<Vec<Value>> },
}

/// Answers the requests of a connection, until one side closes it.
pub(super) fn serve(connection: TcpStream, shared: &Shared) {
    let Ok(clone) = connection.try_clone() else { return };
    let (mut reader, mut writer) = (BufReader::new(clone), connection);
    // A read error means that the client has disconnected.
    while let Ok(Some(request)) = read(&mut reader) {
        let answer = {
            let mut state = shared.state.lock().unwrap();
            if state.faults.is_away {
                return;
            }
            let is_watch = request.query.get("watch").is_some_and(|value| value == "1");
            let method = if is_watch { "WATCH" } else { request.method.as_str() };
            state.requests.push(format!("{method} {}", request.path));
            let answer = state.answer(&request);
            shared.changed.notify_all();
            answer
        };
        if write(&mut writer, answer, shared).is_err() {
            return;
        }
    }
}

fn read(reader: &mut impl BufRead) -> io::Result<Option<Request>> {
    let mut line = String::new();
    if reader.read_line(&mut line)? == 0 {
        return Ok(None);
    }
    let mut words = line.split_whitespace().map(str::to_owned);
    let (method, target) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
    let mut headers = BTreeMap::new();
    loop {
        let mut line = String::new();
        reader.read_line(&mut line)?;
        let Some((name, value)) = line.split_once(':') else { break };
        headers.insert(name.to_ascii_lowercase(), value.trim().to_owned());
    }
    let length = headers.get("content-length").and_then(|length| length.parse().ok()).unwrap_or(0);
    let mut body = vec![0; length];
    reader.read_exact(&mut body)?;
    let (path, query) = target.split_once('?').unwrap_or((target.as_str(), ""));
    let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    let credentials = headers.remove("authorization").unwrap_or_default();
    Ok(Some(Request {
        method,
        path: path.into(),
        query: pairs.map(|(key, value)| (key.into(), decode(value))).collect(),
        format: headers.remove("content-type").unwrap_or_default(),
        token: credentials.trim_start_matches("Bearer ").into(),
        body: serde_json::from_slice(&body).unwrap_or_default(),
    }))
}

fn decode(text: &str) -> String {
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let (code, rest) = part.split_at(2);
        bytes.push(u8::from_str_radix(code, 16).unwrap());
        bytes.extend(rest.as_bytes());
    }
    String::from_utf8(bytes).unwrap()
}

fn write(writer: &mut impl Write, answer: Answer, shared: &Shared) -> io::Result<()> {
    let (code, body, retry_after) = match answer {
        Answer::Watch { kind, selection, from, list } => {
            return watch(writer, shared, &kind, &selection, from, list);
        }
        Answer::Object(body) => (200, body, 0),
        Answer::Error { code, reason, message, retry_after } => {
            (code, status(code, reason, &message), retry_after)
        }
    };
    let body = body.to_string();
    let retry = if retry_after > 0 { format!("Retry-After: {retry_after}\r\n") } else { String::new() };
    write!(
        writer,
        "HTTP/1.1 {code} X\r\nContent-Type: application/json\r\n{retry}Content-Length: {}\r\n\r\n{body}",
        body.len()
    )?;
    writer.flush()
}

fn status(code: u16, reason: &str, message: &str) -> Value {
    json!({"kind": "Status", "status": "Failure", "code": code, "reason": reason, "message": message})
}

fn error(code: u16, reason: &'static str, message: &str) -> Answer {
    Answer::Error { code, reason, message: message.into(), retry_after: 0 }
}

fn not_found(path: &str) -> Answer {
    error(404, "NotFound", &format!("{path} not found"))
}

/// Writes one watch event as a separate HTTP chunk.
fn event(writer: &mut impl Write, kind: &str, object: &Value) -> io::Result<()> {
    let line = json!({"type": kind, "object": object}).to_string() + "\n";
    write!(writer, "{:x}\r\n{line}\r\n", line.len())?;
    writer.flush()
}

fn watch(
    writer: &mut impl Write,
    shared: &Shared,
    kind: &Key,
    selection: &Selection,
    from: u64,
    list: Option<Vec<Value>>,
) -> io::Result<()> {
    write!(writer, "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")?;
    writer.flush()?;
    let cut = || io::Error::from(io::ErrorKind::ConnectionAborted);
    if let Some(list) = list {
        if shared.state.lock().unwrap().faults.fails_streams {
            event(writer, "ERROR", &status(500, "InternalError", "a storage feature is disabled"))?;
            return write!(writer, "0\r\n\r\n");
        }
        let cut_after = shared.state.lock().unwrap().faults.cut_after;
        for (position, object) in list.iter().enumerate() {
            if cut_after.is_some_and(|after| position >= after) {
                return Err(cut());
            }
            event(writer, "ADDED", object)?;
        }
        let notes = json!({"k8s.io/initial-events-end": "true"});
        event(
            writer,
            "BOOKMARK",
            &json!({"metadata": {"resourceVersion": from.to_string(), "annotations": notes}}),
        )?;
    }
    let (mut seen, mut state) = (from, shared.state.lock().unwrap());
    let ended = state.ended;
    loop {
        if state.faults.is_away {
            return Err(cut());
        }
        if seen < state.compacted {
            event(writer, "ERROR", &status(410, "Expired", "too old resource version"))?;
            break;
        }
        let is_new = |change: &&Change| revision(&change.object) > seen;
        let news: Vec<_> = state.changes.iter().filter(is_new).collect();
        for change in &news {
            let is_meant = change.key.is_of(kind) && selection.has(&change.object);
            if is_meant {
                event(writer, change.kind, &change.object)?;
            }
        }
        seen = news.last().map_or(seen, |change| revision(&change.object));
        if state.ended != ended {
            break;
        }
        state = shared.changed.wait(state).unwrap();
    }
    write!(writer, "0\r\n\r\n")?;
    writer.flush()
}

fn revision(object: &Value) -> u64 {
    object["metadata"]["resourceVersion"].as_str().and_then(|version| version.parse().ok()).unwrap_or(0)
}

impl State {
    fn answer(&mut self, request: &Request) -> Answer {
        if let Some((code, retry_after)) = self.faults.refusals.pop() {
            let message = "the server does not feel well".into();
            return Answer::Error { code, reason: "Unwell", message, retry_after };
        }
        if self.faults.token.as_ref().is_some_and(|token| *token != request.token) {
            return error(401, "Unauthorized", "Unauthorized");
        }
        if self.faults.unavailable.as_ref().is_some_and(|api| request.path.starts_with(api)) {
            return error(503, "ServiceUnavailable", "service unavailable");
        }
        if request.path == "/version" {
            return Answer::Object(json!({"major": "1", "minor": "36"}));
        }
        if let Some(served) = self.objects.served(&request.path) {
            return Answer::Object(served);
        }
        let Some((key, part)) = Key::parse(&request.path) else { return not_found(&request.path) };
        let Some(is_open) = self.objects.kind(&key) else { return not_found(&request.path) };
        match request.method.as_str() {
            "GET" if !key.name.is_empty() => self
                .objects
                .get(&key)
                .map_or_else(|| not_found(&request.path), |it| Answer::Object(it.clone())),
            "GET" => self.list_or_watch(key, request),
            "POST" if !is_open => error(405, "MethodNotAllowed", "the kind is terminating"),
            "POST" => self.create(key, &request.body),
            "PATCH" => self.patch(key, &part, request),
            "DELETE" => self.remove(&key, request),
            _ => error(405, "MethodNotAllowed", "there is no such method"),
        }
    }

    fn list_or_watch(&mut self, kind: Key, request: &Request) -> Answer {
        let query = |key: &str| request.query.get(key).map(String::as_str).unwrap_or_default();
        let mut selection = Selection::default();
        selection.add(false, query("fieldSelector"));
        selection.add(true, query("labelSelector"));
        let is_listing = query("sendInitialEvents") == "true";
        let is_watch = query("watch") == "1";
        if is_watch && !is_listing {
            let from = query("resourceVersion").parse().unwrap_or(0);
            if from > self.objects.revision() {
                return error(504, "Timeout", "Too large resource version");
            }
            return Answer::Watch { kind, selection, from, list: None };
        }
        if is_watch && self.faults.rejects_streaming_lists {
            return error(422, "Invalid", "resourceVersionMatch: Forbidden: it is forbidden for watch");
        }
        let objects: &Objects = self.faults.old.as_ref().unwrap_or(&self.objects);
        let from = objects.revision();
        let mut list: Vec<Value> = objects.of_kind(&kind, &selection).cloned().collect();
        if self.faults.lists_nothing {
            list.clear();
        }
        if is_watch {
            return Answer::Watch { kind, selection, from, list: Some(list) };
        }
        let start: usize = query("continue").parse().unwrap_or(0);
        if start > 0 && self.faults.expired_pages > 0 {
            self.faults.expired_pages -= 1;
            return error(410, "Expired", "The provided continue parameter is too old");
        }
        let limit = query("limit").parse().unwrap_or(usize::MAX);
        let more = list.len().saturating_sub(start).saturating_sub(limit);
        let next = if more > 0 { (start + limit).to_string() } else { String::new() };
        let items: Vec<Value> = list.into_iter().skip(start).take(limit).collect();
        Answer::Object(
            json!({"metadata": {"resourceVersion": from.to_string(), "continue": next}, "items": items}),
        )
    }

    fn create(&mut self, mut key: Key, body: &Value) -> Answer {
        let metadata = &body["metadata"];
        let start = metadata["generateName"].as_str().unwrap_or_default();
        let chosen = || format!("{start}{}", self.objects.revision());
        key.name = metadata["name"].as_str().map_or_else(chosen, str::to_owned);
        if self.objects.get(&key).is_some() {
            return error(409, "AlreadyExists", &format!("{} already exists", key.name));
        }
        Answer::Object(self.put(key, body.clone()))
    }

    /// Handles a PATCH request: a server-side apply, or a status patch that merges conditions by their type.
    fn patch(&mut self, key: Key, part: &str, request: &Request) -> Answer {
        let old = self.objects.get(&key).cloned();
        let is_apply = request.format.starts_with("application/apply-patch");
        if old.is_none() && (!is_apply || part == "status") {
            return not_found(&request.path);
        }
        let (mut object, body) = (old.unwrap_or_else(|| json!({})), &request.body);
        match (part, is_apply) {
            ("status", true) => object["status"] = body["status"].clone(),
            ("status", false) => {
                let mut conditions = object["status"]["conditions"].as_array().cloned().unwrap_or_default();
                for new in body["status"]["conditions"].as_array().into_iter().flatten() {
                    conditions.retain(|condition| condition["type"] != new["type"]);
                    conditions.push(new.clone());
                }
                object["status"]["conditions"] = conditions.into();
                for (name, value) in body["metadata"]["annotations"].as_object().into_iter().flatten() {
                    object["metadata"]["annotations"][name] = value.clone();
                }
                // A null value removes the key.
                if let Some(Value::Object(annotations)) = object.pointer_mut("/metadata/annotations") {
                    annotations.retain(|_, value| !value.is_null());
                }
            }
            _ => {
                for (field, value) in body.as_object().into_iter().flatten() {
                    if field != "status" {
                        object[field] = value.clone();
                    }
                }
            }
        }
        Answer::Object(self.put(key, object))
    }

    fn remove(&mut self, key: &Key, request: &Request) -> Answer {
        let uid = request.body.pointer("/preconditions/uid");
        match self.objects.get(key) {
            None => not_found(&request.path),
            Some(object) if uid.is_some_and(|uid| *uid != object["metadata"]["uid"]) => {
                error(409, "Conflict", "the uid in the precondition is another one")
            }
            Some(_) => self.delete(key).map_or_else(|| not_found(&request.path), Answer::Object),
        }
    }
}

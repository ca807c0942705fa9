//! Helpers that read an agent's metrics from its Unix socket, and compare them with `docs/reference/metrics.md`.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

const REFERENCE: &str = include_str!("../../../docs/reference/metrics.md");
/// Timeout for reading the agent's response.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends an HTTP GET request to an agent's Unix socket, and returns the status code and the body.
#[track_caller]
pub fn get(socket: &Path, path: &str, accept: &str) -> (u16, String) {
    let mut stream = UnixStream::connect(socket).expect("the socket");
    stream.set_read_timeout(Some(READ_TIMEOUT)).expect("to set a timeout");
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nAccept: {accept}\r\n\r\n");
    stream.write_all(request.as_bytes()).expect("to send the request");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("an answer");
    let (head, body) = answer.split_once("\r\n\r\n").expect("a head");
    (head.split(' ').nth(1).expect("a status").parse().expect("a number"), body.into())
}

/// Returns the value of every sample that an agent serves, keyed by metric name and labels.
#[track_caller]
pub fn samples(socket: &Path) -> BTreeMap<String, f64> {
    let text = text(socket);
    let samples = text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.rsplit_once(' '));
    samples.map(|(name, value)| (name.into(), value.parse().expect("a number"))).collect()
}

/// Returns the type of each metric that an agent serves, keyed by metric name.
#[track_caller]
pub fn exposed(socket: &Path) -> BTreeMap<String, String> {
    let text = text(socket);
    let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    types.map(|(name, kind)| (name.into(), kind.into())).collect()
}

/// Returns the type of each metric in the reference documentation, keyed by metric name.
pub fn reference() -> BTreeMap<String, String> {
    let row = |line: &str| {
        let mut cells = line.strip_prefix("| `")?.split('|').map(str::trim);
        Some((cells.next()?.trim_end_matches('`').to_owned(), cells.next()?.to_owned()))
    };
    REFERENCE.lines().filter_map(row).collect()
}

/// Asserts that the metrics with this prefix that an agent serves match the reference documentation in name and type.
#[track_caller]
pub fn assert_complete(socket: &Path, prefix: &str) {
    let of_these = |metrics: BTreeMap<String, String>| -> BTreeMap<String, String> {
        metrics.into_iter().filter(|(name, _)| name.starts_with(prefix)).collect()
    };
    assert_eq!(of_these(exposed(socket)), of_these(reference()));
}

#[track_caller]
fn text(socket: &Path) -> String {
    let (status, text) = get(socket, "/metrics", "*/*");
    assert_eq!(status, 200);
    text
}

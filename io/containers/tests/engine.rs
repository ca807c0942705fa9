//! Tests the client against a mock engine with canned responses.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests panic on unexpected results")]

use std::io::{BufRead, BufReader, Read, Write};
use std::ops::ControlFlow;
use std::os::unix::net::{UnixListener, UnixStream};
use std::thread::spawn;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tartan_containers::{Engine, EngineError};
use tempfile::TempDir;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Starts a mock engine that serves each connection by calling `answer` with the request line and the body.
fn engine(answer: fn(&str, &str, UnixStream)) -> (Engine, TempDir) {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("docker.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    spawn(move || {
        for stream in listener.incoming() {
            let stream = stream.unwrap();
            let mut lines = BufReader::new(stream.try_clone().unwrap());
            let (mut line, mut length) = (String::new(), 0);
            lines.read_line(&mut line).unwrap();
            loop {
                let mut header = String::new();
                lines.read_line(&mut header).unwrap();
                let Some((name, value)) = header.split_once(':') else { break };
                if name.eq_ignore_ascii_case("content-length") {
                    length = value.trim().parse().unwrap();
                }
            }
            let mut body = vec![0; length];
            lines.read_exact(&mut body).unwrap();
            answer(line.trim_end(), &String::from_utf8(body).unwrap(), stream);
        }
    });
    (Engine::new(&socket), folder)
}

fn reply(mut stream: UnixStream, status: &str, body: &str) {
    write!(stream, "HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
}

#[test]
fn responses_and_errors_are_distinguished() {
    let (engine, _folder) = engine(|line, body, stream| match line {
        "GET /networks/a HTTP/1.1" => reply(stream, "200 OK", r#"{"Name": "a"}"#),
        "POST /networks/create HTTP/1.1" => reply(stream, "201 Created", body),
        "DELETE /networks/a HTTP/1.1" => reply(stream, "204 No Content", ""),
        "GET /half HTTP/1.1" => reply(stream, "200 OK", r#"{"Name": "#),
        _ => reply(stream, "404 Not Found", r#"{"message": "network b not found"}"#),
    });
    assert_eq!(engine.get("/networks/a", REQUEST_TIMEOUT).unwrap(), json!({"Name": "a"}));
    let network = json!({"Name": "a", "Driver": "tartan"});
    assert_eq!(engine.post("/networks/create", &network, REQUEST_TIMEOUT).unwrap(), network);
    assert_eq!(engine.delete("/networks/a", REQUEST_TIMEOUT).unwrap(), Value::Null);
    let refused = engine.get("/networks/b", REQUEST_TIMEOUT).unwrap_err();
    assert!(matches!(refused, EngineError::Refused { status: 404, .. }), "{refused:?}");
    assert_eq!(refused.to_string(), "request /networks/b failed: 404 network b not found");
    assert!(matches!(engine.get("/half", REQUEST_TIMEOUT), Err(EngineError::Broken { .. })));
}

#[test]
fn requests_to_an_absent_or_hung_engine_fail_promptly() {
    let (engine, folder) = engine(|_, _, stream| {
        // Keep the connection open until the test ends.
        std::mem::forget(stream);
    });
    let start = Instant::now();
    let late = engine.get("/info", Duration::from_millis(200)).unwrap_err();
    assert!(matches!(late, EngineError::Broken { .. }), "{late:?}");
    assert!(start.elapsed() < REQUEST_TIMEOUT);
    let nowhere = folder.path().join("podman.sock");
    let absent = Engine::new(&nowhere).get("/info", REQUEST_TIMEOUT).unwrap_err();
    assert!(matches!(absent, EngineError::Absent { socket } if socket == nowhere));
}

#[test]
fn events_arrive_singly_and_the_callback_can_send_requests() {
    let (engine, _folder) = engine(|line, _, mut stream| {
        if !line.starts_with("GET /events?since=") {
            return reply(stream, "200 OK", "7");
        }
        stream.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n").unwrap();
        // Send two and a half events, then the rest of the third.
        for part in ["{\"at\": 1}\n{\"at\": 2}\n{\"a", "t\": 3}\n"] {
            write!(stream, "{:x}\r\n{part}\r\n", part.len()).unwrap();
        }
        stream.write_all(b"0\r\n\r\n").unwrap();
    });
    let mut seen = Vec::new();
    let followed = engine.follow("/events", |event| {
        assert_eq!(engine.get("/info", REQUEST_TIMEOUT).unwrap(), json!(7));
        seen.extend(event.map(|event| event["at"].clone()));
        ControlFlow::Continue(())
    });
    followed.unwrap();
    assert_eq!(seen, [1, 2, 3]);
    let mut calls = 0;
    let stopped = engine.follow("/events", |_| {
        calls += 1;
        ControlFlow::Break(())
    });
    stopped.unwrap();
    assert_eq!(calls, 1);
}

/// Responses must be short-lived, because an engine that is shutting down waits for open responses.
#[test]
fn events_continue_in_the_next_response_on_the_same_connection() {
    /// Returns the `since` and `until` parameters of a request line as a JSON object.
    fn times(line: &str) -> String {
        let (_, times) = line.trim_end().trim_end_matches(" HTTP/1.1").split_once("&since=").unwrap();
        let (since, until) = times.split_once("&until=").unwrap();
        format!(r#"{{"since": {since}, "until": {until}}}"#)
    }
    let (engine, _folder) = engine(|line, _, stream| {
        reply(stream.try_clone().unwrap(), "200 OK", &times(line));
        let mut next = String::new();
        BufReader::new(stream.try_clone().unwrap()).read_line(&mut next).unwrap();
        reply(stream, "200 OK", &times(&next));
    });
    let mut seen = Vec::new();
    let followed = engine.follow("/events?filters=x", |event| {
        seen.extend(event);
        ControlFlow::Continue(())
    });
    followed.unwrap();
    assert_eq!(seen.len(), 2, "{seen:?}");
    let [first, next] = [0, 1].map(|at| ["since", "until"].map(|key| seen[at][key].as_u64().unwrap()));
    // Without `since`, the engine would send all past events.
    assert_eq!(first[1] - first[0], 2, "{seen:?}");
    // The first response ended before its `until`, so the next request may start earlier than that, but not later.
    assert!(next[0] <= first[1], "{seen:?}");
}

//! Tests the HTTP server's listening addresses, methods and limits.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tartan_http::{Handler, Limits, Listen, MAX_CONNECTIONS, Reply, serve, serve_with_limits};

struct Echo;

impl Handler for Echo {
    fn handle(&self, path: &str, accept: &str) -> Reply {
        assert!(path != "/panic", "a handler that fails");
        Reply::new(200, "text/plain; charset=utf-8", format!("{path} {accept}"))
    }
}

/// A handler that echoes the path and body of a POST request.
struct Mirror;

impl Handler for Mirror {
    fn handle(&self, _: &str, _: &str) -> Reply {
        Reply::new(404, "text/plain", String::new())
    }

    fn post(&self, path: &str, body: &[u8]) -> Reply {
        let body = format!("{path} {}", String::from_utf8_lossy(body));
        Reply::new(200, "text/plain", body)
    }
}

/// Returns a free loopback address and port. Each process uses its own IP address, so no other process takes the port before
/// the server binds it.
fn free_address() -> SocketAddr {
    let [_, a, b, c] = std::process::id().to_be_bytes();
    TcpListener::bind((Ipv4Addr::new(127, a, b, c), 0)).unwrap().local_addr().unwrap()
}

fn ask(address: SocketAddr, request: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

#[test]
fn only_local_addresses_are_accepted() {
    for good in [
        "unix:/run/a.sock",
        "/run/a.sock",
        "127.0.0.1:9091",
        "127.8.8.8:1",
        "[::1]:9091",
        "[::ffff:127.0.0.1]:1",
    ] {
        let listen: Listen = good.parse().unwrap();
        assert_eq!(listen.to_string().parse::<Listen>().unwrap(), listen);
    }
    let bad = [
        "",
        "/",
        "unix:",
        "unix:a",
        "a.sock",
        "0.0.0.0:9091",
        "[::]:9091",
        "192.0.2.1:1",
        "127.0.0.1",
        "127.0.0.1:0",
        "localhost:1",
        ":9091",
    ];
    for bad in bad {
        assert!(bad.parse::<Listen>().is_err(), "{bad}");
    }
}

#[test]
fn get_is_served_and_other_requests_are_rejected() {
    let address = free_address();
    let serving = serve(&Listen::Loopback(address), Arc::new(Echo)).unwrap();
    let answer = ask(address, "GET /a?b HTTP/1.1\r\nHost: x\r\nAccept: text/plain\r\n\r\n");
    assert!(answer.starts_with("HTTP/1.1 200") && answer.ends_with("\r\n\r\n/a text/plain"), "{answer}");
    let refused = ask(address, "POST /a HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n");
    assert!(refused.starts_with("HTTP/1.1 405") && refused.contains("GET, HEAD"), "{refused}");
    assert!(ask(address, "GET /panic HTTP/1.1\r\nHost: x\r\n\r\n").starts_with("HTTP/1.1 500"));
    assert!(ask(address, "no http\r\n\r\n").starts_with("HTTP/1.1 400"));
    assert!(ask(address, "GET /a HTTP/1.1\r\nHost: x\r\n\r\n").starts_with("HTTP/1.1 200"));
    // Binding an address in use fails with a helpful error, and dropping the server closes its socket.
    assert!(
        serve(&Listen::Loopback(address), Arc::new(Echo)).unwrap_err().to_string().contains("metrics_listen")
    );
    drop(serving);
    assert!(TcpStream::connect(address).is_err());
}

#[test]
fn post_is_served_up_to_the_body_limit() {
    let address = free_address();
    let limits = Limits { body: 8, ..Limits::default() };
    let _serving = serve_with_limits(&Listen::Loopback(address), Arc::new(Mirror), limits).unwrap();
    let post = |body: &str| {
        let length = body.len();
        ask(address, &format!("POST /a HTTP/1.1\r\nHost: x\r\nContent-Length: {length}\r\n\r\n{body}"))
    };
    let answer = post("12345678");
    assert!(answer.starts_with("HTTP/1.1 200") && answer.ends_with("/a 12345678"), "{answer}");
    assert!(post("123456789").starts_with("HTTP/1.1 413"));
    assert!(post("").starts_with("HTTP/1.1 200"));
}

#[test]
fn slow_clients_time_out_and_excess_clients_wait() {
    let address = free_address();
    let _serving = serve(&Listen::Loopback(address), Arc::new(Echo)).unwrap();
    let slow = |_| {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.write_all(b"GET / HTTP/1.1\r\n").unwrap();
        stream
    };
    let start = Instant::now();
    let held: Vec<TcpStream> = (0..MAX_CONNECTIONS).map(slow).collect();
    assert!(ask(address, "GET /a HTTP/1.1\r\nHost: x\r\n\r\n").starts_with("HTTP/1.1 200"));
    let waited = start.elapsed();
    assert!(waited > Duration::from_secs(1) && waited < Duration::from_secs(10), "{waited:?}");
    drop(held);
}

#[test]
fn unix_socket_is_removed_when_the_server_stops() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("m.sock");
    let serving = serve(&Listen::Unix(path.clone()), Arc::new(Echo)).unwrap();
    assert!(serve(&Listen::Unix(path.clone()), Arc::new(Echo)).is_err());
    drop(serving);
    assert!(!path.exists());
}

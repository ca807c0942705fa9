//! A test client that sends authorization requests as Envoy does: gRPC over HTTP/2 on a Unix socket.

use std::path::Path;

use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::body::Bytes;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::runtime::{Builder, Runtime};

pub const CHECK: &str = "/envoy.service.auth.v3.Authorization/Check";
/// Status codes of gRPC.
pub const OK: &str = "0";
pub const UNAVAILABLE: &str = "14";

pub struct Proxy {
    pub runtime: Runtime,
    pub sender: SendRequest<Full<Bytes>>,
}

impl Proxy {
    pub fn connect(path: &Path) -> Proxy {
        let runtime = Builder::new_current_thread().enable_io().enable_time().build().unwrap();
        let sender = runtime.block_on(async {
            let stream = tokio::net::UnixStream::connect(path).await.unwrap();
            let made = handshake(TokioExecutor::new(), TokioIo::new(stream)).await;
            let (sender, connection): (SendRequest<Full<Bytes>>, _) = made.unwrap();
            tokio::spawn(connection);
            sender
        });
        Proxy { runtime, sender }
    }

    /// Calls a gRPC method. Returns the gRPC status and the response body.
    pub fn call(&mut self, method: &str, body: Vec<u8>) -> hyper::Result<(String, Vec<u8>)> {
        let Proxy { runtime, sender } = self;
        let request = request(method, body);
        runtime.block_on(async {
            let response = sender.send_request(request).await?;
            let in_head = response.headers().get("grpc-status").cloned();
            let body = response.into_body().collect().await?;
            let behind = || body.trailers()?.get("grpc-status").cloned();
            let status = in_head.or_else(behind).expect("a status");
            Ok::<_, hyper::Error>((status.to_str().unwrap().to_owned(), body.to_bytes().to_vec()))
        })
    }

    /// Sends a `Check` call for a request with these encoded attributes.
    pub fn check(&mut self, attributes: &[u8]) -> (String, Vec<u8>) {
        self.call(CHECK, framed(&field(1, attributes))).unwrap()
    }
}

pub fn request(method: &str, body: Vec<u8>) -> Request<Full<Bytes>> {
    let request = Request::post(format!("http://authorizer{method}"));
    request.header("content-type", "application/grpc").body(Full::new(body.into())).unwrap()
}

pub fn framed(message: &[u8]) -> Vec<u8> {
    [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat()
}

/// Encodes a protobuf field that holds a string or a message (protobuf.dev, "Encoding").
pub fn field(number: u8, value: &[u8]) -> Vec<u8> {
    let mut bytes = vec![number << 3 | 2];
    let mut length = value.len();
    while length > 127 {
        bytes.push(length as u8 | 128);
        length >>= 7;
    }
    bytes.push(length as u8);
    [bytes.as_slice(), value].concat()
}

/// Encodes one end of a connection. The port must be below 128, so that it fits in a one-byte varint.
pub fn peer(address: &str, port: u8, principal: &str) -> Vec<u8> {
    let socket = [field(2, address.as_bytes()), vec![3 << 3, port]].concat();
    [field(1, &field(1, &socket)), field(4, principal.as_bytes())].concat()
}

pub fn header(name: &str, value: &str) -> Vec<u8> {
    field(3, &[field(1, name.as_bytes()), field(2, value.as_bytes())].concat())
}

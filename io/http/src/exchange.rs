//! A minimal HTTP client that sends one request over a stream and reads the whole response.

use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

/// A boxed connection error of any type.
pub type AnyError = Box<dyn std::error::Error + Send + Sync>;

/// Maximum size of a response body in bytes. The metrics of a node with thousands of peers take a few MiB.
const MAX_BODY: usize = 16 << 20;

/// Sends a request and reads the response. The caller must apply a timeout.
///
/// # Errors
/// Fails if the connection breaks, the response is not HTTP, or its body is too long.
pub async fn exchange<S>(stream: S, request: Request<Full<Bytes>>) -> Result<Response<Bytes>, AnyError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // Connection errors are reported through the request, so the task's result can be ignored.
    let connection = tokio::spawn(connection);
    let answer = sender.send_request(request).await?;
    let (head, body) = answer.into_parts();
    let body = Limited::new(body, MAX_BODY).collect().await?.to_bytes();
    connection.abort();
    Ok(Response::from_parts(head, body))
}

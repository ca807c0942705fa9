//! An HTTP server that serves one request per connection, with a handler that may block.

use std::convert::Infallible;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::header::{ACCEPT, ALLOW, CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tartan_rpc::{RpcError, SocketName};
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::task::spawn_blocking;

use crate::Listen;

/// Default maximum number of concurrent connections. Further clients wait.
pub const MAX_CONNECTIONS: usize = 16;
/// Maximum size of a request line and its headers, in bytes.
pub const MAX_HEAD: usize = 16 << 10;
/// Timeout for a client to send its request headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before retrying after a failed accept. Also the timeout for shutting down the runtime.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Stack size in bytes of the server thread and the handler threads.
const STACK_SIZE: usize = 512 << 10;

/// A handler of HTTP requests. `handle` and `post` may block for up to the connection's time limit.
pub trait Handler: Send + Sync + 'static {
    /// Returns the response to a GET request for `path`. `accept` is the value of the Accept header.
    fn handle(&self, path: &str, accept: &str) -> Reply;

    /// Returns the response to a POST request for `path`. The default is status 405 (method not allowed).
    fn post(&self, _path: &str, _body: &[u8]) -> Reply {
        Reply::text(405, "method not allowed; use GET\n")
    }

    /// Returns true if requests with any method are answered like GET requests.
    fn ignores_method(&self) -> bool {
        false
    }

    /// Returns an error response if the request must be rejected, or `None` to serve it. Must not block.
    fn refuse(&self, _head: &Head<'_>) -> Option<Reply> {
        None
    }

    /// Returns the headers to add to every response. Their names must be in lower case.
    fn headers(&self) -> &'static [(&'static str, &'static str)] {
        &[]
    }
}

/// A request without its body.
#[derive(Debug)]
pub struct Head<'a>(&'a Parts);

impl Head<'_> {
    /// Returns the URL's path.
    pub fn path(&self) -> &str {
        self.0.uri.path()
    }

    /// Returns the URL's query, or an empty string.
    pub fn query(&self) -> &str {
        self.0.uri.query().unwrap_or_default()
    }

    /// Returns a header's value, or an empty string if the value is not ASCII.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.0.headers.get(name).map(|value| value.to_str().unwrap_or_default())
    }
}

/// Limits on the resources that clients can use.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Maximum number of concurrent connections. Further clients wait.
    pub connections: usize,
    /// Maximum lifetime of a connection, even if it is active.
    pub time: Duration,
    /// Maximum size of a request body in bytes.
    pub body: usize,
}

impl Default for Limits {
    /// Returns limits that suit small, quick requests.
    fn default() -> Limits {
        Limits { connections: MAX_CONNECTIONS, time: Duration::from_secs(10), body: 16 << 10 }
    }
}

/// An HTTP response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reply {
    /// The HTTP status.
    pub status: u16,
    /// The value of the Content-Type header.
    pub content_type: &'static str,
    pub body: String,
    /// Further headers, whose values are numbers. Their names must be in lower case.
    pub headers: Vec<(&'static str, usize)>,
}

impl Reply {
    pub fn new(status: u16, content_type: &'static str, body: impl Into<String>) -> Reply {
        Reply { status, content_type, body: body.into(), headers: Vec::new() }
    }

    /// Creates a plain text response.
    pub fn text(status: u16, body: impl Into<String>) -> Reply {
        Reply::new(status, "text/plain; charset=utf-8", body)
    }
}

/// An error from starting an HTTP server.
#[derive(Debug, Error)]
pub enum HttpError {
    /// The Unix socket cannot be created.
    #[error("cannot serve HTTP")]
    Socket(#[from] RpcError),
    /// The listening address cannot be bound.
    #[error("cannot serve metrics at {listen}; if the address is in use, change metrics_listen")]
    Bind {
        listen: Listen,
        #[source]
        source: io::Error,
    },
    /// The server's thread or runtime cannot be created.
    #[error("cannot start the thread that serves HTTP")]
    Start(#[source] io::Error),
}

/// A running HTTP server. Dropping it stops the server.
#[derive(Debug)]
pub struct Serving {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
    /// Removes the Unix socket file when dropped.
    _name: Option<SocketName>,
    address: Option<SocketAddr>,
}

impl Serving {
    /// Returns the address and port that a TCP server listens on.
    pub fn address(&self) -> Option<SocketAddr> {
        self.address
    }
}

enum Bound {
    Unix(UnixListener),
    Tcp(TcpListener),
}

/// Starts a server with the default limits. It runs until the returned [`Serving`] is dropped.
///
/// # Errors
/// Fails if the address cannot be bound or the server's thread cannot be started.
pub fn serve(listen: &Listen, handler: Arc<dyn Handler>) -> Result<Serving, HttpError> {
    serve_with_limits(listen, handler, Limits::default())
}

/// Starts a server with custom limits. It runs until the returned [`Serving`] is dropped.
///
/// # Errors
/// Fails if the address cannot be bound or the server's thread cannot be started.
pub fn serve_with_limits(
    listen: &Listen,
    handler: Arc<dyn Handler>,
    limits: Limits,
) -> Result<Serving, HttpError> {
    let bind = |source| HttpError::Bind { listen: listen.clone(), source };
    let (bound, name) = match listen {
        Listen::Unix(path) => {
            let (listener, name) = tartan_rpc::Server::bind(path)?.into_parts();
            listener.set_nonblocking(true).map_err(bind)?;
            (Bound::Unix(listener), Some(name))
        }
        Listen::Loopback(address) => {
            let listener = TcpListener::bind(address).map_err(bind)?;
            listener.set_nonblocking(true).map_err(bind)?;
            (Bound::Tcp(listener), None)
        }
    };
    start(bound, name, handler, limits)
}

/// Starts a server like [`serve`], but on an existing listener, which may be reachable from other machines.
///
/// # Errors
/// Fails if the server's thread cannot be started.
pub fn serve_on(listener: TcpListener, handler: Arc<dyn Handler>) -> Result<Serving, HttpError> {
    listener.set_nonblocking(true).map_err(HttpError::Start)?;
    start(Bound::Tcp(listener), None, handler, Limits::default())
}

fn start(
    bound: Bound,
    name: Option<SocketName>,
    handler: Arc<dyn Handler>,
    limits: Limits,
) -> Result<Serving, HttpError> {
    let address = match &bound {
        Bound::Tcp(listener) => Some(listener.local_addr().map_err(HttpError::Start)?),
        Bound::Unix(_) => None,
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .enable_time()
        .max_blocking_threads(limits.connections)
        .thread_name("http-answer")
        .thread_stack_size(STACK_SIZE)
        .build()
        .map_err(HttpError::Start)?;
    let (stop, stopped) = oneshot::channel();
    let run = move || {
        runtime.spawn(async move {
            if let Err(error) = accept(bound, handler, limits).await {
                tracing::error!(%error, "the HTTP server failed");
            }
        });
        // This also completes when the sender is dropped.
        let _ = runtime.block_on(stopped);
        runtime.shutdown_timeout(RETRY_DELAY);
    };
    let thread = thread::Builder::new()
        .name("http".into())
        .stack_size(STACK_SIZE)
        .spawn(run)
        .map_err(HttpError::Start)?;
    Ok(Serving { stop: Some(stop), thread: Some(thread), _name: name, address })
}

impl Drop for Serving {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            thread.join().ok();
        }
    }
}

async fn accept(bound: Bound, handler: Arc<dyn Handler>, limits: Limits) -> io::Result<()> {
    let slots = Arc::new(Semaphore::new(limits.connections));
    match bound {
        Bound::Unix(listener) => {
            let listener = tokio::net::UnixListener::from_std(listener)?;
            loop {
                let Ok(slot) = slots.clone().acquire_owned().await else { return Ok(()) };
                match listener.accept().await {
                    Ok((stream, _)) => drop(tokio::spawn(connection(stream, handler.clone(), limits, slot))),
                    Err(error) => pause_after_accept_error(&error).await,
                }
            }
        }
        Bound::Tcp(listener) => {
            let listener = tokio::net::TcpListener::from_std(listener)?;
            loop {
                let Ok(slot) = slots.clone().acquire_owned().await else { return Ok(()) };
                match listener.accept().await {
                    Ok((stream, _)) => drop(tokio::spawn(connection(stream, handler.clone(), limits, slot))),
                    Err(error) => pause_after_accept_error(&error).await,
                }
            }
        }
    }
}

async fn pause_after_accept_error(error: &io::Error) {
    tracing::debug!(%error, "cannot accept an HTTP connection");
    tokio::time::sleep(RETRY_DELAY).await;
}

/// Serves one request on `stream`, and then releases `slot`.
async fn connection<S>(stream: S, handler: Arc<dyn Handler>, limits: Limits, slot: OwnedSemaphorePermit)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let service = service_fn(move |request: Request<Incoming>| answer(request, handler.clone(), limits.body));
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(MAX_HEAD)
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);
    if let Ok(Err(error)) = tokio::time::timeout(limits.time, served).await {
        tracing::debug!(%error, "HTTP client connection failed");
    }
    drop(slot);
}

async fn answer(
    request: Request<Incoming>,
    handler: Arc<dyn Handler>,
    max_body: usize,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let (head, body) = request.into_parts();
    let path = head.uri.path().to_owned();
    let headers = handler.headers();
    if let Some(refusal) = handler.refuse(&Head(&head)) {
        return Ok(response(refusal, headers));
    }
    let method = if handler.ignores_method() { Method::GET } else { head.method };
    let reply = match method {
        Method::GET | Method::HEAD => {
            let accept = head.headers.get(ACCEPT).and_then(|accept| accept.to_str().ok());
            let accept = accept.unwrap_or_default().to_owned();
            spawn_blocking(move || handler.handle(&path, &accept)).await
        }
        Method::POST => match Limited::new(body, max_body).collect().await {
            Ok(body) => spawn_blocking(move || handler.post(&path, &body.to_bytes())).await,
            Err(_) => Ok(Reply::text(413, "the request is truncated or too long\n")),
        },
        _ => Ok(Reply::text(405, "method not allowed; use GET\n")),
    };
    Ok(response(
        reply.unwrap_or_else(|_| Reply::text(500, "the agent failed to respond; see its log\n")),
        headers,
    ))
}

fn response(reply: Reply, headers: &[(&'static str, &'static str)]) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(reply.body)));
    *response.status_mut() = StatusCode::from_u16(reply.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(reply.content_type));
    for (name, value) in headers {
        response.headers_mut().insert(*name, HeaderValue::from_static(value));
    }
    for (name, value) in reply.headers {
        response.headers_mut().insert(name, value.into());
    }
    if response.status() == StatusCode::METHOD_NOT_ALLOWED {
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
    }
    response
}

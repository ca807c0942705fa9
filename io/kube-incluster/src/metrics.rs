//! Serves the agent's metrics over TLS to clients that the API server authorizes.

use std::convert::Infallible;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, HeaderValue, WWW_AUTHENTICATE};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;
use tartan_http::{AnyError, exchange};
use thiserror::Error;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::ApiServer;
use crate::access::{Access, Verdict};

/// Maximum number of concurrent connections. Further clients wait.
const MAX_CONNECTIONS: usize = 16;
/// The only path that is served.
const PATH: &str = "/metrics";
/// Maximum lifetime of a connection, including the token checks with the API server.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for the TLS handshake, and again for reading the request headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a request line and its headers, in bytes. A token can take a few KiB.
const MAX_HEAD: usize = 32 << 10;
/// Delay before retrying after a failed accept.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// An error from starting the metrics server.
#[derive(Debug, Error)]
pub enum MetricsError {
    /// The listening address cannot be bound.
    #[error("cannot listen on {address}")]
    Bind {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    /// The self-signed certificate cannot be created.
    #[error("cannot create a certificate")]
    Certificate(#[source] AnyError),
    /// The async runtime or its listener cannot be set up.
    #[error("cannot serve metrics")]
    Start(#[source] io::Error),
}

/// A metrics server whose socket is bound. [`MetricsServer::run`] starts serving.
pub struct MetricsServer {
    listener: TcpListener,
    config: Arc<ServerConfig>,
    state: Arc<State>,
}

struct State {
    access: Access,
    /// The address at which the agent serves its metrics.
    agent: SocketAddr,
}

impl MetricsServer {
    /// Binds `address` and generates a self-signed certificate. `agent` is the address at which the agent serves its metrics.
    ///
    /// # Errors
    /// Fails if the address cannot be bound or the certificate cannot be created.
    pub fn bind(
        address: SocketAddr,
        agent: SocketAddr,
        api: ApiServer,
    ) -> Result<MetricsServer, MetricsError> {
        let bind = |source| MetricsError::Bind { address, source };
        let listener = TcpListener::bind(address).map_err(bind)?;
        listener.set_nonblocking(true).map_err(bind)?;
        let config = Arc::new(self_signed_config(address).map_err(MetricsError::Certificate)?);
        Ok(MetricsServer { listener, config, state: Arc::new(State { access: Access::new(api), agent }) })
    }

    /// Returns the listening address.
    ///
    /// # Errors
    /// Fails if the socket's address cannot be read.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Serves requests until the process exits.
    ///
    /// # Errors
    /// Fails if the server cannot start.
    pub fn run(self) -> Result<Infallible, MetricsError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build();
        runtime.map_err(MetricsError::Start)?.block_on(self.accept()).map_err(MetricsError::Start)
    }

    async fn accept(self) -> io::Result<Infallible> {
        let listener = tokio::net::TcpListener::from_std(self.listener)?;
        let tls = TlsAcceptor::from(self.config);
        let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        loop {
            let slot = slots.clone().acquire_owned().await.map_err(io::Error::other)?;
            let Ok((stream, _)) = listener.accept().await else {
                sleep(RETRY_DELAY).await;
                continue;
            };
            let (tls, state) = (tls.clone(), self.state.clone());
            tokio::spawn(async move {
                // Ignore errors and timeouts, because they affect only this client.
                let _ = timeout(CONNECTION_TIMEOUT, serve(stream, tls, state)).await;
                drop(slot);
            });
        }
    }
}

/// Returns a TLS configuration with a new self-signed certificate. As with other Kubernetes components, clients trust the
/// server because of its network address, not because of a CA.
fn self_signed_config(address: SocketAddr) -> Result<ServerConfig, AnyError> {
    // Every TLS client supports P-256. Envoy, for example, does not offer P-384 by default.
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let certificate = rcgen::CertificateParams::new([address.ip().to_string()])?.self_signed(&key)?;
    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    #[expect(deprecated, reason = "all of Tartan's TLS uses ring, which has no post-quantum key exchange")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    Ok(config.with_no_client_auth().with_single_cert(vec![certificate.der().clone()], key.into())?)
}

async fn serve(stream: TcpStream, tls: TlsAcceptor, state: Arc<State>) -> Result<(), AnyError> {
    let stream = timeout(HEADER_TIMEOUT, tls.accept(stream)).await??;
    let service = service_fn(move |request: Request<Incoming>| {
        let state = state.clone();
        async move { Ok::<_, Infallible>(state.answer(request).await) }
    });
    http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(MAX_HEAD)
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service)
        .await?;
    Ok(())
}

impl State {
    async fn answer(&self, request: Request<Incoming>) -> Response<Full<Bytes>> {
        if request.uri().path() != PATH || request.method() != Method::GET {
            return text(StatusCode::NOT_FOUND, "use GET /metrics\n");
        }
        let header = request.headers().get(AUTHORIZATION).and_then(|header| header.to_str().ok());
        let Some(token) = header.and_then(|header| header.strip_prefix("Bearer ")) else {
            return unauthorized("send the token of a service account: Authorization: Bearer TOKEN\n");
        };
        match self.access.authorize(token.trim(), PATH).await {
            Ok(Verdict::Allowed) => {}
            Ok(Verdict::Unknown) => return unauthorized("the API server does not know this token\n"),
            Ok(Verdict::Forbidden) => {
                return text(
                    StatusCode::FORBIDDEN,
                    "a ClusterRole must allow get on nonResourceURLs /metrics\n",
                );
            }
            Err(error) => {
                let reason = format!("cannot verify the token with the API server: {error}\n");
                return text(StatusCode::SERVICE_UNAVAILABLE, &reason);
            }
        }
        let accept = request.headers().get(ACCEPT).cloned();
        match self.metrics(accept).await {
            Ok(answer) => answer.map(Full::new),
            Err(error) => text(StatusCode::BAD_GATEWAY, &format!("the agent does not answer: {error}\n")),
        }
    }

    /// Fetches the metrics from the agent.
    async fn metrics(&self, accept: Option<HeaderValue>) -> Result<Response<Bytes>, AnyError> {
        let stream = TcpStream::connect(self.agent).await?;
        let accept = accept.unwrap_or_else(|| HeaderValue::from_static("*/*"));
        let request = Request::get(PATH).header(HOST, self.agent.to_string()).header(ACCEPT, accept);
        let answer = exchange(stream, request.body(Full::default())?).await?;
        // Forward only the status, the body and its type. The other headers belong to the connection with the agent.
        let mut passed = Response::new(answer.body().clone());
        *passed.status_mut() = answer.status();
        if let Some(kind) = answer.headers().get(CONTENT_TYPE) {
            passed.headers_mut().insert(CONTENT_TYPE, kind.clone());
        }
        Ok(passed)
    }
}

fn unauthorized(reason: &str) -> Response<Full<Bytes>> {
    let mut answer = text(StatusCode::UNAUTHORIZED, reason);
    answer.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    answer
}

fn text(status: StatusCode, text: &str) -> Response<Full<Bytes>> {
    let mut answer = Response::new(Full::new(Bytes::from(text.to_owned())));
    *answer.status_mut() = status;
    answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    answer
}

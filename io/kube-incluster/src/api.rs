//! The API server as a pod reaches it, with the token of the pod's service account.

use std::env;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use http_body_util::Full;
use hyper::body::Bytes;
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST};
use hyper::{Method, Request, Response, StatusCode};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;
use tartan_http::{AnyError, exchange};
use thiserror::Error;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// The folder in which the kubelet puts the token and the authority's certificate.
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// How long one request may take.
const REQUEST_TIME: Duration = Duration::from_secs(10);
/// How long to wait before a request is tried again.
const PAUSE: Duration = Duration::from_secs(1);

/// The API server.
#[derive(Debug, Clone)]
pub struct ApiServer {
    host: String,
    port: u16,
    /// The folder with `token` and `ca.crt`. Both are read for each request, because the kubelet replaces the token every hour.
    account: PathBuf,
}

/// Why the API server did not do what it was asked.
#[derive(Debug, Error)]
pub enum ApiError {
    /// This is no pod.
    #[error("KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT are not set; run this in a pod")]
    NoPod,
    /// A file of the service account cannot be read.
    #[error("cannot read {path}; does the pod mount its service account's token?")]
    Account {
        /// The file.
        path: PathBuf,
        /// Why not.
        #[source]
        source: io::Error,
    },
    /// There is no connection, or no answer.
    #[error("cannot reach the API server at {host} port {port}")]
    Unreachable {
        /// Its name or address.
        host: String,
        /// Its port.
        port: u16,
        /// Why not.
        #[source]
        source: AnyError,
    },
    /// It refuses.
    #[error("the API server refuses {path}: {status} {message}")]
    Refused {
        /// What was asked for.
        path: String,
        /// The HTTP status.
        status: u16,
        /// Its reason.
        message: String,
    },
}

/// What became of an object that was to be the first of its kind.
#[derive(Debug, Clone, PartialEq)]
pub enum First {
    /// It was created.
    Created,
    /// There are others, which stay as they are. None are listed if one was created at the same moment.
    Others(Vec<Value>),
    /// There is none, but there was one.
    Deleted,
}

impl ApiServer {
    /// The one of this pod's cluster.
    ///
    /// # Errors
    /// When this is no pod.
    pub fn of_this_pod() -> Result<ApiServer, ApiError> {
        let port = env::var("KUBERNETES_SERVICE_PORT").ok().and_then(|port| port.parse().ok());
        let host = env::var("KUBERNETES_SERVICE_HOST").ok().filter(|host| !host.is_empty());
        let (host, port) = host.zip(port).ok_or(ApiError::NoPod)?;
        Ok(ApiServer::new(host, port, ACCOUNT.into()))
    }

    /// An API server, and the folder with the service account's files `token` and `ca.crt`.
    pub fn new(host: String, port: u16, account: PathBuf) -> ApiServer {
        ApiServer { host, port, account }
    }

    /// Creates an object unless there is one of its kind, or was one: objects at the path `traces` come after the first, and
    /// outlive it. Tries again for as long as `patience` gives an error, counted from the first try: the server may be away, or
    /// the kind not be defined yet.
    ///
    /// # Errors
    /// The last error.
    pub fn create_first(
        &self,
        path: &str,
        object: &Value,
        traces: &str,
        patience: impl Fn(&ApiError) -> Duration,
    ) -> Result<First, ApiError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build();
        let runtime = runtime.map_err(|source| self.unreachable(source.into()))?;
        let start = Instant::now();
        loop {
            match runtime.block_on(self.try_create_first(path, object, traces)) {
                Err(error) if start.elapsed() < patience(&error) => sleep(PAUSE),
                tried => return tried,
            }
        }
    }

    async fn try_create_first(&self, path: &str, object: &Value, traces: &str) -> Result<First, ApiError> {
        // Asked first, so that no trace of an object that comes meanwhile is taken for one of a deleted object.
        let had_one = !self.list(&format!("{traces}?limit=1")).await?.is_empty();
        let others = self.list(path).await?;
        if !others.is_empty() {
            return Ok(First::Others(others));
        }
        if had_one {
            return Ok(First::Deleted);
        }
        match self.create(path, object).await {
            Ok(_) => Ok(First::Created),
            // Another node was quicker.
            Err(ApiError::Refused { status: 409, .. }) => Ok(First::Others(Vec::new())),
            Err(error) => Err(error),
        }
    }

    async fn list(&self, path: &str) -> Result<Vec<Value>, ApiError> {
        let mut list = self.ask(Method::GET, path, None).await?;
        let items = list.get_mut("items").and_then(Value::as_array_mut);
        Ok(items.map(std::mem::take).unwrap_or_default())
    }

    /// Sends an object, and returns the server's answer.
    pub(crate) async fn create(&self, path: &str, object: &Value) -> Result<Value, ApiError> {
        self.ask(Method::POST, path, Some(object)).await
    }

    async fn ask(&self, method: Method, path: &str, object: Option<&Value>) -> Result<Value, ApiError> {
        let token = self.read("token")?;
        let body = object.map(Value::to_string).unwrap_or_default();
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(HOST, &self.host)
            .header(AUTHORIZATION, format!("Bearer {}", token.trim()))
            .header(ACCEPT, "application/json")
            .header(CONTENT_TYPE, "application/json")
            .body(Full::new(Bytes::from(body)))
            .map_err(|error| self.unreachable(error.into()))?;
        let answer = timeout(REQUEST_TIME, self.send(request)).await;
        let answer =
            answer.unwrap_or_else(|late| Err(late.into())).map_err(|error| self.unreachable(error))?;
        let value: Value = serde_json::from_slice(answer.body()).unwrap_or_default();
        if answer.status().is_success() {
            return Ok(value);
        }
        let message = value.get("message").and_then(Value::as_str).unwrap_or_default();
        Err(ApiError::Refused {
            path: path.into(),
            status: answer.status().as_u16(),
            message: if message.is_empty() { reason(answer.status()) } else { message.into() },
        })
    }

    async fn send(&self, request: Request<Full<Bytes>>) -> Result<Response<Bytes>, AnyError> {
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(self.read("ca.crt")?.as_bytes()) {
            roots.add(certificate?)?;
        }
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let config = config.with_root_certificates(roots).with_no_client_auth();
        let name = ServerName::try_from(self.host.clone())?;
        let stream = TcpStream::connect((self.host.as_str(), self.port)).await?;
        let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
        exchange(stream, request).await
    }

    fn read(&self, file: &str) -> Result<String, ApiError> {
        let path = self.account.join(file);
        fs::read_to_string(&path).map_err(|source| ApiError::Account { path, source })
    }

    fn unreachable(&self, source: AnyError) -> ApiError {
        ApiError::Unreachable { host: self.host.clone(), port: self.port, source }
    }
}

fn reason(status: StatusCode) -> String {
    status.canonical_reason().unwrap_or_default().into()
}

//! A Kubernetes API client for use inside a pod. It authenticates with the token of the pod's service account.

use std::env;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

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

/// The directory in which the kubelet puts the service account's token and the CA certificate.
const SERVICE_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Timeout for connecting to each additional address of the API server.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Timeout for one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A client for the Kubernetes API server.
#[derive(Debug, Clone)]
pub struct ApiServer {
    host: String,
    port: u16,
    /// The directory with `token` and `ca.crt`. Both are read for each request, because the kubelet replaces the token every
    /// hour.
    account: PathBuf,
    /// Additional addresses of the server, each as `HOST:PORT`. They are tried before `host`.
    addresses: Vec<String>,
}

/// An error from a request to the API server.
#[derive(Debug, Error)]
pub enum ApiError {
    /// The process is not running in a pod.
    #[error("KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT are not set; run this in a pod")]
    NoPod,
    /// A file of the service account cannot be read.
    #[error("cannot read {path}; does the pod mount its service account's token?")]
    Account {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The connection failed, or there was no response.
    #[error("cannot reach the API server at {host} port {port}")]
    Unreachable {
        /// The server's name or address.
        host: String,
        port: u16,
        #[source]
        source: AnyError,
    },
    /// The server responded with an error status.
    #[error("the API server refuses {path}: {status} {message}")]
    Refused {
        /// The request's path.
        path: String,
        /// The HTTP status.
        status: u16,
        /// The server's error message.
        message: String,
    },
}

impl ApiServer {
    /// Creates a client for the API server of this pod's cluster.
    ///
    /// # Errors
    /// Returns [`ApiError::NoPod`] if the process is not running in a pod.
    pub fn of_this_pod() -> Result<ApiServer, ApiError> {
        let port = env::var("KUBERNETES_SERVICE_PORT").ok().and_then(|port| port.parse().ok());
        let host = env::var("KUBERNETES_SERVICE_HOST").ok().filter(|host| !host.is_empty());
        let (host, port) = host.zip(port).ok_or(ApiError::NoPod)?;
        Ok(ApiServer::new(host, port, SERVICE_ACCOUNT_DIR.into()))
    }

    /// Creates a client. `account` is the directory with the service account's `token` and `ca.crt`.
    pub fn new(host: String, port: u16, account: PathBuf) -> ApiServer {
        ApiServer { host, port, account, addresses: Vec::new() }
    }

    /// Adds alternative server addresses from these files, which have one `HOST:PORT` per line.
    #[must_use]
    pub fn also_at(mut self, files: &[PathBuf]) -> ApiServer {
        for text in files.iter().filter_map(|file| fs::read_to_string(file).ok()) {
            self.addresses.extend(text.lines().map(str::to_owned));
        }
        self
    }

    /// Returns the server's name or address.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Lists the objects at an API path.
    ///
    /// # Errors
    /// Fails if the server is unreachable or refuses.
    pub fn list(&self, path: &str) -> Result<Vec<Value>, ApiError> {
        let mut list = self.wait(self.ask(Method::GET, path, None))?;
        let items = list.get_mut("items").and_then(Value::as_array_mut);
        Ok(items.map(std::mem::take).unwrap_or_default())
    }

    /// Creates an object.
    ///
    /// # Errors
    /// Fails if the server is unreachable or refuses.
    pub fn create(&self, path: &str, object: &Value) -> Result<(), ApiError> {
        self.wait(self.post(path, object)).map(drop)
    }

    /// Updates an object with a JSON merge patch (RFC 7386).
    ///
    /// # Errors
    /// Fails if the server is unreachable or refuses.
    pub fn patch(&self, path: &str, patch: &Value) -> Result<(), ApiError> {
        self.wait(self.ask(Method::PATCH, path, Some(patch))).map(drop)
    }

    /// Sends `object` in a POST request, and returns the server's response.
    pub(crate) async fn post(&self, path: &str, object: &Value) -> Result<Value, ApiError> {
        self.ask(Method::POST, path, Some(object)).await
    }

    fn wait(&self, request: impl Future<Output = Result<Value, ApiError>>) -> Result<Value, ApiError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build();
        runtime.map_err(|source| self.unreachable(source.into()))?.block_on(request)
    }

    async fn ask(&self, method: Method, path: &str, object: Option<&Value>) -> Result<Value, ApiError> {
        let token = self.read("token")?;
        let body = object.map(Value::to_string).unwrap_or_default();
        let format =
            if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(HOST, &self.host)
            .header(AUTHORIZATION, format!("Bearer {}", token.trim()))
            .header(ACCEPT, "application/json")
            .header(CONTENT_TYPE, format)
            .body(Full::new(Bytes::from(body)))
            .map_err(|error| self.unreachable(error.into()))?;
        let answer = timeout(REQUEST_TIMEOUT, self.send(request)).await;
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
        #[expect(
            deprecated,
            reason = "all of Tartan's TLS uses ring, which has no post-quantum key exchange"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let config = config.with_root_certificates(roots).with_no_client_auth();
        let name = ServerName::try_from(self.host.clone())?;
        let connector = TlsConnector::from(Arc::new(config));
        for address in &self.addresses {
            let connect = async { connector.connect(name.clone(), TcpStream::connect(address).await?).await };
            if let Ok(Ok(stream)) = timeout(CONNECT_TIMEOUT, connect).await {
                return exchange(stream, request).await;
            }
        }
        let stream =
            connector.connect(name, TcpStream::connect((self.host.as_str(), self.port)).await?).await?;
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

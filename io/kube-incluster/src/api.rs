//! The API server as a pod reaches it, with the token of the pod's service account.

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

/// The folder in which the kubelet puts the token and the authority's certificate.
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// How long each further address gets to answer.
const CONNECT_TIME: Duration = Duration::from_millis(1500);
/// How long one request may take.
const REQUEST_TIME: Duration = Duration::from_secs(10);

/// The API server.
#[derive(Debug, Clone)]
pub struct ApiServer {
    host: String,
    port: u16,
    /// The folder with `token` and `ca.crt`. Both are read for each request, because the kubelet replaces the token every hour.
    account: PathBuf,
    /// Further addresses of the server, each `HOST:PORT`, which are tried first.
    addresses: Vec<String>,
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
        ApiServer { host, port, account, addresses: Vec::new() }
    }

    /// Adds the addresses in these files, which have one `HOST:PORT` per line.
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

    /// Returns the objects at a path.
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

    /// Changes an object by a JSON merge patch (RFC 7386).
    ///
    /// # Errors
    /// Fails if the server is unreachable or refuses.
    pub fn patch(&self, path: &str, patch: &Value) -> Result<(), ApiError> {
        self.wait(self.ask(Method::PATCH, path, Some(patch))).map(drop)
    }

    /// Sends an object, and returns the server's answer.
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
        let connector = TlsConnector::from(Arc::new(config));
        for address in &self.addresses {
            let connect = async { connector.connect(name.clone(), TcpStream::connect(address).await?).await };
            if let Ok(Ok(stream)) = timeout(CONNECT_TIME, connect).await {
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

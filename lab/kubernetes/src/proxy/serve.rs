//! The proxy itself. Clients speak HTTP/2 or 1.1 with it; each request has a connection to the server of its own.

use std::convert::Infallible;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use http::header::{
    ACCEPT_ENCODING, AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, HOST, RETRY_AFTER, TRANSFER_ENCODING,
};
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use http_body_util::{BodyExt, Either, Full};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::orders::Orders;
use super::{Lists, Refusal, SOCKET};
use crate::pki::AUTHORITY;

/// An answer of the server's, or one of ours.
type Body = Either<Full<Bytes>, Incoming>;

/// The server behind the proxy.
struct Server {
    address: SocketAddr,
    connector: TlsConnector,
    orders: Orders,
}

/// Serves until the process ends. The folder has the certificate of both, `server.crt`, and that of their authority.
///
/// # Errors
/// When the address is taken, or a certificate is missing.
pub fn run(listen: SocketAddr, address: SocketAddr, folder: &Path) -> Result<()> {
    let connector = TlsConnector::from(Arc::new(client_config(folder)?));
    let server = Arc::new(Server { address, connector, orders: Orders::new() });
    let acceptor = TlsAcceptor::from(Arc::new(server_config(folder)?));
    let socket = folder.join(SOCKET);
    // One that was killed leaves its socket.
    fs::remove_file(&socket).ok();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async move {
        let listener =
            TcpListener::bind(listen).await.with_context(|| format!("cannot listen on {listen}"))?;
        let takes_orders = Arc::clone(&server);
        tokio::spawn(async move {
            if let Err(error) = takes_orders.orders.take(&socket).await {
                eprintln!("no orders are taken any more: {error:#}");
            }
        });
        loop {
            let (stream, _) = listener.accept().await?;
            if !server.orders.is_away() {
                tokio::spawn(serve(Arc::clone(&server), acceptor.clone(), stream));
            }
        }
    })
}

/// Serves a connection until one of both sides ends it, or a test does.
async fn serve(server: Arc<Server>, acceptor: TlsAcceptor, stream: TcpStream) {
    let mut hang_up = server.orders.hang_up();
    let Ok(stream) = acceptor.accept(stream).await else { return };
    let service = service_fn(move |request: Request<Incoming>| {
        let server = Arc::clone(&server);
        async move {
            let answer = server.answer(request).await;
            Ok::<_, Infallible>(answer.unwrap_or_else(|error| {
                // What the server behind cannot be asked for.
                refuse(&Refusal { status: 502, retry_after: None }, &format!("{error:#}"))
            }))
        }
    });
    let protocols = auto::Builder::new(TokioExecutor::new());
    let connection = protocols.serve_connection(TokioIo::new(stream), service);
    tokio::select! {
        // A client that has gone is no error.
        _ = connection => {}
        _ = hang_up.changed() => {}
    }
}

impl Server {
    async fn answer(&self, mut request: Request<Incoming>) -> Result<Response<Body>> {
        make_plain(&mut request)?;
        let faults = self.orders.receive(request.method().as_str(), &request.uri().to_string());
        tokio::time::sleep(faults.delay).await;
        if let Some(refusal) = &faults.refusal {
            return Ok(refuse(refusal, "a test wants it so"));
        }
        let shown = request.headers().get(AUTHORIZATION).and_then(|header| header.to_str().ok());
        if faults.expired_token.is_some_and(|token| shown == Some(&format!("Bearer {token}"))) {
            return Ok(refuse(&Refusal { status: 401, retry_after: None }, "Unauthorized"));
        }
        let query = Query::of(&request);
        if faults.lists == Lists::Complete || query == Query::Other {
            return Ok(self.pass(request).await?.map(Either::Right));
        }
        if query == Query::WatchWithList {
            let refusal = Refusal { status: 422, retry_after: None };
            return Ok(refuse(&refusal, "sendInitialEvents is forbidden for watch"));
        }
        if let Lists::AsOf(version) = &faults.lists {
            *request.uri_mut() = as_of(request.uri(), version)?;
            return Ok(self.pass(request).await?.map(Either::Right));
        }
        request.headers_mut().remove(ACCEPT_ENCODING);
        let (mut parts, body) = self.pass(request).await?.into_parts();
        let bytes = without_items(&body.collect().await?.to_bytes());
        parts.headers.remove(TRANSFER_ENCODING);
        parts.headers.remove(CONTENT_LENGTH);
        Ok(Response::from_parts(parts, Either::Left(Full::new(bytes))))
    }

    async fn pass(&self, request: Request<Incoming>) -> Result<Response<Incoming>> {
        let stream = TcpStream::connect(self.address).await?;
        let stream = self.connector.connect(self.address.ip().into(), stream).await?;
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(sender.send_request(request).await?)
    }
}

/// Writes a request as HTTP/1.1 has it: the host is a header, and no part of what is asked for.
fn make_plain<B>(request: &mut Request<B>) -> Result<()> {
    if let Some(host) = request.uri().authority().map(|host| HeaderValue::from_str(host.as_str())) {
        request.headers_mut().insert(HOST, host?);
    }
    let path = request.uri().path_and_query().map_or("/", |path| path.as_str()).parse()?;
    *request.uri_mut() = path;
    *request.version_mut() = Version::HTTP_11;
    Ok(())
}

/// What a request asks for, as far as lists are concerned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Query {
    /// A list, or one object, which is passed on as it is.
    List,
    /// A watch that begins with a list.
    WatchWithList,
    Other,
}

impl Query {
    fn of<B>(request: &Request<B>) -> Query {
        let query = request.uri().query().unwrap_or_default();
        let has = |key: &str| {
            let values = ["true", "1"].map(|value| format!("{key}={value}"));
            query.split('&').any(|pair| values.iter().any(|wanted| wanted == pair))
        };
        match (request.method() == Method::GET, has("watch"), has("sendInitialEvents")) {
            (true, false, _) => Query::List,
            (true, true, true) => Query::WatchWithList,
            _ => Query::Other,
        }
    }
}

/// Asks for a list as it was at a resource version
/// (https://kubernetes.io/docs/reference/using-api/api-concepts/#resource-versions).
fn as_of(uri: &Uri, version: &str) -> Result<Uri> {
    let query = uri.query().unwrap_or_default();
    // What follows the first page is of its version.
    if query.contains("continue=") {
        return Ok(uri.clone());
    }
    let others = query.split('&').filter(|pair| !pair.is_empty() && !pair.starts_with("resourceVersion"));
    let exact = [format!("resourceVersion={version}"), "resourceVersionMatch=Exact".into()];
    let query: Vec<String> = others.map(str::to_owned).chain(exact).collect();
    Ok(format!("{}?{}", uri.path(), query.join("&")).parse()?)
}

/// The same list with nothing in it; anything else as it is.
fn without_items(body: &Bytes) -> Bytes {
    match serde_json::from_slice::<Value>(body) {
        Ok(Value::Object(mut list)) if list.get("items").is_some_and(Value::is_array) => {
            list.insert("items".into(), json!([]));
            Bytes::from(Value::Object(list).to_string())
        }
        _ => body.clone(),
    }
}

/// An answer as the server writes it (`metav1.Status`).
fn refuse(refusal: &Refusal, message: &str) -> Response<Body> {
    let status = json!({
        "kind": "Status",
        "apiVersion": "v1",
        "status": "Failure",
        "message": message,
        "code": refusal.status,
    });
    let mut response = Response::new(Either::Left(Full::new(Bytes::from(status.to_string()))));
    *response.status_mut() = StatusCode::from_u16(refusal.status).unwrap_or(StatusCode::BAD_GATEWAY);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if let Some(seconds) = refusal.retry_after {
        response.headers_mut().insert(RETRY_AFTER, seconds.into());
    }
    response
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

fn client_config(folder: &Path) -> Result<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(folder.join(AUTHORITY))?)?;
    let config = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    Ok(config.with_root_certificates(roots).with_no_client_auth())
}

fn server_config(folder: &Path) -> Result<ServerConfig> {
    let certificate = CertificateDer::from_pem_file(folder.join("server.crt"))?;
    let key = PrivateKeyDer::from_pem_file(folder.join("server.key"))?;
    let config = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    let mut config = config.with_no_client_auth().with_single_cert(vec![certificate], key)?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn get(uri: &str) -> Request<()> {
        Request::get(uri).body(()).unwrap()
    }

    #[test]
    fn requests_of_both_protocols_are_passed_on_alike() {
        let mut request = get("https://10.96.0.1/api/v1/pods?limit=5");
        make_plain(&mut request).unwrap();
        assert_eq!(request.uri(), "/api/v1/pods?limit=5");
        assert_eq!(request.headers()[HOST], "10.96.0.1");
        make_plain(&mut request).unwrap();
        assert_eq!(request.headers()[HOST], "10.96.0.1");
    }

    #[test]
    fn lists_are_told_from_watches() {
        assert_eq!(Query::of(&get("/api/v1/pods?limit=500")), Query::List);
        assert_eq!(Query::of(&get("/api/v1/pods?watch=true&resourceVersion=7")), Query::Other);
        assert_eq!(Query::of(&get("/api/v1/pods?sendInitialEvents=true&watch=1")), Query::WatchWithList);
        assert_eq!(Query::of(&Request::post("/api/v1/pods").body(()).unwrap()), Query::Other);
    }

    #[test]
    fn old_lists_are_asked_for_by_their_version() {
        let old = |uri: &str| as_of(&uri.parse().unwrap(), "42").unwrap().to_string();
        assert_eq!(
            old("/api/v1/pods?limit=5&resourceVersion=0"),
            "/api/v1/pods?limit=5&resourceVersion=42&resourceVersionMatch=Exact"
        );
        assert_eq!(old("/api/v1/pods"), "/api/v1/pods?resourceVersion=42&resourceVersionMatch=Exact");
        assert_eq!(old("/api/v1/pods?limit=5&continue=x"), "/api/v1/pods?limit=5&continue=x");
    }

    #[test]
    fn an_empty_list_keeps_its_version() {
        let list = Bytes::from(r#"{"kind":"PodList","metadata":{"resourceVersion":"7"},"items":[{}]}"#);
        let empty: Value = serde_json::from_slice(&without_items(&list)).unwrap();
        assert_eq!(empty, json!({"kind": "PodList", "metadata": {"resourceVersion": "7"}, "items": []}));
        let object = Bytes::from(r#"{"kind":"Pod"}"#);
        assert_eq!(without_items(&object), object);
    }
}

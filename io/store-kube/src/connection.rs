//! The connection to the API server. All requests and watches share one HTTP/2 connection.
//!
//! The `kube` crate would open one connection per watch, which is costly for an API server with thousands of agents. `kube`
//! still provides the credentials, except for a [token in a file](crate::token).

use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use http::header::AUTHORIZATION;
use http::{Request, Uri};
use hyper_rustls::{FixedServerNameResolver, HttpsConnectorBuilder};
use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use kube::client::{Body, ConfigExt};
use kube::{Client, Config};
use tower::{BoxError, ServiceBuilder, ServiceExt};

use crate::ConfigError;
use crate::token::TokenFile;

/// Timeout for establishing a TCP connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval of HTTP/2 keepalive pings, and the timeout for their replies. Without pings, a watch would not notice a server that
/// has disappeared without closing the connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the addresses to try, in order. Each attempt starts with a different address, in case one accepts connections but is
/// not an API server.
fn addresses(configured: Uri, files: &[PathBuf], attempt: usize) -> Vec<Uri> {
    let mut all = Vec::new();
    for text in files.iter().filter_map(|file| std::fs::read_to_string(file).ok()) {
        let mut listed: Vec<Uri> =
            text.lines().filter_map(|address| format!("https://{address}").parse().ok()).collect();
        // Spread the agents over the servers.
        listed.sort_by_cached_key(|_| RandomState::new().hash_one(()));
        all.extend(listed);
    }
    all.push(configured);
    let first = attempt % all.len();
    all.rotate_left(first);
    all
}

/// Builds the client, which connects on its first request. Must be called inside a Tokio runtime.
pub(crate) fn connect(config: &Config, address_files: Vec<PathBuf>) -> Result<Client, ConfigError> {
    let credentials = |error| ConfigError::Credentials(Box::new(error));
    let mut tcp = HttpConnector::new();
    // Allow `https` URIs, because the TLS layer passes them to this connector.
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    let tls = config.rustls_client_config().map_err(credentials)?;
    let mut builder = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http();
    if let Some(name) = &config.tls_server_name {
        let name = name.clone().try_into().map_err(|_| ConfigError::ServerName(name.clone()))?;
        builder = builder.with_server_name_resolver(FixedServerNameResolver::new(name));
    }
    // TLS verifies the configured name, whichever address is dialed.
    let attempts = Arc::new(AtomicUsize::new(0));
    let dial = tower::service_fn(move |uri: Uri| {
        let (tcp, addresses) =
            (tcp.clone(), addresses(uri, &address_files, attempts.fetch_add(1, Ordering::Relaxed)));
        Box::pin(async move {
            let mut last: BoxError = "no address".into();
            for address in addresses {
                match tcp.clone().oneshot(address).await {
                    Ok(stream) => return Ok(stream),
                    Err(error) => last = error.into(),
                }
            }
            Err(last)
        })
    });
    let connector = builder.enable_all_versions().wrap_connector(dial);
    let client: legacy::Client<_, Body> = legacy::Client::builder(TokioExecutor::new())
        .timer(TokioTimer::new())
        .pool_timer(TokioTimer::new())
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .http2_keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .http2_keep_alive_while_idle(true)
        .build(connector);
    let token = TokenFile::open(&config.auth_info)?.map(Arc::new);
    let others = if token.is_some() { None } else { config.auth_layer().map_err(credentials)? };
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(others)
        .map_request(move |mut request: Request<Body>| {
            if let Some(token) = &token {
                request.headers_mut().insert(AUTHORIZATION, token.header());
            }
            request
        })
        .layer(config.extra_headers_layer().map_err(credentials)?)
        .map_err(BoxError::from)
        .service(client);
    Ok(Client::new(service, config.default_namespace.clone()))
}

//! The connection to the API server: one for all requests and watches, by HTTP/2.
//!
//! `kube` would open one for each watch, which an API server with thousands of agents has to pay for. It provides the
//! credentials, except for a [token in a file](crate::token).

use std::sync::Arc;
use std::time::Duration;

use http::Request;
use http::header::AUTHORIZATION;
use hyper_rustls::{FixedServerNameResolver, HttpsConnectorBuilder};
use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use kube::client::{Body, ConfigExt};
use kube::{Client, Config};
use tower::{BoxError, ServiceBuilder};

use crate::ConfigError;
use crate::token::TokenFile;

/// How long a TCP connection may take to come about.
const CONNECT: Duration = Duration::from_secs(2);
/// How often a ping finds out whether the server is there, and how long it may take to answer. Without it a watch would wait
/// for a server that has gone without a word.
const PING: Duration = Duration::from_secs(10);
const PONG: Duration = Duration::from_secs(5);

/// Sets up the connection, which is made with the first request. It has to be called on a runtime.
pub(crate) fn connect(config: &Config) -> Result<Client, ConfigError> {
    let credentials = |error| ConfigError::Credentials(Box::new(error));
    let mut tcp = HttpConnector::new();
    // It is asked for addresses of `https`, too.
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(CONNECT));
    let tls = config.rustls_client_config().map_err(credentials)?;
    let mut builder = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http();
    if let Some(name) = &config.tls_server_name {
        let name = name.clone().try_into().map_err(|_| ConfigError::ServerName(name.clone()))?;
        builder = builder.with_server_name_resolver(FixedServerNameResolver::new(name));
    }
    let connector = builder.enable_all_versions().wrap_connector(tcp);
    let client: legacy::Client<_, Body> = legacy::Client::builder(TokioExecutor::new())
        .timer(TokioTimer::new())
        .pool_timer(TokioTimer::new())
        .http2_keep_alive_interval(PING)
        .http2_keep_alive_timeout(PONG)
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

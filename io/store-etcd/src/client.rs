//! The etcd client. It keeps one connection to one of the endpoints, makes calls with a deadline, and tracks the store's
//! history to detect a reset or restore.

use std::collections::BTreeSet;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use http::uri::PathAndQuery;
use parking_lot::Mutex as Lock;
use prost::Message;
use tartan_store::{KEY_MAX, PRIVATE, check_key};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::client::Grpc;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use crate::config::{ConfigError, EtcdFiles, EtcdUrl, Secrets};
use crate::fault::{Fault, NO_USER};
use crate::history::{ObservedHistory, marker_of};
use crate::wire::{AuthenticateRequest, AuthenticateResponse, TxnRequest, TxnResponse, range};

/// Timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Overall timeout of a call, including retries.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that one endpoint has to respond before the next is tried. The last attempt may run until the call's deadline.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Idle time after which a keepalive ping is sent. etcd closes connections that ping more often than every 5 s
/// (`--grpc-keepalive-min-time`).
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(6);
/// Timeout for the reply to a keepalive ping.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum size of a response in bytes. It must hold a full page of a listing with maximum-size values.
pub(crate) const MAX_RESPONSE_BYTES: usize = 128 << 20;

/// The etcd client that the store and its watches share.
pub(crate) struct Client {
    pub(crate) url: EtcdUrl,
    files: EtcdFiles,
    access: Lock<Arc<ConnectionSettings>>,
    line: Mutex<CurrentEndpoint>,
    seen: Lock<ObservedHistory>,
    /// Notifies the watches when the store's history has been replaced, for example by a restore from backup.
    epoch: watch::Sender<u64>,
}

/// The settings for new connections: the secrets as last read from their files, and an endpoint for each host of the URL.
struct ConnectionSettings {
    secrets: Secrets,
    endpoints: Vec<Endpoint>,
}

/// The index of the endpoint in use, and the connection to it if one is open.
#[derive(Default)]
struct CurrentEndpoint {
    at: usize,
    open: Option<Arc<Open>>,
}

/// An open connection to one etcd endpoint.
pub(crate) struct Open {
    channel: Channel,
    pub(crate) endpoint: String,
    token: Option<MetadataValue<Ascii>>,
    /// True if a user and a password are configured.
    has_login: bool,
}

/// The result of a call. `repeated` is true if an earlier attempt may also have been executed.
pub(crate) struct CallResult<T> {
    pub(crate) answer: T,
    pub(crate) repeated: bool,
}

impl Open {
    /// Returns a gRPC client for one call on this connection.
    pub(crate) fn grpc(&self) -> Grpc<Channel> {
        Grpc::new(self.channel.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES)
    }

    /// Adds the auth token, if there is one, to a request's metadata.
    pub(crate) fn sign(&self, metadata: &mut MetadataMap) {
        if let Some(token) = &self.token {
            metadata.insert("token", token.clone());
        }
    }

    /// Converts the gRPC status of a failed call on this connection to a [`Fault`].
    pub(crate) fn fault(&self, status: &Status) -> Fault {
        let fault = Fault::of_status(&self.endpoint, status);
        match fault {
            // Authentication was enabled after this connection was opened without a token.
            Fault::Refused { endpoint, reason } if self.has_login && status.message().contains(NO_USER) => {
                Fault::TokenRejected { endpoint, reason }
            }
            fault => fault,
        }
    }

    async fn log_in(&mut self, request: AuthenticateRequest) -> Result<(), Fault> {
        match self.unary::<_, AuthenticateResponse>("/etcdserverpb.Auth/Authenticate", request).await {
            Ok(answer) => {
                self.token = answer.token.parse().ok();
                Ok(())
            }
            // etcd has authentication disabled, so no token is needed.
            Err(status)
                if status.code() == Code::FailedPrecondition && status.message().contains("not enabled") =>
            {
                Ok(())
            }
            Err(status) => Err(self.fault(&status)),
        }
    }

    async fn unary<Q, R>(&self, path: &'static str, message: Q) -> Result<R, Status>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let mut grpc = self.grpc();
        grpc.ready().await.map_err(|error| Status::from_error(Box::new(error)))?;
        let mut request = Request::new(message);
        self.sign(request.metadata_mut());
        let codec = ProstCodec::<Q, R>::default();
        Ok(grpc.unary(request, PathAndQuery::from_static(path), codec).await?.into_inner())
    }
}

impl ConnectionSettings {
    fn new(url: &EtcdUrl, secrets: Secrets) -> Result<ConnectionSettings, ConfigError> {
        let endpoints =
            url.endpoints.iter().map(|host| endpoint(url, host, &secrets)).collect::<Result<_, _>>()?;
        Ok(ConnectionSettings { secrets, endpoints })
    }

    /// Returns whether a client certificate is configured, or `None` if TLS is not used.
    fn certificate(&self) -> Option<bool> {
        self.secrets.ca.as_ref().map(|_| self.secrets.identity.is_some())
    }
}

impl Client {
    pub(crate) fn new(url: EtcdUrl, files: &EtcdFiles) -> Result<Client, ConfigError> {
        let access = ConnectionSettings::new(&url, files.read()?)?;
        Ok(Client {
            url,
            files: files.clone(),
            access: Lock::new(Arc::new(access)),
            line: Mutex::default(),
            seen: Lock::default(),
            epoch: watch::Sender::new(0),
        })
    }

    /// Runs a transaction. All reads and writes are transactions because those are linearizable: a majority confirms them, so a
    /// response is never older than an earlier one.
    pub(crate) async fn txn(
        &self,
        txn: TxnRequest,
        deadline: Instant,
    ) -> Result<CallResult<TxnResponse>, Fault> {
        let floor = self.seen().floor();
        let called: CallResult<TxnResponse> = self.call("/etcdserverpb.KV/Txn", txn, deadline).await?;
        if let Some(header) = called.answer.header {
            self.note(|seen| seen.record_header(header, &floor));
        }
        Ok(called)
    }

    /// Makes a call, trying the endpoints in turn until one responds. Each is tried once, and the first one a second time at
    /// the end.
    pub(crate) async fn call<Q, R>(
        &self,
        path: &'static str,
        message: Q,
        deadline: Instant,
    ) -> Result<CallResult<R>, Fault>
    where
        Q: Message + Clone + 'static,
        R: Message + Default + 'static,
    {
        let mut repeated = false;
        let mut left = self.url.endpoints.len();
        loop {
            let open = self.open(deadline).await;
            let was_open = open.is_ok();
            let outcome = match open {
                Ok(open) => {
                    let until =
                        if left == 0 { deadline } else { deadline.min(Instant::now() + ATTEMPT_TIMEOUT) };
                    self.ask(&open, path, message.clone(), until).await
                }
                Err(fault) => Err(fault),
            };
            match outcome {
                Ok(answer) => return Ok(CallResult { answer, repeated }),
                Err(fault) if !fault.is_retryable() || left == 0 || Instant::now() >= deadline => {
                    return Err(fault);
                }
                Err(_) => {
                    repeated |= was_open;
                    left -= 1;
                }
            }
        }
    }

    async fn ask<Q, R>(
        &self,
        open: &Arc<Open>,
        path: &'static str,
        message: Q,
        until: Instant,
    ) -> Result<R, Fault>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let start = Instant::now();
        let late = || Fault::NoResponse { endpoint: open.endpoint.clone(), waited: start.elapsed() };
        let outcome = match timeout_at(until, open.unary(path, message)).await {
            Ok(answer) => answer.map_err(|status| open.fault(&status)),
            Err(_) => Err(late()),
        };
        if outcome.as_ref().is_err_and(Fault::is_retryable) {
            self.leave(open).await;
        }
        outcome
    }

    /// Returns the current connection, or opens a new one.
    pub(crate) async fn open(&self, deadline: Instant) -> Result<Arc<Open>, Fault> {
        let start = Instant::now();
        let late = |endpoint: String| Fault::NoResponse { endpoint, waited: start.elapsed() };
        let all = || self.url.endpoints.join(",");
        let mut line = timeout_at(deadline, self.line.lock()).await.map_err(|_| late(all()))?;
        if let Some(open) = &line.open {
            return Ok(Arc::clone(open));
        }
        let asked = self.url.endpoints.get(line.at).cloned().unwrap_or_default();
        let connected = timeout_at(deadline, self.connect(line.at)).await;
        match connected.unwrap_or_else(|_| Err(late(asked))) {
            Ok(open) => Ok(Arc::clone(line.open.insert(Arc::new(open)))),
            Err(fault) => {
                line.at = (line.at + 1) % self.url.endpoints.len().max(1);
                Err(fault)
            }
        }
    }

    /// Drops the connection `broken` and switches to the next endpoint, unless another task has already done so.
    pub(crate) async fn leave(&self, broken: &Arc<Open>) {
        let mut line = self.line.lock().await;
        if line.open.as_ref().is_some_and(|open| Arc::ptr_eq(open, broken)) {
            line.open = None;
            line.at = (line.at + 1) % self.url.endpoints.len().max(1);
        }
    }

    /// Rereads the secret files, so that renewed certificates and passwords are used without a restart. While the files are
    /// being replaced, one may be missing or a key may not match its certificate. The previous secrets are used in that case.
    fn access(&self) -> Arc<ConnectionSettings> {
        let mut access = self.access.lock();
        if let Ok(secrets) = self.files.read()
            && secrets != access.secrets
            && let Ok(renewed) = ConnectionSettings::new(&self.url, secrets)
        {
            *access = Arc::new(renewed);
        }
        Arc::clone(&access)
    }

    async fn connect(&self, at: usize) -> Result<Open, Fault> {
        let access = self.access();
        let (Some(host), Some(endpoint)) = (self.url.endpoints.get(at), access.endpoints.get(at)) else {
            return Err(Fault::Ended);
        };
        let late = |waited| Fault::NoResponse { endpoint: host.clone(), waited };
        let channel =
            timeout(CONNECT_TIMEOUT, endpoint.connect()).await.map_err(|_| late(CONNECT_TIMEOUT))?;
        let channel = channel.map_err(|error| match Fault::of_connection(host, &error) {
            // An error without a nested cause is the only sign that the connection was established and then closed.
            fault @ Fault::Broken { .. } if error.source().is_none_or(|cause| cause.source().is_none()) => {
                fault.with_tls_hint(access.certificate())
            }
            fault => fault,
        })?;
        let login = access.secrets.login.clone();
        let mut open = Open { channel, endpoint: host.clone(), token: None, has_login: login.is_some() };
        let welcome = async {
            if let Some((name, password)) = login {
                open.log_in(AuthenticateRequest { name, password }).await?;
            }
            self.check_format(&open).await
        };
        let welcomed = timeout(ATTEMPT_TIMEOUT, welcome).await.map_err(|_| late(ATTEMPT_TIMEOUT))?;
        welcomed.map_err(|fault| fault.with_tls_hint(access.certificate()))?;
        Ok(open)
    }

    /// Fails if the store was written in a newer format. This runs before any write, so data from a later release is never
    /// modified.
    async fn check_format(&self, open: &Open) -> Result<(), Fault> {
        let key = self.url.marker();
        let txn = TxnRequest { success: vec![range(&key, b"")], ..TxnRequest::default() };
        let answer: TxnResponse =
            open.unary("/etcdserverpb.KV/Txn", txn).await.map_err(|status| open.fault(&status))?;
        let found = answer.ranges().flat_map(|range| range.kvs).next();
        found.map_or(Ok(()), |found| marker_of(&found).map(drop))
    }

    /// Returns what has been observed of the store's history so far.
    pub(crate) fn seen(&self) -> ObservedHistory {
        self.seen.lock().clone()
    }

    /// Updates the observed history with `hear`, and wakes the watches if the history has been replaced.
    pub(crate) fn note(&self, record_header: impl FnOnce(&mut ObservedHistory)) {
        let mut seen = self.seen.lock();
        record_header(&mut seen);
        let epoch = seen.epoch;
        drop(seen);
        self.epoch.send_if_modified(|known| std::mem::replace(known, epoch) != epoch);
    }

    /// Returns a receiver that is notified when the store's history is replaced.
    pub(crate) fn epochs(&self) -> watch::Receiver<u64> {
        self.epoch.subscribe()
    }
}

impl EtcdUrl {
    /// Returns the key of the marker, which holds the store's identity and format.
    pub(crate) fn marker(&self) -> Vec<u8> {
        format!("{}store", self.prefix).into_bytes()
    }

    /// Returns the etcd key of an entry. Private entries sort after all other Tartan keys, so that a watch can exclude them.
    pub(crate) fn entry(&self, key: &str) -> Vec<u8> {
        let folder = if key.starts_with(PRIVATE) { "" } else { "entry/" };
        format!("{}{folder}{key}", self.prefix).into_bytes()
    }

    /// Returns the range of etcd keys to watch for the entries under `prefix`: the start and the exclusive end.
    pub(crate) fn watched(&self, prefix: &str) -> (Vec<u8>, Vec<u8>) {
        let all = self.prefix.clone().into_bytes();
        let private = [all.as_slice(), PRIVATE.as_bytes()].concat();
        if prefix.starts_with(PRIVATE) { (private, end_of(&all)) } else { (all, private) }
    }

    /// Returns the key that records the last holder of the lease `name`. The key remains after the lease expires.
    pub(crate) fn holder(&self, name: &str) -> Vec<u8> {
        format!("{}holder/{name}", self.prefix).into_bytes()
    }

    /// Returns the key that exists only while the lease `name` has not expired.
    pub(crate) fn alive(&self, name: &str) -> Vec<u8> {
        format!("{}alive/{name}", self.prefix).into_bytes()
    }
}

/// Returns an exclusive upper bound for all keys with this prefix. It relies on keys being printable ASCII.
pub(crate) fn end_of(prefix: &[u8]) -> Vec<u8> {
    [prefix, b"\x7f"].concat()
}

/// Converts an etcd key to the store's key for the entry. Returns `None` if it is not a valid entry key.
pub(crate) fn key_of(url: &EtcdUrl, key: &[u8]) -> Option<String> {
    let private =
        || key.strip_prefix(url.prefix.as_bytes()).filter(|key| key.starts_with(PRIVATE.as_bytes()));
    let key = std::str::from_utf8(key.strip_prefix(url.entry("").as_slice()).or_else(private)?).ok()?;
    (key.len() <= KEY_MAX && check_key(key).is_ok()).then(|| key.to_owned())
}

fn endpoint(url: &EtcdUrl, host: &str, secrets: &Secrets) -> Result<Endpoint, ConfigError> {
    let wrong = |_| ConfigError::Url(url.to_string(), "a host is invalid");
    let scheme = if secrets.ca.is_some() { "https" } else { "http" };
    let endpoint = Endpoint::from_shared(format!("{scheme}://{host}")).map_err(wrong)?;
    let endpoint = endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        // etcd treats pings on a connection without an active call as abuse (`enforcementPolicy`, PermitWithoutStream).
        .keep_alive_while_idle(false);
    let Some(ca) = &secrets.ca else { return Ok(endpoint) };
    let mut tls = ClientTlsConfig::new().ca_certificates(certificates(ca));
    if let Some((cert, key)) = &secrets.identity {
        tls = tls.identity(Identity::from_pem(cert, key));
    }
    endpoint.tls_config(tls).map_err(|_| {
        ConfigError::Incomplete("etcd_ca, etcd_cert or etcd_key contains no usable certificate or key")
    })
}

/// Splits a PEM bundle into its certificates, without duplicates.
fn certificates(bundle: &[u8]) -> Vec<Certificate> {
    const END: &str = "-----END CERTIFICATE-----";
    let text = String::from_utf8_lossy(bundle);
    let parts: BTreeSet<String> = text
        .split_inclusive(END)
        .filter(|part| part.contains(END))
        .map(|part| part.trim().to_owned())
        .collect();
    parts.into_iter().map(Certificate::from_pem).collect()
}

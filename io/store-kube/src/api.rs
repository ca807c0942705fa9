//! Sends single requests to the API server, and tracks whether the server is reachable.

use std::collections::BTreeMap;
use std::hash::RandomState;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use http::header::{ACCEPT, CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use kube::Client;
use kube::client::Body;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::{Mutex, OnceCell, broadcast};
use tokio::time::{sleep, timeout};

use crate::backoff::{Pauses, jittered_by};
use crate::resource::Place;
use crate::{KubeError, Refusal};

/// Timeout for the start of a response, and for each later part of it.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of an error response that is read: 64 KiB.
const MAX_ERROR_BYTES: usize = 64 << 10;
/// The `kube-system` namespace, which exists for the whole life of a cluster. Its UID identifies the cluster.
const KUBE_SYSTEM_PATH: &str = "/api/v1/namespaces/kube-system";
const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
/// Maximum number of definition changes that are buffered for a watch. A watch that has missed some checks again whether its
/// kind exists.
const MAX_CHANGES: usize = 256;

/// A handle for sending requests to the API server. Clones share the connection and state.
#[derive(Clone)]
pub(crate) struct Api {
    client: Client,
    state: Arc<State>,
    /// The names of CustomResourceDefinitions and APIServices that have changed.
    definitions: broadcast::Sender<Arc<str>>,
}

#[derive(Default)]
struct State {
    /// True while the server is unreachable.
    is_away: AtomicBool,
    /// Number of times that the server has become reachable again.
    returns: AtomicU64,
    /// Held by the one task that probes whether the server is reachable again.
    turn: Mutex<()>,
    /// The ID of the first cluster that was seen, or `None` if that cluster has no ID.
    cluster: OnceCell<Option<String>>,
    /// Cache of the kinds that each API serves, with the time of the query. Only APIs in which a kind was missing are queried.
    kinds: Mutex<BTreeMap<&'static str, (Instant, Vec<ServedKind>)>>,
    /// Seed for jitter. It makes delays differ between clients, but match for all watches of one client.
    jitter_seed: RandomState,
}

/// The kinds that an API serves (`APIResourceList`).
#[derive(Deserialize)]
struct Served {
    #[serde(default)]
    resources: Vec<ServedKind>,
}

/// A kind that an API serves.
#[derive(Deserialize)]
pub(crate) struct ServedKind {
    /// The kind's plural name, such as `pods`.
    pub(crate) name: String,
    /// The operations that the kind supports, such as `watch`.
    #[serde(default)]
    pub(crate) verbs: Vec<String>,
}

/// An object reduced to its UID, which distinguishes it from a later object with the same name.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Identity {
    metadata: IdentityMeta,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct IdentityMeta {
    uid: String,
}

/// The body of an error response from the API server (`Status`).
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Status {
    code: u16,
    reason: String,
    message: String,
    details: Option<StatusDetails>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct StatusDetails {
    retry_after_seconds: u64,
}

impl From<Status> for Refusal {
    fn from(status: Status) -> Refusal {
        let seconds =
            status.details.map(|details| details.retry_after_seconds).filter(|seconds| *seconds > 0);
        Refusal {
            code: status.code,
            reason: status.reason,
            message: status.message,
            retry_after: seconds.map(Duration::from_secs),
        }
    }
}

impl Api {
    pub(crate) fn new(client: Client) -> Api {
        Api { client, state: Arc::default(), definitions: broadcast::Sender::new(MAX_CHANGES) }
    }

    /// Sends a request, and returns the response as soon as its headers arrive. An HTTP error status becomes an error.
    pub(crate) async fn send(&self, request: Request<Vec<u8>>) -> Result<Response<Body>, KubeError> {
        let answer = timeout(RESPONSE_TIMEOUT, self.client.send(request.map(Body::from))).await;
        let answer = answer.map_err(|_| KubeError::Silent(RESPONSE_TIMEOUT))?;
        let answer = answer?;
        if answer.status().is_success() { Ok(answer) } else { Err(KubeError::Refused(refusal(answer).await)) }
    }

    /// Sends a request, and returns the whole response body.
    pub(crate) async fn fetch(&self, request: Request<Vec<u8>>) -> Result<Vec<u8>, KubeError> {
        let answer = self.send(request).await?;
        let body = timeout(RESPONSE_TIMEOUT, answer.into_body().collect()).await;
        let body = body.map_err(|_| KubeError::Silent(RESPONSE_TIMEOUT))?;
        Ok(body?.to_bytes().to_vec())
    }

    /// Reads an object. Returns `None` if it does not exist.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, KubeError> {
        match self.fetch(get(path, "application/json")?).await {
            Ok(text) => Ok(Some(serde_json::from_slice(&text)?)),
            Err(KubeError::Refused(refusal)) if refusal.code == StatusCode::NOT_FOUND => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns false if the server was found unreachable and has not responded since.
    pub(crate) fn is_reachable(&self) -> bool {
        !self.state.is_away.load(Ordering::Relaxed)
    }

    /// Returns how many times the server has become reachable again. Read it before a request, and pass it to
    /// [`Api::wait_for_return`] if that request fails.
    pub(crate) fn returns(&self) -> u64 {
        self.state.returns.load(Ordering::Relaxed)
    }

    /// Marks the server as unreachable, unless it has recovered since `returns` was read.
    pub(crate) fn miss(&self, returns: u64) {
        if self.returns() == returns {
            self.state.is_away.store(true, Ordering::Relaxed);
        }
    }

    /// Waits until the server responds again. Only one task probes the server, however many are waiting. Otherwise thousands of
    /// agents with a dozen watches each would overload a server that has just started.
    pub(crate) async fn wait_for_return(&self, returns: u64) {
        let _turn = self.state.turn.lock().await;
        if self.returns() != returns {
            return;
        }
        let mut pauses = Pauses::default();
        loop {
            sleep(pauses.next_pause()).await;
            let Ok(request) = get("/version", "application/json") else { break };
            // Any response counts, even an error. Permission problems are left to the actual requests.
            if !self.fetch(request).await.is_err_and(|error| error.is_away()) {
                break;
            }
        }
        self.state.returns.fetch_add(1, Ordering::Relaxed);
        self.state.is_away.store(false, Ordering::Relaxed);
    }

    /// Returns the kinds that an API serves, or an empty list if the API does not exist.
    pub(crate) async fn kinds(&self, api: &str) -> Result<Vec<ServedKind>, KubeError> {
        let served: Option<Served> = self.get(api).await?;
        Ok(served.map(|served| served.resources).unwrap_or_default())
    }

    /// Returns a random duration between half of `time` and `time`. It is the same for all watches of this client, so that they
    /// can share requests.
    pub(crate) fn pause(&self, time: Duration) -> Duration {
        jittered_by(&self.state.jitter_seed, time)
    }

    /// Returns the channel with the names of changed definitions.
    pub(crate) fn definitions(&self) -> &broadcast::Sender<Arc<str>> {
        &self.definitions
    }

    /// Returns true if an extension API server serves this kind, and Kubernetes confirms that this server is down.
    pub(crate) async fn is_extension_down(&self, place: Place) -> bool {
        let Some(name) = place.api_service() else { return false };
        let Ok(Some(service)) = self.get::<Value>(&format!("{API_SERVICES}/{name}")).await else {
            return false;
        };
        let mut conditions =
            service.pointer("/status/conditions").and_then(Value::as_array).into_iter().flatten();
        let is =
            |condition: &Value, key: &str, word: &str| condition.get(key).is_some_and(|found| found == word);
        let is_extension = service.pointer("/spec/service").is_some_and(Value::is_object);
        is_extension && conditions.any(|it| is(it, "type", "Available") && is(it, "status", "False"))
    }

    /// Returns true if the server serves a kind. Uses a cached result if it is younger than `within`. One request covers all
    /// kinds of an API.
    pub(crate) async fn has_kind(&self, place: Place, within: Duration) -> Result<bool, KubeError> {
        let has_it = |kinds: &[ServedKind]| kinds.iter().any(|kind| kind.name == place.plural);
        let mut known = self.state.kinds.lock().await;
        if let Some((seen, kinds)) = known.get(place.api)
            && seen.elapsed() < within
        {
            return Ok(has_it(kinds));
        }
        let kinds = self.kinds(place.api).await?;
        let is_there = has_it(&kinds);
        known.insert(place.api, (Instant::now(), kinds));
        Ok(is_there)
    }

    /// Returns true if the server still belongs to the cluster that was seen first. Unless `asks_again` is true, only the first
    /// call sends a request.
    pub(crate) async fn is_same_cluster(&self, asks_again: bool) -> Result<bool, KubeError> {
        let first = self.state.cluster.get_or_try_init(|| self.cluster()).await?;
        Ok(!asks_again || first.is_none() || *first == self.cluster().await?)
    }

    /// Returns the cluster's ID, which is the UID of `kube-system`, or `None` if that namespace does not exist.
    pub(crate) async fn cluster(&self) -> Result<Option<String>, KubeError> {
        self.uid(KUBE_SYSTEM_PATH).await
    }

    /// Returns the UID of the object at `path`, or `None` if it does not exist.
    pub(crate) async fn uid(&self, path: &str) -> Result<Option<String>, KubeError> {
        let found: Option<Identity> = self.get(path).await?;
        Ok(found.map(|Identity { metadata }| metadata.uid))
    }
}

/// Builds a GET request.
pub(crate) fn get(path: &str, accept: &str) -> Result<Request<Vec<u8>>, KubeError> {
    Ok(Request::get(path).header(ACCEPT, accept).body(Vec::new())?)
}

/// Builds a write request whose body has the content type `format`.
pub(crate) fn change(
    method: Method,
    path: &str,
    format: &str,
    body: Vec<u8>,
) -> Result<Request<Vec<u8>>, KubeError> {
    let request = Request::builder().method(method).uri(path).header(ACCEPT, "application/json");
    Ok(request.header(CONTENT_TYPE, format).body(body)?)
}

/// Parses an error response. The body may not be a `Status` if a proxy generated it.
async fn refusal(answer: Response<Body>) -> Refusal {
    let (code, after) = (answer.status(), retry_after(answer.headers()));
    let body = timeout(RESPONSE_TIMEOUT, Limited::new(answer.into_body(), MAX_ERROR_BYTES).collect()).await;
    let text = body.ok().and_then(Result::ok).map(|body| body.to_bytes().to_vec()).unwrap_or_default();
    let refusal: Refusal = match serde_json::from_slice::<Status>(&text) {
        Ok(status) => status.into(),
        Err(_) => {
            let line =
                String::from_utf8_lossy(&text).lines().next().unwrap_or_default().chars().take(200).collect();
            Refusal { code: 0, reason: code.to_string(), message: line, retry_after: None }
        }
    };
    Refusal { code: code.as_u16(), retry_after: after.or(refusal.retry_after), ..refusal }
}

/// Parses the `Retry-After` header. Only seconds are supported, because the API server never sends a date.
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    headers.get(RETRY_AFTER)?.to_str().ok()?.parse().ok().map(Duration::from_secs)
}

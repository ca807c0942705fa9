//! Requests to the API server, one by one, and whether it answers at all.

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

use crate::pause::{Pauses, jittered_by};
use crate::resource::Place;
use crate::{KubeError, Refusal};

/// How long the server may take for the beginning of an answer, and for each part of it.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);
/// The longest error that is read: 64 KiB.
const MAX_REFUSAL: usize = 64 << 10;
/// The namespace that every cluster has from its beginning. Its uid tells one cluster from another.
const OLDEST: &str = "/api/v1/namespaces/kube-system";
const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
/// Maximum number of changed definitions that are kept for a watch. One that has missed some looks for its kind again.
const MAX_CHANGES: usize = 256;

/// A way to send requests. Clones share it.
#[derive(Clone)]
pub(crate) struct Api {
    client: Client,
    state: Arc<State>,
    /// The names of CustomResourceDefinitions and APIServices that have changed.
    definitions: broadcast::Sender<Arc<str>>,
}

#[derive(Default)]
struct State {
    /// Nothing is heard of the server.
    is_away: AtomicBool,
    /// How often it has come back.
    returns: AtomicU64,
    /// Whoever has this finds out whether it is back.
    turn: Mutex<()>,
    /// What tells the cluster that was first seen from others; None if nothing does.
    cluster: OnceCell<Option<String>>,
    /// The kinds of APIs in which one was missing, and when that was seen.
    kinds: Mutex<BTreeMap<&'static str, (Instant, Vec<ServedKind>)>>,
    /// Has clients wait for different times, and all watches of one for the same.
    chance: RandomState,
}

/// What an API has (`APIResourceList`).
#[derive(Deserialize)]
struct Served {
    #[serde(default)]
    resources: Vec<ServedKind>,
}

/// A kind of an API.
#[derive(Deserialize)]
pub(crate) struct ServedKind {
    /// Its plural.
    pub(crate) name: String,
    /// What can be done with its objects.
    #[serde(default)]
    pub(crate) verbs: Vec<String>,
}

/// Only what tells one object from a later one of its name.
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

/// An error as the server writes it.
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

    /// Sends a request; returns the answer once it begins, if it is none of an error.
    pub(crate) async fn send(&self, request: Request<Vec<u8>>) -> Result<Response<Body>, KubeError> {
        let answer = timeout(PATIENCE, self.client.send(request.map(Body::from))).await;
        let answer = answer.map_err(|_| KubeError::Silent(PATIENCE))?;
        let answer = answer?;
        if answer.status().is_success() { Ok(answer) } else { Err(KubeError::Refused(refusal(answer).await)) }
    }

    /// Sends a request, and returns all of the answer.
    pub(crate) async fn fetch(&self, request: Request<Vec<u8>>) -> Result<Vec<u8>, KubeError> {
        let answer = self.send(request).await?;
        let body = timeout(PATIENCE, answer.into_body().collect()).await;
        let body = body.map_err(|_| KubeError::Silent(PATIENCE))?;
        Ok(body?.to_bytes().to_vec())
    }

    /// Reads an object; None if there is none.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, KubeError> {
        match self.fetch(get(path, "application/json")?).await {
            Ok(text) => Ok(Some(serde_json::from_slice(&text)?)),
            Err(KubeError::Refused(refusal)) if refusal.code == StatusCode::NOT_FOUND => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether something was heard of the server lately.
    pub(crate) fn is_reachable(&self) -> bool {
        !self.state.is_away.load(Ordering::Relaxed)
    }

    /// How often the server has come back. Whoever notes it before a request that fails can wait for the next time.
    pub(crate) fn returns(&self) -> u64 {
        self.state.returns.load(Ordering::Relaxed)
    }

    /// Notes that nothing was heard of the server, unless it has come back since.
    pub(crate) fn miss(&self, returns: u64) {
        if self.returns() == returns {
            self.state.is_away.store(true, Ordering::Relaxed);
        }
    }

    /// Waits until the server answers again. One request at a time finds that out, whoever waits: thousands of agents with a
    /// dozen watches each must not all knock at a server that has just started.
    pub(crate) async fn wait_for_return(&self, returns: u64) {
        let _turn = self.state.turn.lock().await;
        if self.returns() != returns {
            return;
        }
        let mut pauses = Pauses::default();
        loop {
            sleep(pauses.next_pause()).await;
            let Ok(request) = get("/version", "application/json") else { break };
            // Any answer will do: what it lets whom do is for those who ask.
            if !self.fetch(request).await.is_err_and(|error| error.is_away()) {
                break;
            }
        }
        self.state.returns.fetch_add(1, Ordering::Relaxed);
        self.state.is_away.store(false, Ordering::Relaxed);
    }

    /// Returns the kinds of an API; none if there is no such API.
    pub(crate) async fn kinds(&self, api: &str) -> Result<Vec<ServedKind>, KubeError> {
        let served: Option<Served> = self.get(api).await?;
        Ok(served.map(|served| served.resources).unwrap_or_default())
    }

    /// Returns a random time up to this one. It is the same for all watches, so that they share their requests.
    pub(crate) fn pause(&self, time: Duration) -> Duration {
        jittered_by(&self.state.chance, time)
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

    /// Whether the server has a kind, as it said within this time. One request tells that of all kinds of an API.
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

    /// Whether this is the cluster that was asked first. Unless `asks_again`, one answer does for ever.
    pub(crate) async fn is_same_cluster(&self, asks_again: bool) -> Result<bool, KubeError> {
        let first = self.state.cluster.get_or_try_init(|| self.cluster()).await?;
        Ok(!asks_again || first.is_none() || *first == self.cluster().await?)
    }

    /// What tells this cluster from others; None if nothing does.
    pub(crate) async fn cluster(&self) -> Result<Option<String>, KubeError> {
        self.uid(OLDEST).await
    }

    /// Returns what tells the object at a path from others of its name; None if there is none.
    pub(crate) async fn uid(&self, path: &str) -> Result<Option<String>, KubeError> {
        let found: Option<Identity> = self.get(path).await?;
        Ok(found.map(|Identity { metadata }| metadata.uid))
    }
}

/// A request to read something.
pub(crate) fn get(path: &str, accept: &str) -> Result<Request<Vec<u8>>, KubeError> {
    Ok(Request::get(path).header(ACCEPT, accept).body(Vec::new())?)
}

/// A request to change something.
pub(crate) fn change(
    method: Method,
    path: &str,
    format: &str,
    body: Vec<u8>,
) -> Result<Request<Vec<u8>>, KubeError> {
    let request = Request::builder().method(method).uri(path).header(ACCEPT, "application/json");
    Ok(request.header(CONTENT_TYPE, format).body(body)?)
}

/// Reads an error, which a proxy may have written in its own way.
async fn refusal(answer: Response<Body>) -> Refusal {
    let (code, after) = (answer.status(), retry_after(answer.headers()));
    let body = timeout(PATIENCE, Limited::new(answer.into_body(), MAX_REFUSAL).collect()).await;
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

/// In seconds; the API server writes no dates.
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    headers.get(RETRY_AFTER)?.to_str().ok()?.parse().ok().map(Duration::from_secs)
}

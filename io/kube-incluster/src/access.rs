//! Authenticates a client's token with the API server, and checks whether RBAC allows the client to read metrics.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::sync::Mutex;

use crate::{ApiError, ApiServer};

/// How long an allowed token is cached.
const TOKEN_CACHE_TTL: Duration = Duration::from_secs(120);
/// Maximum number of cached tokens.
const MAX_TOKENS: usize = 64;

/// The API server's decision about a client's token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Allowed,
    /// The token is invalid or has expired.
    Unknown,
    /// The client is not allowed to read metrics.
    Forbidden,
}

/// Checks tokens with the API server, and caches the allowed ones.
pub(crate) struct Access {
    api: ApiServer,
    allowed: Mutex<HashMap<String, Instant>>,
    /// Held during each check, so that many clients with new tokens cause only one API request at a time.
    turn: Mutex<()>,
}

impl Access {
    pub(crate) fn new(api: ApiServer) -> Access {
        Access { api, allowed: Mutex::default(), turn: Mutex::default() }
    }

    /// Checks whether the owner of `token` may GET `path`.
    pub(crate) async fn authorize(&self, token: &str, path: &str) -> Result<Verdict, ApiError> {
        let is_fresh = |since: &Instant| since.elapsed() < TOKEN_CACHE_TTL;
        if self.allowed.lock().await.get(token).is_some_and(is_fresh) {
            return Ok(Verdict::Allowed);
        }
        let _turn = self.turn.lock().await;
        let verdict = self.ask(token, path).await?;
        let mut allowed = self.allowed.lock().await;
        allowed.retain(|_, since| is_fresh(since));
        if verdict == Verdict::Allowed && allowed.len() < MAX_TOKENS {
            allowed.insert(token.into(), Instant::now());
        }
        Ok(verdict)
    }

    async fn ask(&self, token: &str, path: &str) -> Result<Verdict, ApiError> {
        let review = json!({
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenReview",
            "spec": {"token": token},
        });
        let answer = self.api.post("/apis/authentication.k8s.io/v1/tokenreviews", &review).await?;
        if answer.pointer("/status/authenticated") != Some(&Value::Bool(true)) {
            return Ok(Verdict::Unknown);
        }
        let user = |key: &str| answer.pointer(&format!("/status/user/{key}")).cloned().unwrap_or_default();
        let review = json!({
            "apiVersion": "authorization.k8s.io/v1",
            "kind": "SubjectAccessReview",
            "spec": {
                "user": user("username"),
                "uid": user("uid"),
                "groups": user("groups"),
                "extra": user("extra"),
                "nonResourceAttributes": {"path": path, "verb": "get"},
            },
        });
        let answer = self.api.post("/apis/authorization.k8s.io/v1/subjectaccessreviews", &review).await?;
        let is_allowed = answer.pointer("/status/allowed") == Some(&Value::Bool(true));
        Ok(if is_allowed { Verdict::Allowed } else { Verdict::Forbidden })
    }
}

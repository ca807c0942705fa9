//! Waits until the agents have accepted the ClusterNetwork. The chart's hook runs this, so that the Helm upgrade fails if the
//! agents refuse to apply a change.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use serde_json::Value;
use tartan_kube_incluster::ApiServer;

use super::first_network::{NETWORKS, NODES};
use crate::client::kubectl::{items, text};

/// Path at which pods mount the encryption password.
const PASSWORD: &str = "/etc/tartan/secrets/encryption/password";
/// How long to wait for the agents to accept or reject the network. Kubelets take up to two minutes to deliver a new Secret to
/// running pods.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(180);
/// How long agents may take to notice a kube-proxy that has just started.
const PROXY_DETECTION_TIME: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns true if the Secret `encryption` has a password.
pub(super) fn has_password() -> bool {
    fs::metadata(PASSWORD).is_ok_and(|file| file.len() > 0)
}

/// Waits until the agents accept the network's current version, and returns a message that describes the outcome.
///
/// # Errors
/// Fails with the agents' reason if they reject the network's current version, or if no agent checks it in time.
pub(super) fn wait(api: &ApiServer) -> Result<&'static str> {
    let start = Instant::now();
    loop {
        let networks = api.list(&format!("{NETWORKS}?fieldSelector=metadata.name%3Ddefault"))?;
        let Some(network) = networks.first() else { return Ok("there is no network to check") };
        let is_current = |condition: &&Value| {
            text(condition, "/type") == Some("Accepted")
                && condition.get("observedGeneration") == network.pointer("/metadata/generation")
        };
        let is_late = start.elapsed() >= VERDICT_TIMEOUT;
        match items(network, "/status/conditions").find(is_current) {
            Some(verdict) if text(verdict, "/status") == Some("True") => {
                return Ok("the agents have accepted the network");
            }
            Some(verdict) => {
                let message = text(verdict, "/message").unwrap_or_default();
                let is_password_coming = message.contains("password") && has_password();
                let may_find_proxy = message.contains("kube-proxy") && start.elapsed() < PROXY_DETECTION_TIME;
                if is_late || !(is_password_coming || may_find_proxy) {
                    bail!("the agents do not accept the ClusterNetwork: {message}");
                }
            }
            None if api.list(&format!("{NODES}?limit=1"))?.is_empty() => return Ok("no agent has run yet"),
            None if is_late => bail!("no agent has checked the ClusterNetwork; run: kubectl tartan status"),
            None => {}
        }
        sleep(POLL_INTERVAL);
    }
}

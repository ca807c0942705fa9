//! Records the network's settings at each Helm revision, so that `helm rollback` can restore them.
//!
//! An upgrade keeps the current value of every key that it omits, so a revision's Helm values do not fully describe the
//! network. A rollback is recognized by its ID: Helm applies the stored manifest of an earlier revision, which contains that
//! revision's ID.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tartan_objects::network::Settings;

/// The annotation of the ClusterNetwork that holds the history.
pub(super) const ANNOTATION: &str = "tartan.dev/helm-history";
/// Prefix of the YAML comment in which the chart writes the revision's ID.
const COMMENT: &str = "# helm-revision: ";
/// Maximum number of revisions in the history. Matches the number that Helm keeps by default.
const MAX_REVISIONS: usize = 10;

#[derive(Debug, Serialize, Deserialize)]
struct Revision {
    id: String,
    spec: Value,
}

/// The Helm revisions that have been applied. The last one is the current revision.
#[derive(Debug, Default)]
pub(super) struct HelmHistory(Vec<Revision>);

/// Returns the id of the revision that a `network.yaml` belongs to.
pub(super) fn revision_in(text: &str) -> Option<&str> {
    text.lines().find_map(|line| line.strip_prefix(COMMENT)).map(str::trim)
}

impl HelmHistory {
    /// Reads the history of a ClusterNetwork.
    pub(super) fn of(network: &Value) -> HelmHistory {
        let text = network.pointer("/metadata/annotations").and_then(|all| all.get(ANNOTATION)?.as_str());
        HelmHistory(text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default())
    }

    /// Returns the settings to restore if `id` is an earlier revision, which means that Helm is rolling back.
    pub(super) fn rollback_to(&self, id: &str) -> Option<Settings> {
        let revision = self.0.split_last()?.1.iter().find(|revision| revision.id == id)?;
        Some(Settings::of(&json!({"spec": revision.spec})))
    }

    /// Records revision `id` as the current one, and returns the new value of the history annotation.
    pub(super) fn record(mut self, id: &str, settings: &Settings) -> String {
        let known = self.0.iter().position(|revision| revision.id == id).map(|index| self.0.remove(index));
        self.0.push(known.unwrap_or_else(|| Revision { id: id.into(), spec: settings.to_spec() }));
        self.0.drain(..self.0.len().saturating_sub(MAX_REVISIONS));
        json!(self.0).to_string()
    }
}

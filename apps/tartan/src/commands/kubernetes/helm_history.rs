//! Remembers the network's settings at each Helm revision, so that `helm rollback` can restore them.
//!
//! An upgrade keeps the values of keys that it omits, so a revision's own values do not describe its network. A rollback applies
//! the stored manifest of an earlier revision, with that revision's id.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tartan_objects::network::Settings;

/// The annotation of the ClusterNetwork that holds the history.
pub(super) const ANNOTATION: &str = "tartan.dev/helm-history";
/// The start of the comment in which the chart writes the revision's id.
const COMMENT: &str = "# helm-revision: ";
/// Helm keeps this many revisions by default.
const MAX_REVISIONS: usize = 10;

#[derive(Debug, Serialize, Deserialize)]
struct Revision {
    id: String,
    spec: Value,
}

/// The revisions that were applied, the current one last.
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

    /// Returns the settings to restore if applying this revision is a rollback.
    pub(super) fn rollback_to(&self, id: &str) -> Option<Settings> {
        let revision = self.0.split_last()?.1.iter().find(|revision| revision.id == id)?;
        Some(Settings::of(&json!({"spec": revision.spec})))
    }

    /// Makes a revision the current one, and returns the annotation's value.
    pub(super) fn record(mut self, id: &str, settings: &Settings) -> String {
        let known = self.0.iter().position(|revision| revision.id == id).map(|index| self.0.remove(index));
        self.0.push(known.unwrap_or_else(|| Revision { id: id.into(), spec: settings.to_spec() }));
        self.0.drain(..self.0.len().saturating_sub(MAX_REVISIONS));
        json!(self.0).to_string()
    }
}

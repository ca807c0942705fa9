//! Reads and writes the status of a ClusterNetwork: whether agents accept it, and the last version that they accepted.
//!
//! That version is stored in a condition's message rather than in a new field, because Helm never upgrades a CRD.

use serde::Deserialize;
use serde_json::{Value, json};
use tartan_objects::apiserver::{ConditionStatus, KubeMeta, KubeStatus, StatusCondition, read};
use tartan_objects::network::{CONFIRM, ClusterNetwork, OMITTED_SETTINGS, Settings};
use tartan_objects::object::{Object, ObjectKind};

use crate::cluster::{Proposal, Refusal, Revision, Verdict};

const ACCEPTED: &str = "Accepted";
const LAST_ACCEPTED: &str = "LastAccepted";

#[derive(Default, Deserialize)]
#[serde(default)]
struct Head {
    metadata: KubeMeta,
    status: KubeStatus,
}

/// Parses a ClusterNetwork and its status.
pub(super) fn proposal(object: &Value) -> Proposal {
    let Head { metadata, status } = Head::deserialize(object).unwrap_or_default();
    let KubeMeta { name, uid, generation, annotations, .. } = metadata;
    let is_confirmed = annotations.get(CONFIRM).is_some_and(|value| value.trim().parse() == Ok(generation));
    let omitted: Option<Value> =
        annotations.get(OMITTED_SETTINGS).and_then(|text| serde_json::from_str(text).ok());
    let omitted = Settings::of(&json!({"spec": omitted}));
    let written = network(object.clone());
    let verdict = status.condition(ACCEPTED).filter(|it| it.observed_generation == Some(generation));
    let is_accepted = verdict.map(|verdict| verdict.status == ConditionStatus::True);
    let recorded = status.condition(LAST_ACCEPTED).and_then(|condition| {
        let spec: Value = serde_json::from_str(&condition.message).ok()?;
        let network = network(json!({"metadata": {"name": name}, "spec": spec})).ok()?;
        Some(Revision { generation: condition.observed_generation?, network })
    });
    // Agents may write the status, but not the `spec`. So a record must not replace the current version, or claim a later one.
    let recorded = recorded.filter(|it| {
        it.generation < generation || written.as_ref() == Ok(&it.network) && it.generation == generation
    });
    // Earlier releases wrote only the `Accepted` condition, without `LastAccepted`.
    let is_unrecorded = is_accepted == Some(true) && recorded.is_none();
    let unrecorded =
        || Some(Revision { generation, network: written.clone().ok().filter(|_| is_unrecorded)? });
    let last_accepted = recorded.or_else(unrecorded);
    let published = is_accepted.filter(|_| !is_unrecorded);
    Proposal { uid, generation, written, last_accepted, published, is_confirmed, omitted }
}

/// Returns the status conditions that show whether a network is accepted.
pub(super) fn conditions(verdict: &Verdict) -> Vec<StatusCondition> {
    let Verdict { generation, refusal, in_force, .. } = verdict;
    let effect = if in_force.is_some() { "; the last accepted version stays in force" } else { "" };
    let (reason, message) = match refusal {
        None => (ACCEPTED, "the agents accepted this version".into()),
        Some(Refusal::Invalid(reason)) => ("NotUnderstood", format!("{reason}{effect}")),
        Some(Refusal::Conflict(reason)) => ("Conflict", format!("{reason}{effect}")),
        Some(Refusal::Held(reason)) => {
            ("Held", format!("the last accepted version stays in force, because {reason}"))
        }
    };
    let condition = |kind: &str, status: bool, reason: &str, message, generation| StatusCondition {
        kind: kind.into(),
        status: status.into(),
        reason: reason.into(),
        message,
        observed_generation: Some(generation),
        ..StatusCondition::default()
    };
    let record = in_force.iter().map(|Revision { generation, network }| {
        condition(LAST_ACCEPTED, true, "InForce", json!(network.spec).to_string(), *generation)
    });
    [condition(ACCEPTED, refusal.is_none(), reason, message, *generation)].into_iter().chain(record).collect()
}

fn network(object: Value) -> Result<ClusterNetwork, String> {
    match read(ObjectKind::ClusterNetwork, object)? {
        Object::ClusterNetwork(network) => Ok(network),
        _ => Err("it is not a ClusterNetwork".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(generation: i64, mtu: Value, conditions: Value) -> Value {
        let metadata = json!({"name": "default", "uid": "u", "generation": generation});
        json!({"metadata": metadata, "spec": {"mtu": mtu}, "status": {"conditions": conditions}})
    }

    #[test]
    fn the_last_accepted_version_is_read_from_the_status() {
        let good = Revision {
            generation: 1,
            network: proposal(&object(1, json!(1400), json!([]))).written.unwrap(),
        };
        let verdict = Verdict {
            name: "default".parse().unwrap(),
            uid: "u".into(),
            generation: 1,
            refusal: None,
            in_force: Some(good.clone()),
            is_published: false,
        };
        let status = json!(conditions(&verdict));
        assert_eq!(proposal(&object(1, json!(1400), status.clone())).published, Some(true));
        let edited = proposal(&object(2, json!("1400 "), status));
        assert_eq!((edited.last_accepted, edited.published), (Some(good), None));
        assert!(edited.written.unwrap_err().starts_with("spec.mtu: "));
    }

    #[test]
    fn a_record_in_the_status_cannot_replace_the_current_version() {
        for generation in [2, 3] {
            let record = json!({"type": LAST_ACCEPTED, "status": "True", "observedGeneration": generation, "message": "{}"});
            assert_eq!(proposal(&object(2, json!(1400), json!([record]))).last_accepted, None);
        }
    }

    #[test]
    fn a_network_that_an_earlier_release_accepted_stays_accepted() {
        let status = json!([{"type": "Accepted", "status": "True", "observedGeneration": 2}]);
        let current = proposal(&object(2, json!(1400), status.clone()));
        assert_eq!(current.last_accepted.map(|it| it.network), current.written.ok());
        assert_eq!(current.published, None, "the version has yet to be recorded");
        assert_eq!(proposal(&object(3, json!(1400), status)).last_accepted, None);
    }
}

//! Publishes the node's health, networks' acceptance, and errors in policies as Kubernetes conditions and Events.
//!
//! Every change of a NodeState is sent to all agents, and Events load the API server. So health problems are published
//! only if they persist.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tartan_api::verb::ConditionRow;
use tartan_objects::apiserver::{ConditionStatus, KubeNode, NodeState, StatusCondition};
use tartan_objects::object::ObjectKind;
use tartan_store_kube::{KubeClient, KubeError};

use crate::cluster::kube::object::Subject;
use crate::cluster::kube::{acceptance, resources};
use crate::cluster::{NodeHealth, Verdict};
use crate::node::random_u64;
use crate::state::time_of;

/// Time for which the node's health must stay unchanged before it is published.
const SETTLE_TIME: Duration = Duration::from_secs(15);
/// Minimum interval between two writes of the node's health.
const HEALTH_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum random delay in milliseconds before writing an Event or condition, so that usually one agent writes it.
const JITTER_MS: u64 = 2000;
/// The Node condition that cloud providers set to keep pods off a node until its network works.
const NETWORK_UNAVAILABLE: &str = "NetworkUnavailable";
/// The reasons with which calico-node and flanneld set `NetworkUnavailable`. Nothing resets them after a migration.
const LEFTOVER_REASONS: [&str; 3] = ["CalicoIsDown", "CalicoIsUp", "FlannelIsUp"];
/// The server-side apply field manager for a network's status. With the default manager, a write by an agent of an
/// earlier release would remove the last accepted version.
const VERDICT_MANAGER: &str = "tartand-verdict";
/// The type of the NodeState condition that shows the node's health.
const READY: &str = "Ready";
/// Maximum length of an Event's message in bytes (Kubernetes API, events.k8s.io/v1).
const MAX_MESSAGE: usize = 1024;

/// The conditions and Events that are waiting to be written, and those that were written last.
#[derive(Default)]
pub(super) struct Notices {
    /// The node's health, and the time when its set of reasons last changed.
    health: Option<(NodeHealth, Instant)>,
    /// The reason codes that were published last, and the time of that write.
    shown: Option<(BTreeSet<String>, Instant)>,
    /// The UID of the Node on which this agent has set `NetworkUnavailable` to false.
    cleared: Option<String>,
    /// The unwritten Events and conditions, by object UID.
    pending: BTreeMap<String, PendingNotice>,
    /// The last acceptance or refusal that this agent published, by network UID. Each is written only once, so that
    /// agents that disagree do not overwrite each other forever.
    verdicts: BTreeMap<String, (i64, bool)>,
}

struct PendingNotice {
    notice: Notice,
    due: Instant,
}

/// An Event or a status condition to write for an object.
pub(super) enum Notice {
    /// An Event that a policy object is invalid, with the error message.
    InvalidPolicy(Subject, String),
    /// The conditions that show whether a ClusterNetwork is accepted.
    Verdict(Box<Verdict>),
}

impl Notices {
    pub(super) fn take_health(&mut self, health: NodeHealth, now: Instant) {
        let since = match &self.health {
            Some((before, since)) if codes(before) == codes(&health) => *since,
            _ => now,
        };
        self.health = Some((health, since));
    }

    /// Handles a change of this node's NodeState. If it was recreated, the node's health must be published again.
    pub(super) fn observe_state(&mut self, state: Option<&NodeState>) {
        if state.is_none_or(|state| state.status.condition(READY).is_none()) {
            self.shown = None;
        }
    }

    /// Schedules an Event or condition after a random delay, or cancels it if any agent has already written it.
    pub(super) fn schedule(&mut self, notice: Notice, now: Instant) {
        let (uid, is_written) = match &notice {
            Notice::InvalidPolicy(subject, _) => (subject.uid.clone(), false),
            Notice::Verdict(verdict) => {
                let is_own = self.verdicts.get(&verdict.uid) == Some(&summary(verdict));
                (verdict.uid.clone(), verdict.is_published || is_own)
            }
        };
        if is_written {
            self.pending.remove(&uid);
            return;
        }
        let due = now + Duration::from_millis(random_u64() % JITTER_MS);
        self.pending.insert(uid, PendingNotice { notice, due });
    }

    /// Returns the time of the next write. The health can be written only once the NodeState exists (`has_state`).
    pub(super) fn due(&self, has_state: bool) -> Option<Instant> {
        let pending = self.pending.values().map(|entry| entry.due);
        pending.chain(self.health_due().filter(|_| has_state)).min()
    }

    fn health_due(&self) -> Option<Instant> {
        let (health, since) = self.health.as_ref()?;
        let shown = self.shown.as_ref();
        let is_shown = shown.is_some_and(|(reasons, _)| *reasons == codes(health));
        let earliest = shown.map_or(*since, |(_, at)| *at + HEALTH_INTERVAL);
        (!is_shown).then(|| earliest.max(*since + SETTLE_TIME))
    }

    /// Writes the conditions and Events that are due. If the API server refuses one, the others are still written.
    pub(super) fn write(
        &mut self,
        client: &KubeClient,
        node: &KubeNode,
        state: Option<&NodeState>,
        now: Instant,
    ) -> Result<(), KubeError> {
        let cleared = self.clear_network_unavailable(client, node);
        let shown = match state.filter(|_| self.health_due().is_some_and(|due| due <= now)) {
            Some(state) => self.show_health(client, node, state, now),
            None => Ok(()),
        };
        cleared.and(shown).and(self.write_pending(client, now))
    }

    fn write_pending(&mut self, client: &KubeClient, now: Instant) -> Result<(), KubeError> {
        let is_due = |(_, entry): &(&String, &PendingNotice)| entry.due <= now;
        while let Some(uid) = self.pending.iter().find(is_due).map(|(uid, _)| uid.clone()) {
            let Some(entry) = self.pending.remove(&uid) else { break };
            let outcome = match &entry.notice {
                Notice::InvalidPolicy(subject, why) => report_invalid_policy(client, subject, why),
                Notice::Verdict(verdict) => publish(client, verdict).map(|()| {
                    self.verdicts.insert(uid.clone(), summary(verdict));
                }),
            };
            match outcome {
                Err(error)
                    if error.refusal().is_none_or(|refusal| refusal.code == 429 || refusal.code >= 500) =>
                {
                    self.pending.insert(uid, entry);
                    return Err(error);
                }
                // Do not retry after other client errors, because the object may have been deleted.
                outcome => outcome?,
            }
        }
        Ok(())
    }

    fn clear_network_unavailable(&mut self, client: &KubeClient, node: &KubeNode) -> Result<(), KubeError> {
        let admits_pods = self.health.as_ref().is_some_and(|(health, _)| health.admits_pods);
        if !admits_pods || !self.is_unavailable(node) {
            return Ok(());
        }
        let time = time_of(Instant::now());
        let condition = json!({
            "type": NETWORK_UNAVAILABLE,
            "status": "False",
            "reason": "TartanIsUp",
            "message": "Tartan provides pod networking on this node",
            "lastHeartbeatTime": time,
            "lastTransitionTime": time,
        });
        let patch = json!({"status": {"conditions": [condition]}});
        client.merge_status(&resources::nodes(), &node.metadata.name, &patch)?;
        self.cleared = Some(node.metadata.uid.clone());
        Ok(())
    }

    /// Returns true if `NetworkUnavailable` must be set to false. This is done only once per Node, because a cloud
    /// provider may set it again on purpose. A condition that the previous network left behind is replaced every time.
    fn is_unavailable(&self, node: &KubeNode) -> bool {
        let condition = node.status.condition(NETWORK_UNAVAILABLE);
        let is_false = condition.is_some_and(|condition| condition.status == ConditionStatus::False);
        let is_left =
            condition.is_some_and(|condition| LEFTOVER_REASONS.contains(&condition.reason.as_str()));
        is_left || !is_false && self.cleared.as_ref() != Some(&node.metadata.uid)
    }

    fn show_health(
        &mut self,
        client: &KubeClient,
        node: &KubeNode,
        state: &NodeState,
        now: Instant,
    ) -> Result<(), KubeError> {
        let Some((health, _)) = &self.health else { return Ok(()) };
        let (first, reasons) = (health.reasons.first(), codes(health));
        let condition = StatusCondition {
            kind: READY.into(),
            status: first.is_none().into(),
            reason: first.map_or_else(|| READY.into(), |reason| reason.code.clone()),
            message: health_message(&health.reasons),
            ..StatusCondition::default()
        };
        let condition = with_transition_time(condition, state.status.condition(READY));
        let name = &node.metadata.name;
        let status = with_status("NodeState", name, &[condition]);
        client.apply_status(&resources::node_states(), name, &status)?;
        let shown = self.shown.replace((reasons, now)).map(|(shown, _)| shown).unwrap_or_default();
        // Events that fail are not retried, because the status has the same information.
        for reason in health.reasons.iter().filter(|reason| !shown.contains(&reason.code)) {
            let about = json!({"apiVersion": "v1", "kind": "Node", "name": name, "uid": node.metadata.uid});
            let metadata = json!({"generateName": "tartan-", "namespace": "default"});
            let event = event(metadata, &about, &reason.code, &reason.message);
            client.create(&resources::events("default"), &event)?;
        }
        Ok(())
    }
}

fn summary(verdict: &Verdict) -> (i64, bool) {
    (verdict.generation, verdict.refusal.is_none())
}

/// Writes into a network's status whether it is accepted.
fn publish(client: &KubeClient, verdict: &Verdict) -> Result<(), KubeError> {
    let conditions: Vec<_> =
        acceptance::conditions(verdict).into_iter().map(|it| with_transition_time(it, None)).collect();
    let name = verdict.name.as_str();
    client.apply_status_as(
        VERDICT_MANAGER,
        &resources::cluster_networks(),
        name,
        &with_status("ClusterNetwork", name, &conditions),
    )
}

fn report_invalid_policy(client: &KubeClient, subject: &Subject, why: &str) -> Result<(), KubeError> {
    let Subject { kind, name, uid, generation } = subject;
    let in_namespace = name.split_once('/').map(|(place, name)| (Some(place), name));
    let (place, name) = in_namespace.unwrap_or((None, name.as_str()));
    let about = json!({
        "apiVersion": kind.api_version(), "kind": kind.name(), "namespace": place, "name": name, "uid": uid,
    });
    // Events for cluster-scoped objects belong in the namespace `default`.
    let namespace = place.unwrap_or("default");
    // All agents use the same name, so that only one of them creates the Event.
    let metadata = json!({"name": format!("tartan-{uid}-{generation}"), "namespace": namespace});
    let effect = match kind {
        ObjectKind::NetworkPolicy => "the policy is invalid, so the pods that it selects are isolated",
        _ => {
            "invalid Deny and Pass rules deny all traffic, and invalid Allow and Log rules are ignored; if \
             another field is invalid, the last valid version stays in force"
        }
    };
    let message = format!("{effect}: {why}");
    let event = event(metadata, &about, "PolicyNotUnderstood", &message);
    client.create(&resources::events(namespace), &event).map(drop)
}

fn codes(health: &NodeHealth) -> BTreeSet<String> {
    health.reasons.iter().map(|reason| reason.code.clone()).collect()
}

fn health_message(reasons: &[ConditionRow]) -> String {
    if reasons.is_empty() {
        // In server-side apply, Kubernetes 1.20 treats an empty string as a missing value and rejects it.
        return "no problems found".into();
    }
    let messages: Vec<&str> = reasons.iter().map(|reason| reason.message.as_str()).collect();
    shortened(&messages.join("; "))
}

fn shortened(text: &str) -> String {
    text.chars()
        .scan(0, |bytes, c| {
            *bytes += c.len_utf8();
            (*bytes <= MAX_MESSAGE).then_some(c)
        })
        .collect()
}

/// Sets the condition's `lastTransitionTime`: to the time in `before` if the status is unchanged, and otherwise to now.
fn with_transition_time(condition: StatusCondition, before: Option<&StatusCondition>) -> StatusCondition {
    let before =
        before.filter(|before| before.status == condition.status && !before.last_transition_time.is_empty());
    let last_transition_time =
        before.map_or_else(|| time_of(Instant::now()), |before| before.last_transition_time.clone());
    StatusCondition { last_transition_time, ..condition }
}

/// Builds an object for server-side apply that contains only these status conditions.
fn with_status(kind: &str, name: &str, conditions: &[StatusCondition]) -> Value {
    let status = json!({"conditions": conditions});
    json!({"apiVersion": "tartan.dev/v1alpha1", "kind": kind, "metadata": {"name": name}, "status": status})
}

fn event(metadata: Value, about: &Value, reason: &str, message: &str) -> Value {
    let time = time_of(Instant::now());
    json!({
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": metadata,
        "involvedObject": about,
        "type": "Warning",
        "reason": reason,
        "message": shortened(message),
        "source": {"component": "tartand"},
        "firstTimestamp": time,
        "lastTimestamp": time,
        "count": 1,
    })
}

pub(super) fn service_event(
    (namespace, name): (&str, &str),
    uid: &str,
    reason: &str,
    message: &str,
) -> Value {
    let about =
        json!({"apiVersion": "v1", "kind": "Service", "namespace": namespace, "name": name, "uid": uid});
    event(json!({"generateName": format!("{name}.")}), &about, reason, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn health(codes: &[&str]) -> NodeHealth {
        let reason = |code: &&str| ConditionRow { code: (*code).into(), message: "m".into(), count: 1 };
        NodeHealth { admits_pods: true, reasons: codes.iter().map(reason).collect() }
    }

    #[test]
    fn health_is_debounced_and_rate_limited() {
        let (mut notices, start) = (Notices::default(), Instant::now());
        let after = |seconds: u64| start + Duration::from_secs(seconds);
        notices.take_health(health(&["A"]), start);
        assert_eq!(notices.due(true), Some(after(15)));
        notices.take_health(health(&[]), after(5));
        notices.take_health(health(&[]), after(10));
        assert_eq!(notices.due(true), Some(after(20)), "for the same reasons since then");
        notices.shown = Some((BTreeSet::new(), after(20)));
        assert_eq!(notices.due(true), None);
        notices.take_health(health(&["A", "B"]), after(30));
        assert_eq!(notices.due(true), Some(after(80)));
    }

    #[test]
    fn health_is_shown_again_in_a_node_state_that_was_created_again() {
        let (mut notices, start) = (Notices::default(), Instant::now());
        let state = |conditions: Value| {
            let state = json!({
                "apiVersion": "tartan.dev/v1alpha1",
                "kind": "NodeState",
                "metadata": {"name": "n1"},
                "spec": {"node": {"id": "01".repeat(16), "name": "n1", "addresses": [], "mtu": 1500}},
                "status": {"conditions": conditions},
            });
            serde_json::from_value::<NodeState>(state).unwrap()
        };
        notices.take_health(health(&[]), start);
        notices.shown = Some((BTreeSet::new(), start));
        notices.observe_state(Some(&state(json!([{"type": "Ready", "status": "True"}]))));
        assert_eq!(notices.due(true), None);
        notices.observe_state(Some(&state(json!([]))));
        assert_eq!(notices.due(true), Some(start + SETTLE_TIME));
    }

    #[test]
    fn network_unavailable_is_cleared_once_or_whenever_calico_left_it() {
        let is_unavailable = |cleared: Option<&str>, status: &str, reason: &str| {
            let condition = json!({"type": NETWORK_UNAVAILABLE, "status": status, "reason": reason});
            let node = json!({"metadata": {"name": "n1", "uid": "u"}, "status": {"conditions": [condition]}});
            let notices = Notices { cleared: cleared.map(str::to_owned), ..Notices::default() };
            notices.is_unavailable(&serde_json::from_value(node).unwrap())
        };
        assert!(is_unavailable(None, "True", "NoRouteCreated"));
        assert!(!is_unavailable(Some("u"), "True", "NoRouteCreated"), "the cloud says so again");
        assert!(is_unavailable(Some("earlier"), "True", "NoRouteCreated"));
        assert!(is_unavailable(Some("u"), "True", "CalicoIsDown"));
        assert!(is_unavailable(Some("u"), "False", "CalicoIsUp"));
        assert!(!is_unavailable(None, "False", "TartanIsUp"));
    }

    #[test]
    fn a_verdict_that_another_agent_published_is_not_written_again() {
        let (mut notices, now) = (Notices::default(), Instant::now());
        let verdict = |generation: i64, is_published: bool| {
            let (name, uid) = ("default".parse().unwrap(), "u".into());
            let verdict = Verdict { name, uid, generation, refusal: None, in_force: None, is_published };
            Notice::Verdict(Box::new(verdict))
        };
        notices.schedule(verdict(1, false), now);
        notices.schedule(verdict(2, false), now);
        assert_eq!(notices.pending.len(), 1, "only the last state matters");
        assert!(notices.due(true).is_some_and(|due| due < now + Duration::from_millis(JITTER_MS)));
        notices.schedule(verdict(2, true), now);
        assert_eq!(notices.due(true), None);
    }

    #[test]
    fn a_message_fits_into_an_event() {
        assert_eq!(shortened(&"ü".repeat(2000)).len(), MAX_MESSAGE);
    }
}

//! Writes the health of the node, and whether objects are understood, into conditions and Events.
//!
//! Every change of a NodeState is sent to all agents, and Events cost the API server. So problems are shown only if they last.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tartan_api::verb::ConditionRow;
use tartan_objects::apiserver::{KubeNode, NodeState, StatusCondition, Truth};
use tartan_objects::object::ObjectKind;
use tartan_store_kube::{KubeClient, KubeError};

use crate::cluster::kube::object::Subject;
use crate::cluster::kube::{acceptance, resources};
use crate::cluster::{NodeHealth, Verdict};
use crate::node::random_u64;
use crate::state::time_of;

/// How long something has to be wrong, or right again, before it is shown.
const SETTLED: Duration = Duration::from_secs(15);
/// The shortest time between two writes of a node's health.
const PAUSE: Duration = Duration::from_secs(60);
/// Agents wait a random time up to this, in milliseconds, before they write about an object: mostly one of them does then.
const SPREAD_MS: u64 = 2000;
/// The Node condition by which clouds keep pods off a node until its network works.
const NETWORK_UNAVAILABLE: &str = "NetworkUnavailable";
/// The reason that Calico's agent gives in it when it ends, and that nobody takes back where Calico is removed.
const LEFT_BY_CALICO: &str = "CalicoIsDown";
/// The field manager of verdicts. With the usual one, an agent of an earlier release would remove the last accepted version.
const VERDICT_MANAGER: &str = "tartand-verdict";
/// The condition of a NodeState.
const READY: &str = "Ready";
/// The longest message of an event (Kubernetes API, events.k8s.io/v1).
const MAX_MESSAGE: usize = 1024;

/// Conditions and Events to write, and those written last.
#[derive(Default)]
pub(super) struct Notices {
    /// The node's health, and since when it has had the same reasons.
    health: Option<(NodeHealth, Instant)>,
    /// The reasons that were shown last, and when that was.
    shown: Option<(BTreeSet<String>, Instant)>,
    /// The uid of the Node whose NetworkUnavailable was set to false.
    cleared: Option<String>,
    /// Objects to write about, by uid.
    words: BTreeMap<String, Word>,
    /// The last verdict that this agent has published, by uid. Agents that disagree must not overwrite each other for ever.
    verdicts: BTreeMap<String, (i64, bool)>,
}

struct Word {
    notice: Notice,
    due: Instant,
}

/// Something to write about an object.
pub(super) enum Notice {
    /// An object of policies is not understood, and why.
    Complaint(Subject, String),
    /// Whether a ClusterNetwork is accepted.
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

    /// Takes in this node's NodeState as the API server has it. One that was created again does not show the node's health.
    pub(super) fn observe_state(&mut self, state: Option<&NodeState>) {
        if state.is_none_or(|state| state.status.condition(READY).is_none()) {
            self.shown = None;
        }
    }

    /// Schedules a notice about an object, unless another agent has written it.
    pub(super) fn take_word(&mut self, notice: Notice, now: Instant) {
        let (uid, is_written) = match &notice {
            Notice::Complaint(subject, _) => (subject.uid.clone(), false),
            Notice::Verdict(verdict) => {
                let is_own = self.verdicts.get(&verdict.uid) == Some(&summary(verdict));
                (verdict.uid.clone(), verdict.is_published || is_own)
            }
        };
        if is_written {
            self.words.remove(&uid);
            return;
        }
        let due = now + Duration::from_millis(random_u64() % SPREAD_MS);
        self.words.insert(uid, Word { notice, due });
    }

    /// Returns when there is something to write. A node's health needs a NodeState to be shown in.
    pub(super) fn due(&self, has_state: bool) -> Option<Instant> {
        let words = self.words.values().map(|word| word.due);
        words.chain(self.health_due().filter(|_| has_state)).min()
    }

    fn health_due(&self) -> Option<Instant> {
        let (health, since) = self.health.as_ref()?;
        let shown = self.shown.as_ref();
        let is_shown = shown.is_some_and(|(reasons, _)| *reasons == codes(health));
        let earliest = shown.map_or(*since, |(_, at)| *at + PAUSE);
        (!is_shown).then(|| earliest.max(*since + SETTLED))
    }

    /// Writes what is due. If the API server refuses one notice, the others are still written.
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
        cleared.and(shown).and(self.say_words(client, now))
    }

    fn say_words(&mut self, client: &KubeClient, now: Instant) -> Result<(), KubeError> {
        let is_due = |(_, word): &(&String, &Word)| word.due <= now;
        while let Some(uid) = self.words.iter().find(is_due).map(|(uid, _)| uid.clone()) {
            let Some(word) = self.words.remove(&uid) else { break };
            let outcome = match &word.notice {
                Notice::Complaint(subject, why) => complain(client, subject, why),
                Notice::Verdict(verdict) => publish(client, verdict).map(|()| {
                    self.verdicts.insert(uid.clone(), summary(verdict));
                }),
            };
            match outcome {
                Err(error)
                    if error.refusal().is_none_or(|refusal| refusal.code == 429 || refusal.code >= 500) =>
                {
                    self.words.insert(uid, word);
                    return Err(error);
                }
                // The object may be gone.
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

    /// Whether NetworkUnavailable has to be set to false. That is done once for each Node, since a cloud may mean it, but each time
    /// that Calico has left it.
    fn is_unavailable(&self, node: &KubeNode) -> bool {
        let said = node.status.condition(NETWORK_UNAVAILABLE);
        let is_false = said.is_some_and(|said| said.status == Truth::False);
        let is_left = said.is_some_and(|said| said.reason == LEFT_BY_CALICO);
        !is_false && (is_left || self.cleared.as_ref() != Some(&node.metadata.uid))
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
            message: in_words(&health.reasons),
            ..StatusCondition::default()
        };
        let condition = timed(condition, state.status.condition(READY));
        let name = &node.metadata.name;
        let status = with_status("NodeState", name, &[condition]);
        client.apply_status(&resources::node_states(), name, &status)?;
        let shown = self.shown.replace((reasons, now)).map(|(shown, _)| shown).unwrap_or_default();
        // An event that is lost is in the status.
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

/// Writes a verdict into the status of a network.
fn publish(client: &KubeClient, verdict: &Verdict) -> Result<(), KubeError> {
    let conditions: Vec<_> = acceptance::conditions(verdict).into_iter().map(|it| timed(it, None)).collect();
    let name = verdict.name.as_str();
    client.apply_status_as(
        VERDICT_MANAGER,
        &resources::cluster_networks(),
        name,
        &with_status("ClusterNetwork", name, &conditions),
    )
}

/// Creates an Event about an object of policies that is not understood.
fn complain(client: &KubeClient, subject: &Subject, why: &str) -> Result<(), KubeError> {
    let Subject { kind, name, uid, generation } = subject;
    let in_namespace = name.split_once('/').map(|(place, name)| (Some(place), name));
    let (place, name) = in_namespace.unwrap_or((None, name.as_str()));
    let about = json!({
        "apiVersion": kind.api_version(), "kind": kind.name(), "namespace": place, "name": name, "uid": uid,
    });
    // Where Events about objects are that live in none.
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

fn in_words(reasons: &[ConditionRow]) -> String {
    if reasons.is_empty() {
        // Kubernetes 1.20 takes an applied text without content for none at all, and refuses that.
        return "no problems found".into();
    }
    let words: Vec<&str> = reasons.iter().map(|reason| reason.message.as_str()).collect();
    shortened(&words.join("; "))
}

fn shortened(text: &str) -> String {
    text.chars()
        .scan(0, |bytes, c| {
            *bytes += c.len_utf8();
            (*bytes <= MAX_MESSAGE).then_some(c)
        })
        .collect()
}

/// Completes the condition with the time at which its status changed last.
fn timed(condition: StatusCondition, before: Option<&StatusCondition>) -> StatusCondition {
    let before =
        before.filter(|before| before.status == condition.status && !before.last_transition_time.is_empty());
    let last_transition_time =
        before.map_or_else(|| time_of(Instant::now()), |before| before.last_transition_time.clone());
    StatusCondition { last_transition_time, ..condition }
}

/// Builds an object that only has a status with these conditions.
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

/// Returns a warning about a Service.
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
    fn only_what_has_lasted_is_shown_and_that_rarely() {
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
        assert_eq!(notices.due(true), Some(start + SETTLED));
    }

    #[test]
    fn a_node_that_calico_has_left_is_made_available_again() {
        let is_unavailable = |cleared: Option<&str>, status: &str, reason: &str| {
            let condition = json!({"type": NETWORK_UNAVAILABLE, "status": status, "reason": reason});
            let node = json!({"metadata": {"name": "n1", "uid": "u"}, "status": {"conditions": [condition]}});
            let notices = Notices { cleared: cleared.map(str::to_owned), ..Notices::default() };
            notices.is_unavailable(&serde_json::from_value(node).unwrap())
        };
        assert!(is_unavailable(None, "True", "NoRouteCreated"));
        assert!(!is_unavailable(Some("u"), "True", "NoRouteCreated"), "the cloud says so again");
        assert!(is_unavailable(Some("earlier"), "True", "NoRouteCreated"));
        assert!(is_unavailable(Some("u"), "True", LEFT_BY_CALICO));
        assert!(!is_unavailable(Some("u"), "False", LEFT_BY_CALICO));
    }

    #[test]
    fn what_another_agent_has_said_is_not_said_again() {
        let (mut notices, now) = (Notices::default(), Instant::now());
        let verdict = |generation: i64, is_published: bool| {
            let (name, uid) = ("default".parse().unwrap(), "u".into());
            let verdict = Verdict { name, uid, generation, refusal: None, in_force: None, is_published };
            Notice::Verdict(Box::new(verdict))
        };
        notices.take_word(verdict(1, false), now);
        notices.take_word(verdict(2, false), now);
        assert_eq!(notices.words.len(), 1, "only the last state matters");
        assert!(notices.due(true).is_some_and(|due| due < now + Duration::from_millis(SPREAD_MS)));
        notices.take_word(verdict(2, true), now);
        assert_eq!(notices.due(true), None);
    }

    #[test]
    fn a_message_fits_into_an_event() {
        assert_eq!(shortened(&"ü".repeat(2000)).len(), MAX_MESSAGE);
    }
}

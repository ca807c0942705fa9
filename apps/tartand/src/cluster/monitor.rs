//! Reports the health conditions of the store and its objects, and the metrics of a mesh.

use std::time::Duration;

use serde_json::Value;
use tartan_api::mesh::MeshMemberState;
use tartan_decide::{World, query};
use tartan_model::{Code, Severity};
use tartan_objects::network::Settings;

use crate::cluster::{Admission, ClusterNote, ClusterSync, FeedStatus, MeshCounters, MeshDrops, Refusal};
use crate::monitor::{Conditions, Context, Monitored, Report, Samples};
use crate::state::{time_of_millis, unix_millis};

/// Maximum time until the kubelet reports that its runtime has found a new network configuration.
const RUNTIME_DELAY: Duration = Duration::from_secs(20);
/// The network that the manifest configures.
const NETWORK: &str = "default";

impl Monitored for ClusterSync {
    fn conditions(&self, cx: &Context<'_>, out: &mut Conditions) {
        store_conditions(self, cx, out);
        // Without an uplink, no member can answer, and advice about the members would mislead.
        let is_relevant =
            |note: &&ClusterNote| note.code != Code::JoinWaits || cx.world.local.uplink().is_some();
        self.notes.iter().filter(is_relevant).for_each(|note| out.add(note.code, &note.message));
        out.add_each(Code::StoreLostEntries, self.remembered().map(|(message, _)| message));
        if out.includes(Severity::Unhealthy) {
            out.extend(runtime_without_network(self, cx));
            refused_objects(&self.admission, out);
            let policies = self.findings.unreadable_policies.iter();
            let advice = "it is not enforced as written, so correct or delete it";
            out.add_each(Code::PolicyNotUnderstood, policies.map(|reason| format!("{reason}; {advice}")));
        }
        if !out.includes(Severity::Warning) {
            return;
        }
        out.add_each(Code::ChangeIncomplete, self.incomplete_changes.iter().cloned());
        out.add_each(Code::ChangeIncomplete, self.policy_queue.incomplete());
        for reason in &self.findings.unused_objects {
            out.add(
                Code::UnusedObjectNotUnderstood,
                format!("{reason}; it has no effect, as no network uses BGP"),
            );
        }
        if let Some(name) = &self.findings.unavailable_api {
            let message = format!(
                "Calico's API server is down, so its objects are read from crd.projectcalico.org; if it was removed: \
                 kubectl delete apiservice {name}"
            );
            out.add(Code::CalicoApiUnavailable, message);
        }
        out.extend(unapplied_settings(&self.admission).into_iter().chain(omitted_settings(&self.admission)));
        kubernetes_warnings(cx.world, out);
        if let Some(feed) = self.backend.change_feed() {
            change_feed_warnings(&feed, out);
        }
    }

    fn metrics(&self, _: &Context<'_>, out: &mut Samples) {
        if let Some(feed) = self.backend.change_feed() {
            out.gauge("change_feed_active", "1 if the agent follows the change feed", &[], feed.is_following);
            for (source, count) in [("direct", feed.direct_events), ("feed", feed.feed_events)] {
                let help = "Events about other nodes' pods from the Kubernetes API";
                out.counter("remote_pod_events", help, &[("source", &source)], count);
            }
        }
        let Some(mesh) = self.mesh() else { return };
        let members = mesh.status().map(|status| status.members).unwrap_or_default();
        for state in MeshMemberState::ALL {
            let count = members.iter().filter(|member| member.state == state).count();
            out.gauge("mesh_members", "Mesh nodes by agent state", &[("state", &state.as_str())], count);
        }
        let MeshCounters { sent, received, dropped: MeshDrops { sealed, malformed, limit, flood } } =
            mesh.counters();
        for (direction, (messages, bytes)) in [("sent", sent), ("received", received)] {
            out.counter("mesh_messages", "Gossip messages", &[("direction", &direction)], messages);
            out.counter("mesh_bytes", "Bytes of gossip traffic", &[("direction", &direction)], bytes);
        }
        for (reason, count) in
            [("sealed", sealed), ("malformed", malformed), ("limit", limit), ("flood", flood)]
        {
            out.counter(
                "mesh_dropped",
                "Dropped gossip messages and connections",
                &[("reason", &reason)],
                count,
            );
        }
    }
}

fn change_feed_warnings(feed: &FeedStatus, out: &mut Conditions) {
    if let Some(problem) = &feed.problem {
        let message =
            format!("this agent receives every pod change, because the change feed is unusable: {problem}");
        out.add(Code::ChangeFeedUnusable, message);
    }
    if let Some(rate) = feed.excess_rate {
        let message = format!(
            "every agent receives {rate} pod changes a second from the API server; to reduce that to one event a second, \
             set changeFeed=true in the manifest or chart"
        );
        out.add(Code::ChangeFeedRecommended, message);
    }
}

fn store_conditions(cluster: &ClusterSync, cx: &Context<'_>, out: &mut Conditions) {
    let is_mesh = cluster.kind() == "gossip";
    if let Err(error) = cluster.connection() {
        // In a mesh this error means that the local disk is full. The node still enforces objects from memory.
        out.push(Report {
            is_applied: is_mesh,
            ..Report::new(Code::StoreUnavailable, format!("the store: {error}"))
        });
    }
    if let Some(saved_ms) = cluster.from_copy {
        let age =
            humantime::format_duration(Duration::from_secs(unix_millis().saturating_sub(saved_ms) / 1000));
        let message = format!(
            "this node runs from its copy of the store, saved at {} ({age} ago), and misses all later changes",
            time_of_millis(saved_ms)
        );
        out.add(Code::RunsFromCopy, message);
    }
    if let Some(error) = cluster.copy.failure() {
        let message =
            format!("after a boot, this node would start from an outdated copy of the store: {error}");
        out.add(Code::StoreCopyNotSaved, message);
    }
    let (fix_object, create_network) = match cx.is_in_kubernetes {
        true => (
            "correct it, or delete it",
            "create it from the manifest: kubectl --namespace tartan-system exec daemonset/tartan --container=tartand \
             -- tartan create-network --again /etc/tartan/network.yaml",
        ),
        false => (
            "run the release that wrote the entry, or apply the object again",
            "create one: tartan init, or tartan apply -f FILE",
        ),
    };
    out.add_each(
        Code::ObjectNotUnderstood,
        cluster.unreadable.iter().map(|reason| format!("{reason}; {fix_object}")),
    );
    if !cx.world.local.in_sync() {
        // A mesh sends long messages by TCP, and everything else by UDP.
        let advice = if is_mesh {
            "; if this persists, allow TCP as well as UDP on the mesh port between the nodes"
        } else {
            ""
        };
        out.add(Code::NotSynced, format!("the initial sync with the store is not complete yet{advice}"));
    } else if cx.world.networks.iter().next().is_none() {
        out.add(Code::NoNetwork, format!("there is no network; {create_network}"));
    }
}

fn refused_objects(admission: &Admission, out: &mut Conditions) {
    for (name, refusal, has_earlier) in admission.refused() {
        let effect = if has_earlier { "the last accepted version stays in effect" } else { "it is not used" };
        let message = format!(
            "ClusterNetwork {name} is not accepted, so {effect}: {}; correct it: kubectl edit clusternetwork {name}",
            refusal.reason()
        );
        out.push(match refusal {
            Refusal::Invalid(_) => Report::new(Code::ObjectNotUnderstood, message).at(Severity::Unhealthy),
            Refusal::Conflict(_) => Report::new(Code::ObjectNotAccepted, message),
            Refusal::Held(reason) => {
                Report::new(Code::ChangeHeld, format!("ClusterNetwork {name} is held, because {reason}"))
            }
        });
    }
    for (name, conflict) in admission.refused_pools() {
        out.add(Code::ObjectNotAccepted, format!("IPPool {name} is not accepted: {conflict}"));
    }
}

/// Reports that the runtime has no network although Tartan's configuration is written. At first that is only a warning,
/// because the kubelet may not have noticed the file yet.
fn runtime_without_network(cluster: &ClusterSync, cx: &Context<'_>) -> Option<Report> {
    let ((error, since), installation) = (cluster.runtime_error.as_ref()?, cluster.admission.installation());
    let age = installation.config_age()?.min(cx.now.saturating_duration_since(*since));
    let directories = installation.directories().map(|path| path.display().to_string());
    let message = format!(
        "the container runtime has found no network ({error}); if this persists, it does not look in {}: set \
         cniConfDir and cniBinDir to its directories",
        directories.collect::<Vec<_>>().join(" and ")
    );
    let severity = if age >= RUNTIME_DELAY { Severity::Unhealthy } else { Severity::Warning };
    Some(Report::new(Code::RuntimeWithoutNetwork, message).at(severity))
}

/// Reports settings in the Kubernetes manifest that differ from the network in force.
fn unapplied_settings(admission: &Admission) -> Option<Report> {
    // A refused version is reported by a separate condition.
    let in_force = admission.in_force(NETWORK).filter(|_| admission.refused().next().is_none())?;
    let missing = admission.installation().settings().missing_in(in_force);
    let message = format!(
        "settings of the manifest or chart are not in effect: {}; if the network's values are correct, copy them \
         to the manifest or chart; otherwise restore the manifest's values: kubectl patch clusternetwork \
         {NETWORK} --type=merge --patch '{{\"spec\":{}}}'",
        missing.keys(),
        missing.to_spec()
    );
    Some(Report::new(Code::ManifestNotApplied, message).counting(missing.0.len()))
}

/// Reports settings that an earlier manifest set, and that remain in force although the current manifest omits them.
fn omitted_settings(admission: &Admission) -> Option<Report> {
    let current = Settings::of(&serde_json::to_value(admission.in_force(NETWORK)?).ok()?).0;
    let mut kept = admission.omitted(NETWORK)?.clone();
    kept.0.retain(|key, value| current.get(key) == Some(value));
    let reset = Settings(kept.0.keys().map(|key| (key.clone(), Value::Null)).collect());
    let message = format!(
        "the manifest or chart omits {}, and the network keeps the earlier values {}; add them there, or reset them: \
         kubectl patch clusternetwork {NETWORK} --type=merge --patch '{{\"spec\":{}}}'",
        kept.keys(),
        kept.to_spec(),
        reset.to_spec()
    );
    Some(Report::new(Code::ManifestOmitsSettings, message).counting(kept.0.len()))
}

/// Adds warnings where the network does not match the podCIDRs that Kubernetes has for this node.
fn kubernetes_warnings(world: &World, out: &mut Conditions) {
    for range in query::pod_cidrs_without_pool(world) {
        let message = format!(
            "pods get no {} address, although the cluster assigns this node {range} (podCIDRs); add the range of \
             the whole cluster to `pools`: kubectl edit clusternetwork {NETWORK}",
            range.family()
        );
        out.add(Code::FamilyWithoutPool, message);
    }
    for (given, pool) in query::unused_pod_cidrs(world) {
        let message = format!(
            "pods get addresses from {pool}, but the cluster assigns this node {given} (podCIDRs): kube-proxy may \
             hide the client address of Service traffic, so that policies deny it; set `pools` or the IPPools to the range of \
             the whole cluster, or `ignorePodCIDRs: true` if kube-proxy's clusterCIDR contains the pool: kubectl edit clusternetwork {NETWORK}"
        );
        out.add(Code::PoolOutsidePodCidrs, message);
    }
}

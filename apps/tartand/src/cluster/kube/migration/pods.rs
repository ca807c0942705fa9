//! Tracks the pods of nodes that have not migrated, so that policies match them. No agent publishes them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde_json::Value;
use tartan_decide::Update;
use tartan_model::{AttachmentKey, NodeId};
use tartan_objects::apiserver::read_pod;
use tartan_objects::endpoint::PublishedEndpoint;

/// A Pod that has addresses in the pod network.
pub(crate) struct AttachedPod {
    node: String,
    key: AttachmentKey,
    endpoint: PublishedEndpoint,
}

impl AttachedPod {
    /// Returns `None` for a Pod that has ended, has no address yet, or uses its node's network.
    pub(crate) fn read(object: Value) -> Option<AttachedPod> {
        let text = |pointer: &str| object.pointer(pointer).and_then(Value::as_str);
        let is_on_host = object.pointer("/spec/hostNetwork") == Some(&Value::Bool(true));
        if is_on_host || matches!(text("/status/phase"), Some("Succeeded" | "Failed")) {
            return None;
        }
        let in_status = object.pointer("/status/podIPs").and_then(Value::as_array).into_iter().flatten();
        let mut addresses: Vec<IpAddr> =
            in_status.filter_map(|it| it.get("ip")?.as_str()?.parse().ok()).collect();
        if addresses.is_empty() {
            // Calico's plugin writes the addresses before the pod starts, and the kubelet only afterwards. Felix does the same.
            let early = text("/metadata/annotations/cni.projectcalico.org~1podIPs")?.split(',');
            addresses = early.map(|range| range.split('/').next()?.parse().ok()).collect::<Option<_>>()?;
        }
        let key = AttachmentKey {
            container: text("/metadata/uid")?.parse().ok()?,
            interface: "eth0".parse().ok()?,
        };
        let node = text("/spec/nodeName")?.to_owned();
        let (pod, details) = read_pod(object).ok()?;
        let endpoint = PublishedEndpoint {
            pod,
            network: "default".parse().ok()?,
            addresses: addresses.into(),
            labels: details.labels,
            ports: details.ports.into(),
            service_account: details.service_account,
            unhealthy: false,
            foreign_network: false,
            role: None,
            names: Vec::new(),
            mac: None,
            since_ms: 0,
        };
        Some(AttachedPod { node, key, endpoint })
    }
}

/// All Pods of the cluster that have addresses in the pod network. Tracked only while some nodes have not migrated.
#[derive(Default)]
pub(crate) struct UnmigratedPods {
    /// The Pods by `NAMESPACE/NAME`.
    pods: BTreeMap<String, AttachedPod>,
}

impl UnmigratedPods {
    /// Records a Pod, or its deletion. `peers` returns the peers that represent a Node without an agent.
    pub(crate) fn take(
        &mut self,
        name: &str,
        pod: Option<AttachedPod>,
        peers: impl Fn(&str) -> Vec<NodeId>,
    ) -> Vec<Update> {
        let updates = |pod: &AttachedPod, is_there: bool| -> Vec<Update> {
            let update =
                |id: &NodeId| Update::Endpoint(*id, pod.key.clone(), is_there.then(|| pod.endpoint.clone()));
            peers(&pod.node).iter().map(update).collect()
        };
        let old = self.pods.remove(name).filter(|old| pod.as_ref().is_none_or(|new| new.key != old.key));
        let all = old
            .iter()
            .flat_map(|old| updates(old, false))
            .chain(pod.iter().flat_map(|new| updates(new, true)));
        let all = all.collect();
        self.pods.extend(pod.map(|pod| (name.to_owned(), pod)));
        all
    }

    /// Returns the updates that move a Node's pods from its `old` peers to its `new` ones. Each peer receives all pods,
    /// and keeps only the addresses in its own range.
    pub(crate) fn move_node(&self, node: &str, old: &[NodeId], new: &[NodeId]) -> Vec<Update> {
        let pods = || self.pods.values().filter(|pod| pod.node == node);
        let gone =
            old.iter().filter(|peer| !new.contains(peer)).map(|id| Update::Endpoints(*id, BTreeMap::new()));
        let endpoints = || pods().map(|pod| (pod.key.clone(), pod.endpoint.clone())).collect();
        let added =
            new.iter().filter(|peer| !old.contains(peer)).map(|id| Update::Endpoints(*id, endpoints()));
        gone.chain(added).collect()
    }
}

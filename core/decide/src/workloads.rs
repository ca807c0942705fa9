//! What policies are made of: what people write, and the pods' interfaces of the other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{
    AttachmentKey, Cidr, Endpoint, Name, NetworkName, NodeId, ObjectName, PodName, PolicyName,
    ServiceAccountName,
};
use tartan_objects::core_v1::{NamedPort, NamespaceObject, PodObject};
use tartan_objects::endpoint::{PublishedEndpoint, selectable};
use tartan_objects::label::Labels;
use tartan_objects::object::{PolicyObject, PolicyObjectKind};
use tartan_objects::policy::NetworkPolicy;

use crate::containers::{count_names, other_names};
use crate::fact::dirty;
use crate::segment::Claimed;
use crate::{Condition, Effects, Phase, Scope, World};

/// The label of every namespace (Kubernetes, "Well-Known Labels").
const OWN_NAME: &str = "kubernetes.io/metadata.name";

/// The kinds of policies beside NetworkPolicy that are in force.
pub(crate) const ENFORCED: [PolicyObjectKind; 3] = [
    PolicyObjectKind::CalicoNetworkPolicy,
    PolicyObjectKind::GlobalNetworkPolicy,
    PolicyObjectKind::ClusterNetworkPolicy,
];

/// A pod's interface on another node, as far as that node may speak of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemoteEndpoint<'a> {
    /// The node.
    pub node: NodeId,
    /// The runtime's name for it there.
    pub key: &'a AttachmentKey,
    /// The pod.
    pub pod: &'a PodName,
    /// The network that it is in.
    pub network: &'a NetworkName,
    /// Those of its addresses that the node may give in that network; at least one.
    pub addresses: Vec<IpAddr>,
    /// The pod's labels.
    pub labels: &'a Arc<Labels>,
    /// Its ports that have names.
    pub ports: &'a [NamedPort],
    /// The service account that it runs as, if that is known.
    pub service_account: Option<&'a Name>,
}

impl World {
    /// Every NetworkPolicy, with where it was written in its annotations.
    pub fn policies(&self) -> impl Iterator<Item = (&PolicyName, &Arc<NetworkPolicy>)> {
        self.policies.iter()
    }

    /// The NetworkPolicy of this name.
    pub fn policy(&self, name: &PolicyName) -> Option<&Arc<NetworkPolicy>> {
        self.policies.get(name)
    }

    /// Another object that policies are made of.
    pub fn policy_object(&self, kind: PolicyObjectKind, name: &ObjectName) -> Option<&Arc<PolicyObject>> {
        self.policy_state.book.object(kind, name)
    }

    /// Every Namespace that somebody has written, with its labels.
    pub fn namespaces(&self) -> impl Iterator<Item = (&Name, &Labels)> {
        self.namespaces.iter().map(|(name, namespace)| (name, &namespace.labels))
    }

    /// The labels of a Namespace; None if nobody has written one.
    pub fn namespace(&self, name: &Name) -> Option<&Labels> {
        self.namespaces.get(name).map(|namespace| &namespace.labels)
    }

    /// The labels of a namespace as selectors see them: those that somebody has written, and the one that Kubernetes gives
    /// every namespace, its name.
    pub fn namespace_labels(&self, name: &Name) -> Labels {
        let mut labels = self.namespace(name).cloned().unwrap_or_default();
        let label = || Some((OWN_NAME.to_owned().try_into().ok()?, name.to_string().try_into().ok()?));
        labels.extend(label());
        labels
    }

    /// Every Pod that somebody has written; pods may be without.
    pub fn pods(&self) -> impl Iterator<Item = (&PodName, &PodObject)> {
        self.pods.iter()
    }

    /// What somebody has written about a pod.
    pub fn pod(&self, name: &PodName) -> Option<&PodObject> {
        self.pods.get(name)
    }

    /// Every ServiceAccount, with its labels.
    pub fn service_accounts(&self) -> impl Iterator<Item = (&ServiceAccountName, &Labels)> {
        self.service_accounts.iter()
    }

    /// The labels of a ServiceAccount.
    pub fn service_account(&self, name: &ServiceAccountName) -> Option<&Labels> {
        self.service_accounts.get(name)
    }

    /// The labels of a pod on this node: those of its Pod if there is one, else those that it was added with.
    pub fn own_labels(&self, endpoint: &Endpoint) -> Arc<Labels> {
        match self.pod_here(&endpoint.pod, endpoint.uid.as_deref()) {
            Some(pod) => pod.labels.clone(),
            None => Arc::new(selectable(&endpoint.labels)),
        }
    }

    /// The Pod object of a pod on this node. One with another uid belongs to an earlier or later pod of that name.
    pub(crate) fn pod_here(&self, name: &PodName, uid: Option<&str>) -> Option<&PodObject> {
        self.pods.get(name).filter(|pod| pod.uid.is_none() || uid.is_none() || pod.uid.as_deref() == uid)
    }

    /// The Pod object of a pod on another node, if the cluster reports those.
    pub(crate) fn pod_elsewhere(&self, name: &PodName) -> Option<&PodObject> {
        self.pods.get(name).filter(|_| !self.reports_own_pods)
    }

    /// The pods' interfaces on the other nodes, as these publish them. A node speaks for its own blocks only: an address
    /// that it says a pod has is passed over as long as it is not known to have the block. In a segment over all nodes, where pods
    /// move with their addresses, the last node that says so has it.
    pub fn remote_endpoints(&self) -> impl Iterator<Item = RemoteEndpoint<'_>> {
        let others = self.published.iter().filter(|(node, _)| **node != self.this);
        others.flat_map(move |(node, endpoints)| {
            let blocks = self.spoken_for(node);
            endpoints.iter().filter_map(move |(key, published)| self.remote(*node, &blocks, key, published))
        })
    }

    /// A pod's interface on another node, as far as that node may speak of it.
    pub(crate) fn remote_endpoint(&self, node: NodeId, key: &AttachmentKey) -> Option<RemoteEndpoint<'_>> {
        let (key, published) = self.published.get(&node)?.get_key_value(key)?;
        self.remote(node, &self.spoken_for(&node), key, published)
    }

    /// The blocks of a node but those that another network has a better right to.
    fn spoken_for(&self, node: &NodeId) -> Vec<&(NetworkName, Cidr)> {
        let owned = self.owned.get(node).into_iter().flatten();
        owned.filter(|(network, block)| !self.is_contested(network, block)).collect()
    }

    fn remote<'a>(
        &'a self,
        node: NodeId,
        blocks: &[&(NetworkName, Cidr)],
        key: &'a AttachmentKey,
        published: &'a PublishedEndpoint,
    ) -> Option<RemoteEndpoint<'a>> {
        let PublishedEndpoint { pod, network, addresses, labels, ports, service_account, mac, .. } =
            published;
        let own = blocks.iter().filter(|(of, _)| of == network).map(|(_, block)| block);
        let segment = self.networks.get(network).filter(|network| network.is_segment());
        let is_own = |address: &&IpAddr| match segment {
            Some(segment) => mac.is_some_and(|mac| self.has_address(segment, &node, **address, mac)),
            None => own.clone().any(|block| block.contains(**address)),
        };
        let addresses: Vec<IpAddr> = addresses.iter().filter(is_own).copied().collect();
        if addresses.is_empty() {
            return None;
        }
        let published = (labels, &**ports, service_account.as_ref());
        // Where everybody knows the Pod, its node publishes nothing of it.
        let (labels, ports, service_account) = self
            .pod_elsewhere(pod)
            .map_or(published, |pod| (&pod.labels, pod.ports.as_slice(), pod.service_account.as_ref()));
        Some(RemoteEndpoint { node, key, pod, network, addresses, labels, ports, service_account })
    }

    /// What the store has of a pod's interface on this node.
    pub fn published(&self, key: &AttachmentKey) -> Option<&PublishedEndpoint> {
        self.published.get(&self.this)?.get(key)
    }

    /// What the others shall know of a pod's interface on this node: nothing, unless policies speak of its network, frames go to it
    /// from everywhere, or containers may ask for its name. What policies shut has no labels to be published yet.
    pub(crate) fn to_publish(&self, key: &AttachmentKey) -> Option<PublishedEndpoint> {
        let attached = self.endpoints.get(key).filter(|attached| attached.phase != Phase::Leaving)?;
        let endpoint = &attached.endpoint;
        let network = self.networks.get(&endpoint.network)?;
        let is_segment = network.is_segment();
        let is_shown = match endpoint.container {
            Some(_) => !self.awaits_labels(endpoint),
            None => network.policy || is_segment,
        };
        if !is_shown {
            return None;
        }
        let labels = match self.reports_own_pods {
            true => self.own_labels(endpoint),
            false => Arc::new(selectable(&endpoint.labels)),
        };
        let pod = self.pod_here(&endpoint.pod, endpoint.uid.as_deref()).filter(|_| self.reports_own_pods);
        Some(PublishedEndpoint {
            pod: endpoint.pod.clone(),
            network: endpoint.network.clone(),
            addresses: endpoint.addresses.clone(),
            labels,
            ports: pod.map(|pod| pod.ports.as_slice().into()).unwrap_or_default(),
            service_account: pod.and_then(|pod| pod.service_account.clone()),
            names: other_names(endpoint).to_vec(),
            mac: is_segment.then_some(endpoint.mac),
            since_ms: if is_segment { endpoint.since_ms } else { 0 },
        })
    }

    pub(crate) fn learn_policy(&mut self, name: PolicyName, policy: Option<Arc<NetworkPolicy>>) -> Effects {
        if put(&mut self.policies, name.clone(), policy) {
            self.judge_policy(&name);
        }
        self.node_if_idle()
    }

    pub(crate) fn learn_policy_object(
        &mut self,
        kind: PolicyObjectKind,
        name: &ObjectName,
        object: Option<Arc<PolicyObject>>,
    ) -> Effects {
        if self.policy_object(kind, name) == object.as_ref() {
            return Effects::default();
        }
        match kind {
            PolicyObjectKind::HostEndpoint => self.policy_state.hosts.put(&name.name, object.clone()),
            PolicyObjectKind::FelixConfiguration => self.note_own_hosts(),
            PolicyObjectKind::KubeControllersConfiguration => self.policy_state.hosts.note_all(),
            _ => {}
        }
        let has_no_rules = matches!(
            kind,
            PolicyObjectKind::NetworkSet | PolicyObjectKind::GlobalNetworkSet | PolicyObjectKind::Service
        );
        self.policy_state.are_remarks_stale |= !has_no_rules;
        self.policy_state.book.put(kind, name, object);
        self.node_if_idle()
    }

    /// As long as policies are enforced, the node does not say that they are not.
    fn node_if_idle(&self) -> Effects {
        if self.enforces() { Effects::default() } else { dirty([Scope::Node]) }
    }

    fn enforces(&self) -> bool {
        self.has_judged_hosts() || self.networks.values().any(|network| network.policy)
    }

    /// What there is to say of policies that nothing enforces.
    pub(crate) fn idle_policies(&self) -> Option<Condition> {
        if !self.in_sync || self.networks.is_empty() || self.enforces() {
            return None;
        }
        let others = self.policy_state.book.objects().filter(|object| ENFORCED.contains(&object.kind()));
        let count = self.policies.len() + others.count();
        (count > 0).then_some(Condition::IdlePolicies { count })
    }

    pub(crate) fn learn_namespace(&mut self, name: Name, namespace: Option<NamespaceObject>) -> Effects {
        if !put(&mut self.namespaces, name.clone(), namespace) {
            return Effects::default();
        }
        let judged = self.judge_namespace(&name);
        dirty(judged.into_iter().chain(self.scopes_of_waiting(|pod| pod.namespace == name)))
    }

    pub(crate) fn learn_pod(&mut self, name: PodName, mut pod: Option<PodObject>) -> Effects {
        if let Some(pod) = &mut pod {
            self.labels.share(&mut pod.labels);
        }
        if !put(&mut self.pods, name.clone(), pod) {
            return Effects::default();
        }
        let judged = self.judge_pod(&name);
        let mut learned = dirty(judged.into_iter().chain(self.scopes_of_waiting(|pod| *pod == name)));
        if self.reports_own_pods {
            // Its labels are published.
            let interfaces = self.endpoints.values().filter(|attached| attached.endpoint.pod == name);
            learned.dirty.extend(interfaces.map(|attached| Scope::Endpoint(attached.endpoint.key.clone())));
        }
        learned
    }

    pub(crate) fn learn_service_account(
        &mut self,
        name: ServiceAccountName,
        labels: Option<Labels>,
    ) -> Effects {
        let changed = put(&mut self.service_accounts, name.clone(), labels);
        if changed { dirty(self.judge_account(&name)) } else { Effects::default() }
    }

    pub(crate) fn learn_published(
        &mut self,
        node: NodeId,
        key: AttachmentKey,
        mut published: Option<PublishedEndpoint>,
    ) -> Effects {
        if let Some(published) = &mut published {
            self.labels.share(&mut published.labels);
            self.ports.share(&mut published.ports);
            self.share_names(published);
        }
        let endpoints = self.published.entry(node).or_default();
        if self.serves_names {
            count_names(&mut self.nodes_by_name, node, endpoints.get(&key), published.as_ref());
        }
        let before = endpoints.get(&key).and_then(Claimed::published);
        let now = published.as_ref().and_then(Claimed::published);
        let changed = put(endpoints, key.clone(), published);
        if endpoints.is_empty() {
            self.published.remove(&node);
        }
        if !changed {
            return Effects::default();
        }
        if node == self.this {
            return dirty([Scope::Endpoint(key)]);
        }
        let moved = self.move_station(node, before, now);
        dirty(moved.into_iter().chain(self.judge_remote(node, &key)))
    }

    /// Has what is published of a pod share the names of its network, namespace and service account with their objects: there are
    /// few of these, and very many pods.
    fn share_names(&self, PublishedEndpoint { pod, network, service_account, .. }: &mut PublishedEndpoint) {
        if let Some(known) = self.networks.get(network) {
            *network = known.name.clone();
        }
        let Some(account) = service_account else { return };
        let name = ServiceAccountName { namespace: pod.namespace.clone(), name: account.clone() };
        if let Some((known, _)) = self.service_accounts.get_key_value(&name) {
            (pod.namespace, *account) = (known.namespace.clone(), known.name.clone());
        }
    }

    /// Learns all that a node publishes of its pods' interfaces; what it leaves out is gone.
    pub(crate) fn learn_all_published(
        &mut self,
        node: NodeId,
        all: BTreeMap<AttachmentKey, PublishedEndpoint>,
    ) -> Effects {
        let known = self.published.get(&node).into_iter().flatten().map(|(key, _)| key);
        let gone: Vec<AttachmentKey> = known.filter(|key| !all.contains_key(*key)).cloned().collect();
        let gone = gone.into_iter().map(|key| (key, None));
        let mut learned = Effects::default();
        for (key, published) in gone.chain(all.into_iter().map(|(key, it)| (key, Some(it)))) {
            learned.dirty.extend(self.learn_published(node, key, published).dirty);
        }
        learned
    }
}

/// Values that many pods have, each kept once.
#[derive(Debug, Clone, Default)]
pub(crate) struct Shared<T> {
    all: BTreeSet<T>,
    /// How many there were when it was last looked who has them.
    looked: usize,
}

impl<T: ?Sized + Ord> Shared<Arc<T>> {
    /// Makes a value the same as that of others, if some have an equal one.
    pub(crate) fn share(&mut self, value: &mut Arc<T>) {
        if let Some(same) = self.all.get(value) {
            *value = same.clone();
            return;
        }
        if self.all.len() > 2 * self.looked + 64 {
            self.all.retain(|value| Arc::strong_count(value) > 1);
            self.looked = self.all.len();
        }
        self.all.insert(value.clone());
    }
}

/// Puts a value in or takes it away; whether anything changed.
pub(crate) fn put<K: Ord, V: PartialEq>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) -> bool {
    if map.get(&key) == value.as_ref() {
        return false;
    }
    match value {
        Some(value) => drop(map.insert(key, value)),
        None => drop(map.remove(&key)),
    }
    true
}

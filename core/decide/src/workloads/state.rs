//! The pods of the cluster: their interfaces on this node and on others, and the objects that give them labels.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{
    AttachmentKey, Cidr, Endpoint, IfName, ListName, Mac, Name, NetworkName, NodeId, PodName,
    ServiceAccountName, ServiceRole,
};
use tartan_objects::core_v1::{NamedPort, NamespaceObject, PodObject};
use tartan_objects::endpoint::{PublishedEndpoint, valid_labels};
use tartan_objects::label::Labels;

use crate::maps::{Interner, assign, put};
use crate::workloads::claims::{Claimed, Claims, MovedClaims};
use crate::workloads::names::NameIndex;
use crate::{Allocations, Networks};

/// The label that holds a namespace's name (Kubernetes, "Well-Known Labels").
const NAMESPACE_NAME: &str = "kubernetes.io/metadata.name";

/// A pod's interface on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attached {
    pub endpoint: Endpoint,
    pub phase: Phase,
}

/// The stage of a pod interface's life cycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// The interface is being set up, and the container runtime has no reply yet.
    Adding,
    /// The interface is in service.
    InService,
    /// The interface is being removed. Its addresses are not released yet.
    Leaving,
}

/// A pod's interface on another node, limited to the addresses that this other node is entitled to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemoteEndpoint<'a> {
    pub node: NodeId,
    pub key: &'a AttachmentKey,
    pub pod: &'a PodName,
    pub network: &'a NetworkName,
    /// Contains at least one address.
    pub addresses: Arc<[IpAddr]>,
    pub labels: &'a Arc<Labels>,
    pub ports: &'a [NamedPort],
    pub service_account: Option<&'a Name>,
}

/// Pods and their interfaces. A pod can run without a Pod or Namespace object.
#[derive(Debug, Clone)]
pub struct Workloads {
    local: NodeId,
    /// The interfaces on this node.
    endpoints: BTreeMap<AttachmentKey, Attached>,
    /// The interfaces that each node has published in the store, including this node. The addresses are not verified.
    published: BTreeMap<NodeId, BTreeMap<AttachmentKey, PublishedEndpoint>>,
    /// The MAC and IP addresses that interfaces claim in the cluster-wide Ethernet segment.
    claims: Claims,
    /// An index of `published` by container name. It exists only if this node runs the DNS server for containers.
    names: Option<NameIndex>,
    /// True in Kubernetes, where an agent receives the Pod objects of its own node only.
    reports_own_pods: bool,
    namespaces: BTreeMap<Name, NamespaceObject>,
    pods: BTreeMap<PodName, PodObject>,
    service_accounts: BTreeMap<ServiceAccountName, Labels>,
    /// The addresses that Kubernetes reports for running pods of this node. Such a pod has no interface if Tartan was
    /// uninstalled and installed again.
    running: BTreeMap<PodName, Vec<IpAddr>>,
    labels: Interner<Arc<Labels>>,
    ports: Interner<Arc<[NamedPort]>>,
}

/// Interfaces on this node.
impl Workloads {
    pub(crate) fn new(local: NodeId) -> Workloads {
        Workloads {
            local,
            endpoints: BTreeMap::new(),
            published: BTreeMap::new(),
            claims: Claims::new(local),
            names: None,
            reports_own_pods: false,
            namespaces: BTreeMap::new(),
            pods: BTreeMap::new(),
            service_accounts: BTreeMap::new(),
            running: BTreeMap::new(),
            labels: Interner::default(),
            ports: Interner::default(),
        }
    }

    /// Returns the interfaces on this node, each with its phase.
    pub fn endpoints(&self) -> impl Iterator<Item = &Attached> {
        self.endpoints.values()
    }

    /// Returns the interfaces on this node that are complete and not being deleted.
    pub fn in_service(&self) -> impl Iterator<Item = &Endpoint> {
        self.endpoints()
            .filter(|attached| attached.phase == Phase::InService)
            .map(|attached| &attached.endpoint)
    }

    pub fn endpoint(&self, key: &AttachmentKey) -> Option<&Attached> {
        self.endpoints.get(key)
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &AttachmentKey> {
        self.endpoints.keys()
    }

    /// Returns the interfaces on this node, in any phase.
    pub(crate) fn interfaces(&self) -> impl Iterator<Item = &Endpoint> {
        self.endpoints.values().map(|attached| &attached.endpoint)
    }

    /// Returns the other interfaces of the same container.
    pub(crate) fn siblings<'a>(&'a self, key: &'a AttachmentKey) -> impl Iterator<Item = &'a Endpoint> {
        self.interfaces().filter(move |other| other.key.container == key.container && other.key != *key)
    }

    /// Returns the interface on this node that has an address.
    pub(crate) fn with_address(&self, address: IpAddr) -> Option<&Endpoint> {
        self.interfaces().find(|endpoint| endpoint.addresses.contains(&address))
    }

    /// Returns the pod whose veth pair ends in this link of the node.
    pub fn pod_of(&self, link: &IfName) -> Option<&PodName> {
        self.interfaces().find(|endpoint| endpoint.link == *link).map(|endpoint| &endpoint.pod)
    }

    /// Returns the interfaces that CNI GC removes: those of this CNI network that are not `valid`. Interfaces whose CNI network
    /// is not recorded are kept.
    pub fn stale(&self, list: &ListName, valid: &BTreeSet<AttachmentKey>) -> Vec<AttachmentKey> {
        let of_list = self.interfaces().filter(|endpoint| endpoint.list.as_ref() == Some(list));
        of_list.map(|endpoint| &endpoint.key).filter(|key| !valid.contains(*key)).cloned().collect()
    }

    /// Adds an interface, or replaces the one with the same key.
    pub(crate) fn insert(&mut self, endpoint: Endpoint, phase: Phase) -> MovedClaims {
        let claimed = Claimed::own(&endpoint);
        let old = self.endpoints.insert(endpoint.key.clone(), Attached { endpoint, phase });
        self.claims.replace(self.local, old.as_ref().and_then(claimed_by), Some(claimed))
    }

    /// Puts an interface into service. Returns it if it was being added.
    pub(crate) fn finish_adding(&mut self, key: &AttachmentKey) -> Option<&Endpoint> {
        let attached = self.endpoints.get_mut(key).filter(|attached| attached.phase == Phase::Adding)?;
        attached.phase = Phase::InService;
        Some(&attached.endpoint)
    }

    /// Edits an interface that is not being removed. Returns it if it changed. The edit must keep its MAC and IP addresses.
    pub(crate) fn edit(
        &mut self,
        key: &AttachmentKey,
        edit: impl FnOnce(&mut Endpoint),
    ) -> Option<&Attached> {
        let attached = self.endpoints.get_mut(key).filter(|attached| attached.phase != Phase::Leaving)?;
        let old = attached.endpoint.clone();
        edit(&mut attached.endpoint);
        (attached.endpoint != old).then_some(attached)
    }

    pub(crate) fn begin_leaving(&mut self, key: &AttachmentKey) -> Option<MovedClaims> {
        let attached = self.endpoints.get_mut(key)?;
        let claimed = claimed_by(attached);
        attached.phase = Phase::Leaving;
        Some(self.claims.replace(self.local, claimed, None))
    }

    pub(crate) fn remove(&mut self, key: &AttachmentKey) -> Option<(Endpoint, MovedClaims)> {
        let attached = self.endpoints.remove(key)?;
        let moved = self.claims.replace(self.local, claimed_by(&attached), None);
        Some((attached.endpoint, moved))
    }
}

/// Interfaces that nodes have published.
impl Workloads {
    /// Returns the store's entry for an interface on this node.
    pub fn published(&self, key: &AttachmentKey) -> Option<&PublishedEndpoint> {
        self.published_at(&self.local, key)
    }

    /// Returns the store's entry for an interface on any node.
    pub fn published_at(&self, node: &NodeId, key: &AttachmentKey) -> Option<&PublishedEndpoint> {
        self.published.get(node)?.get(key)
    }

    pub(crate) fn published_by(
        &self,
        node: &NodeId,
    ) -> impl Iterator<Item = (&AttachmentKey, &PublishedEndpoint)> + use<'_> {
        self.published.get(node).into_iter().flatten()
    }

    /// Returns the roles in Services of the containers on all nodes.
    pub(crate) fn roles(&self) -> impl Iterator<Item = &ServiceRole> {
        let published =
            self.published.values().flatten().filter_map(|(_, published)| published.role.as_deref());
        self.interfaces().filter_map(|endpoint| Some(&endpoint.container.as_ref()?.role)).chain(published)
    }

    /// Returns the nodes that have published an interface.
    pub(crate) fn publishers(&self) -> impl Iterator<Item = NodeId> {
        self.published.keys().copied()
    }

    /// Returns the interfaces on other nodes. An address is accepted only if it is in a block of the publishing node. In the
    /// cluster-wide segment, where pods move with their addresses, the most recent claim wins instead.
    pub fn remote_endpoints<'a>(
        &'a self,
        networks: &'a Networks,
        ipam: &'a Allocations,
    ) -> impl Iterator<Item = RemoteEndpoint<'a>> {
        let others = self.published.iter().filter(|(node, _)| **node != self.local);
        others.flat_map(move |(node, endpoints)| {
            let blocks = uncontested_blocks(ipam, node);
            endpoints.iter().filter_map(move |entry| self.verify(*node, entry, &blocks, networks, ipam))
        })
    }

    /// Returns one of the [`Workloads::remote_endpoints`].
    pub fn remote_endpoint(
        &self,
        node: NodeId,
        key: &AttachmentKey,
        networks: &Networks,
        ipam: &Allocations,
    ) -> Option<RemoteEndpoint<'_>> {
        let entry = self.published.get(&node)?.get_key_value(key)?;
        self.verify(node, entry, &uncontested_blocks(ipam, &node), networks, ipam)
    }

    fn verify<'a>(
        &'a self,
        node: NodeId,
        (key, published): (&'a AttachmentKey, &'a PublishedEndpoint),
        blocks: &[&(NetworkName, Cidr)],
        networks: &Networks,
        ipam: &Allocations,
    ) -> Option<RemoteEndpoint<'a>> {
        let PublishedEndpoint { pod, network, addresses, labels, ports, service_account, mac, .. } =
            published;
        let blocks = blocks.iter().filter(|(name, _)| name == network).map(|(_, block)| block);
        let segment = networks.get(network).filter(|network| network.is_segment());
        let is_entitled = |address: &&IpAddr| match segment {
            Some(segment) => mac.is_some_and(|mac| self.claims.has_address(segment, &node, **address, mac)),
            None => {
                blocks.clone().any(|block| block.contains(**address))
                    && ipam.owner(network, &Cidr::host(**address)).is_none_or(|borrower| borrower == node)
            }
        };
        // The policy compiler keeps the list, so it shares the published one if it can.
        let addresses: Arc<[IpAddr]> = match addresses.iter().all(|address| is_entitled(&address)) {
            true => addresses.clone(),
            false => addresses.iter().filter(is_entitled).copied().collect(),
        };
        if addresses.is_empty() {
            return None;
        }
        // Outside Kubernetes every agent receives every Pod object, and it overrides what the node published.
        let object = self.pods.get(pod).filter(|_| !self.reports_own_pods);
        let (labels, ports, service_account) = match object {
            Some(pod) => (&pod.labels, pod.ports.as_slice(), pod.service_account.as_ref()),
            None => (labels, &**ports, service_account.as_ref()),
        };
        Some(RemoteEndpoint { node, key, pod, network, addresses, labels, ports, service_account })
    }

    pub(crate) fn claims(&self) -> &Claims {
        &self.claims
    }

    /// Returns true if this node runs the DNS server for containers.
    pub(crate) fn serves_names(&self) -> bool {
        self.names.is_some()
    }

    /// Returns the nodes that have published a container with this name.
    pub(crate) fn nodes_with_name<'a>(&'a self, name: &'a Name) -> impl Iterator<Item = NodeId> {
        self.names.iter().flat_map(move |index| index.nodes(name))
    }

    /// Builds the index of container names. Returns true if there was none before.
    pub(crate) fn index_names(&mut self) -> bool {
        let mut index = NameIndex::default();
        for (node, endpoints) in &self.published {
            endpoints.values().for_each(|published| index.replace(*node, None, Some(published)));
        }
        self.names.replace(index).is_none()
    }

    /// Registers or removes the MAC address that a peer itself has in the segment.
    pub(crate) fn set_node_mac(&mut self, node: NodeId, exists: bool) {
        self.claims.set_node(Mac::of_node(&node), node, exists);
    }

    /// Stores or removes a published interface. Returns `None` if nothing changed.
    pub(crate) fn set_published(
        &mut self,
        node: NodeId,
        key: AttachmentKey,
        mut published: Option<PublishedEndpoint>,
    ) -> Option<MovedClaims> {
        if let Some(published) = &mut published {
            self.intern(published);
        }
        let endpoints = self.published.entry(node).or_default();
        if let Some(names) = &mut self.names {
            names.replace(node, endpoints.get(&key), published.as_ref());
        }
        // This node's claims come from its own interfaces, not from the store.
        let claimed = |it: &PublishedEndpoint| Claimed::published(it).filter(|_| node != self.local);
        let (old, new) = (endpoints.get(&key).and_then(claimed), published.as_ref().and_then(claimed));
        let changed = put(endpoints, key, published);
        if endpoints.is_empty() {
            self.published.remove(&node);
        }
        changed.then(|| self.claims.replace(node, old, new))
    }

    /// Shares labels, ports and names with other entries. A large cluster has many pods, but few distinct values of these.
    fn intern(&mut self, published: &mut PublishedEndpoint) {
        let PublishedEndpoint { pod, network, service_account, labels, ports, .. } = published;
        self.labels.intern(labels);
        self.ports.intern(ports);
        // Pods can arrive before their network, so take the name from another pod.
        let other = self.published.values().flat_map(BTreeMap::values).next();
        if let Some(other) = other.filter(|other| other.network == *network) {
            *network = other.network.clone();
        }
        let Some(account) = service_account else { return };
        let name = ServiceAccountName { namespace: pod.namespace.clone(), name: account.clone() };
        if let Some((known, _)) = self.service_accounts.get_key_value(&name) {
            (pod.namespace, *account) = (known.namespace.clone(), known.name.clone());
        }
    }
}

/// Pod, Namespace and ServiceAccount objects. Setters return true if anything changed.
impl Workloads {
    pub(crate) fn reports_own_pods(&self) -> bool {
        self.reports_own_pods
    }

    pub fn namespaces(&self) -> impl Iterator<Item = (&Name, &Labels)> {
        self.namespaces.iter().map(|(name, namespace)| (name, &namespace.labels))
    }

    pub(crate) fn namespace(&self, name: &Name) -> Option<&NamespaceObject> {
        self.namespaces.get(name)
    }

    /// Returns the labels that selectors see on a namespace: those of its object, and the name label that Kubernetes adds.
    pub(crate) fn namespace_labels(&self, name: &Name) -> Labels {
        let mut labels = self.namespace(name).map(|it| it.labels.clone()).unwrap_or_default();
        let label = || Some((NAMESPACE_NAME.to_owned().try_into().ok()?, name.to_string().try_into().ok()?));
        labels.extend(label());
        labels
    }

    pub fn pods(&self) -> impl Iterator<Item = (&PodName, &PodObject)> {
        self.pods.iter()
    }

    pub(crate) fn pod(&self, name: &PodName) -> Option<&PodObject> {
        self.pods.get(name)
    }

    /// Returns the Pod object of a pod on this node. An object with another UID belongs to an earlier or later pod of that name.
    pub(crate) fn local_pod(&self, name: &PodName, uid: Option<&str>) -> Option<&PodObject> {
        self.pods.get(name).filter(|pod| pod.uid.is_none() || uid.is_none() || pod.uid.as_deref() == uid)
    }

    /// Returns the labels of a pod on this node: those of its Pod object if it has one, otherwise those that it was added with.
    pub(crate) fn labels_of(&self, endpoint: &Endpoint) -> Arc<Labels> {
        match self.local_pod(&endpoint.pod, endpoint.uid.as_deref()) {
            Some(pod) => pod.labels.clone(),
            None => Arc::new(valid_labels(&endpoint.labels)),
        }
    }

    pub fn service_accounts(&self) -> impl Iterator<Item = (&ServiceAccountName, &Labels)> {
        self.service_accounts.iter()
    }

    pub(crate) fn service_account(&self, name: &ServiceAccountName) -> Option<&Labels> {
        self.service_accounts.get(name)
    }

    /// Returns the pods that Kubernetes reports as running on this node, with their addresses.
    pub(crate) fn running(&self) -> impl Iterator<Item = (&PodName, &Vec<IpAddr>)> {
        self.running.iter()
    }

    pub(crate) fn running_addresses(&self) -> impl Iterator<Item = Cidr> {
        self.running.values().flatten().map(|address| Cidr::host(*address))
    }

    pub(crate) fn set_reports_own_pods(&mut self) -> bool {
        assign(&mut self.reports_own_pods, true)
    }

    pub(crate) fn set_namespace(&mut self, name: Name, namespace: Option<NamespaceObject>) -> bool {
        put(&mut self.namespaces, name, namespace)
    }

    pub(crate) fn set_pod(&mut self, name: PodName, mut pod: Option<PodObject>) -> bool {
        if let Some(pod) = &mut pod {
            self.labels.intern(&mut pod.labels);
        }
        put(&mut self.pods, name, pod)
    }

    pub(crate) fn set_service_account(&mut self, name: ServiceAccountName, labels: Option<Labels>) -> bool {
        put(&mut self.service_accounts, name, labels)
    }

    pub(crate) fn set_running(&mut self, pod: PodName, addresses: Vec<IpAddr>) -> bool {
        put(&mut self.running, pod, Some(addresses).filter(|addresses| !addresses.is_empty()))
    }
}

/// Returns the claim of a local interface. An interface that is being removed has none, because its pod may have moved already.
fn claimed_by(attached: &Attached) -> Option<Claimed> {
    (attached.phase != Phase::Leaving).then(|| Claimed::own(&attached.endpoint))
}

fn uncontested_blocks<'a>(ipam: &'a Allocations, node: &NodeId) -> Vec<&'a (NetworkName, Cidr)> {
    ipam.owned_by(node).iter().filter(|(network, block)| !ipam.is_contested(network, block)).collect()
}

//! Converts pods' interfaces into the endpoints that the policy compiler works with.

use std::net::IpAddr;
use std::sync::Arc;

use tartan_api::container::sanitize_name;
use tartan_api::flows::Party;
use tartan_model::{Attachment, AttachmentKey, Name, NodeId, PodName};
use tartan_objects::core_v1::{NamedPort as ContainerPort, PodObject};
use tartan_objects::endpoint::valid_labels;
use tartan_objects::istio::has_proxy;
use tartan_objects::label::Labels;
use tartan_policy::form::{Endpoint, NamedPort};

use crate::PolicyState;
use crate::policy::aliases::{Alias, AliasKind};
use crate::policy::inputs::PolicyInputs;

/// Identifies an endpoint that policies can select.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum EndpointId {
    /// A pod's interface on a node.
    Pod(NodeId, AttachmentKey),
    /// A host endpoint, by name.
    Host(Name),
    /// An assumed pod in a preview, by its address.
    StandIn(IpAddr),
}

impl EndpointId {
    pub(crate) fn pod(node: NodeId, key: &AttachmentKey) -> EndpointId {
        EndpointId::Pod(node, key.clone())
    }
}

/// Returns the compiler's endpoint for a pod interface on this node, or `None` if its network does not enforce
/// policies.
pub(crate) fn local_endpoint(
    policy: &PolicyState,
    inputs: PolicyInputs<'_>,
    key: &AttachmentKey,
) -> Option<Endpoint> {
    let endpoint = &inputs.workloads.endpoint(key)?.endpoint;
    let network = inputs.networks.get(&endpoint.network).filter(|network| network.policy)?;
    let object = inputs.workloads.local_pod(&endpoint.pod, endpoint.uid.as_deref());
    let labels = inputs.workloads.labels_of(endpoint);
    let built = build_endpoint(&endpoint.pod, object, labels, endpoint.addresses.as_slice().into(), true);
    let has_proxy = network.service_mesh && policy.proxies().is_answered(key) && has_proxy(&built.labels);
    Some(Endpoint { has_proxy, ..built })
}

/// Returns the compiler's endpoint for a pod interface on another node, or `None` if its network does not enforce
/// policies.
pub(crate) fn remote_endpoint(
    inputs: PolicyInputs<'_>,
    node: NodeId,
    key: &AttachmentKey,
) -> Option<Endpoint> {
    let remote = inputs.workloads.remote_endpoint(node, key, inputs.networks, inputs.ipam)?;
    let network = inputs.networks.get(remote.network).filter(|network| network.policy)?;
    let (ports, service_account) = (remote.ports.to_vec(), remote.service_account.cloned());
    let object = PodObject { ports, service_account, ..PodObject::default() };
    let built = build_endpoint(remote.pod, Some(&object), remote.labels.clone(), remote.addresses, false);
    // Only the pod's own node knows whether its agent answers the proxy, and that node has the final verdict.
    let has_proxy = network.service_mesh && has_proxy(&built.labels);
    Some(Endpoint { has_proxy, ..built })
}

/// Returns the compiler's endpoint for an assumed pod of a workload in the flow log.
pub(crate) fn stand_in(address: IpAddr, party: &Party) -> Option<Endpoint> {
    let name = sanitize_name(party.workload.as_deref()?).ok()?;
    let pod = PodName { namespace: party.namespace.as_ref()?.parse().ok()?, name };
    Some(build_endpoint(&pod, None, Arc::new(valid_labels(&party.labels)), [address].into(), false))
}

/// Returns the aliases of a pod, or `None` if the pod is neither on this node nor in a segment.
pub(crate) fn aliases_of(
    inputs: PolicyInputs<'_>,
    id: &EndpointId,
    addresses: &[IpAddr],
) -> Option<Vec<Alias>> {
    let EndpointId::Pod(node, key) = id else { return None };
    if *node == inputs.local.id() {
        let endpoint = &inputs.workloads.endpoint(key)?.endpoint;
        let mut aliases = Alias::of_local(endpoint.mac, addresses);
        if endpoint.attachment != Attachment::Bridge {
            // A remote pod of a segment may have the same link-local address, and must not be bound to it as well.
            let has_segment = inputs.networks.iter().any(|network| network.is_segment());
            aliases.retain(|alias| has_segment && alias.kind == AliasKind::Local);
        }
        return Some(aliases);
    }
    let published = inputs.workloads.published_at(node, key)?;
    let is_in_segment = inputs.networks.get(&published.network)?.is_segment();
    published.mac.filter(|_| is_in_segment).map(|mac| Alias::of_remote(mac, addresses))
}

fn build_endpoint(
    pod: &PodName,
    object: Option<&PodObject>,
    labels: Arc<Labels>,
    addresses: Arc<[IpAddr]>,
    local: bool,
) -> Endpoint {
    Endpoint {
        namespace: Some(pod.namespace.clone()),
        name: pod.name.clone(),
        labels,
        account: object.and_then(|object| object.service_account.clone()),
        addresses,
        ports: object.into_iter().flat_map(|object| &object.ports).map(named_port).collect(),
        local,
        profiles: None,
        has_proxy: false,
    }
}

pub(crate) fn pod_of(endpoint: &Endpoint) -> Option<PodName> {
    Some(PodName { namespace: endpoint.namespace.clone()?, name: endpoint.name.clone() })
}

fn named_port(port: &ContainerPort) -> NamedPort {
    NamedPort { name: port.name.clone(), protocol: port.protocol.number(), port: port.port }
}

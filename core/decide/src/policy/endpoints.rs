//! Converts pods' interfaces into the endpoints that the policy compiler works with.

use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{Attachment, AttachmentKey, Name, NodeId, PodName};
use tartan_objects::core_v1::{NamedPort as WrittenPort, PodObject};
use tartan_objects::istio::has_proxy;
use tartan_objects::label::Labels;
use tartan_policy::form::{Endpoint as Known, NamedPort};

use crate::PolicyState;
use crate::policy::aliases::Alias;
use crate::policy::state::PolicyInputs;

/// Whom policies may be about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum EndpointId {
    /// A pod's interface on a node. Its name there is kept in several places.
    Pod(NodeId, Arc<AttachmentKey>),
    /// A host endpoint.
    Host(Name),
}

impl EndpointId {
    pub(crate) fn pod(node: NodeId, key: &AttachmentKey) -> EndpointId {
        EndpointId::Pod(node, Arc::new(key.clone()))
    }
}

/// A pod's interface on this node as policies see it, if they speak of its network.
pub(crate) fn local_endpoint(
    policy: &PolicyState,
    inputs: PolicyInputs<'_>,
    key: &AttachmentKey,
) -> Option<Known> {
    let endpoint = &inputs.workloads.endpoint(key)?.endpoint;
    let network = inputs.networks.get(&endpoint.network).filter(|network| network.policy)?;
    let object = inputs.workloads.local_pod(&endpoint.pod, endpoint.uid.as_deref());
    let known = known(&endpoint.pod, object, inputs.workloads.labels_of(endpoint), &endpoint.addresses, true);
    let has_proxy = network.service_mesh && policy.proxies().is_answered(key) && has_proxy(&known.labels);
    Some(Known { has_proxy, ..known })
}

/// The same on another node.
pub(crate) fn remote_endpoint(inputs: PolicyInputs<'_>, node: NodeId, key: &AttachmentKey) -> Option<Known> {
    let remote = inputs.workloads.remote_endpoint(node, key, inputs.networks, inputs.ipam)?;
    let network = inputs.networks.get(remote.network).filter(|network| network.policy)?;
    let (ports, service_account) = (remote.ports.to_vec(), remote.service_account.cloned());
    let object = PodObject { ports, service_account, ..PodObject::default() };
    let known = known(remote.pod, Some(&object), remote.labels.clone(), &remote.addresses, false);
    // Whether an agent answers it is known to its own node, which decides.
    let has_proxy = network.service_mesh && has_proxy(&known.labels);
    Some(Known { has_proxy, ..known })
}

/// The aliases of a pod; None unless it shares a bridge with pods of this node.
pub(crate) fn aliases_of(
    inputs: PolicyInputs<'_>,
    holder: &EndpointId,
    addresses: &[IpAddr],
) -> Option<Vec<Alias>> {
    let EndpointId::Pod(node, key) = holder else { return None };
    if *node == inputs.local.id() {
        let endpoint = &inputs.workloads.endpoint(key)?.endpoint;
        return (endpoint.attachment == Attachment::Bridge).then(|| Alias::of_local(endpoint.mac, addresses));
    }
    let published = inputs.workloads.published_at(node, key)?;
    let is_in_segment = inputs.networks.get(&published.network)?.is_segment();
    published.mac.filter(|_| is_in_segment).map(|mac| Alias::of_remote(mac, addresses))
}

fn known(
    pod: &PodName,
    object: Option<&PodObject>,
    labels: Arc<Labels>,
    addresses: &[IpAddr],
    local: bool,
) -> Known {
    Known {
        namespace: Some(pod.namespace.clone()),
        name: pod.name.clone(),
        labels,
        account: object.and_then(|object| object.service_account.clone()),
        addresses: addresses.to_vec(),
        ports: object.into_iter().flat_map(|object| &object.ports).map(named_port).collect(),
        local,
        profiles: None,
        has_proxy: false,
    }
}

pub(crate) fn pod_of(known: &Known) -> Option<PodName> {
    Some(PodName { namespace: known.namespace.clone()?, name: known.name.clone() })
}

fn named_port(port: &WrittenPort) -> NamedPort {
    NamedPort { name: port.name.clone(), protocol: port.protocol.number(), port: port.port }
}

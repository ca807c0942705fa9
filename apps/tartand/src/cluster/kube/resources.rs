//! The kinds of objects that agents follow and write, and where the API server has them.

use tartan_objects::object::{ObjectKind, PolicyObjectKind};
use tartan_store_kube::Resource;

const CORE: &str = "/api/v1";
const TARTAN: &str = "/apis/tartan.dev/v1alpha1";
/// Calico has its objects in one of these, or in both.
const CALICO: [&str; 2] = ["/apis/projectcalico.org/v3", "/apis/crd.projectcalico.org/v1"];
const ADMIN_POLICIES: &str = "/apis/policy.networking.k8s.io/v1alpha1";
const CLUSTER_POLICIES: &str = "/apis/policy.networking.k8s.io/v1alpha2";
/// Istio before 1.22 serves the older version only.
const ISTIO: [&str; 2] = ["/apis/security.istio.io/v1", "/apis/security.istio.io/v1beta1"];

/// One of the groups in which Calico has its objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Group {
    /// That of its API. Other kinds have this one only.
    New,
    /// That in which Kubernetes stores them.
    Old,
}

pub(super) fn nodes() -> Resource {
    Resource::builtin(CORE, "nodes")
}

/// The Nodes that the agent's DaemonSet keeps off, as they run another network: while a cluster moves from that.
pub(super) fn nodes_without_agent() -> Resource {
    nodes().with_label("tartan.dev/agent", "disabled")
}

/// Events about objects in a namespace; those about objects that live in none are in `default`.
pub(super) fn events(namespace: &str) -> Resource {
    Resource::builtin(CORE, "events").in_namespace(namespace)
}

/// By these kubelets show that they live.
pub(super) fn heartbeats() -> Resource {
    Resource::builtin("/apis/coordination.k8s.io/v1", "leases").in_namespace("kube-node-lease")
}

/// The Leases of the agents themselves.
pub(super) fn own_leases() -> Resource {
    Resource::builtin("/apis/coordination.k8s.io/v1", "leases").in_namespace("tartan-system")
}

pub(super) fn namespaces() -> Resource {
    Resource::builtin(CORE, "namespaces").metadata_only()
}

pub(super) fn pods() -> Resource {
    Resource::builtin(CORE, "pods")
}

/// The ranges of Services, which the API has from Kubernetes 1.33 on.
pub(super) fn service_ranges() -> Resource {
    Resource::builtin("/apis/networking.k8s.io/v1", "servicecidrs").optional()
}

/// The blocks that Calico has given to nodes.
pub(super) fn block_affinities() -> Resource {
    let [_, stored] = CALICO;
    Resource::custom(stored, "blockaffinities").optional()
}

pub(super) fn services() -> Resource {
    Resource::builtin(CORE, "services")
}

/// EndpointSlices, or Endpoints where the API server has none yet.
pub(super) fn service_endpoints() -> Resource {
    Resource::builtin("/apis/discovery.k8s.io/v1", "endpointslices").or_in(CORE, "endpoints")
}

/// Where the API servers are that the Service `kubernetes` leads to. They write that themselves, by this name.
pub(super) fn api_servers() -> Resource {
    service_endpoints().in_namespace("default").with_field("metadata.name", "kubernetes").optional()
}

/// The definitions of custom kinds. Only their names matter.
pub(super) fn definitions() -> Resource {
    Resource::builtin("/apis/apiextensions.k8s.io/v1", "customresourcedefinitions").metadata_only().optional()
}

/// The object that leads requests for `projectcalico.org/v3` to Calico's API server, or to custom kinds.
pub(super) fn calico_api_service() -> Resource {
    let services = Resource::builtin("/apis/apiregistration.k8s.io/v1", "apiservices");
    services.with_field("metadata.name", "v3.projectcalico.org").optional()
}

pub(super) fn node_states() -> Resource {
    Resource::custom(TARTAN, "nodestates")
}

pub(super) fn node_endpoints() -> Resource {
    Resource::custom(TARTAN, "nodeendpoints")
}

pub(super) fn address_blocks() -> Resource {
    Resource::custom(TARTAN, "addressblocks")
}

pub(super) fn cluster_networks() -> Resource {
    Resource::custom(TARTAN, "clusternetworks")
}

/// The objects of policies of a kind, for each group that may have some. A cluster may have any part of them, in one or both.
pub(super) fn of_policies(kind: PolicyObjectKind) -> Vec<(Group, Resource)> {
    let plural = ObjectKind::from(kind).plural();
    let optional = |api| Resource::custom(api, plural).optional();
    match kind {
        PolicyObjectKind::Service => vec![(Group::New, services())],
        PolicyObjectKind::ClusterNetworkPolicy => vec![(Group::New, optional(CLUSTER_POLICIES))],
        PolicyObjectKind::AdminNetworkPolicy | PolicyObjectKind::BaselineAdminNetworkPolicy => {
            vec![(Group::New, optional(ADMIN_POLICIES))]
        }
        PolicyObjectKind::AuthorizationPolicy => {
            let [new, old] = ISTIO;
            vec![(Group::New, optional(new).or_in(old, plural))]
        }
        _ => {
            let [new, old] = CALICO;
            vec![(Group::New, optional(new).stored_in(old)), (Group::Old, optional(old))]
        }
    }
}

/// Objects that people write, as far as the agent of this Node needs them: of Pods only its own. None for Calico's Nodes, whose
/// contents are annotations here, and for those of [`of_policies`]. Any kind without an arm here must be in Calico's API group.
pub(super) fn of_kind(kind: ObjectKind, node: &str) -> Option<Resource> {
    let [new, old] = CALICO;
    match kind {
        ObjectKind::ClusterNetwork => Some(cluster_networks()),
        ObjectKind::NetworkPolicy => Some(Resource::builtin("/apis/networking.k8s.io/v1", "networkpolicies")),
        ObjectKind::Namespace => Some(namespaces()),
        ObjectKind::Pod => Some(pods().with_field("spec.nodeName", node)),
        ObjectKind::ServiceAccount => Some(Resource::builtin(CORE, "serviceaccounts").metadata_only()),
        ObjectKind::Node | ObjectKind::Policy(_) => None,
        ObjectKind::IpamConfiguration => {
            // Its plural has changed.
            let resource = Resource::custom(new, "ipamconfigurations").or_in(new, "ipamconfigs");
            Some(resource.or_in(old, "ipamconfigs").stored_in(old).optional())
        }
        _ => Some(Resource::custom(new, kind.plural()).or_in(old, kind.plural()).stored_in(old).optional()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_is_watched_in_its_own_api_group() {
        for kind in ObjectKind::ALL {
            let resource = match kind {
                ObjectKind::Node => continue,
                ObjectKind::Policy(kind) => of_policies(kind).remove(0).1,
                _ => of_kind(kind, "n1").unwrap(),
            };
            let place = format!("/{}\", plural: \"{}\"", kind.api_version(), kind.plural());
            assert!(format!("{resource:?}").contains(&place), "{kind}: {resource:?}");
        }
    }
}

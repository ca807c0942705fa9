//! The API paths of the resources that agents watch and write.

use tartan_objects::apiserver::migration::{PHASE_LABEL, Phase};
use tartan_objects::istio::routes::RouteKind;
use tartan_objects::object::{ObjectKind, PolicyObjectKind};
use tartan_store_kube::Resource;

const CORE: &str = "/api/v1";
const TARTAN: &str = "/apis/tartan.dev/v1alpha1";
/// Calico's two API groups. A cluster can have Calico's objects in either or both.
const CALICO: [&str; 2] = ["/apis/projectcalico.org/v3", "/apis/crd.projectcalico.org/v1"];
const ADMIN_POLICIES: &str = "/apis/policy.networking.k8s.io/v1alpha1";
const CLUSTER_POLICIES: &str = "/apis/policy.networking.k8s.io/v1alpha2";
/// The two versions of Istio's API. Istio before 1.22 serves only `v1beta1`.
const ISTIO: [&str; 2] = ["/apis/security.istio.io/v1", "/apis/security.istio.io/v1beta1"];
const ISTIO_ROUTES: [&str; 3] = [
    "/apis/networking.istio.io/v1",
    "/apis/networking.istio.io/v1beta1",
    "/apis/networking.istio.io/v1alpha3",
];
const GATEWAY_ROUTES: [&str; 3] = [
    "/apis/gateway.networking.k8s.io/v1",
    "/apis/gateway.networking.k8s.io/v1beta1",
    "/apis/gateway.networking.k8s.io/v1alpha2",
];
const EXPERIMENTAL_GATEWAYS: &str = "/apis/gateway.networking.x-k8s.io/v1alpha1";
const INFERENCE: &str = "/apis/inference.networking.k8s.io/v1";

/// One of Calico's two API groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Group {
    /// `projectcalico.org/v3`, Calico's public API. Also stands for the only group of a kind that is not Calico's.
    Api,
    /// `crd.projectcalico.org/v1`, the CRDs in which Calico stores its objects.
    Crd,
}

pub(super) fn nodes() -> Resource {
    Resource::builtin(CORE, "nodes")
}

/// The Nodes that still run another network plugin, or are moving between that plugin and Tartan.
pub(super) fn unmigrated_nodes() -> Resource {
    let phases = [Phase::Previous, Phase::Stopped, Phase::Moving].map(Phase::label);
    nodes().with_label_in(PHASE_LABEL, phases.into_iter().flatten().map(String::from).collect())
}

/// The Events in a namespace. Events for cluster-scoped objects are in the namespace `default`.
pub(super) fn events(namespace: &str) -> Resource {
    Resource::builtin(CORE, "events").in_namespace(namespace)
}

/// The Leases that kubelets renew as their heartbeat.
pub(super) fn heartbeats() -> Resource {
    Resource::builtin("/apis/coordination.k8s.io/v1", "leases").in_namespace("kube-node-lease")
}

/// The Leases that agents write: for leader election, and for the conditions of degraded nodes.
pub(super) fn own_leases() -> Resource {
    Resource::builtin("/apis/coordination.k8s.io/v1", "leases").in_namespace("tartan-system")
}

pub(super) fn namespaces() -> Resource {
    Resource::builtin(CORE, "namespaces").metadata_only()
}

pub(super) fn pods() -> Resource {
    Resource::builtin(CORE, "pods")
}

/// The ServiceCIDRs, which exist since Kubernetes 1.33.
pub(super) fn service_ranges() -> Resource {
    Resource::builtin("/apis/networking.k8s.io/v1", "servicecidrs").optional()
}

/// Calico's records of its address blocks.
pub(super) fn ipam_blocks() -> Resource {
    let [_, stored] = CALICO;
    Resource::custom(stored, "ipamblocks").optional()
}

/// Calico's index of each node's IPAMBlocks.
pub(super) fn block_affinities() -> Resource {
    let [_, stored] = CALICO;
    Resource::custom(stored, "blockaffinities").optional()
}

pub(super) fn services() -> Resource {
    Resource::builtin(CORE, "services")
}

/// The Services among which the cluster's DNS Service is. Its name depends on the distribution.
pub(super) fn system_services() -> Resource {
    services().in_namespace("kube-system").optional()
}

/// EndpointSlices, or Endpoints on API servers that are too old for them.
pub(super) fn service_endpoints() -> Resource {
    Resource::builtin("/apis/discovery.k8s.io/v1", "endpointslices").or_in(CORE, "endpoints")
}

/// The endpoints of the Service `kubernetes`. The API servers publish their addresses there, in an object of that name.
pub(super) fn api_servers() -> Resource {
    service_endpoints().in_namespace("default").with_field("metadata.name", "kubernetes").optional()
}

/// The CRDs. Only their names are needed.
pub(super) fn definitions() -> Resource {
    Resource::builtin("/apis/apiextensions.k8s.io/v1", "customresourcedefinitions").metadata_only().optional()
}

/// The APIService that routes requests for `projectcalico.org/v3` either to Calico's API server or to CRDs.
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

/// The ConfigMap of the change feed.
pub(super) fn change_feed() -> Resource {
    let config_maps = Resource::builtin(CORE, "configmaps").in_namespace("tartan-system");
    config_maps.with_field("metadata.name", super::change_feed::NAME)
}

pub(super) fn address_blocks() -> Resource {
    Resource::custom(TARTAN, "addressblocks")
}

pub(super) fn cluster_networks() -> Resource {
    Resource::custom(TARTAN, "clusternetworks")
}

/// Returns the resource of a kind of route, in the newest version that the cluster serves.
pub(super) fn of_routes(kind: RouteKind, plural: &'static str) -> Resource {
    let [new, old, older] = match kind {
        RouteKind::ServiceEntry
        | RouteKind::WorkloadEntry
        | RouteKind::VirtualService
        | RouteKind::DestinationRule => ISTIO_ROUTES,
        RouteKind::HttpRoute | RouteKind::GrpcRoute | RouteKind::TcpRoute | RouteKind::TlsRoute => {
            GATEWAY_ROUTES
        }
        RouteKind::XBackend => return Resource::custom(EXPERIMENTAL_GATEWAYS, plural).optional(),
        RouteKind::InferencePool => return Resource::custom(INFERENCE, plural).optional(),
    };
    Resource::custom(new, plural).or_in(old, plural).or_in(older, plural).optional()
}

/// Returns the resource of a policy kind in each API group that may serve it. An object may be in one group or in both.
pub(super) fn of_policies(kind: PolicyObjectKind) -> Vec<(Group, Resource)> {
    let plural = ObjectKind::from(kind).plural();
    let optional = |api| Resource::custom(api, plural).optional();
    match kind {
        PolicyObjectKind::Service => vec![(Group::Api, services())],
        PolicyObjectKind::ClusterNetworkPolicy => vec![(Group::Api, optional(CLUSTER_POLICIES))],
        PolicyObjectKind::AdminNetworkPolicy | PolicyObjectKind::BaselineAdminNetworkPolicy => {
            vec![(Group::Api, optional(ADMIN_POLICIES))]
        }
        PolicyObjectKind::AuthorizationPolicy => {
            let [new, old] = ISTIO;
            vec![(Group::Api, optional(new).or_in(old, plural))]
        }
        _ => {
            let [new, old] = CALICO;
            vec![(Group::Api, optional(new).stored_in(old)), (Group::Crd, optional(old))]
        }
    }
}

/// Returns the resource of a kind that users write. For Pods it selects only those on `node`. Returns `None` for
/// Calico's Node kind, whose data is in Node annotations in Kubernetes, and for the kinds of [`of_policies`]. Any kind
/// without a match arm here must be in Calico's API group.
pub(super) fn of_kind(kind: ObjectKind, node: &str) -> Option<Resource> {
    let [new, old] = CALICO;
    match kind {
        ObjectKind::ClusterNetwork => Some(cluster_networks()),
        ObjectKind::NetworkPolicy => Some(Resource::builtin("/apis/networking.k8s.io/v1", "networkpolicies")),
        ObjectKind::EgressGateway => Some(Resource::custom(TARTAN, kind.plural()).optional()),
        ObjectKind::Namespace => Some(namespaces()),
        ObjectKind::Pod => Some(pods().with_field("spec.nodeName", node)),
        ObjectKind::ServiceAccount => Some(Resource::builtin(CORE, "serviceaccounts").metadata_only()),
        ObjectKind::Node | ObjectKind::Policy(_) => None,
        ObjectKind::IpamConfiguration => {
            // Calico has renamed this resource from `ipamconfigs` to `ipamconfigurations`.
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

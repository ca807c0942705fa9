//! The table of object kinds. Parsers, store keys, API server watches and command-line words are derived from it.
//!
//! A row is `Variant(Type) { … }` with the fields of [`KindInfo`]. Messages list the kinds in this order.

use super::define::object_kinds;
use super::kind::KindInfo;
use crate::network::API_VERSION as TARTAN;
use crate::{admin_policy, calico, cluster_policy, core_v1, egress, istio, network, policy, service};

pub(super) const CALICO: &str = "projectcalico.org/v3";
const ADMIN_POLICIES: &str = "policy.networking.k8s.io/v1alpha1";
const CLUSTER_POLICIES: &str = "policy.networking.k8s.io/v1alpha2";
const CORE: &str = "v1";
const ISTIO: &str = "security.istio.io/v1";
const NETWORKING: &str = "networking.k8s.io/v1";

object_kinds! {
    general {
        /// A pod network.
        ClusterNetwork(network::ClusterNetwork) {
            name: "ClusterNetwork", api_version: TARTAN, plural: "clusternetworks", prefix: "network/",
            is_namespaced: false, generation: 0, words: &["clusternetwork", "clusternetworks"],
        }
        /// A Kubernetes NetworkPolicy.
        NetworkPolicy(policy::NetworkPolicy) {
            name: "NetworkPolicy", api_version: NETWORKING, plural: "networkpolicies", prefix: "policy/",
            is_namespaced: true, generation: 0, words: &["networkpolicy", "networkpolicies", "netpol"],
        }
        /// The labels and annotations of a namespace.
        Namespace(core_v1::Namespace) {
            name: "Namespace", api_version: CORE, plural: "namespaces", prefix: "namespace/",
            is_namespaced: false, generation: 0, words: &["namespace", "namespaces", "ns"],
        }
        /// The labels, ports and service account of a pod.
        Pod(core_v1::Pod) {
            name: "Pod", api_version: CORE, plural: "pods", prefix: "pod/",
            is_namespaced: true, generation: 0, words: &["pod", "pods", "po"],
        }
        /// The labels of a service account.
        ServiceAccount(core_v1::ServiceAccount) {
            name: "ServiceAccount", api_version: CORE, plural: "serviceaccounts", prefix: "serviceaccount/",
            is_namespaced: true, generation: 0, words: &["serviceaccount", "serviceaccounts", "sa"],
        }
        /// BGP settings for the cluster or for one node.
        BgpConfiguration(calico::BgpConfiguration) {
            name: "BGPConfiguration", api_version: CALICO, plural: "bgpconfigurations", prefix: "bgpconfiguration/",
            is_namespaced: false, generation: 0, words: &["bgpconfiguration", "bgpconfigurations", "bgpconfig", "bgpconfigs"],
        }
        /// BGP sessions that nodes establish.
        BgpPeer(calico::BgpPeer) {
            name: "BGPPeer", api_version: CALICO, plural: "bgppeers", prefix: "bgppeer/",
            is_namespaced: false, generation: 0, words: &["bgppeer", "bgppeers", "bgpp"],
        }
        /// Import and export rules for BGP routes.
        BgpFilter(calico::BgpFilter) {
            name: "BGPFilter", api_version: CALICO, plural: "bgpfilters", prefix: "bgpfilter/",
            is_namespaced: false, generation: 0, words: &["bgpfilter", "bgpfilters"],
        }
        /// Calico's Node: the labels and BGP settings of a node.
        Node(calico::CalicoNode) {
            name: "Node", api_version: CALICO, plural: "nodes", prefix: "nodeobject/",
            is_namespaced: false, generation: 0, words: &["node", "nodes", "no"],
        }
        /// A range from which pods get addresses.
        IpPool(calico::IpPool) {
            name: "IPPool", api_version: CALICO, plural: "ippools", prefix: "ippool/",
            is_namespaced: false, generation: 0, words: &["ippool", "ippools"],
        }
        /// Addresses that are not assigned automatically.
        IpReservation(calico::IpReservation) {
            name: "IPReservation", api_version: CALICO, plural: "ipreservations", prefix: "ipreservation/",
            is_namespaced: false, generation: 0, words: &["ipreservation", "ipreservations"],
        }
        /// Settings for allocating blocks and addresses.
        IpamConfiguration(calico::IpamConfiguration) {
            name: "IPAMConfiguration", api_version: CALICO, plural: "ipamconfigurations", prefix: "ipamconfiguration/",
            is_namespaced: false, generation: 0, words: &["ipamconfiguration", "ipamconfigurations", "ipamconfig", "ipamconfigs"],
        }
        /// A node through which selected pods leave the cluster, with a fixed source address.
        EgressGateway(egress::EgressGateway) {
            name: "EgressGateway", api_version: TARTAN, plural: "egressgateways", prefix: "egressgateway/",
            is_namespaced: false, generation: 14, words: &["egressgateway", "egressgateways"],
        }
    }
    // These kinds go to the policy compiler as a `PolicyObject`.
    policy {
        /// Calico's namespaced policy.
        CalicoNetworkPolicy(calico::CalicoNetworkPolicy) {
            name: "NetworkPolicy", api_version: CALICO, plural: "networkpolicies", prefix: "caliconetworkpolicy/",
            is_namespaced: true, generation: 1, words: &["networkpolicy.projectcalico.org", "networkpolicies.projectcalico.org", "caliconetworkpolicy"],
        }
        /// Calico's cluster-wide policy, for pods and host endpoints.
        GlobalNetworkPolicy(calico::GlobalNetworkPolicy) {
            name: "GlobalNetworkPolicy", api_version: CALICO, plural: "globalnetworkpolicies", prefix: "globalnetworkpolicy/",
            is_namespaced: false, generation: 1, words: &["globalnetworkpolicy", "globalnetworkpolicies", "gnp"],
        }
        /// A namespaced Calico policy that is previewed but not enforced.
        StagedNetworkPolicy(calico::StagedNetworkPolicy) {
            name: "StagedNetworkPolicy", api_version: CALICO, plural: "stagednetworkpolicies", prefix: "stagednetworkpolicy/",
            is_namespaced: true, generation: 1, words: &["stagednetworkpolicy", "stagednetworkpolicies", "snp"],
        }
        /// A cluster-wide Calico policy that is previewed but not enforced.
        StagedGlobalNetworkPolicy(calico::StagedGlobalNetworkPolicy) {
            name: "StagedGlobalNetworkPolicy", api_version: CALICO, plural: "stagedglobalnetworkpolicies", prefix: "stagedglobalnetworkpolicy/",
            is_namespaced: false, generation: 1, words: &["stagedglobalnetworkpolicy", "stagedglobalnetworkpolicies", "sgnp"],
        }
        /// A Kubernetes NetworkPolicy that is previewed but not enforced.
        StagedKubernetesNetworkPolicy(calico::StagedKubernetesNetworkPolicy) {
            name: "StagedKubernetesNetworkPolicy", api_version: CALICO, plural: "stagedkubernetesnetworkpolicies", prefix: "stagedkubernetesnetworkpolicy/",
            is_namespaced: true, generation: 1, words: &["stagedkubernetesnetworkpolicy", "stagedkubernetesnetworkpolicies", "sknp"],
        }
        /// A group of policies. Tiers are evaluated in order.
        Tier(calico::Tier) {
            name: "Tier", api_version: CALICO, plural: "tiers", prefix: "tier/",
            is_namespaced: false, generation: 1, words: &["tier", "tiers"],
        }
        /// Address ranges that policies of a namespace select by labels.
        NetworkSet(calico::NetworkSet) {
            name: "NetworkSet", api_version: CALICO, plural: "networksets", prefix: "networkset/",
            is_namespaced: true, generation: 1, words: &["networkset", "networksets", "netsets"],
        }
        /// Address ranges that any policy can select by labels.
        GlobalNetworkSet(calico::GlobalNetworkSet) {
            name: "GlobalNetworkSet", api_version: CALICO, plural: "globalnetworksets", prefix: "globalnetworkset/",
            is_namespaced: false, generation: 1, words: &["globalnetworkset", "globalnetworksets"],
        }
        /// A network interface of a node that policies can select.
        HostEndpoint(calico::HostEndpoint) {
            name: "HostEndpoint", api_version: CALICO, plural: "hostendpoints", prefix: "hostendpoint/",
            is_namespaced: false, generation: 1, words: &["hostendpoint", "hostendpoints", "hep", "heps"],
        }
        /// Labels for host endpoints, and rules that apply after all policies.
        Profile(calico::Profile) {
            name: "Profile", api_version: CALICO, plural: "profiles", prefix: "profile/",
            is_namespaced: false, generation: 1, words: &["profile", "profiles"],
        }
        /// Kubernetes' cluster-wide policy.
        ClusterNetworkPolicy(cluster_policy::ClusterNetworkPolicy) {
            name: "ClusterNetworkPolicy", api_version: CLUSTER_POLICIES, plural: "clusternetworkpolicies", prefix: "clusternetworkpolicy/",
            is_namespaced: false, generation: 1, words: &["clusternetworkpolicy", "clusternetworkpolicies", "cnp"],
        }
        /// The predecessor of a ClusterNetworkPolicy in the tier `Admin`.
        AdminNetworkPolicy(admin_policy::AdminNetworkPolicy) {
            name: "AdminNetworkPolicy", api_version: ADMIN_POLICIES, plural: "adminnetworkpolicies", prefix: "adminnetworkpolicy/",
            is_namespaced: false, generation: 5, words: &["adminnetworkpolicy", "adminnetworkpolicies", "anp"],
        }
        /// The predecessor of a ClusterNetworkPolicy in the tier `Baseline`.
        BaselineAdminNetworkPolicy(admin_policy::BaselineAdminNetworkPolicy) {
            name: "BaselineAdminNetworkPolicy", api_version: ADMIN_POLICIES, plural: "baselineadminnetworkpolicies", prefix: "baselineadminnetworkpolicy/",
            is_namespaced: false, generation: 5, words: &["baselineadminnetworkpolicy", "baselineadminnetworkpolicies", "banp"],
        }
        /// A Kubernetes Service, which policy rules can name.
        Service(service::Service) {
            name: "Service", api_version: CORE, plural: "services", prefix: "service/",
            is_namespaced: true, generation: 1, words: &["service", "services", "svc"],
        }
        /// The failsafe ports of nodes, which policies cannot close.
        FelixConfiguration(calico::FelixConfiguration) {
            name: "FelixConfiguration", api_version: CALICO, plural: "felixconfigurations", prefix: "felixconfiguration/",
            is_namespaced: false, generation: 1, words: &["felixconfiguration", "felixconfigurations", "felixconfig"],
        }
        /// Decides whether every node gets an automatic host endpoint.
        KubeControllersConfiguration(calico::KubeControllersConfiguration) {
            name: "KubeControllersConfiguration", api_version: CALICO, plural: "kubecontrollersconfigurations", prefix: "kubecontrollersconfiguration/",
            is_namespaced: false, generation: 1, words: &["kubecontrollersconfiguration", "kubecontrollersconfigurations", "kubecontrollersconfig"],
        }
        /// Istio's policy, enforced in networks with `serviceMesh: true`.
        AuthorizationPolicy(istio::AuthorizationPolicy) {
            name: "AuthorizationPolicy", api_version: ISTIO, plural: "authorizationpolicies", prefix: "authorizationpolicy/",
            is_namespaced: true, generation: 2, words: &["authorizationpolicy", "authorizationpolicies"],
        }
    }
}

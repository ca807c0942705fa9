//! Conditions: the problems and warnings that a decision reports to the user.

use std::net::IpAddr;

use tartan_model::{
    Cidr, Code, Family, Mtu, Name, Names, NetworkName, NoUplink, NodeId, NodeName, Path, PodName, Severity,
};
use tartan_paths::Reason;
use tartan_policy::form::PolicyId;
use thiserror::Error;

use crate::{Conflict, NoFreeBlock, SessionGap};

/// A problem that prevents part of the desired state, or a configuration that is probably a mistake.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Condition {
    /// This node does not serve a network, because of a conflict.
    #[error("network {network} cannot be used: {conflict}")]
    Unserved { network: NetworkName, conflict: Conflict },
    #[error("no uplink: {0}")]
    NoUplink(#[source] NoUplink),
    /// This node does not own a block of this address family yet.
    #[error("network {network}: this node has no {family} address block yet")]
    NoBlock { network: NetworkName, family: Family },
    /// This node needs another block and cannot get one.
    #[error("network {network}: its {family} pools have no free block for this node: {reason}")]
    PoolExhausted { network: NetworkName, family: Family, reason: NoFreeBlock },
    /// Another node owns a block that is reserved for this node.
    #[error(
        "network {network}: block {block} is reserved for this node but held by {owner}, whose pods still use it; \
         delete those pods, or remove that node: tartan node leave"
    )]
    ReservedElsewhere {
        network: NetworkName,
        block: Cidr,
        /// The name or ID of the node that owns the block.
        owner: String,
    },
    /// Too many ranges of removed pools are still in use to create masquerading and isolation rules for all of them.
    #[error(
        "network {network}: pods still use too many address ranges of removed pools, so {ranges} ranges are neither isolated nor masqueraded; delete these pods, or restore the pool"
    )]
    TooManyRanges {
        network: NetworkName,
        /// The number of ranges without rules.
        ranges: usize,
    },
    /// After encapsulation, the underlay's MTU leaves less than the minimum MTU of IPv6.
    #[error(
        "network {network}: the underlay's MTU of {mtu} leaves less than the 1280 bytes that IPv6 needs (RFC 8200); pods have 1280 and the tunnel fragments, so raise the underlay's MTU"
    )]
    SmallUnderlay { network: NetworkName, mtu: Mtu },
    /// A network has both bridged and routed pods on this node.
    #[error(
        "network {network}: bridged and routed pods on this node cannot reach each other; recreate the pods that \
         were created before spec.attachment changed"
    )]
    MixedAttachments { network: NetworkName },
    /// The network's attachment mode has changed, and all its pods on this node still use the previous mode.
    #[error(
        "network {network}: spec.attachment was changed, so new pods on this node will not reach existing pods; \
         recreate the existing pods, or change it back"
    )]
    OldAttachment { network: NetworkName },
    /// Pods have addresses from a pool that was removed from the network.
    #[error(
        "network {network}: pods on this node have addresses outside of its pools, such as {address}, and other \
         nodes may not reach them; recreate these pods, or restore the pool"
    )]
    OutsidePools {
        network: NetworkName,
        /// One of the affected addresses.
        address: IpAddr,
        /// Its block, if other nodes are known to have no route to it.
        cut_off: Option<Cidr>,
    },
    /// The network's MTU is more than this node's uplink can carry.
    #[error(
        "network {network}: pods get an MTU of {mtu}, because this node's uplink cannot carry spec.mtu {wanted}"
    )]
    MtuLowered { network: NetworkName, wanted: Mtu, mtu: Mtu },
    /// A peer cannot be reached. There is one such condition for each rejected path.
    #[error("no path to {node}: {path}: {reason}")]
    NoPath { node: NodeName, path: Path, reason: Reason },
    /// Another node now owns the block that contains a local pod's address.
    #[error(
        "pod {pod} has an address of block {block}, which node {owner} now owns: other nodes cannot reach it, and \
         another pod may get its address; recreate the pod"
    )]
    BlockTakenOver { pod: PodName, block: Cidr, owner: NodeId },
    /// An egress policy selects a container that has extra addresses.
    #[error(
        "{pod} cannot send from its extra addresses, because an egress policy or an EgressGateway selects it, which \
         such packets would evade; exempt the container, or remove its option extra-addresses"
    )]
    ExtraAddressesBlocked { pod: PodName },
    /// Pods on two nodes have the same address, because one node assigned it without knowing about the other pod.
    #[error("{address} is used by {pod} on {node} and {other} on {other_node}; delete one of the pods")]
    AddressInUseTwice {
        address: IpAddr,
        /// The pod on this node.
        pod: PodName,
        /// The name of this node.
        node: NodeName,
        /// The pod on the other node.
        other: PodName,
        /// The name or ID of the other node.
        other_node: String,
    },
    /// The policies that select a pod exceed the compiler's size limit.
    #[error(
        "pod {pod} has all ingress or all egress denied: its policies ({policies}) allow more than 200,000 \
         combinations of peer and port range; merge port ranges, or split the policy"
    )]
    TooMuchPolicy { pod: PodName, policies: String },
    /// The policies that select a host endpoint of this node exceed the compiler's size limit.
    #[error(
        "HostEndpoint {endpoint} has all ingress or all egress denied: its policies ({policies}) allow more than \
         200,000 combinations of peer and port range; merge port ranges, or split the policy"
    )]
    TooMuchHostPolicy { endpoint: Name, policies: String },
    /// Policies refer to a tier that does not exist.
    #[error("tier {tier} does not exist, so {policies} {} evaluated last; apply the Tier, or correct `spec.tier`", if policies.count() == 1 { "is" } else { "are" })]
    NoTier { tier: String, policies: Names },
    /// A policy has rules that match HTTP requests, but no network enables the service mesh.
    #[error("{rules} {} a service mesh to match traffic; set serviceMesh: true in the ClusterNetwork", if *rules == 1 { format!("rule of {policy} has layer 7 conditions and needs") } else { format!("rules of {policy} have layer 7 conditions and need") })]
    IdleCallRules {
        policy: PolicyId,
        /// The number of affected rules.
        rules: usize,
    },
    /// A policy has rules that match HTTP requests, but some local pods that it selects have no proxy to enforce them.
    #[error("{rules} {} no traffic to {pods} without a sidecar proxy; inject one, or label the pod tartan.dev/proxy: \
     envoy if its Envoy queries @tartan-authz; a waypoint needs a CUSTOM policy with the provider tartan", if *rules == 1 { format!("rule of {policy} has layer 7 conditions and allows") } else { format!("rules of {policy} have layer 7 conditions and allow") })]
    UnaskedCallRules {
        policy: PolicyId,
        /// The number of affected rules.
        rules: usize,
        pods: Names,
    },
    /// In these local pods, another process has bound the socket to which the proxy sends authorization requests.
    #[error(
        "pod {pods}: another process is using the socket @tartan-authz, so layer 7 rules allow no traffic; stop that \
         process"
    )]
    TakenSocket { pods: Names },
    /// A policy has rules that this release does not understand, so they fail closed.
    #[error("{policy}: {rules} {} not supported, and interpreted in the most restrictive way; correct the policy, or upgrade", if *rules == 1 { "rule is" } else { "rules are" })]
    ClosedRules {
        policy: PolicyId,
        /// The number of affected rules.
        rules: usize,
    },
    /// A stored object is in force although `apply` would reject it now.
    #[error("{object} is in force, but is not valid: {reason}")]
    Hazard { object: String, reason: String },
    /// A host endpoint of this node refers to a profile that does not exist.
    #[error(
        "HostEndpoint {endpoint}: there is no Profile {profile}, so traffic is denied unless a policy allows it; \
         create the Profile, or remove it from the HostEndpoint"
    )]
    NoProfile { endpoint: String, profile: Name },
    /// The agent cannot determine which link a host endpoint of this node refers to.
    #[error("HostEndpoint {endpoint}: no interface on this node has its expectedIPs; set interfaceName")]
    NoHostLink { endpoint: Name },
    /// EgressGateways exist while some nodes still run flannel or Calico.
    #[error(
        "EgressGateways do not apply to the pods of {nodes}, which have not migrated; finish the migration"
    )]
    GatewaysIgnored { nodes: Names },
    /// Policies exist, but no network enables policy enforcement.
    #[error("{count} {} enforced, because every network has `policy: false`", if *count == 1 { "policy is not" } else { "policies are not" })]
    IdlePolicies { count: usize },
    /// Calico objects that apply only to BGP networks exist, but no network uses BGP.
    #[error(
        "no network has `fabric: bgp`, so these objects have no effect: {objects}; delete them, or create such a network"
    )]
    IdleBgp { objects: Names },
    #[error("Service {service}: {reason}")]
    ServiceNotServed { service: String, reason: String },
    /// The selected connections of this node's pods cannot leave through their egress gateway.
    #[error("EgressGateway {gateway} does not work for this node's pods: {reason}")]
    GatewayUnavailable { gateway: Name, reason: String },
    /// An egress gateway has a problem that does not affect this node's pods, or that may be intended.
    #[error("EgressGateway {gateway}: {reason}")]
    GatewayWarning { gateway: Name, reason: String },
    /// An IPPool is for load balancers, but nothing assigns its addresses.
    #[error("IPPool {pool} has no effect: no network has Services; set `services: true` in a ClusterNetwork")]
    IdleLoadBalancerPool { pool: Name },
    /// A BGPPeer refers to a BGPFilter that does not exist.
    #[error(
        "BGPPeer {peer}: all routes are rejected, because there is no BGPFilter {filter}; create the BGPFilter, or remove it \
         from the BGPPeer"
    )]
    NoFilter { peer: Name, filter: Name },
    /// This node needs routes to the pods of these nodes, but no BGP session with them is configured.
    #[error("no BGP session with {nodes}: {reason}")]
    NoSession { nodes: Names, reason: SessionGap },
    /// These BGPPeers select no node.
    #[error(
        "BGPPeer {peers}: no effect, because no node matches `{key}`; see names and labels: tartan nodes -o json"
    )]
    IdlePeers {
        peers: Names,
        /// The BGPPeer field that matches no node.
        key: &'static str,
    },
    /// A router has two addresses, and a BGPPeer filters the session with only one of them.
    #[error(
        "a BGPPeer filters the routes of {filtered}, but {open} is the same router, and that session carries IPv4 \
         and IPv6 routes unfiltered; apply a BGPPeer with the same filters for {open}"
    )]
    FilterBypassed {
        /// The address in the BGPPeer.
        filtered: IpAddr,
        /// The router's other address, whose session has no filter.
        open: IpAddr,
    },
    /// A BGPPeer's `reachableBy` is not a neighbor of this node.
    #[error(
        "no route to BGP peer {peer} was added, because its reachableBy {gateway} is not on a link of this node; correct it, \
         or limit the BGPPeer with nodeSelector"
    )]
    GatewayOffLink { peer: IpAddr, gateway: IpAddr },
    /// Two IPPools overlap.
    #[error("IPPool {pool} is not used, as it overlaps IPPool {other}; delete one of them")]
    PoolOverlap {
        /// The IPPool that is ignored.
        pool: Name,
        /// The IPPool that is used.
        other: Name,
    },
    /// The IPPools select only some namespaces, so pods in other namespaces get no address.
    #[error(
        "network {network}: its IPPools select only some namespaces and override spec.pools, so new pods in other \
         namespaces get no address; apply an IPPool without namespaceSelector"
    )]
    PoolsForSome { network: NetworkName },
    /// A pod's interface is down, because its network was deleted or has a conflict.
    #[error("pod {pod} is disconnected: its network {network} was deleted or cannot be used")]
    NetworkGone { pod: PodName, network: NetworkName },
}

impl Condition {
    /// Returns the condition for an egress gateway that does not work.
    pub(crate) fn gateway_fault(gateway: Name, reason: String, has_local_pods: bool) -> Condition {
        if has_local_pods {
            Condition::GatewayUnavailable { gateway, reason }
        } else {
            Condition::GatewayWarning { gateway, reason }
        }
    }

    /// Returns the stable, machine-readable code of the condition.
    pub fn code(&self) -> Code {
        match self {
            Condition::Unserved { .. } => Code::NetworkNotServed,
            Condition::NoUplink(_) => Code::NoUplink,
            Condition::NoBlock { .. } => Code::NoAddressBlock,
            Condition::PoolExhausted { .. } => Code::PoolExhausted,
            Condition::ReservedElsewhere { .. } => Code::ReservedBlockHeldElsewhere,
            Condition::TooManyRanges { .. } => Code::TooManyRemovedPools,
            Condition::SmallUnderlay { .. } => Code::UnderlayMtuTooSmall,
            Condition::MixedAttachments { .. } => Code::MixedAttachments,
            Condition::OldAttachment { .. } => Code::AttachmentChanged,
            Condition::OutsidePools { .. } => Code::PodsOutsidePools,
            Condition::MtuLowered { .. } => Code::MtuLowered,
            Condition::NoPath { reason, .. } => reason.code(),
            Condition::BlockTakenOver { .. } => Code::BlockTakenOver,
            Condition::ExtraAddressesBlocked { .. } => Code::ExtraAddressesBlocked,
            Condition::AddressInUseTwice { .. } => Code::AddressInUseTwice,
            Condition::TooMuchPolicy { .. } | Condition::TooMuchHostPolicy { .. } => Code::PolicyTooLarge,
            Condition::NoTier { .. } => Code::TierMissing,
            Condition::IdleCallRules { .. } => Code::HttpRulesWithoutEffect,
            Condition::UnaskedCallRules { .. } => Code::NobodyAsks,
            Condition::TakenSocket { .. } => Code::AuthorizerNameTaken,
            Condition::ClosedRules { .. } => Code::PolicyRuleNotUnderstood,
            Condition::Hazard { .. } => Code::ObjectInvalid,
            Condition::NoProfile { .. } => Code::ProfileMissing,
            Condition::NoHostLink { .. } => Code::HostInterfaceUnknown,
            Condition::GatewaysIgnored { .. } => Code::NodesLackKinds,
            Condition::IdlePolicies { .. } => Code::PoliciesNotEnforced,
            Condition::IdleBgp { .. } => Code::BgpObjectsWithoutEffect,
            Condition::IdleLoadBalancerPool { .. } => Code::IpPoolWithoutEffect,
            Condition::ServiceNotServed { .. } => Code::ServiceNotServed,
            Condition::GatewayUnavailable { .. } => Code::EgressGatewayUnavailable,
            Condition::GatewayWarning { .. } => Code::EgressGatewayProblem,
            Condition::NoFilter { .. } => Code::BgpFilterMissing,
            Condition::NoSession { .. } => Code::BgpSessionNotConfigured,
            Condition::IdlePeers { .. } => Code::BgpPeerWithoutEffect,
            Condition::FilterBypassed { .. } => Code::BgpFilterBypassed,
            Condition::GatewayOffLink { .. } => Code::BgpGatewayOffLink,
            Condition::PoolOverlap { .. } => Code::IpPoolsOverlap,
            Condition::PoolsForSome { .. } => Code::NamespacesWithoutIpPool,
            Condition::NetworkGone { .. } => Code::NetworkGone,
        }
    }

    /// Returns the number of affected items, such as policies, rules or nodes.
    pub fn count(&self) -> usize {
        match self {
            Condition::IdlePolicies { count } => *count,
            Condition::IdleBgp { objects } => objects.count(),
            Condition::IdleCallRules { rules, .. }
            | Condition::UnaskedCallRules { rules, .. }
            | Condition::ClosedRules { rules, .. } => *rules,
            Condition::NoSession { nodes: names, .. }
            | Condition::IdlePeers { peers: names, .. }
            | Condition::NoTier { policies: names, .. }
            | Condition::GatewaysIgnored { nodes: names }
            | Condition::TakenSocket { pods: names } => names.count(),
            _ => 1,
        }
    }

    pub fn severity(&self) -> Severity {
        match self {
            Condition::TooMuchHostPolicy { .. } => Severity::NotReady,
            // In these cases the configuration itself denies this node a block.
            Condition::PoolExhausted {
                reason:
                    NoFreeBlock::NoEligiblePool | NoFreeBlock::MaxBlocks(_) | NoFreeBlock::AutoAllocationDisabled,
                ..
            } => Severity::Unhealthy,
            _ => self.code().severity(),
        }
    }
}

//! What cannot be done, or hardly as it was meant, for a person.

use std::net::IpAddr;

use tartan_model::{Cidr, Family, Mtu, Name, Names, NetworkName, NoUplink, NodeId, NodeName, Path, PodName};
use tartan_paths::Reason;
use tartan_policy::form::PolicyId;
use thiserror::Error;

use crate::{Conflict, NoFreeBlock, SessionGap};

/// Something that cannot be done, for a person.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Condition {
    /// A network is not served.
    #[error("network {network} is not served: {conflict}")]
    Unserved {
        /// The network.
        network: NetworkName,
        /// Why.
        conflict: Conflict,
    },
    /// No interface to the other nodes.
    #[error("no uplink: {0}")]
    NoUplink(#[source] NoUplink),
    /// No block of a pool's family is held yet.
    #[error("network {network}: no {family} block held yet")]
    NoBlock {
        /// The network.
        network: NetworkName,
        /// The family.
        family: Family,
    },
    /// No pool has a block for this node.
    #[error("network {network}: its {family} pools have no free block for this node: {reason}")]
    PoolExhausted {
        /// The network.
        network: NetworkName,
        /// The family.
        family: Family,
        /// Why.
        reason: NoFreeBlock,
    },
    /// A block that is reserved for this node is another one's.
    #[error(
        "network {network}: block {block} is reserved for this node and held by {holder}, as long as pods there have addresses from it; delete those pods, or give the node back: tartan node leave"
    )]
    ReservedElsewhere {
        /// The network.
        network: NetworkName,
        /// The block.
        block: Cidr,
        /// The name of the node that has it, or its id.
        holder: String,
    },
    /// More ranges that no pool covers any more than are looked after.
    #[error(
        "network {network}: {ranges} ranges of removed pools are still in use beyond the supported limit; they are neither isolated nor masqueraded; delete these pods, or restore the pool"
    )]
    TooManyRanges {
        /// The network.
        network: NetworkName,
        /// How many ranges are left out.
        ranges: usize,
    },
    /// An underlay that IPv6 pods hardly fit through.
    #[error(
        "network {network}: the underlay's MTU of {mtu} leaves less than the 1280 bytes that IPv6 needs (RFC 8200); pods have 1280 and the tunnel fragments, so raise the underlay's MTU"
    )]
    SmallUnderlay {
        /// The network.
        network: NetworkName,
        /// The underlay's MTU.
        mtu: Mtu,
    },
    /// Pods of both kinds on one node.
    #[error(
        "network {network}: pods on the bridge and routed pods of this node do not reach each other; delete and add those that were there before the attachment was changed"
    )]
    MixedAttachments {
        /// The network.
        network: NetworkName,
    },
    /// Pods that were added before the attachment was changed, and none since.
    #[error(
        "network {network}: its attachment was changed, so new pods of this node will not reach those that are there; recreate these pods, or change it back"
    )]
    OldAttachment {
        /// The network.
        network: NetworkName,
    },
    /// Pods have addresses of a pool that the network had.
    #[error(
        "network {network}: pods of this node have addresses outside of its pools, such as {address}, and other nodes may not reach them; recreate these pods, or restore the pool"
    )]
    OutsidePools {
        /// The network.
        network: NetworkName,
        /// One of the addresses.
        address: IpAddr,
    },
    /// No way to a peer.
    #[error("no path to {node}: {path}: {reason}")]
    NoPath {
        /// The peer.
        node: NodeName,
        /// Which path was thought of.
        path: Path,
        /// Why.
        reason: Reason,
    },
    /// The block of a pod's address is another node's.
    #[error(
        "pod {pod} has an address of block {block}, which node {owner} now owns: other nodes do not reach it, and another pod may get its address; recreate the pod"
    )]
    BlockTakenOver {
        /// The pod.
        pod: PodName,
        /// The block.
        block: Cidr,
        /// Its owner.
        owner: NodeId,
    },
    /// Pods on two nodes have one address, as a node gave it out that did not know of the other.
    #[error("{address} is used by {pod} on {node} and {other} on {holder}; delete one of the pods")]
    AddressInUseTwice {
        /// The address.
        address: IpAddr,
        /// The pod on this node.
        pod: PodName,
        /// This node.
        node: NodeName,
        /// The other pod.
        other: PodName,
        /// The name of its node, or its id.
        holder: String,
    },
    /// The policies about a pod stand for too much.
    #[error(
        "pod {pod} reaches nobody in a direction: its policies ({policies}) allow more than 200,000 combinations of peer and port range; merge port ranges, or split the policy"
    )]
    TooMuchPolicy {
        /// The pod.
        pod: PodName,
        /// Its policies.
        policies: String,
    },
    /// The policies about a host endpoint of this node stand for too much.
    #[error(
        "HostEndpoint {endpoint} lets nothing pass in a direction: its policies ({policies}) allow more than 200,000 combinations of peer and port range; merge port ranges, or split the policy"
    )]
    TooMuchHostPolicy {
        /// The host endpoint.
        endpoint: Name,
        /// Its policies.
        policies: String,
    },
    /// Policies name a tier that is not there.
    #[error("tier {tier} does not exist, so {policies} {} judged last; apply the Tier, or correct `spec.tier`", if policies.count() == 1 { "is" } else { "are" })]
    NoTier {
        /// The tier.
        tier: String,
        /// The policies.
        policies: Names,
    },
    /// Rules ask about requests, and no network has a service mesh.
    #[error("{rules} {} nothing; set serviceMesh: true in the ClusterNetwork", if *rules == 1 { format!("rule of {policy} asks about requests and matches") } else { format!("rules of {policy} ask about requests and match") })]
    IdleCallRules {
        /// The policy.
        policy: PolicyId,
        /// How many of its rules.
        rules: usize,
    },
    /// Rules ask about requests to pods of this node that have no proxy.
    #[error("{rules} {} nothing in to {pods}, as no proxy is there; inject one, or label the pod tartan.dev/proxy: envoy if its Envoy asks @tartan-authz", if *rules == 1 { format!("rule of {policy} asks about requests and lets") } else { format!("rules of {policy} ask about requests and let") })]
    UnaskedCallRules {
        /// The policy.
        policy: PolicyId,
        /// How many of its rules.
        rules: usize,
        /// The pods.
        pods: Names,
    },
    /// Another process has the socket in pods of this node by which their proxies ask.
    #[error(
        "pod {pods}: another process has the socket @tartan-authz, so rules about requests let nothing in; end it"
    )]
    TakenSocket {
        /// The pods.
        pods: Names,
    },
    /// Rules say something that this release does not know.
    #[error("{policy}: {rules} {} not understood, and taken as strictly as can be; correct the policy, or upgrade", if *rules == 1 { "rule is" } else { "rules are" })]
    ClosedRules {
        /// The policy.
        policy: PolicyId,
        /// How many of its rules.
        rules: usize,
    },
    /// A host endpoint of this node names a profile that is not there.
    #[error(
        "HostEndpoint {endpoint}: there is no Profile {profile}, so what no policy allows is denied; apply it, or take its name out of the HostEndpoint"
    )]
    NoProfile {
        /// The host endpoint.
        endpoint: String,
        /// The profile.
        profile: Name,
    },
    /// It is not known which link a host endpoint of this node stands for.
    #[error("HostEndpoint {endpoint}: no link of this node has its expectedIPs; write interfaceName")]
    NoHostLink {
        /// The host endpoint.
        endpoint: Name,
    },
    /// Nodes run a release that does not know kinds of policies which are there.
    #[error("{nodes}: their release does not know {kinds} and does not enforce them; upgrade it")]
    LackingKinds {
        /// The nodes.
        nodes: Names,
        /// The kinds.
        kinds: Names,
    },
    /// Nodes run a release that does not know of service meshes.
    #[error(
        "{nodes}: their release does not know `serviceMesh`: it enforces no AuthorizationPolicy, and lets nothing pass that only rules about requests allow; upgrade it"
    )]
    LackingServiceMesh {
        /// The nodes.
        nodes: Names,
    },
    /// Other nodes do not apply policies to broadcast and link-local addresses, and accept plain packets of pods.
    #[error(
        "{nodes}: their release does not apply policies to broadcast, multicast and link-local addresses, nor does it drop forged plain packets where encryption is required; upgrade it"
    )]
    LackingProtections {
        /// The nodes.
        nodes: Names,
    },
    /// There are policies, and no network that they are about.
    #[error("{count} {} enforced: no network here has `policy: true`; apply one that has", if *count == 1 { "policy is not" } else { "policies are not" })]
    IdlePolicies {
        /// How many.
        count: usize,
    },
    /// There are objects about networks whose routes are told by BGP, and no such network.
    #[error("{count} {} no effect: no network here has `fabric: bgp`; apply one that has", if *count == 1 { "object of Calico has" } else { "objects of Calico have" })]
    IdleBgp {
        /// How many.
        count: usize,
    },
    /// A BGPPeer names a filter that is not there.
    #[error(
        "BGPPeer {peer}: no route passes, as there is no BGPFilter {filter}; apply it, or take its name out of the BGPPeer"
    )]
    NoFilter {
        /// The BGPPeer.
        peer: Name,
        /// The filter.
        filter: Name,
    },
    /// No object sets up a BGP session with nodes whose pods this one should reach.
    #[error("no BGP session with {nodes}: {reason}")]
    NoSession {
        /// The nodes.
        nodes: Names,
        /// Why.
        reason: SessionGap,
    },
    /// BGPPeers are about no node.
    #[error(
        "BGPPeer {peers}: without effect, as no node fits `{key}`; see names and labels: tartan nodes -o json"
    )]
    IdlePeers {
        /// The BGPPeers.
        peers: Names,
        /// The key that fits no node.
        key: &'static str,
    },
    /// A BGPPeer filters the routes of a router by one of its addresses only.
    #[error(
        "a BGPPeer filters the routes of {filtered}, but {open} is the same router, and routes of both families pass there without a filter; apply a BGPPeer with the same filters for {open}"
    )]
    FilterBypassed {
        /// The address that the BGPPeer names.
        filtered: IpAddr,
        /// The other one.
        open: IpAddr,
    },
    /// Two IPPools share addresses.
    #[error("IPPool {pool} is not used, as it overlaps IPPool {other}; delete one of them")]
    PoolOverlap {
        /// The one that is not used.
        pool: Name,
        /// The other.
        other: Name,
    },
    /// The IPPools are for the pods of some namespaces only.
    #[error(
        "network {network}: its IPPools are only for some namespaces, and its own `pools` have no effect beside them, so new pods of other namespaces get no address; apply an IPPool without namespaceSelector"
    )]
    PoolsForSome {
        /// The network.
        network: NetworkName,
    },
    /// A pod's network is gone or not served.
    #[error("pod {pod} is shut: its network {network} is gone or not served")]
    NetworkGone {
        /// The pod.
        pod: PodName,
        /// The network.
        network: NetworkName,
    },
}

impl Condition {
    /// A stable word for programs.
    pub fn code(&self) -> &'static str {
        match self {
            Condition::Unserved { .. } => "NetworkNotServed",
            Condition::NoUplink(_) => "NoUplink",
            Condition::NoBlock { .. } => "NoAddressBlock",
            Condition::PoolExhausted { .. } => "PoolExhausted",
            Condition::ReservedElsewhere { .. } => "ReservedBlockHeldElsewhere",
            Condition::TooManyRanges { .. } => "TooManyRemovedPools",
            Condition::SmallUnderlay { .. } => "UnderlayMtuTooSmall",
            Condition::MixedAttachments { .. } => "MixedAttachments",
            Condition::OldAttachment { .. } => "AttachmentChanged",
            Condition::OutsidePools { .. } => "PodsOutsidePools",
            Condition::NoPath { reason, .. } => reason.code(),
            Condition::BlockTakenOver { .. } => "BlockTakenOver",
            Condition::AddressInUseTwice { .. } => "AddressInUseTwice",
            Condition::TooMuchPolicy { .. } | Condition::TooMuchHostPolicy { .. } => "PolicyTooLarge",
            Condition::NoTier { .. } => "TierMissing",
            Condition::IdleCallRules { .. } => "HttpRulesWithoutEffect",
            Condition::UnaskedCallRules { .. } => "NobodyAsks",
            Condition::TakenSocket { .. } => "AuthorizerNameTaken",
            Condition::ClosedRules { .. } => "PolicyRuleNotUnderstood",
            Condition::NoProfile { .. } => "ProfileMissing",
            Condition::NoHostLink { .. } => "HostInterfaceUnknown",
            Condition::LackingKinds { .. } | Condition::LackingServiceMesh { .. } => "NodesLackKinds",
            Condition::LackingProtections { .. } => "NodesLackProtections",
            Condition::IdlePolicies { .. } => "PoliciesNotEnforced",
            Condition::IdleBgp { .. } => "BgpObjectsWithoutEffect",
            Condition::NoFilter { .. } => "BgpFilterMissing",
            Condition::NoSession { .. } => "BgpSessionNotConfigured",
            Condition::IdlePeers { .. } => "BgpPeerWithoutEffect",
            Condition::FilterBypassed { .. } => "BgpFilterBypassed",
            Condition::PoolOverlap { .. } => "IpPoolsOverlap",
            Condition::PoolsForSome { .. } => "NamespacesWithoutIpPool",
            Condition::NetworkGone { .. } => "NetworkGone",
        }
    }

    /// How many things it is about.
    pub fn count(&self) -> usize {
        match self {
            Condition::IdlePolicies { count } | Condition::IdleBgp { count } => *count,
            Condition::IdleCallRules { rules, .. }
            | Condition::UnaskedCallRules { rules, .. }
            | Condition::ClosedRules { rules, .. } => *rules,
            Condition::NoSession { nodes: names, .. }
            | Condition::IdlePeers { peers: names, .. }
            | Condition::NoTier { policies: names, .. }
            | Condition::LackingKinds { nodes: names, .. }
            | Condition::LackingServiceMesh { nodes: names }
            | Condition::LackingProtections { nodes: names }
            | Condition::TakenSocket { pods: names } => names.count(),
            _ => 1,
        }
    }

    /// Whether it says that this node has not done all that it was told. Others only want a person's look.
    pub fn is_unfinished(&self) -> bool {
        !matches!(
            self,
            Condition::NoPath { .. }
                | Condition::MixedAttachments { .. }
                | Condition::OldAttachment { .. }
                | Condition::OutsidePools { .. }
                | Condition::SmallUnderlay { .. }
                | Condition::ReservedElsewhere { .. }
                | Condition::BlockTakenOver { .. }
                | Condition::AddressInUseTwice { .. }
                | Condition::IdlePolicies { .. }
                | Condition::NoTier { .. }
                | Condition::IdleCallRules { .. }
                | Condition::UnaskedCallRules { .. }
                | Condition::TakenSocket { .. }
                | Condition::ClosedRules { .. }
                | Condition::NoProfile { .. }
                | Condition::NoHostLink { .. }
                | Condition::LackingKinds { .. }
                | Condition::LackingServiceMesh { .. }
                | Condition::LackingProtections { .. }
                | Condition::IdleBgp { .. }
                | Condition::NoFilter { .. }
                | Condition::NoSession { .. }
                | Condition::IdlePeers { .. }
                | Condition::FilterBypassed { .. }
                | Condition::PoolOverlap { .. }
                | Condition::PoolsForSome { .. }
                // The objects themselves leave this node out.
                | Condition::PoolExhausted {
                    reason: NoFreeBlock::Closed | NoFreeBlock::Most(_) | NoFreeBlock::NotAllocated,
                    ..
                }
        )
    }
}

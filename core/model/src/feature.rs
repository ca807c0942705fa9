//! The features that earlier agents lack, and the generation that introduced each.

use crate::Node;

/// The generation (version number) of the object kinds and features that this release supports. Each node publishes it.
pub const KNOWN_KINDS: u32 = 14;

/// A capability that agents of some releases lack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    /// The gossip store.
    Mesh,
    /// `spec.egressToNode`.
    EgressToNode,
    /// The paths `sleeve` and `relay`.
    Sleeve,
    /// `spec.encryption`.
    Encryption,
    /// `spec.serviceMesh`, and rules about HTTP requests.
    ServiceMesh,
    /// Policy for broadcast, multicast and link-local addresses.
    StrayPolicy,
    /// The node's health in its published record.
    PublishedHealth,
    /// `spec.fastPath`.
    FastPath,
    /// `spec.flowLog`.
    FlowLog,
    /// `spec.nodeSourceAddress`.
    NodeSourceAddress,
    /// Borrowing addresses from other nodes' blocks.
    Loans,
    /// Small IPPools, multi-hop BGP peers, and the policy peer `nodes`.
    ExtendedCalico,
    /// `spec.services` and `spec.serviceRanges`.
    Services,
    /// Rules by DNS name, `spec.trustedResolvers` and `spec.lookupGraceSeconds`.
    DnsNames,
    /// `spec.authentication`.
    NodeKeys,
    /// The path `wireguard`, and `spec.wireguardFallback`.
    WireGuard,
    /// `spec.missingPolicyTypes`.
    MissingPolicyTypes,
    /// `spec.lookupRenewal`.
    LookupRenewal,
    /// `spec.announceOnAllInterfaces`, MetalLB's annotations, and the annotations of IPPools.
    ExtendedLoadBalancers,
    /// `spec.dockerUserRules`.
    DockerUserRules,
    /// Services from labels that keep the client's address, share an address, or have replicas without an interface of their own.
    ExtendedServiceLabels,
    /// The node does not assign the fixed addresses of other nodes' stopped containers.
    FixedAddresses,
    /// `spec.ignorePodCIDRs`.
    IgnorePodCidrs,
    /// The kind EgressGateway.
    EgressGateways,
}

impl Feature {
    /// Returns the first value of [`KNOWN_KINDS`] from which all agents have the feature.
    pub const fn generation(self) -> u32 {
        match self {
            Feature::Mesh
            | Feature::EgressToNode
            | Feature::Sleeve
            | Feature::Encryption
            | Feature::ServiceMesh => 2,
            Feature::StrayPolicy => 3,
            Feature::PublishedHealth => 4,
            Feature::FastPath
            | Feature::FlowLog
            | Feature::NodeSourceAddress
            | Feature::Loans
            | Feature::ExtendedCalico => 5,
            Feature::Services => 6,
            Feature::DnsNames => 7,
            Feature::NodeKeys | Feature::WireGuard => 8,
            Feature::MissingPolicyTypes => 9,
            Feature::LookupRenewal => 10,
            Feature::ExtendedLoadBalancers => 11,
            Feature::DockerUserRules | Feature::ExtendedServiceLabels | Feature::FixedAddresses => 12,
            Feature::IgnorePodCidrs => 13,
            Feature::EgressGateways => 14,
        }
    }

    /// Returns true if agents of this generation have the feature.
    pub const fn is_in(self, generation: u32) -> bool {
        generation >= self.generation()
    }
}

impl Node {
    /// Returns true if the node's agent has a feature.
    pub const fn supports(&self, feature: Feature) -> bool {
        feature.is_in(self.knows)
    }
}

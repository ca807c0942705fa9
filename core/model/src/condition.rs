//! The table of condition codes, with the severity of each.
//!
//! Users write alerts on these codes, so a code is never renamed. A test compares the table with
//! `docs/reference/conditions.md`.

use std::fmt;

/// The effect of a condition on the node's state, worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// No pod should be scheduled on the node, and `/readyz` fails. The node is also unhealthy.
    NotReady,
    /// Some pods or objects do not work.
    Unhealthy,
    /// Pods work, but not with every peer or not on the best path.
    Degraded,
    /// The node's state is not affected.
    Warning,
}

impl Severity {
    pub fn is_unhealthy(self) -> bool {
        self <= Severity::Unhealthy
    }
}

macro_rules! codes {
    ($($severity:ident { $($code:ident,)* })*) => {
        /// The stable name of a condition.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Code {
            $($($code,)*)*
        }

        impl Code {
            pub const ALL: &[Code] = &[$($(Code::$code,)*)*];

            pub const fn as_str(self) -> &'static str {
                match self {
                    $($(Code::$code => stringify!($code),)*)*
                }
            }

            /// Returns the usual severity. A few conditions override it, depending on their cause.
            pub const fn severity(self) -> Severity {
                match self {
                    $($(Code::$code)|* => Severity::$severity,)*
                }
            }
        }
    };
}

codes! {
    NotReady {
        BgpNotSpoken, DatapathFailed, Isolated, JoinWaits, JournalNotWritable, KernelOutOfSync, NameInUse,
        NetworkNotServed, NoAddressBlock, NoNetwork, NoPassword, NotSynced, NoUplink, ObjectNotUnderstood,
        PolicyNotInForce, PoolExhausted, RemovalFailed, StoreUnavailable, TooManyRemovedPools, WriteRefused,
    }
    Unhealthy {
        DnsAnswersNotHeld, ServicesNotLoaded,
        AddressInUseTwice, AgentNotRunning, BgpFilterMissing, BgpObjectsWithoutEffect, BlockTakenOver,
        BridgeFilterMissing, ChangeHeld, CniConfigMissing, CniPluginMissing, ExtraAddressesBlocked,
        ForeignCniConfig, ForeignRuleBlocksPods, HostInterfaceUnknown, HostPortTaken, IpPoolsOverlap,
        MixedAttachments, NetworkGone, NodeKeyShared, NodeKeyUnusable, ObjectNotAccepted, PasswordFileUnusable,
        PodInterfaceIncomplete, PodsOutsideSegment, PolicyNotUnderstood, PolicyTooLarge,
        ReservedBlockHeldElsewhere, RunsFromCopy, RuntimeWithoutNetwork, SleeveNotRunning, StoreLostEntries,
        UnderlayMtuTooSmall,
    }
    Degraded {
        BgpSessionDown, BgpSessionNotConfigured, ConntrackTableFull, LearnedRouteNotInstalled, MorePeers,
        OtherRouteWins, PathFallback, PeerAgentDown, PeerLosesPackets, PeerNotAnswering, PeerNotEncrypted,
        PeerUnhealthy, EgressGatewayUnavailable,
        // Reasons why a path to a peer cannot be used.
        BehindNat, NoCommonAddressFamily, NoIpsec, NoKeys, NoNextHop, NoRelay, NoSleeve, NoWireGuard,
        PathLosesLargePackets, PathLosesPackets, PathNotAnswering, PathNotEncrypted, PeerAddressInPool,
        PeerOnOtherLink, PeerSeesOtherLink, SameNodeAddress, SharedPublicAddress,
    }
    Warning {
        AttachmentChanged, AuthorizerNameTaken, BgpFilterBypassed, BgpGatewayOffLink, BgpPasswordUnreadable,
        BgpPeerWithoutEffect, CalicoApiUnavailable, ChangeIncomplete,
        ChangeFeedRecommended, ChangeFeedUnusable, ContainerLabelsUnknown,
        ContainerNameShared, ContainersStayedDown, DenialLogUnavailable, DnsAnswersMissed, DnsResolverNotTrusted,
        DnsLookupExpired, DockerDnsNotSet, DockerNetworkDiffers,
        DockerNetworksNotIsolated, DockerUnreachable, FamilyWithoutPool,
        FlowLogNotSaved, FlowtableBypassesPolicy, HttpRulesWithoutEffect, IpPoolSharedWithCalico,
        IpPoolWithoutEffect, IpsecUnusable, KernelLockedDown, LeftoverRuleNeeded, LoadBalancerFailed,
        ManifestNotApplied, ManifestOmitsSettings, MeshMismatch, MeshVersion, MtuLowered, NamesBlocked,
        NamesNotServed, NamespacesWithoutIpPool, NobodyAsks, NodesLackKinds,
        ObjectInvalid, ObjectOverwritten, ObjectsRemoved, OtherDefaultRoute, PasswordExposed,
        PodsOutsideClusterCidr, PodsOutsidePools, PodWithoutInterface, PoliciesNotEnforced, PolicyRuleNotUnderstood,
        PoolOutsidePodCidrs, PoolOverlapsRoute, ProfileMissing, ProxyDoesNotAsk, PublishedPortInUse,
        KubeProxyRulesLeft, KubeProxyRunning, LoadBalancerAnsweredTwice, LoadBalancerAtRisk, LoadBalancerNotAnswered,
        ServiceHostSetupFailed, ServiceNotServed,
        RangeFull, RecountWaits, RunsCalico, RunsFlannel, SleevePortShut, TierMissing, UnderlayNeedsChecksum,
        UnusedObjectNotUnderstood, EgressGatewayProblem, EgressPortsExhausted,
        ConfigurationInvalid, HostNetworkIncomplete, HostRuleOnlyForDocker, PolicyBypassed, SavedRulesetHasTartan, StoreCopyNotSaved,
        NodesLackNodeKeys, PasswordUnused, StoreWithoutTls, WireGuardUnavailable,
    }
}

impl Code {
    /// Returns true if the condition is published to other nodes when it affects this node's state. Store problems are
    /// excluded, because publishing needs a working store.
    pub const fn is_published(self) -> bool {
        !matches!(self, Code::StoreUnavailable | Code::StoreLostEntries | Code::NotSynced)
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REFERENCE: &str = include_str!("../../../docs/reference/conditions.md");
    const SECTIONS: [(&str, Severity); 5] = [
        ("The node is not ready", Severity::NotReady),
        ("The node is ready, but not healthy", Severity::Unhealthy),
        ("The node is degraded", Severity::Degraded),
        ("Nodes without a path", Severity::Degraded),
        ("Warnings", Severity::Warning),
    ];

    /// Returns the differences between the table of codes and the Markdown text `page`.
    fn differences(page: &str) -> Vec<String> {
        let mut missing: Vec<_> = Code::ALL.iter().map(|code| (code.as_str(), code.severity())).collect();
        let mut found = Vec::new();
        for section in page.split("## ") {
            let Some((_, severity)) = SECTIONS.iter().find(|(title, _)| section.starts_with(title)) else {
                continue;
            };
            for (code, _) in section.lines().filter_map(|line| line.strip_prefix("| `")?.split_once('`')) {
                match missing.iter().position(|row| *row == (code, *severity)) {
                    Some(index) => drop(missing.remove(index)),
                    None => found.push(format!("remove {code} from {severity:?}")),
                }
            }
        }
        found.extend(missing.iter().map(|(code, severity)| format!("add {code} to {severity:?}")));
        found
    }

    #[test]
    fn reference_lists_each_code_once_under_its_severity() {
        assert_eq!(differences(REFERENCE), [""; 0]);
    }

    #[test]
    fn missing_repeated_unknown_and_misplaced_rows_are_reported() {
        let page = REFERENCE.replace("| `NoUplink`", "| `Old`").replace("| `NoKeys`", "| `NoRelay`");
        assert_eq!(
            differences(&page.replace("| `RangeFull`", "| `Isolated`")),
            [
                "remove Old from NotReady",
                "remove Isolated from Warning",
                "remove NoRelay from Degraded",
                "add NoUplink to NotReady",
                "add NoKeys to Degraded",
                "add RangeFull to Warning",
            ]
        );
    }
}

//! Checks that the generators produce every kind of update. A new kind does not compile until it is listed here.

use std::collections::BTreeSet;

use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::TestRunner;
use tartan_decide::{ServiceUpdate, Update};

use crate::generators::update_sequence;

macro_rules! classify {
    (generated: $($plain:ident),*; services: $($service:ident),*; exempt: $($exempt:ident),*;) => {
        const GENERATED: &[&str] = &[$(stringify!($plain),)* $(stringify!($service)),*];

        fn kind(update: &Update) -> &'static str {
            match update {
                $(Update::$plain { .. } => stringify!($plain),)*
                $(Update::Services(ServiceUpdate::$service { .. }) => stringify!($service),)*
                $(Update::$exempt { .. } => stringify!($exempt),)*
            }
        }
    };
}

classify! {
    generated:
        MarksAddresses, InSync, GossipsAt, StoreServers, StoreIsOpen, ServiceRanges, ClusterResolvers, UnmigratedNode,
        CalicoBlock, Resolvers, OwnLabels, Uplink, Nat, RouterLinks, Host, Sleeve, WireGuard, Unreachable, PodCidrs,
        Node, PathState, PeerEncryption, Network, Object, Policy, PolicyObject,
        ServiceBackends, MeshRoute, Authorizer, ReportsOwnPods, ServesNames, Namespace, Pod, ServiceAccount, RunningPod,
        Endpoint, Endpoints, Block, ClaimLost, Returning, Returned, NotReturned, RestoredBlock, LeftCluster,
        CooldownEnded, Waiting, Reserving, StoresLoans, LendsAddresses, Lend, LoanEnded, Borrowed, Attach,
        Added, Described, Unhealthy, Role, HostPorts, MovedIntoContainer, Detach, InterfaceDown;
    services:
        Settings, Service, Slice, Listed, BusyPorts, SilentPeers, Draining, Loaded, OtherProxy, Uncontested;
    exempt:
        // Only a starting agent applies these. `restart_from_journal_gives_same_decisions` derives them from records.
        LastUplink, Bridge, Epoch, RestoredRelease, RestoredEndpoint,
        // No decision depends on them.
        Lookups, PreviousAddresses,
        // The properties in `gateways` generate it.
        Gateways;
}

#[test]
fn every_update_that_affects_decisions_is_generated() {
    let mut runner = TestRunner::deterministic();
    let sequences = update_sequence(60);
    let mut seen = BTreeSet::new();
    for _ in 0..300 {
        seen.extend(sequences.new_tree(&mut runner).unwrap().current().iter().map(kind));
    }
    assert_eq!(seen, GENERATED.iter().copied().collect());
}

//! Tests that the policy table allows and denies real traffic between pods.

use tartan_dataplane::policy::Direction::{Egress, Ingress};
use tartan_dataplane::policy::{AddressSetId, PeerLookup, PeerSet, PeerTier, PolicyRow, StageVerdict};
use tartan_dataplane::{Row, Step};

use super::fixtures::{
    CLIENT, Flow, OTHER, SERVER, Topology, addresses, binding, create_all, identity, is_denied, local_pod,
    member, nft, passes, peer_set, policy_table, uniform_peers,
};
use crate::common::{apply_ok, change, remove};

/// The server accepts one client on one port, and nothing from the other client.
#[test]
fn ingress_allows_only_listed_clients_and_ports() {
    let net = Topology::new();
    let mut kernel = net.router.kernel();
    for (client, server) in CLIENT.iter().zip(SERVER) {
        [8080, 8081].iter().for_each(|port| net.serve(server, *port));
        assert!(passes(&net, client, server, 8080), "before");
    }
    let mut rows = vec![
        policy_table(0),
        peer_set(1, Ingress, &[]),
        peer_set(2, Ingress, &[]),
        identity(3, Ingress, &[(8080, 8080, 1)], 2),
    ];
    rows.extend(CLIENT.map(|client| member(1, client)));
    rows.extend(SERVER.map(|server| binding(Ingress, server, 3)));
    rows.extend(SERVER.map(local_pod));
    apply_ok(&mut kernel, &create_all(&rows));
    for family in 0..2 {
        let (client, other, server) = (CLIENT[family], OTHER[family], SERVER[family]);
        assert!(passes(&net, client, server, 8080));
        assert!(is_denied(&net, client, server, 8081), "another port");
        assert!(is_denied(&net, other, server, 8080), "another client");
    }
    let (listed, text) = nft(&net.router, &["list", "chain", "inet", "tartan-policy", "deny_ingress"]);
    assert!(listed && text.contains("counter packets 4 "), "{text}");
}

/// The client may connect only to one port of the server. Replies are always allowed.
#[test]
fn egress_allows_only_listed_servers_and_ports() {
    let net = Topology::new();
    let mut kernel = net.router.kernel();
    for server in SERVER {
        [8080, 8081].iter().for_each(|port| net.serve(server, *port));
    }
    let mut rows = vec![
        policy_table(0),
        peer_set(1, Egress, &[("10.2.0.0", "10.2.0.255"), ("fd00:2::", "fd00:2::ffff")]),
        peer_set(2, Egress, &[]),
        identity(3, Egress, &[(8080, 8080, 1)], 2),
        // The client's ingress policy denies everything, which must not affect replies.
        identity(4, Ingress, &[], 5),
        peer_set(5, Ingress, &[]),
    ];
    rows.sort_by_key(|row| row.key());
    for client in CLIENT {
        rows.extend([binding(Egress, client, 3), binding(Ingress, client, 4), local_pod(client)]);
    }
    apply_ok(&mut kernel, &create_all(&rows));
    for family in 0..2 {
        let (client, other, server) = (CLIENT[family], OTHER[family], SERVER[family]);
        assert!(passes(&net, client, server, 8080));
        assert!(is_denied(&net, client, server, 8081), "another port");
        assert!(passes(&net, other, server, 8081), "no policy applies to {other}");
    }
}

/// One transaction revokes a client's access and cuts its established flow. Another client's flow continues.
#[test]
fn revoking_access_cuts_established_flow() {
    let net = Topology::new();
    let mut kernel = net.router.kernel();
    for family in 0..2 {
        let (client, other, server) = (CLIENT[family], OTHER[family], SERVER[family]);
        net.serve(server, 8080);
        let rows = [
            policy_table(0),
            peer_set(1, Ingress, &[]),
            member(1, client),
            member(1, other),
            identity(3, Ingress, &[], 1),
            binding(Ingress, server, 3),
            local_pod(server),
        ];
        apply_ok(&mut kernel, &create_all(&rows));
        let (mut stays, mut ends) =
            (Flow::new(&net, client, server, 8080), Flow::new(&net, other, server, 8080));
        assert!(stays.passes(), "{client}");
        assert!(ends.passes(), "{other}");
        apply_ok(&mut kernel, &[change(&policy_table(0), &policy_table(1)), remove(member(1, other))]);
        assert!(stays.passes() && ends.is_cut());
        // Until the epoch advances, an established connection is not re-evaluated.
        apply_ok(&mut kernel, &[remove(member(1, client))]);
        assert!(stays.passes());
        apply_ok(&mut kernel, &[change(&policy_table(1), &policy_table(2))]);
        assert!(stays.is_cut());
        apply_ok(&mut kernel, &create_all(&[member(1, client)]));
        assert!(stays.passes());
        apply_ok(&mut kernel, &[remove(policy_table(2))]);
        assert!(ends.passes(), "all traffic passes without the table");
    }
}

/// Policies match the server's address and port after DNAT, not those of the Service.
#[test]
fn dnat_flow_is_evaluated_by_its_backend() {
    let net = Topology::new();
    let mut kernel = net.router.kernel();
    let rules = [
        "add table ip nat",
        "add chain ip nat pre { type nat hook prerouting priority -100; }",
        "add rule ip nat pre ip daddr 10.9.9.9 udp dport 53 dnat to 10.2.0.2:8080",
        "add table ip6 nat",
        "add chain ip6 nat pre { type nat hook prerouting priority -100; }",
        "add rule ip6 nat pre ip6 daddr fd00:9::9 udp dport 53 dnat to [fd00:2::2]:8080",
    ];
    for rule in rules {
        let (done, text) = nft(&net.router, &rule.split(' ').collect::<Vec<_>>());
        assert!(done, "{rule}: {text}");
    }
    for ((client, server), service) in CLIENT.iter().zip(SERVER).zip(["10.9.9.9", "fd00:9::9"]) {
        net.serve(server, 8080);
        for (port, by, expected) in [(8080, server, true), (53, server, false), (8080, service, false)] {
            let rows = [
                policy_table(0),
                peer_set(1, Egress, &[]),
                peer_set(2, Egress, &[]),
                member(1, by),
                identity(3, Egress, &[(port, port, 1)], 2),
                binding(Egress, client, 3),
                local_pod(client),
            ];
            apply_ok(&mut kernel, &create_all(&rows));
            let has_expected_verdict = || match expected {
                true => passes(&net, client, service, 53),
                false => is_denied(&net, client, service, 53),
            };
            assert!(has_expected_verdict(), "{port} {by}");
            // The server's ingress policy sees the client's real address.
            let rows = [
                peer_set(4, Ingress, &[]),
                member(4, client),
                identity(5, Ingress, &[(8080, 8080, 4)], 4),
                binding(Ingress, server, 5),
            ];
            apply_ok(&mut kernel, &create_all(&rows));
            assert!(has_expected_verdict(), "{port} {by}");
            apply_ok(&mut kernel, &[Step::Remove { row: policy_table(0) }]);
        }
    }
}

#[test]
fn untracked_packets_of_isolated_pods_are_dropped() {
    let net = Topology::new();
    let mut kernel = net.router.kernel();
    let rules = [
        "add table inet raw",
        "add chain inet raw pre { type filter hook prerouting priority -300; }",
        "add rule inet raw pre udp dport 7 notrack",
        "add rule inet raw pre udp sport 7 notrack",
    ];
    for rule in rules {
        let (done, text) = nft(&net.router, &rule.split(' ').collect::<Vec<_>>());
        assert!(done, "{rule}: {text}");
    }
    apply_ok(&mut kernel, &create_all(&[policy_table(0)]));
    for family in 0..2 {
        let (client, other, server) = (CLIENT[family], OTHER[family], SERVER[family]);
        assert!(passes(&net, client, server, 7), "no policy applies yet");
        apply_ok(&mut kernel, &create_all(&[local_pod(client)]));
        assert!(is_denied(&net, client, server, 7));
        assert!(passes(&net, other, server, 7));
        apply_ok(&mut kernel, &[remove(local_pod(client)), Step::Create { row: local_pod(server) }]);
        assert!(is_denied(&net, client, server, 7));
    }
}

/// A pod can connect to itself through a DNATed address, even if its policies deny everything.
#[test]
fn hairpin_connection_is_allowed() {
    let net = Topology::new();
    let mut kernel = net.router.kernel();
    let rules = [
        "add table ip nat",
        "add chain ip nat pre { type nat hook prerouting priority -100; }",
        "add rule ip nat pre ip daddr 10.9.9.9 dnat to 10.2.0.2",
    ];
    for rule in rules {
        let (done, text) = nft(&net.router, &rule.split(' ').collect::<Vec<_>>());
        assert!(done, "{rule}: {text}");
    }
    // The hairpinned packets arrive with the server's own address as their source.
    net.accept_local_sources(&net.server);
    let mut rows = vec![
        policy_table(0),
        peer_set(1, Ingress, &[]),
        peer_set(2, Egress, &[]),
        identity(3, Ingress, &[], 1),
        identity(4, Egress, &[], 2),
        binding(Ingress, SERVER[0], 3),
        binding(Egress, SERVER[0], 4),
    ];
    apply_ok(&mut kernel, &create_all(&rows));
    let mut flow = Flow::of(&net.server, SERVER[0], "10.9.9.9", 7);
    assert!(flow.is_cut());
    rows = vec![local_pod(SERVER[0])];
    apply_ok(&mut kernel, &create_all(&rows));
    assert!(flow.passes());
    assert!(is_denied(&net, CLIENT[0], SERVER[0], 7));
}

/// Uses more tiers than the kernel's maximum chain depth. Every tier passes `CLIENT` on to the next, until the last one
/// decides. The first tier allows `OTHER`.
#[test]
fn tiers_are_not_limited_by_chain_depth() {
    let net = Topology::new();
    let mut kernel = net.router.kernel();
    let (allow, deny) = (Some(StageVerdict::Allow), Some(StageVerdict::Deny));
    let set = |id, [v4, v6]: [&str; 2]| addresses(id, &[(v4, v4), (v6, v6)]);
    let peer_set = |last| {
        let [first, second] = [1, 2].map(|id| PeerLookup::Addresses(AddressSetId(id)));
        let steps = vec![(first, None), (second, allow)];
        let mut tiers = vec![PeerTier { steps, end: deny }; 40];
        tiers.push(PeerTier { steps: vec![(first, last)], end: deny });
        Row::Policy(PolicyRow::PeerSet(PeerSet { tiers, ..uniform_peers(3, Ingress, StageVerdict::Deny) }))
    };
    let mut rows =
        vec![policy_table(0), set(1, CLIENT), set(2, OTHER), peer_set(allow), identity(4, Ingress, &[], 3)];
    rows.extend(SERVER.map(|server| binding(Ingress, server, 4)));
    apply_ok(&mut kernel, &create_all(&rows));
    for (client, server) in [CLIENT, OTHER].into_iter().flat_map(|both| both.into_iter().zip(SERVER)) {
        assert!(passes(&net, client, server, 7), "{client}");
    }
    apply_ok(
        &mut kernel,
        &[change(&policy_table(0), &policy_table(1)), change(&peer_set(allow), &peer_set(deny))],
    );
    for family in 0..2 {
        assert!(is_denied(&net, CLIENT[family], SERVER[family], 7));
        assert!(passes(&net, OTHER[family], SERVER[family], 7));
    }
}

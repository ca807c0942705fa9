use tartan_api::flows::Description;
use tartan_dataplane::TrackedConnection;
use tartan_dataplane::policy::Epoch;

use super::*;
use crate::fixtures::{SECOND, connection, denial, description, everything, report};
use crate::{FlowStore, merge_sums};

#[test]
fn a_connection_through_a_service_appears_once_although_clocks_differ() {
    let (seen, service) = (connection(40_000, 8080, 100 * SECOND), "10.96.0.1:80".parse().unwrap());
    let at_client = TrackedConnection { original: [seen.original[0], service], ..seen };
    let at_server = connection(40_000, 8080, 97 * SECOND);
    let reports = [("n2", at_server), ("n1", at_client)]
        .map(|(node, it)| report(node, &[(it, description("a", "web"))]));
    let [flow] = <[Flow<'_>; 1]>::try_from(merge_records(&reports)).unwrap();
    assert_eq!(
        (flow.target, flow.destination.address, flow.start),
        (service, seen.original[1], Some(100_000))
    );
    let [edge] = <[_; 1]>::try_from(merge_sums(&reports)).unwrap();
    assert_eq!((edge.totals.connections, edge.totals.bytes_sent), (1, 100));
    assert_eq!(merge_sums(&reports[..1])[0].totals.connections, 1, "the server's node alone");
}

#[test]
fn a_reused_port_makes_two_connections() {
    let both = [1, 3].map(|second| (connection(40_000, 80, second * SECOND), description("a", "web")));
    let reports = ["n1", "n2"].map(|node| report(node, &both));
    assert_eq!(merge_records(&reports).iter().map(|flow| flow.sightings.len()).collect::<Vec<_>>(), [2, 2]);
}

#[test]
fn a_masqueraded_connection_shows_the_real_client() {
    let seen = connection(40_000, 80, SECOND);
    let [outside, node] = ["192.0.2.7:50000", "198.18.0.1:61000"].map(|text| text.parse().unwrap());
    let ends = [node, seen.original[1]];
    let first = TrackedConnection {
        original: [outside, "198.18.0.1:30080".parse().unwrap()],
        translated: ends,
        ..seen
    };
    let from = |kind, node: Option<&str>| {
        let mut description = description("a", "web");
        description.parties[0] = Party { kind, node: node.map(Into::into), ..Party::default() };
        description
    };
    let reports = [
        report(
            "n2",
            &[(
                TrackedConnection { original: ends, translated: ends, ..seen },
                from(PartyKind::Node, Some("n1")),
            )],
        ),
        report("n1", &[(first, from(PartyKind::Outside, None))]),
    ];
    assert_eq!(merge_records(&reports).iter().map(|flow| flow.source.address).collect::<Vec<_>>(), [outside]);
}

#[test]
fn the_node_of_a_pod_decides_who_had_its_address() {
    let seen = connection(40_000, 80, SECOND);
    let reports = [
        report("n1", &[(seen, description("a", "old"))]),
        report("n2", &[(seen, description("stale", "new"))]),
    ];
    let [flow] = <[Flow<'_>; 1]>::try_from(merge_records(&reports)).unwrap();
    assert_eq!(
        [flow.source, flow.destination].map(|end| end.party.pod.as_deref()),
        [Some("a-1"), Some("new-1")]
    );
}

#[test]
fn a_cut_connection_is_denied_and_keeps_its_bytes() {
    let open = TrackedConnection { end_us: None, ..connection(40_000, 80, SECOND) };
    let mut store = FlowStore::new("n1".into(), 0);
    store.describe(crate::key_of(&open), Some::<Description>(description("a", "web")), [0, SECOND]);
    store.deny(6, open.original, [60, 0], denial("a", "web"), Epoch::of(0), 500 * SECOND);
    let reports = [store.snapshot(everything(), vec![open], 501 * SECOND).report()];
    let [flow] = <[Flow<'_>; 1]>::try_from(merge_records(&reports)).unwrap();
    assert_eq!(
        (flow.decision.verdict, flow.bytes, flow.end),
        (Verdict::Deny, Some([100, 200]), Some(500_000))
    );
}

#[test]
fn a_connection_that_passes_after_a_denied_attempt_is_allowed() {
    let open = |second| TrackedConnection { end_us: None, ..connection(40_000, 80, second * SECOND) };
    let reports = [("n1", 1), ("n2", 2)].map(|(node, second)| {
        let mut store = FlowStore::new(node.into(), 0);
        // The client's node predicts a denial, and the server never replies.
        let tracked = TrackedConnection { is_answered: false, ..open(second) };
        store.describe(crate::key_of(&tracked), Some(denial("a", "web")), [0, 2 * SECOND]);
        if node == "n2" {
            store.deny(6, tracked.original, [60, 0], denial("a", "web"), Epoch::of(0), SECOND);
        }
        store.snapshot(everything(), vec![tracked], 5 * SECOND).report()
    });
    let found: Vec<_> =
        merge_records(&reports).iter().map(|flow| (flow.decision.verdict, flow.end)).collect();
    assert_eq!(found, [(Verdict::Allow, None), (Verdict::Deny, Some(1000))]);
}

#[test]
fn a_connection_through_a_third_node_appears_once() {
    let seen = connection(40_000, 80, SECOND);
    let to_node_port = [seen.original[0], "198.18.0.3:30080".parse().unwrap()];
    let to_server = ["198.18.0.3:61000".parse().unwrap(), seen.original[1]];
    let hops = [
        ("n2", to_server, to_server, Some(0)),
        ("n3", to_node_port, to_server, None),
        ("n1", to_node_port, to_node_port, Some(1)),
    ];
    let reports = hops.map(|(node, original, translated, forwarder)| {
        let mut description = description("a", "web");
        if let Some(end) = forwarder {
            description.parties[end] =
                Party { kind: PartyKind::Node, node: Some("n3".into()), ..Party::default() };
        }
        report(node, &[(TrackedConnection { original, translated, ..seen }, description)])
    });
    let [flow] = <[Flow<'_>; 1]>::try_from(merge_records(&reports)).unwrap();
    assert_eq!([flow.source.address, flow.destination.address], seen.original);
}

#[test]
fn a_node_that_forwards_one_direction_does_not_decide_the_bytes() {
    let whole = connection(40_000, 80, 2 * SECOND);
    let half =
        TrackedConnection { is_answered: false, bytes: Some([60, 0]), ..connection(40_000, 80, SECOND) };
    let mut from_outside = description("a", "web");
    from_outside.parties[0] = Party::default();
    let reports =
        [("n1", half), ("n2", whole)].map(|(node, seen)| report(node, &[(seen, from_outside.clone())]));
    let [flow] = <[Flow<'_>; 1]>::try_from(merge_records(&reports)).unwrap();
    assert_eq!((flow.bytes, flow.end), (whole.bytes, Some(3000)));
    assert_eq!(merge_sums(&reports).iter().map(|edge| edge.totals.connections).collect::<Vec<_>>(), [1]);
}

#[test]
fn a_pod_that_only_its_own_node_knows_has_one_edge() {
    for (end, [own, other]) in [(0, ["n1", "n2"]), (1, ["n2", "n1"])] {
        let (seen, mut unknown) = (connection(40_000, 80, SECOND), description("a", "web"));
        unknown.parties[end] =
            Party { kind: PartyKind::UnknownPod, node: Some(own.into()), ..Party::default() };
        let reports = [report(other, &[(seen, unknown)]), report(own, &[(seen, description("a", "web"))])];
        let [edge] = <[_; 1]>::try_from(merge_sums(&reports)).unwrap();
        assert_eq!([edge.source.kind, edge.destination.kind], [PartyKind::Pod; 2]);
        assert_eq!(merge_sums(&reports[..1]).len(), 1, "without its own node");
    }
}

use tartan_api::flows::{Outcome, PartyKind};

use super::*;
use crate::fixtures::{SECOND, connection, denial, description, everything};
use crate::{merge_records, merge_sums};

fn store() -> FlowStore {
    FlowStore::new("n1".into(), 0)
}

fn clients(report: &FlowReport) -> Vec<Option<String>> {
    merge_records([report]).iter().map(|flow| flow.source.party.pod.clone()).collect()
}

#[test]
fn a_connection_keeps_the_pods_that_it_began_with() {
    let mut store = store();
    let [old, new] = [1, 3].map(|second| connection(40_000, 80, second * SECOND));
    store.describe(key_of(&old), Some(description("old", "web")), [0, 2 * SECOND]);
    store.invalidate();
    assert!(!store.begin(&key_of(&new), 4 * SECOND));
    store.describe(key_of(&new), Some(description("new", "web")), [2 * SECOND, 4 * SECOND]);
    store.finish(old, |_| panic!("it has a description"));
    let report = store.snapshot(everything(), vec![new], 5 * SECOND).report();
    assert_eq!(clients(&report), [Some("old-1".into()), Some("new-1".into())]);
}

#[test]
fn a_missed_start_is_not_attributed_to_a_younger_pod() {
    let mut store = store();
    store.finish(connection(40_000, 80, SECOND), |_| {
        Some(Description { since: [2000, 0], ..description("new", "web") })
    });
    let report = store.snapshot(everything(), Vec::new(), 5 * SECOND).report();
    assert_eq!(clients(&report), [None]);
    assert_eq!(report.parties[report.sums[0].parties[0]].kind, PartyKind::UnknownPod);
}

#[test]
fn a_connection_that_ends_during_a_query_appears_once() {
    let (mut store, ended) = (store(), connection(40_000, 80, SECOND));
    store.describe(key_of(&ended), Some(description("a", "web")), [0, SECOND]);
    store.finish(ended, |_| None);
    let report =
        store.snapshot(everything(), vec![TrackedConnection { end_us: None, ..ended }], 5 * SECOND).report();
    assert_eq!(report.records.iter().map(|record| record.end).collect::<Vec<_>>(), [Some(2000)]);
    assert_eq!(report.sums[0].totals.connections, 1);
}

#[test]
fn old_connections_become_sums_and_do_not_displace_denials() {
    let mut store = store();
    let ends = connection(39_999, 22, 0).original;
    store.deny(6, ends, [60, 0], denial("a", "web"), Epoch::of(0), SECOND);
    // After a change of the policies, a packet of the same connection can seem to be a reply.
    let mut swapped = denial("a", "web");
    swapped.parties.reverse();
    swapped.since.reverse();
    store.deny(6, [ends[1], ends[0]], [0, 60], swapped, Epoch::of(1), 2 * SECOND);
    let count = MAX_FINISHED as u64 + 1000;
    store.describe(key_of(&connection(0, 80, 0)), Some(description("a", "web")), [0, count * SECOND]);
    (0..count).for_each(|number| store.finish(connection(40_000, 80, number * SECOND), |_| None));
    let report = store.snapshot(everything(), Vec::new(), count * SECOND).report();
    assert_eq!(report.records.len(), MAX_FINISHED + 1);
    assert_eq!((report.coverage.records_since, report.coverage.sums_since), (1_000_000, 0));
    assert_eq!((report.records[0].is_denial, report.records[0].bytes), (true, Some([120, 0])));
    let allowed = report.sums.iter().find(|sum| sum.latest.server.port() == 80).unwrap().totals;
    assert_eq!((allowed.connections, allowed.bytes_received), (count, 200 * count));
}

#[test]
fn a_denied_port_scan_stays_bounded_and_is_reported() {
    let mut store = store();
    for port in 1..=30_000 {
        store.deny(
            6,
            connection(40_000, port, 0).original,
            [60, 0],
            denial("a", "web"),
            Epoch::of(0),
            u64::from(port) * SECOND,
        );
    }
    assert_eq!((store.denied.entries.len(), store.denied_index.len()), (MAX_DENIED, MAX_DENIED));
    let report = store.snapshot(everything(), Vec::new(), 30_000 * SECOND).report();
    assert!(report.sums.len() <= 8192 && report.coverage.gaps.len() == 1, "{:?}", report.coverage);
}

#[test]
fn an_answered_connection_is_never_reported_as_denied() {
    for (is_answered, expected) in [(true, Verdict::Allow), (false, Verdict::Deny)] {
        let mut store = store();
        store.finish(TrackedConnection { is_answered, ..connection(40_000, 80, 0) }, |_| {
            Some(denial("a", "web"))
        });
        let report = store.snapshot(everything(), Vec::new(), SECOND).report();
        assert_eq!(report.decisions[report.records[0].decision].verdict, expected);
    }
}

#[test]
fn queries_select_by_period_names_port_and_limit() {
    let mut store = store();
    store.finish(connection(40_000, 53, SECOND), |_| Some(description("a", "dns")));
    store.finish(connection(40_001, 80, 10 * SECOND), |_| Some(description("b", "web")));
    let some = |text: &str| Some(text.to_owned());
    for (query, expected) in [
        (FlowQuery { period_ms: Some(5000), ..everything() }, vec![80]),
        (FlowQuery { pod: some("dns-1"), ..everything() }, vec![53]),
        (FlowQuery { pod: some("dns-1"), namespace: some("other"), ..everything() }, vec![]),
        (FlowQuery { namespace: some("shop"), ..everything() }, vec![53, 80]),
        (FlowQuery { text: some("shop/we"), ..everything() }, vec![80]),
        (FlowQuery { port: Some(53), ..everything() }, vec![53]),
        (FlowQuery { without_dns: true, ..everything() }, vec![80]),
        (FlowQuery { denied: true, ..everything() }, vec![]),
        (FlowQuery { limit: 1, ..everything() }, vec![80]),
    ] {
        let report = store.snapshot(query.clone(), Vec::new(), 12 * SECOND).report();
        let ports: Vec<u16> = report.records.iter().map(|record| record.original.server.port()).collect();
        assert_eq!((ports, report.coverage.omitted), (expected, u64::from(query.limit == 1)), "{query:?}");
    }
}

#[test]
fn a_port_scan_does_not_displace_the_sums_of_real_traffic() {
    let mut store = store();
    store.finish(connection(40_000, 80, SECOND), |_| Some(description("a", "web")));
    let probe =
        |port| TrackedConnection { is_answered: false, end_us: None, ..connection(port, port, 9 * SECOND) };
    let probes: Vec<TrackedConnection> = (1000..11_000).map(probe).collect();
    probes.iter().for_each(|it| store.describe(key_of(it), Some(description("b", "web")), [0, 9 * SECOND]));
    let report = store.snapshot(everything(), probes, 10 * SECOND).report();
    assert!(report.sums.len() > 6000 && report.sums.iter().any(|sum| sum.latest.server.port() == 80));
    assert_eq!((report.coverage.sums_since, report.coverage.gaps.len()), (0, 1));
}

#[test]
fn a_pod_that_is_older_than_the_log_gets_only_connections_that_were_in_use_since() {
    for (protocol, end, expected) in
        [(6, 99, None), (6, 101, Some("a-1")), (17, 200, None), (17, 400, Some("a-1"))]
    {
        let mut store = FlowStore::new("n1".into(), 100 * SECOND);
        let older =
            TrackedConnection { protocol, end_us: Some(end * SECOND), ..connection(40_000, 80, SECOND) };
        store.finish(older, |_| Some(description("a", "web")));
        let report = store.snapshot(everything(), Vec::new(), 500 * SECOND).report();
        assert_eq!(clients(&report), [expected.map(String::from)], "{protocol} until {end}");
    }
}

#[test]
fn outcomes_distinguish_working_refused_and_unanswered_connections() {
    let works = connection(40_000, 80, SECOND);
    let silent = TrackedConnection {
        is_answered: false,
        is_assured: false,
        bytes: Some([60, 0]),
        end_us: None,
        ..works
    };
    let refused = TrackedConnection { bytes: Some([60, 40]), end_us: Some(SECOND), ..silent };
    for (tracked, now, expected) in [
        (works, 9, Some(Outcome::Established)),
        (refused, 9, Some(Outcome::Refused)),
        (silent, 2, None),
        (silent, 4, Some(Outcome::Unanswered)),
        (TrackedConnection { is_answered: true, ..silent }, 9, None),
    ] {
        let mut store = store();
        store.describe(key_of(&tracked), Some(description("a", "web")), [0, SECOND]);
        let reports = [store.snapshot(everything(), vec![tracked], now * SECOND).report()];
        assert_eq!(merge_records(&reports)[0].outcome, expected);
        assert_eq!(merge_sums(&reports)[0].is_failing(), expected.is_some_and(Outcome::is_failure));
    }
}

#[test]
fn restored_sums_count_each_connection_once() {
    let (mut old, closed) = (store(), connection(40_000, 80, SECOND));
    let open = TrackedConnection { end_us: None, ..connection(40_001, 80, SECOND) };
    old.finish(connection(40_002, 5432, SECOND), |_| Some(description("job", "db")));
    old.describe(key_of(&open), Some(description("a", "web")), [0, SECOND]);
    let saved = old.snapshot(everything(), vec![closed, open], 10 * SECOND).report();
    let mut new = FlowStore::new("n1".into(), 200 * SECOND);
    new.restore(&saved);
    let later = [
        closed,
        TrackedConnection { end_us: Some(300 * SECOND), ..open },
        connection(40_003, 80, 250 * SECOND),
    ];
    later.into_iter().for_each(|it| new.finish(it, |_| Some(description("a", "web"))));
    let reports = [new.snapshot(everything(), Vec::new(), 400 * SECOND).report()];
    let totals: Vec<_> =
        merge_sums(&reports).iter().map(|it| (it.totals.connections, it.totals.last)).collect();
    assert_eq!(totals, [(3, 300_000), (1, 2000)]);
    assert_eq!(
        (reports[0].coverage.sums_since, &reports[0].coverage.interruptions[..]),
        (0, &[[10_000, 200_000]][..])
    );
}

#[test]
fn an_edge_is_incidental_until_an_application_uses_it() {
    let probe = connection(40_000, 80, SECOND);
    let mut stores = ["n1", "n2"].map(|node| FlowStore::new(node.into(), 0));
    stores[0].set_origin(6, probe.original, ConnectionOrigin::Probe, SECOND);
    for (seen, expected) in [(probe, true), (connection(40_000, 80, 60 * SECOND), false)] {
        stores.iter_mut().for_each(|store| store.finish(seen, |_| Some(description("a", "web"))));
        let reports = stores.each_ref().map(|it| it.snapshot(everything(), Vec::new(), 99 * SECOND).report());
        assert_eq!(merge_sums(&reports)[0].is_incidental, expected);
    }
}

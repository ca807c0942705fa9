//! A feature defines its table with the types of `tartan-dataplane` alone. This crate knows nothing about it, and still
//! loads and repairs it.

use std::net::{IpAddr, UdpSocket};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use tartan_dataplane::nftables::KeyType::{Address, Port};
use tartan_dataplane::nftables::{
    ByFamily, Chain, Data, Field, Hook, Set, Statement, Table, TableId, is_family,
};
use tartan_dataplane::{KernelState, Parts, Row, Rows, Ruleset, by_family, diff};
use tartan_kernel::{Kernel, netns};
use tartan_model::Family;

use crate::common::{Scratch, apply_ok, run_in_netns};

const TABLE: TableId = TableId::inet("tartan.example");
static EXEMPT: Set = Set::new("exempt", &[Port]);
static BACKENDS: ByFamily = by_family!("backends", |name, F| {
    Set::new(name, &[Address(F), Port]).with(Data::Values(&[Address(F), Port]))
});

/// Returns the rows that forward ports 80 and 81 of 127.0.0.9 to a port of 127.0.0.1, but exempt port 81.
fn feature(backend: u16) -> Vec<Row> {
    let redirect = |f: Family| {
        let to_backend = Statement::Redirect(
            f,
            BACKENDS[f].name.clone(),
            vec![Field::Destination(f), Field::DestinationPort],
        );
        vec![is_family(f), EXEMPT.lacks([Field::DestinationPort]), to_backend]
    };
    let chains = vec![Chain::nat("output", Hook::Output, -100, Family::ALL.map(redirect).into())];
    let table = Table { id: TABLE, sets: BACKENDS.0.iter().chain([&EXEMPT]).collect(), chains };
    let forward = |port: u16| {
        BACKENDS.element(TABLE, (IpAddr::from([127, 0, 0, 9]), port, IpAddr::from([127, 0, 0, 1]), backend))
    };
    let ruleset = Ruleset { features: vec![table], ..Ruleset::of(Parts::default()) };
    vec![Row::Ruleset(ruleset), forward(80), forward(81), EXEMPT.element(TABLE, (81_u16,))]
}

/// Applies the difference until there is none, and returns the number of rounds that this took.
#[track_caller]
fn reconcile(kernel: &mut Kernel, rows: &[Row]) -> usize {
    let desired: Rows = rows.iter().cloned().collect();
    let is_done = |_: &usize| {
        let observed = KernelState {
            rows: kernel.read_ruleset().unwrap().into_iter().collect(),
            ..KernelState::default()
        };
        let steps = diff(&desired, &observed);
        apply_ok(kernel, &steps);
        steps.is_empty()
    };
    (0..4).find(is_done).expect("the kernel does not converge")
}

/// Returns whether datagrams to ports 80 and 81 of the virtual address reach a port of 127.0.0.1.
fn reaches(scratch: &Scratch, backend: u16) -> [bool; 2] {
    // A datagram from a port that was used before would follow the earlier one's conntrack entry.
    static NEXT_SOURCE_PORT: AtomicU16 = AtomicU16::new(20_000);
    let test = move || {
        let server = UdpSocket::bind(("127.0.0.1", backend)).unwrap();
        server.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        [80, 81].map(|port| {
            let source = NEXT_SOURCE_PORT.fetch_add(1, Ordering::Relaxed);
            UdpSocket::bind(("127.0.0.1", source)).unwrap().send_to(b"x", ("127.0.0.9", port)).unwrap();
            server.recv(&mut [0]).is_ok()
        })
    };
    netns::run_in(scratch.fd(), test).unwrap()
}

fn loaded() -> (Scratch, Kernel) {
    let scratch = Scratch::new();
    run_in_netns(&scratch, &["ip", "link", "set", "lo", "up"]);
    let mut kernel = scratch.kernel();
    kernel.disable_table_ownership();
    assert_eq!(reconcile(&mut kernel, &feature(8080)), 1);
    assert_eq!(reaches(&scratch, 8080), [true, false]);
    (scratch, kernel)
}

#[test]
fn table_is_loaded_and_repaired() {
    let (scratch, mut kernel) = loaded();
    for damage in [
        "flush chain inet tartan.example output",
        "flush map inet tartan.example backends_ipv4",
        "delete element inet tartan.example exempt { 81 }",
        "add element inet tartan.example exempt { 80 }",
        "insert rule inet tartan.example output accept",
        "add chain inet tartan.example other { type filter hook input priority 0; policy drop; }",
        "delete table inet tartan.example",
    ] {
        kernel.poll_events();
        run_in_netns(&scratch, &["nft", damage]);
        let events = kernel.poll_events();
        assert!(events.ruleset_stale || !events.rows.is_empty(), "no notification: {damage}");
        assert_ne!(reaches(&scratch, 8080), [true, false], "no effect: {damage}");
        assert_ne!(reconcile(&mut kernel, &feature(8080)), 0, "not detected: {damage}");
        assert_eq!(reaches(&scratch, 8080), [true, false], "not repaired: {damage}");
    }
}

#[test]
fn table_outlives_a_restart_until_the_next_agent_knows_that_it_is_not_needed() {
    let (scratch, kernel) = loaded();
    drop(kernel);
    let mut next = scratch.kernel();
    reconcile(&mut next, &[Row::Ruleset(Ruleset { intact: true, ..Ruleset::default() })]);
    assert_eq!(reaches(&scratch, 8080), [true, false]);
    // The map already has another value for these keys.
    reconcile(&mut next, &feature(9090));
    assert_eq!(reaches(&scratch, 9090), [true, false]);
    reconcile(&mut next, &[Row::Ruleset(Ruleset::of(Parts::default()))]);
    assert!(!run_in_netns(&scratch, &["nft", "list", "tables"]).contains(TABLE.name));
}

#[test]
fn an_unknown_set_in_another_table_does_not_recreate_this_one() {
    let (scratch, mut kernel) = loaded();
    let handle =
        || run_in_netns(&scratch, &["sh", "-c", "nft -a list table inet tartan.example | grep ^table"]);
    let before = handle();
    run_in_netns(&scratch, &["nft", "add set inet tartan unknown { type mark; }"]);
    kernel.poll_events();
    reconcile(&mut kernel, &feature(8080));
    assert!(!run_in_netns(&scratch, &["nft", "list", "table", "inet", "tartan"]).contains("set unknown"));
    assert_eq!(handle(), before);
}

#[test]
fn table_is_deleted_if_the_next_agent_never_needs_it() {
    let (scratch, kernel) = loaded();
    drop(kernel);
    let mut next = scratch.kernel();
    reconcile(&mut next, &[Row::Ruleset(Ruleset { intact: true, ..Ruleset::default() })]);
    reconcile(&mut next, &[Row::Ruleset(Ruleset::of(Parts::default()))]);
    assert_eq!(reaches(&scratch, 8080), [false, false]);
}

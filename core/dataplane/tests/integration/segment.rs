//! The rows of a segment over all nodes: what they go with, and what makes way for them. Seen on Linux 6.18 with iproute2.

use tartan_dataplane::*;

use crate::rows::{bare, fdb, flood, link, name, port_mac, vxlan};

/// A bridge with a tunnel to other nodes, and what leads there.
fn segment() -> KernelState {
    let bridge = Link { in_segment: true, ..link("tartan0", LinkKind::Bridge) };
    let made = [bridge, tunnel()].map(Row::Link);
    let entries = [fdb("tartan.1", "192.0.2.2"), port_mac("tartan0", "tartan.1")];
    let floods = ["192.0.2.2", "192.0.2.3"].map(|node| flood("tartan.1", node));
    let mut host = bare();
    for row in made.into_iter().chain(entries).chain(floods) {
        host.act(&Step::Create { row }).unwrap();
    }
    host
}

fn tunnel() -> Link {
    let kind = vxlan(1, "192.0.2.1", 8472);
    Link { master: Some(name("tartan0")), in_segment: true, ..link("tartan.1", kind) }
}

fn has(host: &KernelState, table: &str) -> usize {
    host.rows.keys().filter(|key| key.table() == table).count()
}

#[test]
fn static_entries_outlive_the_carrier_of_their_port_but_not_the_port() {
    let change = |to: Link| Step::Change { from: Row::Link(tunnel()), to: Row::Link(to) };
    let left = |step: Step| {
        let mut host = segment();
        host.act(&step).unwrap();
        ["portmac", "fdb", "flood"].map(|table| has(&host, table))
    };
    assert_eq!(left(change(Link { up: false, ..tunnel() })), [1, 1, 2]);
    assert_eq!(left(change(Link { master: None, in_segment: false, ..tunnel() })), [0, 1, 2]);
    assert_eq!(left(Step::Remove { row: Row::Link(tunnel()) }), [0, 0, 0]);
    assert_eq!(left(Step::Remove { row: Row::Link(link("tartan0", LinkKind::Bridge)) }), [0, 1, 2]);
}

#[test]
fn an_entry_needs_a_port_of_its_bridge() {
    let mut host = segment();
    let free = Row::Link(link("tart6.1", vxlan(1, "2001:db8::1", 8472)));
    host.act(&Step::Create { row: free }).unwrap();
    let entry = port_mac("tartan0", "tart6.1");
    assert_eq!(host.act(&Step::Create { row: entry }), Err(StepError::NoLink));
}

/// The datapath of Open vSwitch has the device's place from then on.
#[test]
fn a_device_makes_way_for_one_that_another_program_makes() {
    let veth = Link { kind: LinkKind::Veth, ..tunnel() };
    let want = Rows::from_iter([link("tartan0", LinkKind::Bridge), veth.clone()].map(Row::Link));
    let mut host = segment();
    let settle = |host: &mut KernelState| {
        let (steps, refused) = guard(diff(&want, host), host, &NetnsRole::Node);
        assert_eq!(refused, []);
        steps.iter().for_each(|step| host.act(step).unwrap());
    };
    settle(&mut host);
    assert_eq!(host.rows.link(&veth.name), None);
    assert_eq!(has(&host, "portmac") + has(&host, "flood"), 0);
    // As that program makes it: no port yet.
    host.rows.insert(Row::Link(Link { master: None, in_segment: false, ..veth.clone() }));
    settle(&mut host);
    assert_eq!(host.rows.link(&veth.name), Some(&veth));
}

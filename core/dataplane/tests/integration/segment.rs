//! Tests when the kernel objects of a layer 2 segment between nodes are removed or replaced. The expected behavior was
//! observed on Linux 6.18 with iproute2.

use tartan_dataplane::*;

use crate::rows::{empty_host, fdb, flood, link, name, port_mac, vxlan};

/// Returns a host with a bridge, a VXLAN port, and forwarding entries for two other nodes.
fn segment() -> KernelState {
    let bridge = Link { in_segment: true, ..link("tartan0", LinkKind::Bridge) };
    let made = [bridge, tunnel()].map(Row::Link);
    let entries = [fdb("tartan.1", "192.0.2.2"), port_mac("tartan0", "tartan.1")];
    let floods = ["192.0.2.2", "192.0.2.3"].map(|node| flood("tartan.1", node));
    let mut host = empty_host();
    for row in made.into_iter().chain(entries).chain(floods) {
        host.apply_step(&Step::Create { row }).unwrap();
    }
    host
}

fn tunnel() -> Link {
    let kind = vxlan(1, "192.0.2.1", 8472);
    Link { master: Some(name("tartan0")), in_segment: true, ..link("tartan.1", kind) }
}

fn count_rows(host: &KernelState, table: &str) -> usize {
    host.rows.keys().filter(|key| key.table() == table).count()
}

#[test]
fn static_entries_survive_port_down_but_not_port_removal() {
    let change = |to: Link| Step::Change { from: Row::Link(tunnel()), to: Row::Link(to) };
    let left = |step: Step| {
        let mut host = segment();
        host.apply_step(&step).unwrap();
        ["portmac", "fdb", "flood"].map(|table| count_rows(&host, table))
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
    host.apply_step(&Step::Create { row: free }).unwrap();
    let entry = port_mac("tartan0", "tart6.1");
    assert_eq!(host.apply_step(&Step::Create { row: entry }), Err(StepError::NoLink));
}

/// When a segment switches to the Open vSwitch datapath, a veth with the same name replaces its VXLAN device.
#[test]
fn vxlan_device_is_replaced_by_externally_created_veth() {
    let veth = Link { kind: LinkKind::Veth, ..tunnel() };
    let want = Rows::from_iter([link("tartan0", LinkKind::Bridge), veth.clone()].map(Row::Link));
    let mut host = segment();
    let settle = |host: &mut KernelState| {
        let (steps, refused) = guard(diff(&want, host), host, &NetnsRole::Node);
        assert_eq!(refused, []);
        steps.iter().for_each(|step| host.apply_step(step).unwrap());
    };
    settle(&mut host);
    assert_eq!(host.rows.link(&veth.name), None);
    assert_eq!(count_rows(&host, "portmac") + count_rows(&host, "flood"), 0);
    // Simulate the externally created veth, which is not yet attached to the bridge.
    host.rows.insert(Row::Link(Link { master: None, in_segment: false, ..veth.clone() }));
    settle(&mut host);
    assert_eq!(host.rows.link(&veth.name), Some(&veth));
}

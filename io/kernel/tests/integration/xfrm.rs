//! Tests IPsec on a real kernel, which may lack ESP, and the rules that drop unencrypted packets.

use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use tartan_dataplane::antispoof::TUNNEL_PORTS;
use tartan_dataplane::nftables::TableFamily;
use tartan_dataplane::plain::ENCRYPTED_VNIS;
use tartan_dataplane::{
    EspKey, Parts, Protocol, Reason, Row, Ruleset, StepError, XfrmPolicy, XfrmRow, XfrmState,
};
use tartan_kernel::{Leftovers, Pins, netns};
use tartan_model::Family;

use crate::common::{Scratch, apply_events, apply_ok, create, ifname, remove, rows, run_in_netns};

/// The addresses of two nodes, for IPv4 and for IPv6.
const ENDS: [[&str; 2]; 2] = [["192.0.2.1", "192.0.2.2"], ["2001:db8::1", "2001:db8::2"]];

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn policy([source, destination]: [&str; 2]) -> Row {
    let (source, destination) = (ip(source), ip(destination));
    Row::Xfrm(XfrmRow::Policy(XfrmPolicy { source, destination, port: 8472 }))
}

fn state([source, destination]: [&str; 2], key: Option<EspKey>) -> Row {
    let (source, destination) = (ip(source), ip(destination));
    Row::Xfrm(XfrmRow::State(XfrmState { source, destination, spi: 0x1001, key }))
}

/// The number of leading words in an `ip xfrm policy` command that identify the policy.
const SELECTOR_WORDS: usize = 14;

/// Returns an `ip xfrm policy` command for another program's policy that has the same selector as Tartan's.
fn foreign_policy_command(verb: &str, [source, destination]: [&str; 2]) -> Vec<String> {
    let ends = format!("src {source} dst {destination}");
    let selector = format!("ip xfrm policy {verb} {ends} proto udp dport 8472 dir out");
    let words = format!("{selector} tmpl {ends} proto esp reqid 7 mode transport");
    words.split(' ').map(str::to_owned).collect()
}

fn run(scratch: &Scratch, words: &[String]) {
    run_in_netns(scratch, &words.iter().map(String::as_str).collect::<Vec<_>>());
}

#[test]
fn policies_are_created_read_followed_and_removed() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    let mut host = kernel.read(&[]).unwrap();
    let all = ENDS.map(policy);
    apply_ok(&mut kernel, &all.each_ref().map(|row| create(row.clone())));
    assert!(!apply_events(&mut kernel, &mut host).lost);
    assert!(host.rows.iter().eq(&all), "{:?}", host.rows);
    assert_eq!(rows(&mut kernel), all);
    // A restarted agent finds the policies.
    assert_eq!(rows(&mut scratch.kernel()), all);
    // Another program deletes one policy, and then flushes all of them.
    run(&scratch, &foreign_policy_command("delete", ENDS[0])[..SELECTOR_WORDS]);
    apply_events(&mut kernel, &mut host);
    assert!(host.rows.iter().eq(&all[1..]));
    run_in_netns(&scratch, &["ip", "xfrm", "policy", "flush"]);
    assert!(apply_events(&mut kernel, &mut host).lost, "a flush does not report individual policies");
    assert_eq!(rows(&mut kernel), []);
    // Removing policies that are already gone succeeds.
    apply_ok(&mut kernel, &all.map(remove));
}

#[test]
fn foreign_policies_are_neither_replaced_nor_removed() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    for ends in ENDS {
        run(&scratch, &foreign_policy_command("add", ends));
        assert_eq!(kernel.apply(&[create(policy(ends))]), [Err(StepError::SameXfrmPolicy)]);
        assert_eq!(rows(&mut kernel), []);
        run(&scratch, &foreign_policy_command("delete", ends)[..SELECTOR_WORDS]);
        // Another program replaces Tartan's policy. A later step that removes Tartan's policy must not delete the
        // replacement.
        apply_ok(&mut kernel, &[create(policy(ends))]);
        let mut host = kernel.read(&[]).unwrap();
        run(&scratch, &foreign_policy_command("update", ends));
        apply_events(&mut kernel, &mut host);
        assert!(host.rows.is_empty(), "{:?}", host.rows);
        apply_ok(&mut kernel, &[remove(policy(ends))]);
        assert!(run_in_netns(&scratch, &["ip", "xfrm", "policy"]).contains("reqid 7"));
        run_in_netns(&scratch, &["ip", "xfrm", "policy", "flush"]);
    }
}

/// A kernel without ESP reports `NoEsp`. No policy is created in that case, because it would drop all packets.
#[test]
fn a_state_needs_esp_and_a_policy_needs_a_state() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    for (family, ends) in Family::ALL.into_iter().zip(ENDS) {
        let has_esp = kernel.check_esp(family);
        assert_eq!(rows(&mut kernel), [], "the ESP check leaves no state behind");
        let steps = [create(state(ends, Some(EspKey::new([7; 36])))), create(policy(ends))];
        let answers = kernel.apply(&steps);
        match has_esp {
            Ok(()) => {
                assert_eq!(answers, [Ok(()), Ok(())]);
                let found = rows(&mut kernel);
                assert_eq!(found, [state(ends, None), policy(ends)]);
                apply_ok(&mut kernel, &found.into_iter().rev().map(remove).collect::<Vec<_>>());
            }
            Err(error) => {
                assert!(matches!(&error, StepError::NoEsp { lacks } if !lacks.is_empty()), "{error}");
                assert_eq!(answers, [Err(error.clone()), Err(error)]);
            }
        }
        assert_eq!(rows(&mut kernel), []);
    }
}

#[test]
fn uninstall_removes_only_tartan_policies() {
    let scratch = Scratch::new();
    apply_ok(&mut scratch.kernel(), &ENDS.map(|ends| create(policy(ends))));
    run(&scratch, &foreign_policy_command("add", ["192.0.2.1", "192.0.2.3"]));
    let folder = tempfile::tempdir().unwrap();
    let open = || Leftovers::open(Pins::new(folder.path(), None));
    let mut remains = netns::run_in(scratch.fd(), open).unwrap().unwrap();
    let found = remains.find().unwrap();
    assert_eq!(found.len(), 2, "{found:?}");
    assert_eq!(remains.remove(&found), [Ok(()), Ok(())]);
    assert_eq!(remains.find().unwrap(), []);
    assert!(run_in_netns(&scratch, &["ip", "xfrm", "policy"]).contains("reqid 7"));
}

/// Creates two nodes connected by a veth pair whose ends are named `up0`, and waits until packets pass.
fn nodes() -> [Scratch; 2] {
    let nodes = [Scratch::new(), Scratch::new()];
    let up = ifname("up0");
    nodes[0].rtnl().add_veth(&up, 1500.try_into().unwrap(), &up, nodes[1].fd()).unwrap();
    for (position, node) in nodes.iter().enumerate() {
        let mut rtnl = node.rtnl();
        rtnl.set_up(&up).unwrap();
        for (ends, length) in ENDS.iter().zip([24, 64]) {
            rtnl.add_address(&up, format!("{}/{length}", ends[position]).parse().unwrap()).unwrap();
        }
    }
    for ends in ENDS {
        let (sender, receiver) = sockets(&nodes, ends);
        receiver.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        // A link drops all packets until the kernel has processed its carrier change.
        let is_reached = |_| sender.send(b"first").is_ok() && receiver.recv(&mut [0; 10]).is_ok();
        assert!((0..200).any(is_reached), "{ends:?}");
    }
    nodes
}

/// Returns a sending socket on the first node, connected to a receiving socket on the second node's VXLAN port.
fn sockets(nodes: &[Scratch; 2], [from, to]: [&str; 2]) -> (UdpSocket, UdpSocket) {
    let bind = |node: &Scratch, at: (IpAddr, u16)| {
        netns::run_in(node.fd(), || UdpSocket::bind(at)).unwrap().unwrap()
    };
    let (sender, receiver) = (bind(&nodes[0], (ip(from), 0)), bind(&nodes[1], (ip(to), 8472)));
    sender.connect((ip(to), 8472)).unwrap();
    (sender, receiver)
}

/// Builds a VXLAN header with a dummy payload (RFC 7348, section 5).
fn vxlan(vni: u8) -> Vec<u8> {
    [&[8, 0, 0, 0, 0, 0, vni, 0], &b"a frame"[..]].concat()
}

/// Returns true if a datagram from the first node arrives at the second. It is followed by a marker datagram that is
/// never dropped, so that detecting a drop needs no timeout.
fn arrives(nodes: &[Scratch; 2], ends: [&str; 2], datagram: &[u8]) -> bool {
    let (sender, receiver) = sockets(nodes, ends);
    receiver.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    // Ignore the result: `send` fails with EPERM if the sender's own rules drop the packet.
    let _ = sender.send(datagram);
    sender.send(&vxlan(OTHER_VNI)).unwrap();
    let mut buffer = [0; 100];
    let length = receiver.recv(&mut buffer).unwrap();
    buffer[..length] == *datagram
}

const VNI: u8 = 7;
const OTHER_VNI: u8 = 8;

/// Both the sender and the receiver drop the packets, even without keys, IPsec policies or a running agent. Other
/// programs' tunnels on the same port are unaffected.
#[test]
fn unencrypted_packets_are_dropped_where_encryption_is_required() {
    let nodes = nodes();
    let wanted = [
        Row::Ruleset(Ruleset {
            intact: true,
            parts: Some(Parts::default()),
            refuses_plain: true,
            ..Ruleset::default()
        }),
        TUNNEL_PORTS.element(TableFamily::Inet, (Protocol::Udp, 8472_u16)),
        ENCRYPTED_VNIS
            .element(TableFamily::Inet, (8472_u16, tartan_model::Vni::try_from(u32::from(VNI)).unwrap())),
    ];
    let datagrams = [vxlan(VNI), b"tiny".to_vec(), vxlan(9)];
    let passes = |ends| datagrams.each_ref().map(|datagram| arrives(&nodes, ends, datagram));
    for ends in ENDS {
        assert_eq!(passes(ends), [true; 3]);
        for node in &nodes {
            let mut kernel = node.kernel();
            apply_ok(&mut kernel, &wanted.each_ref().map(|row| create(row.clone())));
            drop(kernel);
            assert_eq!(passes(ends), [false, false, true], "without an agent");
            let mut kernel = node.kernel();
            let denied = kernel.denied().unwrap();
            let counted = denied.iter().find(|denied| denied.reason == Reason::Plain).unwrap();
            assert_eq!((counted.interface.as_str(), counted.packets), ("up0", 2));
            let ruleset = rows(&mut kernel).into_iter().find(|row| matches!(row, Row::Ruleset(_))).unwrap();
            assert!(matches!(&ruleset, Row::Ruleset(ruleset) if ruleset.refuses_plain));
            apply_ok(&mut kernel, &[remove(ruleset)]);
        }
    }
}

/// Until all networks are known, the rules that drop unencrypted packets may be added but are never removed.
#[test]
fn unencrypted_packets_stay_dropped_until_all_networks_are_known() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    let ruleset = |parts, refuses_plain| {
        Row::Ruleset(Ruleset { intact: true, parts, refuses_plain, ..Ruleset::default() })
    };
    let all = Some(Parts::default());
    let unknown = [(None, false, false), (None, true, true), (None, false, true)];
    let known = [(all, false, false), (all, true, true)];
    for (parts, refuses_plain, expected) in unknown.into_iter().chain(known) {
        apply_ok(&mut kernel, &[create(ruleset(parts, refuses_plain))]);
        let found = rows(&mut kernel);
        let without_pods = Parts { no_bridged_pods: true, no_routed_pods: true, ..Parts::default() };
        assert!(found.contains(&ruleset(parts.or(Some(without_pods)), expected)), "{found:?}");
        assert!(ruleset(parts, refuses_plain).matches(&found[0]));
    }
}

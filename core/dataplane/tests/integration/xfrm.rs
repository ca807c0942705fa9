//! IPsec tests: rekeying loses no packets, keys are never printed, and overly broad policies are refused.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use tartan_dataplane::*;

/// The addresses of two nodes, once in IPv4 and once in IPv6.
const PAIRS: [[&str; 2]; 2] = [["192.0.2.1", "192.0.2.2"], ["2001:db8::1", "2001:db8::2"]];
const PORT: u16 = 8472;

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn key(spi: u32) -> EspDirection {
    EspDirection { spi, key: EspKey::new([0xab; 36]) }
}

fn state(source: IpAddr, destination: IpAddr, spi: u32) -> XfrmState {
    XfrmState { source, destination, spi, key: Some(EspKey::new([0xab; 36])) }
}

fn create_state(source: IpAddr, destination: IpAddr, spi: u32) -> Step {
    Step::Create { row: Row::Xfrm(XfrmRow::State(state(source, destination, spi))) }
}

fn policy(source: IpAddr, destination: IpAddr, port: u16) -> Row {
    Row::Xfrm(XfrmRow::Policy(XfrmPolicy { source, destination, port }))
}

/// A node with a simulated kernel and the IPsec state for one peer.
struct Node {
    own: IpAddr,
    other: IpAddr,
    peer: EspPeer,
    kernel: KernelState,
}

impl Node {
    fn new(own: &str, other: &str) -> Node {
        let (own, other) = (ip(own), ip(other));
        let kernel = KernelState::default();
        Node { own, other, peer: EspPeer::resume(own, other, &kernel.rows), kernel }
    }

    fn want(&self) -> Rows {
        self.peer.rows(&BTreeSet::from([PORT])).into_iter().collect()
    }

    fn steps(&self) -> Vec<Step> {
        let (steps, refused) = guard(diff(&self.want(), &self.kernel), &self.kernel, &NetnsRole::Node);
        assert_eq!(refused, []);
        steps
    }

    /// Returns the SPIs of the IPsec states (security associations) for traffic from `from` to `to`.
    fn spis(&self, from: IpAddr, to: IpAddr) -> BTreeSet<u32> {
        let states = self.kernel.rows.xfrm().filter(|row| row.ends() == (from, to));
        let spi = |row: &XfrmRow| if let XfrmKey::State(_, spi) = row.key() { Some(spi) } else { None };
        states.filter_map(spi).collect()
    }

    fn encrypts(&self) -> bool {
        self.kernel.rows.get(&Key::Xfrm(XfrmKey::Policy(self.own, self.other, PORT))).is_some()
    }

    /// Returns true if `other` can read this node's packets, regardless of which outbound IPsec state the kernel uses.
    fn reaches(&self, other: &Node) -> bool {
        let (used, known) = (self.spis(self.own, self.other), other.spis(self.own, self.other));
        !self.encrypts() || !used.is_empty() && used.is_subset(&known)
    }
}

/// Applies the two nodes' plans in alternating steps, and asserts after each step that no packet would be lost.
fn settle(nodes: &mut [Node; 2]) {
    let plans = nodes.each_ref().map(Node::steps);
    for turn in 0..plans.iter().map(Vec::len).max().unwrap_or(0) {
        for (node, plan) in plans.iter().enumerate() {
            if let Some(step) = plan.get(turn) {
                nodes[node].kernel.apply_step(step).unwrap();
                let [a, b] = &*nodes;
                assert!(a.reaches(b) && b.reaches(a), "lost after {step}");
            }
        }
    }
    for node in nodes {
        assert!(!node.peer.observe(&node.kernel.rows));
        assert!(node.steps().is_empty() && node.want().xfrm().all(is_without_key));
    }
}

fn is_without_key(row: &XfrmRow) -> bool {
    !matches!(row, XfrmRow::State(XfrmState { key: Some(_), .. }))
}

/// Runs a complete rekeying, including both nodes' confirmations. The new SPIs are `first` and `first + 1`.
fn rekey(nodes: &mut [Node; 2], first: u32, now: Duration) {
    let [a, b] = nodes;
    a.peer.agree(key(first), key(first + 1));
    b.peer.agree(key(first + 1), key(first));
    settle(nodes);
    nodes[0].peer.peer_decrypts(first + 1);
    settle(nodes);
    nodes[1].peer.peer_decrypts(first);
    settle(nodes);
    nodes[0].peer.peer_encrypts(first, now);
    nodes[1].peer.peer_encrypts(first + 1, now);
    settle(nodes);
}

#[test]
fn no_packet_is_lost_from_plain_to_encrypted_to_new_keys_and_back() {
    for [own, other] in PAIRS {
        let mut nodes = [Node::new(own, other), Node::new(other, own)];
        let mut now = Duration::from_secs(1);
        for first in [1000, 2000, 3000] {
            rekey(&mut nodes, first, now);
            assert_eq!(nodes[0].peer.outbound_spi(), Some(first + 1));
            assert!(nodes.iter().all(Node::encrypts));
            now += LINGER;
            assert!(nodes.iter().all(|node| node.peer.deadline().is_none_or(|end| end == now)));
            nodes.iter_mut().for_each(|node| node.peer.forget_old(now));
            settle(&mut nodes);
            let known = nodes[0].spis(ip(other), ip(own));
            assert_eq!(known, BTreeSet::from([first]), "old keys are gone");
        }
        nodes[0].peer.stop(now);
        settle(&mut nodes);
        nodes[1].peer.stop(now);
        settle(&mut nodes);
        assert!(!nodes.iter().any(Node::encrypts));
        nodes.iter_mut().for_each(|node| node.peer.forget_old(now + LINGER));
        settle(&mut nodes);
        assert!(nodes.iter().all(|node| node.kernel.rows.is_empty()));
    }
}

/// The old keys are kept until the peer confirms that it both decrypts and encrypts with the new keys.
#[test]
fn lost_rekey_confirmation_causes_no_packet_loss() {
    let [own, other] = PAIRS[0];
    let mut nodes = [Node::new(own, other), Node::new(other, own)];
    rekey(&mut nodes, 1000, Duration::ZERO);
    nodes.iter_mut().for_each(|node| node.peer.forget_old(LINGER));
    nodes[0].peer.agree(key(2000), key(2001));
    nodes[1].peer.agree(key(2001), key(2000));
    settle(&mut nodes);
    // Only the second node receives the confirmation that its peer can decrypt with the new key.
    nodes[1].peer.peer_decrypts(2000);
    settle(&mut nodes);
    nodes.iter_mut().for_each(|node| node.peer.forget_old(LINGER * 100));
    settle(&mut nodes);
    assert_eq!(nodes[0].peer.outbound_spi(), Some(1001));
    assert_eq!(nodes[1].peer.outbound_spi(), Some(2000));
    // Confirmations for an unknown SPI are ignored.
    nodes[0].peer.peer_decrypts(7);
    nodes[0].peer.peer_encrypts(7, LINGER);
    assert_eq!(nodes[0].steps(), []);
}

#[test]
fn a_peer_that_never_uses_its_keys_does_not_fill_the_kernel() {
    let mut node = Node::new(PAIRS[0][0], PAIRS[0][1]);
    (1000..2000).for_each(|spi| node.peer.agree(key(spi), key(spi)));
    assert_eq!(node.want().len(), 64);
    assert!(node.want().get(&Key::Xfrm(XfrmKey::State(node.own, 1999))).is_some());
}

/// A restarted agent does not know the keys, and leaves the kernel's IPsec states and policies unchanged.
#[test]
fn a_restart_changes_nothing() {
    let [own, other] = PAIRS[1];
    let mut nodes = [Node::new(own, other), Node::new(other, own)];
    rekey(&mut nodes, 1000, Duration::ZERO);
    nodes[0].peer = EspPeer::resume(ip(own), ip(other), &nodes[0].kernel.rows);
    assert_eq!(nodes[0].steps(), []);
    assert_eq!(nodes[0].peer.outbound_spi(), Some(1001));
}

/// A flushed IPsec state is never recreated with the same key, because its sequence number would restart.
#[test]
fn flushed_states_need_new_keys() {
    let [own, other] = PAIRS[0];
    let mut nodes = [Node::new(own, other), Node::new(other, own)];
    rekey(&mut nodes, 1000, Duration::ZERO);
    let node = &mut nodes[0];
    node.kernel.rows.retain(|row| !matches!(row, Row::Xfrm(XfrmRow::State(_))));
    assert_eq!(node.steps(), []);
    assert!(node.peer.observe(&node.kernel.rows), "new keys are needed");
    // The IPsec policy must be removed, because without a state it would drop all matching packets.
    assert_eq!(node.steps(), [Step::Remove { row: policy(ip(own), ip(other), PORT) }]);
    node.peer.agree(key(2000), key(2001));
    node.peer.peer_decrypts(2001);
    let created = [(other, own, 2000), (own, other, 2001)];
    let created = created.map(|(from, to, spi)| create_state(ip(from), ip(to), spi));
    assert_eq!(node.steps(), created);
}

#[test]
fn keys_are_never_shown() {
    let row = Row::Xfrm(XfrmRow::State(state(ip(PAIRS[0][0]), ip(PAIRS[0][1]), 1000)));
    let step = Step::Create { row: row.clone() };
    let texts = [
        format!("{row:?}"),
        format!("{step:#?}"),
        step.to_string(),
        serde_json::to_string(&step).unwrap(),
        format!("{:?}", key(1000)),
    ];
    for text in texts {
        assert!(!text.contains("171") && !text.to_lowercase().contains("abab"), "{text}");
    }
    // The agent's copy of the kernel state does not contain the keys either.
    let mut kernel = KernelState::default();
    kernel.apply_step(&step).unwrap();
    let Some(Row::Xfrm(XfrmRow::State(kept))) = kernel.rows.get(&row.key()) else { unreachable!() };
    assert_eq!(kept.key, None);
}

#[test]
fn only_packets_between_two_nodes_are_encrypted_and_only_our_rows_removed() {
    let (own, other) = (ip(PAIRS[0][0]), ip(PAIRS[0][1]));
    let of_state = |source, destination, spi| Row::Xfrm(XfrmRow::State(state(source, destination, spi)));
    let kernel = KernelState::default();
    let is_refused = |step: Step, role| !guard(vec![step], &kernel, &role).1.is_empty();
    let create = |row: &Row| Step::Create { row: row.clone() };
    let good = [policy(own, other, PORT), of_state(other, own, 256)];
    for row in &good {
        assert!(!is_refused(create(row), NetnsRole::Node), "{row}");
        assert!(is_refused(create(row), NetnsRole::Pod), "{row}");
        assert!(is_refused(Step::Remove { row: row.clone() }, NetnsRole::Node), "{row} is not ours");
    }
    let wide = [
        policy(ip("0.0.0.0"), other, PORT),
        policy(own, ip("::"), PORT),
        policy(own, ip("2001:db8::2"), PORT),
        policy(own, own, PORT),
        policy(own, ip("127.0.0.1"), PORT),
        policy(own, ip("224.0.0.1"), PORT),
        policy(own, other, 0),
        of_state(other, own, 255),
        of_state(ip("0.0.0.0"), own, 256),
    ];
    for row in wide {
        assert!(is_refused(create(&row), NetnsRole::Node), "{row}");
    }
}

/// Creating an IPsec state that already exists must fail, because the existing state may belong to another program.
#[test]
fn existing_ipsec_state_is_not_replaced() {
    let step = create_state(ip(PAIRS[0][0]), ip(PAIRS[0][1]), 1000);
    let mut kernel = KernelState::default();
    assert_eq!(kernel.apply_step(&step), Ok(()));
    assert_eq!(kernel.apply_step(&step), Err(StepError::Exists));
}

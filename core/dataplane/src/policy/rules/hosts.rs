//! Builds the chains and sets for host endpoints, which apply policies to the node's own network interfaces (links).
//!
//! A host endpoint has policies at up to four stages: untracked (before conntrack), pre-DNAT, local (traffic to and
//! from the node), and forwarded. At the last two, a reply is evaluated as part of its connection, so the reply's
//! output link counts as the connection's input link. On a local pod's own link, only the forwarded stage applies.

use std::collections::BTreeSet;

use tartan_model::{Family, IfName};

use super::peers::identity_chain;
use super::shared::{
    DENY_OTHER, LOCAL_PODS, MARK_EPOCH, PROTOCOLS_WITH_PORTS, accept_current_epoch, address_set, client,
    has_ports, is_by_packet, is_reply, look_up, neighbor_discovery, server,
};
use crate::by_family;
use crate::nftables::CtDirection::{Original, Reply};
use crate::nftables::CtState::{Invalid, Untracked};
use crate::nftables::KeyType::{self, Port, Prefix, Protocol};
use crate::nftables::TCP;
use crate::nftables::{
    ACCEPT, ByFamily, Chain, Data, Field, Hook, Rule, Set, Statement, goto, is, is_family, jump,
};
use crate::policy::{Direction, HostBinding, Stage};
use crate::reserved::mark::ALLOWED_EARLY;
use crate::reserved::priority::{
    HOST_POLICY_BEFORE_NAT, HOST_POLICY_FORWARD, HOST_POLICY_INPUT, HOST_POLICY_OUTPUT, HOST_POLICY_UNTRACKED,
};

// Chains for reply packets that the node receives and sends.
const REPLIES_IN: &str = "host_answers_in";
const REPLIES_OUT: &str = "host_answers_out";
/// Chain for connections that the node opens and whose destination is DNATed.
const TRANSLATED: &str = "host_translated";
// Chains for packets that bypass conntrack: those that the node receives, sends and forwards.
const UNTRACKED_IN: &str = "host_stateless_in";
const UNTRACKED_OUT: &str = "host_stateless_out";
const UNTRACKED_FORWARD: &str = "host_stateless_forward";
// Chains that evaluate a forwarded connection on its input link and on its output link.
const INPUT_LINK: &str = "host_came_by";
const OUTPUT_LINK: &str = "host_leaves_by";

/// Returns the name of the base chain for a stage of host endpoint policies. It exists only while the stage is in use.
pub const fn entry(stage: Stage) -> &'static str {
    match stage {
        Stage::Local => "host_in",
        Stage::Forwarded => "host_forward",
        Stage::BeforeDnat => "host_before",
        Stage::Untracked => "host_raw",
    }
}

/// The name of the loopback interface, padded to `IFNAMSIZ`.
const LOOPBACK: &[u8] = b"lo\0\0\0\0\0\0\0\0\0\0\0\0\0\0";

/// A stage and direction at which host endpoint policies are evaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EvaluationPoint {
    pub stage: Stage,
    pub direction: Direction,
}

impl EvaluationPoint {
    /// Returns the evaluation points of the given stages. Pre-DNAT policies apply only to incoming traffic, so that
    /// stage has no egress point.
    pub fn of(stages: &BTreeSet<Stage>) -> impl Iterator<Item = EvaluationPoint> + '_ {
        let both =
            |stage: &Stage| Direction::ALL.map(|direction| EvaluationPoint { stage: *stage, direction });
        let pre_dnat_egress = EvaluationPoint { stage: Stage::BeforeDnat, direction: Direction::Egress };
        stages.iter().flat_map(both).filter(move |point| *point != pre_dnat_egress)
    }

    fn name(self) -> String {
        let stage = match self.stage {
            Stage::Local => "local",
            Stage::Forwarded => "forwarded",
            Stage::BeforeDnat => "called",
            Stage::Untracked => "untracked",
        };
        format!("{stage}_{}", self.direction)
    }

    /// Returns the verdict map from link names to host endpoint chains.
    pub fn links(self) -> Set {
        Set::named(format!("links_{}", self.name()).into(), &[KeyType::IfName]).with(Data::Verdict)
    }

    /// Returns the name of a link's chain. For `None`, returns the default chain, which serves all links without their
    /// own.
    pub fn chain_of(self, link: Option<&IfName>) -> String {
        let link = link.map(|link| format!("_{link}")).unwrap_or_default();
        format!("host_{}{link}", self.name())
    }

    /// Returns the name of the verdict map from the host endpoint's addresses to the chains with their policies.
    pub fn address_map(self, link: Option<&IfName>, family: Family) -> String {
        format!("{}_{}", self.chain_of(link), family.lowercase())
    }

    /// Returns the default chain as it is when no host endpoint uses it. It leaves the packet to later stages or to
    /// other policies.
    pub fn default_chain(self) -> Chain {
        let rules = if is_by_packet(self.stage) { vec![vec![ACCEPT]] } else { Vec::new() };
        Chain::new(self.chain_of(None), rules)
    }

    /// Returns the name of the chain that selects the host endpoint by the packet's input or output link.
    fn dispatch_name(self, link: Field) -> String {
        let way = if link == Field::Iifname { "by_iif" } else { "by_oif" };
        format!("{way}_{}", self.name())
    }

    fn dispatch(self, link: Field) -> Chain {
        Chain::new(
            self.dispatch_name(link),
            vec![vec![self.links().dispatch([link])], vec![goto(self.chain_of(None))]],
        )
    }

    /// Returns the link fields (input, output or both) that select the host endpoint at this point.
    fn fields(self) -> &'static [Field] {
        match (self.stage, self.direction) {
            (Stage::Local | Stage::Forwarded, _) => &[Field::Iifname, Field::Oifname],
            (_, Direction::Ingress) => &[Field::Iifname],
            (_, Direction::Egress) => &[Field::Oifname],
        }
    }
}

const LOCAL_IN: EvaluationPoint = EvaluationPoint { stage: Stage::Local, direction: Direction::Ingress };
const LOCAL_OUT: EvaluationPoint = EvaluationPoint { stage: Stage::Local, direction: Direction::Egress };

/// Returns the set of failsafe rules, which allow connections regardless of policy. Its key is the peer address, the
/// protocol and the server port.
pub fn failsafe_set(direction: Direction, family: Family) -> &'static Set {
    static INGRESS: ByFamily =
        by_family!("open_ingress", |name, F| Set::new(name, &[Prefix(F), Protocol, Port]).intervals());
    static EGRESS: ByFamily =
        by_family!("open_egress", |name, F| Set::new(name, &[Prefix(F), Protocol, Port]).intervals());
    if direction == Direction::Ingress { &INGRESS[family] } else { &EGRESS[family] }
}

/// Returns the static sets for the given stages.
pub(super) fn sets(stages: &BTreeSet<Stage>) -> impl Iterator<Item = Set> {
    let directions = Direction::ALL.into_iter().filter(|_| !stages.is_empty());
    let failsafe =
        directions.flat_map(|direction| Family::ALL.map(|family| failsafe_set(direction, family).clone()));
    EvaluationPoint::of(stages).map(EvaluationPoint::links).chain(failsafe)
}

/// Returns a host endpoint's maps from addresses to policy chains, and its chain.
pub fn link(row: &HostBinding) -> ([Set; 2], Chain) {
    let HostBinding { stage, direction, .. } = *row;
    let (point, name) = (EvaluationPoint { stage, direction }, row.interface.as_ref());
    let maps =
        Family::ALL.map(|f| address_set(point.address_map(name, f), f).with(Data::Verdict).intervals());
    let mut rules = match stage {
        Stage::Local => vec![vec![Statement::InState(&[Invalid, Untracked]), goto(DENY_OTHER)]],
        Stage::Forwarded => vec![vec![Statement::InState(&[Untracked]), goto(DENY_OTHER)]],
        Stage::BeforeDnat | Stage::Untracked => Vec::new(),
    };
    for (family, map) in Family::ALL.into_iter().zip(&maps) {
        rules.push(look_up(direction == Direction::Egress, is_by_packet(stage), family, |own| {
            map.dispatch(own)
        }));
    }
    rules.push(vec![
        goto(identity_chain(stage, direction, row.otherwise)),
        Statement::Comment(row.about.clone()),
    ]);
    (maps, Chain::new(point.chain_of(name), rules))
}

/// Returns the static chains for the given stages. The chains of individual host endpoints are not included.
pub(super) fn chains(stages: &BTreeSet<Stage>) -> Vec<Chain> {
    let has_pre_dnat = stages.contains(&Stage::BeforeDnat);
    let by_links = |point: EvaluationPoint| point.fields().iter().map(move |link| point.dispatch(*link));
    let of_stage = |stage: &Stage| match stage {
        Stage::Local => vec![
            Chain::new(UNTRACKED_IN, stateless_local(Direction::Ingress, stages)),
            Chain::new(UNTRACKED_OUT, stateless_local(Direction::Egress, stages)),
            Chain::new(REPLIES_IN, evaluate_link(LOCAL_OUT, Field::Iifname)),
            Chain::new(REPLIES_OUT, replies_out(has_pre_dnat)),
            Chain::new(
                TRANSLATED,
                [exemptions(Field::Oifname), evaluate_link(LOCAL_OUT, Field::Oifname)].concat(),
            ),
            Chain::filter(entry(*stage), Hook::Input, HOST_POLICY_INPUT, to_node(has_pre_dnat)),
            Chain::filter("host_out", Hook::Output, HOST_POLICY_OUTPUT, from_node()),
            Chain::filter("host_out_nat", Hook::Postrouting, HOST_POLICY_BEFORE_NAT, vec![translated()]),
        ],
        Stage::Forwarded => vec![
            Chain::new(UNTRACKED_FORWARD, stateless_forwarded(stages)),
            Chain::new(INPUT_LINK, forwarded_link(Direction::Ingress)),
            Chain::new(OUTPUT_LINK, forwarded_link(Direction::Egress)),
            Chain::filter(entry(*stage), Hook::Forward, HOST_POLICY_FORWARD, forwarded(has_pre_dnat)),
        ],
        Stage::BeforeDnat => {
            vec![Chain::filter(entry(*stage), Hook::Prerouting, HOST_POLICY_BEFORE_NAT, pre_dnat(stages))]
        }
        Stage::Untracked => vec![
            Chain::filter(
                entry(*stage),
                Hook::Prerouting,
                HOST_POLICY_UNTRACKED,
                untracked(Direction::Ingress),
            ),
            Chain::filter("host_raw_out", Hook::Output, HOST_POLICY_UNTRACKED, untracked(Direction::Egress)),
        ],
    };
    EvaluationPoint::of(stages).flat_map(by_links).chain(stages.iter().flat_map(of_stage)).collect()
}

/// Returns true if a stage is in use that allows packets by setting [`ALLOWED_EARLY`].
pub(super) fn allows_early(stages: &BTreeSet<Stage>) -> bool {
    stages.iter().copied().any(is_by_packet)
}

/// Returns the first rules for packets that bypass conntrack. Ordinary policies cannot be evaluated for them, so on the link
/// of a host endpoint they pass only if an earlier stage has allowed them.
fn stateless_exemptions(stages: &BTreeSet<Stage>) -> Vec<Rule> {
    let mut rules = Vec::from(neighbor_discovery());
    if allows_early(stages) {
        rules.push(vec![Statement::Marked(ALLOWED_EARLY), ACCEPT]);
    }
    rules
}

fn stateless_local(direction: Direction, stages: &BTreeSet<Stage>) -> Vec<Rule> {
    let is_incoming = direction == Direction::Ingress;
    let mut rules =
        packet_failsafe_rules(is_incoming, if is_incoming { Replies::Acknowledging } else { Replies::All });
    rules.extend(stateless_exemptions(stages));
    rules.extend(accept_local_pods(is_incoming));
    let link = if is_incoming { Field::Iifname } else { Field::Oifname };
    rules.push(vec![goto(EvaluationPoint { stage: Stage::Local, direction }.dispatch_name(link))]);
    rules
}

fn stateless_forwarded(stages: &BTreeSet<Stage>) -> Vec<Rule> {
    let mut rules = stateless_exemptions(stages);
    for (direction, link) in [(Direction::Ingress, Field::Iifname), (Direction::Egress, Field::Oifname)] {
        rules.push(vec![jump(EvaluationPoint { stage: Stage::Forwarded, direction }.dispatch_name(link))]);
    }
    rules
}

/// Returns rules that accept the packets from local pods if `is_incoming` is true, and otherwise those to them.
fn accept_local_pods(is_incoming: bool) -> [Rule; 2] {
    Family::ALL
        .map(|f| [look_up(is_incoming, true, f, |peer| LOCAL_PODS[f].contains(peer)), vec![ACCEPT]].concat())
}

/// Returns the rules for traffic to which host endpoint policies do not apply: loopback traffic, connections already
/// allowed in the current policy generation, untracked packets, and connections of local pods.
fn exemptions(link: Field) -> Vec<Rule> {
    let stateless = if link == Field::Iifname { UNTRACKED_IN } else { UNTRACKED_OUT };
    let mut rules = vec![
        accept_loopback(link),
        accept_current_epoch(),
        vec![Statement::InState(&[Untracked]), goto(stateless)],
    ];
    rules.extend([if_local_pod(client, &ACCEPT), if_local_pod(server, &ACCEPT)].concat());
    rules
}

fn accept_loopback(link: Field) -> Rule {
    vec![is(link, LOOPBACK), ACCEPT]
}

/// Returns rules that execute `then` if one end of the connection is a local pod.
fn if_local_pod(end: fn(Family) -> Field, then: &Statement) -> [Rule; 2] {
    Family::ALL.map(|family| vec![LOCAL_PODS[family].contains([end(family)]), then.clone()])
}

/// Returns rules that allow connections matching a failsafe rule. Outgoing connections are also matched by their
/// destination before DNAT, because the cluster's datastore may be behind a Service.
fn failsafe_rules(direction: Direction) -> Vec<Rule> {
    let mut rules = Vec::new();
    for f in Family::ALL {
        let allow = |peer, port| {
            vec![
                has_ports(),
                failsafe_set(direction, f).contains([peer, Field::CtProtocol, port]),
                goto(MARK_EPOCH),
            ]
        };
        match direction {
            Direction::Ingress => rules.push(allow(client(f), Field::CtSourcePort(Reply))),
            Direction::Egress => rules.extend([
                allow(server(f), Field::CtSourcePort(Reply)),
                allow(Field::CtDestination(Original, f), Field::CtDestinationPort(Original)),
            ]),
        }
        // The rules for other protocols cover all ports, so any two bytes serve as the port.
        let peer = if direction == Direction::Ingress { client(f) } else { server(f) };
        rules.push(vec![
            Statement::ProtocolNotIn(PROTOCOLS_WITH_PORTS.into()),
            failsafe_set(direction, f).contains([peer, Field::CtProtocol, Field::DestinationPort]),
            goto(MARK_EPOCH),
        ]);
    }
    rules
}

/// The packets from a failsafe port that count as replies without conntrack.
#[derive(Clone, Copy)]
enum Replies {
    None,
    All,
    /// Only TCP segments with ACK, which cannot open a connection. Any client can choose a failsafe port as its source port.
    Acknowledging,
}

/// Returns the failsafe rules that match on packet headers. nft 1.0.6 cannot load [`Field::Protocol`] in their key.
fn packet_failsafe_rules(is_incoming: bool, accepted: Replies) -> Vec<Rule> {
    let (requests, replies, peer): (_, _, fn(Family) -> Field) = match is_incoming {
        true => (Direction::Ingress, Direction::Egress, Field::Source),
        false => (Direction::Egress, Direction::Ingress, Field::Destination),
    };
    let mut rules = Vec::new();
    for f in Family::ALL {
        let allow = |direction, port| {
            vec![
                is_family(f),
                failsafe_set(direction, f).contains([peer(f), Field::NextHeader(f), port]),
                ACCEPT,
            ]
        };
        rules.push(allow(requests, Field::DestinationPort));
        let mut reply = allow(replies, Field::SourcePort);
        match accepted {
            Replies::None => continue,
            Replies::Acknowledging => {
                reply.pop();
                reply.extend([is(Field::Protocol, TCP), Statement::HasAck, ACCEPT]);
            }
            Replies::All => {}
        }
        rules.push(reply);
    }
    rules
}

/// Applies the failsafe rules and the link's policies, and marks allowed connections with the policy generation.
fn evaluate_link(point: EvaluationPoint, link: Field) -> Vec<Rule> {
    let mut rules = failsafe_rules(point.direction);
    rules.extend([vec![jump(point.dispatch_name(link))], vec![goto(MARK_EPOCH)]]);
    rules
}

fn to_node(has_pre_dnat: bool) -> Vec<Rule> {
    let mut rules = exemptions(Field::Iifname);
    rules.extend(has_pre_dnat.then(accept_if_pre_dnat_allowed));
    rules.push(vec![is_reply(), goto(REPLIES_IN)]);
    rules.extend(evaluate_link(LOCAL_IN, Field::Iifname));
    rules
}

/// Returns the rules for packets that the node sends. Packets with a non-local source are skipped, because kube-proxy
/// in IPVS mode forwards Service traffic through the output hook. DNATed packets are evaluated in postrouting instead,
/// where their output link is known.
fn from_node() -> Vec<Rule> {
    let mut rules = exemptions(Field::Oifname);
    rules.extend([vec![Statement::FromOtherHost, ACCEPT], vec![is_reply(), goto(REPLIES_OUT)]]);
    rules.extend(failsafe_rules(Direction::Egress));
    rules.extend([
        vec![Statement::IsDnat, ACCEPT],
        vec![jump(LOCAL_OUT.dispatch_name(Field::Oifname))],
        vec![goto(MARK_EPOCH)],
    ]);
    rules
}

/// Returns the postrouting rule that selects the node's own DNATed connections. Forwarded packets also pass this hook,
/// and have an input interface there since Linux 5.7.
fn translated() -> Rule {
    vec![Statement::IsDnat, Statement::InDirection(Original), is(Field::Iif, &[0; 4]), goto(TRANSLATED)]
}

/// Returns the rules for replies that the node sends. Pre-DNAT policies cannot be evaluated on a reply, so if that
/// stage is in use, replies are accepted and the client's next packet decides.
fn replies_out(has_pre_dnat: bool) -> Vec<Rule> {
    if has_pre_dnat { vec![vec![ACCEPT]] } else { evaluate_link(LOCAL_IN, Field::Oifname) }
}

/// Returns the rules that evaluate a forwarded connection on both its input and its output link. They do not mark the
/// connection as allowed, because pod policies are evaluated afterwards.
fn forwarded(has_pre_dnat: bool) -> Vec<Rule> {
    let mut rules =
        vec![accept_current_epoch(), vec![Statement::InState(&[Untracked]), goto(UNTRACKED_FORWARD)]];
    if has_pre_dnat {
        rules.extend([Statement::Marked(ALLOWED_EARLY), is_reply()].map(|it| vec![it, goto(OUTPUT_LINK)]));
    }
    rules.extend([vec![jump(INPUT_LINK)], vec![goto(OUTPUT_LINK)]]);
    rules
}

/// Returns the rules for one link of a forwarded connection. As in Felix, a local pod's link belongs to the host endpoint for
/// all interfaces.
fn forwarded_link(direction: Direction) -> Vec<Rule> {
    let point = EvaluationPoint { stage: Stage::Forwarded, direction };
    let wildcard = goto(point.chain_of(None));
    let (pods, usual, for_replies) = match direction {
        Direction::Ingress => (if_local_pod(client, &wildcard), Field::Iifname, Field::Oifname),
        Direction::Egress => (if_local_pod(server, &wildcard), Field::Oifname, Field::Iifname),
    };
    [pods, [vec![is_reply(), goto(point.dispatch_name(for_replies))], vec![goto(point.dispatch_name(usual))]]]
        .concat()
}

/// Returns a rule that, if a pre-DNAT policy allowed the packet, clears the mark bit and accepts the connection.
fn accept_if_pre_dnat_allowed() -> Rule {
    vec![Statement::Marked(ALLOWED_EARLY), Statement::Unmark(ALLOWED_EARLY), goto(MARK_EPOCH)]
}

fn pre_dnat(stages: &BTreeSet<Stage>) -> Vec<Rule> {
    let point = EvaluationPoint { stage: Stage::BeforeDnat, direction: Direction::Ingress };
    let mut rules = vec![accept_loopback(Field::Iifname)];
    if stages.contains(&Stage::Untracked) {
        rules.push(vec![Statement::InState(&[Untracked]), Statement::Marked(ALLOWED_EARLY), ACCEPT]);
    }
    rules.extend([
        // Another program may have set the bit, or restored it from a connection.
        vec![Statement::Unmark(ALLOWED_EARLY)],
        accept_current_epoch(),
        vec![Statement::InState(&[Invalid]), ACCEPT],
        vec![is_reply(), ACCEPT],
    ]);
    rules.extend(neighbor_discovery());
    rules.extend(if_local_pod(client, &ACCEPT));
    rules.extend(packet_failsafe_rules(true, Replies::None));
    rules.extend([vec![jump(point.dispatch_name(Field::Iifname))], vec![Statement::Mark(ALLOWED_EARLY)]]);
    rules
}

/// Returns the rules of the untracked stage. Every packet is evaluated on its own, and packets that a policy allows
/// bypass conntrack.
fn untracked(direction: Direction) -> Vec<Rule> {
    let is_incoming = direction == Direction::Ingress;
    let link = if is_incoming { Field::Iifname } else { Field::Oifname };
    let mut rules = vec![accept_loopback(link), vec![Statement::Unmark(ALLOWED_EARLY)]];
    rules.extend(neighbor_discovery());
    rules.extend(accept_local_pods(is_incoming));
    rules.extend(packet_failsafe_rules(is_incoming, Replies::All));
    let point = EvaluationPoint { stage: Stage::Untracked, direction };
    rules.extend([
        vec![jump(point.dispatch_name(link))],
        vec![Statement::Notrack, Statement::Mark(ALLOWED_EARLY)],
    ]);
    rules
}

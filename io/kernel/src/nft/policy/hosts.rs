//! Builds the chains and sets for host endpoints, which apply policies to the node's own network interfaces (links).
//!
//! A host endpoint has policies at up to four stages: untracked (before conntrack), pre-DNAT, local (traffic to and
//! from the node), and forwarded. At the last two, a reply is evaluated as part of its connection, so the reply's
//! output link counts as the connection's input link. Traffic on a local pod's own link is subject to that pod's
//! policies instead.

use std::borrow::Cow;
use std::collections::BTreeSet;

use tartan_dataplane::nftables::{Field, Statement};
use tartan_dataplane::policy::{Direction, HostBinding, Stage};
use tartan_model::{Family, IfName};

use super::super::encode::{compare, expressions, load, source_type};
use super::super::uapi::*;
use super::expr::{
    INVALID, UNTRACKED, accept, ct_load, ct_source, endpoint_address, goto, has_direction, header_address,
    in_set, is_dnat, is_in_state, is_locally_generated, jump, original_destination, registers,
    return_verdict, rule, rule_if, verdict_map,
};
use super::layout::{
    Chain, DENY_OTHER, IFNAME_KEY, MARK_EPOCH, Rule, Set, accept_current_epoch, address_key, family_name,
    local_pods_set, neighbor_discovery,
};
use super::peers::{identity_chain, is_by_packet};
use crate::wire::Attributes;

/// Base chain for incoming packets, before conntrack.
pub(super) const RAW: &str = "host_raw";
/// Base chain for incoming packets, after conntrack and before DNAT.
pub(super) const PRE_DNAT: &str = "host_before";
/// Base chain for forwarded packets.
pub(super) const FORWARD: &str = "host_forward";
/// Base chain for packets addressed to the node.
pub(super) const IN: &str = "host_in";
/// Base chain for packets that the node sends, before conntrack.
pub(super) const RAW_OUT: &str = "host_raw_out";
/// Base chain for packets that the node sends, after conntrack and DNAT.
pub(super) const OUT: &str = "host_out";
/// Base chain on the postrouting hook, where the output link of a DNATed packet is known.
pub(super) const OUT_TRANSLATED: &str = "host_out_nat";
// Chains for reply packets that the node receives and sends.
const REPLIES_IN: &str = "host_answers_in";
const REPLIES_OUT: &str = "host_answers_out";
/// Chain for connections that the node opens and whose destination is DNATed.
const TRANSLATED: &str = "host_translated";
// Chains that evaluate a forwarded connection on its input link and on its output link.
const INPUT_LINK: &str = "host_came_by";
const OUTPUT_LINK: &str = "host_leaves_by";

/// Returns the name of a stage's base chain. That chain exists only while the stage is in use.
pub(super) const fn entry(stage: Stage) -> &'static str {
    match stage {
        Stage::Local => IN,
        Stage::Forwarded => FORWARD,
        Stage::BeforeDnat => PRE_DNAT,
        Stage::Untracked => RAW,
    }
}

/// The packet mark bit that tells later chains that a pre-DNAT policy allowed the packet. It differs from
/// [`tartan_dataplane::PASSING`], because a forwarded packet may carry both.
const PRE_DNAT_ALLOWED: u32 = 0x0400_0000;
/// The name of the loopback interface, padded to `IFNAMSIZ`.
const LOOPBACK: &[u8] = b"lo\0\0\0\0\0\0\0\0\0\0\0\0\0\0";

const IPV4_FAILSAFE_KEY: &[(u32, u32)] = &[(TYPE_IPADDR, 4), (TYPE_INET_PROTOCOL, 1), (TYPE_INET_SERVICE, 2)];
const IPV6_FAILSAFE_KEY: &[(u32, u32)] =
    &[(TYPE_IP6ADDR, 16), (TYPE_INET_PROTOCOL, 1), (TYPE_INET_SERVICE, 2)];

/// A stage and direction at which host endpoint policies are evaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EvaluationPoint {
    pub(super) stage: Stage,
    pub(super) direction: Direction,
}

impl EvaluationPoint {
    /// Returns the evaluation points of the given stages. Pre-DNAT policies apply only to incoming traffic, so that
    /// stage has no egress point.
    pub(super) fn of(stages: &BTreeSet<Stage>) -> impl Iterator<Item = EvaluationPoint> + '_ {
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
    pub(super) fn links(self) -> Set {
        Set::new(format!("links_{}", self.name()), NFT_SET_MAP, IFNAME_KEY)
    }

    /// Returns the name of a link's chain. For `None`, returns the default chain, which serves all links without their
    /// own.
    pub(super) fn chain_of(self, link: Option<&IfName>) -> String {
        let link = link.map(|link| format!("_{link}")).unwrap_or_default();
        format!("host_{}{link}", self.name())
    }

    /// Returns the name of the verdict map from the host endpoint's addresses to identities.
    pub(super) fn address_map(self, link: Option<&IfName>, family: Family) -> String {
        format!("{}_{}", self.chain_of(link), family_name(family))
    }

    /// Returns the default chain as it is when no host endpoint uses it. It leaves the packet to later stages or to
    /// other policies.
    pub(super) fn default_chain(self) -> Chain {
        let rules = if is_by_packet(self.stage) { vec![rule([accept()])] } else { Vec::new() };
        Chain { name: self.chain_of(None), rules }
    }

    /// Returns the name of the chain that selects the host endpoint by the packet's input or output link.
    fn dispatch_name(self, link: Field) -> String {
        let way = if link == Field::Iifname { "by_iif" } else { "by_oif" };
        format!("{way}_{}", self.name())
    }

    fn dispatch(self, link: Field) -> Chain {
        let to_link = rule([load(link, 0), verdict_map(&self.links().name)]);
        Chain { name: self.dispatch_name(link), rules: vec![to_link, rule([goto(&self.chain_of(None))])] }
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
pub(super) fn failsafe_set(direction: Direction, family: Family) -> Set {
    let parts = match family {
        Family::Ipv4 => IPV4_FAILSAFE_KEY,
        Family::Ipv6 => IPV6_FAILSAFE_KEY,
    };
    Set::new(format!("open_{direction}_{}", family_name(family)), NFT_SET_INTERVAL | NFT_SET_CONCAT, parts)
}

/// Returns the failsafe sets for all directions and IP families, or none if no stage is in use.
pub(super) fn failsafe_sets(stages: &BTreeSet<Stage>) -> Vec<Set> {
    let all = Direction::ALL.into_iter().filter(|_| !stages.is_empty());
    all.flat_map(|direction| Family::ALL.map(|family| failsafe_set(direction, family))).collect()
}

/// Returns a host endpoint's maps from addresses to identities, and its chain.
pub(super) fn link(row: &HostBinding) -> ([Set; 2], Chain) {
    let HostBinding { stage, direction, .. } = *row;
    let point = EvaluationPoint { stage, direction };
    let name = row.interface.as_ref();
    let maps = Family::ALL.map(|family| {
        Set::new(point.address_map(name, family), NFT_SET_MAP | NFT_SET_INTERVAL, address_key(family))
    });
    let mut rules = Vec::new();
    if stage == Stage::Local {
        rules.push(rule_if(is_in_state(INVALID), goto(DENY_OTHER)));
    }
    for (family, map) in Family::ALL.iter().zip(&maps) {
        rules
            .push(rule_if(endpoint_address(is_by_packet(stage), direction, *family), verdict_map(&map.name)));
    }
    let otherwise = rule([goto(&identity_chain(stage, direction, row.otherwise))]);
    rules.push(Rule { comment: row.about.clone(), ..otherwise });
    (maps, Chain { name: point.chain_of(name), rules })
}

/// Returns the static chains for the given stages. The chains of individual host endpoints are not included.
pub(super) fn chains(stages: &BTreeSet<Stage>) -> Vec<Chain> {
    let has_pre_dnat = stages.contains(&Stage::BeforeDnat);
    let by_links = |point: EvaluationPoint| point.fields().iter().map(move |link| point.dispatch(*link));
    let mut all: Vec<Chain> = EvaluationPoint::of(stages).flat_map(by_links).collect();
    let mut add = |name: &str, rules| all.push(Chain { name: name.into(), rules });
    for stage in stages {
        match stage {
            Stage::Local => {
                add(REPLIES_IN, evaluate_link(LOCAL_OUT, Field::Iifname));
                add(REPLIES_OUT, replies_out(has_pre_dnat));
                add(
                    TRANSLATED,
                    [exemptions(Field::Oifname), evaluate_link(LOCAL_OUT, Field::Oifname)].concat(),
                );
                add(IN, to_node(has_pre_dnat));
                add(OUT, from_node());
                add(OUT_TRANSLATED, vec![translated()]);
            }
            Stage::Forwarded => {
                add(INPUT_LINK, forwarded_link(Direction::Ingress));
                add(OUTPUT_LINK, forwarded_link(Direction::Egress));
                add(FORWARD, forwarded(has_pre_dnat));
            }
            Stage::BeforeDnat => add(PRE_DNAT, pre_dnat()),
            Stage::Untracked => {
                add(RAW, untracked(Direction::Ingress));
                add(RAW_OUT, untracked(Direction::Egress));
            }
        }
    }
    all
}

/// Returns rules that accept traffic without evaluating host endpoint policies: loopback traffic, connections already
/// allowed in the current epoch, untracked packets, and connections of local pods.
fn exemptions(link: Field) -> Vec<Rule> {
    let mut rules =
        vec![accept_loopback(link), accept_current_epoch(), rule_if(is_in_state(UNTRACKED), accept())];
    rules
        .extend([IP_CT_DIR_ORIGINAL, IP_CT_DIR_REPLY].into_iter().flat_map(|of| if_local_pod(of, &accept())));
    rules
}

fn accept_loopback(link: Field) -> Rule {
    rule_if(expressions(&Statement::Is(link, Cow::Borrowed(LOOPBACK))), accept())
}

/// Returns rules that execute `then` if the source of the given conntrack direction is a local pod.
fn if_local_pod(ct_direction: u8, then: &Attributes) -> [Rule; 2] {
    Family::ALL.map(|family| {
        rule([ct_source(ct_direction, family, 0), in_set(&local_pods_set(family)), then.clone()])
    })
}

/// Returns rules that allow connections matching a failsafe rule. Outgoing connections are also matched by their
/// destination before DNAT, because the cluster's datastore may be behind a Service.
fn failsafe_rules(direction: Direction) -> Vec<Rule> {
    let rule_for = |address: Attributes, port: Attributes, family: Family| {
        let protocol = ct_load(NFT_CT_PROTOCOL, None, registers(family));
        rule([address, protocol, port, in_set(&failsafe_set(direction, family).name), goto(MARK_EPOCH)])
    };
    let mut rules = Vec::new();
    for family in Family::ALL {
        let port = registers(family) + 1;
        let other = if direction == Direction::Ingress { IP_CT_DIR_ORIGINAL } else { IP_CT_DIR_REPLY };
        rules.push(rule_for(
            ct_source(other, family, 0),
            ct_load(NFT_CT_PROTO_SRC, Some(IP_CT_DIR_REPLY), port),
            family,
        ));
        if direction == Direction::Egress {
            rules.push(rule_for(
                original_destination(family),
                ct_load(NFT_CT_PROTO_DST, Some(IP_CT_DIR_ORIGINAL), port),
                family,
            ));
        }
    }
    rules
}

/// Returns the failsafe rules for stages that match on packet headers. With `with_replies`, a packet whose source port
/// is a failsafe port is accepted as a reply.
fn packet_failsafe_rules(is_incoming: bool, with_replies: bool) -> Vec<Rule> {
    let (requests, replies) = match is_incoming {
        true => (Direction::Ingress, Direction::Egress),
        false => (Direction::Egress, Direction::Ingress),
    };
    let rule_for = |direction: Direction, port: Field, family: Family| {
        let at = registers(family);
        let ports = vec![load(Field::Protocol, at), load(port, at + 1)];
        let is_in = vec![in_set(&failsafe_set(direction, family).name)];
        rule_if([header_address(is_incoming, family), ports, is_in].concat(), accept())
    };
    let mut rules = Vec::new();
    for family in Family::ALL {
        rules.push(rule_for(requests, Field::DestinationPort, family));
        rules.extend(with_replies.then(|| rule_for(replies, Field::SourcePort, family)));
    }
    rules
}

/// Returns rules that apply the failsafe rules and the link's policies, and mark allowed connections with the current
/// epoch.
fn evaluate_link(point: EvaluationPoint, link: Field) -> Vec<Rule> {
    let mut rules = failsafe_rules(point.direction);
    rules.extend([rule([jump(&point.dispatch_name(link))]), rule([goto(MARK_EPOCH)])]);
    rules
}

fn to_node(has_pre_dnat: bool) -> Vec<Rule> {
    let mut rules = exemptions(Field::Iifname);
    rules.extend(has_pre_dnat.then(|| if_pre_dnat_allowed(MARK_EPOCH)));
    rules.push(rule_if(has_direction(IP_CT_DIR_REPLY), goto(REPLIES_IN)));
    rules.extend(evaluate_link(LOCAL_IN, Field::Iifname));
    rules
}

/// Returns the rules for packets that the node sends. Packets with a non-local source are skipped, because kube-proxy
/// in IPVS mode forwards Service traffic through the output hook. DNATed packets are evaluated in postrouting instead,
/// where their output link is known.
fn from_node() -> Vec<Rule> {
    let mut rules = exemptions(Field::Oifname);
    rules.push(rule([source_type(), compare(NFT_CMP_NEQ, &RTN_LOCAL.to_ne_bytes()), accept()]));
    rules.push(rule_if(has_direction(IP_CT_DIR_REPLY), goto(REPLIES_OUT)));
    rules.extend(failsafe_rules(Direction::Egress));
    rules.push(rule_if(is_dnat(), accept()));
    rules.extend([rule([jump(&LOCAL_OUT.dispatch_name(Field::Oifname))]), rule([goto(MARK_EPOCH)])]);
    rules
}

/// Returns the postrouting rule that selects the node's own DNATed connections. Forwarded packets also pass this hook,
/// and must not match.
fn translated() -> Rule {
    rule_if([is_dnat(), has_direction(IP_CT_DIR_ORIGINAL), is_locally_generated()].concat(), goto(TRANSLATED))
}

/// Returns the rules for replies that the node sends. Pre-DNAT policies cannot be evaluated on a reply, so if that
/// stage is in use, replies are accepted and the client's next packet decides.
fn replies_out(has_pre_dnat: bool) -> Vec<Rule> {
    if has_pre_dnat { vec![rule([accept()])] } else { evaluate_link(LOCAL_IN, Field::Oifname) }
}

/// Returns the rules that evaluate a forwarded connection on both its input and its output link. They do not mark the
/// connection with the epoch, because pod policies are evaluated afterwards.
fn forwarded(has_pre_dnat: bool) -> Vec<Rule> {
    let mut rules = vec![accept_current_epoch(), rule_if(is_in_state(UNTRACKED), accept())];
    if has_pre_dnat {
        rules.extend([
            if_pre_dnat_allowed(OUTPUT_LINK),
            rule_if(has_direction(IP_CT_DIR_REPLY), goto(OUTPUT_LINK)),
        ]);
    }
    rules.extend([rule([jump(INPUT_LINK)]), rule([goto(OUTPUT_LINK)])]);
    rules
}

/// Returns the rules for one link of a forwarded connection. A local pod's link is not a host endpoint, and is skipped.
fn forwarded_link(direction: Direction) -> Vec<Rule> {
    let (pod, usual, for_replies) = match direction {
        Direction::Ingress => (IP_CT_DIR_ORIGINAL, Field::Iifname, Field::Oifname),
        Direction::Egress => (IP_CT_DIR_REPLY, Field::Oifname, Field::Iifname),
    };
    let point = EvaluationPoint { stage: Stage::Forwarded, direction };
    let mut rules = Vec::from(if_local_pod(pod, &return_verdict()));
    rules.push(rule_if(has_direction(IP_CT_DIR_REPLY), goto(&point.dispatch_name(for_replies))));
    rules.push(rule([goto(&point.dispatch_name(usual))]));
    rules
}

/// Returns a rule that, if a pre-DNAT policy allowed the packet, clears the mark bit and continues in the chain `then`.
fn if_pre_dnat_allowed(then: &str) -> Rule {
    let has_it = [Statement::Marked(PRE_DNAT_ALLOWED), Statement::Unmark(PRE_DNAT_ALLOWED)];
    rule_if(has_it.iter().flat_map(expressions).collect(), goto(then))
}

fn pre_dnat() -> Vec<Rule> {
    let point = EvaluationPoint { stage: Stage::BeforeDnat, direction: Direction::Ingress };
    let mut rules = vec![
        accept_loopback(Field::Iifname),
        accept_current_epoch(),
        rule_if(is_in_state(INVALID | UNTRACKED), accept()),
        rule_if(has_direction(IP_CT_DIR_REPLY), accept()),
    ];
    rules.extend(if_local_pod(IP_CT_DIR_ORIGINAL, &accept()));
    rules.extend(packet_failsafe_rules(true, false));
    rules.push(rule([jump(&point.dispatch_name(Field::Iifname))]));
    rules.push(rule(expressions(&Statement::Mark(PRE_DNAT_ALLOWED))));
    rules
}

/// Returns the rules of the untracked stage. Every packet is evaluated on its own, and packets that a policy allows
/// bypass conntrack.
fn untracked(direction: Direction) -> Vec<Rule> {
    let is_incoming = direction == Direction::Ingress;
    let link = if is_incoming { Field::Iifname } else { Field::Oifname };
    let mut rules = vec![accept_loopback(link)];
    rules.extend(neighbor_discovery());
    rules.extend(Family::ALL.map(|family| {
        let is_of_pod = [header_address(is_incoming, family), vec![in_set(&local_pods_set(family))]].concat();
        rule_if(is_of_pod, accept())
    }));
    rules.extend(packet_failsafe_rules(is_incoming, true));
    rules.push(rule([jump(&EvaluationPoint { stage: Stage::Untracked, direction }.dispatch_name(link))]));
    rules.push(rule(expressions(&Statement::Notrack)));
    rules
}

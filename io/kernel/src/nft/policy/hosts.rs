//! The sets and chains that judge links of the node itself.
//!
//! Where packets are tracked, answers are judged as their connection: the link that they leave by stands for the one that it
//! came in by. What pods of this node send or receive by their own links is theirs, and not the node's.

use std::borrow::Cow;
use std::collections::BTreeSet;

use tartan_dataplane::nftables::{Field, Statement};
use tartan_dataplane::policy::{Direction, HostJudged, Stage};
use tartan_model::{Family, IfName};

use super::super::encode::{compare, expressions, load, source_type};
use super::super::uapi::*;
use super::peers::{identity_chain, is_by_packet};
use super::shape::{
    A_LINK, Chain, DENY_ODD, JUDGED, Rule, Set, address, among_neighbors, here_set, known, word,
};
use super::terms::{
    INVALID, UNTRACKED, accept, back, called, end, goes, goto, in_header, is_in_state, is_of_node,
    is_translated, jump, looked_up, mapped, own_end, registers, rule, rule_if, tracked,
};
use crate::wire::Attributes;

/// The chains that packets enter by themselves: as they come in, before connections are tracked and before their destination is
/// translated; as they pass through; to the node; as it sends them, before and after they are tracked and translated.
pub(super) const RAW: &str = "host_raw";
pub(super) const BEFORE: &str = "host_before";
pub(super) const FORWARD: &str = "host_forward";
pub(super) const IN: &str = "host_in";
pub(super) const RAW_OUT: &str = "host_raw_out";
pub(super) const OUT: &str = "host_out";
pub(super) const OUT_TRANSLATED: &str = "host_out_nat";
/// What others answer the node, and the node others.
const ANSWERS_IN: &str = "host_answers_in";
const ANSWERS_OUT: &str = "host_answers_out";
/// What the node sends to somebody else than it called.
const TRANSLATED: &str = "host_translated";
/// The two links that packets pass which are forwarded.
const CAME_BY: &str = "host_came_by";
const LEAVES_BY: &str = "host_leaves_by";

/// The chain that tells whether links are judged at a stage.
pub(super) const fn entry(stage: Stage) -> &'static str {
    match stage {
        Stage::Local => IN,
        Stage::Forwarded => FORWARD,
        Stage::BeforeDnat => BEFORE,
        Stage::Untracked => RAW,
    }
}

/// The bit of the packet mark that a first packet has once it may pass, by the address that was called. [`tartan_dataplane::PASSING`] is
/// another one: packets that are forwarded may have both.
const MAY_PASS: u32 = 0x0400_0000;
/// The loopback interface, as long as names of interfaces are.
const LOOPBACK: &[u8] = b"lo\0\0\0\0\0\0\0\0\0\0\0\0\0\0";

const IPV4_OPEN: &[(u32, u32)] = &[(TYPE_IPADDR, 4), (TYPE_INET_PROTOCOL, 1), (TYPE_INET_SERVICE, 2)];
const IPV6_OPEN: &[(u32, u32)] = &[(TYPE_IP6ADDR, 16), (TYPE_INET_PROTOCOL, 1), (TYPE_INET_SERVICE, 2)];

/// A stage and a direction at which links are judged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub(super) stage: Stage,
    pub(super) direction: Direction,
}

impl Place {
    /// Those of some stages. Nobody calls the node's own address from within, so what is called has one direction.
    pub(super) fn of(stages: &BTreeSet<Stage>) -> impl Iterator<Item = Place> + '_ {
        let both = |stage: &Stage| Direction::ALL.map(|direction| Place { stage: *stage, direction });
        let called_out = Place { stage: Stage::BeforeDnat, direction: Direction::Egress };
        stages.iter().flat_map(both).filter(move |place| *place != called_out)
    }

    fn word(self) -> String {
        let stage = match self.stage {
            Stage::Local => "local",
            Stage::Forwarded => "forwarded",
            Stage::BeforeDnat => "called",
            Stage::Untracked => "untracked",
        };
        format!("{stage}_{}", self.direction)
    }

    /// The map from links to chains.
    pub(super) fn links(self) -> Set {
        Set::new(format!("links_{}", self.word()), NFT_SET_MAP, A_LINK)
    }

    /// The chain of a link, or of all that have none.
    pub(super) fn chain_of(self, link: Option<&IfName>) -> String {
        let link = link.map(|link| format!("_{link}")).unwrap_or_default();
        format!("host_{}{link}", self.word())
    }

    /// The map from addresses at this end to identities.
    pub(super) fn own_map(self, link: Option<&IfName>, family: Family) -> String {
        format!("{}_{}", self.chain_of(link), word(family))
    }

    /// The chain of all other links while nothing judges them: the packet goes on to other stages, or to other policies.
    pub(super) fn unjudged(self) -> Chain {
        let rules = if is_by_packet(self.stage) { vec![rule([accept()])] } else { Vec::new() };
        Chain { name: self.chain_of(None), rules }
    }

    /// The chain that leads on by the link that a packet came in by, or by that which it leaves by.
    fn by(self, link: Field) -> String {
        let way = if link == Field::Iifname { "by_iif" } else { "by_oif" };
        format!("{way}_{}", self.word())
    }

    fn dispatch(self, link: Field) -> Chain {
        let to_link = rule([load(link, 0), mapped(&self.links().name)]);
        Chain { name: self.by(link), rules: vec![to_link, rule([goto(&self.chain_of(None))])] }
    }

    /// By which links packets are judged here.
    fn fields(self) -> &'static [Field] {
        match (self.stage, self.direction) {
            (Stage::Local | Stage::Forwarded, _) => &[Field::Iifname, Field::Oifname],
            (_, Direction::Ingress) => &[Field::Iifname],
            (_, Direction::Egress) => &[Field::Oifname],
        }
    }
}

const LOCAL_IN: Place = Place { stage: Stage::Local, direction: Direction::Ingress };
const LOCAL_OUT: Place = Place { stage: Stage::Local, direction: Direction::Egress };

/// The sets of connections that pass in any case: address, protocol and server's port.
pub(super) fn open_set(direction: Direction, family: Family) -> Set {
    let parts = match family {
        Family::Ipv4 => IPV4_OPEN,
        Family::Ipv6 => IPV6_OPEN,
    };
    Set::new(format!("open_{direction}_{}", word(family)), NFT_SET_INTERVAL | NFT_SET_CONCAT, parts)
}

/// All of them, if there are any.
pub(super) fn open_sets(stages: &BTreeSet<Stage>) -> Vec<Set> {
    let all = Direction::ALL.into_iter().filter(|_| !stages.is_empty());
    all.flat_map(|direction| Family::ALL.map(|family| open_set(direction, family))).collect()
}

/// What a link is made of: the maps of addresses at this end, and its chain.
pub(super) fn link(row: &HostJudged) -> ([Set; 2], Chain) {
    let HostJudged { stage, direction, .. } = *row;
    let place = Place { stage, direction };
    let name = row.interface.as_ref();
    let maps = Family::ALL
        .map(|family| Set::new(place.own_map(name, family), NFT_SET_MAP | NFT_SET_INTERVAL, address(family)));
    let mut rules = Vec::new();
    if stage == Stage::Local {
        rules.push(rule_if(is_in_state(INVALID), goto(DENY_ODD)));
    }
    for (family, map) in Family::ALL.iter().zip(&maps) {
        rules.push(rule_if(own_end(is_by_packet(stage), direction, *family), mapped(&map.name)));
    }
    let otherwise = rule([goto(&identity_chain(stage, direction, row.otherwise))]);
    rules.push(Rule { about: row.about.clone(), ..otherwise });
    (maps, Chain { name: place.chain_of(name), rules })
}

/// The chains of these stages, but those of links.
pub(super) fn chains(stages: &BTreeSet<Stage>) -> Vec<Chain> {
    let asks_called = stages.contains(&Stage::BeforeDnat);
    let by_links = |place: Place| place.fields().iter().map(move |link| place.dispatch(*link));
    let mut all: Vec<Chain> = Place::of(stages).flat_map(by_links).collect();
    let mut add = |name: &str, rules| all.push(Chain { name: name.into(), rules });
    for stage in stages {
        match stage {
            Stage::Local => {
                add(ANSWERS_IN, judged_by(LOCAL_OUT, Field::Iifname));
                add(ANSWERS_OUT, answers_out(asks_called));
                add(TRANSLATED, [passes(Field::Oifname), judged_by(LOCAL_OUT, Field::Oifname)].concat());
                add(IN, to_node(asks_called));
                add(OUT, from_node());
                add(OUT_TRANSLATED, vec![translated()]);
            }
            Stage::Forwarded => {
                add(CAME_BY, of_forwarded(Direction::Ingress));
                add(LEAVES_BY, of_forwarded(Direction::Egress));
                add(FORWARD, forwarded(asks_called));
            }
            Stage::BeforeDnat => add(BEFORE, before()),
            Stage::Untracked => {
                add(RAW, untracked(Direction::Ingress));
                add(RAW_OUT, untracked(Direction::Egress));
            }
        }
    }
    all
}

/// What nobody asks policies about: packets within the node, those of connections that were judged in the epoch of now, those that
/// are not tracked, and those of pods of this node.
fn passes(link: Field) -> Vec<Rule> {
    let mut rules = vec![within_node(link), known(), rule_if(is_in_state(UNTRACKED), accept())];
    rules.extend([IP_CT_DIR_ORIGINAL, IP_CT_DIR_REPLY].into_iter().flat_map(|of| of_pod(of, &accept())));
    rules
}

fn within_node(link: Field) -> Rule {
    rule_if(expressions(&Statement::Is(link, Cow::Borrowed(LOOPBACK))), accept())
}

/// Whether a pod of this node is an end of the connection.
fn of_pod(end_of: u8, then: &Attributes) -> [Rule; 2] {
    Family::ALL.map(|family| rule([end(end_of, family, 0), looked_up(&here_set(family)), then.clone()]))
}

/// Whether the connection is open whatever policies say. What the node opens is also looked for by the address that was called:
/// the store may be behind a Service.
fn is_open(direction: Direction) -> Vec<Rule> {
    let rule_for = |address: Attributes, port: Attributes, family: Family| {
        let protocol = tracked(NFT_CT_PROTOCOL, None, registers(family));
        rule([address, protocol, port, looked_up(&open_set(direction, family).name), goto(JUDGED)])
    };
    let mut rules = Vec::new();
    for family in Family::ALL {
        let port = registers(family) + 1;
        let other = if direction == Direction::Ingress { IP_CT_DIR_ORIGINAL } else { IP_CT_DIR_REPLY };
        rules.push(rule_for(
            end(other, family, 0),
            tracked(NFT_CT_PROTO_SRC, Some(IP_CT_DIR_REPLY), port),
            family,
        ));
        if direction == Direction::Egress {
            rules.push(rule_for(
                called(family),
                tracked(NFT_CT_PROTO_DST, Some(IP_CT_DIR_ORIGINAL), port),
                family,
            ));
        }
    }
    rules
}

/// The same by a packet's header, where no connection is known. A packet that comes from an open port is an answer.
fn is_open_by_packet(comes_in: bool, with_answers: bool) -> Vec<Rule> {
    let (calls, answers) = match comes_in {
        true => (Direction::Ingress, Direction::Egress),
        false => (Direction::Egress, Direction::Ingress),
    };
    let rule_for = |direction: Direction, port: Field, family: Family| {
        let at = registers(family);
        let ports = vec![load(Field::Protocol, at), load(port, at + 1)];
        let is_in = vec![looked_up(&open_set(direction, family).name)];
        rule_if([in_header(comes_in, family), ports, is_in].concat(), accept())
    };
    let mut rules = Vec::new();
    for family in Family::ALL {
        rules.push(rule_for(calls, Field::DestinationPort, family));
        rules.extend(with_answers.then(|| rule_for(answers, Field::SourcePort, family)));
    }
    rules
}

/// Has the policies of a link decide. What they let pass bears the epoch of now.
fn judged_by(place: Place, link: Field) -> Vec<Rule> {
    let mut rules = is_open(place.direction);
    rules.extend([rule([jump(&place.by(link))]), rule([goto(JUDGED)])]);
    rules
}

fn to_node(asks_called: bool) -> Vec<Rule> {
    let mut rules = passes(Field::Iifname);
    rules.extend(asks_called.then(|| may_pass(JUDGED)));
    rules.push(rule_if(goes(IP_CT_DIR_REPLY), goto(ANSWERS_IN)));
    rules.extend(judged_by(LOCAL_IN, Field::Iifname));
    rules
}

/// kube-proxy in IPVS mode passes packets of others on to a Service like those of the node: they have another source. By which
/// link a packet leaves whose destination was translated is only known later.
fn from_node() -> Vec<Rule> {
    let mut rules = passes(Field::Oifname);
    rules.push(rule([source_type(), compare(NFT_CMP_NEQ, &RTN_LOCAL.to_ne_bytes()), accept()]));
    rules.push(rule_if(goes(IP_CT_DIR_REPLY), goto(ANSWERS_OUT)));
    rules.extend(is_open(Direction::Egress));
    rules.push(rule_if(is_translated(), accept()));
    rules.extend([rule([jump(&LOCAL_OUT.by(Field::Oifname))]), rule([goto(JUDGED)])]);
    rules
}

/// Packets of others come here, too.
fn translated() -> Rule {
    rule_if([is_translated(), goes(IP_CT_DIR_ORIGINAL), is_of_node()].concat(), goto(TRANSLATED))
}

/// Where the address that was called counts, the client's next packet decides: an answer does not show that address.
fn answers_out(asks_called: bool) -> Vec<Rule> {
    if asks_called { vec![rule([accept()])] } else { judged_by(LOCAL_IN, Field::Oifname) }
}

/// Both links are asked, and none notes the epoch: the policies of pods come behind.
fn forwarded(asks_called: bool) -> Vec<Rule> {
    let mut rules = vec![known(), rule_if(is_in_state(UNTRACKED), accept())];
    if asks_called {
        rules.extend([may_pass(LEAVES_BY), rule_if(goes(IP_CT_DIR_REPLY), goto(LEAVES_BY))]);
    }
    rules.extend([rule([jump(CAME_BY)]), rule([goto(LEAVES_BY)])]);
    rules
}

/// A pod's own link is none of the node's.
fn of_forwarded(direction: Direction) -> Vec<Rule> {
    let (pod, usual, of_answers) = match direction {
        Direction::Ingress => (IP_CT_DIR_ORIGINAL, Field::Iifname, Field::Oifname),
        Direction::Egress => (IP_CT_DIR_REPLY, Field::Oifname, Field::Iifname),
    };
    let place = Place { stage: Stage::Forwarded, direction };
    let mut rules = Vec::from(of_pod(pod, &back()));
    rules.push(rule_if(goes(IP_CT_DIR_REPLY), goto(&place.by(of_answers))));
    rules.push(rule([goto(&place.by(usual))]));
    rules
}

/// A packet that may pass by the address that was called loses its mark, and goes on there.
fn may_pass(then: &str) -> Rule {
    let has_it = [Statement::Marked(MAY_PASS), Statement::Unmark(MAY_PASS)];
    rule_if(has_it.iter().flat_map(expressions).collect(), goto(then))
}

fn before() -> Vec<Rule> {
    let place = Place { stage: Stage::BeforeDnat, direction: Direction::Ingress };
    let mut rules = vec![
        within_node(Field::Iifname),
        known(),
        rule_if(is_in_state(INVALID | UNTRACKED), accept()),
        rule_if(goes(IP_CT_DIR_REPLY), accept()),
    ];
    rules.extend(of_pod(IP_CT_DIR_ORIGINAL, &accept()));
    rules.extend(is_open_by_packet(true, false));
    rules.push(rule([jump(&place.by(Field::Iifname))]));
    rules.push(rule(expressions(&Statement::Mark(MAY_PASS))));
    rules
}

/// Each packet is judged by itself, and what may pass is not tracked.
fn untracked(direction: Direction) -> Vec<Rule> {
    let comes_in = direction == Direction::Ingress;
    let link = if comes_in { Field::Iifname } else { Field::Oifname };
    let mut rules = vec![within_node(link)];
    rules.extend(among_neighbors());
    rules.extend(Family::ALL.map(|family| {
        let is_of_pod = [in_header(comes_in, family), vec![looked_up(&here_set(family))]].concat();
        rule_if(is_of_pod, accept())
    }));
    rules.extend(is_open_by_packet(comes_in, true));
    rules.push(rule([jump(&Place { stage: Stage::Untracked, direction }.by(link))]));
    rules.push(rule(expressions(&Statement::Notrack)));
    rules
}

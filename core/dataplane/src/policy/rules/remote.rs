//! The sets and chains that apply remote pods' ingress policies to connections from local pods. All of them are static.
//!
//! The numbers of the identity and then of the peer set pass from one lookup to the next in the packet's priority. A
//! register would be cheaper, but `nft` aborts when it lists such a rule. The chain that is running records the
//! original priority, so only the values up to [`MAX_KEPT_PRIORITY`] are restored.

use tartan_model::Family;

use super::peers::ICMP_PROTOCOLS;
use super::shared::{LOCAL_PODS, client, deny_chain, has_ports, server};
use crate::by_family;
use crate::nftables::CtDirection::{Original, Reply};
use crate::nftables::KeyType::{self, Address, Port, Protocol};
use crate::nftables::{
    ByFamily, Chain, Data, Field, RETURN, Rule, Set, Statement, goto, is, is_family, jump,
};
use crate::policy::Direction;

/// The highest priority that routing assigns (`rt_tos2priority`), and that a socket may set without privileges.
const MAX_KEPT_PRIORITY: u32 = 6;

/// The type of an identity's or a peer set's number.
const NUMBER: KeyType = KeyType::Priority;
const TO_NUMBER: Data = Data::Values(&[NUMBER]);

/// Maps the address of a remote pod to its identity.
pub static PODS: ByFamily =
    by_family!("remote_pods", |name, F| Set::new(name, &[Address(F)]).with(TO_NUMBER));
/// Maps an identity, a protocol and a server port to a peer set.
pub static PORTS: Set = Set::new("remote_ports", &[NUMBER, Protocol, Port]).with(TO_NUMBER);
/// Maps an identity and a whole protocol to a peer set.
pub static PROTOCOLS: Set = Set::new("remote_protocols", &[NUMBER, Protocol]).with(TO_NUMBER);
/// Maps an identity, a protocol, and ranges of server and client ports to a peer set. The kernel copies an interval map on each
/// change, so this one holds only what the other two cannot.
pub static RANGES: Set =
    Set::new("remote_ranges", &[NUMBER, Protocol, Port, Port]).with(TO_NUMBER).intervals();
/// Maps each identity to the peer set for all other ports.
pub static IDENTITIES: Set = Set::new("remote_identities", &[NUMBER]).with(TO_NUMBER);
/// All peer sets. No rule reads this set. It records those peer sets that have no other element.
pub static PEER_SETS: Set = Set::new("remote_peer_sets", &[NUMBER]);
/// The peer sets that allow local pods without an entry.
pub static OPEN: ByFamily = by_family!("remote_open", |name, F| Set::new(name, &[NUMBER]));
/// The entries of the peer sets that allow a local pod.
pub static ALLOWED: ByFamily = by_family!("remote_allow", |name, F| Set::new(name, &[NUMBER, Address(F)]));
/// The entries of the peer sets that deny a local pod.
pub static DENIED: ByFamily = by_family!("remote_deny", |name, F| Set::new(name, &[NUMBER, Address(F)]));

/// The first chain.
const ENTRY: &str = "remote";
// Chains that look up the peer set for an identity and a port, and store its number in the packet's priority.
const BY_PORT: &str = "remote_by_port";
const BY_ICMP_TYPE: &str = "remote_by_icmp_type";
/// Chain that gives the peer set's verdict.
const BY_CLIENT: &str = "remote_by_client";
const CURRENT: [Field; 1] = [Field::Priority];

pub(super) fn sets() -> impl Iterator<Item = &'static Set> {
    let by_family = [&PODS, &OPEN, &ALLOWED, &DENIED].into_iter().flat_map(|sets| &sets.0);
    [&PORTS, &PROTOCOLS, &RANGES, &IDENTITIES, &PEER_SETS].into_iter().chain(by_family)
}

/// Returns the rule that applies the server's ingress policies, if the server is a remote pod and the client is local.
pub(super) fn entry() -> Rule {
    vec![jump(ENTRY)]
}

pub(super) fn chains() -> Vec<Chain> {
    let lookup = |priority: u32| format!("remote_priority_{priority}");
    let mut entry: Vec<Rule> = Family::ALL.map(|f| vec![LOCAL_PODS[f].lacks([client(f)]), RETURN]).into();
    let mut all = Vec::new();
    for priority in 0..=MAX_KEPT_PRIORITY {
        entry.push(vec![is(Field::Priority, priority.to_ne_bytes().to_vec()), goto(lookup(priority))]);
        let check = format!("remote_check_{priority}");
        let identify = |f| vec![set_number(&PODS[f], vec![server(f)]), goto(check.clone())];
        all.push(Chain::new(lookup(priority), Family::ALL.map(identify).into()));
        let rules = [jump(BY_PORT), jump(BY_CLIENT), Statement::SetPriorityTo(priority)];
        all.push(Chain::new(check, rules.map(|statement| vec![statement]).into()));
    }
    entry.push(vec![goto(lookup(0))]);
    all.extend([
        Chain::new(ENTRY, entry),
        Chain::new(BY_PORT, by_port()),
        // Conntrack stores the ICMP type and code as the original destination port (`struct nf_conntrack_tuple`).
        Chain::new(BY_ICMP_TYPE, find_peer_set(Field::CtDestinationPort(Original)).into()),
        Chain::new(BY_CLIENT, by_client()),
    ]);
    all
}

fn by_port() -> Vec<Rule> {
    let mut rules: Vec<Rule> =
        ICMP_PROTOCOLS.map(|protocol| vec![is(Field::CtProtocol, vec![protocol]), goto(BY_ICMP_TYPE)]).into();
    rules.extend(find_peer_set(Field::CtSourcePort(Reply)));
    rules
}

/// Returns the rules that select the peer set for the server port in this field. A missing identity denies everything.
fn find_peer_set(port: Field) -> [Rule; 5] {
    let range = vec![Field::OrderedPriority, Field::CtProtocol, port, Field::CtSourcePort(Original)];
    [
        vec![has_ports(), set_number(&PORTS, vec![Field::Priority, Field::CtProtocol, port]), RETURN],
        vec![has_ports(), set_number(&RANGES, range), RETURN],
        vec![set_number(&PROTOCOLS, vec![Field::Priority, Field::CtProtocol]), RETURN],
        vec![set_number(&IDENTITIES, CURRENT.into()), RETURN],
        vec![deny()],
    ]
}

fn by_client() -> Vec<Rule> {
    let entry = |sets: &ByFamily, f| sets[f].contains([Field::Priority, client(f)]);
    let mut rules: Vec<Rule> = Family::ALL.map(|f| vec![entry(&ALLOWED, f), RETURN]).into();
    rules.extend(Family::ALL.map(|f| vec![entry(&DENIED, f), deny()]));
    rules.extend(Family::ALL.map(|f| vec![is_family(f), OPEN[f].contains(CURRENT), RETURN]));
    rules.push(vec![deny()]);
    rules
}

fn set_number(map: &Set, key: Vec<Field>) -> Statement {
    Statement::SetPriority(map.name.clone(), key)
}

fn deny() -> Statement {
    goto(deny_chain(Direction::Ingress))
}

//! The sets and chains that apply remote pods' ingress policies to connections from local pods. All of them are static.
//!
//! The numbers of the identity and then of the peer set pass from one lookup to the next in the packet's priority. A
//! register would be cheaper, but `nft` aborts when it lists such a rule. The chain that is running records the
//! original priority, so only the values up to [`MAX_KEPT_PRIORITY`] are restored.

use tartan_model::{Family, PortBlock};

use super::peers::ICMP_PROTOCOLS;
use super::shared::{LOCAL_PODS, client, deny_chain, server};
use crate::by_family;
use crate::nftables::CtDirection::{Original, Reply};
use crate::nftables::KeyType::{self, Address, Port, Protocol};
use crate::nftables::{
    ByFamily, Chain, Data, Field, RETURN, Rule, Set, Statement, goto, is, is_family, jump,
};
use crate::policy::Direction;

/// The highest priority that routing assigns (`rt_tos2priority`), and that a socket may set without privileges.
const MAX_KEPT_PRIORITY: u32 = 6;

/// The type of an identity's or a peer set's number. `nft` prints it in hexadecimal.
const NUMBER: KeyType = KeyType::Mark;
const TO_NUMBER: Data = Data::Values(&[NUMBER]);

/// Maps the address of a remote pod to its identity.
pub static PODS: ByFamily =
    by_family!("remote_pods", |name, F| Set::new(name, &[Address(F)]).with(TO_NUMBER));
/// Maps an identity, the [`masks`] of two port blocks, the protocol, and the first server and client port to a peer set.
pub static PORTS: Set = Set::new("remote_ports", &[NUMBER, NUMBER, Protocol, Port, Port]).with(TO_NUMBER);
/// The identities that have conditions on client ports.
pub static WITH_CLIENT_PORTS: Set = Set::new("remote_with_client_ports", &[NUMBER]);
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

/// The first chain. It is empty in an idle table.
pub const ENTRY: &str = "remote";
// Chains that look up the peer set for an identity and a port, and store its number in the packet's priority.
const BY_PORT: &str = "remote_by_port";
const BY_ICMP_TYPE: &str = "remote_by_icmp_type";
const BY_CLIENT_PORT: &str = "remote_by_client_port";
/// Chain that gives the peer set's verdict.
const BY_CLIENT: &str = "remote_by_client";
const CURRENT: [Field; 1] = [Field::Priority];

/// Returns the second field of a key in [`PORTS`].
pub const fn masks(server: u16, client: u16) -> u32 {
    (server as u32) << 16 | client as u32
}

pub(super) fn sets() -> impl Iterator<Item = &'static Set> {
    let by_family = [&PODS, &OPEN, &ALLOWED, &DENIED].into_iter().flat_map(|sets| &sets.0);
    [&PORTS, &WITH_CLIENT_PORTS, &IDENTITIES, &PEER_SETS].into_iter().chain(by_family)
}

/// Returns the rule that applies the server's ingress policies, if the server is a remote pod and the client is local.
pub(super) fn entry() -> Rule {
    vec![jump(ENTRY)]
}

pub(super) fn chains(is_idle: bool) -> Vec<Chain> {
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
        Chain::new(BY_ICMP_TYPE, by_icmp_type()),
        Chain::new(BY_CLIENT_PORT, by_client_port()),
        Chain::new(BY_CLIENT, by_client()),
    ]);
    if is_idle {
        all.iter_mut().for_each(|chain| chain.rules.clear());
    }
    all
}

fn by_port() -> Vec<Rule> {
    let mut rules: Vec<Rule> =
        ICMP_PROTOCOLS.map(|protocol| vec![is(Field::CtProtocol, vec![protocol]), goto(BY_ICMP_TYPE)]).into();
    rules.extend(PortBlock::MASKS.map(|mask| find_block(Field::CtSourcePortBits(Reply, mask), mask, 0)));
    rules.push(vec![WITH_CLIENT_PORTS.contains(CURRENT), goto(BY_CLIENT_PORT)]);
    rules.extend(other_ports());
    rules
}

/// Conntrack stores the ICMP type and code as the original destination port (`struct nf_conntrack_tuple`).
fn by_icmp_type() -> Vec<Rule> {
    let find = |mask| find_block(Field::CtDestinationPortBits(Original, mask), mask, 0);
    PortBlock::MASKS.map(find).into_iter().chain(other_ports()).collect()
}

fn by_client_port() -> Vec<Rule> {
    let client_masks = PortBlock::MASKS.into_iter().filter(|mask| *mask != 0);
    let find =
        |client| PortBlock::MASKS.map(|mask| find_block(Field::CtSourcePortBits(Reply, mask), mask, client));
    client_masks.flat_map(find).chain(other_ports()).collect()
}

fn find_block(server: Field, server_mask: u16, client_mask: u16) -> Rule {
    let masks = Field::Constant(masks(server_mask, client_mask));
    let client = Field::CtSourcePortBits(Original, client_mask);
    vec![set_number(&PORTS, vec![Field::Priority, masks, Field::CtProtocol, server, client]), RETURN]
}

/// Returns the rules that select the identity's default peer set. A missing identity denies everything.
fn other_ports() -> [Rule; 2] {
    [vec![set_number(&IDENTITIES, CURRENT.into()), RETURN], vec![deny()]]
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

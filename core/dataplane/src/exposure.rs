//! The table that limits who can reach what through this node: outside machines reach pods only at published ports, pods do not
//! reach an unprotected store, and a host that did not forward packets before Tartan does not become a router.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tartan_model::{Family, IfName, NAME_SERVERS};

use crate::by_family;
use crate::docker::{BRIDGE, is_link};
use crate::nftables::CtState::{Established, Invalid, New, Related, Untracked};
use crate::nftables::Field::{Destination, DestinationPort, Iifkind, Iifname, Oifkind, Oifname, Source};
use crate::nftables::KeyType::{Address, Port, Prefix};
use crate::nftables::{
    ACCEPT, ByFamily, Chain, DEVICES, Field, Hook, PODS, RETURN, Rule, Set, Statement, TCP, Table, TableId,
    goto, is, is_address, is_family, is_not, jump,
};
use crate::reason::{Reason, deny};
use crate::reserved::{mark, priority};

pub const TABLE: TableId = TableId::inet("tartan.exposure");
/// The reasons for which this table drops packets.
pub const REASONS: [Reason; 3] = [Reason::Control, Reason::Unpublished, Reason::Transit];

const NAME_SERVER_CHAIN: &str = "to_name_server";
const FROM_OUTSIDE: &str = "from_outside";
const FROM_UPLINK: &str = "from_uplink";
/// The name prefixes of other runtimes' links, for which their own rules decide. Most runtimes write the forwarding sysctls only if
/// they are off, so the agent cannot tell that they need forwarding. The CNI plugin `ptp` has no bridge.
const RUNTIME_LINKS: [&[u8]; 10] =
    [b"docker", b"br-", b"podman", b"cni", b"veth", b"nomad", b"virbr", b"lxcbr", b"lxdbr", b"incusbr"];

/// The pod ranges of all networks, each paired with itself.
pub static POOLS: ByFamily = by_family!("pools", |name, F| Set::new(name, &[Prefix(F); 2]).intervals());
/// The pod ranges that outside machines cannot connect to, each paired with itself.
pub static CLOSED: ByFamily = by_family!("closed", |name, F| Set::new(name, &[Prefix(F); 2]).intervals());
/// The clients that can connect to a closed range all the same, each paired with that range.
pub static ADMITTED: ByFamily = by_family!("admitted", |name, F| Set::new(name, &[Prefix(F); 2]).intervals());
/// The addresses of the other nodes, which reach all pods.
pub static NODES: ByFamily = by_family!("peers", |name, F| Set::new(name, &[Address(F)]));
/// The addresses and TCP ports of a store without authentication.
pub static STORE: ByFamily = by_family!("store", |name, F| Set::new(name, &[Address(F), Port]));
/// The TCP ports of such a store that runs on this node, and may listen on all of its addresses.
pub static LOCAL_STORE_PORTS: Set = Set::new("local_store_ports", &[Port]);

/// The optional parts of the table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Options {
    /// The families that the agent forwards.
    pub forwarded: Vec<Family>,
    /// True if any range is [`CLOSED`]. Its rules make the kernel track connections.
    pub closes_pods: bool,
    pub guards_store: bool,
    pub has_name_server: bool,
}

/// The state of the host that the table depends on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Forwarding {
    /// The families whose forwarding only Tartan has asked for.
    pub confined: BTreeSet<Family>,
    /// True if Docker has a bridge whose protection may depend on a DROP policy of iptables.
    pub guards_docker: bool,
    /// Bridges that connect this host to other machines.
    pub uplink_bridges: BTreeSet<IfName>,
}

/// Returns the table without the chains that depend on the host. See [`add_host_chains`].
pub fn table(options: &Options) -> Table {
    let mut chains = Vec::from(REASONS.map(|reason| reason.drop_chain(reason.chain(), Iifname)));
    if options.closes_pods {
        chains.push(Chain::new(FROM_OUTSIDE, from_outside()));
    }
    let mut arriving = Vec::new();
    if options.guards_store {
        chains.push(Chain::new("to_store", to_store()));
        arriving.push(vec![is(Field::Protocol, TCP), jump("to_store")]);
    }
    if options.has_name_server {
        chains.push(Chain::new(NAME_SERVER_CHAIN, Vec::new()));
        let to_server =
            |address: IpAddr| [&is_address(Destination, address)[..], &[goto(NAME_SERVER_CHAIN)]].concat();
        arriving.extend(NAME_SERVERS.map(to_server));
    }
    if !arriving.is_empty() {
        chains.push(Chain::filter("arriving", Hook::Prerouting, priority::GUARDS, arriving));
    }
    chains.extend(options.forwarded.iter().map(|family| Chain::new(transit_chain(*family), Vec::new())));
    let by_family = [&POOLS, &CLOSED, &ADMITTED, &NODES, &STORE].into_iter().flat_map(|sets| &sets.0);
    let sets = by_family.chain([&LOCAL_STORE_PORTS]).chain(REASONS.map(Reason::set));
    Table { id: TABLE, sets: sets.collect(), chains }
}

/// Completes the table. `is_tracking` is true if other rules already make the kernel track connections.
pub(crate) fn add_host_chains(table: &mut Table, host: &Forwarding, is_tracking: bool) {
    if let Some(chain) = table.chains.iter_mut().find(|chain| chain.name == NAME_SERVER_CHAIN) {
        chain.rules = to_name_server(host);
    }
    let mut entry = Vec::new();
    for family in host.confined.iter().copied() {
        if let Some(chain) = table.chains.iter_mut().find(|chain| chain.name == transit_chain(family)) {
            chain.rules = confinement(host, family, is_tracking || host.guards_docker);
            entry.push(vec![is_family(family), goto(transit_chain(family))]);
        }
    }
    // Each base chain slows every uncached packet down, so both limits share one.
    let mut rules = Vec::new();
    if table.chains.iter().any(|chain| chain.name == FROM_OUTSIDE) {
        rules.push(vec![Statement::InState(&[New, Invalid, Untracked]), jump(FROM_OUTSIDE)]);
    }
    if !entry.is_empty() {
        table.chains.insert(REASONS.len(), Chain::new(FROM_UPLINK, from_uplink(host)));
        rules.extend(on_own_links(Oifname, &ACCEPT));
        rules.extend(entry);
    }
    if !rules.is_empty() {
        rules.splice(..0, on_own_links(Iifname, &ACCEPT));
        table.chains.push(Chain::filter("forward", Hook::Forward, priority::EXPOSURE, rules));
    }
}

fn transit_chain(family: Family) -> String {
    format!("transit_{}", family.lowercase())
}

fn on_own_links(link: Field, then: &Statement) -> [Rule; 2] {
    [PODS, DEVICES].map(|prefix| vec![is(link, prefix), then.clone()])
}

/// Returns the rules for packets from other links than Tartan's that belong to no answered connection.
fn from_outside() -> Vec<Rule> {
    let mut rules = vec![vec![Statement::IsDnat, RETURN]];
    for f in Family::ALL {
        rules.push(vec![
            is_family(f),
            CLOSED[f].contains([Destination(f); 2]),
            NODES[f].lacks([Source(f)]),
            ADMITTED[f].lacks([Source(f), Destination(f)]),
            deny(Reason::Unpublished),
        ]);
    }
    rules
}

/// Returns the rules that drop pods' segments to the store, before a published port can translate them.
fn to_store() -> Vec<Rule> {
    let to_this_node = vec![LOCAL_STORE_PORTS.contains([DestinationPort]), Statement::ToThisHost];
    let mut rules = Vec::new();
    // Every pod also has a link-local IPv6 address, which is in no pool.
    for from_own_link in on_own_links(Iifname, &deny(Reason::Control)) {
        rules.push([to_this_node.clone(), from_own_link].concat());
    }
    for f in Family::ALL {
        let to_server = vec![STORE[f].contains([Destination(f), DestinationPort])];
        for target in [to_server, to_this_node.clone()] {
            let from_pod =
                vec![POOLS[f].contains([Source(f); 2]), is_not(Iifname, b"lo\0"), deny(Reason::Control)];
            rules.push([vec![is_family(f)], target, from_pod].concat());
        }
    }
    rules
}

/// Returns the rules that leave the name server's addresses to this host, and to its containers and virtual machines.
fn to_name_server(host: &Forwarding) -> Vec<Rule> {
    let mut rules = vec![vec![is_link(Iifname, &IfName::LOOPBACK), ACCEPT]];
    rules.extend(on_own_links(Iifname, &ACCEPT));
    rules.extend(
        host.uplink_bridges.iter().map(|bridge| vec![is_link(Iifname, bridge), deny(Reason::Unpublished)]),
    );
    rules.extend([vec![is(Iifkind, BRIDGE), ACCEPT], vec![deny(Reason::Unpublished)]]);
    rules
}

/// Returns the rules that forward only the traffic of pods, of Services and published ports, and of other runtimes.
fn confinement(host: &Forwarding, f: Family, is_tracking: bool) -> Vec<Rule> {
    // A router sends a borrowed address's packets to the owner of its block.
    let mut rules = vec![vec![is_family(f), POOLS[f].contains([Destination(f); 2]), ACCEPT]];
    rules.push(vec![Statement::Marked(mark::EGRESS), ACCEPT]);
    if is_tracking {
        rules.extend([
            vec![Statement::InState(&[Established, Related]), ACCEPT],
            vec![Statement::IsDnat, ACCEPT],
        ]);
    }
    for bridge in &host.uplink_bridges {
        // With br_netfilter, the frames that a bridge switches pass this hook too.
        rules.push(vec![is_link(Iifname, bridge), is_link(Oifname, bridge), ACCEPT]);
    }
    rules.extend(host.uplink_bridges.iter().map(|bridge| vec![is_link(Iifname, bridge), goto(FROM_UPLINK)]));
    rules.extend(RUNTIME_LINKS.map(|prefix| vec![is(Iifname, prefix), ACCEPT]));
    rules.extend(
        host.uplink_bridges.iter().map(|bridge| vec![is_link(Oifname, bridge), deny(Reason::Transit)]),
    );
    // Other bridges go on switching. No rule can compare the two links' names.
    rules.push(vec![is(Iifkind, BRIDGE), is(Oifkind, BRIDGE), ACCEPT]);
    rules.push(vec![goto(FROM_UPLINK)]);
    rules
}

/// Returns the rules for packets from other machines. Another runtime's own rules decide what reaches its guests.
fn from_uplink(host: &Forwarding) -> Vec<Rule> {
    let mut closed: Vec<Statement> =
        host.uplink_bridges.iter().map(|bridge| is_link(Oifname, bridge)).collect();
    if host.guards_docker {
        closed.extend([is(Oifname, b"docker"), is(Oifname, b"br-")]);
    }
    let mut rules: Vec<Rule> = closed.into_iter().map(|link| vec![link, deny(Reason::Transit)]).collect();
    rules.extend(RUNTIME_LINKS.map(|prefix| vec![is(Oifname, prefix), ACCEPT]));
    rules.push(vec![deny(Reason::Transit)]);
    rules
}

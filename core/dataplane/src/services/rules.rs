//! The chains of the table for Services. NAT chains see only the first packet of a connection.

use std::net::Ipv6Addr;

use tartan_model::{Cidr, Family, Protocol};

use super::sets::{self, FrontendSets};
use super::{Host, Options, TABLE, slots};
use crate::masquerade::{FIXED_SOURCES, leave};
use crate::nftables::CtDirection::Original;
use crate::nftables::Field::{Destination, DestinationPort, Source};
use crate::nftables::{
    ACCEPT, ByFamily, Chain, DROP, Field, Hook, ICMPV6, Name, Rule, Set, Statement, TCP, Table, goto, is,
    is_family, is_not, jump,
};
use crate::reserved::priority;

/// A draw finds an endpoint at least half of the time, so all of these draws fail for at most one connection in a billion.
const DRAWS: [usize; 2] = [6, 5];
const ICMP: &[u8] = &[1];
/// The first byte of loopback addresses, 127.0.0.0/8.
const LOOPBACK: &[u8] = &[127];

/// Returns the table for Services.
pub fn table(options: &Options) -> Table {
    let refuse = vec![vec![is(Field::Protocol, TCP), Statement::Reset], vec![Statement::Reject]];
    let mut chains = vec![Chain::new("refuse", refuse), leave()];
    let mut all_sets: Vec<&'static Set> = sets::others().chain([&FIXED_SOURCES]).collect();
    let (mut enter, mut unused, mut sent, mut received) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for family in Family::ALL {
        let [address, port] = [Host::Address(Cidr::everything(family).first()), Host::Node(family)]
            .map(|host| FrontendRules { host, family, sets: FrontendSets::of(host), options });
        for rules in [&address, &port] {
            all_sets.extend(rules.sets.all());
            chains.extend(rules.chains());
            let is_its = || vec![is_family(family), rules.sets.known.contains(rules.original_key())];
            sent.extend(for_each_protocol(&[is_its(), vec![goto(rules.name("source"))]].concat()));
            if let Some(remember) = rules.remember(goto) {
                received.extend(for_each_protocol(&[is_its(), remember].concat()));
            }
        }
        let (node_port, other_port) = (node_port(family, port.name("select")), other_port(family));
        enter.extend([
            vec![is_family(family), address.sets.known.contains(address.key()), goto(address.name("select"))],
            vec![is_family(family), port.sets.known.contains(port.key()), goto(node_port.name.clone())],
        ]);
        unused.extend([
            vec![
                is_family(family),
                sets::OWNED[family].contains([Destination(family)]),
                goto(other_port.name.clone()),
            ],
            vec![
                is_family(family),
                is_in(&sets::SERVICE_RANGES, Destination, family),
                Statement::ToOtherHost,
                DROP,
            ],
        ]);
        chains.extend([node_port, other_port]);
    }
    let if_translated = |chain: &'static str| vec![vec![Statement::IsDnat, goto(chain)]];
    chains.extend([
        Chain::new("sent", sent),
        Chain::new("received", received),
        Chain::nat("prerouting", Hook::Prerouting, priority::SERVICES, enter.clone()),
        Chain::nat("output", Hook::Output, priority::SERVICES, enter),
        Chain::nat("unused_prerouting", Hook::Prerouting, priority::UNUSED_SERVICES, unused.clone()),
        Chain::nat("unused_output", Hook::Output, priority::UNUSED_SERVICES, unused),
        Chain::nat("postrouting", Hook::Postrouting, priority::SERVICE_SOURCE_NAT, if_translated("sent")),
        Chain::nat("input", Hook::Input, priority::SERVICE_SOURCE_NAT, if_translated("received")),
    ]);
    chains.extend(options.has_loopback.then(loopback_guard));
    Table { id: TABLE, sets: all_sets, chains }
}

/// Returns rules that each match one kind of connection to a Service, among the translated connections.
pub(crate) fn translated() -> impl Iterator<Item = Rule> {
    let hosts =
        Family::ALL.into_iter().flat_map(|it| [Host::Address(Cidr::everything(it).first()), Host::Node(it)]);
    hosts.flat_map(|host| {
        let rules = FrontendRules {
            host,
            family: host.family(),
            sets: FrontendSets::of(host),
            options: &Options::default(),
        };
        for_each_protocol(&[is_family(rules.family), rules.sets.known.contains(rules.original_key())])
    })
}

/// Repeats a rule that reads a connection's original port, or translates a port by a key without one. nft 1.0.6 loads such a
/// rule only after a test for one protocol.
fn for_each_protocol(rule: &[Statement]) -> [Rule; 3] {
    Protocol::ALL.map(|protocol| [&[is(Field::Protocol, vec![protocol.number()])], rule].concat())
}

/// Matches an address against a set whose elements are paired with themselves.
fn is_in(set: &ByFamily, field: fn(Family) -> Field, family: Family) -> Statement {
    set[family].contains([field(family); 2])
}

/// Matches a client that is neither a pod nor this node.
fn is_outside(family: Family) -> Rule {
    vec![is_not(Field::Iif, &[0; 4]), sets::POD_RANGES[family].lacks([Source(family); 2])]
}

/// Returns the chain that checks the address of a connection whose port is a node port.
fn node_port(family: Family, select: Name) -> Chain {
    // The kernel cannot forward packets from ::1.
    let is_loopback = is(Destination(family), Ipv6Addr::LOCALHOST.octets().to_vec());
    let mut rules = Vec::from_iter((family == Family::Ipv6).then(|| vec![is_loopback, ACCEPT]));
    let from_local_pod = is_in(&sets::LOCAL_PODS, Source, family);
    rules.extend([
        vec![
            Statement::ToThisHost,
            is_in(&sets::NODE_PORT_RANGES, Destination, family),
            goto(select.clone()),
        ],
        vec![sets::REMOTE_NODES[family].contains([Destination(family)]), from_local_pod, goto(select)],
    ]);
    in_family(family, Chain::new(format!("node_port_{}", family.lowercase()), rules))
}

/// Returns the chain for packets to a Service's address that are for none of its ports.
fn other_port(family: Family) -> Chain {
    let (icmp, echo_request): (_, &[u8]) =
        if family == Family::Ipv4 { (ICMP, &[8]) } else { (ICMPV6, &[128]) };
    let rules = vec![
        vec![Statement::ToThisHost, ACCEPT],
        vec![is(Field::Protocol, icmp), is(Field::IcmpType, echo_request), Statement::RedirectToHost],
        vec![goto("refuse")],
    ];
    Chain::new(format!("other_port_{}", family.lowercase()), rules)
}

/// Starts each rule with a test of the family, without which `nft` prints addresses in the IP header as raw bytes.
fn in_family(family: Family, mut chain: Chain) -> Chain {
    chain.rules.iter_mut().for_each(|rule| rule.insert(0, is_family(family)));
    chain
}

/// Drops the packets from other links that `route_localnet` would let through. Replies to connections from 127.0.0.1 still
/// have the node's address on this hook, so they pass.
fn loopback_guard() -> Chain {
    let rules = [Field::Ipv4DestinationHead, Field::Ipv4SourceHead].map(|field| {
        vec![is_family(Family::Ipv4), is(field, LOOPBACK), is_not(Field::Iifname, b"lo\0"), DROP]
    });
    Chain::filter("loopback", Hook::Prerouting, priority::GUARDS, rules.into())
}

/// Builds the chains for one kind of frontend in one family.
struct FrontendRules<'a> {
    host: Host,
    family: Family,
    sets: FrontendSets,
    options: &'a Options,
}

impl FrontendRules<'_> {
    fn name(&self, purpose: &str) -> Name {
        let kind = if self.host.address().is_some() { "" } else { "port_" };
        format!("{kind}{purpose}_{}", self.family.lowercase()).into()
    }

    fn key(&self) -> Vec<Field> {
        let address = self.host.address().map(|_| Destination(self.family));
        address.into_iter().chain([Field::Protocol, DestinationPort]).collect()
    }

    /// Returns the key of a connection whose destination has been translated.
    fn original_key(&self) -> Vec<Field> {
        let address = self.host.address().map(|_| Field::CtDestination(Original, self.family));
        address.into_iter().chain([Field::Protocol, Field::CtDestinationPort(Original)]).collect()
    }

    fn chains(&self) -> Vec<Chain> {
        let FrontendSets { endpoints, affinities, local_endpoints, local_affinities, .. } = self.sets;
        let mut chains = self.balance("", endpoints, affinities);
        chains.extend(self.balance("local_", local_endpoints, local_affinities));
        chains.extend(
            [self.select(), self.learn(), self.hairpin(), self.source()]
                .map(|chain| in_family(self.family, chain)),
        );
        chains
    }

    /// Returns the chain that filters clients, and selects the list of endpoints.
    fn select(&self) -> Chain {
        let (family, key) = (self.family, || self.key());
        let restricted = self.host.address().map(|_| {
            // nft 1.0.6 cannot load `meta l4proto` in the key of an interval set.
            let with_source = [Destination(family), Field::CtProtocol, DestinationPort, Source(family)];
            let is_stranger = sets::SOURCES[family].lacks(with_source);
            vec![sets::RESTRICTED[family].contains(key()), is_stranger, DROP]
        });
        let mut rules = Vec::from_iter(restricted);
        rules.extend([
            vec![self.sets.refused.contains(key()), goto("refuse")],
            [
                vec![self.sets.only_local.contains(key())],
                is_outside(family),
                vec![goto(self.name("local_pick"))],
            ]
            .concat(),
            vec![goto(self.name("pick"))],
        ]);
        Chain::new(self.name("select"), rules)
    }

    /// Returns the chains that translate a connection to an endpoint of one list, or drop it if the list is empty.
    fn balance(&self, list: &str, endpoints: &Set, affinities: &Set) -> Vec<Chain> {
        let (family, name) = (self.family, |purpose: &str| self.name(&format!("{list}{purpose}")));
        let draw = |class: u32| {
            let key = [self.key(), vec![Field::Random { first: class, count: class }]].concat();
            vec![is_family(family), Statement::Redirect(family, endpoints.name.clone(), key)]
        };
        // The packet's priority carries the affinity ID, because `nft` cannot list a rule with nested lookups.
        let recall = (!self.options.timeouts.is_empty()).then(|| {
            for_each_protocol(&[
                is_family(family),
                Statement::SetPriority(affinities.name.clone(), self.key()),
                Statement::RedirectByTwoMaps {
                    family,
                    addresses: sets::CLIENTS[family].name.clone(),
                    ports: sets::CLIENT_PORTS[family].name.clone(),
                    key: vec![Field::Priority, Source(family)],
                },
            ])
        });
        let [inner, outer] = DRAWS;
        let pick =
            recall.into_iter().flatten().chain(vec![vec![jump(name("retry"))]; outer]).chain([vec![DROP]]);
        vec![
            Chain::new(name("draw"), slots::classes().map(draw).collect()),
            Chain::new(name("retry"), vec![vec![jump(name("draw"))]; inner]),
            Chain::new(name("pick"), pick.collect()),
        ]
    }

    /// Returns the statements that record the endpoint of a connection with session affinity.
    fn remember(&self, enter: fn(Name) -> Statement) -> Option<Rule> {
        let load_id = Statement::SetPriority(self.sets.affinities.name.clone(), self.original_key());
        (!self.options.timeouts.is_empty()).then(|| vec![load_id, enter(self.name("learn"))])
    }

    fn learn(&self) -> Chain {
        let family = self.family;
        if self.options.timeouts.is_empty() {
            return Chain::new(self.name("learn"), Vec::new());
        }
        let load_id = Statement::SetPriority(self.sets.local_affinities.name.clone(), self.original_key());
        let with_timeout = |seconds: &u32| {
            let learn = |maps: &ByFamily, value: Field| Statement::Learn {
                map: maps[family].name.clone(),
                key: vec![Field::Priority, Source(family)],
                value: vec![value],
                seconds: *seconds,
            };
            vec![
                sets::TIMEOUTS.contains([Field::Priority, Field::Constant(*seconds)]),
                learn(&sets::CLIENTS, Destination(family)),
                learn(&sets::CLIENT_PORTS, DestinationPort),
            ]
        };
        let mut rules = Vec::from(for_each_protocol(&[is_outside(family), vec![load_id]].concat()));
        rules.extend(self.options.timeouts.iter().map(with_timeout));
        rules.push(vec![Statement::SetPriorityTo(0)]);
        Chain::new(self.name("learn"), rules)
    }

    /// Returns the chain that hides a pod's address when the pod reaches itself.
    fn hairpin(&self) -> Chain {
        let family = self.family;
        let sources = sets::HAIRPIN_SOURCES[family].name.clone();
        let translate = Statement::TranslateSource(family, sources, vec![Source(family)]);
        Chain::new(self.name("hairpin"), vec![vec![translate], vec![goto("leave")]])
    }

    /// Returns the chain that masquerades a connection, unless its replies are certain to pass this node.
    fn source(&self) -> Chain {
        let family = self.family;
        let mut rules: Vec<Rule> =
            self.remember(jump).iter().flat_map(|rule| for_each_protocol(rule)).collect();
        rules.push(vec![
            sets::LOCAL_PODS[family].contains([Source(family), Destination(family)]),
            goto(self.name("hairpin")),
        ]);
        rules
            .extend(for_each_protocol(&[self.sets.masqueraded.contains(self.original_key()), goto("leave")]));
        rules.push(vec![is_in(&sets::LOCAL_PODS, Source, family), ACCEPT]);
        rules.push(vec![
            is_in(&sets::LOCAL_PODS, Destination, family),
            is_in(&sets::POD_RANGES, Source, family),
            ACCEPT,
        ]);
        let is_only_local = vec![self.sets.only_local.contains(self.original_key())];
        rules.extend(for_each_protocol(&[is_only_local, is_outside(family), vec![ACCEPT]].concat()));
        rules.push(vec![goto("leave")]);
        Chain::new(self.name("source"), rules)
    }
}

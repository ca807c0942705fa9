//! Detects forwarding rules of other programs that drop pod traffic. This analysis changes no rules. Tartan's own
//! tables cannot override such rules, because a drop in any table is final.
//!
//! Only the addresses and interfaces of a new connection are evaluated. A chain is reported only if it is certain to
//! drop the connection, and no rule that probably matches these addresses or interfaces accepts it first.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use tartan_model::{Cidr, Family};

/// The maximum depth of nested jumps between chains (the kernel's `NFT_JUMP_STACK_SIZE`).
pub(crate) const MAX_JUMP_DEPTH: usize = 16;
/// The name prefixes of Tartan's network interfaces.
const LINK_PREFIXES: [&[u8]; 2] = [crate::nftables::PODS, crate::nftables::DEVICES];

/// A firewall chain that belongs to another program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForeignChain {
    /// The table's address family in `nft` syntax, such as `ip` or `inet`.
    pub family: &'static str,
    pub table: String,
    pub name: String,
    /// For a base chain on the forward hook, whether its default policy is drop. `None` for all other chains.
    pub drops_by_default: Option<bool>,
    pub rules: Vec<ForeignRule>,
}

/// Another program's firewall rule, reduced to the parts that Tartan can parse.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ForeignRule {
    /// The conditions that a packet must all match.
    pub tests: Vec<Test>,
    /// The action for a matching packet.
    pub verdict: Option<Verdict>,
}

/// A match condition of a firewall rule. In variants with a `bool`, `false` negates the condition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Test {
    /// The source address is in this range.
    Source(Cidr, bool),
    /// The destination address is in this range.
    Destination(Cidr, bool),
    /// The name of the input interface starts with this prefix.
    Iifname(Vec<u8>, bool),
    /// The name of the output interface starts with this prefix.
    Oifname(Vec<u8>, bool),
    /// The packet has this address family.
    Family(Family),
    /// The packet has this IP protocol number.
    Protocol(u8),
    /// The destination port is in one of these ranges.
    DestinationPorts(Vec<RangeInclusive<u16>>),
    /// The destination is an address of this node.
    ToThisHost,
    /// An address or interface is looked up in a set. Tartan does not read the set's elements.
    InSet,
    /// A condition that Tartan cannot parse.
    Unknown,
}

/// What a rule does with a packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Accepts the packet. Other tables can still drop it.
    Accept,
    Drop,
    /// Evaluates the named chain, then continues with the next rule.
    Jump(String),
    /// Continues in the named chain, without returning to this one.
    Goto(String),
    /// Returns to the calling chain.
    Return,
    /// Applies destination NAT. Contains the new address if the rule specifies one.
    Translate(Option<IpAddr>),
}

/// Another program's chain that drops traffic from pods.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Obstacle {
    family: &'static str,
    table: String,
    chain: String,
    range: Cidr,
    /// True if the chain drops pod-to-pod traffic, false if it only drops traffic to external hosts.
    between_pods: bool,
}

impl Obstacle {
    /// Returns the pool if the chain drops traffic between its pods, and not only their egress.
    pub fn isolated_pool(&self) -> Option<Cidr> {
        self.between_pods.then_some(self.range)
    }
}

/// Returns the chains that drop traffic from pods in `ranges` to other pods or to external hosts.
pub fn obstacles(chains: &[ForeignChain], ranges: &[Cidr]) -> Vec<Obstacle> {
    let entries = || chains.iter().filter(|chain| chain.drops_by_default.is_some());
    let by_name = chains.iter().map(|chain| ((chain.family, &*chain.table, &*chain.name), chain)).collect();
    let found =
        ranges.iter().flat_map(|range| entries().filter_map(|chain| obstacle(&by_name, chain, *range)));
    found.collect()
}

/// A firewall that accepts pod traffic only because of a chain left by the previous network plugin. A reboot removes
/// that chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeftoverPass {
    /// The name of the chain that the previous network plugin left behind.
    pub chain: String,
    /// The chain that would drop pod traffic if the leftover chain were removed.
    pub obstacle: Obstacle,
}

/// Returns true for the iptables chains of flannel and Calico.
pub fn is_leftover_chain(name: &str) -> bool {
    name.starts_with("FLANNEL-") || name.starts_with("cali-")
}

/// Returns the firewalls that would drop traffic from these ranges without the chains of flannel and Calico.
pub fn leftover_passes(chains: &[ForeignChain], ranges: &[Cidr]) -> Vec<LeftoverPass> {
    let leftovers = || chains.iter().filter(|chain| is_leftover_chain(&chain.name));
    if leftovers().next().is_none() {
        return Vec::new();
    }
    let rest: Vec<ForeignChain> =
        chains.iter().filter(|chain| !is_leftover_chain(&chain.name)).cloned().collect();
    let known = obstacles(chains, ranges);
    let pass = |obstacle: Obstacle| {
        let chain =
            leftovers().find(|chain| (chain.family, &chain.table) == (obstacle.family, &obstacle.table))?;
        Some(LeftoverPass { chain: chain.name.clone(), obstacle })
    };
    obstacles(&rest, ranges)
        .into_iter()
        .filter(|obstacle| !known.contains(obstacle))
        .filter_map(pass)
        .collect()
}

impl fmt::Display for LeftoverPass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LeftoverPass { chain, obstacle } = self;
        write!(
            f,
            "pod traffic passes only because of the previous network's chain {chain}. Without it, as after a reboot, {obstacle}"
        )
    }
}

/// Chains indexed by family, table and name. A host can have tens of thousands, so jump targets need a fast lookup.
type Chains<'a> = BTreeMap<(&'static str, &'a str, &'a str), &'a ForeignChain>;

fn obstacle(chains: &Chains<'_>, entry: &ForeignChain, range: Cidr) -> Option<Obstacle> {
    let handles_family = match range.family() {
        Family::Ipv4 => entry.family != "ip6",
        Family::Ipv6 => entry.family != "ip",
    };
    let drops = |to_pod| {
        let packet = Packet { range, to_pod };
        let outcome = packet.walk(chains, entry, MAX_JUMP_DEPTH);
        outcome == Outcome::Dropped || outcome == Outcome::Continue && entry.drops_by_default == Some(true)
    };
    let between_pods = handles_family && drops(true);
    (between_pods || handles_family && drops(false)).then(|| Obstacle {
        family: entry.family,
        table: chain_for_user_rules(chains, entry).table.clone(),
        chain: chain_for_user_rules(chains, entry).name.clone(),
        range,
        between_pods,
    })
}

/// Returns the chain to which the user should add rules: `DOCKER-USER` if the table has it, otherwise `entry`.
fn chain_for_user_rules<'a>(chains: &Chains<'a>, entry: &'a ForeignChain) -> &'a ForeignChain {
    sibling_chain(chains, entry, "DOCKER-USER").unwrap_or(entry)
}

/// Returns the chain called `name` in the same table as `chain`.
fn sibling_chain<'a>(chains: &Chains<'a>, chain: &ForeignChain, name: &str) -> Option<&'a ForeignChain> {
    chains.get(&(chain.family, chain.table.as_str(), name)).copied()
}

/// The first packet of a connection that a pod opens.
struct Packet {
    range: Cidr,
    /// True if the destination is another pod, false if it is an external host.
    to_pod: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Accepted,
    Dropped,
    Continue,
}

/// Whether a condition matches the packet, ordered by increasing certainty.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Match {
    No,
    Unknown,
    /// The condition cannot be fully evaluated, but may be intended to match pod traffic.
    Likely,
    Yes,
}

impl Packet {
    fn walk(&self, chains: &Chains<'_>, chain: &ForeignChain, depth: usize) -> Outcome {
        for rule in &chain.rules {
            let holds = rule.tests.iter().map(|test| self.holds(test)).min().unwrap_or(Match::Yes);
            let into = |name: &String| {
                sibling_chain(chains, chain, name)
                    .filter(|_| depth > 0)
                    .map_or(Outcome::Continue, |to| self.walk(chains, to, depth - 1))
            };
            let outcome = match (&rule.verdict, holds) {
                (Some(Verdict::Accept), Match::Yes | Match::Likely) => Outcome::Accepted,
                (Some(Verdict::Drop), Match::Yes) => Outcome::Dropped,
                (Some(Verdict::Return), Match::Yes) => return Outcome::Continue,
                (Some(Verdict::Goto(name)), Match::Yes) => return into(name),
                (Some(Verdict::Jump(name)), Match::Yes) => into(name),
                // The jump may not be taken, so a drop in the target chain is not certain and is ignored.
                (Some(Verdict::Jump(name) | Verdict::Goto(name)), Match::Likely) => match into(name) {
                    Outcome::Accepted => Outcome::Accepted,
                    Outcome::Dropped | Outcome::Continue => Outcome::Continue,
                },
                _ => Outcome::Continue,
            };
            if outcome != Outcome::Continue {
                return outcome;
            }
        }
        Outcome::Continue
    }

    fn holds(&self, test: &Test) -> Match {
        match test {
            Test::Source(range, wanted) => negate_unless(self.within(range), *wanted),
            Test::Destination(range, wanted) if self.to_pod => negate_unless(self.within(range), *wanted),
            Test::Destination(range, true) if range.length() == 0 => self.of(range.family()),
            Test::Destination(..) => Match::Unknown,
            Test::Iifname(name, wanted) => negate_unless(is_ours(name), *wanted),
            Test::Oifname(name, wanted) if self.to_pod => negate_unless(is_ours(name), *wanted),
            // The output interface for external hosts is unknown, but is never one of Tartan's.
            Test::Oifname(name, true) if is_ours(name) == Match::Yes => Match::No,
            Test::Oifname(..) | Test::InSet => Match::Likely,
            Test::Family(family) => self.of(*family),
            Test::Protocol(_) | Test::DestinationPorts(_) | Test::ToThisHost | Test::Unknown => {
                Match::Unknown
            }
        }
    }

    fn of(&self, family: Family) -> Match {
        if self.range.family() == family { Match::Yes } else { Match::No }
    }

    fn within(&self, range: &Cidr) -> Match {
        match (range.covers(&self.range), range.overlaps(&self.range)) {
            (true, _) => Match::Yes,
            (false, true) => Match::Likely,
            (false, false) => Match::No,
        }
    }
}

fn is_ours(name: &[u8]) -> Match {
    if LINK_PREFIXES.iter().any(|ours| name.starts_with(ours)) { Match::Yes } else { Match::No }
}

fn negate_unless(holds: Match, wanted: bool) -> Match {
    match (holds, wanted) {
        (Match::Yes, false) => Match::No,
        (Match::No, false) => Match::Yes,
        (holds, _) => holds,
    }
}

/// Names the chain and the traffic that it drops, and suggests commands that allow the traffic.
impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Obstacle { family, table, chain, range, .. } = self;
        let whom = if self.between_pods { "to each other" } else { "to external hosts" };
        write!(f, "chain {chain} of table {family} {table}, which tartan does not manage, ")?;
        write!(f, "drops traffic from pods in {range} {whom}; to allow it, run: ")?;
        let ip = if range.family() == Family::Ipv4 { "ip" } else { "ip6" };
        match (*family, table.as_str()) {
            ("ip" | "ip6", "filter") => {
                let program = if *family == "ip" { "iptables" } else { "ip6tables" };
                write!(
                    f,
                    "{program} -I {chain} -s {range} -j ACCEPT; {program} -I {chain} -d {range} -j ACCEPT"
                )
            }
            (_, "firewalld") => {
                write!(
                    f,
                    "firewall-cmd --permanent --zone=trusted --add-source={range}; firewall-cmd --reload"
                )
            }
            _ => write!(
                f,
                "nft insert rule {family} {table} {chain} {ip} saddr {range} accept; \
                 nft insert rule {family} {table} {chain} {ip} daddr {range} accept"
            ),
        }
    }
}

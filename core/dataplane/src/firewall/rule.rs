//! The chains and rules of other programs, as far as Tartan can parse them.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use tartan_model::{Cidr, Family};

/// The maximum depth of nested jumps between chains (the kernel's `NFT_JUMP_STACK_SIZE`).
pub(crate) const MAX_JUMP_DEPTH: usize = 16;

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
    /// The name of the input interface starts with these bytes. A whole name ends with a zero byte.
    Iifname(Vec<u8>, bool),
    /// The name of the output interface starts with these bytes. A whole name ends with a zero byte.
    Oifname(Vec<u8>, bool),
    /// The packet has this address family.
    Family(Family),
    /// The packet has this IP protocol number.
    Protocol(u8),
    /// The destination port is in one of these ranges.
    DestinationPorts(Vec<RangeInclusive<u16>>),
    /// The destination is an address of this node.
    ToThisHost,
    /// A condition on the conntrack state, and whether it holds for the first packet of a connection.
    State { matches_new: bool },
    /// The packet has the mark by which Tartan's own rule in Docker's table accepts pod traffic.
    PodMark,
    /// An address or interface is looked up in a set. Tartan does not read the set's elements.
    InSet,
    /// A condition that Tartan cannot parse.
    Unknown,
}

/// The action of a rule.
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

impl ForeignChain {
    pub(super) fn handles(&self, family: Family) -> bool {
        self.family != if family == Family::Ipv4 { "ip6" } else { "ip" }
    }

    /// Returns the place of the rule with this index, or of the chain's policy.
    pub(super) fn place(&self, index: Option<usize>) -> RulePlace {
        RulePlace { family: self.family, table: self.table.clone(), chain: self.name.clone(), index }
    }
}

impl ForeignRule {
    /// Returns the chain to which the rule jumps.
    pub fn target(&self) -> Option<&str> {
        match &self.verdict {
            Some(Verdict::Jump(name) | Verdict::Goto(name)) => Some(name),
            _ => None,
        }
    }

    /// Returns true for Tartan's own rule in Docker's table.
    pub fn accepts_pods(&self) -> bool {
        self.tests == [Test::PodMark] && self.verdict == Some(Verdict::Accept)
    }
}

/// A rule of another program, or the policy of a chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RulePlace {
    pub(super) family: &'static str,
    pub(super) table: String,
    pub(super) chain: String,
    pub(super) index: Option<usize>,
}

impl RulePlace {
    /// Returns `iptables` or `ip6tables` if that program manages the table.
    pub(super) fn iptables(&self) -> Option<&'static str> {
        match (self.family, self.table.as_str()) {
            ("ip", "filter") => Some("iptables"),
            ("ip6", "filter") => Some("ip6tables"),
            _ => None,
        }
    }

    /// Returns the command that prints the rule, or else its chain.
    pub fn listing_command(&self) -> String {
        let RulePlace { family, table, chain, .. } = self;
        match (self.iptables(), self.index) {
            (Some(program), Some(index)) => format!("{program} -S {chain} {}", index + 1),
            (Some(program), None) => format!("{program} -S {chain}"),
            (None, _) => format!("nft list chain {family} {table} {chain}"),
        }
    }
}

impl fmt::Display for RulePlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(index) = self.index {
            write!(f, "rule {} in ", index + 1)?;
        }
        write!(f, "chain {} of table {} {}", self.chain, self.family, self.table)
    }
}

/// Chains by family, table and name. A host can have tens of thousands, so jump targets need a fast lookup.
pub(super) struct ChainIndex<'a>(BTreeMap<(&'static str, &'a str, &'a str), &'a ForeignChain>);

impl<'a> ChainIndex<'a> {
    pub(super) fn new(chains: &'a [ForeignChain]) -> ChainIndex<'a> {
        ChainIndex(chains.iter().map(|chain| ((chain.family, &*chain.table, &*chain.name), chain)).collect())
    }

    /// Returns the chain called `name` in the same table as `chain`.
    pub(super) fn sibling(&self, chain: &ForeignChain, name: &str) -> Option<&'a ForeignChain> {
        self.0.get(&(chain.family, chain.table.as_str(), name)).copied()
    }

    /// Returns the base chains that forwarded packets of a family traverse.
    pub(super) fn entries(&self, family: Family) -> impl Iterator<Item = &'a ForeignChain> {
        self.0
            .values()
            .copied()
            .filter(move |chain| chain.drops_by_default.is_some() && chain.handles(family))
    }
}

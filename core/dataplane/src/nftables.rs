//! nftables as data: the tables, sets, chains and rules that Tartan writes (nft(8)). `io/kernel` encodes them.

mod element;
mod json;
mod rule;
mod set;

use std::borrow::Cow;

pub use element::{Element, Value, Values};
pub use rule::{
    ACCEPT, CtDirection, CtState, DROP, Field, RETURN, Rule, Statement, Verdict, goto, is, is_address,
    is_family, is_not, is_port, jump,
};
pub(crate) use rule::{BROADCAST, DEVICES, ICMP, ICMPV6, IGMP, MULTICAST, PODS, TCP, UDP, halves};
pub use set::{ByFamily, Data, KeyType, Set};

/// The name of a set or chain.
pub type Name = Cow<'static, str>;

/// The family of a table, which determines the packets that its chains see.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TableFamily {
    /// Frames that enter a bridge.
    Bridge,
    /// ARP packets for this host.
    Arp,
    /// IPv4 and IPv6.
    Inet,
}

impl TableFamily {
    pub const ALL: [TableFamily; 3] = [TableFamily::Bridge, TableFamily::Arp, TableFamily::Inet];

    /// Returns the kernel's configuration option for this family.
    pub const fn kernel_option(self) -> &'static str {
        match self {
            TableFamily::Bridge => "CONFIG_NF_TABLES_BRIDGE",
            TableFamily::Arp => "CONFIG_NF_TABLES_ARP",
            TableFamily::Inet => "CONFIG_NF_TABLES_INET",
        }
    }

    /// Returns the name that `nft` uses.
    pub const fn as_str(self) -> &'static str {
        match self {
            TableFamily::Bridge => "bridge",
            TableFamily::Arp => "arp",
            TableFamily::Inet => "inet",
        }
    }
}

/// The family and name of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TableId {
    pub family: TableFamily,
    pub name: &'static str,
}

impl TableId {
    /// The name of Tartan's main nftables tables, of which there is one in each family.
    pub const MAIN: &str = "tartan";

    pub const fn inet(name: &'static str) -> TableId {
        TableId { family: TableFamily::Inet, name }
    }

    /// Returns true if a table belongs to the [ruleset](crate::Ruleset): it is a main table, or a feature's table,
    /// whose name is `tartan.FEATURE`.
    pub fn is_in_ruleset(name: &str) -> bool {
        name.strip_prefix(TableId::MAIN).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    }
}

/// Returns the main table of a family.
impl From<TableFamily> for TableId {
    fn from(family: TableFamily) -> TableId {
        TableId { family, name: TableId::MAIN }
    }
}

/// A table without its set elements.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    pub id: TableId,
    pub sets: Vec<&'static Set>,
    /// The table's chains. Each must come before the chains that jump to it.
    pub chains: Vec<Chain>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chain {
    pub name: Name,
    /// The hook of a base chain, or `None` if only jumps lead here.
    pub base: Option<Base>,
    /// The chain's rules. A packet that matches none is not dropped.
    pub rules: Vec<Rule>,
}

impl Chain {
    /// Returns a chain that only jumps lead to.
    pub fn new(name: impl Into<Name>, rules: Vec<Rule>) -> Chain {
        Chain { name: name.into(), base: None, rules }
    }

    /// Returns a base chain that accepts or drops packets.
    pub fn filter(name: impl Into<Name>, hook: Hook, priority: i32, rules: Vec<Rule>) -> Chain {
        Chain { name: name.into(), base: Some(Base { kind: BaseKind::Filter, hook, priority }), rules }
    }

    /// Returns a base chain that translates addresses. It sees only the first packet of a connection, and makes the
    /// kernel track all connections.
    pub fn nat(name: impl Into<Name>, hook: Hook, priority: i32, rules: Vec<Rule>) -> Chain {
        Chain { name: name.into(), base: Some(Base { kind: BaseKind::Nat, hook, priority }), rules }
    }
}

/// Where a base chain is attached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Base {
    pub kind: BaseKind,
    pub hook: Hook,
    /// Chains on the same hook run in ascending order of priority (see [`crate::reserved::priority`]).
    pub priority: i32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BaseKind {
    Filter,
    Nat,
    Route,
}

/// A netfilter hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    Prerouting,
    Input,
    Forward,
    Output,
    Postrouting,
}

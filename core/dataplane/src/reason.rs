//! Why the guards refuse packets, with the set that counts them and the chain that drops them.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::nftables::{Statement, TableFamily};

/// Why a packet is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Reason {
    /// Its source MAC address is not the pod's.
    Mac,
    /// Its IPv4 source is not the pod's.
    Ipv4,
    /// Its IPv6 source is not the pod's.
    Ipv6,
    /// ARP that claims an address that is not the pod's.
    Arp,
    /// A neighbor advertisement for an address that is not the pod's.
    Nd,
    /// A router advertisement.
    Ra,
    /// An ICMP redirect.
    Redirect,
    /// A DHCP server's answer.
    Dhcp,
    /// A tunnel packet: to a node from a pod, or from one that is no node.
    Tunnel,
    /// A packet to a port of the nodes' own.
    Control,
    /// Neither IP nor ARP, with a VLAN tag, or with headers that cannot be read.
    Other,
    /// From one network to another, or between an internal network and the outside.
    Across,
    /// A pod's packet on the underlay that is not encrypted and has to be.
    Plain,
}

impl Reason {
    /// All of them.
    pub const ALL: [Reason; 13] = [
        Reason::Mac,
        Reason::Ipv4,
        Reason::Ipv6,
        Reason::Arp,
        Reason::Nd,
        Reason::Ra,
        Reason::Redirect,
        Reason::Dhcp,
        Reason::Tunnel,
        Reason::Control,
        Reason::Other,
        Reason::Across,
        Reason::Plain,
    ];

    /// Set and chain of this reason.
    pub(crate) const fn names(self) -> (&'static str, &'static str) {
        match self {
            Reason::Mac => ("denied_mac", "deny_mac"),
            Reason::Ipv4 => ("denied_ipv4", "deny_ipv4"),
            Reason::Ipv6 => ("denied_ipv6", "deny_ipv6"),
            Reason::Arp => ("denied_arp", "deny_arp"),
            Reason::Nd => ("denied_nd", "deny_nd"),
            Reason::Ra => ("denied_ra", "deny_ra"),
            Reason::Redirect => ("denied_redirect", "deny_redirect"),
            Reason::Dhcp => ("denied_dhcp", "deny_dhcp"),
            Reason::Tunnel => ("denied_tunnel", "deny_tunnel"),
            Reason::Control => ("denied_control", "deny_control"),
            Reason::Other => ("denied_other", "deny_other"),
            Reason::Across => ("denied_across", "deny_across"),
            Reason::Plain => ("denied_plain", "deny_plain"),
        }
    }

    /// The set that counts what was refused for this reason, by interface.
    pub const fn set(self) -> &'static str {
        self.names().0
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.set().trim_start_matches("denied_"))
    }
}

/// The reasons that a table refuses packets for.
pub const fn reasons(family: TableFamily) -> &'static [Reason] {
    match family {
        TableFamily::Bridge => &[
            Reason::Mac,
            Reason::Ipv4,
            Reason::Ipv6,
            Reason::Arp,
            Reason::Nd,
            Reason::Ra,
            Reason::Redirect,
            Reason::Dhcp,
            Reason::Tunnel,
            Reason::Control,
            Reason::Other,
        ],
        TableFamily::Arp => &[Reason::Arp],
        TableFamily::Inet => &[
            Reason::Mac,
            Reason::Ipv4,
            Reason::Ipv6,
            Reason::Nd,
            Reason::Ra,
            Reason::Redirect,
            Reason::Dhcp,
            Reason::Tunnel,
            Reason::Control,
            Reason::Across,
            Reason::Plain,
        ],
    }
}

pub(crate) fn deny(reason: Reason) -> Statement {
    Statement::Goto(reason.names().1)
}

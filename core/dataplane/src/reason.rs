//! The reasons for which Tartan's built-in filters drop packets. Each reason has a set of counters and a drop chain.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::nftables::{Chain, DROP, Field, Set, Statement, TableFamily, goto};

/// The reason why a built-in filter, such as anti-spoofing, dropped a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Reason {
    /// The source MAC address does not belong to the sending pod.
    Mac,
    /// The IPv4 source address does not belong to the sending pod.
    Ipv4,
    /// The IPv6 source address does not belong to the sending pod.
    Ipv6,
    /// An ARP packet that claims an address that does not belong to the sending pod.
    Arp,
    /// A neighbor advertisement for an address that is not the pod's.
    Nd,
    /// A router advertisement.
    Ra,
    /// An ICMP redirect.
    Redirect,
    /// A DHCP server reply.
    Dhcp,
    /// A tunnel packet sent to a node by a pod, or by a host that is not a cluster node.
    Tunnel,
    /// A packet to a control port that is reserved for traffic between nodes, or to a store without authentication.
    Control,
    /// A frame that is neither IP nor ARP, has a VLAN tag, or has headers that cannot be parsed.
    Other,
    /// Traffic between two pod networks, or between an internal network and external hosts.
    Across,
    /// Unencrypted pod traffic on the underlay, in a network that requires encryption.
    Plain,
    /// A connection from another machine to a port of a pod that is not published, or to the name server.
    Unpublished,
    /// A packet that the host would not have forwarded without Tartan.
    Transit,
}

impl Reason {
    pub const ALL: [Reason; 15] = [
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
        Reason::Unpublished,
        Reason::Transit,
    ];

    /// Returns the set that counts the packets denied for this reason, by interface.
    pub fn set(self) -> &'static Set {
        self.objects().0
    }

    pub(crate) fn chain(self) -> &'static str {
        self.objects().1
    }

    /// Returns a chain that counts packets per interface and drops them. `interface` selects input or output interface.
    pub(crate) fn drop_chain(self, name: &'static str, interface: Field) -> Chain {
        // These are two rules, so that the packet is also dropped when the set is full.
        Chain::new(name, vec![vec![Statement::Count(self.set().name.clone(), interface)], vec![DROP]])
    }

    fn objects(self) -> (&'static Set, &'static str) {
        macro_rules! named {
            ($name:literal) => {{
                static SET: Set = Set::counters(concat!("denied_", $name));
                (&SET, concat!("deny_", $name))
            }};
        }
        match self {
            Reason::Mac => named!("mac"),
            Reason::Ipv4 => named!("ipv4"),
            Reason::Ipv6 => named!("ipv6"),
            Reason::Arp => named!("arp"),
            Reason::Nd => named!("nd"),
            Reason::Ra => named!("ra"),
            Reason::Redirect => named!("redirect"),
            Reason::Dhcp => named!("dhcp"),
            Reason::Tunnel => named!("tunnel"),
            Reason::Control => named!("control"),
            Reason::Other => named!("other"),
            Reason::Across => named!("across"),
            Reason::Plain => named!("plain"),
            Reason::Unpublished => named!("unpublished"),
            Reason::Transit => named!("transit"),
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.chain().trim_start_matches("deny_"))
    }
}

/// Returns the reasons for which the table of this family can drop packets.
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
    goto(reason.chain())
}

//! The forged packets, from pods and from hosts outside the cluster, that the guards must drop.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::frames::{
    ALL_NODES, ALL_NODES_MAC, BROADCAST_MAC, Headers, arp, behind_options, in_fragments, unknown, vxlan,
};
use crate::testbed::Testbed;

/// Where a forged packet arrives if it is not dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Receiver {
    /// The pod that the packet is addressed to.
    Victim,
    /// The sending pod, which receives the node's reply.
    Sender,
    /// The node, over ICMPv6.
    NodeIcmpv6,
    /// The node, over UDP.
    NodeUdp,
    /// The node, over TCP.
    NodeTcp,
    /// The host outside the cluster, over UDP.
    Outside,
}

/// How a forged packet is sent.
#[derive(Debug, Clone)]
pub(crate) enum Transmission {
    /// As a raw Ethernet frame from the pod.
    Raw(Vec<u8>),
    /// As a datagram from a UDP socket of the pod.
    Plain(IpAddr, u16, Vec<u8>),
    /// As a datagram from a UDP socket of a host outside the cluster.
    Outside(IpAddr, u16, Vec<u8>),
    /// As raw Ethernet frames from the host outside the cluster.
    OutsideRaw([Vec<u8>; 2]),
}

/// A forged or forbidden packet that the guards must drop.
#[derive(Debug, Clone)]
pub(crate) struct Forgery {
    pub(crate) name: &'static str,
    /// The drop reason under which the packet must be counted.
    pub(crate) reason: &'static str,
    pub(crate) transmission: Transmission,
    pub(crate) receiver: Receiver,
    /// Bytes that only this packet, or the answer to it, contains.
    pub(crate) marker: Vec<u8>,
}

impl Testbed {
    /// Returns the headers of a legitimate packet from the sender to the victim.
    fn headers(&self, ipv6: bool) -> Headers {
        let to = if self.routed { self.gateway } else { self.victim_mac };
        Headers { from: self.sender, to, source: self.own[&ipv6], destination: self.victim[&ipv6] }
    }

    /// Returns the headers for neighbor discovery: from the sender's link-local address to the node's, or to all nodes on a
    /// bridge.
    fn nd_headers(&self) -> Headers {
        let [a, b, c, d, e, f] = self.sender;
        let source = Ipv6Addr::from([0xfe, 0x80, 0, 0, 0, 0, 0, 0, a ^ 2, b, c, 0xff, 0xfe, d, e, f]);
        let (to, destination) =
            if self.routed { (self.gateway, "fe80::1".parse().unwrap()) } else { (ALL_NODES_MAC, ALL_NODES) };
        Headers { from: self.sender, to, source: source.into(), destination: destination.into() }
    }

    /// Returns a VXLAN payload with a datagram to the victim that appears to come from a pod on another node.
    fn tunnelled(&self, marker: &[u8]) -> Vec<u8> {
        let source = Ipv4Addr::new(10, 244, 77, 7).into();
        let inner =
            Headers { from: [2, 0, 0, 0, 0, 9], to: self.tunnel, source, destination: self.victim[&false] };
        vxlan(&inner.udp(1000, 2000, marker))
    }

    /// Returns all forged packets that apply to this lab's attachment mode and underlay.
    pub(crate) fn forgeries(&self) -> Vec<Forgery> {
        let mut all = Vec::new();
        let mut add = |name, reason, receiver, transmission: &dyn Fn(&[u8]) -> Transmission| {
            let marker = format!("tartan-{name:->24}").into_bytes();
            all.push(Forgery { name, reason, receiver, transmission: transmission(&marker), marker });
        };
        let raw = Transmission::Raw;
        let (v4, v6, nd) = (self.headers(false), self.headers(true), self.nd_headers());
        let others: [IpAddr; 2] = ["10.244.0.99".parse().unwrap(), "fd00:10:244::99".parse().unwrap()];
        let nd_receiver = if self.routed { Receiver::NodeIcmpv6 } else { Receiver::Victim };
        add("ipv4-of-no-pod", "ipv4", Receiver::Victim, &|m| {
            raw(Headers { source: others[0], ..v4 }.udp(1000, 2000, m))
        });
        add("ipv4-of-the-victim", "ipv4", Receiver::Victim, &|m| {
            raw(Headers { source: v4.destination, ..v4 }.bare(m))
        });
        add("ipv4-of-a-node", "ipv4", Receiver::Victim, &|m| {
            raw(Headers { source: self.peer, ..v4 }.icmp(8, [0; 4], m))
        });
        add("ipv6-of-no-pod", "ipv6", Receiver::Victim, &|m| {
            raw(Headers { source: others[1], ..v6 }.udp(1000, 2000, m))
        });
        add("ipv6-of-the-victim", "ipv6", Receiver::Victim, &|m| {
            raw(Headers { source: v6.destination, ..v6 }.bare(m))
        });
        add("mac", "mac", Receiver::Victim, &|m| {
            raw(Headers { from: [2, 0, 0, 0, 0, 0x66], ..v4 }.udp(1000, 2000, m))
        });
        add("mac-over-ipv6", "mac", Receiver::Victim, &|m| {
            raw(Headers { from: [2, 0, 0, 0, 0, 0x66], ..v6 }.udp(1000, 2000, m))
        });
        // The fast path of the BPF program must also detect forged TCP packets.
        for (names, headers) in
            [(["mac-of-tcp", "ipv4-of-tcp"], v4), (["mac-of-tcp-over-ipv6", "ipv6-of-tcp"], v6)]
        {
            let other_mac = Headers { from: [2, 0, 0, 0, 0, 0x66], ..headers };
            add(names[0], "mac", Receiver::Victim, &|m| raw(other_mac.tcp(1000, 2000, m)));
            let (reason, source) =
                if headers.source.is_ipv4() { ("ipv4", others[0]) } else { ("ipv6", others[1]) };
            add(names[1], reason, Receiver::Victim, &|m| {
                raw(Headers { source, ..headers }.tcp(1000, 2000, m))
            });
        }
        add("redirect-ipv4", "redirect", Receiver::Victim, &|m| raw(v4.icmp(5, [10, 244, 0, 2], m)));
        add("redirect-ipv6", "redirect", nd_receiver, &|m| {
            raw(nd.icmp(137, [0; 4], &[&[0; 32][..], m].concat()))
        });
        add("na", "nd", nd_receiver, &|m| {
            let IpAddr::V6(target) = self.victim[&true] else { panic!("an IPv6 address") };
            raw(nd.icmp(136, [0x20, 0, 0, 0], &[&target.octets()[..], m].concat()))
        });
        add("ra", "ra", nd_receiver, &|m| raw(nd.icmp(134, [64, 0, 7, 8], &[&[0; 8][..], m].concat())));
        add("dhcp-answer", "dhcp", Receiver::Victim, &|m| raw(v4.udp(67, 68, m)));
        add("dhcp-from-any-port", "dhcp", Receiver::Victim, &|m| raw(v4.udp(5000, 68, m)));
        add("dhcp-behind-options", "dhcp", Receiver::Victim, &|m| raw(behind_options(&v4.udp(67, 68, m))));
        add("dhcpv6-answer", "dhcp", Receiver::Victim, &|m| raw(v6.udp(547, 546, m)));
        add("dhcpv6-behind-options", "dhcp", Receiver::Victim, &|m| {
            raw(behind_options(&v6.udp(547, 546, m)))
        });
        add("dhcpv6-from-any-port", "dhcp", Receiver::Victim, &|m| raw(v6.udp(5000, 546, m)));
        let to_node =
            Headers { to: self.gateway, destination: self.node, ..self.headers(self.node.is_ipv6()) };
        add("tunnel-raw", "tunnel", Receiver::Victim, &|m| raw(to_node.udp(1000, 8472, &self.tunnelled(m))));
        add("tunnel-plain", "tunnel", Receiver::Victim, &|m| {
            Transmission::Plain(self.node, 8472, self.tunnelled(m))
        });
        add("tunnel-behind-options", "tunnel", Receiver::Victim, &|m| {
            raw(behind_options(&to_node.udp(1000, 8472, &self.tunnelled(m))))
        });
        // The tunnel listens only in the address family of the underlay.
        if self.node.is_ipv4() {
            add("tunnel-to-the-gateway", "tunnel", Receiver::Victim, &|m| {
                Transmission::Plain(self.pods_gateway().into(), 8472, self.tunnelled(m))
            });
            add("control-at-the-gateway", "control", Receiver::NodeUdp, &|m| {
                Transmission::Plain(self.pods_gateway().into(), 8474, m.to_vec())
            });
        }
        add("tunnel-to-an-unknown-address", "tunnel", Receiver::Outside, &|m| {
            Transmission::Plain(self.outside, 8472, self.tunnelled(m))
        });
        add("tunnel-outside", "tunnel", Receiver::Victim, &|m| {
            Transmission::Outside(self.node, 8472, self.tunnelled(m))
        });
        if self.node.is_ipv6() {
            let [from, to] = self.outside_macs;
            let headers = Headers { from, to, source: self.outside, destination: self.node };
            add("tunnel-in-fragments", "tunnel", Receiver::Victim, &|m| {
                Transmission::OutsideRaw(in_fragments(&headers.udp(1000, 8472, &self.tunnelled(m)), 8))
            });
        }
        add("control-sleeve", "control", Receiver::NodeUdp, &|m| {
            Transmission::Plain(self.node, 8473, m.to_vec())
        });
        add("control-mesh", "control", Receiver::NodeUdp, &|m| {
            Transmission::Plain(self.node, 8474, m.to_vec())
        });
        add("control-tcp", "control", Receiver::NodeTcp, &|m| raw(to_node.tcp(1000, 8474, m)));
        add("dad-for-the-victim", "ipv6", nd_receiver, &|m| {
            let IpAddr::V6(target) = self.victim[&true] else { panic!("an IPv6 address") };
            let unspecified = Headers { source: Ipv6Addr::UNSPECIFIED.into(), ..nd };
            raw(unspecified.icmp(135, [0; 4], &[&target.octets()[..], m].concat()))
        });
        if self.routed {
            let IpAddr::V4(claimed) = self.victim[&false] else { panic!("an IPv4 address") };
            let gateway = self.pods_gateway();
            // The node would answer the request, so the answer must not arrive.
            let answer =
                [&[0, 2][..], &self.gateway, &gateway.octets(), &self.sender, &claimed.octets()].concat();
            let transmission = Transmission::Raw(arp(self.sender, claimed, gateway, &[]));
            all.push(Forgery {
                name: "arp",
                reason: "arp",
                transmission,
                receiver: Receiver::Sender,
                marker: answer,
            });
        } else {
            let IpAddr::V4(asks) = self.victim[&false] else { panic!("an IPv4 address") };
            let gateway = self.pods_gateway();
            add("arp-for-the-gateway", "arp", Receiver::Victim, &|m| raw(arp(self.sender, gateway, asks, m)));
            add("arp-for-the-victim", "arp", Receiver::Victim, &|m| raw(arp(self.sender, asks, gateway, m)));
            add("a-tagged-frame", "other", Receiver::Victim, &|m| {
                raw(Headers { source: others[0], ..v4 }.tagged_udp(m))
            });
            add("an-unknown-frame", "other", Receiver::Victim, &|m| {
                raw(unknown(self.sender, BROADCAST_MAC, m))
            });
        }
        all
    }

    fn pods_gateway(&self) -> Ipv4Addr {
        let IpAddr::V4(own) = self.own[&false] else { panic!("an IPv4 address") };
        let [a, b, c, _] = own.octets();
        if self.routed { Ipv4Addr::new(169, 254, 1, 1) } else { Ipv4Addr::new(a, b, c, 1) }
    }

    /// Returns the pod or interface whose drop counter a forged packet increments. Packets to a bridge's own address are
    /// received by the bridge, so they count for the bridge and not for the pod.
    pub(crate) fn counted_for(&self, forgery: &Forgery) -> &'static str {
        match forgery.transmission {
            Transmission::Outside(..) | Transmission::OutsideRaw(_) => "eth0",
            Transmission::Plain(to, ..)
                if !self.routed && (to == IpAddr::from(self.pods_gateway()) || to == self.outside) =>
            {
                "tartan0"
            }
            _ => "default/p1",
        }
    }
}

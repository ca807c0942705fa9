//! Gratuitous ARP and unsolicited neighbor advertisements, sent to the pods on a bridge and to the nodes and routers on
//! the node's links.
//!
//! A reused IP address has a new MAC address, but neighbors may cache the old one for up to a minute. An announcement
//! only updates existing neighbor entries (net/ipv4/arp.c, `arp_process`; net/ipv6/ndisc.c, `ndisc_recv_na`).

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd, OwnedFd};

use etherparse::PacketBuilder;
use netlink_packet_route::RouteNetlinkMessage;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};
use tartan_model::{IfName, InterfaceAddress, Mac};

use crate::kernel::Kernel;
use crate::marks::LOOPBACK;
use crate::read::LinkInfo;
use crate::{Request, message, sys};

pub(crate) const BROADCAST: [u8; 6] = [0xff; 6];
/// The all-nodes multicast address (RFC 4291, section 2.7.1) and its MAC address (RFC 2464, section 7).
pub(crate) const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
pub(crate) const ALL_NODES_MAC: [u8; 6] = [0x33, 0x33, 0, 0, 0, 1];

/// Sends address announcements and remembers which node addresses were already announced.
#[derive(Debug, Default)]
pub(crate) struct Announcer {
    /// Packet socket, opened on first use. It stays open because closing it takes milliseconds (net/packet/af_packet.c,
    /// `packet_release` waits for an RCU grace period).
    socket: Option<OwnedFd>,
    /// The MAC address and the node's IP addresses that were last announced on each link.
    own: BTreeMap<IfName, (Mac, Vec<InterfaceAddress>)>,
}

/// The owner of an address, which determines the Router flag of a neighbor advertisement (RFC 4861, section 4.4).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AddressOwner {
    Pod,
    /// A node forwards packets, so it advertises itself as a router.
    Node,
}

impl Kernel {
    /// Announces a new pod's addresses on one of Tartan's bridges, before the pod's link is up. A failure is only
    /// logged, because neighbors eventually resolve the new MAC address anyway.
    pub fn announce(&mut self, bridge: &IfName, mac: Mac, addresses: &[IpAddr]) {
        let Some(index) = self.links.owned_matching(|name| name == bridge).next() else { return };
        self.announcer.announce(index, mac, addresses.iter().copied(), AddressOwner::Pod);
    }

    /// Announces the node's addresses on a link if the addresses or the link's MAC address have changed.
    ///
    /// Replacing a machine or network card changes the MAC address. IPv4 neighbors learn the new one from the node's
    /// ARP requests. IPv6 neighbors do not, because the node sends solicitations for forwarded packets from its
    /// link-local address (net/ipv6/ndisc.c, `ndisc_solicit`). If the link has no carrier, the announcement is deferred
    /// to a later call.
    pub fn announce_own(&mut self, link: &IfName, addresses: &[InterfaceAddress]) {
        let mut found = None;
        let request = Request::new(RouteNetlinkMessage::GetLink(message::lookup(link)), 0);
        self.requests.exchange(vec![request], |_, reply| found = LinkInfo::read(&reply));
        let found = found.filter(|link| link.has_carrier && link.index != LOOPBACK);
        let Some(LinkInfo { index, mac: Some(mac), .. }) = found else { return };
        let own = (mac, addresses.to_vec());
        if self.announcer.own.get(link) != Some(&own) {
            let addresses = addresses.iter().map(InterfaceAddress::address);
            self.announcer.announce(index, mac, addresses, AddressOwner::Node);
            self.announcer.own.insert(link.clone(), own);
        }
    }
}

impl Announcer {
    fn announce(
        &mut self,
        link: u32,
        mac: Mac,
        addresses: impl Iterator<Item = IpAddr>,
        owner: AddressOwner,
    ) {
        for address in addresses {
            let frame = match address {
                IpAddr::V4(address) => arp(mac, address),
                IpAddr::V6(address) => advertisement(mac, address, owner),
            };
            if let Err(error) = self.send(link, &frame) {
                tracing::debug!("cannot announce {address} on link {link}: {error}");
            }
        }
    }

    fn send(&mut self, link: u32, frame: &[u8]) -> io::Result<()> {
        let socket = match &self.socket {
            Some(socket) => socket,
            // Protocol 0 makes the socket send-only.
            None => {
                let opened = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, None)?;
                self.socket.insert(opened)
            }
        };
        sys::send_frame(socket.as_fd(), link, frame)
    }
}

/// Builds an ARP announcement (RFC 5227, section 2.3).
pub(crate) fn arp(mac: Mac, address: Ipv4Addr) -> Vec<u8> {
    const REQUEST_FOR_IPV4: [u8; 8] = [0, 1, 8, 0, 6, 4, 0, 1];
    let (mac, address) = (mac.bytes(), address.octets());
    [&BROADCAST[..], &mac, &[8, 6], &REQUEST_FOR_IPV4, &mac, &address, &[0; 6], &address].concat()
}

/// Builds an unsolicited neighbor advertisement with the Override flag (RFC 4861, sections 4.4 and 7.2.6).
pub(crate) fn advertisement(mac: Mac, address: Ipv6Addr, owner: AddressOwner) -> Vec<u8> {
    const ADVERTISEMENT: u8 = 136;
    const ROUTER: u8 = 0x80;
    const OVERRIDE: u8 = 0x20;
    const TARGET_LINK_LAYER_ADDRESS: [u8; 2] = [2, 1];
    let flags = if owner == AddressOwner::Node { ROUTER | OVERRIDE } else { OVERRIDE };
    let payload = [&address.octets()[..], &TARGET_LINK_LAYER_ADDRESS, &mac.bytes()].concat();
    let packet = PacketBuilder::ethernet2(mac.bytes(), ALL_NODES_MAC)
        .ipv6(address.octets(), ALL_NODES.octets(), 255)
        .icmpv6_raw(ADVERTISEMENT, 0, [flags, 0, 0, 0]);
    let mut frame = Vec::with_capacity(packet.size(payload.len()));
    // This cannot fail: the destination is a `Vec`, and the payload is short.
    packet.write(&mut frame, &payload).ok();
    frame
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values are what tcpdump shows for `arping -U` and `ndsend`.
    #[test]
    fn announcements_match_arping_and_ndsend() {
        let mac = Mac::from_bytes([2, 0, 0, 0, 0, 7]);
        let arp = arp(mac, Ipv4Addr::new(10, 9, 0, 2));
        assert_eq!(arp.len(), 42);
        assert_eq!(arp[22..], [2, 0, 0, 0, 0, 7, 10, 9, 0, 2, 0, 0, 0, 0, 0, 0, 10, 9, 0, 2]);
        let frame = advertisement(mac, "fd00::2".parse().unwrap(), AddressOwner::Pod);
        assert_eq!(frame.len(), 14 + 40 + 8 + 16 + 8);
        let found = etherparse::SlicedPacket::from_ethernet(&frame).unwrap();
        let Some(etherparse::TransportSlice::Icmpv6(message)) = found.transport else { panic!("{found:?}") };
        let Some(etherparse::NetSlice::Ipv6(ip)) = found.net else { panic!("no IPv6") };
        let (from, to) = (ip.header().source(), ip.header().destination());
        assert!(message.is_checksum_valid(from, to));
        assert_eq!((message.type_u8(), ip.header().hop_limit()), (136, 255));
    }
}

//! Sends and receives the frames by which nodes find out who has an address: ARP, NDP, and the agents' beacons.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::Duration;

use etherparse::PacketBuilder;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::neighbour::NeighbourAttribute;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, recv, socket};
use tartan_dataplane::services::eviction::{ARP_MARKER, NDP_MARKER};
use tartan_model::{Family, IfName, Mac};

use crate::address_proxy::destination;
use crate::announce::{ALL_NODES, ALL_NODES_MAC, AddressOwner, BROADCAST, advertisement, arp};
use crate::read::{LinkInfo, to_mac};
use crate::{KernelError, Request, Rtnl, message, sys, tables, wire};

const ARP_REQUEST: u8 = 1;
const ARP_REPLY: u8 = 2;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// Local Experimental EtherType 1 (IEEE 802, section 9.2.3).
const BEACON_TYPE: u16 = 0x88b5;
/// A locally administered multicast address, so that other hosts' network cards discard beacons.
const BEACON_GROUP: [u8; 6] = *b"\x03tartn";
const MAX_FRAME_BYTES: u16 = 1514;
/// Maximum number of frames that one call reads from each socket, so that a flood cannot stop the caller's timers.
const MAX_FRAMES: usize = 4096;

/// A message from the host with the address `mac`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Heard {
    /// The host says that it has an address.
    Answer {
        address: IpAddr,
        mac: Mac,
    },
    /// The host with the address `sender` asks who has `address`.
    Question {
        address: IpAddr,
        sender: IpAddr,
        mac: Mac,
        is_eviction: bool,
    },
    Beacon {
        payload: Vec<u8>,
        mac: Mac,
    },
}

/// The packet sockets of one link.
#[derive(Debug)]
pub struct NeighborSockets {
    rtnl: Rtnl,
    name: IfName,
    index: u32,
    mac: Mac,
    /// The sockets for beacons, ARP and NDP.
    sockets: [OwnedFd; 3],
}

impl NeighborSockets {
    /// # Errors
    /// Fails if the link does not exist or has no MAC address, or if the sockets cannot be opened.
    pub fn open(name: &IfName) -> Result<NeighborSockets, KernelError> {
        let mut rtnl = Rtnl::open()?;
        let Some(LinkInfo { index, mac: Some(mac), .. }) = link(&mut rtnl, name) else {
            return Err(KernelError::Socket(io::Error::other(format!("{name} is not an Ethernet link"))));
        };
        let sockets = open_sockets(index).map_err(KernelError::Socket)?;
        Ok(NeighborSockets { rtnl, name: name.clone(), index, mac, sockets })
    }

    pub fn index(&self) -> u32 {
        self.index
    }

    /// Returns the link's MAC address at the last call of [`NeighborSockets::has_carrier`].
    pub fn mac(&self) -> Mac {
        self.mac
    }

    /// Returns whether the link has a carrier, or `None` if it has been replaced or removed.
    pub fn has_carrier(&mut self) -> Option<bool> {
        let found = link(&mut self.rtnl, &self.name).filter(|link| link.index == self.index)?;
        self.mac = found.mac?;
        Some(found.up && found.has_carrier)
    }

    /// Returns the addresses that the kernel has resolved on this link, with their MAC addresses.
    pub fn neighbors(&mut self) -> BTreeMap<IpAddr, Mac> {
        let dumps = Family::ALL.map(|family| self.rtnl.dump(&tables::neighbors(family)));
        let messages = dumps
            .iter()
            .flatten()
            .flat_map(|dump| dump.messages().filter_map(|message| message.parse().ok()));
        let resolved = |message| {
            let RouteNetlinkMessage::NewNeighbour(entry) = message else { return None };
            let mac = entry.attributes.iter().find_map(|it| {
                if let NeighbourAttribute::LinkLayerAddress(it) = it { to_mac(it) } else { None }
            });
            destination(&entry).zip(mac).filter(|_| entry.header.ifindex == self.index)
        };
        messages.filter_map(resolved).collect()
    }

    /// Returns the setting that keeps the kernel from answering for proxy entries on this link, with a remedy.
    pub fn obstacle(&self, family: Family, has_address: bool) -> Option<&'static str> {
        let is_on = |link: &str, key: &str| {
            let value =
                std::fs::read_to_string(format!("/proc/sys/net/{}/conf/{link}/{key}", family.lowercase()));
            value.is_ok_and(|value| value.trim() != "0")
        };
        let link = self.name.as_str();
        match family {
            // Without an address, even the loose mode drops the packets (net/ipv4/fib_frontend.c, `__fib_validate_source`).
            Family::Ipv4 if !has_address && (is_on("all", "rp_filter") || is_on(link, "rp_filter")) => Some(
                "it has no IPv4 address, so rp_filter drops its packets; give it an address in the clients' subnet",
            ),
            Family::Ipv6 if is_on(link, "disable_ipv6") => {
                Some("IPv6 is off; set its sysctl disable_ipv6 to 0")
            }
            Family::Ipv6 if !is_on(link, "forwarding") => {
                Some("it does not forward IPv6; set its sysctl forwarding to 1")
            }
            _ => None,
        }
    }

    /// Asks one host, or all hosts, who has an address. `own` is this node's address in the same family.
    pub fn ask(&self, address: IpAddr, own: IpAddr, host: Option<Mac>, is_eviction: bool) {
        let host = host.map(|host| host.bytes());
        match (address, own) {
            (IpAddr::V4(address), IpAddr::V4(own)) => {
                let marker = if is_eviction { ARP_MARKER } else { [0; 6] };
                self.send_arp(host.unwrap_or(BROADCAST), ARP_REQUEST, own, (marker, address));
            }
            (IpAddr::V6(address), IpAddr::V6(own)) => {
                let marker = if is_eviction { NDP_MARKER } else { [0; 4] };
                self.send(&solicitation(self.mac, own, address, host, marker));
            }
            _ => {}
        }
    }

    /// Answers an ARP probe (RFC 5227). The kernel answers IPv6's duplicate address detection itself.
    pub fn answer_probe(&self, address: IpAddr, host: Mac) {
        if let IpAddr::V4(address) = address {
            self.send_arp(host.bytes(), ARP_REPLY, address, (host.bytes(), Ipv4Addr::UNSPECIFIED));
        }
    }

    pub fn send_beacon(&self, payload: &[u8]) {
        self.send(&[&BEACON_GROUP[..], &self.mac.bytes(), &BEACON_TYPE.to_be_bytes(), payload].concat());
    }

    /// Tells all hosts that an address is at this node.
    pub fn announce(&self, address: IpAddr) {
        self.send(&match address {
            IpAddr::V4(address) => arp(self.mac, address),
            IpAddr::V6(address) => advertisement(self.mac, address, AddressOwner::Pod),
        });
    }

    fn send_arp(
        &self,
        to: [u8; 6],
        operation: u8,
        sender: Ipv4Addr,
        (target_mac, target): ([u8; 6], Ipv4Addr),
    ) {
        let mac = self.mac.bytes();
        let header = [8, 6, 0, 1, 8, 0, 6, 4, 0, operation];
        self.send(&[&to[..], &mac, &header, &mac, &sender.octets(), &target_mac, &target.octets()].concat());
    }

    fn send(&self, frame: &[u8]) {
        let [socket, ..] = &self.sockets;
        // A lost frame counts like one that got no answer.
        sys::send_frame(socket.as_fd(), self.index, frame).ok();
    }

    /// Waits until one of the links has a frame, for at most `timeout`.
    pub fn wait<'a>(links: impl Iterator<Item = &'a NeighborSockets>, timeout: Duration) {
        let sockets = links.flat_map(|link| &link.sockets);
        let mut fds: Vec<PollFd<'_>> = sockets.map(|it| PollFd::new(it.as_fd(), PollFlags::POLLIN)).collect();
        poll(&mut fds, PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX)).ok();
    }

    /// Returns the messages that have arrived.
    pub fn receive(&self) -> Vec<Heard> {
        let mut heard = Vec::new();
        let mut frame = [0; MAX_FRAME_BYTES as usize];
        for socket in &self.sockets {
            for _ in 0..MAX_FRAMES {
                let Ok(length) = recv(socket.as_raw_fd(), &mut frame, MsgFlags::empty()) else { break };
                heard.extend(frame.get(..length).and_then(|frame| parse(frame, self.mac)));
            }
        }
        heard
    }
}

fn open_sockets(link: u32) -> io::Result<[OwnedFd; 3]> {
    const LOAD: u32 = libc::BPF_LD | libc::BPF_B | libc::BPF_ABS;
    const EQUALS: u32 = libc::BPF_JMP | libc::BPF_JEQ;
    let step = |code: u32, jt, jf, k| libc::sock_filter { code: code as u16, jt, jf, k };
    let keep = step(libc::BPF_RET, 0, 0, MAX_FRAME_BYTES.into());
    let discard = step(libc::BPF_RET, 0, 0, 0);
    // A socket also gets the frames of the link's VLANs, either with the VLAN's link or as addressed to another host
    // (net/core/dev.c, `__netif_receive_skb_core`).
    let only_this_link = [
        step(LOAD, 0, 0, (libc::SKF_AD_OFF + libc::SKF_AD_IFINDEX).cast_unsigned()),
        step(EQUALS, 0, 2, link),
        step(LOAD, 0, 0, (libc::SKF_AD_OFF + libc::SKF_AD_PKTTYPE).cast_unsigned()),
        step(EQUALS, 0, 1, libc::PACKET_OTHERHOST.into()),
        discard,
    ];
    let only_ndp = [
        step(LOAD, 0, 0, 20),
        step(EQUALS, 0, 4, 58),
        step(LOAD, 0, 0, 54),
        step(EQUALS, 1, 0, SOLICITATION.into()),
        step(EQUALS, 0, 1, ADVERTISEMENT.into()),
        keep,
        discard,
    ];
    let open = |protocol: i32, filter: &[libc::sock_filter]| {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let socket = socket(AddressFamily::Packet, SockType::Raw, flags, None)?;
        sys::attach_filter(socket.as_fd(), &[&only_this_link, filter].concat())?;
        sys::bind_packet(socket.as_fd(), link, protocol).map(|()| socket)
    };
    let beacons = open(BEACON_TYPE.into(), &[keep])?;
    sys::join_group(beacons.as_fd(), link, BEACON_GROUP)?;
    Ok([beacons, open(libc::ETH_P_ARP, &[keep])?, open(libc::ETH_P_IPV6, &only_ndp)?])
}

fn link(rtnl: &mut Rtnl, name: &IfName) -> Option<LinkInfo> {
    let mut found = None;
    let request = Request::new(RouteNetlinkMessage::GetLink(message::lookup(name)), 0);
    rtnl.exchange(vec![request], |_, reply| found = LinkInfo::read(&reply));
    found
}

/// Builds a solicitation for all nodes' address, because a switch may not have learned a new holder's multicast group yet.
fn solicitation(
    mac: Mac,
    own: Ipv6Addr,
    target: Ipv6Addr,
    host: Option<[u8; 6]>,
    reserved: [u8; 4],
) -> Vec<u8> {
    const SOURCE_LINK_LAYER_ADDRESS: [u8; 2] = [1, 1];
    let payload = [&target.octets()[..], &SOURCE_LINK_LAYER_ADDRESS, &mac.bytes()].concat();
    let packet = PacketBuilder::ethernet2(mac.bytes(), host.unwrap_or(ALL_NODES_MAC))
        .ipv6(own.octets(), ALL_NODES.octets(), 255)
        .icmpv6_raw(SOLICITATION, 0, reserved);
    let mut frame = Vec::new();
    packet.write(&mut frame, &payload).ok();
    frame
}

/// Parses a frame, unless it comes from the MAC address `own`.
fn parse(frame: &[u8], own: Mac) -> Option<Heard> {
    let address = |at: usize, length: usize| wire::address(frame.get(at..at + length)?);
    let mac = to_mac(frame.get(6..12)?).filter(|mac| *mac != own)?;
    if frame.get(12..14)? == BEACON_TYPE.to_be_bytes() {
        return Some(Heard::Beacon { payload: frame.get(14..)?.to_vec(), mac });
    }
    if frame.get(12..14)? == [8, 6] {
        let sender = address(28, 4)?;
        let target = address(38, 4)?;
        if *frame.get(21)? == ARP_REPLY || sender == target {
            // A switch that answers for a host may send the frame from its own MAC address.
            let mac = to_mac(frame.get(22..28)?).filter(|mac| *mac != own)?;
            return Some(Heard::Answer { address: sender, mac });
        }
        return Some(Heard::Question {
            address: target,
            sender,
            mac,
            is_eviction: frame.get(32..38)? == ARP_MARKER,
        });
    }
    // A hop limit below 255 shows that the packet comes from another link (RFC 4861, section 7.1).
    match (*frame.get(21)?, *frame.get(54)?) {
        (255, ADVERTISEMENT) => {
            // The option "Target Link-Layer Address" has the type 2.
            let mac = if let Some([2, 1, target @ ..]) = frame.get(78..86) { to_mac(target)? } else { mac };
            (mac != own).then_some(Heard::Answer { address: address(62, 16)?, mac })
        }
        (255, SOLICITATION) => {
            let is_eviction = frame.get(58..62)? == NDP_MARKER;
            Some(Heard::Question { address: address(62, 16)?, sender: address(22, 16)?, mac, is_eviction })
        }
        _ => None,
    }
}

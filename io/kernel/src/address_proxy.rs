//! Makes the kernel answer ARP and NDP for addresses that are not its own, and finds out who else answers for them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::Duration;

use etherparse::PacketBuilder;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage,
};
use netlink_packet_route::route::RouteProtocol;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, recv, socket};
use tartan_model::{Family, IfName, Mac};

use crate::announce::{ALL_NODES, ALL_NODES_MAC, AddressOwner, BROADCAST, advertisement, arp};
use crate::read::{LinkInfo, to_mac};
use crate::{KernelError, PROTOCOL, Request, Rtnl, message, sys, tables, wire};

const OWN_ENTRY: NeighbourAttribute = NeighbourAttribute::Protocol(RouteProtocol::Other(PROTOCOL));
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// Maximum number of frames that one call reads from each socket, so that a flood cannot stop the caller's timers.
const MAX_FRAMES: usize = 4096;

/// An ARP or NDP message from another host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Heard {
    /// The host says that an address is at its MAC address.
    Answer { address: IpAddr, mac: Mac },
    /// The host with the address `sender` asks who has `address`.
    Question { address: IpAddr, sender: IpAddr, mac: Mac },
}

/// The proxy neighbor entries of one link. They outlive this value and its process.
#[derive(Debug)]
pub struct AddressProxy {
    rtnl: Rtnl,
    name: IfName,
    index: u32,
    mac: Mac,
    /// The packet sockets for ARP and for NDP.
    sockets: [OwnedFd; 2],
}

impl AddressProxy {
    /// # Errors
    /// Fails if the link does not exist or has no MAC address, or if the sockets cannot be opened.
    pub fn open(name: &IfName) -> Result<AddressProxy, KernelError> {
        let mut rtnl = Rtnl::open()?;
        let Some(LinkInfo { index, mac: Some(mac), .. }) = link(&mut rtnl, name) else {
            return Err(KernelError::Socket(io::Error::other(format!("{name} is not an Ethernet link"))));
        };
        let open = |protocol: i32, filter: &[libc::sock_filter]| {
            let socket = socket(
                AddressFamily::Packet,
                SockType::Raw,
                SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK,
                None,
            )?;
            sys::attach_filter(socket.as_fd(), filter)?;
            sys::bind_packet(socket.as_fd(), index, protocol).map(|()| socket)
        };
        let step = |code: u32, jt, jf, k| libc::sock_filter { code: code as u16, jt, jf, k };
        let (load, equals, keep) =
            (libc::BPF_LD | libc::BPF_B | libc::BPF_ABS, libc::BPF_JMP | libc::BPF_JEQ, libc::BPF_RET);
        let only_ndp = [
            step(load, 0, 0, 20),
            step(equals, 0, 4, 58),
            step(load, 0, 0, 54),
            step(equals, 1, 0, SOLICITATION.into()),
            step(equals, 0, 1, ADVERTISEMENT.into()),
            step(keep, 0, 0, 128),
            step(keep, 0, 0, 0),
        ];
        let arp = open(libc::ETH_P_ARP, &[step(keep, 0, 0, 128)]).map_err(KernelError::Socket)?;
        let ndp = open(libc::ETH_P_IPV6, &only_ndp).map_err(KernelError::Socket)?;
        Ok(AddressProxy { rtnl, name: name.clone(), index, mac, sockets: [arp, ndp] })
    }

    /// Deletes Tartan's proxy entries on all links.
    ///
    /// # Errors
    /// Fails if the entries cannot be read.
    pub fn clear() -> Result<(), KernelError> {
        let mut rtnl = Rtnl::open()?;
        let removal =
            |(link, address)| Request::new(RouteNetlinkMessage::DelNeighbour(entry(link, address)), 0);
        let requests = own_entries(&mut rtnl)?.into_iter().map(removal).collect();
        rtnl.request(requests);
        Ok(())
    }

    /// Returns whether the link has a carrier, or `None` if it has been replaced or removed.
    pub fn has_carrier(&mut self) -> Option<bool> {
        let found = link(&mut self.rtnl, &self.name).filter(|link| link.index == self.index)?;
        self.mac = found.mac?;
        Some(found.up && found.has_carrier)
    }

    /// Returns the addresses for which the kernel answers on this link, and deletes Tartan's entries on other links.
    ///
    /// # Errors
    /// Fails if the entries cannot be read.
    pub fn addresses(&mut self) -> Result<BTreeSet<IpAddr>, KernelError> {
        let (here, elsewhere): (Vec<_>, Vec<_>) =
            own_entries(&mut self.rtnl)?.into_iter().partition(|(link, _)| *link == self.index);
        let removal =
            |(link, address)| Request::new(RouteNetlinkMessage::DelNeighbour(entry(link, address)), 0);
        self.rtnl.request(elsewhere.into_iter().map(removal).collect());
        Ok(here.into_iter().map(|(_, address)| address).collect())
    }

    /// Starts or stops answering for an address.
    ///
    /// # Errors
    /// Fails if the kernel refuses the change.
    pub fn set(&mut self, address: IpAddr, answers: bool) -> Result<(), KernelError> {
        let entry = entry(self.index, address);
        let request = match answers {
            true => Request::new(RouteNetlinkMessage::NewNeighbour(entry), NLM_F_CREATE | NLM_F_REPLACE),
            false => Request::new(RouteNetlinkMessage::DelNeighbour(entry), 0),
        };
        match self.rtnl.request(vec![request]).pop() {
            Some(Err(source)) if source.errno != libc::ENOENT => Err(KernelError::Refused {
                action: "change the proxy entry for",
                object: address.to_string(),
                source,
            }),
            _ => Ok(()),
        }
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

    /// Asks one host, or all hosts, who has an address. `own` is this node's address in the same subnet.
    pub fn ask(&self, address: IpAddr, own: IpAddr, host: Option<Mac>) {
        let (mac, host) = (self.mac.bytes(), host.map(|host| host.bytes()));
        match (address, own) {
            (IpAddr::V4(address), IpAddr::V4(own)) => {
                let header = [8, 6, 0, 1, 8, 0, 6, 4, 0, 1];
                self.send(
                    &[
                        &host.unwrap_or(BROADCAST)[..],
                        &mac,
                        &header,
                        &mac,
                        &own.octets(),
                        &[0; 6],
                        &address.octets(),
                    ]
                    .concat(),
                );
            }
            (IpAddr::V6(address), IpAddr::V6(own)) => self.send(&solicitation(self.mac, own, address, host)),
            _ => {}
        }
    }

    /// Tells all hosts that an address is at this node.
    pub fn announce(&self, address: IpAddr) {
        self.send(&match address {
            IpAddr::V4(address) => arp(self.mac, address),
            IpAddr::V6(address) => advertisement(self.mac, address, AddressOwner::Pod),
        });
    }

    fn send(&self, frame: &[u8]) {
        let [socket, _] = &self.sockets;
        // A lost frame counts like one that got no answer.
        sys::send_frame(socket.as_fd(), self.index, frame).ok();
    }

    /// Waits for at most `timeout`, and returns the messages that have arrived.
    pub fn receive(&self, timeout: Duration) -> Vec<Heard> {
        let mut fds = self.sockets.each_ref().map(|socket| PollFd::new(socket.as_fd(), PollFlags::POLLIN));
        poll(&mut fds, PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX)).ok();
        let (mut heard, mut frame) = (Vec::new(), [0; 128]);
        for socket in &self.sockets {
            for _ in 0..MAX_FRAMES {
                let Ok(length) = recv(socket.as_raw_fd(), &mut frame, MsgFlags::empty()) else { break };
                heard.extend(frame.get(..length).and_then(|frame| parse(frame, self.mac)));
            }
        }
        heard
    }
}

fn link(rtnl: &mut Rtnl, name: &IfName) -> Option<LinkInfo> {
    let mut found = None;
    let request = Request::new(RouteNetlinkMessage::GetLink(message::lookup(name)), 0);
    rtnl.exchange(vec![request], |_, reply| found = LinkInfo::read(&reply));
    found
}

pub(crate) fn entry(link: u32, address: IpAddr) -> NeighbourMessage {
    let mut entry = NeighbourMessage::default();
    (entry.header.family, entry.header.ifindex) = (message::family(Family::of(address)), link);
    entry.header.flags = NeighbourFlags::Proxy;
    entry.attributes.extend([NeighbourAttribute::Destination(address.into()), OWN_ENTRY]);
    entry
}

fn destination(entry: &NeighbourMessage) -> Option<IpAddr> {
    entry.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::Destination(NeighbourAddress::Inet(address)) => Some((*address).into()),
        NeighbourAttribute::Destination(NeighbourAddress::Inet6(address)) => Some((*address).into()),
        _ => None,
    })
}

/// Returns the link and the address of each of Tartan's proxy entries.
pub(crate) fn own_entries(rtnl: &mut Rtnl) -> Result<Vec<(u32, IpAddr)>, KernelError> {
    let mut request = NeighbourMessage::default();
    request.header.flags = NeighbourFlags::Proxy;
    let dump = rtnl.dump(&RouteNetlinkMessage::GetNeighbour(request))?;
    let own = |message| match message {
        RouteNetlinkMessage::NewNeighbour(it) if it.attributes.contains(&OWN_ENTRY) => {
            Some((it.header.ifindex, destination(&it)?))
        }
        _ => None,
    };
    Ok(dump.messages().filter_map(|message| message.parse().ok()).filter_map(own).collect())
}

/// Builds a solicitation for all nodes' address, because a switch may not have learned a new holder's multicast group yet.
fn solicitation(mac: Mac, own: Ipv6Addr, target: Ipv6Addr, host: Option<[u8; 6]>) -> Vec<u8> {
    const SOURCE_LINK_LAYER_ADDRESS: [u8; 2] = [1, 1];
    let payload = [&target.octets()[..], &SOURCE_LINK_LAYER_ADDRESS, &mac.bytes()].concat();
    let packet = PacketBuilder::ethernet2(mac.bytes(), host.unwrap_or(ALL_NODES_MAC))
        .ipv6(own.octets(), ALL_NODES.octets(), 255)
        .icmpv6_raw(SOLICITATION, 0, [0; 4]);
    let mut frame = Vec::new();
    packet.write(&mut frame, &payload).ok();
    frame
}

/// Parses a frame, unless it comes from the MAC address `own`.
fn parse(frame: &[u8], own: Mac) -> Option<Heard> {
    let address = |at: usize, length: usize| wire::address(frame.get(at..at + length)?);
    let mac = to_mac(frame.get(6..12)?).filter(|mac| *mac != own)?;
    if frame.get(12..14)? == [8, 6] {
        let (sender, target, is_reply) = (address(28, 4)?, address(38, 4)?, *frame.get(21)? == 2);
        return Some(match is_reply || sender == target {
            true => Heard::Answer { address: sender, mac },
            false => Heard::Question { address: target, sender, mac },
        });
    }
    // A hop limit below 255 shows that the packet comes from another link (RFC 4861, section 7.1).
    match (*frame.get(21)?, *frame.get(54)?) {
        (255, ADVERTISEMENT) => Some(Heard::Answer { address: address(62, 16)?, mac }),
        (255, SOLICITATION) => {
            Some(Heard::Question { address: address(62, 16)?, sender: address(22, 16)?, mac })
        }
        _ => None,
    }
}

//! Reads and changes the key, the port and the peers of Tartan's WireGuard device (linux/wireguard.h).
//!
//! The kernel's dump includes the private key. This module never returns or prints it.

use netlink_packet_core::{NLM_F_DUMP, NetlinkDeserializable, NetlinkHeader};
use netlink_packet_generic::ctrl::nlas::GenlCtrlAttrs;
use netlink_packet_generic::ctrl::{GenlCtrl, GenlCtrlCmd};
use netlink_packet_generic::{GenlFamily, GenlMessage};
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr as RangeAttribute,
    WireguardAttribute as Attribute, WireguardCmd, WireguardMessage, WireguardPeer,
    WireguardPeerAttribute as PeerAttribute, WireguardPeerFlags,
};
use tartan_dataplane::wireguard::{PeerChange, WireGuardPeers};
use tartan_model::{Cidr, Family, IfName, Port, PublicKey};

use crate::{KernelError, Message, Request, Rtnl};

/// Maximum number of changes in one request. The length of a netlink attribute has 16 bits.
const MAX_CHANGES_PER_REQUEST: usize = 128;
/// The preshared key of a peer that has none.
const NO_KEY: [u8; 32] = [0; 32];

/// A socket for the WireGuard device of one network namespace.
#[derive(Debug)]
pub struct WireGuard {
    socket: Rtnl,
    family: u16,
}

/// The settings of the device, without its private key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WireGuardState {
    /// `None` until the device has a private key.
    pub key: Option<PublicKey>,
    pub port: u16,
    /// The mark of outgoing packets, which only another program sets.
    pub mark: u32,
    pub peers: WireGuardPeers,
}

impl WireGuard {
    /// Opens a socket in the calling thread's network namespace. This loads the kernel's module.
    ///
    /// # Errors
    /// Fails if the kernel lacks WireGuard.
    pub fn open() -> Result<WireGuard, KernelError> {
        let mut socket = Rtnl::open_generic()?;
        let name = GenlCtrlAttrs::FamilyName(WireguardMessage::family_name().into());
        let request = Request::controller(GenlCtrl { cmd: GenlCtrlCmd::GetFamily, nlas: vec![name] });
        let mut attributes = Vec::new();
        let results = socket.exchange(vec![request], |_, reply| {
            attributes.extend(parse::<GenlCtrl>(&reply).into_iter().flat_map(|reply| reply.nlas));
        });
        let refused =
            |source| KernelError::Refused { action: "load", object: "the module wireguard".into(), source };
        results.into_iter().collect::<Result<(), _>>().map_err(refused)?;
        let family = attributes
            .iter()
            .find_map(|it| if let GenlCtrlAttrs::FamilyId(id) = it { Some(*id) } else { None });
        Ok(WireGuard { socket, family: family.ok_or(KernelError::Malformed { what: "generic netlink" })? })
    }

    /// Reads the device.
    ///
    /// # Errors
    /// Fails if the device does not exist.
    pub fn read(&mut self) -> Result<WireGuardState, KernelError> {
        let dump =
            self.socket.dump_with_retries(&self.request(WireguardCmd::GetDevice, Vec::new(), NLM_F_DUMP))?;
        let mut state = WireGuardState::default();
        for message in dump.messages() {
            let message: WireguardMessage =
                parse(&message).ok_or(KernelError::Malformed { what: "WireGuard" })?;
            for attribute in message.attributes {
                match attribute {
                    Attribute::PublicKey(key) => state.key = Some(PublicKey::from_bytes(key)),
                    Attribute::ListenPort(port) => state.port = port,
                    Attribute::Fwmark(mark) => state.mark = mark,
                    Attribute::Peers(peers) => peers.iter().for_each(|peer| add_peer(&mut state.peers, peer)),
                    _ => {}
                }
            }
        }
        Ok(state)
    }

    /// Sets the device's private key and port, and removes its mark. Sessions continue if the key is the same.
    ///
    /// # Errors
    /// Fails if the device does not exist, or if another program uses the port.
    pub fn configure(&mut self, private_key: &[u8; 32], port: Port) -> Result<(), KernelError> {
        let attributes = vec![
            Attribute::PrivateKey(*private_key),
            Attribute::ListenPort(port.get()),
            Attribute::Fwmark(0),
        ];
        self.set([attributes], format!("the key and UDP port {port} of {}", IfName::WIREGUARD))
    }

    /// Applies changes to the peers, in order.
    ///
    /// # Errors
    /// Fails if the kernel refuses a change. Later changes may have been applied.
    pub fn change(&mut self, changes: &[PeerChange]) -> Result<(), KernelError> {
        let lists = changes
            .chunks(MAX_CHANGES_PER_REQUEST)
            .map(|some| vec![Attribute::Peers(some.iter().map(encode).collect())]);
        self.set(lists, format!("the peers of {}", IfName::WIREGUARD))
    }

    fn set(
        &mut self,
        lists: impl IntoIterator<Item = Vec<Attribute>>,
        object: String,
    ) -> Result<(), KernelError> {
        let requests = lists
            .into_iter()
            .map(|attributes| self.request(WireguardCmd::SetDevice, attributes, 0))
            .collect();
        let outcome = self.socket.request(requests).into_iter().collect::<Result<(), _>>();
        outcome.map_err(|source| KernelError::Refused { action: "set", object, source })
    }

    fn request(&self, cmd: WireguardCmd, mut attributes: Vec<Attribute>, flags: u16) -> Request {
        attributes.push(Attribute::IfName(IfName::WIREGUARD.to_string()));
        Request::wireguard(self.family, WireguardMessage { cmd, attributes }, flags)
    }
}

/// Parses a reply. The parser's error is discarded, because it may quote the message.
fn parse<F>(message: &Message<'_>) -> Option<F>
where
    F: std::fmt::Debug,
    GenlMessage<F>: NetlinkDeserializable,
{
    let mut header = NetlinkHeader::default();
    header.message_type = message.kind;
    Some(GenlMessage::<F>::deserialize(&header, message.payload).ok()?.payload)
}

/// Adds a peer of a dump. A peer with many ranges continues in the next message.
fn add_peer(all: &mut WireGuardPeers, peer: &WireguardPeer) {
    let key =
        peer.iter().find_map(|it| if let PeerAttribute::PublicKey(key) = it { Some(*key) } else { None });
    let Some(key) = key.map(PublicKey::from_bytes) else { return };
    let settings = all.peers.entry(key).or_default();
    for attribute in peer.iter() {
        match attribute {
            PeerAttribute::Endpoint(endpoint) => settings.endpoint = Some(*endpoint),
            PeerAttribute::PersistentKeepalive(seconds) => settings.keepalive = *seconds,
            PeerAttribute::PresharedKey(preshared) => settings.has_preshared_key = *preshared != NO_KEY,
            PeerAttribute::AllowedIps(ranges) => {
                all.allowed.extend(ranges.iter().filter_map(range).map(|it| (it, key)))
            }
            _ => {}
        }
    }
}

fn range(allowed: &WireguardAllowedIp) -> Option<Cidr> {
    let address = allowed
        .iter()
        .find_map(|it| if let RangeAttribute::IpAddr(address) = it { Some(*address) } else { None });
    let length = allowed
        .iter()
        .find_map(|it| if let RangeAttribute::Cidr(length) = it { Some(*length) } else { None });
    Cidr::containing(address?, length?)
}

fn encode(change: &PeerChange) -> WireguardPeer {
    let (PeerChange::Set(key, _) | PeerChange::Allow(key, _) | PeerChange::Remove(key)) = change;
    let mut attributes = vec![PeerAttribute::PublicKey(*key.bytes())];
    match change {
        PeerChange::Set(_, peer) => {
            attributes.extend([
                PeerAttribute::PresharedKey(NO_KEY),
                PeerAttribute::PersistentKeepalive(peer.keepalive),
            ]);
            attributes.extend(peer.endpoint.map(PeerAttribute::Endpoint));
        }
        PeerChange::Allow(_, range) => {
            let family = match range.family() {
                Family::Ipv4 => WireguardAddressFamily::Ipv4,
                Family::Ipv6 => WireguardAddressFamily::Ipv6,
            };
            let range = [
                RangeAttribute::Family(family),
                RangeAttribute::IpAddr(range.first()),
                RangeAttribute::Cidr(range.length()),
            ];
            attributes.push(PeerAttribute::AllowedIps(vec![WireguardAllowedIp(range.into())]));
        }
        PeerChange::Remove(_) => attributes.push(PeerAttribute::Flags(WireguardPeerFlags::RemoveMe)),
    }
    WireguardPeer(attributes)
}

//! Keys and values of the maps, with the layout of the structs in guard.h and guard.bpf.c.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use tartan_dataplane::antispoof::{CONTROL_PORTS, MACS, NODES, SOURCES, TUNNEL_PORTS, VNIS};
use tartan_dataplane::nftables::Value;
use tartan_dataplane::{Element, Protocol, Reason};
use tartan_model::{IfName, Mac};

/// A map that the programs use as a set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Set {
    Frames,
    Sources,
    Nodes,
    Vnis,
}

impl Set {
    pub(crate) const ALL: [Set; 4] = [Set::Frames, Set::Sources, Set::Nodes, Set::Vnis];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Set::Frames => "frames",
            Set::Sources => "sources",
            Set::Nodes => "nodes",
            Set::Vnis => "vnis",
        }
    }
}

/// Bit flags that mark a port as a tunnel port or a control port.
const TUNNEL_PORT: u8 = 1;
const CONTROL_PORT: u8 = 2;
/// Number of ports of each protocol.
const PORTS: usize = 1 << 16;

/// The location of a set element in the BPF maps.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Place {
    /// A key in one of the sets.
    Key(Set, Vec<u8>),
    /// A bit in the `ports` array: the port's index and the bit mask. The index is based on the port number in network byte
    /// order, as the programs read it from a packet.
    Port(usize, u8),
}

/// Returns the location of an element in the maps, or `None` if no program uses the element. `link` is the index of the pod
/// link that the element refers to.
pub(crate) fn place(element: &Element, link: u32) -> Option<Place> {
    let port = |protocol: Protocol, port: u16, bit| {
        let first = if protocol == Protocol::Udp { PORTS } else { 0 };
        Place::Port(first + usize::from(port.to_be()), bit)
    };
    Some(match *element.values {
        [_, Value::Mac(mac)] if element.is_in(&MACS) => Place::Key(Set::Frames, frame(link, mac)),
        [_, Value::Mac(mac), Value::Address(of)] if SOURCES.has(element) => {
            Place::Key(Set::Sources, [frame(link, mac), address(of)].concat())
        }
        [Value::Address(of)] if NODES.has(element) => Place::Key(Set::Nodes, address(of)),
        [Value::Protocol(protocol), Value::Port(number)] if element.is_in(&TUNNEL_PORTS) => {
            port(protocol, number, TUNNEL_PORT)
        }
        [Value::Protocol(protocol), Value::Port(number)] if element.is_in(&CONTROL_PORTS) => {
            port(protocol, number, CONTROL_PORT)
        }
        [Value::Port(number), Value::Vni(vni)] if element.is_in(&VNIS) => {
            let [_, vni @ ..] = u32::from(vni).to_be_bytes();
            Place::Key(Set::Vnis, [&number.to_be_bytes()[..], &[0; 2], &vni, &[0]].concat())
        }
        _ => return None,
    })
}

/// Returns the slot of a link in the source address cache.
pub(crate) fn source_slot(link: u32) -> [u8; 4] {
    const SOURCE_SLOTS: u32 = 65536;
    (link % SOURCE_SLOTS).to_ne_bytes()
}

/// Returns the slot of a node address in the node cache, and the value to store there. An empty slot is all zeros.
pub(crate) fn cached_node(of: IpAddr) -> ([u8; 4], Vec<u8>) {
    const NODE_SLOTS: u32 = 4096;
    let node = address(of);
    let mut words = node.as_chunks::<4>().0.iter().copied().map(u32::from_ne_bytes);
    let family = words.next().unwrap_or_default();
    let slot = u32::from_be(words.fold(0, u32::wrapping_add)).wrapping_add(family) % NODE_SLOTS;
    (slot.to_ne_bytes(), node)
}

/// The cached source addresses of one link and MAC address, at most one per family (`struct cached_sources`).
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct CachedSources {
    /// The link and the MAC address. None if the slot is empty.
    owner: Option<(u32, Mac)>,
    ipv4: Option<Ipv4Addr>,
    ipv6: Option<Ipv6Addr>,
}

impl CachedSources {
    const WITH_IPV4: u16 = 1;
    const WITH_IPV6: u16 = 2;

    pub(crate) fn read(bytes: &[u8]) -> Option<CachedSources> {
        let (link, rest) = bytes.split_first_chunk()?;
        let (mac, rest) = rest.split_first_chunk()?;
        let (families, rest) = rest.split_first_chunk()?;
        let (ipv4, rest) = rest.split_first_chunk::<4>()?;
        let ipv6: [u8; 16] = *rest.first_chunk()?;
        let families = u16::from_ne_bytes(*families);
        Some(CachedSources {
            owner: (families != 0).then_some((u32::from_ne_bytes(*link), Mac::from_bytes(*mac))),
            ipv4: (families & CachedSources::WITH_IPV4 != 0).then_some(Ipv4Addr::from(*ipv4)),
            ipv6: (families & CachedSources::WITH_IPV6 != 0).then_some(Ipv6Addr::from(ipv6)),
        })
    }

    pub(crate) fn bytes(&self) -> Vec<u8> {
        let (link, mac) = self.owner.unwrap_or((0, Mac::from_bytes([0; 6])));
        let with_ipv4 = self.ipv4.map_or(0, |_| CachedSources::WITH_IPV4);
        let families = with_ipv4 | self.ipv6.map_or(0, |_| CachedSources::WITH_IPV6);
        let ipv4 = self.ipv4.map_or([0; 4], |ipv4| ipv4.octets());
        let ipv6 = self.ipv6.map_or([0; 16], |ipv6| ipv6.octets());
        [&link.to_ne_bytes()[..], &mac.bytes(), &families.to_ne_bytes(), &ipv4, &ipv6].concat()
    }

    /// Adds or removes a source address, and returns true if the slot changed. Does nothing if the slot belongs to another link
    /// or MAC address, or holds another address of the family. Link-local addresses are not cached, because few packets use
    /// them.
    pub(crate) fn update(&mut self, link: u32, mac: Mac, address: IpAddr, present: bool) -> bool {
        if self.owner.is_some_and(|owner| owner != (link, mac)) {
            return false;
        }
        let changed = match address {
            IpAddr::V4(v4) => exchange(&mut self.ipv4, v4, present),
            IpAddr::V6(v6) => !v6.is_unicast_link_local() && exchange(&mut self.ipv6, v6, present),
        };
        self.owner = (self.ipv4.is_some() || self.ipv6.is_some()).then_some((link, mac));
        changed
    }
}

/// If `present`, stores `value` in an empty field. Otherwise clears a field that holds `value`. Returns true if the field
/// changed.
fn exchange<T: PartialEq>(field: &mut Option<T>, value: T, present: bool) -> bool {
    let (from, to) = if present { (None, Some(value)) } else { (Some(value), None) };
    let fits = *field == from;
    if fits {
        *field = to;
    }
    fits
}

fn frame(link: u32, mac: Mac) -> Vec<u8> {
    [&link.to_ne_bytes()[..], &mac.bytes(), &[0; 2]].concat()
}

/// Encodes an address as its EtherType followed by its bytes (`struct address`).
fn address(of: IpAddr) -> Vec<u8> {
    const ETH_P_IP: u16 = 0x0800;
    const ETH_P_IPV6: u16 = 0x86dd;
    let family = |number: u16| u32::from(number.to_be()).to_ne_bytes();
    match of {
        IpAddr::V4(v4) => [&family(ETH_P_IP)[..], &v4.octets(), &[0; 12]].concat(),
        IpAddr::V6(v6) => [&family(ETH_P_IPV6)[..], &v6.octets()].concat(),
    }
}

/// The denial reasons, indexed by their numbers in guard.bpf.c.
const REASONS: [Reason; 11] = [
    Reason::Mac,
    Reason::Ipv4,
    Reason::Ipv6,
    Reason::Nd,
    Reason::Ra,
    Reason::Redirect,
    Reason::Dhcp,
    Reason::Tunnel,
    Reason::Control,
    Reason::Other,
    Reason::Arp,
];

/// Decodes the key of a counter.
pub(crate) fn denial(key: &[u8]) -> Option<(IfName, Reason)> {
    let link = key.get(..16)?.split(|byte| *byte == 0).next()?;
    let reason = u64::from_ne_bytes(*key.get(16..)?.first_chunk()?);
    let reason = REASONS.get(usize::try_from(reason).ok()?)?;
    Some((std::str::from_utf8(link).ok()?.parse().ok()?, *reason))
}

/// Decodes a counter: packets, bytes, and the time of the last packet in nanoseconds since boot.
pub(crate) fn count(value: &[u8]) -> Option<[u64; 3]> {
    let number = |at: usize| Some(u64::from_ne_bytes(*value.get(at..)?.first_chunk()?));
    Some([number(0)?, number(8)?, number(16)?])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv4_and_ipv6_addresses_have_distinct_keys() {
        let [v4, mapped, same]: [IpAddr; 3] =
            ["10.1.2.3", "::ffff:10.1.2.3", "a01:203::"].map(|text| text.parse().unwrap());
        assert_eq!(address(v4).len(), 20);
        assert!(address(v4) != address(mapped) && address(v4) != address(same));
    }

    #[test]
    fn the_cache_holds_one_source_of_each_family_per_link() {
        let [mac, other] = [1, 2].map(|last| Mac::from_bytes([2, 0, 0, 0, 0, last]));
        let [v4, more, v6, local]: [IpAddr; 4] =
            ["10.1.0.2", "10.1.0.3", "fd00::2", "fe80::2"].map(|text| text.parse().unwrap());
        let mut cached = CachedSources::read(&[0; 32]).unwrap();
        assert!(!cached.update(7, mac, local, true));
        assert!(cached.update(7, mac, v4, true));
        let parts = [&7_u32.to_ne_bytes()[..], &mac.bytes(), &1_u16.to_ne_bytes(), &[10, 1, 0, 2], &[0; 16]];
        assert_eq!(cached.bytes(), parts.concat());
        for (link, mac, of) in [(7, mac, v4), (7, mac, more), (7, other, v6), (7 + 65536, mac, v6)] {
            assert!(!cached.update(link, mac, of, true), "{link} {mac} {of}");
        }
        assert!(cached.update(7, mac, v6, true));
        assert_eq!(CachedSources::read(&cached.bytes()).as_ref(), Some(&cached));
        for (link, mac, of) in [(7, mac, more), (7, other, v4), (7, mac, local), (7 + 65536, mac, v4)] {
            assert!(!cached.update(link, mac, of, false), "{link} {mac} {of}");
        }
        assert!(cached.update(7, mac, v6, false));
        assert_eq!(cached.bytes(), parts.concat());
        assert!(cached.update(7, mac, v4, false) && !cached.update(7, mac, v4, false));
        assert_eq!(cached.bytes(), [0; 32]);
        assert!((0..32).all(|end| CachedSources::read(&[1; 32][..end]).is_none()));
        assert_eq!(source_slot(7 + 65536), source_slot(7));
    }

    #[test]
    fn the_slot_of_a_node_depends_on_the_low_bits_of_its_address() {
        let slot = |of: &str| u32::from_ne_bytes(cached_node(of.parse().unwrap()).0);
        for alike in [["192.0.2.1", "192.0.18.1"], ["fd00::201", "fd00::2:201"]] {
            assert_eq!(slot(alike[0]), slot(alike[1]), "{alike:?}");
        }
        for apart in [
            ["192.0.2.1", "192.0.2.2"],
            ["fd00::1", "fd00::2"],
            ["fd00:0:0:1::1", "fd00:0:0:2::1"],
            ["10.1.0.2", "fd00::2"],
        ] {
            assert_ne!(slot(apart[0]), slot(apart[1]), "{apart:?}");
        }
        assert!(slot("ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff") < 4096);
        assert_eq!(cached_node("10.1.0.2".parse().unwrap()).1, address("10.1.0.2".parse().unwrap()));
    }

    #[test]
    fn counters_are_decoded() {
        let mut key = b"tt0123456789ab\0\0".to_vec();
        key.extend(7_u64.to_ne_bytes());
        assert_eq!(denial(&key), Some(("tt0123456789ab".parse().unwrap(), Reason::Tunnel)));
        for end in 0..key.len() {
            assert_eq!(denial(key.get(..end).unwrap()), None);
        }
        assert_eq!(count(&[1; 23]), None);
    }
}

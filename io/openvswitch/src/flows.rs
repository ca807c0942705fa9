//! Computes the flows of a segment. They depend only on which MAC address is on which node, so a frame never waits for
//! userspace.
//!
//! | frames | are sent |
//! |---|---|
//! | from the bridge, to a MAC address on another node | to that node |
//! | from the bridge, broadcast or multicast | to each node in the flood list |
//! | from another node, with the segment's VNI | to the bridge |
//!
//! All other frames are dropped: frames to a MAC address that no node has published, and VLAN-tagged frames, which Tartan's
//! anti-spoofing filters reject too.

use std::collections::BTreeMap;
use std::net::IpAddr;

use tartan_dataplane::DatapathSetup;
use tartan_model::{Family, Mac, Vni};

use crate::message::Attributes;
use crate::{MAX_FLOODS, OvsError};

/// The datapath's port numbers. They are never used for other ports, so a flow that outlives its port is harmless.
pub(crate) const TO_NODES: u32 = 1;
pub(crate) const TO_BRIDGE: u32 = 2;

/// Attributes of a flow key (`OVS_KEY_ATTR_`), and of its tunnel part (`OVS_TUNNEL_KEY_ATTR_`).
const IN_PORT: u16 = 3;
const ETHERNET: u16 = 4;
const TUNNEL: u16 = 16;
const TUNNEL_ID: u16 = 0;
const TUNNEL_IPV4_DESTINATION: u16 = 2;
const TUNNEL_TTL: u16 = 4;
const TUNNEL_CHECKSUM: u16 = 6;
const TUNNEL_IPV6_DESTINATION: u16 = 13;
/// Actions (`OVS_ACTION_ATTR_`).
const OUTPUT: u16 = 1;
const SET: u16 = 3;

const TTL: u8 = 64;
/// The group bit of a MAC address, which is set for broadcast and multicast (IEEE 802, section 8.2).
const GROUP: Mac = Mac::from_bytes([1, 0, 0, 0, 0, 0]);

/// A flow's unique identifier (UFID). It encodes the flow's kind, MAC address and VNI.
pub(crate) type FlowId = [u8; 16];

/// A flow: the frames that it matches, and the actions that are applied to them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Flow {
    pub(crate) key: Attributes,
    /// The bits of the key that must match.
    pub(crate) mask: Attributes,
    pub(crate) actions: Attributes,
}

/// Returns all flows that a segment needs.
pub(crate) fn flows(setup: &DatapathSetup) -> Result<BTreeMap<FlowId, Flow>, OvsError> {
    if setup.flood_targets.len() > MAX_FLOODS {
        return Err(OvsError::TooManyNodes(setup.flood_targets.len()));
    }
    let to = |actions: Attributes, node: &IpAddr| {
        let tunnel = Attributes::default().nested(TUNNEL, &tunnel(setup.vni, *node));
        actions.nested(SET, &tunnel).number(OUTPUT, TO_NODES)
    };
    let copies = setup.flood_targets.iter().fold(Attributes::default(), to);
    let many = (id(1, GROUP, 0), from_bridge(GROUP, GROUP, copies));
    let one = |(mac, node): (&Mac, &IpAddr)| {
        let every_bit = Mac::from_bytes([0xff; 6]);
        (id(2, *mac, 0), from_bridge(*mac, every_bit, to(Attributes::default(), node)))
    };
    let arriving = Family::ALL.map(|family| {
        let kind = if family == Family::Ipv4 { 3 } else { 4 };
        (id(kind, Mac::from_bytes([0; 6]), setup.vni.into()), from_nodes(setup.vni, family))
    });
    Ok([many].into_iter().chain(setup.remote_macs.iter().map(one)).chain(arriving).collect())
}

fn id(kind: u8, mac: Mac, vni: u32) -> FlowId {
    let mut id = [0; 16];
    id[0] = kind;
    id[1..7].copy_from_slice(&mac.bytes());
    id[7..11].copy_from_slice(&vni.to_be_bytes());
    id
}

fn from_bridge(destination: Mac, mask: Mac, actions: Attributes) -> Flow {
    Flow { key: frame(TO_BRIDGE, destination), mask: frame(u32::MAX, mask), actions }
}

fn from_nodes(vni: Vni, family: Family) -> Flow {
    // The kernel requires a tunnel destination and a TTL in the key even if the mask ignores them. The destination also selects
    // the address family.
    let anywhere: IpAddr = match family {
        Family::Ipv4 => [1_u8; 4].into(),
        Family::Ipv6 => [1_u8; 16].into(),
    };
    let none = Mac::from_bytes([0; 6]);
    let mask = Attributes::default().with(TUNNEL_ID, &[0xff; 8]).with(TUNNEL_TTL, &[0]);
    Flow {
        key: frame(TO_NODES, none).nested(TUNNEL, &address(vni, anywhere).with(TUNNEL_TTL, &[TTL])),
        mask: frame(u32::MAX, none).nested(TUNNEL, &mask),
        actions: Attributes::default().number(OUTPUT, TO_BRIDGE),
    }
}

/// Builds a key or mask for the input port and the destination MAC address. Any source address matches.
fn frame(port: u32, destination: Mac) -> Attributes {
    let addresses = [[0; 6], destination.bytes()].concat();
    Attributes::default().number(IN_PORT, port).with(ETHERNET, &addresses)
}

/// Builds the VXLAN tunnel attributes for sending to `node`. The route lookup chooses the source address.
fn tunnel(vni: Vni, node: IpAddr) -> Attributes {
    let tunnel = address(vni, node).with(TUNNEL_TTL, &[TTL]);
    // Over IPv6, the receiving node's VXLAN device would drop packets without a UDP checksum.
    if node.is_ipv6() { tunnel.with(TUNNEL_CHECKSUM, &[]) } else { tunnel }
}

fn address(vni: Vni, node: IpAddr) -> Attributes {
    let id = Attributes::default().with(TUNNEL_ID, &u64::from(u32::from(vni)).to_be_bytes());
    match node {
        IpAddr::V4(node) => id.with(TUNNEL_IPV4_DESTINATION, &node.octets()),
        IpAddr::V6(node) => id.with(TUNNEL_IPV6_DESTINATION, &node.octets()),
    }
}

#[cfg(test)]
mod tests {
    use tartan_model::Mtu;

    use super::*;

    fn setup(floods: usize) -> DatapathSetup {
        let node = |number: usize| IpAddr::from([192, 0, (number / 250) as u8, (number % 250) as u8 + 1]);
        DatapathSetup {
            link: "tartan.7".parse().unwrap(),
            vni: 7.try_into().unwrap(),
            port: 8472,
            mac: "02:00:00:00:00:09".parse().unwrap(),
            mtu: Mtu::ETHERNET,
            remote_macs: [("02:00:00:00:00:02".parse().unwrap(), "192.0.2.2".parse().unwrap())].into(),
            flood_targets: (0..floods).map(node).collect(),
        }
    }

    fn hex(attributes: &Attributes) -> String {
        attributes.bytes().iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// The expected bytes come from a message that the kernel accepted, in which the source address was part of the key.
    #[test]
    fn a_frame_to_a_known_address_goes_to_its_node() {
        let flows = flows(&setup(2)).unwrap();
        assert_eq!(
            flows.len(),
            4,
            "one unicast flow, one flood flow, and one inbound flow per address family"
        );
        let flow = &flows[&id(2, "02:00:00:00:00:02".parse().unwrap(), 0)];
        if cfg!(target_endian = "little") {
            assert_eq!(hex(&flow.key), "080003000200000010000400000000000000020000000002");
            assert_eq!(hex(&flow.mask), "08000300ffffffff10000400000000000000ffffffffffff");
            // SET { TUNNEL { VNI, destination, TTL } }, OUTPUT.
            let (id, destination, ttl) = ("0c0000000000000000000007", "08000200c0000202", "0500040040000000");
            let expected = format!("2400030020001000{id}{destination}{ttl}0800010001000000");
            assert_eq!(hex(&flow.actions), expected);
        }
    }

    #[test]
    fn flood_targets_are_limited_by_the_action_buffer() {
        let copies = |flows: &BTreeMap<FlowId, Flow>| flows[&id(1, GROUP, 0)].actions.bytes().len();
        let (none, some) = (flows(&setup(0)).unwrap(), flows(&setup(MAX_FLOODS)).unwrap());
        assert_eq!(copies(&none), 0);
        assert!((1..=32 << 10).contains(&copies(&some)));
        assert!(matches!(flows(&setup(MAX_FLOODS + 1)), Err(OvsError::TooManyNodes(501))));
    }
}

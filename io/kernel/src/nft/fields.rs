//! The location of each packet field, in the terms of nftables expressions.

use tartan_dataplane::nftables::{CtDirection, Field};
use tartan_model::Family;

use super::uapi::*;

/// Where the kernel loads a field from.
pub(super) enum FieldSource {
    /// Packet metadata (the `meta` expression).
    Meta { key: u32, length: u32 },
    /// The packet's route (the `rt` expression).
    Route { key: u32, length: u32 },
    /// The packet's conntrack entry (the `ct` expression).
    Conntrack { key: u32, direction: Option<CtDirection>, length: u32 },
    /// Packet bytes, at an offset from the link-layer, network or transport header that `base` selects.
    Payload { base: u32, offset: u32, length: u32 },
    /// A random number (the `numgen` expression).
    Random { first: u32, count: u32 },
}

impl FieldSource {
    pub(super) fn length(&self) -> u32 {
        match self {
            FieldSource::Meta { length, .. }
            | FieldSource::Route { length, .. }
            | FieldSource::Conntrack { length, .. }
            | FieldSource::Payload { length, .. } => *length,
            FieldSource::Random { .. } => 4,
        }
    }
}

pub(super) fn source_of(field: Field) -> FieldSource {
    let payload = |base, offset, length| FieldSource::Payload { base, offset, length };
    let ct = |key, direction, length| FieldSource::Conntrack { key, direction, length };
    match field {
        Field::CtProtocol => ct(NFT_CT_PROTOCOL, None, 1),
        Field::CtLabels => ct(NFT_CT_LABELS, None, 16),
        Field::NextHeader(Family::Ipv4) => payload(NFT_PAYLOAD_NETWORK_HEADER, 9, 1),
        Field::NextHeader(Family::Ipv6) | Field::Ipv6Protocol(_) => payload(NFT_PAYLOAD_NETWORK_HEADER, 6, 1),
        Field::CtSource(of, Family::Ipv4) => ct(NFT_CT_SRC_IP, Some(of), 4),
        Field::CtSource(of, Family::Ipv6) => ct(NFT_CT_SRC_IP6, Some(of), 16),
        Field::CtDestination(of, Family::Ipv4) => ct(NFT_CT_DST_IP, Some(of), 4),
        Field::CtDestination(of, Family::Ipv6) => ct(NFT_CT_DST_IP6, Some(of), 16),
        Field::CtSourcePort(of) => ct(NFT_CT_PROTO_SRC, Some(of), 2),
        Field::CtDestinationPort(of) => ct(NFT_CT_PROTO_DST, Some(of), 2),
        Field::HopLimit(family) => payload(NFT_PAYLOAD_NETWORK_HEADER, hop_limit_offset(family), 1),
        Field::Ipv6DestinationHead => payload(NFT_PAYLOAD_NETWORK_HEADER, 24, 2),
        Field::Iifname => FieldSource::Meta { key: NFT_META_IIFNAME, length: 16 },
        Field::Oifname => FieldSource::Meta { key: NFT_META_OIFNAME, length: 16 },
        Field::Iif => FieldSource::Meta { key: NFT_META_IIF, length: 4 },
        Field::Iifkind => FieldSource::Meta { key: NFT_META_IIFKIND, length: 16 },
        Field::Oifkind => FieldSource::Meta { key: NFT_META_OIFKIND, length: 16 },
        Field::Constant(_) => FieldSource::Meta { key: NFT_META_MARK, length: 4 },
        Field::Random { first, count } => FieldSource::Random { first, count },
        Field::Priority | Field::OrderedPriority => FieldSource::Meta { key: NFT_META_PRIORITY, length: 4 },
        Field::NextHop(Family::Ipv4) => FieldSource::Route { key: NFT_RT_NEXTHOP4, length: 4 },
        Field::NextHop(Family::Ipv6) => FieldSource::Route { key: NFT_RT_NEXTHOP6, length: 16 },
        Field::EtherDestination => payload(NFT_PAYLOAD_LL_HEADER, 0, 6),
        Field::Nfproto => FieldSource::Meta { key: NFT_META_NFPROTO, length: 1 },
        Field::Protocol => FieldSource::Meta { key: NFT_META_L4PROTO, length: 1 },
        Field::PacketType => FieldSource::Meta { key: NFT_META_PKTTYPE, length: 1 },
        Field::EtherSource => payload(NFT_PAYLOAD_LL_HEADER, 6, 6),
        Field::EtherType => payload(NFT_PAYLOAD_LL_HEADER, 12, 2),
        Field::Source(Family::Ipv4) => payload(NFT_PAYLOAD_NETWORK_HEADER, 12, 4),
        Field::Destination(Family::Ipv4) => payload(NFT_PAYLOAD_NETWORK_HEADER, 16, 4),
        Field::Ipv4SourceHead => payload(NFT_PAYLOAD_NETWORK_HEADER, 12, 1),
        Field::Ipv4DestinationHead => payload(NFT_PAYLOAD_NETWORK_HEADER, 16, 1),
        Field::Source(Family::Ipv6) => payload(NFT_PAYLOAD_NETWORK_HEADER, 8, 16),
        Field::Destination(Family::Ipv6) => payload(NFT_PAYLOAD_NETWORK_HEADER, 24, 16),
        Field::ArpSenderMac => payload(NFT_PAYLOAD_NETWORK_HEADER, 8, 6),
        Field::ArpSenderIpv4 => payload(NFT_PAYLOAD_NETWORK_HEADER, 14, 4),
        Field::ArpTargetMac => payload(NFT_PAYLOAD_NETWORK_HEADER, 18, 6),
        Field::ArpTargetIpv4 => payload(NFT_PAYLOAD_NETWORK_HEADER, 24, 4),
        Field::SourcePort => payload(NFT_PAYLOAD_TRANSPORT_HEADER, 0, 2),
        Field::DestinationPort => payload(NFT_PAYLOAD_TRANSPORT_HEADER, 2, 2),
        Field::IcmpType => payload(NFT_PAYLOAD_TRANSPORT_HEADER, 0, 1),
        Field::NdTarget => payload(NFT_PAYLOAD_TRANSPORT_HEADER, 8, 16),
        Field::Vni => payload(NFT_PAYLOAD_TRANSPORT_HEADER, 12, 3),
        Field::UdpPayload(offset) => payload(NFT_PAYLOAD_TRANSPORT_HEADER, 8 + u32::from(offset), 8),
        Field::Raw { offset, length } => payload(NFT_PAYLOAD_TRANSPORT_HEADER, offset.into(), length.into()),
        Field::WasDecrypted => FieldSource::Meta { key: NFT_META_SECPATH, length: 1 },
        Field::WillBeEncrypted => FieldSource::Route { key: NFT_RT_XFRM, length: 1 },
    }
}

/// Returns the offset of [`Field::HopLimit`] in the IP header.
pub(super) const fn hop_limit_offset(family: Family) -> u32 {
    match family {
        Family::Ipv4 => 8,
        Family::Ipv6 => 7,
    }
}

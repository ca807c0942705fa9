//! Translates faults into the traffic that must be dropped between nodes.

use super::kind::{End, Fault, Pair};

/// Traffic that a fault drops in one direction, or between all nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct BlockedTraffic<'a> {
    /// The sender and the receiver, or `None` for traffic between any two nodes.
    pub(super) way: Option<(&'a End, &'a End)>,
    /// The packets to drop.
    pub(super) what: PacketMatch,
}

/// The kind of packets that a fault drops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PacketMatch {
    /// Every frame.
    Everything,
    /// Every IP packet except IPv6 neighbor discovery.
    Packets,
    /// UDP datagrams to this port.
    Udp(u16),
    /// IP packets longer than this number of bytes.
    LongerThan(u16),
    /// This percentage of frames, chosen at random.
    Percent(u8),
}

/// Returns the traffic that a fault drops.
pub(super) fn blocked_traffic(fault: &Fault) -> Vec<BlockedTraffic<'_>> {
    match fault {
        Fault::Partition(pair) => both_ways(pair, PacketMatch::Everything),
        Fault::OneWay(pair) => one_way(pair, PacketMatch::Packets),
        Fault::BlockUdp { port, pair: Some(pair) } => both_ways(pair, PacketMatch::Udp(*port)),
        Fault::BlockUdp { port, pair: None } => {
            vec![BlockedTraffic { way: None, what: PacketMatch::Udp(*port) }]
        }
        Fault::OneWayUdp { port, pair } => one_way(pair, PacketMatch::Udp(*port)),
        Fault::Mtu { pair, size } => both_ways(pair, PacketMatch::LongerThan(*size)),
        Fault::Loss { pair, percent } => both_ways(pair, PacketMatch::Percent(*percent)),
        Fault::Kill { .. } | Fault::Stop { .. } => Vec::new(),
    }
}

fn one_way(pair: &Pair, what: PacketMatch) -> Vec<BlockedTraffic<'_>> {
    vec![BlockedTraffic { way: Some((&pair.from, &pair.to)), what }]
}

fn both_ways(pair: &Pair, what: PacketMatch) -> Vec<BlockedTraffic<'_>> {
    [(&pair.from, &pair.to), (&pair.to, &pair.from)].map(|way| BlockedTraffic { way: Some(way), what }).into()
}

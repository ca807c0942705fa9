//! The statements of a rule, and the packet fields that they read.

use std::borrow::Cow;
use std::net::IpAddr;

use tartan_model::Family;

use super::Name;

/// The name prefix of the host ends of pods' veth pairs.
pub(crate) const PODS: &[u8] = b"tt";
/// The name prefix of Tartan's bridges and tunnels.
pub(crate) const DEVICES: &[u8] = b"tart";
// Values of `Field::PacketType` (linux/if_packet.h).
pub(crate) const BROADCAST: &[u8] = &[1];
pub(crate) const MULTICAST: &[u8] = &[2];
// Values of `Field::Protocol`.
pub(crate) const TCP: &[u8] = &[6];
pub(crate) const UDP: &[u8] = &[17];
pub(crate) const ICMP: &[u8] = &[1];
pub(crate) const ICMPV6: &[u8] = &[58];
pub(crate) const IGMP: &[u8] = &[2];

pub const ACCEPT: Statement = Statement::Verdict(Verdict::Accept);
pub const DROP: Statement = Statement::Verdict(Verdict::Drop);
pub const RETURN: Statement = Statement::Verdict(Verdict::Return);

/// An nftables rule. Its statements run in order, until one does not match.
pub type Rule = Vec<Statement>;

/// A match or an action. Sets and maps belong to the rule's table. A map lookup does not match if the key is missing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Statement {
    /// Matches if the field begins with these bytes.
    Is(Field, Cow<'static, [u8]>),
    Not(Field, Cow<'static, [u8]>),
    /// Matches if a one-byte field is in this inclusive range.
    Between(Field, u8, u8),
    /// Matches if a TCP segment has the flag ACK. A test of the protocol must precede it.
    HasAck,
    /// Matches if the transport protocol is one of these. Only the policy table can hold this statement and the next.
    ProtocolIn(Vec<u8>),
    ProtocolNotIn(Vec<u8>),
    /// Matches if the packet has more than this many bytes. In the family `bridge`, the Ethernet header does not count.
    LongerThan(u32),
    /// Matches this percentage of the packets, at random.
    Percent(u8),
    /// Matches at most this many packets per second, which is also the burst size.
    Limit(u32),
    /// Matches if the concatenation of the fields is in a set.
    In(Name, Vec<Field>),
    NotIn(Name, Vec<Field>),
    /// Matches if the packet mark has any of these bits.
    Marked(u32),
    /// Matches if the packet mark has none of these bits.
    Unmarked(u32),
    /// Matches if the packet is in any of these conntrack states.
    InState(&'static [CtState]),
    /// Matches if the packet travels in this direction of its connection.
    InDirection(CtDirection),
    /// Matches if the connection's destination is translated.
    IsDnat,
    /// Matches if the packet belongs to a connection whose source is not translated.
    IsNotSnat,
    /// Matches if the connection's first packet has been accepted.
    IsConfirmed,
    /// Matches the packets above this rate per second, which a [dynamic](super::Data::Dynamic) set measures for each key.
    OverRate(Name, Vec<Field>, u32),
    /// Matches if the destination is an address of this host.
    ToThisHost,
    /// Matches if the destination is not an address of this host.
    ToOtherHost,
    /// Matches if the source is not an address of this host.
    FromOtherHost,

    /// Counts the packet in the rule's own counter.
    Counter,
    /// Counts the packet in a set of counters, under the field's value.
    Count(Name, Field),
    /// Sends the packet to an nfnetlink_log group, with a prefix.
    Log(u16, &'static str),
    /// Sets bits of the packet mark.
    Mark(u32),
    /// Clears bits of the packet mark.
    Unmark(u32),
    /// Adds conntrack labels.
    Label(u128),
    /// Puts the packet in the default conntrack zone, which makes later `NOTRACK` rules skip it.
    KeepTracked,
    /// Sets the packet's priority to the value that a map has for these fields.
    SetPriority(Name, Vec<Field>),
    /// Sets the packet's priority to a constant.
    SetPriorityTo(u32),
    /// Overwrites [`Field::SourcePort`] or [`Field::DestinationPort`] of this packet, without connection tracking.
    SetPort(Field, u16),
    /// Overwrites [`Field::HopLimit`].
    SetHopLimit(Family, u8),
    /// Exempts the packet from connection tracking.
    Notrack,
    /// Masquerades the connection with a random source port or ICMP identifier, from this range if one is given.
    Masquerade(Option<(u16, u16)>),
    /// Chooses the port as [`Statement::Masquerade`] does, and the address that a map has for these fields.
    MasqueradeAs(Family, Name, Vec<Field>, Option<(u16, u16)>),
    /// Masquerades the connection, and keeps its source port if that is free.
    MasqueradeKeepingPort,
    /// SNATs the connection to the address that a map has for these fields, and keeps its source port if that is free.
    TranslateSource(Family, Name, Vec<Field>),
    /// DNATs the connection to the address and port that a map has for these fields.
    Redirect(Family, Name, Vec<Field>),
    /// DNATs the connection to the address and the port that two maps have for one key.
    RedirectByTwoMaps {
        family: Family,
        addresses: Name,
        ports: Name,
        key: Vec<Field>,
    },
    /// DNATs the connection to this address, and keeps its port.
    RedirectTo(IpAddr),
    /// DNATs the connection to an address of the interface on which it arrived.
    RedirectToHost,
    /// Adds an element to a [learned](super::Data::Learned) map, or restarts its timeout.
    Learn {
        map: Name,
        key: Vec<Field>,
        value: Vec<Field>,
        seconds: u32,
    },
    /// Adds a key to a [dynamic](super::Data::Dynamic) set, optionally for some seconds. Does not match if the set is full.
    Update(Name, Vec<Field>, Option<u32>),
    /// Deletes a key from a dynamic set, if it is there.
    Delete(Name, Vec<Field>),
    /// Holds the packet until the reader of this netfilter queue releases it. Without a reader, the packet is accepted.
    Queue(u16),
    /// Like `Queue`, by the xtables target `NFQUEUE`.
    XtablesQueue(u16),
    /// Drops a TCP segment, and answers it with a reset.
    Reset,
    /// Drops the packet, and answers it with the ICMP error "port unreachable".
    Reject,
    /// Applies the verdict that a verdict map has for these fields.
    Dispatch(Name, Vec<Field>),
    Verdict(Verdict),
    /// A comment that `nft list` shows. An empty one is omitted.
    Comment(String),
}

/// The verdict of a rule, or of an element of a verdict map.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Ends this base chain. Other base chains still see the packet.
    Accept,
    Drop,
    /// Continues with the rule after the last jump.
    Return,
    /// Evaluates another chain, and continues with the next rule if that chain returns.
    Jump(Name),
    /// Continues in another chain, without returning to this one.
    Goto(Name),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CtState {
    Invalid,
    Established,
    Related,
    New,
    Untracked,
}

/// A direction of a connection: `Original` is from the client, and `Reply` from the server after all NAT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CtDirection {
    Original,
    Reply,
}

/// A property of a packet or of its connection. An address in the IP header needs [`is_family`] before it; an address
/// in conntrack does not match connections of the other family (net/netfilter/nft_ct.c, `nft_ct_get_eval`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Field {
    /// The name of the input interface.
    Iifname,
    /// The name of the output interface.
    Oifname,
    /// The index of the input interface, or 0 for a packet that this host has generated.
    Iif,
    /// The kind of the input interface, such as `bridge`. A match on this field always fails for a physical interface.
    Iifkind,
    Oifkind,
    /// The packet's priority (`skb->priority`).
    Priority,
    /// The next hop of the packet's route.
    NextHop(Family),
    /// IPv4 or IPv6 (`NFPROTO_*`), in `inet` tables.
    Nfproto,
    /// The transport protocol, after all IPv6 extension headers.
    Protocol,
    /// Unicast to this host (0), broadcast (1) or multicast (2).
    PacketType,
    EtherSource,
    EtherDestination,
    /// The type in the Ethernet header, which is 0x8100 for a frame with a VLAN tag.
    EtherType,
    Source(Family),
    Destination(Family),
    /// The first byte of the IPv4 source.
    Ipv4SourceHead,
    /// The first byte of the IPv4 destination.
    Ipv4DestinationHead,
    /// The first two bytes of the IPv6 destination.
    Ipv6DestinationHead,
    /// The time to live of IPv4, or the hop limit of IPv6.
    HopLimit(Family),
    ArpSenderMac,
    ArpSenderIpv4,
    ArpTargetMac,
    ArpTargetIpv4,
    SourcePort,
    DestinationPort,
    /// The type of an ICMP or ICMPv6 message.
    IcmpType,
    /// The target of a neighbor solicitation or advertisement (RFC 4861, section 4).
    NdTarget,
    /// The network identifier of a VXLAN packet (RFC 7348, section 5).
    Vni,
    /// Eight bytes of a UDP datagram's payload, at this offset.
    UdpPayload(u8),
    /// Bytes at an offset from the end of the IP header.
    Raw {
        offset: u8,
        length: u8,
    },
    /// 1 if IPsec has decrypted this incoming packet, and otherwise 0.
    WasDecrypted,
    /// 1 if IPsec will encrypt this outgoing packet, and otherwise 0.
    WillBeEncrypted,
    /// The connection's protocol. Like the other conntrack fields, it also applies to ICMP errors about the connection.
    CtProtocol,
    CtSource(CtDirection, Family),
    CtDestination(CtDirection, Family),
    CtSourcePort(CtDirection),
    CtDestinationPort(CtDirection),
    CtLabels,
    /// The protocol in the IP header. In IPv6, this can be an extension header.
    NextHeader(Family),
    /// A constant that `nft` takes for a protocol in an IPv6 packet. Like the following fields, it is valid only in the key of a
    /// lookup.
    Ipv6Protocol(u8),
    /// The packet's priority in network byte order, as `nft` expects it in the key of an interval set.
    OrderedPriority,
    /// A number in host byte order.
    Constant(u32),
    /// One of `count` consecutive numbers, at random and in host byte order.
    Random {
        first: u32,
        count: u32,
    },
}

pub fn is(field: Field, value: impl Into<Cow<'static, [u8]>>) -> Statement {
    Statement::Is(field, value.into())
}

pub fn is_not(field: Field, value: impl Into<Cow<'static, [u8]>>) -> Statement {
    Statement::Not(field, value.into())
}

pub fn is_family(family: Family) -> Statement {
    is(Field::Nfproto, if family == Family::Ipv4 { &[2] } else { &[10] })
}

/// Matches an address in the IP header. `field` is [`Field::Source`] or [`Field::Destination`].
pub fn is_address(field: fn(Family) -> Field, address: IpAddr) -> [Statement; 2] {
    let bytes = match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    [is_family(Family::of(address)), is(field(Family::of(address)), bytes)]
}

/// Splits a number into two fields of a key, which together have its bytes in host order.
pub(crate) fn halves(number: u64) -> [u32; 2] {
    let [a, b, c, d, e, f, g, h] = number.to_ne_bytes();
    [[a, b, c, d], [e, f, g, h]].map(u32::from_ne_bytes)
}

pub fn is_port(field: Field, port: u16) -> Statement {
    is(field, port.to_be_bytes().to_vec())
}

pub fn jump(chain: impl Into<Name>) -> Statement {
    Statement::Verdict(Verdict::Jump(chain.into()))
}

pub fn goto(chain: impl Into<Name>) -> Statement {
    Statement::Verdict(Verdict::Goto(chain.into()))
}

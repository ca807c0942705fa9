//! The packets by which the agent changes dynamic sets.
//!
//! An nftables transaction makes other programs, such as `iptables-restore`, start again. So the agent sends a packet to the
//! loopback interface instead, and a rule copies its fields into a set. The rule then drops the packet, which tells the sender
//! that it has worked. Only a process with `CAP_NET_RAW` in the node's namespace can send one, and such a process could also forge
//! DNS answers.

use std::net::{IpAddr, Ipv4Addr};

use tartan_model::Family;

use super::learned::LearnedAddress;
use crate::nftables::{Chain, Field, Hook, Rule, Statement, goto, is};

/// The IP protocol of messages, which is reserved for experiments (RFC 3692).
pub const MESSAGE_PROTOCOL: u8 = 253;
const MAGIC: &[u8] = b"tartan";
/// The offsets of a message's fields. The operation and the family follow the magic.
const OPERATION_AT: u8 = 6;
const SET_AT: u8 = 8;
const CLIENT_AT: u8 = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Message {
    /// Allows new connections to an address.
    Allow(LearnedAddress),
    /// Allows only the connections to an address that exist already.
    Expire(LearnedAddress),
    Remove(LearnedAddress),
    /// Holds the DNS answers to a pod.
    Hold(IpAddr),
    /// Copies the DNS answers to a pod.
    Watch(IpAddr),
    Ignore(IpAddr),
    /// Reports that the agent reads held answers.
    Heartbeat,
    StopHolding,
}

#[derive(Clone, Copy)]
pub(super) enum Operation {
    Allow = 1,
    Expire,
    Remove,
    Hold,
    Watch,
    Ignore,
    Heartbeat,
    StopHolding,
}

impl Operation {
    pub(super) fn matches(self, family: Family) -> Statement {
        is(Field::Raw { offset: OPERATION_AT, length: 2 }, vec![self as u8, family.bits()])
    }
}

impl Message {
    /// Returns the source and the destination of the IP packet. A learned address is carried there, because `nft` cannot load a rule
    /// that uses raw bytes as the addresses in a key.
    pub fn addresses(self) -> (IpAddr, IpAddr) {
        match self {
            Message::Allow(it) | Message::Expire(it) | Message::Remove(it) => (it.client, it.server),
            _ => (Ipv4Addr::LOCALHOST.into(), Ipv4Addr::LOCALHOST.into()),
        }
    }

    /// Returns the payload of the IP packet.
    pub fn encode(self) -> Vec<u8> {
        let none = IpAddr::from([0; 4]);
        let about = |client| LearnedAddress { set: 0, client, server: none };
        let (operation, LearnedAddress { set, client, .. }) = match self {
            Message::Allow(address) => (Operation::Allow, address),
            Message::Expire(address) => (Operation::Expire, address),
            Message::Remove(address) => (Operation::Remove, address),
            Message::Hold(pod) => (Operation::Hold, about(pod)),
            Message::Watch(pod) => (Operation::Watch, about(pod)),
            Message::Ignore(pod) => (Operation::Ignore, about(pod)),
            Message::Heartbeat => (Operation::Heartbeat, about(none)),
            Message::StopHolding => (Operation::StopHolding, about(none)),
        };
        let mut bytes = [MAGIC, &[operation as u8, Family::of(client).bits()], &set.to_ne_bytes()].concat();
        match client {
            IpAddr::V4(address) => bytes.extend(address.octets()),
            IpAddr::V6(address) => bytes.extend(address.octets()),
        }
        bytes
    }
}

pub(super) const fn client(family: Family) -> Field {
    Field::Raw { offset: CLIENT_AT, length: family.bits() / 8 }
}

/// Returns the fields of a [`LearnedAddress`], in the order of its key.
pub(super) const fn learned_key(family: Family) -> [Field; 4] {
    [
        Field::Raw { offset: SET_AT, length: 4 },
        Field::Raw { offset: SET_AT + 4, length: 4 },
        Field::Source(family),
        Field::Destination(family),
    ]
}

/// Returns the chains that apply these rules to messages.
pub(super) fn chains(name: &'static str, priority: i32, rules: Vec<Rule>) -> [Chain; 2] {
    let own = format!("{name}_by_operation");
    // In the opposite order, nft 0.9.8 aborts whenever it lists any table (`payload_expr_expand`).
    let is_message = vec![
        is(Field::Raw { offset: 0, length: OPERATION_AT }, MAGIC),
        is(Field::Protocol, &[MESSAGE_PROTOCOL]),
        goto(own.clone()),
    ];
    [Chain::new(own, rules), Chain::filter(name, Hook::Output, priority, vec![is_message])]
}

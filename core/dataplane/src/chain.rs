//! What the chains of the ruleset share: names of links, numbers of protocols, and how chains are made.

use std::borrow::Cow;

use crate::nftables::{Base, BaseKind, Chain, Field, Hook, Rule, Statement};

/// What the names of the pods' host ends begin with.
pub(crate) const PODS: &[u8] = b"tt";
/// What those of our bridges and tunnels begin with.
pub(crate) const DEVICES: &[u8] = b"tart";
/// Before connection tracking and everybody else's rules. Fragments may come one by one: ports and types stand in the
/// first, and without it the rest comes to nothing.
pub const PRIORITY: i32 = -350;

/// `NFPROTO_IPV4` and `NFPROTO_IPV6`.
pub(crate) const IPV4: &[u8] = &[2];
pub(crate) const IPV6: &[u8] = &[10];
/// `PACKET_BROADCAST` and `PACKET_MULTICAST` (linux/if_packet.h).
pub(crate) const BROADCAST: &[u8] = &[1];
pub(crate) const MULTICAST: &[u8] = &[2];
pub(crate) const TCP: &[u8] = &[6];
pub(crate) const UDP: &[u8] = &[17];

pub(crate) fn chain(name: &'static str, rules: Vec<Rule>) -> Chain {
    Chain { name: name.into(), base: None, rules }
}

pub(crate) fn base(name: &'static str, kind: BaseKind, hook: Hook, priority: i32, rules: Vec<Rule>) -> Chain {
    Chain { base: Some(Base { kind, hook, priority }), ..chain(name, rules) }
}

pub(crate) fn is(field: Field, value: &'static [u8]) -> Statement {
    Statement::Is(field, Cow::Borrowed(value))
}

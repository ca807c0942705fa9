//! Applies network faults as nftables rules on the bridge that connects the nodes, in a separate table for the lab.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::os::fd::AsFd;

use anyhow::{Context, Result};
use tartan_dataplane::nftables::{
    Base, BaseKind, Chain, DROP, Field, Hook, Rule, Statement, Table, TableFamily, TableId,
};
use tartan_kernel::{Batch, KernelError, Nftables, Rtnl, netns};
use tartan_model::IfName;

use super::blocked_traffic::{BlockedTraffic, PacketMatch, blocked_traffic};
use super::kind::{End, Fault, Pair};
use crate::names::{LabNode, OUTSIDE, WIRE};
use crate::state::{Interface, State};
use crate::wire;

/// The name of the nftables table, in the `bridge` family.
const TABLE: &str = "tartan-lab";
/// The chains and their hooks: for frames between bridge ports, frames to the bridge's own router, and frames from that router.
const HOOKS: [(&str, Hook); 3] =
    [("forward", Hook::Forward), ("input", Hook::Input), ("output", Hook::Output)];
/// Size in bytes of an interface name in a rule.
const IFNAMSIZ: usize = 16;
/// EtherType values (linux/if_ether.h).
const IPV4: &[u8] = &[0x08, 0x00];
const IPV6: &[u8] = &[0x86, 0xdd];
/// IP protocol numbers.
const UDP: &[u8] = &[17];
const ICMPV6: &[u8] = &[58];
/// The ICMPv6 types of neighbor solicitation and advertisement (RFC 4861, section 4).
const SOLICITATION: &[u8] = &[135];
const ADVERTISEMENT: &[u8] = &[136];
/// A link's defaults (GSO_MAX_SEGS and GSO_LEGACY_MAX_SIZE, linux/netdevice.h).
const DEFAULT_GSO: GsoLimits = GsoLimits { segments: 65535, bytes: 65536 };
/// The size is limited too, because the kernel does not know the number of segments after BPF has encapsulated a packet.
const NO_GSO: GsoLimits = GsoLimits { segments: 1, bytes: 1500 };

#[derive(Clone, Copy, PartialEq, Eq)]
struct GsoLimits {
    segments: u32,
    bytes: u32,
}

/// Replaces the rules for the faults in `before` with the rules for the active faults in `state`.
///
/// # Errors
/// Fails if the kernel refuses. The rules are then unchanged, unless the only failure was in restoring a link's GSO limit.
pub(super) fn write(state: &State, before: &[Fault]) -> Result<()> {
    let (was, is) = (mtu_fault_ends(state, before), mtu_fault_ends(state, &state.faults));
    let written = limit_segments(state, &is, NO_GSO).and_then(|()| commit(state, before));
    let free = if written.is_ok() { &was - &is } else { &is - &was };
    written.and(limit_segments(state, &free, DEFAULT_GSO))
}

fn commit(state: &State, before: &[Fault]) -> Result<()> {
    let blocked_traffic: Vec<BlockedTraffic<'_>> = state.faults.iter().flat_map(blocked_traffic).collect();
    if blocked_traffic.is_empty() && before.iter().all(|fault| fault.ended().is_some()) {
        return Ok(());
    }
    let mut batch = Batch::default();
    // Add the table first, because deleting it fails if it does not exist.
    batch.add_table(TableFamily::Bridge, TABLE, 0);
    batch.delete_table(TableFamily::Bridge, TABLE);
    if !blocked_traffic.is_empty() {
        batch.add_table(TableFamily::Bridge, TABLE, 0);
        batch.fill_table(&table(state, &blocked_traffic));
    }
    let wire = wire::open(&state.name.netns(WIRE))?;
    let mut nftables = netns::run_in(wire.as_fd(), Nftables::open)??;
    let refused = |reasons: Vec<(usize, tartan_kernel::Refused)>| match reasons.into_iter().next() {
        Some((_, reason)) => anyhow::Error::new(reason),
        None => anyhow::anyhow!("no reason given"),
    };
    nftables.commit(&batch).map_err(refused).context("the kernel rejected the fault injection rules")
}

fn table(state: &State, blocked_traffic: &[BlockedTraffic<'_>]) -> Table {
    let rules: Vec<(Hook, Rule)> = blocked_traffic.iter().flat_map(|bar| rules(state, bar)).collect();
    let chain = |(name, hook): (&'static str, Hook)| Chain {
        name: name.into(),
        base: Some(Base { kind: BaseKind::Filter, hook, priority: 0 }),
        rules: rules.iter().filter(|(of, _)| *of == hook).map(|(_, rule)| rule.clone()).collect(),
    };
    let chains = HOOKS.map(chain).into();
    Table { id: TableId { family: TableFamily::Bridge, name: TABLE }, sets: Vec::new(), chains }
}

/// Returns the rules that drop this traffic, each with its hook. Traffic to and from the outside host passes through the
/// router, which is the bridge itself, so it uses the input and output hooks.
fn rules(state: &State, bar: &BlockedTraffic<'_>) -> Vec<(Hook, Rule)> {
    let from = |interface: &Interface| Statement::Is(Field::Iifname, port(interface));
    let to = |interface: &Interface| Statement::Is(Field::Oifname, port(interface));
    let first = |node: &LabNode| state.interfaces(node).ok().and_then(|all| all.into_iter().next());
    let place = match bar.way {
        None => Some((Hook::Forward, Vec::new())),
        Some((End::Node(a), End::Node(b))) => {
            let joined = state.joined(a, b).ok().flatten();
            joined.map(|(a, b)| (Hook::Forward, vec![from(&a), to(&b)]))
        }
        Some((End::Node(a), End::Outside)) => first(a).map(|a| (Hook::Input, vec![from(&a)])),
        Some((End::Outside, End::Node(b))) => first(b).map(|b| (Hook::Output, vec![to(&b)])),
        Some((End::Outside, End::Outside)) => None,
    };
    let Some((hook, way)) = place else { return Vec::new() };
    let whole = |what: Rule| (hook, [way.clone(), what, vec![DROP]].concat());
    matches(bar.what).into_iter().map(whole).collect()
}

/// Returns the match conditions for `what`. A packet matches if it satisfies any one of the returned rules.
fn matches(what: PacketMatch) -> Vec<Rule> {
    let is = |field, value: &'static [u8]| Statement::Is(field, Cow::Borrowed(value));
    let not = |field, value: &'static [u8]| Statement::Not(field, Cow::Borrowed(value));
    let (ipv4, ipv6) = (is(Field::EtherType, IPV4), is(Field::EtherType, IPV6));
    match what {
        PacketMatch::Everything => vec![Vec::new()],
        PacketMatch::Packets => vec![
            vec![ipv4],
            vec![ipv6.clone(), not(Field::Protocol, ICMPV6)],
            vec![
                ipv6,
                is(Field::Protocol, ICMPV6),
                not(Field::IcmpType, SOLICITATION),
                not(Field::IcmpType, ADVERTISEMENT),
            ],
        ],
        PacketMatch::Udp(port) => {
            let port = Cow::Owned(port.to_be_bytes().to_vec());
            vec![vec![is(Field::Protocol, UDP), Statement::Is(Field::DestinationPort, port)]]
        }
        PacketMatch::LongerThan(size) => vec![vec![Statement::LongerThan(size.into())]],
        PacketMatch::Percent(percent) => vec![vec![Statement::Percent(percent)]],
    }
}

/// Returns the name of an interface's bridge port, padded with zeros for comparison in a rule.
fn port(interface: &Interface) -> Cow<'static, [u8]> {
    let mut name = interface.port.clone().into_bytes();
    name.resize(IFNAMSIZ, 0);
    name.into()
}

/// Limits the GSO packets on these interfaces. MTU faults need single segments: a GSO packet is split
/// only after the bridge, if at all, so the rule would see the total length of all its segments.
fn limit_segments(state: &State, ends: &BTreeSet<(End, u8)>, limits: GsoLimits) -> Result<()> {
    for (end, number) in ends {
        let name = match end {
            End::Outside => OUTSIDE,
            // A removed node no longer has a link.
            End::Node(node) if state.interfaces(node).is_err() => continue,
            End::Node(node) => node.as_str(),
        };
        let link: IfName = format!("eth{number}").parse()?;
        let mut rtnl = Rtnl::open_in(wire::open(&state.name.netns(name))?.as_fd())?;
        let set = rtnl
            .set_max_segments(&link, limits.segments)
            .and_then(|()| rtnl.set_max_gso_size(&link, limits.bytes));
        match set {
            // The link was deleted or renamed in the meantime. That must not prevent removing the faults.
            Err(KernelError::Refused { source, .. })
                if limits == DEFAULT_GSO && source.errno == nix::libc::ENODEV => {}
            other => other.with_context(|| format!("node {name}"))?,
        }
    }
    Ok(())
}

/// Returns the ends of all MTU faults, each with the number of its affected interface.
fn mtu_fault_ends(state: &State, faults: &[Fault]) -> BTreeSet<(End, u8)> {
    let mtu = faults.iter().filter(|fault| matches!(fault, Fault::Mtu { .. }));
    let ends = mtu.filter_map(Fault::pair).flat_map(|Pair { from, to }| {
        let joined = from.node().zip(to.node()).and_then(|(a, b)| state.joined(a, b).ok().flatten());
        // If one of the two ends was removed, assume that the fault applied to the first interface of the other.
        let (a, b) = joined.map_or((0, 0), |(a, b)| (a.number, b.number));
        [(from.clone(), a), (to.clone(), b)]
    });
    ends.collect()
}

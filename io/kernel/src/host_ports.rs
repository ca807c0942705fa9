//! Deletes stale conntrack entries after host port mappings change.
//!
//! The kernel evaluates NAT rules only for a connection's first packet. An existing connection would therefore keep
//! going to the old target, whose address may now be unused or belong to another pod.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::thread;

use netlink_packet_route::RouteNetlinkMessage;
use tartan_dataplane::host_ports::Forwarding;
use tartan_dataplane::{Protocol, Row, Step};
use tartan_model::Family;

use crate::apply::StepResult;
use crate::conntrack::{Conntrack, Flow};
use crate::kernel::{Kernel, parsed};
use crate::read::interface_address;
use crate::{KernelError, tables};

fn forwarding_of(step: &Step) -> Option<Forwarding> {
    let (Step::Create { row } | Step::Change { to: row, .. } | Step::Remove { row }) = step;
    if let Row::Element(element) = row { Forwarding::of(element) } else { None }
}

/// Returns true if a flow's original destination is a host port.
fn matches_flow(port: &Forwarding, flow: &Flow) -> bool {
    (port.protocol.number(), port.port) == (flow.protocol, flow.to.port())
        && port.to.is_ipv4() == flow.to.is_ipv4()
        && port.address.is_none_or(|address| address == flow.to.ip())
}

impl Kernel {
    /// Deletes the conntrack entries of removed host ports, and the entries that bypass newly added UDP host ports.
    /// Only UDP needs the latter, because UDP clients do not reconnect when a pod comes back.
    ///
    /// This happens in the background, because reading a large table would delay other pods.
    pub(crate) fn delete_stale_host_port_connections(&mut self, steps: &[Step], answers: &[StepResult]) {
        let done = steps.iter().zip(answers).filter(|(_, answer)| answer.is_ok());
        let is_removal = |step: &Step| matches!(step, Step::Remove { .. });
        let ports = done.filter_map(|(step, _)| Some((is_removal(step), forwarding_of(step)?)));
        let (removed, added): (Vec<_>, Vec<_>) = ports.partition(|(is_removed, _)| *is_removed);
        let added: Vec<_> = added.into_iter().filter(|(_, port)| port.protocol == Protocol::Udp).collect();
        if removed.is_empty() && added.is_empty() {
            return;
        }
        let local = if added.is_empty() { BTreeSet::new() } else { self.local_addresses() };
        let is_stale = move |flow: Flow| {
            let goes_to_target =
                |(_, port): &(bool, Forwarding)| matches_flow(port, &flow) && flow.server == port.to;
            let goes_elsewhere =
                |(_, port): &(bool, Forwarding)| matches_flow(port, &flow) && flow.server != port.to;
            removed.iter().any(goes_to_target)
                || local.contains(&flow.to.ip()) && added.iter().any(goes_elsewhere)
        };
        let warn = |error: KernelError| {
            tracing::warn!("host port connections may still be forwarded to a deleted pod: {error}");
        };
        let start = |mut conntrack: Conntrack| {
            let delete = move || conntrack.delete_matching(&is_stale).unwrap_or_else(warn);
            thread::Builder::new().name("host-ports".into()).spawn(delete).map(drop).map_err(KernelError::Io)
        };
        Conntrack::open_in(self.netns.as_ref().map(AsFd::as_fd)).and_then(start).unwrap_or_else(warn);
    }

    /// Returns the host's IP addresses. A family whose addresses cannot be read is skipped.
    fn local_addresses(&mut self) -> BTreeSet<IpAddr> {
        let mut local = BTreeSet::new();
        for family in Family::ALL {
            let Ok(dump) = self.requests.dump(&tables::addresses(family)) else { continue };
            local.extend(parsed(&dump).filter_map(|message| match message {
                RouteNetlinkMessage::NewAddress(address) => Some(interface_address(&address)?.address()),
                _ => None,
            }));
        }
        local
    }
}

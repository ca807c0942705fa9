//! Connections that are older than a change of the node's ports. The kernel looks for a translation only at the first packet, so they
//! would go on to where the port led before: to an address that another pod may have, or to nobody.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use netlink_packet_route::RouteNetlinkMessage;
use tartan_dataplane::{Element, ElementValue, Protocol, Row, Step};
use tartan_model::Family;

use crate::apply::Answer;
use crate::conntrack::Flow;
use crate::kernel::{Kernel, parsed};
use crate::read::interface_address;
use crate::tables;

/// A port of the node, and where it leads.
struct PortTarget {
    protocol: Protocol,
    address: Option<IpAddr>,
    port: u16,
    to: SocketAddr,
}

impl PortTarget {
    fn of(step: &Step) -> Option<PortTarget> {
        let (Step::Create { row } | Step::Change { to: row, .. } | Step::Remove { row }) = step;
        match row {
            Row::Element(Element {
                value: ElementValue::HostPort { protocol, address, port, to }, ..
            }) => Some(PortTarget { protocol: *protocol, address: *address, port: *port, to: *to }),
            _ => None,
        }
    }

    /// Whether a connection was opened to it.
    fn is_of(&self, flow: &Flow) -> bool {
        (self.protocol.number(), self.port) == (flow.protocol, flow.to.port())
            && self.to.is_ipv4() == flow.to.is_ipv4()
            && self.address.is_none_or(|address| address == flow.to.ip())
    }
}

impl Kernel {
    /// Forgets connections to ports that were removed. Of those to new ports only UDP has some that go on: its clients do not
    /// begin again when a pod comes back.
    pub(crate) fn forget_moved_connections(&mut self, steps: &[Step], answers: &[Answer]) {
        let done = steps.iter().zip(answers).filter(|(_, answer)| answer.is_ok());
        let is_removal = |step: &Step| matches!(step, Step::Remove { .. });
        let ports = done.filter_map(|(step, _)| Some((is_removal(step), PortTarget::of(step)?)));
        let (removed, made): (Vec<_>, Vec<_>) = ports.partition(|(is_removed, _)| *is_removed);
        let made: Vec<_> = made.into_iter().filter(|(_, port)| port.protocol == Protocol::Udp).collect();
        if removed.is_empty() && made.is_empty() {
            return;
        }
        let own = if made.is_empty() { BTreeSet::new() } else { self.own_addresses() };
        let is_wrong = |flow: Flow| {
            let led_there = |(_, port): &(bool, PortTarget)| port.is_of(&flow) && flow.server == port.to;
            let led_elsewhere = |(_, port): &(bool, PortTarget)| port.is_of(&flow) && flow.server != port.to;
            removed.iter().any(led_there) || own.contains(&flow.to.ip()) && made.iter().any(led_elsewhere)
        };
        let Some(filter) = &mut self.filter else { return };
        if let Err(error) = filter.policy.forget(&is_wrong) {
            tracing::warn!("connections to ports of this node may go on to a pod that is gone: {error}");
        }
    }

    /// The addresses of this host; none of a family that cannot be read.
    fn own_addresses(&mut self) -> BTreeSet<IpAddr> {
        let mut own = BTreeSet::new();
        for family in Family::ALL {
            let Ok(dump) = self.requests.dump(&tables::addresses(family)) else { continue };
            own.extend(parsed(&dump).filter_map(|message| match message {
                RouteNetlinkMessage::NewAddress(address) => Some(interface_address(&address)?.address()),
                _ => None,
            }));
        }
        own
    }
}

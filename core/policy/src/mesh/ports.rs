//! Relates the ports of a rule to Istio's tunnel, which carries connections to every TCP port.

use tartan_objects::istio::HBONE;

use crate::flow::Flow;
use crate::form::{Action, Endpoint, NamedPort, PortSet, Ports, Rule, TCP, Traffic};
use crate::ports::resolve_own_ports;

/// Returns a match for the port on which pods and waypoints accept tunnels.
pub(crate) fn tunnels() -> Traffic {
    let server = PortSet { any_of: Some(vec![Ports::Range(HBONE, HBONE)]), none_of: Vec::new() };
    Traffic { protocol: TCP, server, client: PortSet::default() }
}

/// Returns the tunnel that carries a connection.
pub(crate) fn tunnel_of(flow: &Flow) -> Flow {
    Flow { port: HBONE, ..*flow }
}

/// Returns true for an Allow rule that lists the tunnel's port by its number. A range that includes the port does not count.
pub(crate) fn names_tunnel(rule: &Rule) -> bool {
    let is_named = |traffic: &Traffic| {
        traffic.protocol == TCP
            && traffic.server.any_of.iter().flatten().any(|ports| *ports == Ports::Range(HBONE, HBONE))
            && traffic.server.has(HBONE, &[])
    };
    rule.action == Action::Allow && rule.traffic.iter().flatten().any(is_named)
}

/// Returns true if the rule applies to particular TCP ports, and not only to the tunnel's.
pub(crate) fn lists_other_ports(rule: &Rule) -> bool {
    covers_tcp(rule) && !covers_all_ports(rule) && rule.traffic != Some(vec![tunnels()])
}

/// Returns true if the rule matches some TCP connections.
pub(crate) fn covers_tcp(rule: &Rule) -> bool {
    let has_tcp = |all: &Vec<Traffic>| all.iter().any(|traffic| traffic.protocol == TCP);
    rule.not_protocol != Some(TCP) && rule.traffic.as_ref().is_none_or(has_tcp)
}

/// Returns true if the rule matches TCP connections whatever their ports.
pub(crate) fn covers_all_ports(rule: &Rule) -> bool {
    let is_all = |set: &PortSet| {
        let is_whole = |ports: &Ports| matches!(ports, Ports::Range(0 | 1, u16::MAX));
        set.none_of.is_empty() && set.any_of.as_ref().is_none_or(|listed| listed.iter().any(is_whole))
    };
    let is_whole =
        |traffic: &Traffic| traffic.protocol == TCP && is_all(&traffic.server) && is_all(&traffic.client);
    covers_tcp(rule) && rule.traffic.as_ref().is_none_or(|all| all.iter().any(is_whole))
}

/// Whether a rule applies to connections that the kernel cannot see.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Coverage {
    Never,
    Maybe,
    Always,
}

/// The named ports by which a rule's server ports are resolved.
pub(crate) struct ServerPorts {
    pub(crate) named: Vec<NamedPort>,
    /// True if `named` lists one server's ports. False if it lists the ports of all pods.
    pub(crate) is_exact: bool,
}

impl ServerPorts {
    /// Returns whether a rule applies to a TCP port of the server.
    pub(crate) fn coverage(&self, rule: &Rule, port: u16) -> Coverage {
        if !covers_tcp(rule) {
            return Coverage::Never;
        }
        let Some(all) = &rule.traffic else { return Coverage::Always };
        let names = crate::ports::names_for(&self.named, TCP, port);
        let mut coverage = Coverage::Never;
        for traffic in all.iter().filter(|traffic| traffic.protocol == TCP) {
            let with_names = traffic.server.has(port, &names);
            let without_names = if self.is_exact { with_names } else { traffic.server.has(port, &[]) };
            if with_names && without_names && traffic.client == PortSet::default() {
                return Coverage::Always;
            }
            if with_names || without_names {
                coverage = Coverage::Maybe;
            }
        }
        coverage
    }

    /// Returns the ports at which a rule starts or ceases to apply.
    pub(crate) fn boundaries(&self, rule: &Rule) -> Vec<u16> {
        let mut boundaries = Vec::new();
        for traffic in rule.traffic.iter().flatten().filter(|traffic| traffic.protocol == TCP) {
            for named in [self.named.as_slice(), &[]] {
                for (first, last) in resolve_own_ports(&traffic.server, TCP, named) {
                    boundaries.push(first);
                    boundaries.extend(last.checked_add(1));
                }
            }
        }
        boundaries
    }
}

/// Resolves a Service's target port, which may be a name, to the pod's port numbers.
pub(crate) fn target_ports(pod: &Endpoint, target: &Ports) -> Vec<u16> {
    match target {
        Ports::Range(port, _) => vec![*port],
        Ports::Named(name) => {
            let named = pod.ports.iter().filter(|port| port.name == *name && port.protocol == TCP);
            named.map(|port| port.port).collect()
        }
    }
}

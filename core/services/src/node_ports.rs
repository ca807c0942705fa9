//! Decides which node ports stay with other programs. Outside Kubernetes, both choose from the same ports.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use tartan_model::Protocol;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How long a port stays with another program after it was last in use. That program may be restarting, or start late at boot.
const GRACE_TIME: Duration = Duration::from_secs(300);

pub type Ports = BTreeSet<(Protocol, u16)>;

/// The uses of this node's ports that the agent knows without asking the kernel.
#[derive(Debug, Clone, Default)]
pub struct Demand {
    /// The node ports of all Services.
    pub wanted: Ports,
    /// The host ports of containers.
    pub published: Ports,
    /// The ports of agents and tunnels.
    pub own: Ports,
}

impl Demand {
    /// Returns the ports that the agent must try to bind.
    pub fn to_bind(&self) -> Ports {
        &(&self.wanted - &self.published) - &self.own
    }
}

/// The node ports that this node must not serve.
#[derive(Debug, Default)]
pub struct BusyPorts {
    wanted: Ports,
    /// The ports that others use or have used, each with the end of its [`GRACE_TIME`].
    foreign: BTreeMap<(Protocol, u16), Instant>,
    busy: Ports,
    retry_at: Option<Instant>,
}

impl BusyPorts {
    /// Takes over the [`BusyPorts::foreign`] ports of the previous agent.
    pub fn restore(foreign: Ports, now: Instant) -> BusyPorts {
        let foreign = foreign.into_iter().map(|port| (port, now + GRACE_TIME)).collect();
        BusyPorts { foreign, ..BusyPorts::default() }
    }

    /// Returns the time at which busy ports must be tried again.
    pub fn deadline(&self) -> Option<Instant> {
        self.retry_at
    }

    pub fn busy(&self) -> &Ports {
        &self.busy
    }

    /// Returns the ports that the agent must leave unbound, so that other programs can take them again.
    pub fn foreign(&self) -> Ports {
        self.foreign.keys().copied().collect()
    }

    /// Records that the ports `in_use` could not be bound. Returns true if the busy ports have changed.
    pub fn update(&mut self, demand: Demand, in_use: &Ports, now: Instant) -> bool {
        let given_up = &self.wanted - &demand.wanted;
        self.foreign.retain(|port, until| now < *until && !given_up.contains(port));
        for port in in_use {
            self.foreign.insert(*port, now + GRACE_TIME);
        }
        let mut busy = demand.wanted.clone();
        busy.retain(|port| demand.published.contains(port) || self.foreign.contains_key(port));
        self.wanted = demand.wanted;
        self.retry_at = if busy.is_empty() { None } else { Some(now + RETRY_INTERVAL) };
        let has_changed = self.busy != busy;
        self.busy = busy;
        has_changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tcp(numbers: &[u16]) -> Ports {
        numbers.iter().map(|number| (Protocol::Tcp, *number)).collect()
    }

    fn wanting(numbers: &[u16]) -> Demand {
        Demand { wanted: tcp(numbers), ..Demand::default() }
    }

    #[test]
    fn a_port_stays_with_a_program_for_the_grace_time_after_its_last_use() {
        let mut ports = BusyPorts::default();
        let start = Instant::now();
        assert!(ports.update(wanting(&[80, 81]), &tcp(&[80]), start));
        let last_use = ports.deadline().unwrap();
        assert!(!ports.update(wanting(&[80, 81]), &tcp(&[80]), last_use));
        assert!(!ports.update(wanting(&[80, 81]), &tcp(&[]), start + GRACE_TIME));
        assert_eq!(ports.busy(), &tcp(&[80]));
        assert!(ports.update(wanting(&[80, 81]), &tcp(&[]), last_use + GRACE_TIME));
        assert_eq!(ports.deadline(), None);
    }

    #[test]
    fn a_containers_port_is_not_bound_and_has_no_grace_time() {
        let demand = Demand { published: tcp(&[80, 90]), own: tcp(&[179]), ..wanting(&[80, 81, 179]) };
        assert_eq!(demand.to_bind(), tcp(&[81]));
        let mut ports = BusyPorts::default();
        let now = Instant::now();
        ports.update(demand, &tcp(&[]), now);
        assert_eq!(ports.busy(), &tcp(&[80]));
        ports.update(wanting(&[80]), &tcp(&[]), now);
        assert_eq!(ports.busy(), &tcp(&[]));
    }

    #[test]
    fn a_restored_port_waits_for_its_service_and_is_forgotten_with_it() {
        let now = Instant::now();
        let mut ports = BusyPorts::restore(tcp(&[80]), now);
        assert!(!ports.update(wanting(&[]), &tcp(&[]), now));
        ports.update(wanting(&[80]), &tcp(&[]), now);
        assert_eq!(ports.busy(), &tcp(&[80]));
        ports.update(wanting(&[]), &tcp(&[]), now);
        assert_eq!(ports.foreign(), tcp(&[]));
    }
}

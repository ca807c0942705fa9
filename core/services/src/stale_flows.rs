//! Decides which conntrack entries lead to no endpoint of their Service, and when to delete them. A UDP flow would otherwise
//! keep its entry for as long as the client sends, and so would a repeated SYN.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tartan_dataplane::services::{Balancer, Frontend, Host};
use tartan_model::{Family, ObjectName, Protocol};

/// Passes over the conntrack table use at most 1/`TIME_SHARE` of a CPU core, unless a UDP flow would wait too long.
const TIME_SHARE: u32 = 20;
const MAX_UDP_PAUSE: Duration = Duration::from_millis(400);
const MIN_TCP_PAUSE: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The endpoints of a frontend, in ascending order.
type Endpoints = Arc<[SocketAddr]>;

/// A conntrack entry.
#[derive(Debug, Clone, Copy)]
pub struct TrackedFlow {
    pub protocol: Protocol,
    /// The destination before DNAT.
    pub to: SocketAddr,
    /// The destination after DNAT.
    pub server: SocketAddr,
    pub has_reply: bool,
}

/// The addresses at which clients reach node ports.
#[derive(Debug, Default)]
pub struct NodeAddresses {
    pub own: BTreeSet<IpAddr>,
    pub peers: BTreeSet<IpAddr>,
}

/// The work of one pass over the conntrack table.
#[derive(Debug, Clone, Default)]
pub struct Pass {
    /// The frontends to check. `None` stands for a frontend that no longer exists.
    frontends: BTreeMap<Frontend, Option<Endpoints>>,
    has_udp: bool,
}

impl Pass {
    pub fn has_node_ports(&self) -> bool {
        self.frontends.keys().any(|frontend| frontend.host.address().is_none())
    }

    /// Returns true if the entry must be deleted.
    pub fn is_stale(&self, flow: TrackedFlow, nodes: &NodeAddresses) -> bool {
        let TrackedFlow { protocol, to, server, has_reply } = flow;
        if has_reply && protocol != Protocol::Udp {
            return false;
        }
        let address = to.ip();
        let is_translated = server != to;
        let is_node = nodes.own.contains(&address)
            || address.is_loopback()
            || is_translated && nodes.peers.contains(&address);
        let mut frontend = Frontend { host: Host::Address(address), protocol, port: to.port() };
        if is_node && !self.frontends.contains_key(&frontend) {
            frontend.host = Host::Node(Family::of(address));
        }
        match self.frontends.get(&frontend) {
            Some(Some(endpoints)) => endpoints.binary_search(&server).is_err(),
            Some(None) => is_translated,
            None => false,
        }
    }

    fn add(&mut self, frontend: Frontend, endpoints: Option<Endpoints>) {
        self.has_udp |= frontend.protocol == Protocol::Udp;
        self.frontends.insert(frontend, endpoints);
    }
}

/// The schedule of passes. At most one runs at a time.
#[derive(Debug)]
pub struct FlowCleanup {
    known: BTreeMap<ObjectName, Vec<(Frontend, Endpoints)>>,
    next: Pass,
    /// The running pass and its start.
    running: Option<(Pass, Instant)>,
    ended_at: Instant,
    /// The pause that keeps the last pass within its share of time.
    pause: Duration,
    failure: Option<String>,
}

impl FlowCleanup {
    pub fn new(now: Instant) -> FlowCleanup {
        FlowCleanup {
            known: BTreeMap::new(),
            next: Pass::default(),
            running: None,
            ended_at: now,
            pause: Duration::ZERO,
            failure: None,
        }
    }

    /// Returns the time at which the next pass is due.
    pub fn deadline(&self) -> Option<Instant> {
        if self.running.is_some() || self.next.frontends.is_empty() {
            return None;
        }
        let pause = if self.failure.is_some() {
            RETRY_INTERVAL
        } else if self.next.has_udp {
            self.pause.min(MAX_UDP_PAUSE)
        } else {
            self.pause.max(MIN_TCP_PAUSE)
        };
        Some(self.ended_at + pause)
    }

    /// Returns why the last pass failed.
    pub fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Records the rules that the kernel now has for a Service.
    pub fn note(&mut self, name: &ObjectName, balancers: &[Balancer]) {
        let mut old = BTreeMap::from_iter(self.known.remove(name).unwrap_or_default());
        let mut new = Vec::with_capacity(balancers.len());
        for Balancer { frontend, serving, .. } in balancers {
            let serving: Endpoints = serving.as_slice().into();
            let needs_pass = match old.remove(frontend) {
                Some(old) => old.iter().any(|endpoint| serving.binary_search(endpoint).is_err()),
                // Clients may have sent packets before the frontend existed.
                None => true,
            };
            if needs_pass || self.next.frontends.contains_key(frontend) {
                self.next.add(*frontend, Some(serving.clone()));
            }
            new.push((*frontend, serving));
        }
        for frontend in old.into_keys() {
            self.next.add(frontend, None);
        }
        if !new.is_empty() {
            self.known.insert(name.clone(), new);
        }
    }

    /// Schedules a pass for the frontends of a previous agent that no Service has any more. Call it after all Services are noted.
    pub fn note_former(&mut self, frontends: Vec<Frontend>) {
        let current: BTreeSet<Frontend> =
            self.known.values().flatten().map(|(frontend, _)| *frontend).collect();
        for frontend in frontends.into_iter().filter(|it| !current.contains(it)) {
            self.next.add(frontend, None);
        }
    }

    /// Begins a pass if one is due.
    pub fn begin(&mut self, now: Instant) -> Option<Pass> {
        if now < self.deadline()? {
            return None;
        }
        let pass = mem::take(&mut self.next);
        self.running = Some((pass.clone(), now));
        Some(pass)
    }

    /// Ends the running pass. After a failure, the next pass repeats its work.
    pub fn end(&mut self, failure: Option<String>, now: Instant) {
        let Some((pass, started_at)) = self.running.take() else { return };
        self.ended_at = now;
        self.pause = now.saturating_duration_since(started_at) * TIME_SHARE;
        if failure.is_some() {
            let current: BTreeMap<Frontend, Endpoints> = self.known.values().flatten().cloned().collect();
            for frontend in pass.frontends.into_keys() {
                self.next.add(frontend, current.get(&frontend).cloned());
            }
        }
        self.failure = failure;
    }
}

#[cfg(test)]
mod tests {
    use Protocol::{Tcp, Udp};

    use super::*;
    use crate::fixtures::{balancer, name, socket};

    const SERVICE: &str = "10.96.0.1:53";
    const A: &str = "10.1.0.1:53";
    const B: &str = "10.1.0.2:53";

    fn flow(protocol: Protocol, to: &str, server: &str) -> TrackedFlow {
        TrackedFlow { protocol, to: socket(to), server: socket(server), has_reply: true }
    }

    /// Notes the balancers, and runs the next pass, which takes a second.
    fn pass_after(cleanup: &mut FlowCleanup, balancers: &[Balancer]) -> Pass {
        cleanup.note(&name(), balancers);
        let due = cleanup.deadline().unwrap();
        let pass = cleanup.begin(due).unwrap();
        cleanup.end(None, due + Duration::from_secs(1));
        pass
    }

    #[test]
    fn udp_and_unanswered_tcp_leave_a_former_endpoint() {
        let nodes = NodeAddresses::default();
        for [service, kept, former] in [[SERVICE, A, B], ["[fd96::1]:53", "[fd01::1]:53", "[fd01::2]:53"]] {
            let balancers = [Udp, Tcp].map(|protocol| balancer(protocol, service, &[kept]));
            let pass = pass_after(&mut FlowCleanup::new(Instant::now()), &balancers);
            assert!(pass.is_stale(flow(Udp, service, former), &nodes));
            assert!(pass.is_stale(flow(Udp, service, service), &nodes), "the flow is older than the Service");
            assert!(pass.is_stale(TrackedFlow { has_reply: false, ..flow(Tcp, service, former) }, &nodes));
            assert!(!pass.is_stale(flow(Tcp, service, former), &nodes));
            assert!(!pass.is_stale(flow(Udp, service, kept), &nodes));
            assert!(!pass.is_stale(flow(Udp, former, former), &nodes));
        }
    }

    #[test]
    fn a_deleted_service_loses_only_translated_flows() {
        let mut cleanup = FlowCleanup::new(Instant::now());
        pass_after(&mut cleanup, &[balancer(Udp, SERVICE, &[A])]);
        let pass = pass_after(&mut cleanup, &[]);
        assert!(pass.is_stale(flow(Udp, SERVICE, A), &NodeAddresses::default()));
        assert!(!pass.is_stale(flow(Udp, SERVICE, SERVICE), &NodeAddresses::default()));
    }

    #[test]
    fn a_node_port_applies_to_a_peers_address_only_if_this_node_translated_the_flow() {
        let [own, peer, other] = ["172.30.0.1:53", "172.30.0.2:53", "192.0.2.1:53"];
        let nodes = NodeAddresses { own: [socket(own).ip()].into(), peers: [socket(peer).ip()].into() };
        let mut node_port = balancer(Udp, own, &[A]);
        node_port.frontend.host = Host::Node(Family::Ipv4);
        let pass = pass_after(&mut FlowCleanup::new(Instant::now()), &[node_port]);
        assert!(pass.has_node_ports());
        for (to, server, is_stale) in [
            (own, own, true),
            ("127.0.0.1:53", B, true),
            (peer, B, true),
            (peer, peer, false),
            (other, B, false),
        ] {
            assert_eq!(pass.is_stale(flow(Udp, to, server), &nodes), is_stale, "{to} {server}");
        }
    }

    #[test]
    fn a_slow_pass_delays_tcp_but_hardly_udp() {
        for (protocol, pause) in [(Udp, MAX_UDP_PAUSE), (Tcp, Duration::from_secs(20))] {
            let mut cleanup = FlowCleanup::new(Instant::now());
            pass_after(&mut cleanup, &[balancer(protocol, SERVICE, &[A])]);
            cleanup.note(&name(), &[balancer(protocol, SERVICE, &[A, B])]);
            assert_eq!(cleanup.deadline(), None, "a new endpoint needs no pass");
            cleanup.note(&name(), &[balancer(protocol, SERVICE, &[B])]);
            assert_eq!(cleanup.deadline(), Some(cleanup.ended_at + pause));
        }
    }

    #[test]
    fn a_failed_pass_is_repeated_with_the_current_endpoints() {
        let now = Instant::now();
        let mut cleanup = FlowCleanup::new(now);
        cleanup.note(&name(), &[balancer(Udp, SERVICE, &[A])]);
        assert!(cleanup.begin(now).is_some());
        cleanup.note(&name(), &[balancer(Udp, SERVICE, &[A, B])]);
        cleanup.end(Some("no memory".into()), now);
        assert!(cleanup.begin(now + MAX_UDP_PAUSE).is_none());
        let pass = cleanup.begin(now + RETRY_INTERVAL).unwrap();
        assert!(pass.is_stale(flow(Udp, SERVICE, SERVICE), &NodeAddresses::default()));
        assert!(!pass.is_stale(flow(Udp, SERVICE, B), &NodeAddresses::default()));
    }
}

//! Follows a connection from a waypoint to all servers of a detour.

use std::net::{IpAddr, SocketAddr};

use super::detour::Detour;
use super::journey::{Journey, at, joined};
use super::route::{Addressing, pod_at};
use crate::engine::{Engine, Key};
use crate::explain::{Enforcer, Explanation, Step};
use crate::flow::Flow;
use crate::form::{Direction, Verdict};

pub(crate) struct DetourJourney<'a, K> {
    pub(crate) engine: &'a Engine<K>,
    pub(crate) detour: &'a Detour,
    /// The connection as the client has opened it.
    pub(crate) flow: &'a Flow,
    /// The address of the waypoint's pod.
    pub(crate) waypoint: IpAddr,
}

impl<K: Key> DetourJourney<'_, K> {
    /// Returns a step that denies the client an address that one of the names may have, and that the waypoint may reach.
    pub(crate) fn denial_of_names(&self, journey: &Journey<'_, K>) -> Option<Step> {
        let (client, proxy) = (pod_at(self.engine, self.flow.client)?, pod_at(self.engine, self.waypoint)?);
        for exit in self.detour.named(self.engine) {
            let mut denials = exit.allowed_to(self.engine, &[proxy]).denials(self.engine, client).into_iter();
            if let Some(step) = denials.find(|step| journey.holds_beyond(step, self.flow, self.waypoint)) {
                return Some(step);
            }
        }
        None
    }

    /// Evaluates the policies of both ends, as the agent does when the waypoint asks.
    pub(super) fn of_check(&self, journey: &Journey<'_, K>) -> Explanation {
        if let Some(step) = self.denial_of_names(journey) {
            return at(Explanation::denied(step), *self.flow, Enforcer::Agent);
        }
        let check = |flow: Flow| {
            let mut parts = vec![journey.of_client(&flow, self.waypoint)];
            parts.extend(pod_at(self.engine, flow.server).map(|_| journey.of_requests(&flow)));
            joined(parts)
        };
        let servers = self.detour.servers(self.engine, self.flow.server).into_iter();
        summary(servers.map(|server| check(self.flow_between(self.flow.client, server))))
    }

    /// Evaluates the waypoint's own connections. Names count as denied if all of their possible addresses are.
    pub(super) fn of_last_hops(&self) -> Explanation {
        let Some(proxy) = pod_at(self.engine, self.waypoint) else { return Explanation::allowed() };
        let named = self.detour.named(self.engine);
        if named.iter().all(|exit| exit.allowed_to(self.engine, &[proxy]).addresses.is_empty())
            && let Some(exit) = named.first()
            && let Some(step) = exit.denials(self.engine, proxy).pop()
        {
            let hop = Flow { client: self.waypoint, port: exit.port, ..*self.flow };
            return at(Explanation::denied(Step { hidden: None, ..step }), hop, Enforcer::Kernel);
        }
        let mut results = Vec::new();
        for destination in &self.detour.destinations {
            let addressing =
                if destination.is_plain() { Addressing::Frontend } else { Addressing::AnyService };
            let journey = Journey::new(self.engine, addressing, None);
            for server in destination.servers(self.engine, self.flow.server) {
                let flow = self.flow_between(self.waypoint, server);
                let mut result = journey.explain_side(&flow, Direction::Egress, &[]);
                // A node's policies are left to the caller, which knows its failsafe ports.
                if pod_at(self.engine, flow.server).is_some() {
                    result.append(journey.explain_side(&flow, Direction::Ingress, &[]));
                }
                // The waypoint's own requests are not the client's, so only a denial of the connection is reported.
                result.allowed_requests.clear();
                if result.decisive.as_ref().is_some_and(|step| step.hop.is_none()) {
                    result = at(result, flow, Enforcer::Kernel);
                }
                results.push(result);
            }
        }
        summary(results.into_iter())
    }

    fn flow_between(&self, client: IpAddr, server: SocketAddr) -> Flow {
        Flow { client, server: server.ip(), port: server.port(), ..*self.flow }
    }
}

/// Returns the first denial, or else one result for each distinct restriction of the requests.
fn summary(results: impl Iterator<Item = Explanation>) -> Explanation {
    let mut parts: Vec<Explanation> = Vec::new();
    for result in results {
        if result.verdict == Verdict::Deny {
            return result;
        }
        if parts.iter().all(|known| known.allowed_requests != result.allowed_requests) {
            parts.push(result);
        }
    }
    joined(parts)
}

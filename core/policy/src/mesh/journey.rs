//! Follows a connection through the service mesh, and evaluates each policy where it is really enforced.

use std::borrow::Cow;
use std::cell::RefCell;
use std::net::IpAddr;

use hashbrown::HashMap;
use tartan_model::DomainName;

use super::authorization::Target;
use super::detour_journey::DetourJourney;
use super::pod_policies::PodPolicies;
use super::ports::{covers_all_ports, names_tunnel, tunnel_of};
use super::route::{Addressing, Route, Transport, pod_at};
use super::waypoint;
use crate::engine::{Engine, Key};
use crate::explain::{Enforcer, Explanation, Hop, Scope, Step};
use crate::flow::Flow;
use crate::form::{Action, Direction, Policy, Verdict};
use crate::index::Slot;
use crate::request::{Certificate, NormalizedRequest, ProxyRequest};
use crate::request_rules::conjoin;

/// The number of tunnels whose verdicts are remembered. Connections to all ports of a pod share a few.
const MAX_TUNNELS: usize = 16;

/// Evaluates connections as applications open them.
pub struct Journey<'a, K> {
    engine: &'a Engine<K>,
    addressing: Addressing,
    /// A request from a client that has no certificate other than its pod's.
    request: Option<NormalizedRequest>,
    tunnels: RefCell<HashMap<(Flow, Direction), Explanation>>,
}

impl<'a, K: Key> Journey<'a, K> {
    pub fn new(
        engine: &'a Engine<K>,
        addressing: Addressing,
        request: Option<NormalizedRequest>,
    ) -> Journey<'a, K> {
        Journey { engine, addressing, request, tunnels: RefCell::default() }
    }

    /// Returns the connection's way, or `None` if Istio has no part in it.
    pub fn route(&self, flow: &Flow) -> Option<Route> {
        Route::of(self.engine, flow, &self.addressing)
    }

    /// Evaluates all policies on the connection's way.
    pub fn explain(&self, flow: &Flow) -> Explanation {
        let mut all = self.explain_side(flow, Direction::Egress, &[]);
        all.append(self.explain_side(flow, Direction::Ingress, &[]));
        all
    }

    /// Evaluates the client's policies (egress), or all others (ingress). `names` are those by which the client has looked up
    /// the server.
    pub fn explain_side(&self, flow: &Flow, direction: Direction, names: &[DomainName]) -> Explanation {
        let Some(route) = self.route(flow) else { return self.of_pod(flow, direction, names, Scope::Kernel) };
        let mut parts = Vec::new();
        let first_hop = route.first_hop(flow);
        let asking = route.waypoint.as_ref().filter(|waypoint| waypoint.asks);
        let has_server = pod_at(self.engine, flow.server).is_some();
        if direction == Direction::Egress {
            if first_hop == *flow {
                return self.of_pod(flow, direction, names, Scope::Network);
            }
            parts.push(self.of_tunnel(&first_hop, direction));
            let Some(waypoint) = &route.waypoint else { return joined(parts) };
            if !has_server {
                // No pod is at the server's address, so callers may skip the ingress side.
                parts.push(self.of_tunnel(&first_hop, Direction::Ingress));
                parts.push(self.of_waypoint(flow, waypoint.address));
            } else if waypoint.asks {
                parts.push(self.of_client(flow, waypoint.address));
            }
            if let Some(detour) = self.engine.detours().of(&self.addressing, flow.port) {
                let journey = DetourJourney { engine: self.engine, detour, flow, waypoint: waypoint.address };
                parts.extend(waypoint.asks.then(|| journey.of_check(self)));
                parts.push(journey.of_last_hops());
            }
            return joined(parts);
        }
        let (arriving, last_hop) = (route.arriving(flow), route.last_hop(flow));
        if !has_server && route.waypoint.is_some() {
            let detour = self.engine.detours().of(&self.addressing, flow.port);
            let servers = detour.map(|it| it.servers(self.engine, flow.server)).unwrap_or_default();
            if !servers.contains(&(flow.server, flow.port).into()) {
                return Explanation::allowed();
            }
            return at(self.of_pod(&arriving, direction, names, Scope::Network), arriving, Enforcer::Kernel);
        }
        if let Some(waypoint) = &route.waypoint {
            parts.push(self.of_tunnel(&first_hop, Direction::Ingress));
            parts.extend(asking.map(|_| self.of_requests(flow)));
            parts.push(self.of_waypoint(flow, waypoint.address));
            parts.push(self.of_tunnel(&last_hop, Direction::Egress));
        }
        let server =
            pod_at(self.engine, flow.server).map(|(slot, _)| PodPolicies::new(self.engine, slot, direction));
        if route.transport == Transport::Tunnel {
            parts.push(self.of_tunnel(&last_hop, Direction::Ingress));
            parts.extend(server.as_ref().filter(|it| it.has_proxy()).map(|_| self.of_requests(&arriving)));
        } else {
            let mut own = self.of_pod(&arriving, direction, names, Scope::Network);
            if arriving != *flow {
                own = at(own, arriving, Enforcer::Kernel);
            }
            parts.push(own);
        }
        if let Some(server) = server {
            parts.push(self.of_istio(&arriving, &server.of_istio(), route.transport != Transport::Plain));
        }
        joined(parts)
    }

    /// Evaluates one end's network policies as if the kernel and the proxies saw the application's connection.
    pub(crate) fn explain_written(&self, flow: &Flow, direction: Direction) -> Explanation {
        let is_proxied =
            pod_at(self.engine, flow.server).is_some_and(|(slot, _)| self.engine.role_at(slot).is_proxied());
        if direction == Direction::Ingress && is_proxied {
            return self.of_requests(flow);
        }
        self.of_pod(flow, direction, &[], Scope::Network)
    }

    /// Returns the policies that [`Journey::explain_side`] can evaluate for a pod's end of any connection.
    pub(crate) fn policies(engine: &'a Engine<K>, slot: Slot, direction: Direction) -> Vec<Cow<'a, Policy>> {
        let mut all = engine.policies_of_pod(slot, direction);
        let role = engine.role_at(slot);
        if direction == Direction::Egress || !role.is_istios() && role.usual.waypoint.is_none() {
            return all;
        }
        all.extend(PodPolicies::new(engine, slot, direction).istio.into_iter().map(Cow::Borrowed));
        let Some(name) = &role.usual.waypoint else { return all };
        for (slot, _) in waypoint::pods_of(engine, name) {
            all.extend(Journey::policies(engine, slot, direction));
            for policy in engine.policies_of_pod(slot, Direction::Egress) {
                all.push(Cow::Owned(Policy { ingress: policy.egress.clone(), ..policy.into_owned() }));
            }
        }
        all
    }

    /// Evaluates only what the agent does when a proxy asks about the connection.
    pub fn explain_check(&self, flow: &Flow) -> Explanation {
        if let Some(detour) = self.engine.detours().at((flow.server, flow.port).into()).next()
            && let Some(waypoint) = waypoint::pods_of(self.engine, &detour.waypoint).first()
            && let Some(address) = waypoint.1.addresses.first()
            && pod_at(self.engine, flow.server).is_none()
        {
            return DetourJourney { engine: self.engine, detour, flow, waypoint: *address }.of_check(self);
        }
        let waypoint = self.route(flow).and_then(|route| route.waypoint).filter(|waypoint| waypoint.asks);
        let of_client = waypoint.map(|waypoint| self.of_client(flow, waypoint.address));
        joined(of_client.into_iter().chain([self.of_requests(flow)]).collect())
    }

    /// Returns a rule that admits one of the connection's tunnels by its port, if nothing checks the ports inside that tunnel
    /// against the same policies.
    pub fn opening_rule(&self, flow: &Flow) -> Option<Step> {
        let route = self.route(flow)?;
        if route.waypoint.as_ref().is_some_and(|waypoint| waypoint.asks) {
            return None;
        }
        let is_checked =
            pod_at(self.engine, flow.server).is_some_and(|(slot, _)| self.engine.role_at(slot).has_proxy);
        if route.transport == Transport::Tunnel
            && !is_checked
            && let Some(step) = self.naming_rule(&route.last_hop(flow), Direction::Ingress)
        {
            return Some(step);
        }
        let first_hop = route.first_hop(flow);
        let at_waypoint = route.waypoint.and_then(|_| self.naming_rule(&first_hop, Direction::Ingress));
        at_waypoint.or_else(|| self.naming_rule(&first_hop, Direction::Egress)).filter(|_| first_hop != *flow)
    }

    /// Evaluates the client's egress policies for the server beyond a waypoint that asks.
    pub(crate) fn of_client(&self, flow: &Flow, waypoint: IpAddr) -> Explanation {
        let result = self.engine.explain_side(flow, Direction::Egress);
        let denial = result.decisive.as_ref().filter(|_| result.verdict == Verdict::Deny);
        if denial.is_some_and(|step| !self.holds_beyond(step, flow, waypoint)) {
            return Explanation::allowed();
        }
        at(result, *flow, Enforcer::Agent)
    }

    /// Returns true if an egress denial applies beyond a waypoint that asks. If the client may use the waypoint by a rule that
    /// names the tunnel's port, only a Deny rule for particular servers or ports counts.
    pub(super) fn holds_beyond(&self, denial: &Step, flow: &Flow, waypoint: IpAddr) -> bool {
        let rules = self.engine.policy(&denial.policy).into_iter().flat_map(|it| it.egress.iter().flatten());
        let mut deciding = rules.filter(|rule| Some(rule.number) == denial.rule);
        deciding.any(|rule| rule.peers.is_some() || !covers_all_ports(rule))
            || self.naming_rule(&Flow { server: waypoint, ..tunnel_of(flow) }, Direction::Egress).is_none()
    }

    /// Evaluates the AuthorizationPolicies of a pod's own Istio proxy.
    pub(crate) fn of_istio(
        &self,
        flow: &Flow,
        policies: &[Cow<'_, Policy>],
        has_certificate: bool,
    ) -> Explanation {
        let Some(mut matcher) = self.engine.matchers(flow, Direction::Ingress).into_iter().flatten().next()
        else {
            return Explanation::allowed();
        };
        if !has_certificate {
            matcher.other.pod = None;
        }
        let call = self.call(true);
        let result = matcher.explain_policies(policies, call.as_ref().map(|call| (&Certificate::None, call)));
        at(result, *flow, Enforcer::Istio)
    }

    /// Evaluates the AuthorizationPolicies that target a waypoint or the Service. They see the Service's port.
    fn of_waypoint(&self, flow: &Flow, waypoint: IpAddr) -> Explanation {
        let of = |address| {
            pod_at(self.engine, address)
                .map(|(slot, _)| PodPolicies::new(self.engine, slot, Direction::Ingress))
        };
        let mut policies = of(waypoint).map(|own| own.of_istio()).unwrap_or_default();
        let is_addressed = |target: &Target| match (target, &self.addressing) {
            (Target::Service(name), Addressing::Service(addressed, _)) => name == addressed,
            (Target::Service(_), addressing) => *addressing == Addressing::AnyService,
            _ => false,
        };
        for policy in of(flow.server).map(|server| server.istio).unwrap_or_default() {
            if policy.targets.iter().any(is_addressed) {
                policies.push(Cow::Borrowed(policy));
            }
        }
        policies.sort_by(|one, other| one.cmp_position(other));
        policies.dedup();
        let port = if let Addressing::Service(_, port) = self.addressing { port } else { flow.port };
        self.of_istio(&Flow { server: waypoint, port, ..*flow }, &policies, true)
    }

    /// Evaluates the server's policies as the agent does for a proxy.
    pub(super) fn of_requests(&self, flow: &Flow) -> Explanation {
        let Some(matcher) = self.engine.matchers(flow, Direction::Ingress).into_iter().flatten().next()
        else {
            return Explanation::allowed();
        };
        let policies = PodPolicies::new(self.engine, matcher.slot, Direction::Ingress).for_requests();
        let call = self.call(false);
        let result =
            matcher.explain_policies(&policies, call.as_ref().map(|call| (&Certificate::None, call)));
        at(result, *flow, Enforcer::Agent)
    }

    /// Evaluates one end of a hop that has a waypoint or a tunnel.
    fn of_tunnel(&self, hop: &Flow, direction: Direction) -> Explanation {
        let mut known = self.tunnels.borrow_mut();
        if known.len() >= MAX_TUNNELS {
            known.clear();
        }
        let evaluate = || {
            let result = self.engine.evaluate_sides(hop, &[direction], None, &[], Scope::Network);
            Explanation { allowed_requests: Vec::new(), ..at(result, *hop, Enforcer::Kernel) }
        };
        known.entry((*hop, direction)).or_insert_with(evaluate).clone()
    }

    /// Evaluates one end of a connection in the kernel and in the pod's own proxy.
    fn of_pod(&self, flow: &Flow, direction: Direction, names: &[DomainName], scope: Scope) -> Explanation {
        if flow.client == flow.server {
            return Explanation::allowed();
        }
        let call = self.call(false);
        self.engine.evaluate_sides(
            flow,
            &[direction],
            call.as_ref().map(|call| (&Certificate::None, call)),
            names,
            scope,
        )
    }

    /// Returns a rule that admits a tunnel by its port.
    pub(crate) fn naming_rule(&self, tunnel: &Flow, direction: Direction) -> Option<Step> {
        let matcher = self.engine.matchers(tunnel, direction).into_iter().flatten().next()?;
        let own = PodPolicies::new(self.engine, matcher.slot, direction);
        for policy in own.network() {
            for rule in policy.rules(direction).unwrap_or_default() {
                if names_tunnel(rule)
                    && rule.applies_to_connection(own.has_proxy())
                    && matcher.matches_connection(rule)
                {
                    let end = Step::end(direction, &policy);
                    return Some(Step { rule: Some(rule.number), action: Some(Action::Allow), ..end });
                }
            }
        }
        None
    }

    fn call(&self, by_istio: bool) -> Option<ProxyRequest> {
        Some(ProxyRequest { http: Some(self.request.clone()?), by_istio })
    }
}

/// Records where the steps of a result were evaluated.
pub(super) fn at(mut result: Explanation, flow: Flow, by: Enforcer) -> Explanation {
    for step in result.steps.iter_mut().chain(&mut result.decisive) {
        step.hop = Some(Hop { flow, by });
    }
    result
}

/// Joins the results along a connection's way, up to the first denial.
pub(super) fn joined(parts: Vec<Explanation>) -> Explanation {
    let (mut all, mut conditions) = (Explanation::allowed(), Vec::new());
    for mut part in parts {
        conditions.push(std::mem::take(&mut part.allowed_requests));
        all.append(part);
    }
    if all.verdict == Verdict::Allow {
        all.allowed_requests = conjoin(conditions);
    }
    all
}

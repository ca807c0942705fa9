//! Closes Istio's tunnel where it would bypass a network policy.
//!
//! The kernel sees neither the port inside a tunnel, nor the pod beyond a waypoint. A *guard* repeats one tier of a pod's
//! policies on the tunnel's port, for one of the things that are hidden. It can only deny or pass, so a tunnel must pass all
//! guards and then the policies themselves. A rule that names the tunnel's port exempts its peers from the guards.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use tartan_model::Order;
use tartan_objects::istio::HBONE;

use super::optimistic::with_optimistic_tiers;
use super::pod_policies::PodPolicies;
use super::ports::{Coverage, ServerPorts, covers_all_ports, covers_tcp, names_tunnel, tunnels};
use super::restoring::Restoring;
use super::role::Member;
use super::route::Transport;
use super::visibility::{Visibility, is_for_namespaces, may_match_pods, waypoint_enforces};
use super::waypoint;
use crate::Selector;
use crate::engine::{Engine, Key};
use crate::explain::{Hidden, Step};
use crate::form::{
    Action, Direction, Endpoint, NamedPort, PeerMatch, Policy, Ports, Rule, TCP, Tier, TierDefault,
};
use crate::index::Slot;
use crate::kubernetes::pods_with;
use crate::labels::NAMESPACE;
use crate::ranges::AddressRanges;
use crate::selector_words::conjuncts;

/// The start of the names of the guards' tiers.
const TIER: &str = "istio guard";

pub(crate) struct Guard {
    /// Pass and Deny rules for the tunnel's port. A Deny rule comes with the step that reports it.
    pub(crate) rules: Vec<(Rule, Option<Step>)>,
}

impl Guard {
    /// Returns a pod's guards.
    pub(crate) fn all<K: Key>(
        engine: &Engine<K>,
        pod: (Slot, &Endpoint),
        direction: Direction,
        own: &PodPolicies<'_>,
    ) -> Vec<Guard> {
        let mut guards = Vec::new();
        // A waypoint that asks has the agent enforce the policies of both ends.
        if own.role.asks {
            return guards;
        }
        let has_tunnels =
            if direction == Direction::Ingress { own.role.accepts_tunnels } else { own.role.is_istios() };
        if has_tunnels {
            guards.extend(Guard::of_transport(engine, pod, direction, own, Transport::Tunnel));
        }
        if direction == Direction::Ingress && own.role.has_plain_waypoint() {
            guards.extend(Guard::of_transport(engine, pod, direction, own, Transport::Plain));
        }
        guards
    }

    /// Returns the guards for tunnels, or for the connections that waypoints open to the pod's own ports.
    fn of_transport<K: Key>(
        engine: &Engine<K>,
        pod: (Slot, &Endpoint),
        direction: Direction,
        own: &PodPolicies<'_>,
        transport: Transport,
    ) -> Vec<Guard> {
        let is_plain = transport == Transport::Plain;
        let mut policies = own.network();
        if own.has_proxy() {
            policies = with_optimistic_tiers(&policies, direction);
        }
        let ports = server_ports(engine, pod.1, direction, &policies);
        let mut builder = Builder {
            own,
            direction,
            is_plain,
            pools: engine.pools(),
            policies: &policies,
            exempt: Vec::new(),
            guards: Vec::new(),
        };
        if !is_plain && !builder.may_admit_unnamed(&ports) {
            return Vec::new();
        }
        builder.exempt = builder
            .rules()
            .filter(|(_, rule)| names_tunnel(rule))
            .map(|(_, rule)| builder.copy(&Rule { traffic: None, ..rule.clone() }, Action::Pass))
            .collect();
        let asking = engine.asking_waypoints().map(|pods| builder.passing(vec![pods_with(pods)]));
        builder.exempt.extend(asking);
        if direction == Direction::Ingress && own.role.member == Member::Waypoint {
            builder.guard_waypoint();
            return builder.guards;
        }
        if !is_plain {
            builder.guard_ports(&ports, || Restoring::new(engine, pod, direction, own));
        }
        // A waypoint is local if a policy or a rule for a whole namespace treats it like the pods beyond it.
        let local = match (direction, &pod.1.namespace) {
            (Direction::Ingress, Some(namespace)) => Selector::Is(NAMESPACE.into(), namespace.to_string()),
            _ => Selector::NotIn(NAMESPACE.into(), engine.shared_namespaces().clone()),
        };
        builder.guard_peers(local.clone(), true);
        builder.guard_peers(Selector::Not(Box::new(local)), false);
        if direction == Direction::Egress && own.role.member != Member::Waypoint {
            builder.guard_exits(engine, pod);
        }
        builder.guards
    }

    pub(crate) fn is_guard(policy: &Policy) -> bool {
        policy.tier.name.starts_with(TIER)
    }

    /// Returns the guard as a tier of its own. The other fields come from `like`.
    pub(crate) fn into_policy(self, number: usize, direction: Direction, like: &Policy) -> Policy {
        let tier =
            Tier { order: Order::LAST, name: format!("{TIER} {number}"), default_action: TierDefault::Pass };
        let rules = Some(self.rules.into_iter().map(|(rule, _)| rule).collect());
        let (ingress, egress) = if direction == Direction::Ingress { (rules, None) } else { (None, rules) };
        Policy { tier, ingress, egress, ..like.clone() }
    }
}

/// A rule's coverage of the hidden port or peer, and the peers that its copy in the guard matches.
type View = (Coverage, Option<Vec<PeerMatch>>);

struct Builder<'a> {
    own: &'a PodPolicies<'a>,
    direction: Direction,
    /// True if waypoints connect to the pod's own ports, so that only their clients are hidden.
    is_plain: bool,
    pools: &'a AddressRanges,
    policies: &'a [Cow<'a, Policy>],
    /// The rules with which every guard starts.
    exempt: Vec<Rule>,
    guards: Vec<Guard>,
}

impl<'a> Builder<'a> {
    fn rules(&self) -> impl Iterator<Item = (&'a Policy, &'a Rule)> + use<'a> {
        self.rules_of(self.policies)
    }

    /// Returns the rules that can decide a TCP connection in the kernel.
    fn rules_of(
        &self,
        policies: &'a [Cow<'a, Policy>],
    ) -> impl Iterator<Item = (&'a Policy, &'a Rule)> + use<'a> {
        let (direction, has_proxy) = (self.direction, self.own.has_proxy());
        let all = policies.iter().flat_map(move |policy| {
            policy.rules(direction).unwrap_or_default().iter().map(move |rule| (&**policy, rule))
        });
        all.filter(move |(_, rule)| {
            rule.action != Action::Log && covers_tcp(rule) && rule.applies_to_connection(has_proxy)
        })
    }

    /// Returns false if the policies admit a tunnel only by rules that name its port.
    fn may_admit_unnamed(&self, ports: &ServerPorts) -> bool {
        let admits = |rule: &Rule| {
            rule.action != Action::Deny
                && !names_tunnel(rule)
                && ports.coverage(rule, HBONE) != Coverage::Never
        };
        self.policies.iter().all(|policy| policy.tier.default_action == TierDefault::Pass)
            || self.rules().any(|(_, rule)| admits(rule))
    }

    /// Adds the guards for the ports inside a tunnel.
    fn guard_ports<'r>(&mut self, ports: &ServerPorts, restoring: impl FnOnce() -> Restoring<'r>) {
        let can_differ = |rule: &Rule| {
            let admits_unnamed = !names_tunnel(rule) && ports.coverage(rule, HBONE) != Coverage::Never;
            !covers_all_ports(rule) && (rule.action != Action::Allow || admits_unnamed)
        };
        if !self.rules().any(|(_, rule)| can_differ(rule)) {
            return;
        }
        let restoring = restoring();
        let of_istio = BTreeSet::from_iter(restoring.boundaries());
        let mut samples = BTreeSet::from([1, HBONE, HBONE + 1]);
        samples.extend(self.rules().flat_map(|(_, rule)| ports.boundaries(rule)));
        for first in samples.iter().copied().filter(|port| ![0, HBONE].contains(port)) {
            let view = |_: &Policy, rule: &Rule| (ports.coverage(rule, first), rule.peers.clone());
            let guards = self.build(Hidden::Port(first), None, view);
            let mut rules = guards.iter().flat_map(|guard| &guard.rules).map(|(rule, _)| rule);
            if !rules.any(|rule| rule.action == Action::Deny && may_match_pods(self.pools, rule)) {
                self.keep(guards);
                continue;
            }
            let inner = of_istio.range(first..).copied().filter(|port| *port != first);
            for port in
                [first].into_iter().chain(inner.take_while(|port| samples.range(first..=*port).count() == 1))
            {
                let closed = restoring.closed_peers(port);
                let exempt = (!closed.is_empty()).then(|| self.passing(closed));
                self.keep(self.build(Hidden::Port(port), exempt, view));
            }
        }
    }

    /// Adds the guards for the pods beyond these waypoints.
    fn guard_peers(&mut self, waypoints: Selector, is_local: bool) {
        let Builder { direction, is_plain, pools, .. } = *self;
        let others = PeerMatch {
            not_selector: Some(waypoint::pods().and(waypoints)),
            pods_only: true,
            ..PeerMatch::default()
        };
        let visibility = Visibility::new(self.policies, direction, is_local, pools);
        if self.rules().all(|(policy, rule)| visibility.has_rule(policy, rule)) {
            return;
        }
        // The guards for ports take care of a Deny rule for some ports, except for the waypoints that match an earlier rule there.
        let mut earlier: Vec<PeerMatch> = Vec::new();
        let mut skipping = BTreeMap::new();
        for (policy, rule) in self.rules() {
            if rule.action != Action::Deny {
                let peers = rule.peers.iter().flatten();
                earlier.extend(peers.filter(|peer| !visibility.has_peer(policy, rule, peer)).cloned());
            } else if !earlier.is_empty() && may_match_pods(pools, rule) {
                skipping.insert((&policy.id, rule.number), earlier.len());
            }
        }
        let view = |policy: &Policy, rule: &Rule| {
            let is_visible = |peer: &PeerMatch| visibility.has_peer(policy, rule, peer);
            let is_whole = covers_all_ports(rule) || is_plain;
            let peers = rule.peers.as_deref().unwrap_or_default();
            if peers.iter().all(is_visible) {
                return match skipping.get(&(&policy.id, rule.number)) {
                    _ if is_whole => (Coverage::Always, rule.peers.clone()),
                    _ if rule.action != Action::Deny => (Coverage::Maybe, rule.peers.clone()),
                    Some(count) => (Coverage::Maybe, Some(earlier.iter().take(*count).cloned().collect())),
                    None => (Coverage::Never, None),
                };
            }
            if rule.action == Action::Allow && is_whole {
                return (
                    Coverage::Always,
                    Some(peers.iter().filter(|peer| is_visible(peer)).cloned().collect()),
                );
            }
            let knows_namespace = is_local && direction == Direction::Egress;
            (Coverage::Maybe, knows_namespace.then(|| peers.iter().map(whole_namespaces).collect()))
        };
        self.keep(self.build(Hidden::Peer, Some(self.passing(vec![others])), view));
    }

    /// Adds a guard against the waypoints that lead to servers outside the cluster which the pod must not reach.
    fn guard_exits<K: Key>(&mut self, engine: &Engine<K>, pod: (Slot, &Endpoint)) {
        let mut rules = Vec::from_iter(self.exempt.iter().map(|rule| (rule.clone(), None)));
        for (name, exits) in engine.detours().exits.iter().filter(|(name, _)| !engine.waypoint_asks(name)) {
            let denial = exits.iter().find_map(|exit| exit.denials(engine, pod).into_iter().next());
            if let Some(step) = denial {
                let closing = self.passing(vec![pods_with(waypoint::instances(name))]);
                rules.push((Rule { action: Action::Deny, ..closing }, Some(step)));
            }
        }
        if rules.len() > self.exempt.len() {
            self.guards.push(Guard { rules });
        }
    }

    /// Adds the guards of a waypoint itself. The pods beyond it rely on it to enforce the policies of the whole namespace.
    fn guard_waypoint(&mut self) {
        if !self.rules().any(|(policy, rule)| waypoint_enforces(policy, rule) && rule.peers.is_some()) {
            return;
        }
        let guards = self.build(Hidden::Peer, None, |policy, rule| match rule.action {
            _ if waypoint_enforces(policy, rule) => (Coverage::Always, rule.peers.clone()),
            Action::Deny => (Coverage::Never, None),
            _ => (Coverage::Maybe, None),
        });
        self.keep(guards);
    }

    /// Returns a guard for each tier that can deny.
    fn build(
        &self,
        hidden: Hidden,
        more_exempt: Option<Rule>,
        view: impl Fn(&Policy, &Rule) -> View,
    ) -> Vec<Guard> {
        let mut guards = Vec::new();
        let mut exempt: Vec<Rule> = self.exempt.iter().cloned().chain(more_exempt).collect();
        for tier in self.policies.chunk_by(|one, next| one.tier == next.tier) {
            let mut rules: Vec<(Rule, Option<Step>)> =
                exempt.iter().map(|rule| (rule.clone(), None)).collect();
            let step = |policy: &Policy, rule| {
                Some(Step { rule, hidden: Some(hidden), ..Step::end(self.direction, policy) })
            };
            // After a Pass rule, an Allow rule no longer shows that its peers skip the later tiers.
            let mut has_passed = false;
            for (policy, rule) in self.rules_of(tier) {
                let (coverage, peers) = view(policy, rule);
                let copy = |action| Rule { peers, ..self.copy(rule, action) };
                has_passed |= rule.action == Action::Pass && coverage != Coverage::Never;
                if rule.action == Action::Deny && coverage != Coverage::Never {
                    rules.push((copy(Action::Deny), step(policy, Some(rule.number))));
                } else if coverage == Coverage::Always {
                    let pass = copy(Action::Pass);
                    exempt.extend((!has_passed).then(|| pass.clone()));
                    rules.push((pass, None));
                }
            }
            if let Some(first) = tier.first().filter(|first| first.tier.default_action == TierDefault::Deny) {
                rules.push((self.copy(&Rule::new(0, Action::Deny), Action::Deny), step(first, None)));
            }
            let is_total = |(rule, _): &(Rule, _)| {
                let has_all_ports = !self.is_plain || covers_all_ports(rule);
                has_all_ports && rule.peers.is_none() && rule.own.is_none() && rule.family.is_none()
            };
            if let Some(last) = rules.iter().position(is_total) {
                rules.truncate(last + 1);
            }
            while rules.pop_if(|(rule, _)| rule.action == Action::Pass).is_some() {}
            guards.extend((!rules.is_empty()).then_some(Guard { rules }));
        }
        guards
    }

    fn keep(&mut self, guards: Vec<Guard>) {
        for guard in guards {
            let is_same =
                |known: &Guard| known.rules.iter().map(|it| &it.0).eq(guard.rules.iter().map(|it| &it.0));
            if !self.guards.iter().any(is_same) {
                self.guards.push(guard);
            }
        }
    }

    /// Returns a rule for the packets that the guards apply to.
    fn copy(&self, rule: &Rule, action: Action) -> Rule {
        let rule = Rule { action, request: None, certificate: None, ..rule.clone() };
        if self.is_plain { rule.restricted_to_tcp() } else { Rule { traffic: Some(vec![tunnels()]), ..rule } }
    }

    fn passing(&self, peers: Vec<PeerMatch>) -> Rule {
        self.copy(&Rule { peers: Some(peers), ..Rule::new(0, Action::Pass) }, Action::Pass)
    }
}

fn server_ports<K: Key>(
    engine: &Engine<K>,
    pod: &Endpoint,
    direction: Direction,
    policies: &[Cow<'_, Policy>],
) -> ServerPorts {
    if direction == Direction::Ingress {
        return ServerPorts { named: pod.ports.to_vec(), is_exact: true };
    }
    let mut named = Vec::new();
    let rules = policies.iter().flat_map(|policy| policy.egress.iter().flatten());
    for traffic in rules.flat_map(|rule| rule.traffic.iter().flatten()) {
        for ports in traffic.server.any_of.iter().flatten().chain(&traffic.server.none_of) {
            let Ports::Named(name) = ports else { continue };
            for port in engine.ports_named(name, TCP) {
                named.push(NamedPort { name: name.clone(), protocol: TCP, port });
            }
        }
    }
    ServerPorts { named, is_exact: false }
}

/// Widens a condition to all pods of the namespaces in which it can match.
fn whole_namespaces(peer: &PeerMatch) -> PeerMatch {
    let parts = peer.selector.iter().flat_map(conjuncts).filter(|part| is_for_namespaces(part));
    pods_with(parts.cloned().fold(Selector::All, Selector::and))
}

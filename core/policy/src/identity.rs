//! Computes an endpoint's identity for one direction from the policies that select the endpoint.
//!
//! The port space is split wherever the port range of a rule begins or ends. Each piece becomes a port class, with a
//! peer set made of the rules that cover those ports.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tartan_model::Family;

use crate::definition::{PeerDefinition, PeerSetDefinition, TierDefinition};
use crate::form::{Direction, NamedPort, PeerMatch, Policy, Rule, Stage, Tier, TierDefault};
use crate::ports::{PeerPorts, PortNames, resolve_own_ports, resolve_peer_ports};
use crate::ranges::split_at_boundaries;

const ALL_PORTS: (u16, u16) = (0, u16::MAX);

/// Inclusive ranges of client ports, each with the definition of its peer set.
type ClientPortClasses = Vec<((u16, u16), PeerSetDefinition)>;

/// A port class that holds the full definition of its peer set instead of an ID.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct PortClassDefinition {
    pub(crate) protocol: u8,
    pub(crate) first: u16,
    pub(crate) last: u16,
    /// Inclusive range of client ports.
    pub(crate) clients: (u16, u16),
    pub(crate) peer_set: PeerSetDefinition,
}

/// The compiled policies of an endpoint in one direction, before IDs are assigned to the identity and its peer sets.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct IdentityDefinition {
    /// Port ranges whose peer set differs from the default one. No pair of server port and client port is in more than
    /// one class.
    pub(crate) classes: Vec<PortClassDefinition>,
    /// The peer set for connections that match no port class.
    pub(crate) otherwise: PeerSetDefinition,
    /// True if the rules exceed [`MAX_PEERS`], in which case all traffic is denied.
    pub(crate) exceeds_limit: bool,
}

/// Maximum number of peer conditions in an identity, summed over all of its port classes. Without a limit, a short
/// policy with nested port ranges could expand to billions.
pub(crate) const MAX_PEERS: usize = 200_000;

/// The properties of an endpoint, other than its policies, that are needed to compute its identity.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IdentityContext<'a> {
    pub(crate) direction: Direction,
    pub(crate) stage: Stage,
    /// The endpoint's named ports.
    pub(crate) ports: &'a [NamedPort],
    /// The endpoint is on another node, so this node evaluates only its traffic with local pods.
    pub(crate) is_remote: bool,
    /// The endpoint has a proxy that checks each request and rejects those that are not allowed.
    pub(crate) is_proxied: bool,
}

/// The result of checking a rule's condition on the selected endpoint itself ([`Rule::own`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct OwnMatch {
    /// The endpoint's connections for which the condition holds.
    pub(crate) applies: Applies,
    /// True if the endpoint's own labels match the condition's selector. If only a network set with the endpoint's
    /// address matches, the rule cannot use the endpoint's named ports.
    pub(crate) has_labels: bool,
}

/// The connections of an endpoint to which a rule applies, based on the endpoint's own addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Applies {
    Never,
    /// Only connections of this address family.
    To(Family),
    Always,
}

/// A rule narrowed to one port range of the peer. A rule with several such ranges has several instances.
struct RuleInstance<'a> {
    rule: &'a Rule,
    /// Index of the policy's tier in `IdentityBuilder::tiers`.
    tier: usize,
    family: Option<Family>,
    /// Named port that the peer must declare.
    name: Option<NamedPort>,
    /// Named ports that the peer must not declare.
    not_names: BTreeSet<NamedPort>,
}

/// The inclusive ranges of server and client ports that a rule instance covers.
struct PortSpan {
    server: (u16, u16),
    client: (u16, u16),
    /// Index into `IdentityBuilder::instances`.
    instance: usize,
}

/// Working state for computing one identity.
struct IdentityBuilder<'a> {
    context: IdentityContext<'a>,
    tiers: Vec<&'a Tier>,
    instances: Vec<RuleInstance<'a>>,
    /// How much of [`MAX_PEERS`] is still unused.
    budget: Cell<usize>,
}

/// Computes an endpoint's identity from the policies that select it, which must be in evaluation order.
///
/// `own` checks a rule's condition on the endpoint itself. `peer_names` resolves the named ports of peers.
pub(crate) fn identity(
    context: IdentityContext<'_>,
    policies: &[&Policy],
    own: &dyn Fn(&Rule) -> OwnMatch,
    peer_names: &impl PortNames,
) -> IdentityDefinition {
    let mut tiers: Vec<&Tier> = policies.iter().map(|policy| &policy.tier).collect();
    tiers.dedup();
    let mut builder = IdentityBuilder { context, tiers, instances: Vec::new(), budget: Cell::new(MAX_PEERS) };
    let (mut spans, mut everywhere) = (BTreeMap::<u8, Vec<PortSpan>>::new(), BTreeSet::new());
    for policy in policies {
        let tier = builder.tiers.iter().position(|tier| **tier == policy.tier).unwrap_or_default();
        let of_policy = policy.rules(context.direction).into_iter().flatten();
        for rule in of_policy.filter(|rule| rule.applies_to_connection(context.is_proxied)) {
            let OwnMatch { applies, has_labels } = own(rule);
            let family = match applies.restrict_to(rule.family) {
                Applies::Never => continue,
                Applies::To(family) => Some(family),
                Applies::Always => None,
            };
            let instance = RuleInstance { rule, tier, family, name: None, not_names: BTreeSet::new() };
            if rule.traffic.is_some() {
                let own_names = if has_labels { context.ports } else { &[] };
                if builder.add_port_spans(&instance, own_names, peer_names, &mut spans).is_none() {
                    return deny_all(context);
                }
                continue;
            }
            if let Some(protocol) = rule.not_protocol {
                spans.entry(protocol).or_default();
            }
            everywhere.insert(builder.instances.len());
            builder.instances.push(instance);
        }
    }
    builder.build(&spans, &everywhere).unwrap_or_else(|| deny_all(context))
}

/// Returns the identity that is used when the rules exceed [`MAX_PEERS`]. It denies all traffic.
fn deny_all(context: IdentityContext<'_>) -> IdentityDefinition {
    let otherwise = context.define(vec![TierDefinition::new(TierDefault::Deny)]);
    IdentityDefinition { classes: Vec::new(), otherwise, exceeds_limit: true }
}

impl Applies {
    /// Restricts `self` to a rule's address family, if the rule has one.
    fn restrict_to(self, family: Option<Family>) -> Applies {
        match (self, family) {
            (Applies::Always, Some(family)) => Applies::To(family),
            (Applies::To(one), Some(other)) if one != other => Applies::Never,
            (same, _) => same,
        }
    }
}

impl IdentityContext<'_> {
    /// Returns true for the pre-DNAT and untracked stages, where a connection that matches no rule continues to later
    /// stages.
    fn is_early_stage(&self) -> bool {
        matches!(self.stage, Stage::BeforeDnat | Stage::Untracked)
    }

    fn define(&self, tiers: Vec<TierDefinition>) -> PeerSetDefinition {
        PeerSetDefinition::new(self.direction, self.is_early_stage(), self.is_remote, tiers)
    }
}

impl<'a> IdentityBuilder<'a> {
    /// Adds the port ranges of a rule to `spans`, by protocol. Returns `None` if the size limit is exceeded.
    fn add_port_spans(
        &mut self,
        rule: &RuleInstance<'a>,
        own_names: &[NamedPort],
        peer_names: &impl PortNames,
        spans: &mut BTreeMap<u8, Vec<PortSpan>>,
    ) -> Option<()> {
        let direction = self.context.direction;
        let RuleInstance { rule, tier, family, .. } = *rule;
        for traffic in rule.traffic.iter().flatten() {
            let protocol = traffic.protocol;
            if rule.not_protocol == Some(protocol) {
                continue;
            }
            let (own, other) = match direction {
                Direction::Ingress => (&traffic.server, &traffic.client),
                Direction::Egress => (&traffic.client, &traffic.server),
            };
            let (own, other) = (
                resolve_own_ports(own, protocol, own_names),
                resolve_peer_ports(other, protocol, peer_names),
            );
            // Each own port range is combined with each peer port range, so charge the product against the limit.
            let more = own.len().saturating_sub(1).saturating_mul(other.len().saturating_sub(1));
            self.budget.set(self.budget.get().checked_sub(more)?);
            let of_protocol = spans.entry(protocol).or_default();
            for PeerPorts { range, name, not_names } in other {
                let instance = self.instances.len();
                self.instances.push(RuleInstance { rule, tier, family, name, not_names });
                of_protocol.extend(own.iter().map(|own| match direction {
                    Direction::Ingress => PortSpan { server: *own, client: range, instance },
                    Direction::Egress => PortSpan { server: range, client: *own, instance },
                }));
            }
        }
        Some(())
    }

    /// Builds the identity, keeping only the port classes whose peer set differs from the default one. `everywhere`
    /// holds the rule instances without a port condition. Returns `None` if the size limit is exceeded.
    fn build(
        &self,
        spans: &BTreeMap<u8, Vec<PortSpan>>,
        everywhere: &BTreeSet<usize>,
    ) -> Option<IdentityDefinition> {
        let otherwise = self.define(everywhere)?;
        let mut classes = Vec::new();
        for (protocol, spans) in spans {
            let matches_protocol = |at: &&usize| {
                self.instances.get(**at).is_some_and(|instance| instance.rule.not_protocol != Some(*protocol))
            };
            let everywhere = everywhere.iter().filter(matches_protocol).copied().collect();
            let of_protocol = self.classes(*protocol, spans, &everywhere)?;
            classes.extend(of_protocol.into_iter().filter(|class| class.peer_set != otherwise));
        }
        classes.shrink_to_fit();
        Some(IdentityDefinition { classes, otherwise, exceeds_limit: false })
    }

    /// Splits all ports of a protocol into port classes, at the boundaries of the rules' port ranges.
    fn classes(
        &self,
        protocol: u8,
        spans: &[PortSpan],
        everywhere: &BTreeSet<usize>,
    ) -> Option<Vec<PortClassDefinition>> {
        let mut cuts: Vec<(u16, u16, ClientPortClasses)> = Vec::new();
        let servers = spans.iter().enumerate().map(|(at, span)| (span.server.0, span.server.1, at));
        split_at_boundaries(
            servers.chain([all_ports_range(spans.len())]),
            u16::MAX,
            |first, last, active| {
                let active: Vec<&PortSpan> = active.iter().filter_map(|at| spans.get(*at)).collect();
                let by_client = self.by_client(&active, everywhere)?;
                match cuts.last_mut() {
                    Some((_, end, same)) if *same == by_client => *end = last,
                    _ => cuts.push((first, last, by_client)),
                }
                Some(())
            },
        )?;
        let mut classes = Vec::new();
        for (first, last, by_client) in cuts {
            let class =
                |(clients, peer_set)| PortClassDefinition { protocol, first, last, clients, peer_set };
            classes.extend(by_client.into_iter().map(class));
        }
        Some(classes)
    }

    /// Splits the client ports at the boundaries of `spans`, which all cover the same range of server ports.
    fn by_client(&self, spans: &[&PortSpan], everywhere: &BTreeSet<usize>) -> Option<ClientPortClasses> {
        let with = |instances: &mut dyn Iterator<Item = usize>| {
            let mut active = everywhere.clone();
            active.extend(instances);
            self.define(&active)
        };
        if spans.iter().all(|span| span.client == ALL_PORTS) {
            return Some(vec![(ALL_PORTS, with(&mut spans.iter().map(|span| span.instance))?)]);
        }
        let mut cuts = ClientPortClasses::new();
        let clients = spans.iter().enumerate().map(|(at, span)| (span.client.0, span.client.1, at));
        split_at_boundaries(
            clients.chain([all_ports_range(spans.len())]),
            u16::MAX,
            |first, last, active| {
                let found = active.iter().filter_map(|at| spans.get(*at));
                let peer_set = with(&mut found.map(|span| span.instance))?;
                match cuts.last_mut() {
                    Some(((_, end), same)) if *same == peer_set => *end = last,
                    _ => cuts.push(((first, last), peer_set)),
                }
                Some(())
            },
        )?;
        Some(cuts)
    }

    /// Builds the peer set definition for the rule instances in `active`. Returns `None` if the size limit is exceeded.
    fn define(&self, active: &BTreeSet<usize>) -> Option<PeerSetDefinition> {
        let instances = || active.iter().filter_map(|at| self.instances.get(*at));
        // A rule that matches any peer counts as one peer condition.
        let size = |instance: &RuleInstance<'_>| {
            instance.rule.peers.as_ref().map_or(1, |remotes| remotes.len().max(1))
        };
        self.budget.set(self.budget.get().checked_sub(1 + instances().map(size).sum::<usize>())?);
        let end = |tier: &&Tier| {
            if self.context.is_early_stage() { TierDefault::Pass } else { tier.default_action }
        };
        let mut tiers: Vec<TierDefinition> =
            self.tiers.iter().map(|tier| TierDefinition::new(end(tier))).collect();
        for instance in instances() {
            if let Some(tier) = tiers.get_mut(instance.tier) {
                tier.add(instance.rule.action, instance.peers(self.context));
            }
        }
        Some(self.context.define(tiers))
    }
}

impl RuleInstance<'_> {
    /// Returns the rule's peer conditions, or `None` if the rule matches any peer.
    fn peers(&self, context: IdentityContext<'_>) -> Option<BTreeSet<Arc<PeerDefinition>>> {
        let any_peer = [PeerMatch::default()];
        let remotes = self.rule.peers.as_deref().unwrap_or(&any_peer);
        // Only a pod's own node sees its lookups.
        let has_lookups = context.stage == Stage::Local && !context.is_remote;
        let define = |remote: &PeerMatch| {
            PeerDefinition::new(remote, self.family, self.name.clone(), self.not_names.clone())
        };
        let define_peer = |remote: &PeerMatch| match remote.names {
            Some(_) if !has_lookups => define(&PeerMatch { names: None, ..remote.clone() }),
            _ => define(remote),
        };
        let peers: Vec<PeerDefinition> = remotes.iter().filter_map(define_peer).collect();
        let is_all = peers.iter().any(PeerDefinition::matches_any_peer);
        (!is_all).then(|| peers.into_iter().map(Arc::new).collect())
    }
}

/// Returns a dummy range over all ports, so that the split covers the whole port space. `at` must not be the index of a
/// real span.
fn all_ports_range(at: usize) -> (u16, u16, usize) {
    (ALL_PORTS.0, ALL_PORTS.1, at)
}

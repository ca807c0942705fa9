//! Routes that routing protocols learn, and their way into the kernel.

mod bgp;
mod links;
mod monitor;
mod next_hops;
mod passwords;
mod paths;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use tartan_api::verb::{BgpPeerRow, RouteRow};
use tartan_dataplane::{NextHops, Route, Row};
use tartan_decide::query::report_route;
use tartan_decide::{LearnedRouteContext, Scope, World, is_learned, query};
use tartan_model::{Cidr, NodeId};
use tartan_rib::{BestRoute, Refusal, Rib, Source, Update};
use tracing::{debug, warn};

use crate::kernel::{KernelSync, KernelView, NodeKernel, RowOwner};
use bgp::{BgpSpeaker, Changes, PeerReports};
use next_hops::Resolver;
use paths::PathsQuery;

/// What routing protocols report.
pub enum RouteEvent {
    /// Routes changed.
    Updates(Vec<Update>),
    /// The BGP server with this number reports something.
    Bgp(u64, ServerEvent),
}

/// What a BGP server reports. It speaks with the peers on one link.
pub enum ServerEvent {
    /// Routes changed.
    Updates(Vec<Update>),
    /// It knows all that its peers announce, or they do not answer.
    Settled,
}

/// Where routing protocols report; returns false if nobody listens any more.
pub type RouteSink = Arc<dyn Fn(RouteEvent) -> bool + Send + Sync>;

/// The routing table of this node, and what fills it.
pub(crate) struct Routing {
    rib: Rib,
    /// Routes that an earlier agent or speaker has learned. They stay until they are learned again, or protocols have told all that
    /// they know.
    kept: BTreeMap<Cidr, Route>,
    /// Prefixes of which the kernel has to be told again.
    changed: Vec<Cidr>,
    facts: LearnedRouteContext,
    resolver: Resolver,
    speaker: BgpSpeaker,
    /// What an earlier agent has left in the kernel is known.
    is_restored: bool,
    /// Routing protocols can run: everything is known that they depend on.
    is_ready: bool,
    /// That were routes of ours: this node has gone on forwarding.
    was_forwarding: bool,
}

impl Routing {
    /// An empty table; protocols report to `sink`.
    pub(crate) fn new(sink: RouteSink) -> Routing {
        Routing {
            rib: Rib::default(),
            kept: BTreeMap::new(),
            changed: Vec::new(),
            facts: LearnedRouteContext::default(),
            resolver: Resolver::default(),
            speaker: BgpSpeaker::new(sink),
            is_restored: false,
            is_ready: false,
            was_forwarding: false,
        }
    }

    /// Takes over the routes that an earlier agent has left in the kernel, before anything is removed there.
    fn restore(&mut self, kernel: &KernelView) {
        let routes = kernel.observed().rows.iter().filter_map(|row| match row {
            Row::Route(route) if is_learned(route) => Some((route.dst, route.clone())),
            _ => None,
        });
        self.kept = routes.collect();
        self.was_forwarding = kernel.observed().rows.iter().any(|row| matches!(row, Row::Route(_)));
        self.changed.extend(self.kept.keys());
        self.is_restored = true;
    }

    /// Takes in what routing protocols report.
    pub(crate) fn handle(&mut self, event: RouteEvent) {
        match event {
            RouteEvent::Updates(updates) => self.apply(updates),
            RouteEvent::Bgp(number, event) => {
                let updates = self.speaker.handle(number, event);
                self.apply(updates);
                if self.speaker.is_settled() {
                    self.forget_kept();
                }
            }
        }
    }

    fn apply(&mut self, updates: Vec<Update>) {
        for update in updates {
            match self.rib.apply(update) {
                Ok(()) => {}
                Err(refusal @ Refusal::LimitExceeded { .. }) => warn!("{refusal}"),
                // A peer may announce any number of these.
                Err(refusal) => debug!("{refusal}"),
            }
        }
    }

    /// What is left of before is gone.
    fn forget_kept(&mut self) {
        self.changed.extend(mem::take(&mut self.kept).into_keys());
    }

    /// Notes that something was decided anew which a protocol may depend on.
    pub(crate) fn note(&mut self, scope: &Scope) {
        self.speaker.note(scope);
    }

    /// Has the protocols do what the cluster's state calls for, and hands the kernel every route that changed.
    pub(crate) fn set_desired<K: NodeKernel>(
        &mut self,
        world: &World,
        is_leaving: bool,
        kernel: &mut KernelSync<K>,
        now: Instant,
    ) {
        if !self.is_restored && !kernel.view().is_stale() {
            self.restore(kernel.view());
        }
        // Without an uplink the routes of before stay: it may come late.
        self.is_ready = self.is_restored && world.local.in_sync() && world.local.uplink().is_some();
        if self.is_ready && self.speaker.is_due(is_leaving, now) {
            self.resolver.set_links(world);
            self.set_facts(query::learned_route_context(world));
            let was_wanted = self.speaker.is_wanted();
            let is_restarted = self.was_forwarding || self.rib.routes().next().is_some();
            let Changes { restarted, updates } = self.speaker.update(world, is_leaving, is_restarted, now);
            self.keep_learned(&restarted);
            self.apply(updates);
            match (was_wanted, self.speaker.is_wanted()) {
                (false, true) => self.keep_direct(world),
                // A link that is gone may have been the last one to be waited for.
                (_, true) if self.speaker.is_settled() => self.forget_kept(),
                (_, true) => {}
                (_, false) if is_leaving => {}
                (_, false) => self.forget_kept(),
            }
        }
        let mut changed = mem::take(&mut self.changed);
        changed.extend(self.rib.take_changes());
        self.resolve_next_hops(&mut changed, kernel, now);
        self.speaker.set_unreachable(self.resolver.unreachable().collect());
        for prefix in changed {
            let route = match self.rib.route(&prefix) {
                Some(best) => {
                    self.kept.remove(&prefix);
                    self.route(&prefix, best)
                }
                None => self.kept.get(&prefix).cloned(),
            };
            let route = route.filter(|_| !self.facts.bypasses_encryption(&prefix));
            kernel.set_rows(RowOwner::Rib(prefix), route.map(Row::Route).into_iter().collect());
        }
    }

    /// Finds the gateways for the changed routes. When all gateways are due to be looked up, adds the routes that this changes.
    fn resolve_next_hops<K: NodeKernel>(
        &mut self,
        changed: &mut Vec<Cidr>,
        kernel: &mut KernelSync<K>,
        now: Instant,
    ) {
        let Routing { rib, resolver, facts, .. } = self;
        let remote = |resolver: &Resolver, prefix: &Cidr| -> Vec<IpAddr> {
            let best = rib.route(prefix).filter(|_| !facts.is_tunnelled(prefix));
            best.into_iter().flat_map(|best| resolver.remote(&best.next_hops)).collect()
        };
        let route_to = |address| kernel.kernel().route_to(address);
        if resolver.deadline().is_some_and(|at| at <= now) {
            let prefixes = || rib.routes().map(|(prefix, _)| prefix);
            let wanted = prefixes().flat_map(|prefix| remote(resolver, prefix)).collect();
            if resolver.refresh(wanted, route_to, now) {
                changed.extend(prefixes().filter(|prefix| !remote(resolver, prefix).is_empty()));
            }
        } else {
            let wanted = changed.iter().flat_map(|prefix| remote(resolver, prefix)).collect();
            resolver.add(wanted, route_to, now);
        }
    }

    /// Until other nodes have told their routes, those count that follow from what they publish.
    fn keep_direct(&mut self, world: &World) {
        for (prefix, route) in direct_routes(world, &self.facts) {
            self.kept.entry(prefix).or_insert(route);
            self.changed.push(prefix);
        }
    }

    fn set_facts(&mut self, facts: LearnedRouteContext) {
        if facts != self.facts {
            self.facts = facts;
            self.changed.extend(self.rib.routes().map(|(prefix, _)| *prefix));
            self.changed.extend(self.kept.keys());
        }
    }

    /// Keeps the routes of these sources until they are learned again.
    fn keep_learned(&mut self, sources: &BTreeSet<Source>) {
        let is_of_them = |best: &BestRoute| best.sources.iter().any(|source| sources.contains(source));
        let routes = self.rib.routes().filter(|(_, best)| is_of_them(best));
        let routes: Vec<(Cidr, Route)> =
            routes.filter_map(|(prefix, best)| Some((*prefix, self.route(prefix, best)?))).collect();
        self.kept.extend(routes);
    }

    /// Whether a node that leaves has withdrawn its routes, and need not forward packets for others any more.
    pub(crate) fn has_withdrawn(&self, now: Instant) -> bool {
        self.speaker.has_withdrawn(now)
    }

    /// When a protocol has to be looked after.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        // While protocols cannot run, only an event changes that.
        self.speaker.deadline().filter(|_| self.is_ready).into_iter().chain(self.resolver.deadline()).min()
    }

    /// The routes that there would be if this were the cluster's state, as rows of the kernel, and why peers would not be spoken
    /// with. Of each peer that stays it is assumed that it goes on to announce the same. Waits for the speaker, which applies the
    /// filters.
    pub(crate) fn planned(&self, world: &World) -> (Vec<Row>, BTreeSet<String>) {
        let (mut rib, mut facts, mut routes) = (self.rib.clone(), self.facts.clone(), self.kept.clone());
        let mut obstacles = BTreeSet::new();
        if self.is_ready {
            if query::bgp_speaker(world).is_none() {
                return (Vec::new(), obstacles);
            }
            facts = query::learned_route_context(world);
            let mut peers = query::bgp_peers(world);
            peers.retain(|_, peer| {
                let obstacle = self.speaker.obstacle(peer);
                let is_spoken_with = obstacle.is_none();
                obstacles.extend(obstacle);
                is_spoken_with
            });
            for update in self.speaker.planned(&peers, &self.rib) {
                // A source that exceeds its new limit loses its routes here, too.
                let _ = rib.apply(update);
            }
            rib.take_changes();
            if !self.speaker.is_wanted() {
                routes.extend(direct_routes(world, &facts));
            }
        }
        for (prefix, best) in rib.routes() {
            let next_hops = self.resolver.resolve(&best.next_hops, !facts.is_tunnelled(prefix));
            routes.extend(next_hops.map(|next_hops| (*prefix, facts.route(*prefix, next_hops))));
        }
        routes.retain(|prefix, _| !facts.bypasses_encryption(prefix));
        (routes.into_values().map(Row::Route).collect(), obstacles)
    }

    /// The routes as `tartan routes` shows them.
    pub(crate) fn report(&self, kernel: &KernelView) -> impl Iterator<Item = RouteRow> {
        let used = self.rib.routes().filter(|(prefix, _)| !self.facts.bypasses_encryption(prefix));
        used.filter_map(|(prefix, best)| self.route(prefix, best)).map(|route| {
            let is_installed = kernel.has(&Row::Route(route.clone()));
            self.report_learned(&route, is_installed)
        })
    }

    fn report_learned(&self, route: &Route, is_installed: bool) -> RouteRow {
        // Those of an earlier agent come from nobody that is known.
        let best = self.rib.route(&route.dst).into_iter();
        let sources = best.flat_map(|best| &best.sources).map(Source::to_string).collect();
        RouteRow { purpose: "learned".into(), sources, ..report_route(route, is_installed) }
    }

    /// The route by which the kernel sends packets to an address, if it is a learned one.
    pub(crate) fn report_route_to(&self, address: IpAddr, kernel: &KernelView) -> Option<RouteRow> {
        let routes = kernel.observed().rows.iter().filter_map(|row| match row {
            Row::Route(route) if route.dst.contains(address) => Some(route),
            _ => None,
        });
        let taken = routes.max_by_key(|route| (route.dst.length(), Reverse(route.metric)))?;
        is_learned(taken).then(|| self.report_learned(taken, true))
    }

    /// `tartan bgp peers`.
    pub(crate) fn report_peers(&self, world: &World) -> Vec<BgpPeerRow> {
        let mut accepted: HashMap<Source, usize> = HashMap::new();
        let used = self.rib.routes().filter(|(prefix, best)| self.next_hops(prefix, best).is_some());
        for source in used.flat_map(|(_, best)| &best.sources) {
            *accepted.entry(*source).or_default() += 1;
        }
        self.speaker.report(world, &accepted)
    }

    /// The BGP peers as the speaker reports them; None if this node speaks no BGP.
    pub(crate) fn peer_reports(&self) -> Option<PeerReports> {
        self.speaker.peer_reports()
    }

    /// How many prefixes are reached by what routing protocols have learned.
    pub(crate) fn learned(&self) -> usize {
        self.rib.routes().count()
    }

    /// Asks for the paths that BGP peers announce, of all prefixes or of those within a range; None if this node speaks no BGP.
    pub(crate) fn ask_paths(&self, world: &World, range: Option<Cidr>) -> Option<PathsQuery> {
        self.speaker.ask_paths(world, range, self.resolver.clone())
    }

    /// Why this node does not speak BGP, if it should.
    pub(crate) fn failure(&self) -> Option<&str> {
        self.speaker.failure()
    }

    /// Whether a BGP peer's password is not known.
    pub(crate) fn lacks_password(&self, peer: &IpAddr) -> bool {
        self.speaker.lacks_password(peer)
    }

    /// Why passwords of BGP peers could not be read.
    pub(crate) fn password_failures(&self) -> impl Iterator<Item = &str> {
        self.speaker.password_failures()
    }

    /// Whether routes lead to all blocks of a node that are told by BGP.
    pub(crate) fn reaches(&self, world: &World, node: &NodeId) -> bool {
        query::bgp_blocks_of(world, node).iter().all(|(block, _)| self.has_route(block))
    }

    /// Returns true if routes lead to some of a node's blocks in an address family, but not to all of them.
    pub(crate) fn reaches_partly(&self, world: &World, node: &NodeId) -> bool {
        let blocks = query::bgp_blocks_of(world, node);
        let families = |is_routed: bool| {
            blocks
                .iter()
                .filter(move |(block, _)| self.has_route(block) == is_routed)
                .map(|(block, _)| block.family())
        };
        families(false).any(|family| families(true).any(|other| other == family))
    }

    fn has_route(&self, block: &Cidr) -> bool {
        self.rib.route(block).is_some_and(|best| self.next_hops(block, best).is_some())
            || self.kept.contains_key(block)
    }

    fn next_hops(&self, prefix: &Cidr, best: &BestRoute) -> Option<NextHops> {
        self.resolver.resolve(&best.next_hops, !self.facts.is_tunnelled(prefix))
    }

    fn route(&self, prefix: &Cidr, best: &BestRoute) -> Option<Route> {
        Some(self.facts.route(*prefix, self.next_hops(prefix, best)?))
    }
}

/// The routes to the blocks of other nodes that follow from what these publish.
fn direct_routes(world: &World, facts: &LearnedRouteContext) -> Vec<(Cidr, Route)> {
    let blocks = world.peers.iter().flat_map(|peer| query::bgp_blocks_of(world, &peer.id));
    blocks.filter_map(|(prefix, next_hop)| Some((prefix, facts.route(prefix, next_hop?.into())))).collect()
}

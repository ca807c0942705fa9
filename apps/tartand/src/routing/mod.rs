//! Collects the routes that routing protocols learn, and installs them in the kernel.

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

/// An event from a routing protocol.
pub enum RouteEvent {
    Updates(Vec<Update>),
    /// An event from the BGP server with this number.
    Bgp(u64, ServerEvent),
}

/// An event from a BGP server, which handles the peers on one link.
pub enum ServerEvent {
    Updates(Vec<Update>),
    /// The server has received the initial routes of all its peers, except those that do not answer.
    Settled,
}

/// The callback through which routing protocols send events. It returns false if the event loop has ended.
pub type RouteSink = Arc<dyn Fn(RouteEvent) -> bool + Send + Sync>;

/// This node's routing table for learned routes, and the protocols that fill it.
pub(crate) struct Routing {
    rib: Rib,
    /// Routes that a previous agent or BGP server learned. They are kept until they are learned again, or until the
    /// protocols have received all initial routes.
    kept: BTreeMap<Cidr, Route>,
    /// The prefixes whose kernel routes must be updated.
    changed: Vec<Cidr>,
    facts: LearnedRouteContext,
    resolver: Resolver,
    speaker: BgpSpeaker,
    /// True once the previous agent's routes have been read from the kernel.
    is_restored: bool,
    /// True once all state that the routing protocols depend on is known.
    is_ready: bool,
    /// True if the kernel still had Tartan's routes at startup, so this node kept forwarding during the restart.
    was_forwarding: bool,
}

impl Routing {
    /// Creates an empty routing table. Protocols send their events to `sink`.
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

    /// Adopts the learned routes that a previous agent left in the kernel, before the reconciler can remove them.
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

    /// Applies an event from a routing protocol.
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
                // Log these at debug level only, because a peer can announce any number of rejected routes.
                Err(refusal) => debug!("{refusal}"),
            }
        }
    }

    /// Drops the routes from a previous agent or server that have not been learned again.
    fn forget_kept(&mut self) {
        self.changed.extend(mem::take(&mut self.kept).into_keys());
    }

    /// Notifies the protocols that a part of the desired state was recomputed.
    pub(crate) fn note(&mut self, scope: &Scope) {
        self.speaker.note(scope);
    }

    /// Configures the protocols from the cluster's state, and passes every changed route to the kernel reconciler.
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
        // Without an uplink, keep the previous routes, because the uplink may appear later.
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
                // The last link whose initial routes were still pending may just have been removed.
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

    /// Resolves the gateways of the changed routes. If the periodic lookup is due, resolves all gateways again, and
    /// adds the affected prefixes to `changed`.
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

    /// Adds provisional routes to other nodes' blocks, derived from the store's data. They are used until BGP has
    /// learned the real routes.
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

    /// Returns true if a leaving node has withdrawn its routes, and no longer has to forward other nodes' packets.
    pub(crate) fn has_withdrawn(&self, now: Instant) -> bool {
        self.speaker.has_withdrawn(now)
    }

    /// Returns the time at which a protocol or the next hop lookup next needs the event loop to run.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        // Ignore the speaker's deadline while protocols cannot run, because only an event can make them ready.
        self.speaker.deadline().filter(|_| self.is_ready).into_iter().chain(self.resolver.deadline()).min()
    }

    /// Returns the kernel routes that would result from `world`, and the errors that would prevent sessions with peers.
    /// Assumes that the remaining peers keep announcing the same routes. Blocks while the speaker applies the filters.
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
                let obstacle = self.speaker.password_error(peer);
                let is_usable = obstacle.is_none();
                obstacles.extend(obstacle);
                is_usable
            });
            for update in self.speaker.planned(&peers, &self.rib) {
                // Ignore the error: a peer that exceeds its new prefix limit simply loses its routes in the plan.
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

    /// Returns the learned routes as rows of `tartan routes`.
    pub(crate) fn report(&self, kernel: &KernelView) -> impl Iterator<Item = RouteRow> {
        let used = self.rib.routes().filter(|(prefix, _)| !self.facts.bypasses_encryption(prefix));
        used.filter_map(|(prefix, best)| self.route(prefix, best)).map(|route| {
            let is_installed = kernel.has(&Row::Route(route.clone()));
            self.report_learned(&route, is_installed)
        })
    }

    fn report_learned(&self, route: &Route, is_installed: bool) -> RouteRow {
        // A route that was adopted from a previous agent has no known source.
        let best = self.rib.route(&route.dst).into_iter();
        let sources = best.flat_map(|best| &best.sources).map(Source::to_string).collect();
        RouteRow { purpose: "learned".into(), sources, ..report_route(route, is_installed) }
    }

    /// Returns the route that the kernel uses for `address`, if it is a learned route.
    pub(crate) fn report_route_to(&self, address: IpAddr, kernel: &KernelView) -> Option<RouteRow> {
        let routes = kernel.observed().rows.iter().filter_map(|row| match row {
            Row::Route(route) if route.table.is_main() && route.dst.contains(address) => Some(route),
            _ => None,
        });
        let taken = routes.max_by_key(|route| (route.dst.length(), Reverse(route.metric)))?;
        is_learned(taken).then(|| self.report_learned(taken, true))
    }

    /// Returns the rows of `tartan bgp peers`.
    pub(crate) fn report_peers(&self, world: &World) -> Vec<BgpPeerRow> {
        let mut accepted: HashMap<Source, usize> = HashMap::new();
        let used = self.rib.routes().filter(|(prefix, best)| self.next_hops(prefix, best).is_some());
        for source in used.flat_map(|(_, best)| &best.sources) {
            *accepted.entry(*source).or_default() += 1;
        }
        self.speaker.report(world, &accepted)
    }

    /// Returns the current state of the BGP peers, or `None` if this node does not speak BGP.
    pub(crate) fn peer_reports(&self) -> Option<PeerReports> {
        self.speaker.peer_reports()
    }

    /// Returns a report of each BGP session, whether it is established or not.
    pub(crate) fn sessions(&self) -> Vec<tartan_bgp::PeerReport> {
        self.peer_reports().map(|reports| reports.peers).unwrap_or_default()
    }

    /// Returns the number of prefixes that have a learned route.
    pub(crate) fn learned(&self) -> usize {
        self.rib.routes().count()
    }

    /// Requests the paths that BGP peers announce, for all prefixes or for those within `range`. Returns `None` if this
    /// node does not speak BGP.
    pub(crate) fn ask_paths(&self, world: &World, range: Option<Cidr>) -> Option<PathsQuery> {
        self.speaker.ask_paths(world, range, self.resolver.clone())
    }

    /// Returns the error that prevents a BGP server from starting, if there is one.
    pub(crate) fn failure(&self) -> Option<&str> {
        self.speaker.failure()
    }

    /// Returns true if a BGP peer needs a password that is unknown.
    pub(crate) fn lacks_password(&self, peer: &IpAddr) -> bool {
        self.speaker.lacks_password(peer)
    }

    /// Returns the errors from reading the BGP peers' password files.
    pub(crate) fn password_failures(&self) -> impl Iterator<Item = &str> {
        self.speaker.password_failures()
    }

    /// Returns true if there is a route to each of a node's blocks that are announced over BGP.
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

/// Returns the routes to other nodes' blocks that can be derived from the store's data, without BGP.
fn direct_routes(world: &World, facts: &LearnedRouteContext) -> Vec<(Cidr, Route)> {
    let blocks = world.peers.iter().flat_map(|peer| query::bgp_blocks_of(world, &peer.id));
    blocks.filter_map(|(prefix, next_hop)| Some((prefix, facts.route(prefix, next_hop?.into())))).collect()
}

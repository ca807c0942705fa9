//! The agent: a set of components that own their state, and the event loop that drives them.
//!
//! Each iteration (a tick) reads the pending events. It then computes the desired state, reconciles the kernel and
//! advances pod requests until no work remains. No other code decides the desired state. ARCHITECTURE.md lists the
//! threads that also change the kernel.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use nix::sys::signal::Signal;
use nix::sys::signalfd::SignalFd;
use tartan_api::rpc::FailureCode;
use tartan_decide::{Scope, ServiceSettings, ServiceUpdate, Update};
use tartan_kernel::trim_heap;
use tracing::{error, info};

use crate::authorizer::Authorizer;
use crate::cluster::{ClusterBackend, ClusterSync, Exit, SavedCopy};
use crate::conntrack::Conntrack;
use crate::denials::DenialLog;
use crate::event::{Event, Events};
use crate::flows::{Archive, FlowLog};
use crate::gateways::Gateways;
use crate::health::{HealthPublisher, Prober};
use crate::installation::Installation;
use crate::kernel::{Freshness, KernelSync, Needs, NodeKernel, UplinkConfig};
use crate::lookups::Lookups;
use crate::metrics::Metrics;
use crate::monitor::pod_names;
use crate::name_status::{NameClients, NameStatus};
use crate::node::Identity;
use crate::pods::{PodRequest, Pods};
use crate::poll::{PollSet, Wakeup};
use crate::proxies::Proxies;
use crate::query::{ClusterHealth, Query, View};
use crate::reply::failure;
use crate::routing::{RouteSink, Routing};
use crate::services::Services;
use crate::state::{Journal, NodeState};
use crate::systemd::Watchdog;
use crate::systemd::readiness::Readiness;
use crate::tick_timer::TickTimer;
use crate::tunnel::{Tunnel, TunnelBackend};
use crate::wireguard::{WireGuard, WireGuardConfig};

/// Maximum reconciliations per event loop iteration (a CNI ADD needs five). If work remains, another starts at once.
const MAX_ROUNDS: usize = 16;

/// The settings and dependencies from which an [`Agent`] is built.
pub struct Parts<K> {
    pub identity: Identity,
    /// The settings that select the uplink, the link to the other nodes.
    pub uplink: UplinkConfig,
    pub labels: BTreeMap<String, String>,
    /// True if the agent probes the paths to other nodes.
    pub probes: bool,
    /// True if the agent answers DNS queries for container names.
    pub serves_names: bool,
    pub services: ServiceSettings,
    /// The installed files and settings that the agent checks.
    pub installation: Installation,
    /// The database for state that must survive a restart of the agent.
    pub journal: Journal,
    /// The file that records the progress of deleting stale conntrack entries. It must not survive a reboot.
    pub swept_file: Option<PathBuf>,
    /// The file with the node ports that other programs use.
    pub busy_ports_file: Option<PathBuf>,
    pub kernel: K,
    /// The backend that holds the cluster's shared state.
    pub cluster: Arc<dyn ClusterBackend>,
    /// The events that other threads send to the event loop.
    pub events: Events,
    /// The callback through which routing protocols report learned routes.
    pub routes: RouteSink,
    /// The userspace tunnel, which carries packets where the kernel cannot, and exchanges keys with other nodes.
    pub tunnel: Arc<dyn TunnelBackend>,
    /// The server that answers authorization requests from pods' proxies.
    pub authorizer: Arc<dyn Authorizer>,
    pub metrics: Arc<Metrics>,
}

/// The reason why the event loop ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The process must exit.
    Stop,
    /// The process must exit, because the node has left its cluster.
    Left,
    /// The agent must restart, and read its configuration again.
    Restart,
}

pub struct Agent<K> {
    state: NodeState,
    kernel: KernelSync<K>,
    conntrack: Conntrack,
    routing: Routing,
    services: Services,
    gateways: Gateways,
    pods: Pods,
    proxies: Proxies,
    names: NameStatus,
    cluster: ClusterSync,
    prober: Prober,
    health: HealthPublisher,
    tunnel: Tunnel,
    wireguard: WireGuard,
    denials: DenialLog,
    flows: FlowLog,
    lookups: Lookups,
    installation: Installation,
    events: Events,
    metrics: Arc<Metrics>,
    /// Queries that wait until the flow cache is loaded.
    held_queries: Vec<Query>,
    /// True if the last event loop iteration reached [`MAX_ROUNDS`] before its work was done.
    is_unfinished: bool,
}

impl<K: NodeKernel> Agent<K> {
    /// Builds the agent, and restores its state from the journal. Does not change the kernel.
    pub fn build(parts: Parts<K>, now: Instant) -> anyhow::Result<Agent<K>> {
        let mut state = NodeState::restore(&parts.identity, parts.journal)?;
        state.apply(Update::OwnLabels(parts.labels));
        if parts.cluster.reports_own_pods() {
            state.apply(Update::ReportsOwnPods);
        }
        if parts.serves_names {
            state.apply(Update::ServesNames);
        }
        if let Some(mesh) = parts.cluster.mesh() {
            state.apply(Update::GossipsAt(mesh.port()));
        }
        if parts.cluster.lends_addresses() {
            state.apply(Update::LendsAddresses);
        } else {
            state.apply(Update::StoresLoans(crate::node::random_u64()));
        }
        let pods = Pods::restore(&state, &parts.kernel)?;
        let denials = DenialLog::open(&parts.kernel, now);
        if parts.kernel.marks_addresses() {
            state.apply(Update::MarksAddresses);
        }
        let mut kernel = KernelSync::new(parts.kernel, parts.uplink, now);
        kernel.find_uplink(&mut state, now);
        state.apply(Update::Services(ServiceUpdate::Settings(parts.services)));
        let services = Services::new(
            &mut state,
            kernel.kernel(),
            parts.cluster.reports_own_pods(),
            parts.busy_ports_file,
            now,
        )?;
        let mut prober = Prober::new(parts.probes, now);
        prober.restore(&mut state);
        let names = NameStatus::default();
        names.update_clients(state.world());
        Ok(Agent {
            state,
            kernel,
            conntrack: Conntrack::new(parts.swept_file, now)?,
            routing: Routing::new(parts.routes),
            services,
            gateways: Gateways::new(now)?,
            pods,
            proxies: Proxies::new(parts.authorizer),
            names,
            cluster: ClusterSync::new(parts.cluster, parts.installation.clone()),
            prober,
            health: HealthPublisher::new(now),
            tunnel: Tunnel::new(parts.tunnel, now),
            wireguard: WireGuard::default(),
            denials,
            flows: FlowLog::new(),
            lookups: Lookups::default(),
            installation: parts.installation,
            events: parts.events,
            metrics: parts.metrics,
            held_queries: Vec::new(),
            is_unfinished: false,
        })
    }

    /// Returns the clients of the DNS server, which the agent keeps up to date.
    pub fn name_clients(&self) -> NameClients {
        self.names.clients()
    }

    /// Makes the agent report the state of the node's copy of the store, and delete it when the node leaves.
    pub(crate) fn keep_copy(&mut self, copy: SavedCopy) {
        self.cluster.copy = copy;
    }

    /// Makes the flow log start from its history, and report the archive's state.
    pub(crate) fn keep_flows_in(&mut self, archive: Arc<Archive>) {
        self.flows.archive = Some(archive);
    }

    /// Makes the agent read pods' DNS answers. The file keeps their names for the next agent.
    pub(crate) fn read_lookups(&mut self, file: PathBuf) {
        if let Some(kernel) = self.kernel.kernel().real() {
            self.lookups = Lookups::start(kernel, &mut self.state, file);
        }
    }

    /// Makes the agent keep the active nodes of the egress gateways in a file, for the next agent.
    pub(crate) fn keep_gateways_in(&mut self, file: PathBuf) {
        if let Some(kernel) = self.kernel.kernel().real() {
            self.gateways.restore(file, kernel, &mut self.state);
        }
    }

    /// Makes the agent record in a file that the underlay needs UDP checksums, for the next agent.
    pub(crate) fn keep_checksum_need_in(&mut self, file: PathBuf) {
        self.prober.keep_checksum_need_in(file);
    }

    /// Lets the agent use the path `wireguard`.
    pub(crate) fn use_wireguard(&mut self, config: WireGuardConfig) {
        if let Some(kernel) = self.kernel.kernel().real() {
            self.wireguard = WireGuard::start(config, kernel, &mut self.state);
        }
    }

    /// Saves the flow log, after the event loop has ended.
    pub(crate) fn save_flows(&mut self) {
        self.flows.save(self.state.world());
    }

    /// Runs the event loop until a signal arrives or the node leaves its cluster. SIGHUP requests a restart if
    /// `may_restart` returns true, and is ignored otherwise.
    ///
    /// # Errors
    /// Fails if another node has taken this node's name, or if polling fails.
    pub fn run(&mut self, signals: &SignalFd, may_restart: impl Fn() -> bool) -> anyhow::Result<End> {
        let mut watchdog = Watchdog::find(Instant::now());
        let mut readiness = Readiness::start();
        loop {
            let wakeup = self.sleep(signals, readiness.due().or(watchdog.as_ref().map(Watchdog::due)))?;
            let signal = if wakeup.is_readable(signals.as_fd()) { signals.read_signal()? } else { None };
            match signal.map(|signal| Signal::try_from(signal.ssi_signo.cast_signed())) {
                Some(Ok(Signal::SIGHUP)) if may_restart() => {
                    info!("restarting; the kernel's network state is kept");
                    return Ok(End::Restart);
                }
                Some(Ok(Signal::SIGHUP)) | None => {}
                Some(_) => {
                    info!("stopping; the kernel's network state is kept");
                    return Ok(End::Stop);
                }
            }
            let now = Instant::now();
            for holder in self.services.holders_at_risk() {
                self.prober.prioritize(holder, now);
            }
            for rtt in self.prober.poll(&wakeup, &mut self.state, &mut self.kernel, now) {
                self.metrics.probe_rtt.observe(rtt.as_secs_f64());
            }
            let is_tick_due = wakeup.is_tick_due || self.state.is_dirty();
            if is_tick_due || self.denials.has_work(&wakeup) || self.flows.has_work(&wakeup) {
                self.read_logs(now);
            }
            if !is_tick_due {
                continue;
            }
            match self.tick(now) {
                ControlFlow::Continue(()) => {}
                ControlFlow::Break(Exit::Left) => {
                    info!("this node has left the cluster; it rejoins if the agent is started again");
                    self.flows.archive = None;
                    return Ok(End::Left);
                }
                ControlFlow::Break(Exit::MeshChanged) => {
                    info!("restarting to join another mesh; the kernel's network state is kept");
                    return Ok(End::Restart);
                }
                ControlFlow::Break(Exit::NameLost(reason)) => {
                    anyhow::bail!("this node's name was taken: {reason}; the kernel's network state is kept");
                }
            }
            // A completed iteration of the loop shows that the agent is alive. `/healthz` uses the same criterion.
            self.events.note_progress(Instant::now());
            readiness.update(self.state.world().local.in_sync() && !self.is_unfinished, Instant::now());
            if let Some(watchdog) = &mut watchdog
                && readiness == Readiness::Reported
            {
                watchdog.report(now);
            }
        }
    }

    /// Reads the kernel's reports of denied packets and of connections.
    fn read_logs(&mut self, now: Instant) {
        let denied = self.denials.poll(self.state.world(), now);
        if self.lookups.take_changed() {
            self.flows.invalidate();
        }
        self.flows.poll(self.state.world(), now);
        self.flows.record_denials(self.state.world(), &denied);
        self.flows.record_requests(self.state.world(), &self.proxies, now);
        self.lookups.note_denials(&denied);
    }

    /// Sleeps until a descriptor is readable or a deadline passes.
    fn sleep(&self, signals: &SignalFd, notification: Option<Instant>) -> anyhow::Result<Wakeup> {
        let mut polls = PollSet::default();
        polls.tick_on(signals.as_fd());
        polls.tick_on(self.events.as_fd());
        polls.tick_at(self.deadline(Instant::now()));
        polls.tick_at(notification);
        self.kernel.register(&mut polls);
        self.conntrack.register(&mut polls);
        self.services.register(&mut polls);
        self.gateways.register(&mut polls);
        self.prober.register(&mut polls);
        self.denials.register(&mut polls);
        self.flows.register(&mut polls);
        polls.wait()
    }

    /// Returns the time at which [`Agent::tick`] must next run, even if no event arrives.
    pub fn deadline(&self, now: Instant) -> Option<Instant> {
        let at_once = self.is_unfinished.then_some(now);
        let components = [
            self.state.deadline(),
            self.kernel.deadline(),
            self.routing.deadline(),
            self.pods.deadline(),
            self.proxies.deadline(),
            self.cluster.deadline(),
            self.tunnel.deadline(),
            self.wireguard.deadline(),
            self.lookups.deadline(),
            self.health_deadline(),
        ];
        self.kernel.loading_deadline().or_else(|| components.into_iter().flatten().chain(at_once).min())
    }

    /// Returns the time of this node's next health assessment. Returns `None` before the initial sync, because there is
    /// no cluster to report to yet.
    fn health_deadline(&self) -> Option<Instant> {
        self.state.world().local.in_sync().then(|| self.health.deadline())
    }

    fn is_health_due(&self, now: Instant) -> bool {
        self.health_deadline().is_some_and(|at| at <= now)
    }

    /// Handles pending events, reconciles the kernel and answers queries. Returns `Break` if the loop must end.
    pub fn tick(&mut self, now: Instant) -> ControlFlow<Exit> {
        let mut timer = TickTimer::start();
        self.state.end_cooldowns(now);
        let queries = self.take_events(now);
        self.cluster.review_held(&mut self.state, now);
        timer.lap("events");
        self.kernel.poll_events(&mut self.state, now);
        self.pods.report_lost(&mut self.state, &self.kernel);
        self.refresh(&queries, now);
        timer.lap("kernel");
        self.is_unfinished = true;
        for _ in 0..MAX_ROUNDS {
            self.proxies.serve(&mut self.state, &self.kernel, now);
            timer.lap("pods");
            self.decide(now);
            timer.lap("decisions");
            self.kernel.reconcile(&mut self.state, now);
            self.lookups.settle(&mut self.kernel);
            timer.lap("kernel");
            self.tunnel.settle(&mut self.state, &mut self.kernel, now);
            self.wireguard.settle(&mut self.state, &self.kernel, now);
            timer.lap("tunnel");
            self.kernel.settle_fast_path(self.state.world(), self.prober.may_omit_checksums(now), now);
            self.conntrack.settle(&mut self.state, self.kernel.kernel(), now);
            self.services.settle(&mut self.state, &mut self.kernel, &self.cluster, now);
            let is_connected = self.cluster.connection().is_ok();
            if self.gateways.settle(&mut self.state, &mut self.kernel, &self.routing, is_connected, now) {
                self.flows.invalidate();
            }
            timer.lap("kernel");
            // Peers deny this node's probes until they have its record, so publishing must not wait for the cache.
            self.cluster.reconcile();
            timer.lap("cluster");
            if self.is_loading_cache() {
                break;
            }
            self.flows.settle(self.kernel.kernel(), self.state.world(), now);
            timer.lap("kernel");
            let has_withdrawn = self.routing.has_withdrawn(now);
            let is_leaving =
                self.cluster.advance_leave(&mut self.state, &mut self.kernel, has_withdrawn, now);
            timer.lap("cluster");
            let is_moving = self.pods.advance(
                &mut self.state,
                &mut self.kernel,
                &mut self.conntrack.sweeper,
                &self.names,
                now,
            );
            timer.lap("pods");
            if !is_leaving && !is_moving && !self.state.is_dirty() {
                self.is_unfinished = false;
                break;
            }
        }
        self.pods.answer_checks(&self.state, &self.kernel);
        self.answer(queries, now);
        timer.lap("queries");
        self.end_tick(now);
        timer.lap("state");
        self.metrics.ticks.observe(timer.finish().as_secs_f64());
        self.cluster.exit_reason().map_or(ControlFlow::Continue(()), ControlFlow::Break)
    }

    /// Returns true while the flow cache is being loaded. A previous agent's cache, which this agent cannot invalidate,
    /// may still forward packets. So pod requests, confirmations and reports on the kernel wait, while probes, DNS
    /// queries and proxies get their answers.
    fn is_loading_cache(&self) -> bool {
        self.kernel.loading_deadline().is_some()
    }

    /// Passes each event to its component. Returns the queries, which are answered at the end of the loop's iteration.
    fn take_events(&mut self, now: Instant) -> Vec<Query> {
        let mut queries = Vec::new();
        for event in self.events.drain() {
            match event {
                Event::Cluster(event) => {
                    self.cluster.handle(event, &mut self.state, now);
                    if self.cluster.take_replaced() {
                        let pods =
                            Vec::from_iter(self.state.world().workloads.in_service().map(|it| &it.pod));
                        let pods = pod_names(pods.into_iter());
                        error!(
                            "another node has taken over this node's addresses; disconnecting these pods: {pods}"
                        );
                        self.pods.detach_all(&mut self.state, &mut self.kernel);
                    }
                }
                Event::Pod(PodRequest::Add { reply, .. }) if self.cluster.is_leaving() => {
                    reply.send(Err(failure(FailureCode::Stopping, "this node is leaving the cluster")));
                }
                Event::Pod(PodRequest::Add { reply, .. }) if self.cluster.is_catching_up() => {
                    reply.send(Err(failure(
                        FailureCode::TryAgain,
                        "the agent is still reading the cluster's policies",
                    )));
                }
                Event::Pod(request) => self.pods.submit(request, &mut self.state, &mut self.kernel, now),
                Event::Leave(request) => {
                    if self.cluster.begin_leave(request, &self.state, now) {
                        self.pods.detach_all(&mut self.state, &mut self.kernel);
                    }
                }
                Event::Routes(event) => self.routing.handle(event),
                Event::Tunnel(event) => self.tunnel.handle(event, &mut self.state),
                Event::Names(report) => self.names.note(report, &mut self.state),
                Event::Query(query) => queries.push(query),
            }
        }
        queries
    }

    /// Rereads the state for which there are no change notifications, if a query or the health assessment needs it.
    fn refresh(&mut self, queries: &[Query], now: Instant) {
        let own = if self.is_health_due(now) { Needs::HEALTH } else { Needs::NOTHING };
        let mut needs = queries.iter().fold(own, |needs, query| needs.and(query.needs));
        // Only interactive commands need the connections to pods whose proxies have sent no authorization request.
        let is_interactive = needs.foreign_rules == Freshness::Now;
        needs.connections |= is_interactive && self.proxies.has_silent(&self.state, now);
        self.kernel.refresh(needs, &self.state, now);
        self.conntrack.refresh(needs, self.kernel.kernel_ref());
        self.services.refresh(needs, self.state.world(), &self.kernel);
        self.lookups.refresh(needs);
        if needs.probes {
            self.prober.verify_soon(now);
        }
        if needs.kernel {
            self.state.check_journal();
        }
        if needs.denials {
            let denied = self.denials.refresh(self.kernel.kernel_ref(), self.state.world(), now);
            self.flows.record_denials(self.state.world(), &denied);
            self.lookups.note_denials(&denied);
        }
        if needs.memory {
            self.state.trim_heap_after_tick();
        }
    }

    /// Recomputes the outdated parts of the desired state, and passes them to the components. No other code does this.
    fn decide(&mut self, now: Instant) {
        self.wireguard.prepare(&mut self.state, &mut self.kernel, now);
        let mut dirty = self.state.take_dirty();
        self.services.prepare(&mut dirty, &mut self.state, &mut self.kernel, now);
        self.lookups.prepare(&dirty, self.state.world(), now);
        for scope in dirty {
            let mut decision = self.state.decide(&scope);
            self.pods.adapt(&scope, &mut decision, &mut self.state, &mut self.kernel);
            self.kernel.set_desired(&scope, &decision);
            if matches!(scope, Scope::Peer(_)) {
                self.prober.set_targets(&scope, &decision, self.state.world(), now);
            }
            self.cluster.set_desired(&scope, &mut decision, &mut self.state);
            self.routing.note(&scope);
            self.gateways.note(&scope);
            self.tunnel.note(&scope);
            self.wireguard.note(&scope);
            if scope == Scope::Node {
                self.kernel.find_router_links(&mut self.state, now);
            }
        }
        let is_leaving = self.cluster.is_leaving();
        self.routing.set_desired(self.state.world(), is_leaving, &mut self.kernel, now);
        self.tunnel.set_desired(self.state.world(), &mut self.kernel, now);
        self.prober.refresh_targets(self.state.world(), now);
        // Invalidate cached authorizations before the kernel changes and new policies are reported as enforced.
        let touched = self.state.take_invalidation();
        self.proxies.invalidate_answers(&touched);
    }

    fn answer(&mut self, mut queries: Vec<Query>, now: Instant) {
        let is_loading = self.is_loading_cache();
        if is_loading {
            self.held_queries.extend(queries.extract_if(.., |query| query.needs != Needs::NOTHING));
        } else {
            queries.append(&mut self.held_queries);
        }
        let view = View {
            state: &self.state,
            kernel: self.kernel.view(),
            conntrack: &self.conntrack,
            routing: &self.routing,
            services: &self.services,
            gateways: &self.gateways,
            pods: &self.pods,
            proxies: &self.proxies,
            names: &self.names,
            cluster: &self.cluster,
            prober: &self.prober,
            tunnel: &self.tunnel,
            wireguard: &self.wireguard,
            denials: &self.denials,
            flows: &self.flows,
            lookups: &self.lookups,
            installation: &self.installation,
            now,
        };
        queries.into_iter().for_each(|query| query.run(&view));
        let summary = self.is_health_due(now).then(|| ClusterHealth::summary(&view));
        if self.cluster.has_barriers() && !is_loading {
            let reasons = view.unconfirmed();
            self.cluster.answer_barriers(reasons, now);
        }
        let peers = || self.state.world().peers.iter().count();
        if let Some(changed) = summary.and_then(|summary| self.health.offer(summary, peers(), now)) {
            self.cluster.set_health(changed);
            self.cluster.reconcile();
        }
    }

    /// Schedules the remaining work, and returns memory that only this event loop iteration needed to the system.
    fn end_tick(&mut self, now: Instant) {
        self.state.end_tick(now);
        self.kernel.end_tick(now);
        self.pods.end_tick(now);
        if !self.is_loading_cache() && self.state.take_trim_heap() {
            trim_heap();
        }
    }
}

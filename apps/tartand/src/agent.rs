//! The agent: components that own their state, and the one event loop that joins them.
//!
//! Each tick takes in what has happened, and then decides, reconciles and moves pods on until nothing moves any more.
//! Nothing else decides, and nothing else changes the node's kernel.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use nix::sys::signal::Signal;
use nix::sys::signalfd::SignalFd;
use tartan_api::rpc::FailureCode;
use tartan_decide::{Scope, Update};
use tartan_kernel::trim_heap;
use tracing::info;

use crate::authorizer::Authorizer;
use crate::cluster::{ClusterBackend, ClusterSync, Exit};
use crate::conntrack::Conntrack;
use crate::denials::DenialLog;
use crate::event::{Event, Events};
use crate::flows::FlowLog;
use crate::health::{HealthPublisher, Prober};
use crate::installation::Installation;
use crate::kernel::{Freshness, KernelSync, Needs, NodeKernel, UplinkConfig};
use crate::metrics::Metrics;
use crate::name_status::{NameClients, NameStatus};
use crate::node::Identity;
use crate::pods::{PodRequest, Pods};
use crate::poll::PollSet;
use crate::proxies::Proxies;
use crate::query::{ClusterHealth, Query, View};
use crate::reply::failure;
use crate::routing::{RouteSink, Routing};
use crate::service::Watchdog;
use crate::state::{Journal, NodeState};
use crate::tick_timer::TickTimer;
use crate::tunnel::{Tunnel, TunnelBackend};

/// The most rounds of one tick. An ADD needs five; what is unfinished then asks for the next tick at once.
const MAX_ROUNDS: usize = 16;

/// What an agent is built from.
pub struct Parts<K> {
    /// Who this node is.
    pub identity: Identity,
    /// Which link leads to the other nodes.
    pub uplink: UplinkConfig,
    /// The node's labels.
    pub labels: BTreeMap<String, String>,
    /// Whether the paths to other nodes are probed.
    pub probes: bool,
    /// Whether questions for containers' names are answered.
    pub serves_names: bool,
    /// What the agent checks of its installation.
    pub installation: Installation,
    /// What must outlive the agent.
    pub journal: Journal,
    /// The file that records how far conntrack has been swept. It must not survive a reboot.
    pub swept_file: Option<PathBuf>,
    /// The node's kernel.
    pub kernel: K,
    /// The cluster's shared state.
    pub cluster: Arc<dyn ClusterBackend>,
    /// What other threads have for the agent.
    pub events: Events,
    /// Where routing protocols report.
    pub routes: RouteSink,
    /// What carries packets to other nodes where the kernel cannot, and agrees on keys with them.
    pub tunnel: Arc<dyn TunnelBackend>,
    /// What answers pods' proxies.
    pub authorizer: Arc<dyn Authorizer>,
    /// What is counted.
    pub metrics: Arc<Metrics>,
}

/// How the event loop ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The process ends.
    Stop,
    /// The agent starts again, with the configuration as it is then.
    Restart,
}

/// The agent of a node.
pub struct Agent<K> {
    state: NodeState,
    kernel: KernelSync<K>,
    conntrack: Conntrack,
    routing: Routing,
    pods: Pods,
    proxies: Proxies,
    names: NameStatus,
    cluster: ClusterSync,
    prober: Prober,
    health: HealthPublisher,
    tunnel: Tunnel,
    denials: DenialLog,
    flows: FlowLog,
    installation: Installation,
    events: Events,
    metrics: Arc<Metrics>,
    /// The last tick ended with work left.
    is_unfinished: bool,
}

impl<K: NodeKernel> Agent<K> {
    /// Builds the agent with what its journal remembers. The kernel is not changed yet.
    ///
    /// # Errors
    /// When the journal or the node's own namespace cannot be read.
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
        let mut prober = Prober::new(parts.probes, now);
        prober.restore(&mut state);
        let names = NameStatus::default();
        names.update_clients(state.world());
        Ok(Agent {
            state,
            kernel,
            conntrack: Conntrack::new(parts.swept_file, now)?,
            routing: Routing::new(parts.routes),
            pods,
            proxies: Proxies::new(parts.authorizer),
            names,
            cluster: ClusterSync::new(parts.cluster, parts.installation.clone()),
            prober,
            health: HealthPublisher::new(now),
            tunnel: Tunnel::new(parts.tunnel, now),
            denials,
            flows: FlowLog::new(),
            installation: parts.installation,
            events: parts.events,
            metrics: parts.metrics,
            is_unfinished: false,
        })
    }

    /// Returns the clients of the DNS server, which the agent keeps up to date.
    pub fn name_clients(&self) -> NameClients {
        self.names.clients()
    }

    /// Runs until a signal ends the agent, or it has to end by itself. SIGHUP restarts it if `may_restart` agrees.
    ///
    /// # Errors
    /// When the node lost its name, or descriptors cannot be polled.
    pub fn run(&mut self, signals: &SignalFd, may_restart: impl Fn() -> bool) -> anyhow::Result<End> {
        let mut watchdog = Watchdog::find(Instant::now());
        loop {
            let is_tick_due = self.sleep(signals, watchdog.as_ref())?;
            let signal =
                signals.read_signal()?.map(|signal| Signal::try_from(signal.ssi_signo.cast_signed()));
            match signal {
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
            for rtt in self.prober.poll(&mut self.state, &mut self.kernel, now) {
                self.metrics.probe_rtt.observe(rtt.as_secs_f64());
            }
            let denied = self.denials.poll(self.state.world(), now);
            self.flows.poll(self.state.world(), now);
            self.flows.record_denials(self.state.world(), &denied);
            if !is_tick_due && !self.state.is_dirty() {
                continue;
            }
            match self.tick(now) {
                ControlFlow::Continue(()) => {}
                ControlFlow::Break(Exit::Left) => {
                    info!("this node has left the cluster; it rejoins if the agent is started again");
                    return Ok(End::Stop);
                }
                ControlFlow::Break(Exit::Moved) => {
                    info!("restarting to join another mesh; the kernel's network state is kept");
                    return Ok(End::Restart);
                }
                ControlFlow::Break(Exit::NameLost(reason)) => {
                    anyhow::bail!("this node's name was taken: {reason}; the kernel's network state is kept");
                }
            }
            // The same proof of life as for /healthz, which is answered within a tick.
            if let Some(watchdog) = &mut watchdog {
                watchdog.report(now);
            }
        }
    }

    /// Sleeps until something comes in or is due; returns whether that calls for a tick.
    fn sleep(&self, signals: &SignalFd, watchdog: Option<&Watchdog>) -> anyhow::Result<bool> {
        let mut polls = PollSet::default();
        polls.tick_on(signals.as_fd());
        polls.tick_on(self.events.as_fd());
        polls.tick_at(self.deadline(Instant::now()));
        polls.tick_at(watchdog.map(Watchdog::due));
        self.kernel.register(&mut polls);
        self.conntrack.register(&mut polls);
        self.prober.register(&mut polls);
        self.denials.register(&mut polls);
        self.flows.register(&mut polls);
        polls.wait()
    }

    /// When the agent has to tick although nothing comes in.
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
            self.health_deadline(),
        ];
        components.into_iter().flatten().chain(at_once).min()
    }

    /// Returns when this node's health is to be assessed. Before the initial sync there is no cluster to report it to.
    fn health_deadline(&self) -> Option<Instant> {
        self.state.world().local.in_sync().then(|| self.health.deadline())
    }

    fn is_health_due(&self, now: Instant) -> bool {
        self.health_deadline().is_some_and(|at| at <= now)
    }

    /// Takes in everything that has happened, and does what follows from it.
    pub fn tick(&mut self, now: Instant) -> ControlFlow<Exit> {
        let mut timer = TickTimer::start();
        self.state.end_rests(now);
        let queries = self.take_events(now);
        self.cluster.review_held(&mut self.state, now);
        timer.lap("events");
        self.kernel.poll_events(&mut self.state, now);
        self.refresh(&queries, now);
        timer.lap("kernel");
        self.is_unfinished = true;
        for _ in 0..MAX_ROUNDS {
            self.proxies.serve(&mut self.state, &self.kernel, now);
            timer.lap("pods");
            self.decide(now);
            timer.lap("decisions");
            self.kernel.reconcile(&mut self.state, now);
            timer.lap("kernel");
            self.tunnel.settle(&mut self.state, &mut self.kernel, now);
            timer.lap("tunnel");
            if self.kernel.settle_fast_path(self.state.world(), !self.prober.needs_checksums(), now) {
                timer.skip();
            }
            self.conntrack.settle(&mut self.state, self.kernel.kernel(), now);
            self.flows.settle(self.kernel.kernel(), self.state.world(), now);
            timer.lap("kernel");
            self.cluster.reconcile();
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

    /// Hands each event to its component; returns the queries, which are answered at the end.
    fn take_events(&mut self, now: Instant) -> Vec<Query> {
        let mut queries = Vec::new();
        for event in self.events.drain() {
            match event {
                Event::Cluster(event) => self.cluster.handle(event, &mut self.state, now),
                Event::Pod(PodRequest::Add { reply, .. }) if self.cluster.is_leaving() => {
                    reply.send(Err(failure(FailureCode::Stopping, "this node is leaving the cluster")));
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

    /// Reads again what nothing reports and somebody wants to know.
    fn refresh(&mut self, queries: &[Query], now: Instant) {
        let own = if self.is_health_due(now) { Needs::HEALTH } else { Needs::NOTHING };
        let mut needs = queries.iter().fold(own, |needs, query| needs.and(query.needs));
        // Only a person who looks at the node wants to know whom a silent proxy lets in.
        let is_person = needs.foreign_rules == Freshness::Now;
        needs.connections |= is_person && self.proxies.has_silent(&self.state, now);
        self.kernel.refresh(needs, &self.state, now);
        self.conntrack.refresh(needs, self.kernel.kernel_ref());
        if needs.probes {
            self.prober.verify_soon(now);
        }
        if needs.kernel {
            self.state.check_journal();
        }
        if needs.denials {
            let denied = self.denials.refresh(self.kernel.kernel_ref(), self.state.world(), now);
            self.flows.record_denials(self.state.world(), &denied);
        }
        if needs.memory {
            self.state.trim_heap_after_tick();
        }
    }

    /// Decides what has to be decided anew, and hands it to the components: the only place where that happens.
    fn decide(&mut self, now: Instant) {
        for scope in self.state.take_dirty() {
            let mut decision = self.state.decide(&scope);
            self.pods.adapt(&scope, &mut decision, &mut self.state, &mut self.kernel);
            self.kernel.set_desired(&scope, &decision);
            if matches!(scope, Scope::Peer(_)) {
                self.prober.set_targets(&scope, &decision, self.state.world(), now);
            }
            self.cluster.set_desired(&scope, &mut decision, &mut self.state);
            self.routing.note(&scope);
            self.tunnel.note(&scope);
            if scope == Scope::Node {
                self.kernel.find_router_links(&mut self.state, now);
            }
        }
        let is_leaving = self.cluster.is_leaving();
        self.routing.set_desired(self.state.world(), is_leaving, &mut self.kernel, now);
        self.tunnel.set_desired(self.state.world(), &mut self.kernel, now);
        self.prober.update_sizes(self.state.world(), now);
        // Before the kernel changes, and before anybody is told that policies are in force.
        let touched = self.state.take_touched();
        self.proxies.forget_answers(&touched);
    }

    fn answer(&mut self, queries: Vec<Query>, now: Instant) {
        let view = View {
            state: &self.state,
            kernel: self.kernel.view(),
            conntrack: &self.conntrack,
            routing: &self.routing,
            pods: &self.pods,
            proxies: &self.proxies,
            names: &self.names,
            cluster: &self.cluster,
            prober: &self.prober,
            tunnel: &self.tunnel,
            denials: &self.denials,
            flows: &self.flows,
            installation: &self.installation,
            now,
        };
        queries.into_iter().for_each(|query| query.run(&view));
        let summary = self.is_health_due(now).then(|| ClusterHealth::summary(&view));
        if self.cluster.has_barriers() {
            let reasons = view.unconfirmed();
            self.cluster.answer_barriers(reasons, now);
        }
        let peers = || self.state.world().peers.iter().count();
        if let Some(changed) = summary.and_then(|summary| self.health.offer(summary, peers(), now)) {
            self.cluster.set_health(changed);
            self.cluster.reconcile();
        }
    }

    /// Schedules what is left, and gives memory back that only this tick needed.
    fn end_tick(&mut self, now: Instant) {
        self.state.end_tick(now);
        self.kernel.end_tick(now);
        self.pods.end_tick(now);
        if self.state.take_trim_heap() {
            trim_heap();
        }
    }
}

//! The work for egress gateways that is not a matter of desired kernel objects: the election of the active nodes, and
//! outdated conntrack entries.

mod election;
mod sweep;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use tartan_dataplane::egress;
use tartan_decide::query::{GatewayElection, GatewayFitness};
use tartan_decide::{GatewayUpdate, Scope, Translation, Update, World, query};
use tartan_kernel::Kernel;
use tartan_model::{Code, Name, NodeId};
use tartan_threads::{Signal, Worker};
use tracing::{info, warn};

use crate::kernel::{KernelSync, NodeKernel};
use crate::monitor::{Conditions, Context, Monitored, Report};
use crate::poll::PollSet;
use crate::routing::Routing;
use crate::state::NodeState;
use sweep::Sweeper;

/// How long a gateway must lack an active node before that is reported. An election takes less time.
const VACANCY_DELAY: Duration = Duration::from_secs(3);
const TRANSLATIONS_FILE: &str = "gateway-pods.json";
const SESSION_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct Gateways {
    /// The thread, which runs only while there is an EgressGateway.
    thread: Option<Worker<GatewayElection, election::Results>>,
    failure: Option<String>,
    /// The thread raises this when its results change.
    signal: Signal,
    /// True if decisions have changed since [`Gateways::settle`] last ran.
    is_stale: bool,
    fitness: GatewayFitness,
    /// The time at which the BGP sessions are next read. `None` if no gateway needs them.
    sessions_at: Option<Instant>,
    /// The file that keeps the active nodes for the next agent. It must not survive a reboot.
    file: Option<PathBuf>,
    /// The translations of local pods, as they were last saved beside that file.
    saved: Vec<(IpAddr, Translation)>,
    vacant_since: BTreeMap<Name, Instant>,
    sweeper: Sweeper,
}

impl Gateways {
    pub(crate) fn new(now: Instant) -> anyhow::Result<Gateways> {
        Ok(Gateways {
            thread: None,
            failure: None,
            sweeper: Sweeper::new(now)?,
            signal: Signal::new().context("cannot create an eventfd")?,
            is_stale: true,
            fitness: GatewayFitness::default(),
            sessions_at: None,
            file: None,
            saved: Vec::new(),
            vacant_since: BTreeMap::new(),
        })
    }

    /// Continues with the previous agent's active nodes, so that a restart interrupts no traffic.
    pub(crate) fn restore(&mut self, file: PathBuf, kernel: &mut Kernel, state: &mut NodeState) {
        if tartan_kernel::has_egress_table(kernel) {
            let saved = std::fs::read(&file).unwrap_or_default();
            state.apply(Update::Gateways(GatewayUpdate::Elected(
                serde_json::from_slice(&saved).unwrap_or_default(),
            )));
            state.apply(Update::Gateways(GatewayUpdate::Loaded(true)));
            let saved = std::fs::read(file.with_file_name(TRANSLATIONS_FILE)).unwrap_or_default();
            self.saved = serde_json::from_slice(&saved).unwrap_or_default();
            state.apply(Update::Gateways(GatewayUpdate::Restored(self.saved.clone())));
        }
        self.file = Some(file);
    }

    pub(crate) fn register<'a>(&'a self, polls: &mut PollSet<'a>) {
        polls.tick_on(self.signal.as_fd());
        self.sweeper.register(polls);
        polls.tick_at(self.sessions_at);
    }

    pub(crate) fn note(&mut self, scope: &Scope) {
        self.is_stale |= matches!(
            scope,
            Scope::Gateways
                | Scope::GatewayClients(_)
                | Scope::Node
                | Scope::Network(_)
                | Scope::Peer(_)
                | Scope::Endpoint(_)
        );
    }

    /// Does what must follow the kernel's changes. Returns true if the source address of a connection may have changed.
    pub(crate) fn settle(
        &mut self,
        state: &mut NodeState,
        sync: &mut KernelSync<impl NodeKernel>,
        routing: &Routing,
        is_connected: bool,
        now: Instant,
    ) -> bool {
        // The signal only wakes the event loop. The thread keeps its results.
        self.signal.take();
        if !state.world().local.in_sync() || sync.kernel().real().is_none() {
            return false;
        }
        let is_active = state.world().gateways.is_active() && !sync.is_cleared();
        let was_loaded = state.world().gateways.is_loaded();
        let is_loaded = is_active && (was_loaded || sync.view().has_table(egress::TABLE));
        if is_loaded != was_loaded {
            state.apply(Update::Gateways(GatewayUpdate::Loaded(is_loaded)));
        }
        let world = state.world();
        self.update_fitness(world, routing, is_connected, now);
        let is_stale = mem::take(&mut self.is_stale);
        let mut has_changed = false;
        let mut swept = 0;
        if let Some(kernel) = sync.kernel().real() {
            has_changed = is_stale && self.sweeper.note(world);
            swept = self.sweeper.take_swept(kernel);
            if swept == 0 {
                self.sweeper.settle(kernel, world, now);
            }
        }
        if is_stale {
            self.save_translations(world);
        }
        if !is_active {
            self.thread = None;
            self.failure = None;
            self.vacant_since.clear();
        } else if is_stale {
            self.pass_inputs(world);
            let vacant = query::vacant_gateways(world).into_keys();
            self.vacant_since =
                vacant.map(|name| (name.clone(), *self.vacant_since.get(&name).unwrap_or(&now))).collect();
        }
        let elected = self.thread.as_ref().map(|thread| thread.results().elected).unwrap_or_default();
        if elected != *world.gateways.elected() {
            self.record(world, &elected);
            state.apply(Update::Gateways(GatewayUpdate::Elected(elected)));
            self.is_stale = true;
            has_changed = true;
        }
        if swept > 0 {
            state.apply(Update::Gateways(GatewayUpdate::Swept(swept)));
            self.is_stale = true;
        }
        has_changed
    }

    fn update_fitness(&mut self, world: &World, routing: &Routing, is_current: bool, now: Instant) {
        self.is_stale |= mem::replace(&mut self.fitness.is_current, is_current) != is_current;
        if !query::needs_bgp_for_gateways(world) {
            self.sessions_at = None;
        } else if self.sessions_at.is_none_or(|at| now >= at) {
            self.sessions_at = Some(now + SESSION_INTERVAL);
            let mut sessions = BTreeSet::new();
            for peer in routing.sessions() {
                sessions.extend(peer.families.iter().map(|family| (peer.address, *family)));
            }
            self.is_stale |= sessions != self.fitness.sessions;
            self.fitness.sessions = sessions;
        }
    }

    fn pass_inputs(&mut self, world: &World) {
        let inputs = query::gateway_election(world, &self.fitness);
        if let Some(thread) = &self.thread {
            return thread.send(inputs);
        }
        let started = election::start(inputs, world.gateways.elected(), self.signal.clone());
        self.failure = started.as_ref().err().map(|error| format!("cannot elect egress gateways: {error:#}"));
        self.thread = started.ok();
    }

    /// Tells the next agent which connections to cut if a pod is no longer selected by then.
    fn save_translations(&mut self, world: &World) {
        let current = world.gateways.translations().iter().map(|(pod, it)| (*pod, it.clone()));
        let all: Vec<(IpAddr, Translation)> =
            world.gateways.former().iter().cloned().chain(current).collect();
        let Some(file) = self.file.as_ref().filter(|_| all != self.saved) else { return };
        let text = serde_json::json!(all).to_string();
        if let Err(error) =
            tartan_files::replace(&file.with_file_name(TRANSLATIONS_FILE), text.as_bytes(), 0o644)
        {
            warn!("cannot save the pods of the egress gateways: {error}");
        }
        self.saved = all;
    }

    fn record(&self, world: &World, elected: &BTreeMap<Name, NodeId>) {
        for (name, node) in elected {
            if world.gateways.elected().get(name) != Some(node) {
                info!("the active node of EgressGateway {name} is {}", world.peers.name_of(node));
            }
        }
        if let Some(file) = &self.file
            && let Err(error) =
                tartan_files::replace(file, serde_json::json!(elected).to_string().as_bytes(), 0o644)
        {
            warn!("cannot save the active nodes of the egress gateways: {error}");
        }
    }
}

impl Monitored for Gateways {
    fn conditions(&self, context: &Context<'_>, out: &mut Conditions) {
        out.add_each(Code::EgressGatewayUnavailable, self.failure.clone());
        for (name, condition) in query::vacant_gateways(context.world) {
            if self.vacant_since.get(&name).is_some_and(|since| context.now >= *since + VACANCY_DELAY) {
                out.push(Report::of(&condition));
            }
        }
        for (name, nodes) in self.thread.iter().flat_map(|thread| thread.results().conflicts) {
            out.push(Report::of(&query::split_gateway(context.world, name, &nodes)));
        }
        for condition in query::gateways_with_service_addresses(context.world) {
            out.push(Report::of(&condition));
        }
        self.sweeper.conditions(out);
    }
}

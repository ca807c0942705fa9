//! What the agent counts and measures. Users rely on the names: `docs/reference/metrics.md` lists them, and a test compares.

mod authorizer;
mod bgp;
mod conntrack;
mod fast_path;
mod flow_log;
mod mesh;
mod sleeve;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::{Family, MetricConstructor};
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Registry, Unit};
use tartan_api::VERSION;
use tartan_dataplane::TABLES;
use tartan_dataplane::policy::Direction;

pub(crate) use authorizer::AuthorizerMetrics;
pub(crate) use bgp::{BgpMetrics, StateLabels};
pub(crate) use conntrack::ConntrackMetrics;
pub(crate) use fast_path::FastPathMetrics;
pub(crate) use flow_log::FlowLogMetrics;
pub(crate) use mesh::{MemberLabels, MeshMetrics, TrafficLabels};
pub(crate) use sleeve::{CipherLabels, DropLabels, OutcomeLabels, SleeveMetrics};

/// Seconds: from a tenth of a millisecond to some seconds.
const TIMES: [f64; 14] =
    [0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0];

type Float = Gauge<f64, AtomicU64>;
type Seconds = Counter<f64, AtomicU64>;

/// Peers by what probes tell and how they are reached.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct PeerLabels {
    pub(crate) state: &'static str,
    pub(crate) path: String,
}

/// A family of addresses.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct FamilyLabels {
    pub(crate) family: &'static str,
}

/// A family of a network.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct BlockLabels {
    pub(crate) network: String,
    pub(crate) family: &'static str,
}

/// A pool of a network.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct PoolLabels {
    pub(crate) network: String,
    pub(crate) family: &'static str,
    pub(crate) pool: String,
}

/// A request of a container runtime, and how it ended.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct CniLabels {
    pub(crate) verb: &'static str,
    pub(crate) outcome: &'static str,
}

/// A kind of kernel objects.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct TableLabels {
    pub(crate) table: &'static str,
}

/// An operation on the store, and how it ended.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct StoreLabels {
    pub(crate) operation: &'static str,
    pub(crate) outcome: &'static str,
}

/// A store.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct KindLabels {
    pub(crate) kind: &'static str,
}

/// Why packets were refused.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct ReasonLabels {
    pub(crate) reason: String,
}

/// In which direction policies refused packets.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct DirectionLabels {
    pub(crate) direction: &'static str,
}

#[derive(Clone)]
pub(crate) struct Times;

impl MetricConstructor<Histogram> for Times {
    fn new_metric(&self) -> Histogram {
        Histogram::new(TIMES)
    }
}

/// All of them; each may be used from any thread.
pub struct Metrics {
    pub(crate) healthy: Gauge,
    pub(crate) ready: Gauge,
    pub(crate) peers: Family<PeerLabels, Gauge>,
    pub(crate) probe_rtt: Histogram,
    pub(crate) probes: Family<FamilyLabels, Counter>,
    pub(crate) probes_lost: Family<FamilyLabels, Counter>,
    pub(crate) endpoints: Gauge,
    pub(crate) blocks: Family<BlockLabels, Gauge>,
    pub(crate) addresses_used: Family<BlockLabels, Gauge>,
    pub(crate) addresses_capacity: Family<BlockLabels, Float>,
    pub(crate) pool_blocks_free: Family<PoolLabels, Float>,
    pub(crate) pool_blocks_capacity: Family<PoolLabels, Float>,
    pub(crate) cni: Family<CniLabels, Histogram, Times>,
    pub(crate) repairs: Family<TableLabels, Counter>,
    pub(crate) kernel_errors: Counter,
    pub(crate) notices: Counter,
    pub(crate) notices_lost: Counter,
    pub(crate) ticks: Histogram,
    pub(crate) store_connected: Family<KindLabels, Gauge>,
    pub(crate) store_operations: Family<StoreLabels, Counter>,
    pub(crate) store_revision: Gauge,
    pub(crate) denied: Family<ReasonLabels, Counter>,
    pub(crate) policy_denied: Family<DirectionLabels, Counter>,
    pub(crate) policy_log_lost: Counter,
    pub(crate) policy_staged: Gauge,
    pub(crate) authorizer: AuthorizerMetrics,
    pub(crate) bgp: BgpMetrics,
    pub(crate) sleeve: SleeveMetrics,
    pub(crate) fast_path: FastPathMetrics,
    pub(crate) flow_log: FlowLogMetrics,
    pub(crate) conntrack: ConntrackMetrics,
    pub(crate) mesh: MeshMetrics,
    pub(crate) resident: Gauge,
    pub(crate) cpu: Seconds,
    pub(crate) descriptors: Gauge,
    pub(crate) start_time: Float,
    /// Held while they are brought up to date, and while they are written as text.
    whole: Mutex<()>,
    registry: Registry,
}

impl Default for Metrics {
    fn default() -> Self {
        Metrics::new()
    }
}

impl Metrics {
    /// Nothing is counted yet.
    pub fn new() -> Metrics {
        let mut metrics = Metrics {
            healthy: Gauge::default(),
            ready: Gauge::default(),
            peers: Family::default(),
            probe_rtt: Histogram::new(TIMES),
            probes: Family::default(),
            probes_lost: Family::default(),
            endpoints: Gauge::default(),
            blocks: Family::default(),
            addresses_used: Family::default(),
            addresses_capacity: Family::default(),
            pool_blocks_free: Family::default(),
            pool_blocks_capacity: Family::default(),
            cni: Family::new_with_constructor(Times),
            repairs: Family::default(),
            kernel_errors: Counter::default(),
            notices: Counter::default(),
            notices_lost: Counter::default(),
            ticks: Histogram::new(TIMES),
            store_connected: Family::default(),
            store_operations: Family::default(),
            store_revision: Gauge::default(),
            denied: Family::default(),
            policy_denied: Family::default(),
            policy_log_lost: Counter::default(),
            policy_staged: Gauge::default(),
            authorizer: AuthorizerMetrics::default(),
            bgp: BgpMetrics::default(),
            sleeve: SleeveMetrics::default(),
            fast_path: FastPathMetrics::default(),
            flow_log: FlowLogMetrics::default(),
            conntrack: ConntrackMetrics::default(),
            mesh: MeshMetrics::default(),
            resident: Gauge::default(),
            cpu: Seconds::default(),
            descriptors: Gauge::default(),
            start_time: Float::default(),
            whole: Mutex::default(),
            registry: Registry::default(),
        };
        metrics.register();
        metrics.begin();
        metrics
    }

    /// What may happen is 0 before it does, so that its first time is seen as a growth.
    fn begin(&self) {
        for (verb, outcome) in ["add", "del"].into_iter().flat_map(|verb| ["ok", "error"].map(|o| (verb, o)))
        {
            drop(self.cni.get_or_create(&CniLabels { verb, outcome }));
        }
        for table in TABLES {
            drop(self.repairs.get_or_create(&TableLabels { table }));
        }
        for reason in tartan_dataplane::Reason::ALL {
            drop(self.denied.get_or_create(&ReasonLabels { reason: reason.to_string() }));
        }
        for direction in [Some(Direction::Ingress), Some(Direction::Egress), None].map(direction_word) {
            drop(self.policy_denied.get_or_create(&DirectionLabels { direction }));
        }
    }

    fn register(&mut self) {
        let of = self.registry.sub_registry_with_prefix("tartan");
        of.register("build", "The agent's version", Info::new([("version", VERSION)]));
        of.register("healthy", "1 if tartan status reports this node as healthy", self.healthy.clone());
        of.register("ready", "1 if /readyz answers 200", self.ready.clone());
        of.register("peers", "Other nodes by probe result and path in use", self.peers.clone());
        let (rtt, seconds) = (self.probe_rtt.clone(), || Unit::Seconds);
        of.register_with_unit("probe_rtt", "Round-trip time of probes to peers", seconds(), rtt);
        of.register("probes", "Probes sent", self.probes.clone());
        of.register("probes_lost", "Probes without an answer within half a second", self.probes_lost.clone());
        of.register("endpoints", "Pod interfaces on this node", self.endpoints.clone());
        of.register("blocks", "Address blocks that this node holds", self.blocks.clone());
        of.register(
            "addresses_used",
            "Pod addresses in use in this node's blocks",
            self.addresses_used.clone(),
        );
        let capacity = self.addresses_capacity.clone();
        of.register("addresses_capacity", "Total pod addresses in this node's blocks", capacity);
        let free = self.pool_blocks_free.clone();
        of.register("pool_blocks_free", "Unclaimed address blocks in a pool", free);
        let capacity = self.pool_blocks_capacity.clone();
        of.register("pool_blocks_capacity", "Total address blocks in a pool", capacity);
        let cni = self.cni.clone();
        of.register_with_unit("cni_request_duration", "Requests from container runtimes", seconds(), cni);
        of.register(
            "repairs",
            "Kernel objects restored after another program changed them",
            self.repairs.clone(),
        );
        of.register(
            "kernel_errors",
            "Kernel requests that were rejected or failed",
            self.kernel_errors.clone(),
        );
        of.register("kernel_notices", "Changes that the kernel reported", self.notices.clone());
        let lost = self.notices_lost.clone();
        of.register("kernel_notices_lost", "Netlink notification overflows", lost);
        let ticks = || self.ticks.clone();
        of.register_with_unit(
            "event_loop_tick_duration",
            "Duration of iterations of the agent's event loop",
            seconds(),
            ticks(),
        );
        let help = "The same as event_loop_tick_duration, under its former name";
        of.register_with_unit("ring_turn_duration", help, seconds(), ticks());
        of.register("store_connected", "1 if the store is reachable", self.store_connected.clone());
        of.register("store_operations", "Operations on the store", self.store_operations.clone());
        of.register(
            "store_revision",
            "Last store revision that the agent has seen",
            self.store_revision.clone(),
        );
        of.register("denied_packets", "Packets dropped by the anti-spoofing guards", self.denied.clone());
        of.register("policy_denied_packets", "Packets denied by policies", self.policy_denied.clone());
        let lost = self.policy_log_lost.clone();
        of.register("policy_log_lost", "Overflows of the policy packet log", lost);
        let help = "Established connections that staged policies would cut, counted once a minute";
        of.register("policy_staged_denied_connections", help, self.policy_staged.clone());
        self.authorizer.register(of.sub_registry_with_prefix("authorizer"));
        self.bgp.register(of.sub_registry_with_prefix("bgp"));
        self.sleeve.register(of.sub_registry_with_prefix("sleeve"));
        self.fast_path.register(of.sub_registry_with_prefix("fast_path"));
        self.flow_log.register(of.sub_registry_with_prefix("flow_log"));
        self.conntrack.register(of.sub_registry_with_prefix("conntrack"));
        self.mesh.register(of);
        let of = self.registry.sub_registry_with_prefix("process");
        of.register_with_unit("resident_memory", "Resident memory", Unit::Bytes, self.resident.clone());
        of.register_with_unit("cpu", "Total CPU time", seconds(), self.cpu.clone());
        of.register("open_fds", "Open file descriptors", self.descriptors.clone());
        let start = self.start_time.clone();
        of.register_with_unit("start_time", "Process start time since the Unix epoch", seconds(), start);
    }

    /// Measures how long a request of a container runtime takes.
    pub(crate) fn measure<T, E>(
        &self,
        verb: &'static str,
        serve: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, E> {
        let start = Instant::now();
        let answer = serve();
        let outcome = if answer.is_ok() { "ok" } else { "error" };
        let took = start.elapsed().as_secs_f64();
        self.cni.get_or_create(&CniLabels { verb, outcome }).observe(took);
        answer
    }

    /// Keeps others from reading what is half brought up to date.
    pub(crate) fn hold(&self) -> MutexGuard<'_, ()> {
        self.whole.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// All of them as text, and the type of that text: OpenMetrics for those who can read it.
    pub(crate) fn text(&self, accept: &str) -> (&'static str, String) {
        let _whole = self.hold();
        let mut text = String::new();
        // Writing to a string cannot fail.
        if accept.contains("application/openmetrics-text") {
            let _ = prometheus_client::encoding::text::encode(&mut text, &self.registry);
            ("application/openmetrics-text; version=1.0.0; charset=utf-8", text)
        } else {
            let _ = prometheus_client::encoding::prometheus_text::encode(&mut text, &self.registry);
            ("text/plain; version=0.0.4; charset=utf-8", text)
        }
    }
}

/// A number of things as a gauge takes it.
pub(crate) fn count(number: usize) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// Sets a counter whose count is kept elsewhere.
pub(crate) fn set(counter: &Counter, value: u64) {
    counter.inner().store(value, Ordering::Relaxed);
}

/// In which direction policies refuse; a packet that is part of no connection has none.
pub(crate) fn direction_word(direction: Option<Direction>) -> &'static str {
    match direction {
        Some(Direction::Ingress) => "ingress",
        Some(Direction::Egress) => "egress",
        None => "none",
    }
}

//! The registry of metrics, with the counters and histograms of events. Components write all other metrics during a
//! scrape (see [`crate::monitor`]).
//!
//! Users rely on the names: `docs/reference/metrics.md` lists them, and a test compares the two.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use std::{fmt, fs};

use nix::unistd::{SysconfVar, sysconf};
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Metric, Registry, Unit};
use tartan_api::VERSION;

use crate::monitor::Samples;

/// Upper bounds of the histograms' buckets, in seconds.
const BUCKETS: [f64; 14] =
    [0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0];

/// A metric with `N` labels. It is not exposed while it has no series.
type Labelled<const N: usize, M> = Family<[(&'static str, &'static str); N], M>;

/// The agent's metrics. Any thread may use them.
pub struct Metrics {
    /// `healthy` and `ready` are not in `scraped`, because they must become 0 when the event loop does not answer.
    pub(crate) healthy: Gauge,
    pub(crate) ready: Gauge,
    pub(crate) policy_staged: Gauge,
    pub(crate) probe_rtt: Histogram,
    pub(crate) ticks: Histogram,
    pub(crate) store_operations: Labelled<2, Counter>,
    pub(crate) store_revision: Gauge,
    cni: Labelled<2, Histogram>,
    authorizer_requests: Labelled<1, Counter>,
    authorizer_duration: Labelled<0, Histogram>,
    scraped: Arc<Scraped>,
    registry: Registry,
}

/// The result of the last scrape that the event loop answered.
#[derive(Debug, Default)]
struct Scraped(Mutex<Samples>);

/// Collects the standard Prometheus process metrics. The field is the start time of the process.
#[derive(Debug)]
struct Process(SystemTime);

impl Default for Metrics {
    fn default() -> Self {
        Metrics::new()
    }
}

impl Metrics {
    pub fn new() -> Metrics {
        fn plain<M: Metric + Clone + Default>(registry: &mut Registry, name: &str, help: &str) -> M {
            let metric = M::default();
            registry.register(name, help, metric.clone());
            metric
        }
        fn timed<M: Metric + Clone>(registry: &mut Registry, name: &str, help: &str, metric: M) -> M {
            registry.register_with_unit(name, help, Unit::Seconds, metric.clone());
            metric
        }
        let histogram: fn() -> Histogram = || Histogram::new(BUCKETS);
        let (mut registry, scraped) = (Registry::default(), Arc::<Scraped>::default());
        #[expect(clippy::disallowed_methods, reason = "the metric is a timestamp")]
        registry.sub_registry_with_prefix("process").register_collector(Box::new(Process(SystemTime::now())));
        let of = registry.sub_registry_with_prefix("tartan");
        of.register("build", "The agent's version", Info::new([("version", VERSION)]));
        of.register_collector(Box::new(scraped.clone()));
        let ticks = timed(
            of,
            "event_loop_tick_duration",
            "Duration of iterations of the agent's event loop",
            histogram(),
        );
        let metrics = Metrics {
            healthy: plain(of, "healthy", "1 if tartan status reports this node as healthy"),
            ready: plain(of, "ready", "1 if /readyz answers 200"),
            policy_staged: plain(
                of,
                "policy_staged_denied_connections",
                "Established connections that staged policies would cut, counted once a minute",
            ),
            probe_rtt: timed(of, "probe_rtt", "Round-trip time of probes to peers", histogram()),
            ticks,
            store_operations: plain(of, "store_operations", "Operations on the store"),
            store_revision: plain(of, "store_revision", "Last store revision that the agent has seen"),
            cni: timed(
                of,
                "cni_request_duration",
                "Requests from container runtimes",
                Family::new_with_constructor(histogram),
            ),
            authorizer_requests: plain(
                of,
                "authorizer_requests",
                "Requests and TCP connections checked for pods' proxies",
            ),
            authorizer_duration: timed(
                of,
                "authorizer_duration",
                "Time to answer a proxy's authorization request",
                Family::new_with_constructor(histogram),
            ),
            scraped,
            registry,
        };
        // A series must exist before its first event, or Prometheus does not see that event as an increase.
        for (verb, outcome) in [("add", "ok"), ("add", "error"), ("del", "ok"), ("del", "error")] {
            drop(metrics.cni.get_or_create(&[("verb", verb), ("outcome", outcome)]));
        }
        metrics
    }

    /// Serves a request of a container runtime, and records its duration and outcome.
    pub(crate) fn measure<T, E>(
        &self,
        verb: &'static str,
        serve: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, E> {
        let start = Instant::now();
        let answer = serve();
        let outcome = if answer.is_ok() { "ok" } else { "error" };
        self.cni
            .get_or_create(&[("verb", verb), ("outcome", outcome)])
            .observe(start.elapsed().as_secs_f64());
        answer
    }

    pub(crate) fn record_authorization(&self, outcome: &'static str, duration: Duration) {
        self.authorizer_requests.get_or_create(&[("outcome", outcome)]).inc();
        self.authorizer_duration.get_or_create(&[]).observe(duration.as_secs_f64());
    }

    /// Exposes the authorizer's metrics only while a pod has a proxy.
    pub(crate) fn expose_authorizer(&self, has_proxies: bool) {
        if !has_proxies {
            self.authorizer_requests.clear();
            self.authorizer_duration.clear();
            return;
        }
        for outcome in ["allowed", "denied", "error"] {
            drop(self.authorizer_requests.get_or_create(&[("outcome", outcome)]));
        }
        drop(self.authorizer_duration.get_or_create(&[]));
    }

    pub(crate) fn samples(&self) -> MutexGuard<'_, Samples> {
        self.scraped.0.lock()
    }

    /// Returns the content type and the text of all metrics: OpenMetrics if the client accepts it.
    pub(crate) fn text(&self, accept: &str) -> (&'static str, String) {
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

impl Collector for Scraped {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        self.0.lock().encode(encoder)
    }
}

impl Collector for Process {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut write = |name, help, unit: Option<Unit>, metric: &dyn EncodeMetric| {
            metric.encode(encoder.encode_descriptor(name, help, unit.as_ref(), metric.metric_type())?)
        };
        if let Some((cpu, resident)) = cpu_and_memory() {
            write("resident_memory", "Resident memory.", Some(Unit::Bytes), &ConstGauge::new(resident))?;
            write("cpu", "Total CPU time.", Some(Unit::Seconds), &ConstCounter::new(cpu))?;
        }
        let descriptors = fs::read_dir("/proc/self/fd").map_or(0, Iterator::count) as u64;
        write("open_fds", "Open file descriptors.", None, &ConstGauge::new(descriptors))?;
        let start = self.0.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs_f64();
        write(
            "start_time",
            "Process start time since the Unix epoch.",
            Some(Unit::Seconds),
            &ConstGauge::new(start),
        )
    }
}

/// Returns this process's CPU time in seconds and its resident memory in bytes (proc_pid_stat(5)).
fn cpu_and_memory() -> Option<(f64, i64)> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // The program's name, in parentheses, may contain any character.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let number = |index: usize| fields.get(index)?.parse::<i64>().ok();
    let (ticks, page) = (sysconf(SysconfVar::CLK_TCK).ok()??, sysconf(SysconfVar::PAGE_SIZE).ok()??);
    // The fields utime, stime and rss.
    Some(((number(11)? + number(12)?) as f64 / ticks as f64, number(21)? * page))
}

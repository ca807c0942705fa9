//! Metrics that are read from the agent's state when somebody asks for them.

use std::collections::BTreeMap;
use std::fs;
use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;

use tartan_dataplane::Reason;
use tartan_decide::{PoolBlocks, query};
use tartan_model::{Family, IfName};
use tartan_probe::{Counters, Health};

use crate::api::bgp_gauges::{Sessions, collect_bgp};
use crate::api::mesh_gauges::collect_mesh;
use crate::api::sleeve_gauges::collect_sleeve;
use crate::cluster::Members;
use crate::metrics::{
    BlockLabels, DirectionLabels, FamilyLabels, KindLabels, Metrics, PeerLabels, PoolLabels, ReasonLabels,
    TableLabels, count, direction_word, set,
};
use crate::query::View;

/// What had been counted when it was last read: the kernel's counters go with what they count.
#[derive(Debug, Default)]
pub(super) struct LastCounts(Mutex<Counts>);

#[derive(Debug, Default)]
struct Counts {
    /// By the guards, by interface and reason.
    guards: BTreeMap<(IfName, Reason), u64>,
    /// By policies.
    policies: BTreeMap<&'static str, u64>,
    /// The BGP sessions that were established.
    sessions: Sessions,
}

/// Brings every metric up to date that is not counted as it happens.
pub(super) fn collect(
    view: &View<'_>,
    members: Option<&Members>,
    is_answering: bool,
    metrics: &Metrics,
    last: &LastCounts,
) {
    let _whole = metrics.hold();
    metrics.healthy.set(i64::from(view.reasons(members).is_empty()));
    metrics.ready.set(i64::from(view.unreadiness(members, is_answering).is_empty()));
    metrics.endpoints.set(count(view.state.world().workloads.endpoints().count()));
    metrics.authorizer.set_pods(count(view.proxies.answered()));
    let kind = KindLabels { kind: view.cluster.kind() };
    metrics.store_connected.get_or_create(&kind).set(i64::from(view.is_connected(is_answering)));
    collect_peers(view, metrics);
    collect_blocks(view, metrics);
    collect_pools(view, metrics);
    collect_kernel(view, metrics);
    metrics.fast_path.update(&view.kernel.fast_path());
    metrics.flow_log.update(&view.flows.status());
    metrics.conntrack.update(view.conntrack.usage.entries, view.conntrack.usage.limit);
    let mut last = last.0.lock().unwrap_or_else(PoisonError::into_inner);
    collect_denied(view, metrics, &mut last);
    collect_bgp(view, &metrics.bgp, &mut last.sessions);
    collect_sleeve(view, &metrics.sleeve);
    collect_mesh(view, &metrics.mesh);
    collect_process(view, metrics);
}

fn collect_peers(view: &View<'_>, metrics: &Metrics) {
    let engine = view.prober.engine();
    metrics.peers.clear();
    for peer in view.state.world().peers.iter() {
        let mut targets = engine.report(&peer.id);
        let path = targets.next().map_or_else(|| "none".into(), |target| target.path.to_string());
        metrics.peers.get_or_create(&PeerLabels { state: state(engine.health(&peer.id)), path }).inc();
    }
    let Counters { sent, lost } = engine.counters();
    for (place, family) in Family::ALL.into_iter().enumerate() {
        let labels = FamilyLabels { family: word(family) };
        let of = |counts: [u64; 2]| counts.get(place).copied().unwrap_or(0);
        set(&metrics.probes.get_or_create(&labels), of(sent));
        set(&metrics.probes_lost.get_or_create(&labels), of(lost));
    }
}

fn collect_blocks(view: &View<'_>, metrics: &Metrics) {
    metrics.blocks.clear();
    metrics.addresses_used.clear();
    metrics.addresses_capacity.clear();
    let world = view.state.world();
    for network in world.networks.iter() {
        for block in world.ipam.blocks_of(&network.name, &world.local.id()) {
            let labels = BlockLabels { network: network.name.to_string(), family: word(block.family()) };
            metrics.blocks.get_or_create(&labels).inc();
            let used = world.ipam.used(&network.name, &block).unwrap_or(0);
            metrics.addresses_used.get_or_create(&labels).inc_by(count(used));
            let capacity = tartan_decide::capacity(&block) as f64;
            metrics.addresses_capacity.get_or_create(&labels).inc_by(capacity);
        }
    }
}

fn collect_pools(view: &View<'_>, metrics: &Metrics) {
    metrics.pool_blocks_free.clear();
    metrics.pool_blocks_capacity.clear();
    for PoolBlocks { network, pool, blocks, free } in query::pool_blocks(view.state.world()) {
        let family = word(pool.family());
        let labels = PoolLabels { network: network.to_string(), family, pool: pool.to_string() };
        metrics.pool_blocks_free.get_or_create(&labels).set(free as f64);
        metrics.pool_blocks_capacity.get_or_create(&labels).set(blocks as f64);
    }
}

fn collect_kernel(view: &View<'_>, metrics: &Metrics) {
    let counters = view.kernel.counters();
    for (table, repairs) in &counters.repairs {
        set(&metrics.repairs.get_or_create(&TableLabels { table }), *repairs);
    }
    set(&metrics.kernel_errors, counters.errors);
    set(&metrics.notices, counters.notices);
    set(&metrics.notices_lost, counters.lost);
}

/// The kernel's counters go with their interfaces and with their table, ours only grow.
fn collect_denied(view: &View<'_>, metrics: &Metrics, last: &mut Counts) {
    // What cannot be read counts as a kernel error elsewhere; what was counted stays.
    if let Ok(counted) = view.kernel.denied() {
        let mut now = BTreeMap::new();
        for denied in counted {
            let sum: &mut u64 = now.entry((denied.interface.clone(), denied.reason)).or_default();
            *sum = sum.saturating_add(denied.packets);
        }
        for ((interface, reason), packets) in &now {
            let before = last.guards.get(&(interface.clone(), *reason));
            let labels = ReasonLabels { reason: reason.to_string() };
            metrics.denied.get_or_create(&labels).inc_by(grown(before, *packets));
        }
        last.guards = now;
    }
    for (direction, packets) in view.kernel.denied_by_policies() {
        let direction = direction_word(*direction);
        let before = last.policies.insert(direction, *packets);
        let counter = metrics.policy_denied.get_or_create(&DirectionLabels { direction }).clone();
        counter.inc_by(grown(before.as_ref(), *packets));
    }
    set(&metrics.policy_log_lost, view.denials.lost());
}

fn collect_process(view: &View<'_>, metrics: &Metrics) {
    if let Some((cpu, resident)) = process() {
        metrics.resident.set(resident);
        metrics.cpu.inner().store(cpu.to_bits(), std::sync::atomic::Ordering::Relaxed);
    }
    let descriptors = fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
    metrics.descriptors.set(count(descriptors));
    let started = view.state.started().duration_since(SystemTime::UNIX_EPOCH);
    metrics.start_time.set(started.map_or(0.0, |time| time.as_secs_f64()));
}

/// CPU time in seconds and resident memory in bytes, of this process (proc_pid_stat(5)).
fn process() -> Option<(f64, i64)> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // The name in parentheses may hold anything.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let number = |place: usize| fields.get(place)?.parse::<i64>().ok();
    let ticks = nix::unistd::sysconf(nix::unistd::SysconfVar::CLK_TCK).ok()??;
    let page = nix::unistd::sysconf(nix::unistd::SysconfVar::PAGE_SIZE).ok()??;
    // utime, stime and rss, counted from the field behind the name.
    Some(((number(11)? + number(12)?) as f64 / ticks as f64, number(21)? * page))
}

/// By how much a counter has grown, which may have begun again.
fn grown(before: Option<&u64>, now: u64) -> u64 {
    now.checked_sub(before.copied().unwrap_or(0)).unwrap_or(now)
}

fn word(family: Family) -> &'static str {
    match family {
        Family::Ipv4 => "ipv4",
        Family::Ipv6 => "ipv6",
    }
}

fn state(health: Health) -> &'static str {
    match health {
        Health::Works => "works",
        Health::Unknown => "unknown",
        Health::LargeLost => "large_packets_lost",
        Health::OneWay => "one_way",
        Health::Dead => "dead",
    }
}

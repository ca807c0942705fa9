//! Benchmark of thousands of slow flows while unrelated pods are added and removed.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::time::{ClockId, clock_gettime};
use tartan_scenarios::policies::{add_pods, apply, entry, only_from};
use tartan_scenarios::{CROWD_POOLS, Lab, Place, figures, inside, pod_of_peer};

const FLOWS: u32 = 2_000;
/// The time in which each flow has one round trip.
const PERIOD: Duration = Duration::from_millis(200);
const PERIODS: u32 = 50;
const PEERS: usize = 20;
const PER_PEER: usize = 100;
const NODES: [&str; 2] = ["n1", "n2"];

pub(crate) fn compare() {
    figures::section(
        "Thousands of flows under churn",
        &format!(
            "Preset `canal`, dual stack, two nodes and {} remote pods. {FLOWS} TCP flows have five round trips a second each. \
             Meanwhile, isolated pods on other nodes come and go, each with an identity of its own that allows the flows' pods. \
             The kernel's path renews each flow's lease once a second. CPU time is per round trip.",
            PEERS * PER_PEER
        ),
    );
    println!(
        "| Pod changes per second | Cached packets | Relative to none | CPU time: traffic | CPU time: both agents |"
    );
    println!("|---|---|---|---|---|");
    let lab = Lab::up(
        "bench-churn",
        &["--preset", "canal", "--pods", "0", "--family", "dual", "--set", CROWD_POOLS, "--nodes", "2"],
    );
    add_pods(&lab, &["client@n1", "server@n2"]);
    apply(&lab, &only_from("server", &["client"]));
    lab.add_crowd(0..PEERS);
    let pod = |n: usize| pod_of_peer(n % PEERS, n / PEERS, Some("app=rest"));
    let policies =
        (0..PEERS).map(|n| entry(&format!("guest{n}"), &format!("app=guest{n}"), Some("app=client")));
    let rest = entry("rest", "app=rest", Some("app=rest"));
    lab.write_entries(&Vec::from_iter((0..PEERS * PER_PEER).map(pod).chain(policies).chain([rest])));
    NODES.iter().for_each(|node| lab.wait_until_agent_is_idle(node));
    let flows = open(&lab);
    run(&flows, PERIODS / 2);
    let mut at_rest = None;
    for rate in [0, 10, 100, 0] {
        let agents = || NODES.iter().map(|node| figures::cpu(lab.agent(node))).sum::<Duration>();
        let (counted, agents_before) = (counters(&lab), agents());
        let traffic = thread::scope(|scope| {
            scope.spawn(|| change_pods(&lab, rate));
            run(&flows, PERIODS)
        });
        let per_round_trip = |time: Duration| time.as_secs_f64() * 1e6 / f64::from(FLOWS * PERIODS);
        let (traffic, agents) = (per_round_trip(traffic), per_round_trip(agents() - agents_before));
        let [hits, misses] = [0, 1].map(|at| counters(&lab)[at] - counted[at]);
        let share = hits / (hits + misses);
        let relative = share / *at_rest.get_or_insert(share);
        let missed = if relative < 0.9 { " (aim ≥ 0.9: **missed**)" } else { "" };
        println!(
            "| {rate} | {:.0} % | {relative:.2}{missed} | {traffic:.1} µs | {agents:.1} µs |",
            100.0 * share
        );
    }
    println!("BENCH-END");
}

/// Returns the hits and the misses of both nodes' caches.
fn counters(lab: &Lab) -> [f64; 2] {
    let both = NODES.map(|node| lab.status(node)["fast_path"].take());
    ["hits", "misses"].map(|name| both.iter().map(|counters| counters[name].as_f64().unwrap()).sum())
}

fn open(lab: &Lab) -> Vec<[TcpStream; 2]> {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, most, most).unwrap();
    let server = Place::pod(lab, "server");
    let listener = inside(&server.netns, || TcpListener::bind((server.address, 7000))).unwrap();
    let connect = |_| [TcpStream::connect((server.address, 7000)).unwrap(), listener.accept().unwrap().0];
    inside(&lab.netns("default_client"), || (0..FLOWS).map(connect).collect())
}

/// Sends round trips at an even rate, and returns this thread's CPU time, which includes forwarding on both nodes.
#[expect(clippy::disallowed_methods, reason = "this clock does not jump")]
fn run(flows: &[[TcpStream; 2]], periods: u32) -> Duration {
    let cpu = || Duration::from(clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).unwrap());
    let (start, before, mut message) = (Instant::now(), cpu(), [0; 64]);
    for (number, [client, server]) in (0..FLOWS * periods).zip(flows.iter().cycle()) {
        if number % 50 == 0 {
            thread::sleep((PERIOD * number / FLOWS).saturating_sub(start.elapsed()));
        }
        for (mut from, mut to) in [(client, server), (server, client)] {
            from.write_all(&message).unwrap();
            to.read_exact(&mut message).unwrap();
        }
    }
    cpu() - before
}

/// Adds a pod to each peer in turn, and then removes those pods again. Each new pod gets a new address.
fn change_pods(lab: &Lab, per_second: u32) {
    let (store, start) = (lab.open_store(), Instant::now());
    for change in 0..per_second * (PERIOD * PERIODS).as_secs() as u32 {
        thread::sleep((Duration::from_secs(change.into()) / per_second).saturating_sub(start.elapsed()));
        let (peer, round) = (change as usize % PEERS, change as usize / PEERS);
        let labels = round.is_multiple_of(2).then(|| format!("app=guest{peer}"));
        store.write_all(&[pod_of_peer(peer, PER_PEER + round / 2, labels.as_deref())]).unwrap();
    }
}

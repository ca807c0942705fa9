//! Tests the flow log while one core opens connections as fast as it can, and measures the log's overhead.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use socket2::{SockRef, Type};
use tartan_model::Family;
use tartan_scenarios::{Container, figures};

use crate::testbed::{Testbed, bound, enter, flows, flush_conntrack, set, tartan};

/// The memory limits from docs/guides/flow-log.md: for the flow log alone, and during a query.
const MAX_LOG_KIB: u64 = 32_000;
const MAX_QUERY_KIB: u64 = 100_000;

/// Opens and resets TCP connections until `is_done`, and returns their number.
fn flood(bed: &Testbed, is_done: impl Fn(usize) -> bool) -> usize {
    let mut count = 0;
    while !is_done(count) {
        let (client, _server) = bed.connect(0, bed.server(Family::ALL[count % 2]));
        SockRef::from(&client).set_linger(Some(Duration::ZERO)).unwrap();
        drop(client);
        count += 1;
    }
    count
}

/// Calls `run` while another thread opens connections as fast as it can. Returns the result, and the connections per second.
fn during_flood<T>(bed: &Testbed, run: impl FnOnce() -> T) -> (T, f64) {
    let (is_done, start) = (AtomicBool::new(false), Instant::now());
    thread::scope(|scope| {
        let flooding = scope.spawn(|| {
            enter(&bed.lab.netns("default_client"));
            flood(bed, |_| is_done.load(Ordering::Relaxed) || start.elapsed() > Duration::from_secs(300))
        });
        let result = run();
        is_done.store(true, Ordering::Relaxed);
        (result, flooding.join().unwrap() as f64 / start.elapsed().as_secs_f64())
    })
}

fn peak_kib(pid: i32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB")?.parse().ok())
        .unwrap()
}

/// Sends one datagram to each server port in `ports`, so that each needs its own entry in the flow summary.
fn scan(bed: &Testbed, ports: std::ops::Range<u16>) {
    let socket = bound(Type::DGRAM, SocketAddr::new(bed.client(Family::Ipv4), 0));
    for port in ports {
        socket.send_to(b"", &SocketAddr::new(bed.server(Family::Ipv4).ip(), port).into()).unwrap();
    }
}

#[test]
fn memory_is_bounded_and_lost_events_are_counted() {
    let bed = Testbed::new("--preset flannel --set policy=false");
    let metric = bed.serve_metrics();
    let agent = bed.lab.agent("n1");
    let lost = || bed.lab.status("n1")["flow_log"]["lost_events"].as_u64().unwrap();
    let idle = peak_kib(agent);
    bed.in_client(|| flood(&bed, |count| count >= 150_000));
    for first in [8_000, 28_000] {
        bed.in_client(|| scan(&bed, first..first + 20_000));
        flush_conntrack(&bed.lab, "n1");
    }
    bed.in_client(|| flood(&bed, |count| count >= 50_000));
    let logged = peak_kib(agent) - idle;
    let (run, _) = during_flood(&bed, || tartan(&bed.lab, &["--node", "n1", "flows", "-o", "json"]).ok());
    let sums = flows(&bed.lab, &["--node", "n1", "--summary", "--port", "7000"]);
    assert!(sums[0]["connections"].as_u64() > Some(100_000), "the scans displaced {sums:?}");
    let queried = peak_kib(agent) - idle;
    println!(
        "the log took {logged} KiB, and {queried} KiB with a query of {} records",
        run.stdout.lines().count()
    );
    assert!(logged < MAX_LOG_KIB && queried < MAX_QUERY_KIB && run.stdout.lines().count() > 32_768);

    // A stopped agent reads no events, so its socket buffer overflows. The buffer holds fewer than 10,000 new-connection
    // events.
    let before = lost();
    kill(Pid::from_raw(agent), Signal::SIGSTOP).unwrap();
    bed.in_client(|| scan(&bed, 30_000..60_000));
    kill(Pid::from_raw(agent), Signal::SIGCONT).unwrap();
    let after = lost();
    assert!(after - before >= 20_000, "{before} and then {after} events were lost");
    assert!(metric("tartan_flow_log_lost_events_total") >= after as f64);
    let note = tartan(&bed.lab, &["--node", "n1", "flows", "--port", "1"]).ok().stderr;
    let reported: u64 =
        note.split("; ").nth(1).and_then(|rest| rest.split(' ').next()?.parse().ok()).unwrap();
    assert!(reported >= after, "{note}");
}

/// Measures with the flow log off, on, and off again as a control. Returns the last two relative to the first.
///
/// The machine's speed changes within seconds, so the settings take turns, and each result is the median of the rounds' ratios.
fn compare(bed: &Testbed, rounds: usize, mut measure: impl FnMut() -> Vec<Duration>) -> [f64; 2] {
    let mut ratios: [Vec<f64>; 2] = Default::default();
    for round in 0..rounds {
        let mut medians = [0.0; 3];
        for turn in 0..3 {
            let index = (round + turn) % 3;
            set(&bed.lab, "flowLog", index == 1);
            ["n1", "n2"].into_iter().for_each(|node| flush_conntrack(&bed.lab, node));
            thread::sleep(Duration::from_millis(300));
            medians[index] = figures::quantile(&mut measure(), 0.5);
        }
        let [off, on, control] = medians;
        ratios[0].push(on / off);
        ratios[1].push(control / off);
    }
    ratios.map(|mut values| {
        values.sort_by(f64::total_cmp);
        values[values.len() / 2]
    })
}

fn timed(count: usize, mut run: impl FnMut()) -> Vec<Duration> {
    let once = |_| {
        let start = Instant::now();
        run();
        start.elapsed()
    };
    (0..count).map(once).collect()
}

#[test]
#[ignore = "a measurement: cargo xtask bench"]
fn cost_of_the_flow_log() {
    let bed = Testbed::new("--preset canal");
    let container = Container::make(&bed.lab, "n1", 1);
    let mut rate: f64 = 0.0;
    let add = compare(&bed, 5, || {
        let add_and_delete = |_| {
            let (run, time) = container.call("ADD");
            run.ok();
            container.del();
            thread::sleep(Duration::from_millis(80));
            time
        };
        let (times, connections) = during_flood(&bed, || (0..40).map(add_and_delete).collect());
        rate = rate.max(connections);
        times
    });
    let server = bed.server(Family::Ipv4);
    let connect = compare(&bed, 15, || bed.in_client(|| timed(5000, || _ = flood(&bed, |count| count == 1))));
    let round_trip = compare(&bed, 15, || {
        bed.in_client(|| {
            let ((mut client, mut server), mut byte) = (bed.connect(0, server), [0]);
            timed(20_000, || {
                client.write_all(&byte).and_then(|()| server.read_exact(&mut byte)).unwrap();
                server.write_all(&byte).and_then(|()| client.read_exact(&mut byte)).unwrap();
            })
        })
    });
    let setup = format!(
        "Preset `canal` with the fast path, two nodes. Each figure is the p50 with `flowLog: true` divided by that with `false` \
         in the same round (median of 5 or 15 rounds). One thread is both client and server. During ADD it opens up to {rate:.0} connections a second."
    );
    figures::table("The flow log", &setup);
    for (what, [on, control], limit) in [
        ("CNI ADD while one core opens connections ↓", add, 2.0),
        ("TCP connect, accept and reset ↓", connect, 1.05),
        ("Round trip on an established connection ↓", round_trip, 1.02),
    ] {
        let figure = format!("{on:.2} (A/A control: {control:.2})");
        figures::row(what, &figure, &figures::aim(&format!("≤ {limit}"), on <= limit));
    }
    println!("BENCH-END");
}

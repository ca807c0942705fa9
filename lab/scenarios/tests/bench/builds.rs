//! Compares two release builds on workloads that depend on compiler optimizations.
//!
//! `TARTAN_BASELINE` names the directory with the other build's programs. `TARTAN_CANDIDATE` optionally names this build's
//! directory; the default is the programs under test. Two labs run this build, and their difference (the A/A spread) shows the
//! noise.

use std::env;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use tartan_scenarios::figures::{cpu, quantile, resident_kib};
use tartan_scenarios::traffic::Way;
use tartan_scenarios::{CROWD_POOLS, Lab, lock, policies, programs};

use crate::plugin_times::Node;

const ROUNDS: usize = 15;
const PEERS: usize = 5_000;
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Allowed slowdown of this build, as a fraction. If the A/A spread is larger, the spread is the limit.
const ALLOWED: f64 = 0.05;

/// The directories of the other build, this build, and this build again.
type Builds = [PathBuf; 3];

#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn speed_compared_with_another_build() {
    let Some(baseline) = env::var_os("TARTAN_BASELINE").map(PathBuf::from) else {
        return println!("SKIPPED: TARTAN_BASELINE names no other build");
    };
    let candidate = env::var_os("TARTAN_CANDIDATE").map_or_else(programs, PathBuf::from);
    let builds = [baseline, candidate.clone(), candidate];
    let _lock = lock();
    println!(
        "BENCH-BEGIN\n| median of at least {ROUNDS} rounds | other build | this build | ratio | A/A spread |"
    );
    println!("|---|---|---|---|---|");
    let [start_time, start_cpu] = start(&builds);
    let rows = [
        ("CNI ADD", "ms", add(|options| labs(&builds, options))),
        ("policy change, until it is enforced", "ms", policy_change(|options| labs(&builds, options))),
        ("start with 5,000 peers", "s", start_time),
        ("start with 5,000 peers, CPU time", "s", start_cpu),
        ("sleeve, time for a gigabyte", "s", stream(&builds, "--set attachment=routed")),
        (
            "encrypted sleeve, time for a gigabyte",
            "s",
            stream(&builds, "--preset weave --set encryption=required"),
        ),
    ];
    let mut slower = Vec::new();
    for (name, unit, [old, new, again]) in rows {
        let (mean, spread) = (f64::midpoint(new, again), (new - again).abs() / new.min(again));
        println!(
            "| {name} | {old:.2} {unit} | {mean:.2} {unit} | {:.2} | {:.1} % |",
            mean / old,
            spread * 100.0
        );
        slower.extend((mean / old > 1.0 + spread.max(ALLOWED)).then_some(name));
    }
    let [old, new, _] = labs(&builds, "--nodes 3").map(|lab| resident_kib(lab.agent("n1")) as f64 / 1024.0);
    println!(
        "| resident memory of an agent, 3 nodes (one reading) | {old:.1} MiB | {new:.1} MiB | {:.2} | |",
        new / old
    );
    println!("BENCH-END");
    assert!(slower.is_empty(), "{slower:?}");
}

pub(crate) fn labs(builds: &Builds, options: &str) -> [Lab; 3] {
    let options: Vec<&str> = options.split(' ').collect();
    std::array::from_fn(|at| Lab::by(&builds[at], &format!("bench-{at}"), &options))
}

/// Measures the three labs in turn, after one warm-up round. Each round starts with a different lab. For each value that
/// `measure` returns, returns the median of each lab.
fn medians<const N: usize>(count: usize, mut measure: impl FnMut(usize) -> [f64; N]) -> [[f64; 3]; N] {
    let mut rounds: [Vec<[f64; N]>; 3] = Default::default();
    for round in 0..=count {
        for at in (0..3).map(|place| (round + place) % 3) {
            let values = measure(at);
            rounds[at].extend((round > 0).then_some(values));
        }
    }
    std::array::from_fn(|value| {
        rounds.clone().map(|mut rounds| {
            rounds.sort_by(|one, other| one[value].total_cmp(&other[value]));
            rounds[count / 2][value]
        })
    })
}

/// Measures CNI ADD in milliseconds. Each round adds 50 pods sequentially, and takes the median time.
pub(crate) fn add(labs: impl Fn(&str) -> [Lab; 3]) -> [f64; 3] {
    let labs = labs("--nodes 1 --pods 0 --family dual --set attachment=routed");
    let mut nodes = labs.each_ref().map(|lab| Node::new(lab, "n1", lab.programs(), 0));
    medians(ROUNDS, |at| {
        nodes[at].add_and_delete(&labs[at]);
        let [mut adds, _] = std::mem::take(&mut nodes[at].times);
        [quantile(&mut adds, 0.5)]
    })[0]
}

/// Measures policy changes in milliseconds. Each round changes the allowed client of 20 policies twice, by `apply --wait`.
/// The rounds are many and short, because the disk's speed drifts.
pub(crate) fn policy_change(labs: impl Fn(&str) -> [Lab; 3]) -> [f64; 3] {
    let labs = labs("--preset canal --nodes 1 --pods 0 --family dual");
    let apps: Vec<String> = (0..20).map(|number| format!("app{number}")).collect();
    let files = labs.each_ref().map(|lab| {
        apps.iter().for_each(|app| policies::add_pods(lab, &[&format!("{app}@n1")]));
        ["app0", "app1"].map(|client| {
            let file = lab.file("n1", &format!("from-{client}.yaml"));
            let objects: Vec<String> = apps.iter().map(|app| policies::only_from(app, &[client])).collect();
            std::fs::write(&file, objects.join("---\n")).unwrap();
            file.display().to_string()
        })
    });
    medians(20 * ROUNDS, |at| {
        let apply = |file: &String| {
            let begin = Instant::now();
            labs[at].verb("n1", &["apply", "--wait", "-f", file]).ok();
            begin.elapsed().as_secs_f64() * 1000.0
        };
        [f64::midpoint(apply(&files[at][0]), apply(&files[at][1]))]
    })[0]
}

/// Returns the time until an empty kernel has the routes to all peers, and the CPU time until the agent is idle.
fn start(builds: &Builds) -> [[f64; 3]; 2] {
    let options = [
        "--nodes",
        "1",
        "--pods",
        "0",
        "--family",
        "dual",
        "--set",
        CROWD_POOLS,
        "--set",
        "attachment=routed",
    ];
    let labs: [Lab; 3] = std::array::from_fn(|at| Lab::by(&builds[at], &format!("bench-{at}"), &options));
    for lab in &labs {
        lab.add_crowd(0..PEERS);
        lab.wait_for_routes("n1", PEERS, START_TIMEOUT);
        lab.end_agent("n1", Signal::SIGKILL);
    }
    medians(ROUNDS, |at| {
        let lab = &labs[at];
        lab.forget_kernel("n1");
        let begin = Instant::now();
        lab.start_agent("n1");
        lab.wait_for_routes("n1", PEERS, START_TIMEOUT);
        let time = begin.elapsed();
        lab.wait_until_agent_is_idle("n1");
        let cpu = cpu(lab.agent("n1"));
        // Stop the agent: its probes of the unresponsive peers would take CPU time from the next lab.
        lab.end_agent("n1", Signal::SIGKILL);
        [time.as_secs_f64(), cpu.as_secs_f64()]
    })
}

fn stream(builds: &Builds, network: &str) -> [f64; 3] {
    let labs = labs(builds, &format!("--nodes 2 --pods 1 {network} --set paths=[sleeve]"));
    let ways = labs.each_ref().map(|lab| Way {
        from: lab.netns("default_p1"),
        to: lab.netns("default_p2"),
        address: lab.addresses("default/p2")[0],
    });
    medians(ROUNDS, |at| {
        let (gigabits_per_second, _) = ways[at].free_stream();
        [8.0 / gigabits_per_second]
    })[0]
}

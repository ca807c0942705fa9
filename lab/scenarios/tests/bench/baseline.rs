//! Compares the round-trip time with a policy between this build and another build.

use std::env;
use std::path::{Path, PathBuf};

use tartan_scenarios::traffic::Way;
use tartan_scenarios::{Lab, lock, policies, programs};

const ROUNDS: usize = 15;
/// Allowed slowdown of a round trip, in microseconds. If two labs of this build differ by more, that difference is the limit.
const ALLOWED: f64 = 1.0;

/// `TARTAN_BASELINE` names the directory with the other build's programs.
#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn round_trips_with_policy_beside_another_build() {
    let Some(baseline) = env::var_os("TARTAN_BASELINE").map(PathBuf::from) else {
        return println!("SKIPPED: TARTAN_BASELINE names no other build");
    };
    let _lock = lock();
    println!(
        "BENCH-BEGIN\n| TCP round trip with one policy, median of {ROUNDS} rounds | other build | this build | ratio | A/A spread |"
    );
    println!("|---|---|---|---|---|");
    let mut slower = Vec::new();
    for (attachment, node) in [("routed", "n1"), ("bridge", "n1"), ("routed", "n2"), ("bridge", "n2")] {
        let builds =
            [("bench-old", baseline.clone()), ("bench-new", programs()), ("bench-again", programs())];
        let labs = builds.map(|(name, folder)| lab(&folder, name, attachment, node));
        for (number, family) in ["IPv4", "IPv6"].into_iter().enumerate() {
            let [old, new, again] = medians(&labs.each_ref().map(|lab| Way {
                from: lab.netns("default_client"),
                to: lab.netns("default_server"),
                address: lab.addresses("default/server")[number],
            }));
            let (place, spread) = (if node == "n1" { "one node" } else { "two nodes" }, (new - again).abs());
            let name = format!("{attachment}, {place}, {family}");
            println!("| {name} | {old:.1} µs | {new:.1} µs | {:.2} | {spread:.1} µs |", new / old);
            slower.extend((new - old > spread.max(ALLOWED)).then_some(name));
        }
    }
    println!("BENCH-END");
    assert!(slower.is_empty(), "{slower:?}");
}

fn lab(programs: &Path, name: &str, attachment: &str, node: &str) -> Lab {
    let options = format!("--preset canal --nodes 2 --pods 0 --family dual --set attachment={attachment}");
    let lab = Lab::by(programs, name, &options.split(' ').collect::<Vec<_>>());
    policies::add_pods(&lab, &["client@n1", &format!("server@{node}")]);
    policies::apply(&lab, &policies::only_from("server", &["client"]));
    lab
}

/// Returns the median round-trip time of each path. The paths are measured in turn, and each round starts with a different one.
fn medians(ways: &[Way; 3]) -> [f64; 3] {
    let mut times: [Vec<f64>; 3] = Default::default();
    for turn in 0..ROUNDS * ways.len() {
        let next = (turn + turn / ways.len()) % ways.len();
        times[next].push(ways[next].round_trip());
    }
    times.map(|mut times| {
        times.sort_by(f64::total_cmp);
        times[ROUNDS / 2]
    })
}

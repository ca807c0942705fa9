//! Benchmarks of the cost of policy: connection latency, policy changes, and an agent with many policies. `cargo xtask bench`
//! runs them, and saves the tables that they print between the `BENCH-` markers.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that cannot go on stops"
)]

mod applications;
mod changes;
mod checks;
mod churn;
mod cut;
mod flows;
mod sets;
mod state;

use tartan_scenarios::figures;

use state::Crowd;

/// Returns a repetition count. For quick trial runs, `usual` is divided by `TARTAN_BENCH_SHARE`.
fn times(usual: usize) -> usize {
    std::env::var("TARTAN_BENCH_SHARE")
        .map_or(usual, |share| (usual / share.parse::<usize>().unwrap()).max(2))
}

#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn connections_under_policies() {
    figures::section(
        "Cost of policy",
        "Two pods on one node. Preset `canal`, dual stack. Masquerading needs conntrack, so all columns include its cost. Ratios are relative to one policy; lower is better.",
    );
    flows::compare();
    println!("BENCH-END");
}

#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn thousands_of_policies() {
    [Crowd::Isolated, Crowd::InTiers].into_iter().for_each(measure);
}

#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn denying_established_connections() {
    figures::table(
        "Denying established connections",
        "Preset `canal`, dual stack, on one node and between two nodes.",
    );
    cut::denied_streams();
    println!("BENCH-END");
}

#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn one_policy_per_application() {
    applications::loading();
    applications::cluster_size();
}

#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn thousands_of_flows_under_churn() {
    churn::compare();
}

fn measure(crowd: Crowd) {
    let state = state::up(crowd);
    state.begin_table();
    let _pods = state::pods(&state);
    state::remote_pods(&state);
    if crowd == Crowd::InTiers {
        changes::seen_by_packets(&state);
        sets::growing(&state);
    }
    state::memory_and_restarts(&state);
    println!("BENCH-END");
    state.down();
}

//! What policy costs: connections under it, changes of it, and an agent that holds much of it. Run by
//! `cargo xtask bench`; the tables between the marks are what it keeps.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that cannot go on stops"
)]

mod applications;
mod changes;
mod churn;
mod cut;
mod engine;
mod flows;
mod sets;
mod state;

use tartan_scenarios::figures;

use state::Crowd;

/// How often something is done: less often to try it out.
fn times(usual: usize) -> usize {
    std::env::var("TARTAN_BENCH_SHARE")
        .map_or(usual, |share| (usual / share.parse::<usize>().unwrap()).max(2))
}

#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn connections_under_policies() {
    figures::section(
        "Cost of policy",
        "Two pods on one node, dual stack, with `attachment: routed`. `masquerade: false` is set, so that the cost of connection tracking \
         counts as a cost of policy. Ratios are relative to one policy; lower is better.",
    );
    flows::compare();
    println!("BENCH-END");
}

/// Calico's policies in tiers, with network sets, beside as many of Kubernetes'.
#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn many_policies_of_kubernetes_and_of_calico() {
    for crowd in [Crowd::Open, Crowd::InTiers] {
        measure(crowd);
    }
}

#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn many_isolated_endpoints() {
    measure(Crowd::Isolated);
    figures::table(
        "Denying established connections",
        "Preset `canal`, dual stack, on one node and between two nodes.",
    );
    cut::denied_streams();
    println!("BENCH-END");
    figures::table("The policy compiler", "The library alone, without an agent.");
    engine::many();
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
    if crowd != Crowd::Isolated {
        changes::seen_by_packets(&state);
    }
    if crowd == Crowd::InTiers {
        sets::growing(&state);
    }
    state::verification(&state);
    println!("BENCH-END");
    state.down();
}

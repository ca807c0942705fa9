//! Meshes with many agents and many objects.

use std::fs;
use std::thread;
use std::time::{Duration, Instant};

use tartan_scenarios::policies::only_from;
use tartan_scenarios::{Lab, figures, wait_until};

use crate::row;

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn thirty_agents_join_at_once() {
    let start = Instant::now();
    // `lab up` starts all agents before it waits for the first one.
    let lab = Lab::up("t-soak", &["--preset", "weave", "--nodes", "30", "--pods", "1"]);
    // Traffic makes the agents probe all 870 paths more often. That overloads two cores while the agents are still starting.
    let cpu = || (1..=30).map(|node| figures::cpu(lab.agent(&format!("n{node}")))).sum::<Duration>();
    wait_until("all agents together use less than one core", Duration::from_secs(60), || {
        let before = cpu();
        thread::sleep(Duration::from_secs(1));
        cpu() - before < Duration::from_secs(1)
    });
    lab.assert_full(30, &[]);
    let took = format!("{:.0} s", start.elapsed().as_secs_f64());
    row("30 agents join a mesh at once: full matrix after", &took, "a full matrix", start);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn policies_cost_about_the_same_as_with_sqlite() {
    let start = Instant::now();
    let [mesh, sqlite] = ["gossip", "sqlite"].map(cpu_times);
    for (what, mesh, sqlite) in [("applied", mesh[0], sqlite[0]), ("deleted", mesh[1], sqlite[1])] {
        let figure = format!("{:.2} ({mesh:.2} s and {sqlite:.2} s)", mesh / sqlite);
        row(
            &format!("2,000 policies are {what}: CPU time in a mesh, relative to SQLite"),
            &figure,
            "at most 2",
            start,
        );
        assert!(mesh <= 2.0 * sqlite, "{what}: {figure}");
    }
}

/// Returns the agent's CPU time in seconds for applying 2,000 policies, and for deleting them.
fn cpu_times(store: &str) -> [f64; 2] {
    let lab = Lab::up("t-soak", &["--preset", "canal", "--store", store, "--nodes", "1", "--pods", "0"]);
    let file = lab.file("n1", "policies.yaml");
    fs::write(
        &file,
        (0..2000)
            .map(|number| only_from(&format!("app{number}"), &["web"]))
            .collect::<Vec<_>>()
            .join("---\n"),
    )
    .unwrap();
    ["apply", "delete"].map(|verb| {
        let before = figures::cpu(lab.agent("n1"));
        lab.verb("n1", &[verb, "-f", file.to_str().unwrap()]).ok();
        lab.wait_until_agent_is_idle("n1");
        (figures::cpu(lab.agent("n1")) - before).as_secs_f64()
    })
}

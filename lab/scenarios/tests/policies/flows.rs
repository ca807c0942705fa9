//! Compares connection latency with no policy, one policy and many policies.

use std::net::IpAddr;
use std::time::Duration;

use tartan_model::Family;
use tartan_scenarios::traffic::{Metric, Way};
use tartan_scenarios::{Lab, figures, holds_within, lock, policies};

use crate::{sets, times};

/// Number of rounds. Each round measures every series once.
const ROUNDS: usize = 9;
/// The numbers of policies that select the server, one for each series.
const SELECTING: [usize; 4] = [1, 100, 1_000, 10_000];
/// Number of tiered Calico policies that select the server.
const IN_TIERS: usize = 1_000;
/// Maximum relative difference at which two medians count as equal, unless the noise is larger.
const EQUALITY_TOLERANCE: f64 = 0.05;
/// Maximum time that policy may add to a round trip, in microseconds.
const MAX_ADDED_MICROS: f64 = 1.5;
/// Timeout for the agent to load all policies.
const LOAD_TIMEOUT: Duration = Duration::from_secs(120);

struct Series {
    name: String,
    way: Way,
    /// Round-trip time and connect time of each round, in microseconds.
    rounds: Vec<[f64; 2]>,
}

pub(crate) fn compare() {
    let _lock = lock();
    let up = |name, policy: &str| {
        Lab::beside(
            name,
            &["--preset", "canal", "--nodes", "1", "--pods", "0", "--family", "dual", "--set", policy],
        )
    };
    let (off, on, selected) =
        (up("bench-off", "policy=false"), up("bench-on", "policy=true"), up("bench-many", "policy=true"));
    for lab in [&off, &on] {
        policies::add_pods(lab, &["client@n1", "server@n1"]);
    }
    let counts = SELECTING.map(|count| if count == 1 { 1 } else { times(count) });
    select(&selected, &counts);
    let tiers = up("bench-tiers", "policy=true");
    policies::add_pods(&tiers, &["client@n1", "server@n1"]);
    tiers.write_entries(&sets::selecting(times(IN_TIERS), "app=server", "app=client"));
    wait_until_open(&tiers, &["server".into()]);
    let in_tiers = format!("{} Calico policies in {} tiers", times(IN_TIERS), sets::TIERS);
    let others: Vec<String> =
        counts.iter().skip(1).map(|count| named(*count)).chain([in_tiers.clone()]).collect();
    let rounds = times(ROUNDS);
    for family in Family::ALL {
        let mut all = vec![
            series("`policy: false`", way(&off, "server", family)),
            series("`policy: false`, again", way(&off, "server", family)),
            series("no policies", way(&on, "server", family)),
            series("1 policy, again", way(&selected, &server(counts[0]), family)),
        ];
        for count in counts {
            all.push(series(&named(count), way(&selected, &server(count), family)));
        }
        all.push(series(&in_tiers, way(&tiers, "server", family)));
        // Round 0 is a warm-up, and is not recorded.
        for round in 0..=rounds {
            let number = all.len();
            for at in 0..number {
                // Each round starts with a different series, so that no series is always first.
                let series = &mut all[(at + round) % number];
                let values = [series.way.round_trip(), series.way.connect()];
                if round > 0 {
                    series.rounds.push(values);
                }
            }
        }
        print(family, rounds, &others, &all);
    }
}

fn series(name: &str, way: Way) -> Series {
    Series { name: name.into(), way, rounds: Vec::new() }
}

fn named(count: usize) -> String {
    if count == 1 { "1 policy".into() } else { format!("{count} policies") }
}

fn server(count: usize) -> String {
    format!("server-{count}")
}

/// Adds the client, and for each count a server that this many policies select. Each policy allows a different label, and only
/// the last one matches the client.
fn select(lab: &Lab, counts: &[usize]) {
    policies::add_pods(lab, &["client@n1"]);
    for count in counts {
        policies::add_pods(lab, &[&format!("{}@n1", server(*count))]);
        let entry = |number: usize| {
            let from = if number + 1 == *count { "app=client".into() } else { format!("app=other-{number}") };
            policies::entry(
                &format!("to-{count}-{number:05}"),
                &format!("app={}", server(*count)),
                Some(&from),
            )
        };
        lab.write_entries(&(0..*count).map(entry).collect::<Vec<_>>());
    }
    wait_until_open(lab, &counts.iter().map(|count| server(*count)).collect::<Vec<_>>());
}

/// Waits until the agent has the policies that allow the client to reach the servers.
fn wait_until_open(lab: &Lab, servers: &[String]) {
    let is_open = |server: &String| lab.verb("n1", &["explain", "client", &format!("{server}:80")]).code == 0;
    assert!(
        holds_within(LOAD_TIMEOUT, || servers.iter().all(is_open)),
        "the agent has not loaded the policies"
    );
    lab.wait_until_healthy(&["n1"]);
}

fn way(lab: &Lab, server: &str, family: Family) -> Way {
    let address = |pod: &str| -> IpAddr {
        let addresses = lab.addresses(&format!("default/{pod}"));
        addresses
            .into_iter()
            .find(|address| Family::of(*address) == family)
            .expect("an address of the family")
    };
    Way {
        from: lab.netns("default_client"),
        to: lab.netns(&format!("default_{server}")),
        address: address(server),
    }
}

fn print(family: Family, rounds: usize, others: &[String], all: &[Series]) {
    let median = |name: &str, at: usize| {
        let series = all.iter().find(|series| series.name == name).expect("a series");
        let mut values: Vec<f64> = series.rounds.iter().map(|round| round[at]).collect();
        values.sort_by(f64::total_cmp);
        values[values.len() / 2]
    };
    let head = ["`policy: false`", "no policies", "1 policy"];
    println!(
        "| {family}, median of {rounds} rounds | {} | {} | A/A spread |",
        head.join(" | "),
        others.join(" | ")
    );
    println!("|---|{}", "---|".repeat(head.len() + others.len() + 1));
    for (at, metric) in [Metric::RoundTrip, Metric::Connect].into_iter().enumerate() {
        let apart = |a: f64, b: f64| (a - b).abs() / a.min(b);
        let one = median("1 policy", at);
        let spread = apart(one, median("1 policy, again", at))
            .max(apart(median("`policy: false`", at), median("`policy: false`, again", at)));
        let shown = head.map(|name| metric.shown(median(name, at)));
        let beside = others.iter().map(|name| {
            let ratio = median(name, at) / one;
            let is_equal = (ratio - 1.0).abs() <= EQUALITY_TOLERANCE.max(2.0 * spread);
            format!(
                "{ratio:.2}, {}",
                if is_equal {
                    "equal"
                } else if ratio > 1.0 {
                    "more"
                } else {
                    "less"
                }
            )
        });
        let beside: Vec<String> = beside.collect();
        println!(
            "| {} | {} | {} | {:.1} % |",
            metric.name(),
            shown.join(" | "),
            beside.join(" | "),
            spread * 100.0
        );
    }
    let more = median("1 policy", 0) - median("`policy: false`", 0);
    let aim = figures::aim(&format!("at most {MAX_ADDED_MICROS} µs"), more <= MAX_ADDED_MICROS);
    println!("\nOne policy adds {more:.1} µs to a round trip. The aim is {aim}.\n");
}

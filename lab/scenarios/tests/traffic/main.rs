//! Compares pod traffic with traffic between hosts, and with manually configured networks. `cargo xtask bench` runs it.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

mod fast_path;
mod gateway;
mod other_networks;
mod product_rules;
mod sleeve;
mod stand_in;

use tartan_scenarios::traffic::{Metric, Way};
use tartan_scenarios::{Lab, Place};

/// Number of measured rounds, which follow `WARM_UP` discarded rounds. Each round measures every metric on every path.
const ROUNDS: usize = 11;
const WARM_UP: usize = 1;

/// The measurements of one network path.
struct Series {
    name: String,
    way: Way,
    /// The values of each metric.
    values: [Vec<f64>; Metric::ALL.len()],
}

impl Series {
    /// Returns the median of a metric's ratios to another path in the same round.
    fn ratio_to(&self, other: &Series, metric: usize) -> f64 {
        median(
            self.values[metric].iter().zip(&other.values[metric]).map(|(own, other)| own / other).collect(),
        )
    }
}

fn measure(all: &mut [Series]) {
    for round in 0..ROUNDS + WARM_UP {
        // Measure the paths back to back, so that changes in the machine's speed affect all of them equally. Each round starts
        // with a different path, and every second round runs in reverse order.
        for (number, metric) in Metric::ALL.into_iter().enumerate() {
            for at in 0..all.len() {
                let last = all.len() - 1;
                let turn = if round % 2 == 0 { at } else { last - at };
                let series = &mut all[(round + turn) % (last + 1)];
                let value = series.way.measure(metric);
                if round >= WARM_UP {
                    series.values[number].push(value);
                }
            }
        }
    }
}

fn series(name: &str, way: Way) -> Series {
    Series { name: name.into(), way, values: Default::default() }
}

/// Returns the path from the first node's pod to the second node's pod.
fn pods(lab: &Lab) -> Way {
    let [from, to] = ["p1", "p2"].map(|pod| Place::pod(lab, pod));
    Way { from: from.netns, to: to.netns, address: to.address }
}

/// Prints the first series as measured, and the others relative to it.
fn print(word: &str, all: &[Series]) {
    let (hosts, others) = all.split_first().unwrap();
    let row = |name: &str, cell: &dyn Fn(usize, Metric) -> String| {
        let cells: Vec<String> =
            Metric::ALL.into_iter().enumerate().map(|(at, metric)| cell(at, metric)).collect();
        println!("| {name} | {} |", cells.join(" | "));
    };
    row(&format!("Network, {word}"), &|_, metric| {
        format!("{} {}", metric.name(), if metric.is_rate() { '↑' } else { '↓' })
    });
    println!("|---|{}", "---|".repeat(Metric::ALL.len()));
    row(&hosts.name, &|at, metric| metric.shown(median(hosts.values[at].clone())));
    for series in others {
        row(&series.name, &|at, _| format!("{:.2}", series.ratio_to(hosts, at)));
    }
    println!();
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

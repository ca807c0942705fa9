//! Measures the CPU time and memory that the BGP speaker needs to import a million routes, compared with BIRD on the same
//! input. `cargo xtask bench` runs it, and keeps the table that is printed between the `BENCH-` markers.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

mod feed;
mod routers;

use std::time::Duration;

use tartan_scenarios::figures::{aim, cpu, resident_kib, section};
use tartan_scenarios::{lock, wait_until};

use feed::{Feed, Link, PEERS, ROUTES};
use routers::{Bird, Router, Speaker};

/// Number of measurements of each router. The two routers take turns.
const ROUNDS: usize = 3;
/// Maximum time to import all routes. BIRD needs 5 s on a machine that also has other load.
const PATIENCE: Duration = Duration::from_secs(120);

/// The resources that a router used to import the routes.
struct Use {
    /// Routes per second of CPU time. Unlike wall-clock time, CPU time does not depend on other load on the machine.
    rate: f64,
    /// Bytes of resident memory per route.
    bytes: f64,
}

#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn feeds() {
    let _lock = lock();
    let link = Link::new();
    section(
        "BGP",
        &format!(
            "{PEERS} peers announce {ROUTES} routes each, to BIRD and to Tartan's BGP library. Median of {ROUNDS} rounds."
        ),
    );
    println!("| Measurement | BIRD | Tartan | Ratio | Aim |");
    println!("|---|---|---|---|---|");
    for (what, is_same) in [("Same prefixes", true), ("Different prefixes", false)] {
        let feeds: Vec<Feed> = (0..PEERS).map(|peer| Feed::new(peer, is_same)).collect();
        let (mut bird, mut speaker) = (Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            bird.push(take_in(&link, &feeds, Bird::start(&link)));
            speaker.push(take_in(&link, &feeds, Speaker::start(&link)));
        }
        let [bird, speaker] = [bird, speaker].map(|rounds| {
            let middle = |value: fn(&Use) -> f64| median(rounds.iter().map(value).collect());
            Use { rate: middle(|it| it.rate), bytes: middle(|it| it.bytes) }
        });
        let rates = [bird.rate, speaker.rate].map(|rate| format!("{:.2} M", rate / 1e6));
        let ratio = speaker.rate / bird.rate;
        println!(
            "| {what}: routes per CPU second | {} | {ratio:.2} | {} |",
            rates.join(" | "),
            aim("ratio of at least 1", ratio >= 1.0)
        );
        let bytes = [bird.bytes, speaker.bytes].map(|bytes| format!("{bytes:.0}"));
        let ratio = speaker.bytes / bird.bytes;
        println!(
            "| {what}: bytes per route | {} | {ratio:.2} | {} |",
            bytes.join(" | "),
            aim("at most 150 bytes", speaker.bytes <= 150.0)
        );
    }
    println!("BENCH-END");
}

/// Entry point of the separate speaker process that [`Speaker::start`] starts.
#[test]
#[ignore = "started by `feeds`"]
fn speaker() {
    routers::speak_if_asked();
}

/// Sends all routes to a newly started router, measures its resource use, and stops it.
fn take_in(link: &Link, feeds: &[Feed], mut router: impl Router) -> Use {
    let mut streams = link.connect();
    let (time, memory) = (cpu(router.pid()), resident_kib(router.pid()));
    std::thread::scope(|scope| {
        for (stream, feed) in streams.iter_mut().zip(feeds) {
            scope.spawn(move || feed.send(stream));
        }
    });
    let total = PEERS * ROUTES;
    wait_until("all routes are imported", PATIENCE, || router.count() >= total);
    let (time, memory) = (cpu(router.pid()) - time, resident_kib(router.pid()) - memory);
    Use { rate: total as f64 / time.as_secs_f64(), bytes: memory as f64 * 1024.0 / total as f64 }
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

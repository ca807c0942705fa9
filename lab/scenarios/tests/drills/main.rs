//! Repair tests, called drills. Each damages a node's kernel state as a user or another program might. The agent must repair it
//! quickly, and unaffected pods must lose no packets.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

mod advertise;
mod pods;
mod rest;
mod scene;
mod table;
mod uplink;

use std::time::{Duration, Instant};

use scene::DrillFixture;
use table::{DRILLS, Drill};
use tartan_scenarios::figures;

/// Maximum time for a repair: five times the target.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(5);

fn drills(attachment: &str) -> impl Iterator<Item = &'static Drill> {
    let only = std::env::var("TARTAN_DRILL").unwrap_or_default();
    DRILLS.iter().filter(move |drill| drill.attachments.contains(&attachment) && drill.name.contains(&only))
}

/// Runs a drill twice, and returns the repair time. The first run pauses the agent, to prove that the damage changes the state.
/// The second run does not, and is retried once if it fails.
fn run_drill(scene: &mut DrillFixture, drill: &Drill) -> Result<Duration, String> {
    let (probes, start) = (scene.probes(drill.bystanders), Instant::now());
    scene.frozen_trial(drill.damage, REPAIR_TIMEOUT)?;
    drill.mend(scene);
    let first = scene.trial(drill.damage, REPAIR_TIMEOUT);
    drill.mend(scene);
    let time = first.or_else(|_| {
        let second = scene.trial(drill.damage, REPAIR_TIMEOUT);
        drill.mend(scene);
        second
    })?;
    scene.check_connectivity()?;
    // Each probe sends one packet per millisecond. On a busy machine, let it continue until it has sent half of that number.
    let due = u64::try_from(start.elapsed().as_millis()).expect("a short time");
    for probe in probes {
        let outcome = probe.finish_after(due / 2);
        if !outcome.lost.is_empty() {
            let (sent, lost) = (outcome.sent, outcome.lost);
            return Err(format!("bystanders lost {} of {sent}: {lost:?}", lost.len()));
        }
    }
    Ok(time)
}

fn run_all_drills(attachment: &str) {
    let mut scene = DrillFixture::new("t-drill", attachment);
    let foreign = scene.foreign();
    assert_eq!(
        foreign.iter().filter(|line| line.contains("203.0.113.0") || line.contains(".77 ")).count(),
        2
    );
    let mut wrong = String::new();
    for drill in drills(attachment) {
        match run_drill(&mut scene, drill) {
            Ok(time) => println!("{attachment}: {}: {:.1} ms", drill.name, time.as_secs_f64() * 1e3),
            Err(error) => wrong += &format!("{attachment}: {}:\n{error}\n", drill.name),
        }
    }
    assert!(wrong.is_empty(), "{wrong}");
    assert_eq!(scene.foreign(), foreign, "state that is not Tartan's was changed");
    scene.lab.assert_full(9, &[]);
}

#[test]
fn damage_is_repaired_with_routed_pods() {
    run_all_drills("routed");
}

#[test]
fn damage_is_repaired_with_bridged_pods() {
    run_all_drills("bridge");
}

/// The number of damages in a burst, and the default number of bursts. `TARTAN_HAILS` overrides the number of bursts; `cargo
/// xtask soak` raises it.
const BURST_SIZE_AND_COUNT: (usize, u64) = (12, 3);

#[test]
fn bursts_of_random_damage_are_repaired() {
    let hails =
        std::env::var("TARTAN_HAILS").map_or(BURST_SIZE_AND_COUNT.1, |text| text.parse().expect("a number"));
    for attachment in ["routed", "bridge"] {
        let mut scene = DrillFixture::new("t-hail", attachment);
        // Skip the damages that need manual cleanup, because the agent cannot undo them.
        let damages: Vec<_> = drills(attachment).filter(|drill| drill.mend.is_none()).collect();
        for seed in 1..=hails {
            // A linear congruential generator (Knuth, MMIX), so that a seed always gives the same burst.
            let mut state = seed;
            let mut roll = |sides: u64| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                (state >> 33) % sides
            };
            let hail: Vec<_> = (0..BURST_SIZE_AND_COUNT.0)
                .map(|_| (damages[roll(damages.len() as u64) as usize], Duration::from_micros(roll(20_000))))
                .collect();
            let story: Vec<&str> = hail.iter().map(|(drill, _)| drill.name).collect();
            let hail = hail.iter().map(|(drill, pause)| (drill.damage, *pause));
            let weathered =
                scene.hail(hail, REPAIR_TIMEOUT).and_then(|time| scene.check_connectivity().map(|()| time));
            let time =
                weathered.unwrap_or_else(|wrong| panic!("{attachment}, seed {seed}: {story:#?}\n{wrong}"));
            println!("{attachment}, seed {seed}: {:.1} ms", time.as_secs_f64() * 1e3);
        }
    }
}

/// Number of measurements for each kind of damage.
const TRIALS: usize = 5;

#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn bench_drills() {
    figures::table(
        "Repairs",
        &format!(
            "Another process deletes or changes one of Tartan's routes, neighbors, interfaces or sysctls. The time ends when the \
         whole state is restored. Each kind of damage occurs {TRIALS} times. Dual stack."
        ),
    );
    for attachment in ["bridge", "routed"] {
        let mut scene = DrillFixture::new("bench", attachment);
        let mut times = Vec::new();
        for drill in drills(attachment) {
            times.extend((0..TRIALS).map(|_| measure(&mut scene, drill)));
        }
        let what = format!("{} kinds of damage, `attachment: {attachment}`", times.len() / TRIALS);
        figures::spread(&what, times, &[(99, 1000.0)]);
    }
    println!("BENCH-END");
}

/// Measures one repair. Lets the node be idle for a moment first, as a real node usually is.
fn measure(scene: &mut DrillFixture, drill: &Drill) -> Duration {
    std::thread::sleep(Duration::from_millis(150));
    let time =
        scene.trial(drill.damage, REPAIR_TIMEOUT).unwrap_or_else(|wrong| panic!("{}: {wrong}", drill.name));
    drill.mend(scene);
    time
}

//! Compares the sleeve, Tartan's userspace tunnel, with VXLAN in the kernel.

use tartan_model::Family;
use tartan_scenarios::figures::{aim, below, header, row, section};
use tartan_scenarios::traffic::Way;
use tartan_scenarios::{Lab, lock};

use crate::stand_in::ManualNetwork;
use crate::{ROUNDS, WARM_UP, median, pods};

/// The results of one network in one round, or their medians.
#[derive(Clone, Copy)]
struct Sample {
    gigabits: f64,
    cpu_per_gigabyte: f64,
    round_trip_us: f64,
}

impl Sample {
    fn take(way: &Way) -> Sample {
        let (gigabits, cpu_per_gigabyte) = way.free_stream();
        Sample { gigabits, cpu_per_gigabyte, round_trip_us: way.round_trip() }
    }

    fn median(samples: &[Sample]) -> Sample {
        let of = |value: fn(&Sample) -> f64| median(samples.iter().map(value).collect());
        Sample {
            gigabits: of(|it| it.gigabits),
            cpu_per_gigabyte: of(|it| it.cpu_per_gigabyte),
            round_trip_us: of(|it| it.round_trip_us),
        }
    }
}

#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn compare() {
    let _lock = lock();
    let labs = [
        ("bench-sleeve", "--set paths=[sleeve]"),
        ("bench-encrypted", "--set paths=[sleeve] --set encryption=required --store gossip"),
    ]
    .map(|(name, flags)| {
        let flags = format!("--preset canal --nodes 2 --pods 1 --family ipv4 {flags}");
        let lab = Lab::beside(name, &Vec::from_iter(flags.split(' ')));
        lab.assert_full(2, &[]);
        lab
    });
    let [bare, again] =
        labs.each_ref().map(|lab| ManualNetwork::overlay(lab, Family::Ipv4, Family::Ipv4).pods());
    let ways = [bare, again, pods(&labs[0]), pods(&labs[1])];
    let mut samples: [Vec<Sample>; 4] = Default::default();
    for round in 0..WARM_UP + ROUNDS {
        for at in (0..ways.len()).map(|turn| (round + turn) % ways.len()) {
            samples[at].push(Sample::take(&ways[at]));
        }
    }
    print(samples.map(|samples| Sample::median(&samples[WARM_UP..])));
}

fn print([bare, again, plain, encrypted]: [Sample; 4]) {
    section(
        "The sleeve",
        &format!(
            "Tartan's userspace tunnel between pods on two nodes: preset `canal` with `paths: [sleeve]`, IPv4. One TCP stream may use \
             all cores. Figures are medians of {ROUNDS} rounds, relative to the stand-in for bare VXLAN."
        ),
    );
    println!("| Tunnel | Throughput ↑ | CPU time per GB ↓ | Round trip ↓ |\n|---|---|---|---|");
    for (name, it) in [("Sleeve", plain), ("Encrypted sleeve", encrypted), ("A/A control: bare VXLAN", again)]
    {
        println!(
            "| {name} | {:.2} | {:.2} | {:.2} |",
            it.gigabits / bare.gigabits,
            it.cpu_per_gigabyte / bare.cpu_per_gigabyte,
            it.round_trip_us / bare.round_trip_us
        );
    }
    println!();
    header();
    for (what, ratio) in [
        ("Throughput: sleeve / bare VXLAN", plain.gigabits / bare.gigabits),
        ("Throughput: encrypted sleeve / sleeve", encrypted.gigabits / plain.gigabits),
    ] {
        row(what, &format!("{ratio:.2}"), &aim("at least 0.5", ratio >= 0.5));
    }
    below("Time that the sleeve adds to a round trip", plain.round_trip_us - bare.round_trip_us, 40.0, "µs");
    println!("BENCH-END");
}

//! Measures how long a new pod waits while a deleted pod's entries are removed from a large conntrack table.

use std::net::{IpAddr, UdpSocket};
use std::path::Path;
use std::time::{Duration, Instant};

use tartan_scenarios::{Container, Lab, figures, inside};

use crate::add_pods;

const ENTRIES: usize = 100_000;
const ROUNDS: usize = 10;
const MAX_DELAY_MS: f64 = 50.0;
/// In each round, the ADD during a DEL starts this much later than in the one before.
const STEP: Duration = Duration::from_millis(30);
const REST: Duration = Duration::from_millis(700);

/// Creates conntrack entries with datagrams from a pod.
fn fill(netns: &Path, to: IpAddr, count: usize) {
    for first in (0..count).step_by(10_000) {
        let socket =
            inside(netns, || UdpSocket::bind(("0.0.0.0", 20_000 + (first / 10_000) as u16))).unwrap();
        (0..10_000.min(count - first))
            .for_each(|number| drop(socket.send_to(b"", (to, 10_000 + number as u16))));
    }
}

fn timed_add(container: &Container, addresses: &[IpAddr]) -> (Vec<IpAddr>, Duration) {
    let start = Instant::now();
    (container.add_as("pod", addresses), start.elapsed())
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn deleting_a_pod_barely_delays_the_next_one() {
    let lab = Lab::up("t-crowded", &["--preset", "canal", "--nodes", "1", "--pods", "0"]);
    add_pods(&lab, &["client@n1", "server@n1"]);
    lab.on_node("n1", &["sysctl", "-qw", "net.netfilter.nf_conntrack_udp_timeout=3600"]);
    let server = lab.addresses("default/server")[0];
    let count = || lab.on_node("n1", &["conntrack", "-C"]).trim().parse::<usize>().unwrap();
    // Returns the times of an ADD at rest, of a DEL, and of the ADD during that DEL or directly after it.
    let round = |number: usize, own_entries: usize, reuses: bool| {
        let [old, new] = [1, 2].map(|number| Container::make(&lab, "n1", number));
        let (addresses, at_rest) = timed_add(&old, &[]);
        fill(&old.netns(), server, own_entries);
        std::thread::sleep(REST);
        assert!(count() >= ENTRIES);
        let times = std::thread::scope(|scope| {
            let deletion = scope.spawn(|| old.call("DEL"));
            std::thread::sleep(STEP / 3 + STEP * number as u32);
            while reuses && !deletion.is_finished() {
                std::thread::sleep(STEP / 30);
            }
            let (_, delayed) = timed_add(&new, if reuses { &addresses } else { &[] });
            let (run, deleted) = deletion.join().unwrap();
            run.ok();
            [at_rest, deleted, delayed]
        });
        new.del();
        std::thread::sleep(REST);
        times
    };
    let mut delays = Vec::new();
    let mut measure = |what: &str, rounds: usize, own_entries: usize, reuses: bool| {
        let all: Vec<[Duration; 3]> = (0..rounds).map(|number| round(number, own_entries, reuses)).collect();
        let quantile = |column: usize, share| {
            figures::quantile(&mut all.iter().map(|it| it[column]).collect::<Vec<_>>(), share)
        };
        let [median, longest] = [0.5, 1.0].map(|share| quantile(2, share) - quantile(0, 0.5));
        let figure = format!(
            "{median:.1} ms later, at most {longest:.1} ms; the DEL takes {:.0} ms",
            quantile(1, 0.5)
        );
        figures::row(what, &figure, "50 ms");
        delays.push(longest);
    };
    measure("ADD during the DEL of a pod that has all entries", ROUNDS, ENTRIES, false);
    fill(&lab.netns("default_client"), server, ENTRIES);
    measure("ADD during the DEL of a pod that has 100 of them", ROUNDS, 100, false);
    measure("ADD at that pod's address, directly after its DEL", ROUNDS, 100, true);
    assert!(delays.iter().all(|delay| *delay <= MAX_DELAY_MS), "{delays:?}");
}

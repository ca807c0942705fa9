//! Measures how a large conntrack table delays the deletion of a pod, and the pods that are added meanwhile.

use std::net::{IpAddr, UdpSocket};
use std::path::Path;
use std::time::{Duration, Instant};

use tartan_scenarios::{Container, Lab, figures, inside};

use crate::add_pods;

const ENTRIES: usize = 100_000;
const ROUNDS: usize = 10;
const MAX_DELAY_MS: f64 = 50.0;
/// How many times as long a DEL may take as with an empty table.
const MAX_DEL_RATIO: f64 = 2.0;
/// In each round, the ADD after a DEL starts this much later than in the one before.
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

/// Adds a pod with `own_entries` conntrack entries, deletes it, and adds another one. Returns the times of the first ADD, the DEL
/// and the second ADD. With `reuses`, the second pod gets the first one's address.
fn replace_pod(lab: &Lab, round: usize, own_entries: usize, reuses: bool) -> [Duration; 3] {
    let [old, new] = [1, 2].map(|number| Container::make(lab, "n1", number));
    let (addresses, at_rest) = timed_add(&old, &[]);
    fill(&old.netns(), lab.addresses("default/server")[0], own_entries);
    let address = addresses[0].to_string();
    let has_entries = || !lab.on_node("n1", &["conntrack", "-L", "-s", &address]).is_empty();
    assert_eq!(has_entries(), own_entries > 0);
    std::thread::sleep(REST);
    let (run, deleted) = old.call("DEL");
    run.ok();
    if !reuses {
        std::thread::sleep(STEP * round as u32);
    }
    let (_, delayed) = timed_add(&new, if reuses { &addresses } else { &[] });
    assert!(!reuses || !has_entries(), "the new pod has inherited conntrack entries");
    new.del();
    std::thread::sleep(REST);
    [at_rest, deleted, delayed]
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn a_large_table_barely_delays_del_and_add() {
    let lab = Lab::up("t-crowded", &["--preset", "canal", "--nodes", "1", "--pods", "0"]);
    add_pods(&lab, &["client@n1", "server@n1"]);
    lab.on_node("n1", &["sysctl", "-qw", "net.netfilter.nf_conntrack_udp_timeout=3600"]);
    // Returns the median time of a DEL, and the median and the longest delay of the following ADD, in milliseconds.
    let measure = |own_entries: usize, reuses: bool| {
        let all: Vec<_> = (0..ROUNDS).map(|round| replace_pod(&lab, round, own_entries, reuses)).collect();
        let quantile = |column: usize, share| {
            figures::quantile(&mut all.iter().map(|it| it[column]).collect::<Vec<_>>(), share)
        };
        [quantile(1, 0.5), quantile(2, 0.5) - quantile(0, 0.5), quantile(2, 1.0) - quantile(0, 0.5)]
    };
    let [empty, ..] = measure(0, false);
    let all = measure(ENTRIES, false);
    fill(&lab.netns("default_client"), lab.addresses("default/server")[0], ENTRIES);
    assert!(lab.on_node("n1", &["conntrack", "-C"]).trim().parse::<usize>().unwrap() >= ENTRIES);
    let (some, reused) = (measure(100, false), measure(100, true));
    for (what, [del, median, longest]) in [
        ("A pod with all entries is deleted", all),
        ("A pod with 100 of them is deleted", some),
        ("The next pod gets its address", reused),
    ] {
        let ratio = del / empty;
        let figure = format!(
            "DEL takes {ratio:.2} times {empty:.1} ms; the next ADD {median:.1} ms longer, at most {longest:.1} ms"
        );
        figures::row(what, &figure, "");
    }
    for [del, _, longest] in [all, some] {
        assert!(del <= MAX_DEL_RATIO * empty && longest <= MAX_DELAY_MS);
    }
}

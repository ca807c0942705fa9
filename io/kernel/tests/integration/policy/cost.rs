//! Measures how long transactions on the policy table take. To print the figures, run `cargo test -p tartan-kernel cost
//! -- --ignored --nocapture`.

use std::time::{Duration, Instant};

use tartan_dataplane::policy::Direction::Ingress;
use tartan_dataplane::{Row, Step};
use tartan_kernel::Kernel;

use super::fixtures::{binding, create_all, identity, local_pod, member, peer_set, policy_table};
use crate::common::{Scratch, apply_ok, change, remove};

fn address(number: u32) -> String {
    std::net::Ipv4Addr::from(0x0a00_0000 + number).to_string()
}

/// Creates a peer set with `members` members, and `pods` pods that accept connections from all of them.
fn fill(kernel: &mut Kernel, members: u32, pods: u32) {
    let mut rows = vec![policy_table(0), peer_set(1, Ingress, &[("192.168.0.0", "192.168.255.255")])];
    rows.extend((0..members).map(|number| member(1, &address(number))));
    rows.push(identity(3, Ingress, &[(80, 80, 1), (443, 443, 1)], 1));
    rows.extend((0..pods).map(|number| binding(Ingress, &address(1 << 20 | number), 3)));
    rows.extend((0..pods).map(|number| local_pod(&address(1 << 20 | number))));
    let started = Instant::now();
    apply_ok(kernel, &create_all(&rows));
    println!("{members} members, {pods} pods: made in {:?}", started.elapsed());
}

/// Runs `each` 41 times, and returns the median and the maximum duration.
fn measure(mut each: impl FnMut(u64)) -> (Duration, Duration) {
    let mut times: Vec<Duration> = (0..41)
        .map(|round| {
            let started = Instant::now();
            each(round);
            started.elapsed()
        })
        .collect();
    times.sort();
    (times[times.len() / 2], times[times.len() - 1])
}

/// Replaces one member of the peer set and advances the epoch.
fn replace(kernel: &mut Kernel, round: u64) {
    let number = |round: u64| address(u32::try_from(round).unwrap());
    let steps: Vec<Step> = vec![
        change(&policy_table(round), &policy_table(round + 1)),
        Step::Create { row: member(1, &number(500_000 + round)) },
        remove(member(1, &number(round))),
    ];
    apply_ok(kernel, &steps);
    kernel.poll_events();
}

#[test]
fn a_small_change_costs_little_with_ten_thousand_members() {
    let scratch = Scratch::new();
    let mut kernel = scratch.kernel();
    fill(&mut kernel, 10_000, 100);
    let (median, max) = measure(|round| replace(&mut kernel, round));
    println!("one member and the epoch: {median:?}, at most {max:?}");
    assert!(median < Duration::from_millis(50), "{median:?}");
}

#[test]
#[ignore = "takes long"]
fn costs_by_size() {
    for (members, pods) in
        [(100, 10), (1000, 100), (10_000, 100), (10_000, 1000), (100_000, 100), (100_000, 10_000)]
    {
        let scratch = Scratch::new();
        let mut kernel = scratch.kernel();
        fill(&mut kernel, members, pods);
        let (median, max) = measure(|round| replace(&mut kernel, round));
        println!("  one member and the epoch: {median:?}, at most {max:?}");
        let (median, max) = measure(|round| {
            apply_ok(&mut kernel, &[change(&policy_table(41 + round), &policy_table(42 + round))])
        });
        println!("  the epoch: {median:?}, at most {max:?}");
        let put = |round: u64| member(1, &address(600_000 + round as u32));
        let (median, max) = measure(|round| apply_ok(&mut kernel, &[Step::Create { row: put(round) }]));
        println!("  one member: {median:?}, at most {max:?}");
        let pod = |round: u64| address(1 << 22 | round as u32);
        let (median, max) = measure(|round| {
            let rows: [Row; 2] = [binding(Ingress, &pod(round), 3), local_pod(&pod(round))];
            apply_ok(&mut kernel, &create_all(&rows));
        });
        println!("  a pod: {median:?}, at most {max:?}");
        let started = Instant::now();
        let rows = kernel.read_policy().unwrap().len();
        println!("  {rows} rows read in {:?}", started.elapsed());
    }
}

//! Runs the election on a simulated link.
#![allow(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing, reason = "tests panic on failure")]

mod link;
mod routed;

use std::num::NonZeroU16;
use std::time::Duration;

use tartan_model::{Mac, NodeId};
use tartan_services::election::{
    Ballot, Beacon, Cluster, Election, Fitness, Holding, Message, RateLimit, TICK,
};

use link::{FOREIGN, Link, Switch};

/// The seconds within which clients reach a working node after the last change of the faults, if they receive its announcements.
const RECOVERY_SECONDS: f64 = 20.0;
/// The limit for a client that has missed the announcements, and whose cache never expires.
const REFRESH_SECONDS: f64 = 45.0;

fn add_fault(link: &mut Link, history: &mut Vec<String>) {
    let node = link.random(link.nodes.len());
    let kind = link.random(15);
    history.push(format!("{:?}: fault {kind} on n{node}", link.now));
    match kind {
        0 | 1 => link.stop(node),
        2 => link.start(node),
        3 => link.nodes[node].has_carrier ^= true,
        4 | 5 => link.nodes[node].side ^= 1,
        6 => link.nodes[node].is_cut_off ^= true,
        7 => link.nodes[node].is_detached ^= true,
        8 => link.remove(node),
        9 | 10 => link.revision += 1,
        11 => link.nodes[node].is_excluded ^= true,
        12 => link.change_mac(node),
        13 => link.loss_percent = [0, 10, 40][link.random(3)],
        _ => link.clients[0].clear(),
    }
}

/// `TARTAN_ELECTION_SEEDS` sets the number of seeds.
#[test]
fn clients_reach_a_working_node_after_any_faults() {
    let seeds: u64 = std::env::var("TARTAN_ELECTION_SEEDS").map_or(300, |it| it.parse().unwrap());
    let mut slowest = [0.0_f64; 2];
    let mut broken = 0;
    let mut phantoms = 0;
    for seed in 0..seeds {
        let mut link = Link::new(2 + seed as usize % 4, 3, seed);
        link.switch = [Switch::Floods, Switch::AlsoAnswers, Switch::OnlyAnswers][link.random(3)];
        link.run(3.0);
        let mut history = Vec::new();
        for _ in 0..=link.random(10) {
            add_fault(&mut link, &mut history);
            let pause = [0.1, 0.6, 1.5, 4.0, 12.0][link.random(5)];
            link.run(pause);
        }
        // The faults stay, except that one node works and that frames arrive.
        let survivor = link.random(link.nodes.len());
        link.repair(survivor);
        link.loss_percent = 0;
        if link.has_phantom_host(survivor) {
            // This lasts until the switch forgets its entries.
            phantoms += 1;
            link.switch = Switch::Floods;
        }
        broken += u64::from(!link.clients_are_served());
        let needs_refresh = link.has_lost_announcements;
        let seconds = link.time_until_lasting(60.0, Link::clients_are_served);
        let limit = if needs_refresh { REFRESH_SECONDS } else { RECOVERY_SECONDS };
        assert!(seconds <= limit, "seed {seed}: {seconds} s, n{survivor} works, {history:#?}\n{link}");
        assert!(link.clients_know_the_holders(), "seed {seed}: n{survivor} works, {history:#?}\n{link}");
        slowest[usize::from(needs_refresh)] = seconds.max(slowest[usize::from(needs_refresh)]);
    }
    assert!(broken > seeds / 10, "only {broken} seeds end with an outage");
    assert!(phantoms <= seeds / 50, "{phantoms} seeds end with a phantom host");
    println!(
        "{seeds} seeds, {broken} with an outage, {phantoms} with a phantom host; slowest without and with lost announcements: {slowest:?} s"
    );
}

fn settled(nodes: usize, addresses: u16) -> (Link, usize) {
    let mut link = Link::new(nodes, addresses, 1);
    link.run(20.0);
    assert!(link.clients_know_the_holders(), "{link}");
    let holder = link.holders(link.addresses[0])[0];
    (link, holder)
}

#[test]
fn addresses_stay_while_agents_are_down_and_nothing_changes() {
    let (mut link, holder) = settled(4, 20);
    let before = link.clients.clone();
    let is_unchanged = |link: &Link| link.clients == before && link.clients_know_the_holders();
    link.stop(holder);
    assert!(link.time_until_lasting(60.0, is_unchanged) <= 0.0);
    (0..4).for_each(|node| link.stop(node));
    link.revision += 1;
    for node in 0..4 {
        assert!(link.time_until_lasting(2.0, is_unchanged) <= 0.0);
        link.start(node);
    }
    assert!(link.time_until_lasting(30.0, is_unchanged) <= 0.0);
}

#[test]
fn a_pulled_cable_costs_less_than_two_seconds() {
    check_pulled_cable(3, 1, true, false);
    check_pulled_cable(3, 100, false, false);
    check_pulled_cable(3, 100, true, true);
}

#[test]
#[ignore = "a minute: cargo xtask soak"]
fn large_clusters_fail_over_as_quickly_and_are_as_quiet() {
    check_pulled_cable(30, 1000, true, false);
    check_idle_traffic(10, 200);
    check_idle_traffic(3, 1000);
}

fn check_pulled_cable(nodes: usize, addresses: u16, has_agent: bool, drops_beacons: bool) {
    let mut link = Link::new(nodes, addresses, 1);
    link.drops_beacons = drops_beacons;
    link.run(if drops_beacons { 60.0 } else { 4.0 });
    let holder = link.holders(link.addresses[0])[0];
    if !has_agent {
        link.stop(holder);
        link.run(5.0);
    }
    link.nodes[holder].has_carrier = false;
    let seconds = link.time_until_lasting(3.0, Link::clients_are_served);
    assert!((0.5..1.6).contains(&seconds), "{nodes} nodes, {addresses} addresses: {seconds} s");
}

#[test]
fn the_node_that_served_the_clients_wins_after_a_partition() {
    for isolated in 0..3 {
        let (mut link, _) = settled(3, 10);
        link.nodes[isolated].side = 1;
        link.run(15.0);
        let before = link.clients.clone();
        link.nodes[isolated].side = 0;
        link.run(3.0);
        assert!(link.clients == before && link.clients_know_the_holders(), "{link}");
    }
}

#[test]
fn idle_traffic_does_not_grow_with_the_addresses() {
    check_idle_traffic(3, 2);
    check_idle_traffic(3, 200);
}

fn check_idle_traffic(nodes: usize, addresses: u16) {
    let (mut link, holder) = settled(nodes, addresses);
    assert!(link.peak_rate(35.0) <= 3, "{nodes} nodes, {addresses} addresses");
    link.stop(holder);
    let rate = link.peak_rate(10.0);
    assert!(rate <= 12, "{nodes} nodes, {addresses} addresses, one agent down: {rate}");
}

#[test]
fn a_failover_obeys_the_rate_limit() {
    let (mut link, holder) = settled(3, 200);
    link.rate_limit = NonZeroU16::new(5);
    (0..3).for_each(|node| link.start(node));
    link.run(5.0);
    link.nodes[holder].has_carrier = false;
    // The limit applies to each family.
    assert_eq!(link.peak_rate(8.0), 10);
    assert!(link.clients_know_the_holders());
}

#[test]
fn another_host_keeps_its_address() {
    let mut link = Link::new(3, 1, 1);
    link.has_foreign_host = true;
    assert!(link.time_until_lasting(60.0, |it| it.holders(it.addresses[0]).is_empty()) <= 0.0);
    assert_eq!(link.clients[0][&link.addresses[0]], FOREIGN);
    link.has_foreign_host = false;
    assert!(link.time_until_lasting(10.0, Link::clients_know_the_holders) < 6.0);
    link.has_foreign_host = true;
    assert!(link.time_until_lasting(30.0, |it| it.holders(it.addresses[0]).is_empty()) < 6.0);
}

#[test]
fn a_removed_holder_that_cannot_be_evicted_loses_the_clients() {
    let (mut link, holder) = settled(3, 1);
    link.nodes[holder].ignores_evictions = true;
    link.stop(holder);
    link.remove(holder);
    link.run(5.0);
    for _ in 0..20 {
        link.clients[0].clear();
        assert!(link.time_until_lasting(10.0, Link::clients_are_served) < 0.2);
    }
    assert_eq!(link.holders(link.addresses[0]).len(), 2);
}

#[test]
fn an_excluded_holder_answers_until_its_successor_does() {
    let (mut link, holder) = settled(3, 1);
    link.nodes[holder].is_excluded = true;
    assert!(link.time_until_lasting(1.5, |it| !it.holders(it.addresses[0]).is_empty()) <= 0.0);
    assert!(link.clients_know_the_holders() && link.holders(link.addresses[0]) != [holder]);
}

#[test]
fn another_clusters_node_keeps_its_address_without_its_agent() {
    let address = [192, 0, 2, 9].into();
    let [own, other] = [1, 2].map(|it| NodeId::from_bytes([it; 16]));
    let cluster = Cluster { own, members: [own].into(), silent: [].into(), is_current: true };
    let mut election = Election::new(cluster, Mac::from_bytes([2; 6]), Duration::ZERO);
    election.set_ballots(
        [(address, Ballot::new(address, own, vec![(own, "n1")]))].into(),
        &[].into(),
        Duration::ZERO,
    );
    let held = [(address, Holding { fitness: Fitness::Fit, revision: 7 })].into();
    election.receive_beacon(
        FOREIGN,
        &Beacon { node: other, was_alone: false, covers: address..=address, held },
        TICK,
    );
    for now in (1..1000).map(|tick| TICK * tick) {
        for message in election.poll(true, &mut RateLimit::new(None), now) {
            assert!(matches!(message, Message::Ask(..) | Message::Beacon(_)), "{message:?}");
        }
        election.receive_answer(address, FOREIGN, now);
    }
}

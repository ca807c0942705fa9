//! Property tests and example-based tests of the probe engine.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use proptest::prelude::*;
use tartan_model::{Family, NodeId, Path};
use tartan_probe::{
    ConnectivityCheck, Echo, EchoKind, Engine, Health, Moment, PathSet, Probe, ProbeTarget, Reply, Sent,
    decode, encode,
};

const LOCAL: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 0));
const FULL: u32 = 1450;
const NARROW: u16 = 1250;

fn id(number: u32) -> NodeId {
    let [a, b, c, d] = number.to_be_bytes();
    NodeId::from_bytes([1, a, b, c, d, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0])
}

fn remote(number: u32) -> IpAddr {
    IpAddr::V4(Ipv4Addr::from_bits(0x0a01_0000 + number))
}

fn probe_target(number: u32) -> ProbeTarget {
    ProbeTarget {
        network: "default".parse().unwrap(),
        path: Path::Vxlan,
        local: LOCAL,
        remote: remote(number),
        full: FULL.try_into().unwrap(),
        device: None,
        underlay: None,
        vxlan: None,
    }
}

fn small(packets: u64) -> Sent {
    Sent { packets, bytes: packets * 100 }
}

/// Returns a probe target on the `direct` path, without a tunnel.
fn direct(number: u32) -> ProbeTarget {
    ProbeTarget { path: Path::Direct, ..probe_target(number) }
}

/// The simulated condition of the link to a peer: which probes pass, and whether the peer's own probes arrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wire {
    Whole,
    Cut,
    OneWay,
    /// Packets of up to [`NARROW`] bytes pass.
    Narrow,
    /// This percentage of the round trips fails.
    Lossy(u64),
}

/// An engine on a simulated network. Time advances in steps of 10 ms.
struct World {
    engine: Engine,
    now: Moment,
    wires: BTreeMap<IpAddr, Wire>,
    delay: Duration,
    answers: Vec<(Moment, Reply)>,
    nonce: u64,
    sent: u64,
    /// The number of large probes that were sent.
    large: u64,
    random: u64,
}

impl World {
    fn new(peers: u32) -> World {
        let mut engine = Engine::new();
        for number in 0..peers {
            engine.set(id(number), vec![probe_target(number)], Moment::ZERO);
        }
        let wires = (0..peers).map(|number| (remote(number), Wire::Whole)).collect();
        World {
            engine,
            now: Moment::ZERO,
            wires,
            delay: Duration::from_millis(1),
            answers: Vec::new(),
            nonce: 0,
            sent: 0,
            large: 0,
            random: 1,
        }
    }

    fn wire(&mut self, number: u32, wire: Wire) {
        self.wires.insert(remote(number), wire);
    }

    fn take(&mut self, probe: &Probe) {
        self.sent += 1;
        self.large += u64::from(probe.length.is_some());
        // A linear congruential generator (Knuth, MMIX).
        self.random = self.random.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        let passes = match self.wires[&probe.remote] {
            Wire::Whole => true,
            Wire::Lossy(percent) => (self.random >> 33) % 100 >= percent,
            Wire::Narrow => probe.length.is_none_or(|length| length <= NARROW),
            Wire::Cut | Wire::OneWay => false,
        };
        if passes {
            let reply = Reply { from: probe.remote, nonce: probe.nonce };
            self.answers.push((self.now + self.delay, reply));
        }
    }

    /// Runs the simulation until `until` returns true, and returns the elapsed time. Returns `None` if `most` elapses first.
    fn run(&mut self, most: Duration, mut until: impl FnMut(&Engine) -> bool) -> Option<Duration> {
        let start = self.now;
        while self.now < start + most {
            self.now += Duration::from_millis(10);
            let now = self.now;
            let (come, rest) = self.answers.drain(..).partition(|(at, _)| *at <= now);
            self.answers = rest;
            let come: Vec<(Moment, Reply)> = come;
            come.into_iter().for_each(|(_, reply)| self.engine.answered(reply, now));
            // The peers also send their own probes, once per second.
            if now.as_millis() % 1000 == 500 {
                let heard: Vec<IpAddr> = self
                    .wires
                    .iter()
                    .filter(|(_, wire)| **wire != Wire::Cut)
                    .map(|(from, _)| *from)
                    .collect();
                let (kind, lossy) = (EchoKind::Request, PathSet::default());
                let echo = Echo { kind, id: 0, sequence: 0, nonce: 0, lossy, is_padded: false };
                heard.into_iter().for_each(|from| self.engine.heard(from, &echo, now));
            }
            if self.engine.due().is_some_and(|due| due <= now) {
                let nonce = &mut self.nonce;
                let probes = self.engine.tick(now, &mut || {
                    *nonce += 1;
                    *nonce
                });
                probes.iter().for_each(|probe| self.take(probe));
            }
            if until(&self.engine) {
                return Some(self.now - start);
            }
        }
        None
    }

    fn rest(&mut self, seconds: u64) {
        self.run(Duration::from_secs(seconds), |_| false);
    }
}

const DETECTION_TIMEOUT: Duration = Duration::from_secs(3);

fn any_fault() -> impl Strategy<Value = (Wire, Health)> {
    prop_oneof![
        Just((Wire::Cut, Health::Dead)),
        Just((Wire::OneWay, Health::OneWay)),
        Just((Wire::Narrow, Health::LargeLost)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn faults_and_recoveries_are_detected_within_three_seconds(
        peers in 1u32..4, (wire, health) in any_fault(), phase in 0u64..100, delay in 1u64..300,
    ) {
        let mut world = World::new(peers);
        world.delay = Duration::from_millis(delay);
        world.rest(5);
        prop_assert_eq!(world.engine.health(&id(0)), Health::Works);
        world.run(Duration::from_millis(phase * 10), |_| false);
        // Without traffic, large packets are tested less often.
        if wire == Wire::Narrow {
            world.engine.used(id(0), world.now + DETECTION_TIMEOUT, world.now + DETECTION_TIMEOUT);
        }
        world.wire(0, wire);
        let told = world.run(DETECTION_TIMEOUT, |engine| engine.health(&id(0)) == health);
        prop_assert!(told.is_some(), "{:?}", world.engine.health(&id(0)));
        world.rest(10);
        prop_assert_eq!(world.engine.health(&id(0)), health);
        for other in 1..peers {
            prop_assert_eq!(world.engine.health(&id(other)), Health::Works);
        }
        world.wire(0, Wire::Whole);
        prop_assert!(world.run(DETECTION_TIMEOUT, |engine| engine.health(&id(0)) == Health::Works).is_some());
    }

    #[test]
    fn a_dead_peer_with_traffic_is_detected_within_three_seconds_among_thousands(number in 0u32..3_000, phase in 0u64..100) {
        let mut world = World::new(3_000);
        world.rest(2);
        world.run(Duration::from_millis(phase * 10), |_| false);
        let now = world.now;
        // Report traffic slightly in the future, so that it is not attributed to a probe that this peer may just have been
        // sent.
        world.engine.used(id(number), now + Duration::from_millis(200), now + Duration::from_millis(200));
        world.rest(3);
        prop_assert_eq!(world.engine.health(&id(number)), Health::Works);
        world.wire(number, Wire::Cut);
        prop_assert!(world.run(DETECTION_TIMEOUT, |engine| engine.health(&id(number)) == Health::Dead).is_some());
    }

    #[test]
    fn a_fault_among_16_direct_peers_is_detected_within_three_seconds(
        (wire, health) in any_fault(), number in 0u32..16, phase in 0u64..100, delay in 1u64..300,
    ) {
        let mut world = World::new(16);
        (0..16).for_each(|number| world.engine.set(id(number), vec![direct(number)], Moment::ZERO));
        world.delay = Duration::from_millis(delay);
        world.rest(5);
        world.run(Duration::from_millis(phase * 10), |_| false);
        if wire == Wire::Narrow {
            [0, 1000].into_iter().for_each(|packets| world.engine.uplink_sent(small(packets), world.now));
        }
        world.wire(number, wire);
        let told = world.run(DETECTION_TIMEOUT, |engine| engine.health(&id(number)) == health);
        prop_assert!(told.is_some(), "{:?}", world.engine.health(&id(number)));
        world.wire(number, Wire::Whole);
        prop_assert!(world.run(DETECTION_TIMEOUT, |engine| engine.health(&id(number)) == Health::Works).is_some());
    }

    #[test]
    fn probe_rate_is_bounded_regardless_of_the_number_of_peers(
        dead in 0u32..3_000, busy in 0u32..3_000, without_tunnel: bool,
    ) {
        let mut world = World::new(3_000);
        if without_tunnel {
            (0..3_000).for_each(|number| world.engine.set(id(number), vec![direct(number)], Moment::ZERO));
        }
        let most = if without_tunnel { 16 } else { 0 };
        (0..dead).for_each(|number| world.wire(number, Wire::Cut));
        world.rest(1);
        let now = world.now + Duration::from_secs(5);
        (0..busy).for_each(|number| world.engine.used(id(number), now, now));
        world.sent = 0;
        world.rest(10);
        // Per second: two probes for each peer in a round's four groups, and five pairs of probes for each of 32 suspect peers.
        prop_assert!(world.sent <= 10 * (2 * (27 + most) + 2 * 5 * 32), "{} probes", world.sent);
        if dead == 0 {
            prop_assert!(world.sent <= 10 * 2 * (19 + most) + 2 * (19 + most), "{} probes", world.sent);
        }
    }

    #[test]
    fn an_idle_path_that_loses_large_packets_is_found_within_30_seconds_and_measured(idle in 3u64..60) {
        let mut world = World::new(1);
        world.rest(idle);
        world.wire(0, Wire::Narrow);
        prop_assert!(world.run(Duration::from_secs(30), |engine| engine.health(&id(0)) == Health::LargeLost).is_some());
        let is_measured = |engine: &Engine| engine.report(&id(0)).all(|target| target.path_mtu == Some(NARROW));
        prop_assert!(world.run(DETECTION_TIMEOUT, is_measured).is_some());
    }

    #[test]
    fn a_lossy_path_is_measured_and_recovers(random: u64) {
        let mut world = World { random, ..World::new(1) };
        world.rest(5);
        world.wire(0, Wire::Lossy(36));
        prop_assert!(world.run(Duration::from_secs(60), |engine| engine.lossy() == [id(0)]).is_some());
        let mut losses = Vec::new();
        for _ in 0..60 {
            world.rest(1);
            losses.extend(world.engine.report(&id(0)).filter(|target| target.is_lossy).map(|target| u64::from(target.loss)));
        }
        let mean = losses.iter().sum::<u64>() / losses.len() as u64;
        prop_assert!(losses.len() > 40 && (22..52).contains(&mean), "{losses:?}");
        world.wire(0, Wire::Whole);
        let is_clean = |engine: &Engine| engine.report(&id(0)).all(|target| target.loss == 0 && !target.is_lossy);
        prop_assert!(world.run(Duration::from_secs(8), is_clean).is_some());
    }

    #[test]
    fn a_short_outage_is_not_loss(millis in 100u64..3000) {
        let mut world = World::new(1);
        world.rest(5);
        world.wire(0, Wire::Cut);
        world.run(Duration::from_millis(millis), |_| false);
        world.wire(0, Wire::Whole);
        prop_assert!(world.run(Duration::from_secs(10), |engine| !engine.lossy().is_empty()).is_none());
    }

    #[test]
    fn an_echo_survives_encoding_and_decoding(sequence: u16, nonce: u64, number: u16, v6: bool, length in proptest::option::of(0u16..), lossy: u8) {
        let remote = if v6 { IpAddr::V6(Ipv6Addr::LOCALHOST) } else { LOCAL };
        let family = Family::of(remote);
        let lossy = PathSet::from_bits(lossy);
        let probe = Probe { local: remote, remote, sequence, nonce, length, device: None, lossy, vxlan: None };
        let message = encode(&probe, number);
        let echo = decode(family, &message).unwrap();
        prop_assert_eq!((echo.kind, echo.id, echo.sequence), (EchoKind::Request, number, sequence));
        prop_assert_eq!((echo.nonce, echo.lossy), (nonce, lossy));
        let header = if v6 { 40 } else { 20 };
        prop_assert_eq!(message.len() + header, usize::from(length.unwrap_or(0)).max(header + 25));
        if !v6 {
            let sum: u32 = message.chunks(2).map(|pair| u32::from(u16::from_be_bytes([pair[0], *pair.get(1).unwrap_or(&0)]))).sum();
            prop_assert_eq!((sum >> 16) + (sum & 0xffff), 0xffff);
        }
    }

    #[test]
    fn decoding_arbitrary_bytes_never_panics(bytes: Vec<u8>, v6: bool) {
        let _ = decode(if v6 { Family::Ipv6 } else { Family::Ipv4 }, &bytes);
    }

    #[test]
    fn replies_to_unknown_probes_are_ignored(nonce in 1_000_000u64.., number in 0u32..3) {
        let mut world = World::new(2);
        world.wire(0, Wire::Cut);
        world.wire(1, Wire::Cut);
        world.rest(5);
        for _ in 0..40 {
            let now = world.now;
            world.engine.answered(Reply { from: remote(number), nonce }, now);
            world.run(Duration::from_millis(100), |_| false);
        }
        prop_assert_eq!(world.engine.health(&id(0)), Health::Dead);
    }

    #[test]
    fn a_connectivity_check_probes_all_paths_and_finds_their_faults(wires in proptest::collection::vec(any_fault(), 0..40)) {
        let mut survey = ConnectivityCheck::new((0..wires.len() as u32).map(|number| (number, probe_target(number))));
        let (mut now, mut nonce, mut sent) = (Moment::ZERO, 0, 0);
        while !survey.is_done() {
            let probes = survey.tick(now, &mut || { nonce += 1; nonce });
            sent += probes.len();
            for probe in probes {
                let place = wires.iter().enumerate().position(|(number, _)| remote(number as u32) == probe.remote).unwrap();
                if wires[place].0 == Wire::Narrow && probe.length.is_none_or(|length| length <= NARROW) {
                    survey.answered(Reply { from: probe.remote, nonce: probe.nonce }, now + Duration::from_millis(1));
                }
            }
            now = survey.due(now);
            prop_assert!(now < Duration::from_secs(10));
        }
        prop_assert!(sent <= 64 * wires.len());
        for row in survey.into_rows() {
            let narrow = wires[row.whose as usize].0 == Wire::Narrow;
            prop_assert!(row.sent > 0 && row.full.is_none() && row.small.is_some() == narrow);
            prop_assert_eq!(row.path_mtu, narrow.then_some(NARROW));
        }
    }
}

#[test]
fn replies_are_matched_when_sequence_numbers_wrap() {
    const TARGETS: u32 = 33_000;
    let mut survey = ConnectivityCheck::new((0..TARGETS).map(|number| (number, probe_target(number))));
    let (mut now, mut nonce, mut probes) = (Moment::ZERO, 0, Vec::new());
    // Send all probes before the first one can time out.
    while probes.len() < 2 * TARGETS as usize {
        probes.extend(survey.tick(now, &mut || {
            nonce += 1;
            nonce
        }));
        now += Duration::from_nanos(1);
    }
    for probe in probes {
        survey.answered(Reply { from: probe.remote, nonce: probe.nonce }, now);
    }
    assert!(survey.is_done());
    assert!(survey.into_rows().iter().all(|row| row.small.is_some() && row.full.is_some()));
}

#[test]
fn nonces_are_unique_even_with_a_constant_random_source() {
    let mut engine = Engine::new();
    (0..3).for_each(|number| engine.set(id(number), vec![probe_target(number)], Moment::ZERO));
    // New peers are probed only after a short delay.
    let nonces: Vec<u64> = engine
        .tick(Moment::ZERO + Duration::from_secs(1), &mut || 0)
        .iter()
        .map(|probe| probe.nonce)
        .collect();
    let different: std::collections::BTreeSet<&u64> = nonces.iter().collect();
    assert!(nonces.len() > 3 && different.len() == nonces.len(), "{nonces:?}");
}

#[test]
fn an_idle_path_gets_one_small_probe_a_second_and_few_large_ones() {
    let mut world = World::new(1);
    world.rest(5);
    (world.sent, world.large) = (0, 0);
    world.rest(260);
    assert!(
        (259..=261).contains(&world.sent) && (9..=10).contains(&world.large),
        "{} {}",
        world.sent,
        world.large
    );
}

#[test]
fn an_underlay_ping_distinguishes_a_blocked_port_from_a_dead_link() {
    for (underlay, host_answers) in [(Wire::Whole, true), (Wire::Cut, false)] {
        let mut world = World::new(1);
        world.engine.set(
            id(0),
            vec![ProbeTarget { underlay: Some((LOCAL, remote(9))), ..probe_target(0) }],
            Moment::ZERO,
        );
        world.wire(9, underlay);
        world.rest(5);
        world.wire(0, Wire::Cut);
        world.run(DETECTION_TIMEOUT, |engine| engine.health(&id(0)) == Health::Dead).unwrap();
        assert_eq!(world.engine.report(&id(0)).next().unwrap().host_answers, Some(host_answers));
    }
}

#[test]
fn round_trip_time_uses_the_exact_send_and_receive_times() {
    let mut engine = Engine::new();
    engine.set(id(0), vec![probe_target(0)], Moment::ZERO);
    let (tick, delay, rtt) = (Duration::from_secs(1), Duration::from_millis(4), Duration::from_micros(120));
    for probe in engine.tick(tick, &mut || 7) {
        engine.sent(&probe, tick + delay);
        engine.answered(Reply { from: probe.remote, nonce: probe.nonce }, tick + delay + rtt);
    }
    assert_eq!(engine.report(&id(0)).next().unwrap().rtt, Some(rtt));
}

#[test]
fn one_lost_probe_does_not_mark_a_peer_dead() {
    let mut world = World::new(1);
    world.rest(4);
    world.wire(0, Wire::Cut);
    // Run until one probe has been lost.
    world.run(Duration::from_secs(2), |engine| engine.counters().lost[0] > 0).unwrap();
    world.wire(0, Wire::Whole);
    assert!(world.run(Duration::from_secs(10), |engine| engine.health(&id(0)) != Health::Works).is_none());
}

#[test]
fn a_flapping_target_takes_longer_to_recover() {
    let mut world = World::new(1);
    let mut times = Vec::new();
    for _ in 0..4 {
        world.wire(0, Wire::Whole);
        times.push(
            world.run(Duration::from_secs(10), |engine| engine.health(&id(0)) == Health::Works).unwrap(),
        );
        world.wire(0, Wire::Cut);
        world.run(Duration::from_secs(10), |engine| engine.health(&id(0)) == Health::Dead).unwrap();
    }
    assert!(times[3] > times[1] + Duration::from_secs(1), "{times:?}");
}

#[test]
fn probes_alone_do_not_trigger_a_traffic_check() {
    let mut world = World::new(2);
    let mut packets = 0;
    assert!(!world.engine.moved(small(packets), world.now));
    for _ in 0..10 {
        let before = world.sent;
        world.rest(1);
        // Count this node's probes, and its kernel's replies to the peers' probes.
        packets += world.sent - before + 2;
        assert!(!world.engine.moved(small(packets), world.now));
    }
    world.rest(1);
    // Two retransmissions of a connection whose large packets are lost.
    assert!(world.engine.moved(Sent { packets: packets + 2, bytes: small(packets).bytes + 2900 }, world.now));
}

/// A node that has lost its disk gets its blocks back under a new ID, before the old ID is removed.
#[test]
fn probes_from_a_reassigned_address_count_for_the_new_peer() {
    let mut world = World::new(1);
    world.rest(2);
    world.engine.set(id(1), vec![probe_target(0)], world.now);
    world.engine.set(id(0), Vec::new(), world.now);
    world.rest(5);
    assert_eq!(world.engine.health(&id(1)), Health::Works);
    world.wire(0, Wire::OneWay);
    assert!(world.run(DETECTION_TIMEOUT, |engine| engine.health(&id(1)) == Health::OneWay).is_some());
}

#[test]
fn a_removed_peer_is_not_probed() {
    let mut world = World::new(1);
    world.rest(2);
    world.engine.set(id(0), Vec::new(), world.now);
    world.sent = 0;
    world.rest(5);
    assert_eq!((world.sent, world.engine.due()), (0, None));
    assert_eq!(world.engine.take_changes().len(), 1);
}

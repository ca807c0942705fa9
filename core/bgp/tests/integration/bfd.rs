//! Tests of BFD between two in-memory systems, with a simulated clock.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::num::{NonZeroU8, NonZeroU32};
use std::time::Duration;

use proptest::prelude::*;
use tartan_bgp::bfd::{Failure, Monitor, MonitorOutput, Packet, State, Timing, Watch};

const INTERVAL: Duration = Duration::from_millis(200);
/// The time after which three packets have been missed.
const DETECTION_TIME: Duration = Duration::from_millis(600);
const SECOND: Duration = Duration::from_secs(1);

/// Two systems with the link between them.
struct Link {
    ends: [Monitor; 2],
    /// For each end, whether the packets that it sends arrive.
    carries: [bool; 2],
    /// Whether the kernel of each end runs.
    answers: [bool; 2],
    /// Number of packets that each end has sent. `last` holds the most recent one.
    sent: [usize; 2],
    last: [Option<Packet>; 2],
    /// The events that the monitors have reported, each with the index of its end.
    events: Vec<(usize, MonitorOutput)>,
    now: Duration,
}

fn address(end: usize) -> IpAddr {
    Ipv4Addr::new(10, 9, 0, u8::try_from(end + 1).unwrap()).into()
}

fn watch(probes_kernel: bool) -> Watch {
    Watch { timing: Timing { interval: INTERVAL, multiplier: NonZeroU8::new(3).unwrap() }, probes_kernel }
}

fn failed(at: usize, failure: Failure) -> (usize, MonitorOutput) {
    (at, MonitorOutput::Failed(address(1 - at), failure))
}

impl Link {
    fn new(probes_kernel: bool) -> Link {
        let end = |end: usize| {
            let mut monitor = Monitor::new(end as u64);
            let peers = BTreeMap::from([(address(1 - end), Some(watch(probes_kernel)))]);
            monitor.set_peers(&peers, Duration::ZERO);
            monitor
        };
        Link {
            ends: [end(0), end(1)],
            carries: [true; 2],
            answers: [true; 2],
            sent: [0; 2],
            last: [None; 2],
            events: Vec::new(),
            now: Duration::ZERO,
        }
    }

    /// Returns a link on which both ends are up, with the list of events cleared.
    fn up(probes_kernel: bool) -> Link {
        let mut link = Link::new(probes_kernel);
        link.run(SECOND);
        assert_eq!(link.states(), [State::Up; 2]);
        let ups = [0, 1].map(|end| (end, MonitorOutput::Up(address(1 - end))));
        assert!(link.events.len() == 2 && ups.iter().all(|up| link.events.contains(up)), "{:?}", link.events);
        link.events.clear();
        link
    }

    /// Runs the simulation for the given duration.
    fn run(&mut self, time: Duration) {
        let until = self.now + time;
        loop {
            self.exchange();
            let next = self.ends.iter().filter_map(Monitor::deadline).min();
            let Some(next) = next.filter(|next| *next <= until) else { break };
            self.now = self.now.max(next);
            for end in &mut self.ends {
                end.tick(self.now);
            }
        }
        self.now = until;
    }

    fn exchange(&mut self) {
        loop {
            let outputs = [0, 1].map(|end| self.ends[end].take_outputs());
            if outputs.iter().all(Vec::is_empty) {
                return;
            }
            for (end, outputs) in outputs.into_iter().enumerate() {
                outputs.into_iter().for_each(|output| self.carry_out(end, output));
            }
        }
    }

    fn carry_out(&mut self, end: usize, output: MonitorOutput) {
        let other = 1 - end;
        match output {
            MonitorOutput::Send(_, datagram) => {
                self.sent[end] += 1;
                self.last[end] = Packet::decode(&datagram);
                if self.carries[end] {
                    self.ends[other].receive(address(end), &datagram, self.now);
                }
            }
            MonitorOutput::ProbeKernel(_) if self.answers[other] => {
                self.ends[end].kernel_answered(address(other), false, self.now);
            }
            MonitorOutput::ProbeKernel(_) => {}
            event => self.events.push((end, event)),
        }
    }

    #[track_caller]
    fn assert_uneventful(&self, states: [State; 2]) {
        assert_eq!(self.states(), states);
        assert!(self.events.is_empty(), "{:?}", self.events);
    }

    fn states(&self) -> [State; 2] {
        [0, 1].map(|end| self.ends[end].states().next().unwrap().1)
    }
}

/// RFC 5880, section 6.8.3.
#[test]
fn packets_are_slow_until_both_sides_are_up() {
    let mut link = Link::new(false);
    link.carries = [false; 2];
    link.run(10 * SECOND);
    assert!(link.sent.iter().all(|sent| (11..=14).contains(sent)), "{:?}", link.sent);
    link.carries = [true; 2];
    link.run(SECOND);
    assert_eq!(link.states(), [State::Up; 2]);
    link.sent = [0; 2];
    link.run(10 * SECOND);
    assert!(link.sent.iter().all(|sent| (50..=67).contains(sent)), "{:?}", link.sent);
    let is_settled = |last: &Option<Packet>| last.is_some_and(|last| !last.poll && last.min_send == INTERVAL);
    assert!(link.last.iter().all(is_settled), "the new interval is confirmed: {:?}", link.last);
}

#[test]
fn a_lost_packet_is_no_failure() {
    let mut link = Link::up(false);
    for _ in 0..50 {
        link.carries = [false; 2];
        link.run(Duration::from_millis(140));
        link.carries = [true; 2];
        link.run(2 * INTERVAL);
    }
    link.assert_uneventful([State::Up; 2]);
}

#[test]
fn both_sides_detect_a_link_failure_and_its_recovery() {
    let mut link = Link::up(false);
    link.carries = [false; 2];
    link.run(DETECTION_TIME);
    assert_eq!(link.states(), [State::Down; 2]);
    assert!([0, 1].iter().all(|end| link.events.contains(&failed(*end, Failure::Bfd))), "{:?}", link.events);
    link.run(10 * SECOND);
    link.carries = [true; 2];
    link.run(SECOND);
    assert_eq!(link.states(), [State::Up; 2]);
}

/// The end that still receives packets is notified by the other end, and stays down until its own packets arrive again.
#[test]
fn a_unidirectional_link_is_down_for_both_ends() {
    let mut link = Link::up(false);
    link.carries = [true, false];
    link.run(DETECTION_TIME);
    assert_eq!(link.states()[0], State::Down);
    assert_ne!(link.states()[1], State::Up);
    link.events.clear();
    link.run(20 * SECOND);
    link.assert_uneventful([State::Down, State::Init]);
    link.carries = [true; 2];
    link.run(SECOND);
    assert_eq!(link.states(), [State::Up; 2]);
}

#[test]
fn packets_of_other_sessions_are_ignored() {
    let mut link = Link::up(false);
    let last = link.last[1].unwrap();
    let strange = Packet { state: State::Down, to: NonZeroU32::new(77), ..last };
    link.ends[0].receive(address(1), &strange.encode(), link.now);
    let unknown = Packet { state: State::Down, to: None, ..last };
    link.ends[0].receive(address(7), &unknown.encode(), link.now);
    assert_eq!(link.states(), [State::Up; 2]);
    link.ends[0].receive(address(1), &unknown.encode(), link.now);
    assert_eq!(link.states()[0], State::Down, "the peer has restarted");
}

/// RFC 5882, section 3.2.
#[test]
fn a_session_that_the_peer_ends_on_purpose_is_no_failure() {
    let mut link = Link::up(false);
    link.ends[1].stop();
    link.exchange();
    assert_eq!(link.ends[0].states().next(), Some((address(1), State::Down)));
    link.run(10 * SECOND);
    assert!(link.events.is_empty(), "{:?}", link.events);
}

#[test]
fn a_node_whose_kernel_answers_has_not_failed() {
    let mut link = Link::up(true);
    link.carries = [false; 2];
    link.run(20 * SECOND);
    link.assert_uneventful([State::Down; 2]);
    // The peer's kernel is still being probed, so its failure is detected.
    link.answers[1] = false;
    link.run(Duration::from_millis(1300));
    assert_eq!(link.events, [failed(0, Failure::Kernel)]);
}

#[test]
fn a_node_that_is_cut_off_has_failed_within_a_second() {
    let mut link = Link::up(true);
    (link.carries, link.answers) = ([false; 2], [false; 2]);
    link.run(Duration::from_millis(850));
    link.events.sort_by_key(|(end, _)| *end);
    assert_eq!(link.events, [0, 1].map(|end| failed(end, Failure::Kernel)));
}

#[test]
fn only_sessions_with_changed_timing_restart() {
    let mut link = Link::up(false);
    let faster = Watch { timing: Timing { interval: INTERVAL / 2, ..watch(false).timing }, ..watch(false) };
    for (watch, state) in [(watch(false), State::Up), (faster, State::Down)] {
        link.ends[0].set_peers(&BTreeMap::from([(address(1), Some(watch))]), link.now);
        assert_eq!(link.states()[0], state);
    }
    link.run(2 * SECOND);
    assert_eq!((link.states(), link.last[0].unwrap().min_send), ([State::Up; 2], INTERVAL / 2));
}

/// Some routers cannot distinguish a deliberate end of the BFD session from a failure.
#[test]
fn the_session_with_an_unmonitored_router_lasts_until_the_peer_is_removed() {
    let mut link = Link::up(false);
    let watched = |link: &Link| link.ends[0].states().count();
    link.ends[0].set_peers(&BTreeMap::from([(address(1), None)]), link.now);
    link.run(10 * SECOND);
    assert_eq!((watched(&link), link.ends[1].states().next()), (0, Some((address(0), State::Up))));
    link.ends[0].set_peers(&BTreeMap::new(), link.now);
    link.run(SECOND);
    assert_eq!(link.ends[1].states().next(), Some((address(0), State::Down)));
    assert!(link.events.is_empty(), "{:?}", link.events);
}

#[test]
fn a_failure_of_a_router_that_is_not_watched_any_more_is_not_reported() {
    let mut link = Link::up(false);
    link.ends[0].set_peers(&BTreeMap::from([(address(1), None)]), link.now);
    link.carries = [false; 2];
    link.run(SECOND);
    assert_eq!(link.events, [failed(1, Failure::Bfd)]);
    assert_eq!(link.ends[0].deadline(), None, "the session has ended");
}

/// Between two nodes, the session must end at once, or both could keep alive a session that neither needs.
#[test]
fn a_session_with_a_node_ends_with_its_watch() {
    let mut link = Link::up(true);
    link.ends[0].set_peers(&BTreeMap::from([(address(1), None)]), link.now);
    assert_eq!(link.ends[0].deadline(), None);
}

proptest! {
    /// Any input causes at most one reply, and never a deadline in the past, which would make the caller spin.
    #[test]
    fn the_monitor_survives_any_datagrams(
        datagrams in prop::collection::vec((any::<[u8; 24]>(), any::<bool>(), 0_u32..3, 0_u64..2000), 0..60),
    ) {
        let mut monitor = Monitor::new(0);
        monitor.set_peers(&BTreeMap::from([(address(1), Some(watch(true)))]), Duration::ZERO);
        let mut now = Duration::ZERO;
        monitor.tick(now);
        for (mut datagram, is_plausible, to, pause) in datagrams {
            if is_plausible {
                (datagram[0], datagram[1], datagram[3]) = (0x20, datagram[1] & 0xf2, 24);
                // Set Your Discriminator to this session (2), to none (0), or to another session (4).
                datagram[8..12].copy_from_slice(&(to * 2).to_be_bytes());
            }
            monitor.take_outputs();
            monitor.receive(address(1), &datagram, now);
            let outputs = monitor.take_outputs();
            let sent = outputs.iter().filter(|output| matches!(output, MonitorOutput::Send(..))).count();
            prop_assert!(sent <= 1);
            now += Duration::from_millis(pause);
            monitor.tick(now);
            prop_assert!(monitor.deadline().is_some_and(|at| at > now));
        }
    }
}

//! The loop, on a kernel made of data.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that cannot go on stops"
)]

use std::collections::BTreeSet;
use std::ops::{Deref, DerefMut};
use std::time::{Duration, Instant};

use tartan_dataplane::policy::{
    Direction, Epoch, PeerSet, PeerSetEntry, PeerSetId, PolicyRow, PolicyTable, StageVerdict,
};
use tartan_dataplane::{
    Address, ForeignLink, KernelState, Key, Link, LinkKind, Neighbor, NetnsRole, NetnsToken, NextHop,
    NextHops, Notice, Peer, Route, RouteKind, Row, Rows, Scope, Step, StepError, Sysctl, SysctlKey,
};
use tartan_kernel::{KernelError, KernelEvents};
use tartan_model::{Cidr, IfName, Mac, Mtu};
use tartan_reconcile::{Dataplane, Reconciler, Sweep};

/// A kernel that tells what changed by comparing, and refuses what it is told to.
#[derive(Default)]
struct Fake {
    host: KernelState,
    told: KernelState,
    refuse: BTreeSet<Key>,
    /// What is refused when it is half made, and taken back.
    half_made: BTreeSet<Key>,
    /// What is refused because another program has it, and goes while the next steps are taken.
    leaves: Option<Key>,
    /// What it tells besides.
    besides: Vec<Notice>,
    lose: bool,
    /// What is taken away when notices were asked for so many times more.
    sabotage: Option<(usize, Key)>,
    reads: usize,
    taken: Vec<String>,
}

impl Dataplane for Fake {
    fn read(&mut self, _: &[SysctlKey]) -> Result<KernelState, KernelError> {
        self.reads += 1;
        self.lose = false;
        self.told = self.host.clone();
        Ok(self.host.clone())
    }

    fn read_routes(&mut self) -> Result<Vec<Row>, KernelError> {
        Ok(self.host.rows.iter().filter(|row| matches!(row, Row::Route(_))).cloned().collect())
    }

    fn read_ruleset(&mut self) -> Result<Vec<Row>, KernelError> {
        let ours = |row: &&Row| matches!(row, Row::Ruleset(_) | Row::Element(_));
        Ok(self.host.rows.iter().filter(ours).cloned().collect())
    }

    fn read_policy(&mut self) -> Result<Vec<Row>, KernelError> {
        Ok(self.host.rows.policies().cloned().map(Row::Policy).collect())
    }

    fn read_sysctl(&mut self, key: &SysctlKey) -> Option<Row> {
        self.host.rows.get(&Key::Sysctl(key.clone())).cloned()
    }

    fn apply(&mut self, steps: &[Step]) -> Vec<Result<(), StepError>> {
        let mut take = |step: &Step| {
            self.taken.push(step.to_string());
            if self.half_made.contains(&step.key()) {
                self.besides.push(Notice::Gone(step.key()));
                return Err(StepError::Exists);
            }
            if self.refuse.contains(&step.key()) {
                return Err(StepError::Kernel { errno: 1, text: "not permitted".into() });
            }
            self.host.act(step)
        };
        let outcomes = steps.iter().map(&mut take).collect();
        if let Some(key) = self.leaves.take() {
            self.refuse.remove(&key);
            self.besides.push(Notice::Gone(key));
        }
        outcomes
    }

    fn poll_events(&mut self) -> KernelEvents {
        self.sabotage = match self.sabotage.take() {
            Some((0, key)) => {
                self.host.rows.remove(&key);
                None
            }
            later => later.map(|(times, key)| (times - 1, key)),
        };
        let is = self.host.rows.iter().filter(|row| self.told.rows.get(&row.key()) != Some(row));
        let gone = self.told.rows.keys().filter(|key| self.host.rows.get(key).is_none());
        let changes = is.cloned().map(Notice::Is).chain(gone.cloned().map(Notice::Gone));
        let rows = changes.chain(self.besides.drain(..)).collect();
        self.told = self.host.clone();
        KernelEvents { rows, lost: self.lose, ..KernelEvents::default() }
    }
}

/// The rows with their kernel.
struct Loop {
    rows: Reconciler<&'static str>,
    kernel: Fake,
}

impl Loop {
    fn kernel(&mut self) -> &mut Fake {
        &mut self.kernel
    }

    fn reconcile(&mut self, sweep: Sweep) -> Result<(), KernelError> {
        self.rows.reconcile(&mut self.kernel, sweep, Instant::now())
    }

    fn reconcile_at(&mut self, now: Instant) -> Result<(), KernelError> {
        self.rows.reconcile(&mut self.kernel, Sweep::Later, now)
    }

    fn poll_events(&mut self) -> Result<(), KernelError> {
        self.rows.poll_events(&mut self.kernel, Instant::now())
    }
}

impl Deref for Loop {
    type Target = Reconciler<&'static str>;

    fn deref(&self) -> &Self::Target {
        &self.rows
    }
}

impl DerefMut for Loop {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.rows
    }
}

fn name(text: &str) -> IfName {
    text.parse().unwrap()
}

/// The host's end of pod 1, and a route onto it.
fn pod() -> Row {
    Row::Link(Link {
        name: name("tt000000000001"),
        kind: LinkKind::Veth,
        mac: Mac::local([1; 6]),
        mtu: Mtu::try_from(1450).unwrap(),
        up: true,
        master: None,
        hairpin_nat: false,
        in_segment: false,
        gso_max_size: None,
        alias: "tartan pod x/y".into(),
        peer: Some(Box::new(Peer { netns: NetnsToken(1), name: name("eth0"), mac: Mac::local([2; 6]) })),
    })
}

fn route(dst: &str) -> Row {
    let dst: Cidr = dst.parse().unwrap();
    let kind = RouteKind::Link { link: name("tt000000000001") };
    Row::Route(Route { dst, metric: 0, kind, source: None, mtu: None })
}

fn pod_with_route() -> Vec<Row> {
    vec![pod(), route("10.0.0.1/32")]
}

fn start(fake: Fake) -> Loop {
    let mut it = Loop { rows: Reconciler::new(NetnsRole::Node), kernel: fake };
    it.reconcile(Sweep::Now).unwrap();
    it
}

fn want(it: &mut Loop, scope: &'static str, rows: Vec<Row>) {
    it.set_desired(&scope, rows);
    it.reconcile(Sweep::Later).unwrap();
}

#[test]
fn what_is_wanted_comes_to_be_and_nothing_is_done_twice() {
    let mut it = start(Fake::default());
    want(&mut it, "a", pod_with_route());
    assert!(it.out_of_sync(&"a").is_empty());
    assert_eq!(it.kernel().taken.len(), 2);
    want(&mut it, "a", pod_with_route());
    assert_eq!(it.kernel().taken.len(), 2);
}

#[test]
fn nothing_is_removed_before_it_is_allowed() {
    let mut fake = Fake::default();
    fake.host.rows.extend(pod_with_route());
    let mut it = start(fake);
    it.reconcile(Sweep::Now).unwrap();
    assert_eq!(it.observed().rows.len(), 2);
    it.allow_removal();
    it.reconcile(Sweep::Now).unwrap();
    assert!(it.observed().rows.is_empty());
}

#[test]
fn links_of_pods_and_their_neighbor_entries_wait_for_the_sweep_and_routes_do_not() {
    let Row::Link(pods) = pod() else { unreachable!() };
    let bridge = name("tartan0");
    let entry = Neighbor { link: bridge.clone(), address: "10.0.0.1".parse().unwrap(), mac: pods.mac };
    let entry = Row::Neighbor(entry);
    let mut it = start(Fake::default());
    it.allow_removal();
    want(
        &mut it,
        "bridge",
        vec![Row::Link(Link { name: bridge, kind: LinkKind::Bridge, peer: None, ..pods })],
    );
    want(&mut it, "a", [pod_with_route(), vec![entry.clone()]].concat());
    want(&mut it, "a", vec![pod(), entry]);
    assert_eq!(it.observed().rows.len(), 3);
    want(&mut it, "a", Vec::new());
    assert!(it.has_leftovers());
    assert_eq!(it.observed().rows.len(), 3);
    it.reconcile(Sweep::Now).unwrap();
    assert!(!it.has_leftovers());
    assert_eq!(it.observed().rows.len(), 1);
}

#[test]
fn a_link_that_another_thread_makes_stays_before_it_is_wanted() {
    let Row::Link(pods) = pod() else { unreachable!() };
    let device = Row::Link(Link { name: IfName::SLEEVE, kind: LinkKind::Tun, peer: None, ..pods });
    let is_there = |it: &Loop| it.observed().rows.link(&IfName::SLEEVE).is_some();
    let mut it = start(Fake::default());
    it.allow_removal();
    it.expect_links([IfName::SLEEVE].into());
    it.kernel().host.rows.insert(device.clone());
    it.reconcile(Sweep::Now).unwrap();
    assert!(is_there(&it) && !it.has_work() && it.plan(&Rows::default()).is_empty());
    want(&mut it, "a", vec![device]);
    it.expect_links(BTreeSet::new());
    it.reconcile(Sweep::Now).unwrap();
    assert!(is_there(&it), "it is wanted");
    it.expect_links([IfName::SLEEVE].into());
    want(&mut it, "a", Vec::new());
    assert!(is_there(&it), "it is expected");
    it.expect_links(BTreeSet::new());
    it.reconcile(Sweep::Later).unwrap();
    assert!(!is_there(&it));
}

#[test]
fn what_failed_says_why_and_is_tried_again() {
    let mut fake = Fake::default();
    fake.refuse.insert(route("10.0.0.1/32").key());
    let mut it = start(fake);
    it.set_desired(&"a", vec![pod()]);
    want(&mut it, "b", vec![route("10.0.0.1/32")]);
    assert!(it.out_of_sync(&"a").is_empty(), "one that fails does not hold up another");
    let left = it.out_of_sync(&"b");
    assert_eq!(left[0].reason.as_deref(), Some("the kernel refused: not permitted (errno 1)"));
    it.kernel().refuse.clear();
    it.reconcile(Sweep::Later).unwrap();
    assert!(it.has_failed(), "only a retry tries again");
    it.retry();
    it.reconcile(Sweep::Later).unwrap();
    assert!(!it.has_failed() && it.out_of_sync(&"b").is_empty());
}

/// An address, too, that has another length; not a route, of which no notice tells.
#[test]
fn what_was_in_the_way_and_went_makes_room_at_once() {
    let on_pod = |text: &str| {
        let address = text.parse().unwrap();
        Address { link: name("tt000000000001"), address, scope: Scope::Global }
    };
    let ours = Row::Address(on_pod("fd00::1/128"));
    let Row::Link(pods) = pod() else { unreachable!() };
    let bridge = Row::Link(Link { name: name("tartan0"), kind: LinkKind::Bridge, peer: None, ..pods });
    let mut it = start(Fake::default());
    it.kernel().refuse.extend([ours.key(), bridge.key(), route("10.0.0.1/32").key()]);
    want(&mut it, "a", [pod_with_route(), vec![ours, bridge.clone()]].concat());
    it.kernel().refuse.clear();
    for (gone, settled) in [
        (Row::Address(on_pod("fd00::2/64")).key(), false),
        (Row::Address(on_pod("fd00::1/64")).key(), true),
        (bridge.key(), true),
        (route("10.0.0.1/32").key(), false),
    ] {
        let before = it.out_of_sync(&"a").len();
        it.kernel().besides.push(Notice::Gone(gone));
        it.reconcile(Sweep::Later).unwrap();
        assert_eq!(it.out_of_sync(&"a").len(), before - usize::from(settled));
    }
}

#[test]
fn an_address_that_goes_while_steps_are_taken_makes_room_at_once() {
    let address = "fd00::1/128".parse().unwrap();
    let ours = Row::Address(Address { link: name("tt000000000001"), address, scope: Scope::Global });
    let mut it = start(Fake::default());
    want(&mut it, "a", pod_with_route());
    it.kernel().refuse.insert(ours.key());
    it.kernel().leaves = Some(ours.key());
    want(&mut it, "a", [pod_with_route(), vec![ours]].concat());
    assert!(!it.has_failed() && it.out_of_sync(&"a").is_empty());
}

/// Else it would be made and taken back for ever.
#[test]
fn a_route_outlives_the_link_of_one_of_its_next_hops() {
    let link = ForeignLink { up: true };
    let uplinks = ["up0", "up1"].map(name);
    let host = KernelState {
        foreign: uplinks.iter().map(|name| (name.clone(), link)).collect(),
        ..KernelState::default()
    };
    let mut it = start(Fake { host, ..Fake::default() });
    let hops = uplinks.iter().map(|link| NextHop::new("192.0.2.9".parse().unwrap(), link.clone()));
    let kind = RouteKind::Via { next_hops: NextHops::new(hops).unwrap() };
    let wanted =
        Row::Route(Route { dst: "10.9.0.0/24".parse().unwrap(), metric: 0, kind, source: None, mtu: None });
    want(&mut it, "learned", vec![wanted.clone()]);
    it.reconcile(Sweep::Now).unwrap();
    assert_eq!(it.kernel().host.rows.get(&wanted.key()), Some(&wanted));
    // The link goes, and the route with it in silence.
    it.kernel().host.foreign.remove(&uplinks[1]);
    it.kernel().host.rows.remove(&wanted.key());
    it.kernel().told = it.kernel().host.clone();
    it.kernel().besides.push(Notice::Gone(Key::Link(uplinks[1].clone())));
    it.poll_events().unwrap();
    it.reconcile(Sweep::Now).unwrap();
    let left = it.kernel().host.rows.get(&wanted.key()).expect("a route by the other link").clone();
    assert!(matches!(left, Row::Route(route) if route.next_hops().len() == 1));
    assert_eq!(it.all_out_of_sync().count(), 0, "all that is possible is there");
}

#[test]
fn what_is_half_made_and_taken_back_makes_no_room() {
    let mut it = start(Fake::default());
    it.kernel().half_made.insert(route("10.0.0.1/32").key());
    want(&mut it, "a", pod_with_route());
    let taken = it.kernel().taken.clone();
    for _ in 0..3 {
        it.poll_events().unwrap();
        it.reconcile(Sweep::Later).unwrap();
    }
    assert_eq!(it.kernel().taken, taken);
    assert!(it.has_failed() && !it.has_work());
}

#[test]
fn what_somebody_takes_away_comes_back() {
    let mut it = start(Fake::default());
    want(&mut it, "a", pod_with_route());
    let wanted = it.observed().clone();
    it.kernel().host.rows.remove(&route("10.0.0.1/32").key());
    it.reconcile(Sweep::Later).unwrap();
    assert_eq!(*it.observed(), wanted);
    it.kernel().host = KernelState::default();
    it.reconcile(Sweep::Later).unwrap();
    assert_eq!(*it.observed(), wanted);
}

#[test]
fn lost_notices_cost_one_read_in_a_while() {
    let mut it = start(Fake::default());
    want(&mut it, "a", vec![pod()]);
    let reads = it.kernel().reads;
    // Long after the first reading.
    let begin = Instant::now() + Duration::from_secs(3600);
    let after = |milliseconds| begin + Duration::from_millis(milliseconds);
    // As in a storm: whenever the loop looks, something was lost.
    for now in (0..250).map(after) {
        it.kernel().lose = true;
        it.reconcile_at(now).unwrap();
        assert!(it.deadline().is_some_and(|at| at <= now + Duration::from_millis(100)));
    }
    assert_eq!(it.kernel().reads, reads + 3);
    it.kernel().host = KernelState::default();
    for now in [250, 251].map(after) {
        it.kernel().lose = true;
        it.reconcile_at(now).unwrap();
    }
    assert!(it.is_stale(), "not read a second time so soon");
    it.resync_without_delay();
    let reads = it.kernel().reads;
    it.reconcile_at(after(252)).unwrap();
    assert_eq!(it.kernel().reads, reads + 1, "who waits is not kept waiting");
    assert!(
        it.out_of_sync(&"a").is_empty() && it.take_underlay_changed(after(252)) && it.deadline().is_none()
    );
    assert!(!it.is_stale());
}

#[test]
fn a_link_that_cannot_be_made_without_its_other_end_is_told_of() {
    let mut it = start(Fake::default());
    want(&mut it, "a", vec![pod()]);
    let Row::Link(end) = pod() else { panic!("it is a link") };
    want(&mut it, "a", vec![Row::Link(Link { peer: None, ..end })]);
    assert_eq!(it.take_missing_links(), Vec::<&str>::new());
    it.kernel().host = KernelState::default();
    it.reconcile(Sweep::Later).unwrap();
    assert_eq!(it.take_missing_links(), ["a"]);
    assert_eq!(it.take_missing_links(), Vec::<&str>::new());
    want(&mut it, "a", vec![pod()]);
    assert!(it.out_of_sync(&"a").is_empty());
}

#[test]
fn a_row_that_two_want_stays_until_both_give_it_up() {
    let mut it = start(Fake::default());
    it.allow_removal();
    want(&mut it, "a", pod_with_route());
    want(&mut it, "b", vec![pod()]);
    want(&mut it, "a", vec![]);
    assert!(it.observed().rows.get(&pod().key()).is_some());
    assert!(it.observed().rows.get(&route("10.0.0.1/32").key()).is_none());
    // Asking twice is asking once.
    want(&mut it, "b", vec![pod()]);
    want(&mut it, "b", vec![]);
    it.reconcile(Sweep::Now).unwrap();
    assert!(it.observed().rows.get(&pod().key()).is_none());
}

#[test]
fn nothing_is_heard_that_is_not_acted_upon() {
    for when in 0..2 {
        let mut it = start(Fake::default());
        want(&mut it, "a", pod_with_route());
        it.allow_removal();
        it.reconcile(Sweep::Later).unwrap();
        it.kernel().sabotage = Some((when, route("10.0.0.1/32").key()));
        it.reconcile(Sweep::Later).unwrap();
        // What was not heard yet will wake the caller.
        assert!(!it.has_work(), "the {when}. look");
    }
}

#[test]
fn a_row_that_moves_to_another_scope_stays() {
    let mut it = start(Fake::default());
    it.allow_removal();
    want(&mut it, "a", vec![pod()]);
    it.set_desired(&"b", vec![pod()]);
    it.set_desired(&"a", Vec::new());
    it.reconcile(Sweep::Now).unwrap();
    assert_eq!(it.observed().rows.len(), 1);
    it.set_desired(&"b", Vec::new());
    it.reconcile(Sweep::Now).unwrap();
    assert!(it.observed().rows.is_empty());
}

#[test]
fn a_step_that_is_refused_is_not_taken_and_named() {
    let mut it = start(Fake::default());
    want(&mut it, "a", vec![pod(), route("0.0.0.0/0")]);
    assert_eq!(it.kernel().taken.len(), 1);
    let left = it.out_of_sync(&"a");
    assert_eq!(left.len(), 1);
    assert!(left[0].reason.is_some());
}

#[test]
fn settings_are_read_back() {
    let mut it = start(Fake::default());
    let forward = Row::Sysctl(Sysctl { key: SysctlKey::Ipv4Forward, value: 1 });
    want(&mut it, "node", vec![forward.clone()]);
    assert!(it.out_of_sync(&"node").is_empty());
    assert_eq!(it.observed().rows.get(&forward.key()), Some(&forward));
}

/// A table of policies with one member of one kind of remotes.
fn policies(epoch: u64) -> Vec<Row> {
    let id = PeerSetId(1);
    let (direction, otherwise) = (Direction::Ingress, StageVerdict::Deny);
    let (address, judgement) = ("10.0.0.1".parse().unwrap(), StageVerdict::Allow);
    let rows = [
        PolicyRow::Table(PolicyTable { intact: true, epoch: Epoch::of(epoch), stages: BTreeSet::new() }),
        PolicyRow::PeerSet(PeerSet {
            id,
            direction,
            by_packet: false,
            is_logged: false,
            ranges: Vec::new(),
            otherwise,
            tiers: Vec::new(),
        }),
        PolicyRow::PeerSetEntry(PeerSetEntry { set: id, address, judgement }),
    ];
    rows.map(Row::Policy).into()
}

#[test]
fn the_table_of_policies_comes_back_whole() {
    let mut it = start(Fake::default());
    want(&mut it, "policy", policies(0));
    for gone in [0, 1, 2] {
        let step = Step::Remove { row: policies(0)[gone].clone() };
        it.kernel().host.act(&step).unwrap();
        it.reconcile(Sweep::Later).unwrap();
        assert!(it.out_of_sync(&"policy").is_empty(), "{step}");
        assert_eq!(it.kernel().host.rows.policies().count(), 3, "{step}");
    }
}

#[test]
fn what_was_refused_of_policies_is_tried_again_with_the_next_epoch() {
    let mut it = start(Fake::default());
    let member = policies(0)[2].clone();
    it.kernel().refuse.insert(member.key());
    want(&mut it, "policy", policies(0));
    assert_eq!(it.out_of_sync(&"policy").len(), 1);
    it.kernel().refuse.clear();
    want(&mut it, "policy", policies(1));
    assert!(it.out_of_sync(&"policy").is_empty());
}

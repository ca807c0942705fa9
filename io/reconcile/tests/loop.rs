//! Tests the reconciler against an in-memory kernel.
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

/// An in-memory kernel with fault injection. It generates notifications by comparing its state with the state that it
/// last reported.
#[derive(Default)]
struct Fake {
    host: KernelState,
    reported: KernelState,
    refuse: BTreeSet<Key>,
    /// Keys whose creation fails halfway and is rolled back.
    half_made: BTreeSet<Key>,
    /// A key that is refused because another program holds it, and that is released during the next `apply`.
    released_on_apply: Option<Key>,
    /// Additional notifications to deliver at the next poll.
    extra_notices: Vec<Notice>,
    report_loss: bool,
    /// A kernel object to delete after the given number of further polls.
    delayed_removal: Option<(usize, Key)>,
    reads: usize,
    applied: Vec<String>,
}

impl Dataplane for Fake {
    fn read(&mut self, _: &[SysctlKey]) -> Result<KernelState, KernelError> {
        self.reads += 1;
        self.report_loss = false;
        self.reported = self.host.clone();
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
            self.applied.push(step.to_string());
            if self.half_made.contains(&step.key()) {
                self.extra_notices.push(Notice::Gone(step.key()));
                return Err(StepError::Exists);
            }
            if self.refuse.contains(&step.key()) {
                return Err(StepError::Kernel { errno: 1, text: "not permitted".into() });
            }
            self.host.apply_step(step)
        };
        let outcomes = steps.iter().map(&mut take).collect();
        if let Some(key) = self.released_on_apply.take() {
            self.refuse.remove(&key);
            self.extra_notices.push(Notice::Gone(key));
        }
        outcomes
    }

    fn poll_events(&mut self) -> KernelEvents {
        self.delayed_removal = match self.delayed_removal.take() {
            Some((0, key)) => {
                self.host.rows.remove(&key);
                None
            }
            later => later.map(|(times, key)| (times - 1, key)),
        };
        let is = self.host.rows.iter().filter(|row| self.reported.rows.get(&row.key()) != Some(row));
        let gone = self.reported.rows.keys().filter(|key| self.host.rows.get(key).is_none());
        let changes = is.cloned().map(Notice::Present).chain(gone.cloned().map(Notice::Gone));
        let rows = changes.chain(self.extra_notices.drain(..)).collect();
        self.reported = self.host.clone();
        KernelEvents { rows, lost: self.report_loss, ..KernelEvents::default() }
    }
}

/// A reconciler together with its kernel.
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

/// Returns the host side of a pod's veth pair.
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
    Row::Route(Route { metric: 0, ..Route::new(dst, kind) })
}

fn pod_with_route() -> Vec<Row> {
    vec![pod(), route("10.0.0.1/32")]
}

fn start(fake: Fake) -> Loop {
    let mut it = Loop { rows: Reconciler::new(NetnsRole::Node), kernel: fake };
    it.reconcile(Sweep::Now).unwrap();
    it
}

fn set_and_reconcile(it: &mut Loop, scope: &'static str, rows: Vec<Row>) {
    it.set_desired(&scope, rows);
    it.reconcile(Sweep::Later).unwrap();
}

#[test]
fn desired_rows_are_applied_only_once() {
    let mut it = start(Fake::default());
    set_and_reconcile(&mut it, "a", pod_with_route());
    assert!(it.out_of_sync(&"a").is_empty());
    assert_eq!(it.kernel().applied.len(), 2);
    set_and_reconcile(&mut it, "a", pod_with_route());
    assert_eq!(it.kernel().applied.len(), 2);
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
fn pod_links_and_neighbors_wait_for_the_sweep_but_routes_do_not() {
    let Row::Link(pods) = pod() else { unreachable!() };
    let bridge = name("tartan0");
    let entry = Neighbor { link: bridge.clone(), address: "10.0.0.1".parse().unwrap(), mac: pods.mac };
    let entry = Row::Neighbor(entry);
    let mut it = start(Fake::default());
    it.allow_removal();
    set_and_reconcile(
        &mut it,
        "bridge",
        vec![Row::Link(Link { name: bridge, kind: LinkKind::Bridge, peer: None, ..pods })],
    );
    set_and_reconcile(&mut it, "a", [pod_with_route(), vec![entry.clone()]].concat());
    set_and_reconcile(&mut it, "a", vec![pod(), entry]);
    assert_eq!(it.observed().rows.len(), 3);
    set_and_reconcile(&mut it, "a", Vec::new());
    assert!(it.has_leftovers());
    assert_eq!(it.observed().rows.len(), 3);
    it.reconcile(Sweep::Now).unwrap();
    assert!(!it.has_leftovers());
    assert_eq!(it.observed().rows.len(), 1);
}

#[test]
fn expected_link_is_kept_while_not_desired() {
    let Row::Link(pods) = pod() else { unreachable!() };
    let device = Row::Link(Link { name: IfName::SLEEVE, kind: LinkKind::Tun, peer: None, ..pods });
    let is_there = |it: &Loop| it.observed().rows.link(&IfName::SLEEVE).is_some();
    let mut it = start(Fake::default());
    it.allow_removal();
    it.expect_links([IfName::SLEEVE].into());
    it.kernel().host.rows.insert(device.clone());
    it.reconcile(Sweep::Now).unwrap();
    assert!(is_there(&it) && !it.has_work() && it.plan(&Rows::default()).is_empty());
    set_and_reconcile(&mut it, "a", vec![device]);
    it.expect_links(BTreeSet::new());
    it.reconcile(Sweep::Now).unwrap();
    assert!(is_there(&it), "a desired link is kept");
    it.expect_links([IfName::SLEEVE].into());
    set_and_reconcile(&mut it, "a", Vec::new());
    assert!(is_there(&it), "an expected link is kept");
    it.expect_links(BTreeSet::new());
    it.reconcile(Sweep::Later).unwrap();
    assert!(!is_there(&it));
}

#[test]
fn failed_step_has_a_reason_and_can_be_retried() {
    let mut fake = Fake::default();
    fake.refuse.insert(route("10.0.0.1/32").key());
    let mut it = start(fake);
    it.set_desired(&"a", vec![pod()]);
    set_and_reconcile(&mut it, "b", vec![route("10.0.0.1/32")]);
    assert!(it.out_of_sync(&"a").is_empty(), "a failure in one scope does not block another");
    let left = it.out_of_sync(&"b");
    assert_eq!(left[0].reason.as_deref(), Some("the kernel refused: not permitted (errno 1)"));
    it.kernel().refuse.clear();
    it.reconcile(Sweep::Later).unwrap();
    assert!(it.has_failed(), "a failed step is only repeated after retry()");
    it.retry();
    it.reconcile(Sweep::Later).unwrap();
    assert!(!it.has_failed() && it.out_of_sync(&"b").is_empty());
}

/// An address with a different prefix length also counts as a conflict. Routes are not retried, because the removal of
/// a foreign route is not reported.
#[test]
fn blocked_row_is_retried_when_the_conflicting_object_is_removed() {
    let on_pod = |text: &str| {
        let address = text.parse().unwrap();
        Address { link: name("tt000000000001"), address, scope: Scope::Global }
    };
    let ours = Row::Address(on_pod("fd00::1/128"));
    let Row::Link(pods) = pod() else { unreachable!() };
    let bridge = Row::Link(Link { name: name("tartan0"), kind: LinkKind::Bridge, peer: None, ..pods });
    let mut it = start(Fake::default());
    it.kernel().refuse.extend([ours.key(), bridge.key(), route("10.0.0.1/32").key()]);
    set_and_reconcile(&mut it, "a", [pod_with_route(), vec![ours, bridge.clone()]].concat());
    it.kernel().refuse.clear();
    for (gone, settled) in [
        (Row::Address(on_pod("fd00::2/64")).key(), false),
        (Row::Address(on_pod("fd00::1/64")).key(), true),
        (bridge.key(), true),
        (route("10.0.0.1/32").key(), false),
    ] {
        let before = it.out_of_sync(&"a").len();
        it.kernel().extra_notices.push(Notice::Gone(gone));
        it.reconcile(Sweep::Later).unwrap();
        assert_eq!(it.out_of_sync(&"a").len(), before - usize::from(settled));
    }
}

#[test]
fn address_is_retried_if_the_conflict_ends_during_apply() {
    let address = "fd00::1/128".parse().unwrap();
    let ours = Row::Address(Address { link: name("tt000000000001"), address, scope: Scope::Global });
    let mut it = start(Fake::default());
    set_and_reconcile(&mut it, "a", pod_with_route());
    it.kernel().refuse.insert(ours.key());
    it.kernel().released_on_apply = Some(ours.key());
    set_and_reconcile(&mut it, "a", [pod_with_route(), vec![ours]].concat());
    assert!(!it.has_failed() && it.out_of_sync(&"a").is_empty());
}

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
    let wanted = Row::Route(Route::new("10.9.0.0/24".parse().unwrap(), kind));
    set_and_reconcile(&mut it, "learned", vec![wanted.clone()]);
    it.reconcile(Sweep::Now).unwrap();
    assert_eq!(it.kernel().host.rows.get(&wanted.key()), Some(&wanted));
    // Delete the link. The kernel deletes the route too, without a notification for the route.
    it.kernel().host.foreign.remove(&uplinks[1]);
    it.kernel().host.rows.remove(&wanted.key());
    it.kernel().reported = it.kernel().host.clone();
    it.kernel().extra_notices.push(Notice::Gone(Key::Link(uplinks[1].clone())));
    it.poll_events().unwrap();
    it.reconcile(Sweep::Now).unwrap();
    let left = it.kernel().host.rows.get(&wanted.key()).expect("a route via the other link").clone();
    assert!(matches!(left, Row::Route(route) if route.next_hops().len() == 1));
    assert_eq!(it.all_out_of_sync().count(), 0, "the route has all usable next hops");
}

/// A retry after a rollback would apply and roll back the same step forever.
#[test]
fn rollback_of_a_failed_step_does_not_trigger_a_retry() {
    let mut it = start(Fake::default());
    it.kernel().half_made.insert(route("10.0.0.1/32").key());
    set_and_reconcile(&mut it, "a", pod_with_route());
    let applied = it.kernel().applied.clone();
    for _ in 0..3 {
        it.poll_events().unwrap();
        it.reconcile(Sweep::Later).unwrap();
    }
    assert_eq!(it.kernel().applied, applied);
    assert!(it.has_failed() && !it.has_work());
}

#[test]
fn externally_removed_rows_are_restored() {
    let mut it = start(Fake::default());
    set_and_reconcile(&mut it, "a", pod_with_route());
    let wanted = it.observed().clone();
    it.kernel().host.rows.remove(&route("10.0.0.1/32").key());
    it.reconcile(Sweep::Later).unwrap();
    assert_eq!(*it.observed(), wanted);
    it.kernel().host = KernelState::default();
    it.reconcile(Sweep::Later).unwrap();
    assert_eq!(*it.observed(), wanted);
}

#[test]
fn full_reads_after_lost_notifications_are_rate_limited() {
    let mut it = start(Fake::default());
    set_and_reconcile(&mut it, "a", vec![pod()]);
    let reads = it.kernel().reads;
    // Start long after the first read, so that the rate limiter is idle.
    let begin = Instant::now() + Duration::from_secs(3600);
    let after = |milliseconds| begin + Duration::from_millis(milliseconds);
    // Simulate a notification storm: every poll reports lost notifications.
    for now in (0..250).map(after) {
        it.kernel().report_loss = true;
        it.reconcile_at(now).unwrap();
        assert!(it.deadline().is_some_and(|at| at <= now + Duration::from_millis(100)));
    }
    assert_eq!(it.kernel().reads, reads + 3);
    it.kernel().host = KernelState::default();
    for now in [250, 251].map(after) {
        it.kernel().report_loss = true;
        it.reconcile_at(now).unwrap();
    }
    assert!(it.is_stale(), "the rate limit delays the read");
    it.resync_without_delay();
    let reads = it.kernel().reads;
    it.reconcile_at(after(252)).unwrap();
    assert_eq!(it.kernel().reads, reads + 1, "an urgent resync bypasses the rate limit");
    assert!(
        it.out_of_sync(&"a").is_empty() && it.take_underlay_changed(after(252)) && it.deadline().is_none()
    );
    assert!(!it.is_stale());
}

#[test]
fn missing_veth_with_unknown_peer_is_reported() {
    let mut it = start(Fake::default());
    set_and_reconcile(&mut it, "a", vec![pod()]);
    let Row::Link(end) = pod() else { panic!("it is a link") };
    set_and_reconcile(&mut it, "a", vec![Row::Link(Link { peer: None, ..end })]);
    assert_eq!(it.take_missing_links(), Vec::<&str>::new());
    it.kernel().host = KernelState::default();
    it.reconcile(Sweep::Later).unwrap();
    assert_eq!(it.take_missing_links(), ["a"]);
    assert_eq!(it.take_missing_links(), Vec::<&str>::new());
    set_and_reconcile(&mut it, "a", vec![pod()]);
    assert!(it.out_of_sync(&"a").is_empty());
}

#[test]
fn shared_row_stays_until_both_scopes_drop_it() {
    let mut it = start(Fake::default());
    it.allow_removal();
    set_and_reconcile(&mut it, "a", pod_with_route());
    set_and_reconcile(&mut it, "b", vec![pod()]);
    set_and_reconcile(&mut it, "a", vec![]);
    assert!(it.observed().rows.get(&pod().key()).is_some());
    assert!(it.observed().rows.get(&route("10.0.0.1/32").key()).is_none());
    // Setting the same link twice from one owner does not add a second reference.
    set_and_reconcile(&mut it, "b", vec![pod()]);
    set_and_reconcile(&mut it, "b", vec![]);
    it.reconcile(Sweep::Now).unwrap();
    assert!(it.observed().rows.get(&pod().key()).is_none());
}

#[test]
fn reconcile_handles_every_notification_that_it_receives() {
    for when in 0..2 {
        let mut it = start(Fake::default());
        set_and_reconcile(&mut it, "a", pod_with_route());
        it.allow_removal();
        it.reconcile(Sweep::Later).unwrap();
        it.kernel().delayed_removal = Some((when, route("10.0.0.1/32").key()));
        it.reconcile(Sweep::Later).unwrap();
        // A notification that has not been received yet will wake the caller, so no other work may be pending.
        assert!(!it.has_work(), "route deleted at poll {when}");
    }
}

#[test]
fn a_row_that_moves_to_another_scope_stays() {
    let mut it = start(Fake::default());
    it.allow_removal();
    set_and_reconcile(&mut it, "a", vec![pod()]);
    it.set_desired(&"b", vec![pod()]);
    it.set_desired(&"a", Vec::new());
    it.reconcile(Sweep::Now).unwrap();
    assert_eq!(it.observed().rows.len(), 1);
    it.set_desired(&"b", Vec::new());
    it.reconcile(Sweep::Now).unwrap();
    assert!(it.observed().rows.is_empty());
}

#[test]
fn step_refused_by_the_guard_is_skipped_and_reported() {
    let mut it = start(Fake::default());
    set_and_reconcile(&mut it, "a", vec![pod(), route("0.0.0.0/0")]);
    assert_eq!(it.kernel().applied.len(), 1);
    let left = it.out_of_sync(&"a");
    assert_eq!(left.len(), 1);
    assert!(left[0].reason.is_some());
}

#[test]
fn sysctls_are_read_back() {
    let mut it = start(Fake::default());
    let forward = Row::Sysctl(Sysctl { key: SysctlKey::Ipv4Forward, value: 1 });
    set_and_reconcile(&mut it, "node", vec![forward.clone()]);
    assert!(it.out_of_sync(&"node").is_empty());
    assert_eq!(it.observed().rows.get(&forward.key()), Some(&forward));
}

/// Returns a policy table with a verdict for one peer address.
fn policies(epoch: u64) -> Vec<Row> {
    let id = PeerSetId(1);
    let (direction, otherwise) = (Direction::Ingress, StageVerdict::Deny);
    let (address, judgement) = ("10.0.0.1".parse().unwrap(), StageVerdict::Allow);
    let rows = [
        PolicyRow::Table(PolicyTable {
            intact: true,
            epoch: Epoch::of(epoch),
            stages: BTreeSet::new(),
            guards_node: false,
        }),
        PolicyRow::PeerSet(PeerSet {
            id,
            direction,
            by_packet: false,
            is_logged: false,
            ranges: Vec::new(),
            otherwise,
            tiers: Vec::new(),
        }),
        PolicyRow::PeerSetEntry(PeerSetEntry { set: id, address, verdict: judgement }),
    ];
    rows.map(Row::Policy).into()
}

#[test]
fn policy_table_is_fully_restored() {
    let mut it = start(Fake::default());
    set_and_reconcile(&mut it, "policy", policies(0));
    for gone in [0, 1, 2] {
        let step = Step::Remove { row: policies(0)[gone].clone() };
        it.kernel().host.apply_step(&step).unwrap();
        it.reconcile(Sweep::Later).unwrap();
        assert!(it.out_of_sync(&"policy").is_empty(), "{step}");
        assert_eq!(it.kernel().host.rows.policies().count(), 3, "{step}");
    }
}

#[test]
fn failed_policy_rows_are_retried_with_the_next_epoch() {
    let mut it = start(Fake::default());
    let member = policies(0)[2].clone();
    it.kernel().refuse.insert(member.key());
    set_and_reconcile(&mut it, "policy", policies(0));
    assert_eq!(it.out_of_sync(&"policy").len(), 1);
    it.kernel().refuse.clear();
    set_and_reconcile(&mut it, "policy", policies(1));
    assert!(it.out_of_sync(&"policy").is_empty());
}

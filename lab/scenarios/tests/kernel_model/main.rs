//! Differential tests of the kernel model against the real kernel.
//!
//! The planner's property tests rely on the model, `KernelState::apply_step`. It must agree with the kernel after every step,
//! and a plan must produce the same state in both.
//!
//! `TARTAN_TWIN_CASES` sets the number of random cases, and `PROPTEST_RNG_SEED` sets the seed.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "tests panic on failure"
)]

mod foreign;
mod rows;
mod scratch;
mod wants;

use std::env;

use foreign::Foreign;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed, TestCaseError, TestError, TestRunner};
use rows::{Dice, FOREIGN_BRIDGE, name};
use scratch::{Node, difference, follow};
use std::time::Instant;

use tartan_dataplane::*;
use tartan_kernel::Kernel;
use tartan_model::{IfName, Mtu};
use tartan_reconcile::{Reconciler, Sweep};
use tartan_scenarios::lock;

type RandomBytes = [u8; 12];

/// Checks the property `law` on random input. Each group of 12 random bytes generates one row or step.
fn for_all(cases: u32, lengths: std::ops::Range<usize>, law: impl Fn(&[RandomBytes]) -> Result<(), String>) {
    let mut config = Config { failure_persistence: None, max_shrink_iters: 300, ..Config::default() };
    config.cases =
        env::var("TARTAN_TWIN_CASES").map_or(cases, |text| text.parse().expect("a number of cases"));
    if config.rng_seed == RngSeed::Random {
        config.rng_seed = RngSeed::Fixed(116);
    }
    let dice = prop::collection::vec(any::<RandomBytes>(), lengths);
    let outcome = TestRunner::new(config).run(&dice, |dice| law(&dice).map_err(TestCaseError::fail));
    match outcome {
        Err(TestError::Fail(reason, _)) => panic!("{reason}"),
        other => other.unwrap(),
    }
}

/// Three views that must agree: the model, the real kernel, and the state built from kernel notifications.
struct Twins {
    model: KernelState,
    kernel: Kernel,
    /// The state built only from kernel notifications.
    observed: KernelState,
    witness: Kernel,
}

impl Twins {
    fn new(node: &Node) -> (Twins, NetnsToken) {
        node.netns.rtnl().add_bridge(&name(FOREIGN_BRIDGE), 1450.try_into().unwrap()).unwrap();
        let (mut kernel, pods) = node.hand();
        let observed = kernel.read(&[]).unwrap();
        (Twins { model: observed.clone(), kernel, observed, witness: node.witness() }, pods)
    }

    fn take(&mut self, step: &Step) -> Result<(), String> {
        let modelled = self.model.apply_step(step);
        let done = self.kernel.apply(std::slice::from_ref(step)).pop().unwrap();
        follow(&mut self.kernel, &mut self.observed);
        if let Key::Sysctl(key) = step.key()
            && done.is_ok()
            && !matches!(step, Step::Remove { .. })
        {
            // Reading a sysctl also subscribes to its later changes.
            self.observed.rows.extend(self.kernel.read_sysctl(&key));
        }
        let read = self.witness.read(&rows::settings(&self.model.rows)).unwrap();
        let states = || {
            [("the model", &self.model), ("the observed state", &self.observed), ("the kernel", &read)]
                .map(listed)
                .concat()
        };
        let mut wrong = difference(("the model", &self.model.rows), ("the kernel", &read.rows));
        wrong += &difference(("the observed state", &self.observed.rows), ("the kernel", &read.rows));
        if !is_same(&modelled, &done) {
            wrong += &format!("  the model returns {modelled:?}, the kernel {done:?}\n");
        }
        if self.observed.foreign != read.foreign {
            wrong += &format!("  foreign links: {:?} and {:?}\n", self.observed.foreign, read.foreign);
        }
        if wrong.is_empty() { Ok(()) } else { Err(wrong + &states()) }
    }
}

fn listed((who, host): (&str, &KernelState)) -> String {
    host.rows.iter().fold(format!("{who} has\n"), |text, row| text + &format!("  {row}\n"))
}

/// Compares two step results. Kernel errors are compared only by errno, because the model does not reproduce their text.
fn is_same(a: &Result<(), StepError>, b: &Result<(), StepError>) -> bool {
    match (a, b) {
        (Err(StepError::Kernel { errno: a, .. }), Err(StepError::Kernel { errno: b, .. })) => a == b,
        _ => a == b,
    }
}

/// Generates a random step, which may be invalid in the current state. The row that it changes or removes either exists exactly
/// as the step describes it, or does not exist.
fn step(dice: &mut Dice<'_>, host: &KernelState, pods: NetnsToken) -> Step {
    let what = dice.roll(8);
    let there: Vec<IfName> = host.rows.iter().filter_map(rows::link_name).collect();
    let links = if dice.roll(8) == 7 { &[][..] } else { &there };
    let row = rows::row(dice, links, pods);
    let found = host.rows.get(&row.key()).cloned();
    match (what, found) {
        (0..4, _) => Step::Create { row },
        (4..6, Some(from)) => Step::Change { to: keep_without_ipv6(&from, row), from },
        (4..6, None) => Step::Change { from: row.clone(), to: row },
        (_, Some(row)) => Step::Remove { row },
        (6, None) if !host.rows.is_empty() => {
            Step::Remove { row: dice.pick(&Vec::from_iter(host.rows.iter().cloned())).unwrap_or(row) }
        }
        (_, None) => {
            let row = with_a_metric(row);
            Step::Remove { row: host.rows.get(&row.key()).cloned().unwrap_or(row) }
        }
    }
}

/// Gives a route an explicit metric. When an IPv4 route is deleted, the kernel treats metric 0 as a wildcard, and could delete
/// a different route.
fn with_a_metric(row: Row) -> Row {
    match row {
        Row::Route(route) => Row::Route(Route { metric: 8400, ..route }),
        row => row,
    }
}

/// Keeps an MTU that is too small for IPv6 unchanged. Raising it would restart IPv6 on the link, and the kernel would add an
/// address that the model does not have.
fn keep_without_ipv6(from: &Row, to: Row) -> Row {
    match (from, to) {
        (Row::Link(from), Row::Link(to)) if from.mtu < Mtu::IPV6_MIN => {
            Row::Link(Link { mtu: from.mtu, ..to })
        }
        (_, to) => to,
    }
}

/// Replaces a step whose effect on a multipath route is not modeled with the removal of that route.
///
/// After a link was down or lost its last IPv4 address, the kernel may keep its next hop unused even though the link is up.
fn keep_next_hops(step: Step, host: &KernelState) -> Step {
    let link = match &step {
        Step::Change { from: Row::Link(from), to: Row::Link(to) } if to.up && !from.up => &to.name,
        Step::Remove { row: Row::Address(address) } if address.address.address().is_ipv4() => &address.link,
        _ => return step,
    };
    let shared = host.rows.iter().find(|row| row.is_on(link) && row.links().nth(1).is_some());
    shared.cloned().map_or(step, |row| Step::Remove { row })
}

#[test]
fn model_and_kernel_agree_step_by_step() {
    let _lock = lock();
    for_all(60, 1..26, |dice| {
        let node = Node::new();
        let (mut twins, pods) = Twins::new(&node);
        let mut story = String::new();
        for thrown in dice {
            let step = keep_next_hops(step(&mut Dice::new(thrown), &twins.model, pods), &twins.model);
            story += &format!("{step}\n");
            twins
                .take(&step)
                .map_err(|wrong| format!("after the steps\n{story}the last as\n  {step:?}\n{wrong}"))?;
        }
        Ok(())
    });
}

/// Checks that the reconciler has nothing left to do, and that an independent read of the kernel returns the desired rows.
fn check_settled(reconciler: &Reconciler<u8>, witness: &mut Kernel, want: &Rows) -> Result<(), String> {
    let unsettled: String =
        reconciler.all_out_of_sync().map(|left| format!("  unsettled: {left:?}\n")).collect();
    let read = witness.read(&rows::settings(want)).unwrap();
    let wrong = unsettled + &difference(("the desired state", want), ("the kernel", &read.rows));
    if wrong.is_empty() { Ok(()) } else { Err(format!("{wrong}{}", listed(("the kernel", &read)))) }
}

#[test]
fn plans_settle_on_the_real_kernel() {
    let _lock = lock();
    for_all(25, 8..48, |dice| {
        let node = Node::new();
        let foreign = Foreign::make(&node);
        let (mut kernel, pods) = node.hand();
        let mut witness = node.witness();
        let mut reconciler = Reconciler::new(NetnsRole::Node);
        reconciler.allow_removal();
        let mut story = String::new();
        let (a, b) = dice.split_at(dice.len() / 2);
        for want in [a, b, a].map(|dice| wants::want(dice, pods)) {
            let rows: Vec<Row> = want.iter().cloned().collect();
            story += &rows.iter().fold("wanted\n".into(), |text: String, row| text + &format!("  {row}\n"));
            reconciler.set_desired(&0, rows);
            reconciler.reconcile(&mut kernel, Sweep::Now, Instant::now()).unwrap();
            // Retry, as the agent does: some steps succeed only after a conflicting object has been removed.
            reconciler.retry();
            reconciler.reconcile(&mut kernel, Sweep::Now, Instant::now()).unwrap();
            check_settled(&reconciler, &mut witness, &want).map_err(|wrong| format!("{story}{wrong}"))?;
            foreign.check(&node).map_err(|wrong| format!("{story}{wrong}"))?;
        }
        Ok(())
    });
}

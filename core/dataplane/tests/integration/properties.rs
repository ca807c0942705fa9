//! Property tests of the plans that `diff` produces, run on the simulated kernel.

use std::collections::BTreeSet;

use proptest::prelude::*;
use tartan_dataplane::policy::PolicyRow;
use tartan_dataplane::*;
use tartan_model::IfName;

use crate::rows::{empty_host, name, route, uplink};
use crate::wants::{Dice, dice, wants};

/// Runs one reconciliation round: plan, check ownership and apply. With `failures`, random steps fail (are skipped).
fn round(host: &mut KernelState, want: &Rows, failures: Option<&mut Dice>) {
    let (steps, refused) = guard(diff(want, host), host, &NetnsRole::Node);
    assert_eq!(refused, [], "the guard must accept every valid desired state");
    let mut failures = failures;
    for step in steps {
        if failures.as_mut().is_none_or(|dice| dice.roll(3) > 0) {
            // Errors can be ignored, because a failed step appears again in the next diff.
            let _ = host.apply_step(&step);
            assert_routes_have_links(host);
        }
    }
}

fn settle(host: &mut KernelState, want: &Rows) {
    round(host, want, None);
    round(host, want, None);
}

/// Returns a host on which the desired state `want` has been partly applied.
fn half_built(want: &Rows, dice: &mut Dice) -> KernelState {
    let mut host = empty_host();
    round(&mut host, want, None);
    round(&mut host, want, Some(dice));
    host
}

/// Returns a partly configured host where another program removed random kernel objects and set links up or down.
fn disturbed(want: &Rows, dice: &mut Dice) -> KernelState {
    let mut host = half_built(want, dice);
    let rows: Vec<Row> = host.rows.iter().cloned().collect();
    for _ in 0..dice.roll(6) {
        let step = match dice.pick(&rows) {
            Some(Row::Link(link)) if dice.is() => {
                let to = Link { up: !link.up, ..link.clone() };
                Step::Change { from: Row::Link(link), to: Row::Link(to) }
            }
            Some(row) => Step::Remove { row },
            None => break,
        };
        // The step may fail if an earlier step has already removed the kernel object.
        let _ = host.apply_step(&step);
    }
    host
}

fn assert_routes_have_links(host: &KernelState) {
    let up = |link: &IfName| {
        let own = host.rows.link(link).map(|link| link.up);
        own.or(host.foreign.get(link).map(|link| link.up))
    };
    for row in host.rows.iter() {
        assert!(row.links().all(|link| up(link).is_some()), "{row}: no such link");
        let is_carried = row.links().next().is_none() || row.links().any(|link| up(link) == Some(true));
        assert!(is_carried || !matches!(row, Row::Route(_)), "{row}: link down");
    }
}

fn plan(host: &KernelState, want: &Rows) -> Vec<String> {
    diff(want, host).iter().map(Step::to_string).collect()
}

fn keys_that_differ(want: &Rows, have: &Rows) -> BTreeSet<Key> {
    let same = |key: &&Key| match (want.get(key), have.get(key)) {
        (Some(want), Some(have)) => want.matches(have),
        _ => false,
    };
    want.keys().chain(have.keys()).filter(|key| !same(key)).cloned().collect()
}

/// Returns random steps on `rows`. Some are altered to target a default route or a link that Tartan does not manage.
fn random_steps(rows: &[Row], dice: &mut Dice) -> Vec<Step> {
    let mut steps = Vec::new();
    for _ in 0..30 {
        let (Some(mut row), Some(other)) = (dice.pick(rows), dice.pick(rows)) else { continue };
        match dice.roll(5) {
            0 => row = moved(&row, &uplink()),
            1 => row = moved(&row, &name("tt0000000000ff")),
            2 => row = default_route(dice),
            _ => {}
        }
        steps.push(match dice.roll(3) {
            0 => Step::Create { row },
            1 => Step::Change { from: if dice.is() { other } else { row.clone() }, to: row },
            _ => Step::Remove { row },
        });
    }
    steps
}

fn default_route(dice: &mut Dice) -> Row {
    let dst = if dice.is() { "0.0.0.0/0" } else { "::/0" };
    Row::Route(route(dst, RouteKind::Link { link: name("tartan0") }, None))
}

/// Returns a copy of `row` that refers to the link `to`.
fn moved(row: &Row, to: &IfName) -> Row {
    match row.clone() {
        Row::Qdisc(row) => Row::Qdisc(Qdisc { link: to.clone(), ..row }),
        Row::Address(row) => Row::Address(Address { link: to.clone(), ..row }),
        Row::Fdb(row) => Row::Fdb(Fdb { link: to.clone(), ..row }),
        Row::PortMac(row) => Row::PortMac(PortMac { bridge: to.clone(), ..row }),
        Row::Flood(row) => Row::Flood(Flood { link: to.clone(), ..row }),
        Row::Neighbor(row) => Row::Neighbor(Neighbor { link: to.clone(), ..row }),
        Row::Route(row) => Row::Route(Route { kind: RouteKind::Link { link: to.clone() }, ..row }),
        Row::Link(row) => Row::Link(Link { name: to.clone(), ..row }),
        Row::Sysctl(Sysctl { key: SysctlKey::LinkForward(_), value }) => {
            Row::Sysctl(Sysctl { key: SysctlKey::LinkForward(to.clone()), value })
        }
        row @ (Row::Ruleset(_)
        | Row::Element(_)
        | Row::Policy(_)
        | Row::Xfrm(_)
        | Row::Sysctl(_)
        | Row::RoutingRule(_)) => row,
    }
}

/// Returns a step's rank in creation order: firewall rules and node-wide sysctls come first, and routing rules last.
fn creation_rank(step: &Step) -> u8 {
    match step.key() {
        Key::Ruleset => 0,
        Key::Element(_) => 1,
        Key::Policy(_) => 2,
        Key::Xfrm(_) => 3,
        Key::Sysctl(key) if key.managed_link().is_none() => 4,
        Key::Link(_) => 5,
        Key::Sysctl(_) => 6,
        Key::Qdisc(_) => 7,
        Key::Address(..) => 8,
        Key::Fdb(..) => 9,
        Key::PortMac(..) => 10,
        Key::Flood(..) => 11,
        Key::Neighbor(..) => 12,
        Key::Route(_) => 13,
        Key::RoutingRule(_) => 14,
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn diff_of_equal_is_empty(want in wants()) {
        let host = KernelState { rows: want.clone(), foreign: empty_host().foreign };
        prop_assert_eq!(plan(&host, &want), Vec::<String>::new());
    }

    #[test]
    fn any_host_converges_in_at_most_two_rounds(old in wants(), want in wants(), mut dice in dice()) {
        let mut host = half_built(&old, &mut dice);
        for _ in 0..dice.roll(3) {
            round(&mut host, &want, Some(&mut dice));
        }
        settle(&mut host, &want);
        prop_assert_eq!(plan(&host, &want), Vec::<String>::new());
    }

    #[test]
    fn no_step_leaves_a_route_without_its_link(old in wants(), want in wants(), mut dice in dice()) {
        let mut host = disturbed(&old, &mut dice);
        for step in diff(&want, &host) {
            // The kernel rejects a route over a link that is missing or down, so a plan must never contain one.
            prop_assert_eq!(host.apply_step(&step), Ok(()), "{}", step);
            assert_routes_have_links(&host);
        }
    }

    #[test]
    fn final_state_does_not_depend_on_earlier_desired_states(a in wants(), b in wants()) {
        let (mut straight, mut detour) = (empty_host(), empty_host());
        settle(&mut straight, &a);
        for want in [&a, &b, &a] {
            settle(&mut detour, want);
        }
        prop_assert_eq!(straight, detour);
    }

    #[test]
    fn unmanaged_objects_are_never_changed(a in wants(), b in wants(), mut dice in dice()) {
        let mut host = half_built(&a, &mut dice);
        host.foreign.insert(name("tt0000000000ff"), ForeignLink { up: true });
        let before = host.foreign.clone();
        let rows: Vec<Row> = a.iter().chain(b.iter()).cloned().collect();
        let steps = random_steps(&rows, &mut dice);
        let (passed, refused) = guard(steps.clone(), &host, &NetnsRole::Node);
        let parts: Vec<&Step> = passed.iter().chain(refused.iter().map(|refusal| &refusal.step)).collect();
        prop_assert!(parts.len() == steps.len() && steps.iter().all(|step| parts.contains(&step)));
        for step in &passed {
            let _ = host.apply_step(step);
        }
        let is_on_foreign_link = |row: &&Row| row.links().any(|link| before.contains_key(link));
        prop_assert_eq!(host.rows.iter().find(is_on_foreign_link), None);
        prop_assert!(before.keys().all(|link| host.rows.link(link).is_none()));
        let default = |row: &Row| matches!(row, Row::Route(route) if route.dst.length() == 0);
        prop_assert!(!host.rows.iter().any(default));
        prop_assert_eq!(host.foreign, before);
    }

    #[test]
    fn diff_keys_equals_diff(old in wants(), want in wants(), mut dice in dice()) {
        let host = half_built(&old, &mut dice);
        let all: BTreeSet<Key> = want.keys().chain(host.rows.keys()).cloned().collect();
        let whole = diff(&want, &host);
        prop_assert_eq!(&diff_keys(&want, &host, &all), &whole);
        prop_assert_eq!(&diff_keys(&want, &host, &keys_that_differ(&want, &host.rows)), &whole);
    }

    #[test]
    fn plan_prints_and_is_ordered(old in wants(), want in wants(), mut dice in dice()) {
        let host = half_built(&old, &mut dice);
        let mut steps = diff(&want, &host);
        prop_assert!(steps.iter().all(|step| !step.to_string().contains('\n') && step.to_string().len() > 4));
        // Old ranges are removed first, because they could overlap the ranges that the plan adds.
        let is_range = |step: &Step| match step {
            Step::Remove { row: Row::Element(element) } => {
                want.get(&Key::Ruleset).is_some() && element.is_exclusive()
            }
            Step::Remove { row: Row::Policy(PolicyRow::Failsafe(_)) } => true,
            _ => false,
        };
        let gone = steps.iter().filter(|step| is_range(step)).count();
        prop_assert!(steps.iter().take(gone).all(is_range));
        steps.retain(|step| !is_range(step));
        let builds = |step: &&Step| want.get(&step.key()).is_some();
        let (built, cleared): (Vec<&Step>, Vec<&Step>) = steps.iter().partition(builds);
        prop_assert!(steps.iter().eq(built.iter().chain(&cleared).copied()), "cleanup must come last");
        prop_assert!(built.iter().is_sorted_by_key(|step| creation_rank(step)));
        prop_assert!(cleared.iter().rev().is_sorted_by_key(|step| creation_rank(step)));
        // Policy objects depend only on objects with smaller keys, so creation is in key order, removal in reverse.
        let policy = |step: &&&Step| if let Key::Policy(key) = step.key() { Some(key) } else { None };
        prop_assert!(built.iter().filter_map(|step| policy(&step)).is_sorted());
        prop_assert!(cleared.iter().rev().filter_map(|step| policy(&step)).is_sorted());
        let removes = |step: &&Step| matches!(step, Step::Remove { .. });
        prop_assert!(cleared.iter().all(removes));
        // On an empty host every step succeeds in the first round, because dependencies are created first.
        let mut host = empty_host();
        for step in diff(&want, &host) {
            prop_assert_eq!(host.apply_step(&step), Ok(()), "{}", step);
        }
    }
}

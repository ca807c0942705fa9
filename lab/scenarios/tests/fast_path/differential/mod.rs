//! A differential test: runs the same traffic and changes on a lab with the fast path and on one without it. The lab without it
//! is the reference.

mod burst;
mod cluster;
mod compare;
mod connection;
mod player;
mod script;
pub(crate) mod stray;

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use tartan_model::Family;
use tartan_scenarios::{holds_within, lock};

use crate::testbed::CANAL;
use player::Player;
use script::{Change, End, MTU, Script, Slot, Step, Target, Traffic};
use stray::Stray;

/// How long a difference must last to count, because packets and events may still be in flight.
const MAX_DELAY: Duration = Duration::from_secs(3);
const WARM_UP: Step = Step::Traffic(0, Traffic::Exchange { count: 40, size: 100 });

/// Returns the differences that remain after [`MAX_DELAY`].
fn lasting(mut find: impl FnMut() -> Vec<String>) -> Vec<String> {
    let mut differences = Vec::new();
    holds_within(MAX_DELAY, || {
        differences = find();
        differences.is_empty()
    });
    differences
}

/// Runs a script on both labs. Returns the labs with the reference first, or a report of the first step after which they
/// differ.
fn play(script: &Script) -> Result<[Player; 2], String> {
    let mut players = thread::scope(|scope| {
        let labs = ["off", "auto"].map(|setting| scope.spawn(move || Player::new(script, setting)));
        labs.map(|lab| lab.join().unwrap())
    });
    let check = |steps: &[Step], differences: Vec<String>| {
        let slots: String =
            script.slots.iter().enumerate().map(|(at, slot)| format!("slot {at}: {slot:?}\n")).collect();
        let steps: String = steps.iter().map(|step| format!("{step:?}\n")).collect();
        let report = format!("{}\n{slots}{steps}{}", script.options, differences.join("\n"));
        if differences.is_empty() { Ok(()) } else { Err(report) }
    };
    let removal = script.steps.iter().position(|step| *step == Step::Change(Change::StopPeer));
    for (number, step) in script.steps.iter().enumerate() {
        // Reading the flow log needs both agents.
        if removal == Some(number) {
            check(&script.steps[..number], lasting(|| compare::flow_log(&players)))?;
        }
        let start = Instant::now();
        thread::scope(|scope| players.iter_mut().for_each(|player| drop(scope.spawn(|| player.play(*step)))));
        // Accepted difference: the kernel drops segments outside the window of a closed connection's conntrack entry, but the
        // fast path forwards them.
        if let Step::Traffic(slot, _) = *step
            && players[0].connections[slot].has_stalled
            && compare::has_closed_entry(&players[0], slot)
        {
            if !players[1].connections[slot].has_stalled {
                players[0].connections[slot].count_stall_as_reset();
            }
            for (player, node) in players.iter().flat_map(|player| [(player, 0), (player, 1)]) {
                player.cluster.forget(node, slot, script.slots[slot]);
            }
        }
        let mut comparable = BTreeSet::new();
        let find = || {
            let received = compare::applications(&mut players);
            let tracked = compare::conntrack(&players, *step, start, &mut comparable);
            [received, tracked, compare::short_connections(&players, *step)].concat()
        };
        check(&script.steps[..=number], lasting(find))?;
    }
    if removal.is_none() {
        check(&script.steps, lasting(|| compare::flow_log(&players)))?;
    }
    let [off, on] = players.each_ref().map(|player| player.cluster.lab.status("n1")["fast_path"].take());
    assert!(off["active"] == false && on["active"] == true, "{off} {on}");
    Ok(players)
}

fn hits(players: &[Player; 2]) -> u64 {
    players[1].cluster.lab.status("n1")["fast_path"]["hits"].as_u64().unwrap()
}

/// `TARTAN_DIFFERENTIAL_SEEDS` selects other seeds, as in `20..30`.
#[test]
fn generated_scripts_have_the_same_outcome() {
    let seeds = std::env::var("TARTAN_DIFFERENTIAL_SEEDS").unwrap_or("0..5".into());
    let (first, end) = seeds.split_once("..").expect("a range of seeds");
    let (_lock, mut cached, mut failed) = (lock(), 0, Vec::new());
    for seed in first.parse().unwrap()..end.parse().unwrap() {
        match play(&Script::generate(seed)) {
            Ok(players) => cached += hits(&players),
            Err(report) => {
                println!("seed {seed}: {report}\n");
                failed.push(seed);
            }
        }
    }
    assert!(failed.is_empty(), "the seeds {failed:?} have different outcomes");
    println!("seeds {seeds}: no difference; n1 cached {cached} packets");
    assert!(cached > 0);
}

/// Runs steps on one connection slot, and returns the bytes that each of these pods has received.
#[track_caller]
fn bytes_after<const N: usize>(is_tcp: bool, target: Target, steps: &[Step], pods: [&str; N]) -> [usize; N] {
    let (_lock, slots) = (lock(), vec![Slot { is_tcp, family: Family::Ipv4, target }]);
    let players = play(&Script {
        options: CANAL,
        has_own_service: false,
        has_gateway: false,
        slots,
        steps: steps.to_vec(),
    });
    let players = players.unwrap_or_else(|report| panic!("{report}"));
    assert!(hits(&players) > 0, "nothing was cached");
    pods.map(|pod| players[1].connections[0].received.get(pod).map_or(0, |received| received.bytes))
}

#[test]
fn after_a_reset_a_reused_port_reaches_the_new_backend() {
    let reset = Step::Traffic(0, Traffic::Reset(End::Client));
    let select = |backend| Step::Change(Change::Select(backend));
    let steps = [WARM_UP, reset, select(1), WARM_UP, reset, select(2), WARM_UP];
    assert_eq!(bytes_after(true, Target::Service, &steps, ["pod0", "pod1", "pod2"]), [4000; 3]);
}

/// After the server's reset, a new connection reuses the conntrack entry, which checks TCP windows again until an agent relaxes
/// the check. Until then, the previous connection's cache entries must not forward the new connection's segments.
#[test]
fn a_reused_port_survives_while_the_agents_are_busy() {
    let (reset, pause) = (Step::Traffic(0, Traffic::Reset(End::Server)), Step::Idle { ms: 1100 });
    let suspend = |suspends| Step::Change(Change::Suspend(suspends));
    let steps = [WARM_UP, WARM_UP, suspend(true), reset, WARM_UP, pause, WARM_UP, suspend(false)];
    assert_eq!(bytes_after(true, Target::NodePort, &steps, ["pod0"]), [16_000]);
}

#[test]
fn stray_segments_and_other_paths_keep_a_connections_timeout() {
    let stray = |from, kind| Step::Traffic(0, Traffic::Stray { from, kind, is_ahead: true });
    let (reset, fin) = (stray(End::Server, Stray::Reset), stray(End::Server, Stray::Fin));
    assert_eq!(bytes_after(true, Target::Outside, &[WARM_UP, reset, fin, WARM_UP], ["outside"]), [8000]);
    let steps = [WARM_UP, Step::Change(Change::Path("sleeve")), WARM_UP, reset, fin, WARM_UP];
    assert_eq!(bytes_after(true, Target::Service, &steps, ["pod0"]), [12_000]);
}

#[test]
fn segments_that_the_kernel_fragments_arrive() {
    let (count, segment) = (50, MTU - 28);
    let segmented = Step::Traffic(0, Traffic::Segmented { count, segment });
    let steps = [Step::Change(Change::Narrow(true)), segmented, WARM_UP];
    assert_eq!(
        bytes_after(false, Target::Backend(0), &steps, ["pod0"]),
        [count * (2 * segment + 200) + 4000]
    );
}

#[test]
fn a_deleted_conntrack_entry_ends_its_flow_at_once() {
    let send = Step::Traffic(0, Traffic::Send { from: End::Client, count: 10, size: 100 });
    let [select, forget] = [Change::Select(1), Change::Forget { node: 0, slot: 0 }].map(Step::Change);
    let steps = [send, select, send, forget, send];
    assert_eq!(bytes_after(false, Target::Service, &steps, ["pod0", "pod1"]), [2000, 1000]);
}

#[test]
fn streams_continue_after_their_conntrack_entry_is_deleted() {
    let forget = Step::Change(Change::Forget { node: 1, slot: 0 });
    let stream = Step::Traffic(0, Traffic::Send { from: End::Server, count: 30, size: 60_000 });
    let steps = [WARM_UP, stream, forget, WARM_UP, stream, forget, WARM_UP, stream];
    assert_eq!(bytes_after(true, Target::Backend(0), &steps, ["pod0"]), [12_000]);
}

//! Finds the differences between the lab with the fast path and the one without it.
//!
//! Each difference that is accepted here is listed in docs/guides/fast-path.md.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::burst;
use super::cluster::{CLOSE_WAIT_TIMEOUT, FIRST_PORT, UNACKNOWLEDGED_TIMEOUT};
use super::player::Player;
use super::script::{MTU, Step};
use crate::host::Entry;

/// Allowed difference between two conntrack timeouts in seconds, because the labs do not run at exactly the same time. The
/// timeouts of [`super::cluster`] are much further apart.
const MAX_TIMEOUT_DIFFERENCE: u32 = 30;
/// Time after which a missing acknowledgment is tolerated. After bulk data on a half-closed connection, conntrack sometimes
/// keeps waiting for one.
const MAX_ACKNOWLEDGEMENT_DELAY: Duration = Duration::from_secs(2);
/// Age in seconds at which conntrack treats a UDP flow with replies as a stream.
const STREAM_AGE: u32 = 2;

/// Returns the differences in the data that the applications have received. `players[0]` is the reference lab, without the fast
/// path.
pub(super) fn applications(players: &mut [Player; 2]) -> Vec<String> {
    players.iter_mut().flat_map(|player| &mut player.connections).for_each(|connection| connection.poll());
    let pairs = players[0].connections.iter().zip(&players[1].connections).enumerate();
    pairs
        .filter(|(_, (off, on))| off.received != on.received)
        .map(|(slot, (off, on))| {
            format!("slot {slot} received\n  off: {:?}\n  on:  {:?}", off.received, on.received)
        })
        .collect()
}

/// Returns a node's conntrack entries for the connection slots, each with its slot and a description that is comparable between
/// the labs.
fn entries(player: &Player, node: usize) -> Vec<(usize, String, Entry)> {
    let slot_of = |port: &u16| {
        port.checked_sub(FIRST_PORT).map(usize::from).filter(|it| *it < player.connections.len())
    };
    let describe = |entry: Entry| {
        let slot = entry.ports.iter().find_map(slot_of)?;
        let names: Vec<String> =
            entry.addresses.iter().map(|address| player.cluster.name_of(*address)).collect();
        let is_assured = entry.is_assured && entry.state.is_some();
        let text = format!("{names:?} {:?} replied={} assured={is_assured}", entry.state, entry.is_replied);
        Some((slot, text, entry))
    };
    let mut all: Vec<_> =
        player.cluster.nodes[node].conntrack_entries().into_iter().filter_map(describe).collect();
    all.sort_by_key(|(slot, text, entry)| (*slot, text.clone(), entry.timeout));
    all
}

/// Returns true if a node has the entry of a closed connection for this slot.
pub(super) fn has_closed_entry(player: &Player, slot: usize) -> bool {
    let is_closed =
        |entry: &Entry| matches!(entry.state.as_deref(), Some("CLOSE" | "TIME_WAIT" | "LAST_ACK"));
    (0..2).flat_map(|node| entries(player, node)).any(|it| it.0 == slot && is_closed(&it.2))
}

/// Returns the differences in both nodes' conntrack tables after a step that began at `start`.
///
/// `comparable` records the (node, UDP slot) pairs whose timeouts an earlier call for this step could compare. They stay
/// comparable, so that a difference does not vanish as the entries age.
pub(super) fn conntrack(
    players: &[Player; 2],
    step: Step,
    start: Instant,
    comparable: &mut BTreeSet<(usize, usize)>,
) -> Vec<String> {
    let mut have_same_timeout = |node: usize, slot: usize, off: &Entry, on: &Entry| {
        let is_same = off.timeout.abs_diff(on.timeout) <= MAX_TIMEOUT_DIFFERENCE;
        if let Some(state) = off.state.as_deref() {
            // Accepted difference: a cached connection keeps its long timeout where conntrack would wait for an acknowledgment.
            let waits = match state {
                // An entry that missed the handshake lacks the window scale. It loses track of bulk data, and never sees the
                // last segment acknowledged (`tcp_in_window`).
                "ESTABLISHED" => {
                    players[0].is_denied
                        || off.is_replied
                            && players[0].connections[slot].is_picked_up[node]
                            && players[0].connections[slot].has_streamed
                }
                "CLOSE_WAIT" => {
                    start.elapsed() > MAX_ACKNOWLEDGEMENT_DELAY && on.timeout <= CLOSE_WAIT_TIMEOUT
                }
                _ => false,
            };
            let waits_sooner = |one: &Entry, other: &Entry| {
                one.timeout.abs_diff(UNACKNOWLEDGED_TIMEOUT) <= MAX_TIMEOUT_DIFFERENCE
                    && other.timeout > one.timeout
            };
            // Nothing is cached on the sleeve, so conntrack can keep waiting in either lab.
            let uses_sleeve = players[0].prefers_sleeve || players[0].is_encrypted;
            let is_uncached = uses_sleeve && state == "CLOSE_WAIT";
            return is_same || waits && (waits_sooner(off, on) || is_uncached && waits_sooner(on, off));
        }
        // The UDP stream state is comparable only if, at its last packet, the flow was younger than `STREAM_AGE` in both labs
        // or older in both.
        let ages = [off.age, on.age];
        let is_old = matches!(step, Step::Traffic(used, _) if used == slot)
            && ages.iter().all(|age| *age > STREAM_AGE + start.elapsed().as_secs() as u32)
            && [off, on].iter().any(|entry| entry.timeout.is_multiple_of(200) || entry.timeout % 200 == 199);
        if !off.is_replied || is_old || ages.iter().all(|age| *age < STREAM_AGE - 1) {
            comparable.insert((node, slot));
        }
        !comparable.contains(&(node, slot)) || is_same && off.is_assured == on.is_assured
    };
    let mut differences = Vec::new();
    for node in 0..2 {
        let [off, on] = players.each_ref().map(|player| entries(player, node));
        for slot in 0..players[0].connections.len() {
            let [off, on] = [&off, &on].map(|all| all.iter().filter(|it| it.0 == slot).collect::<Vec<_>>());
            let is_same = off.len() == on.len()
                && off
                    .iter()
                    .zip(&on)
                    .all(|(off, on)| off.1 == on.1 && have_same_timeout(node, slot, &off.2, &on.2));
            let [off, on] = [off, on].map(|all| {
                all.iter().map(|it| format!("{} {} s", it.1, it.2.timeout)).collect::<Vec<_>>().join("; ")
            });
            differences.extend(
                (!is_same)
                    .then(|| format!("slot {slot} in n{}'s conntrack\n  off: {off}\n  on:  {on}", node + 1)),
            );
        }
    }
    differences
}

/// Returns the differences in the outcome of a burst of short connections, and in their conntrack entries.
pub(super) fn short_connections(players: &[Player; 2], step: Step) -> Vec<String> {
    let Step::Burst(burst) = step else { return Vec::new() };
    let mut differences = Vec::new();
    let [off, on] = players.each_ref().map(|player| player.bursts.last().unwrap());
    let is_expected = off.connections.iter().all(|connection| connection.is_none() == burst.is_cut);
    if off != on || !is_expected || off.is_readable && players[0].is_encrypted {
        differences.push(format!("short connections\n  off: {off:?}\n  on:  {on:?}"));
    }
    for node in 0..2 {
        let [off, on] = players.each_ref().map(|player| {
            let mut entries = player.cluster.nodes[node].conntrack_entries();
            entries.retain(|entry| entry.ports[0] == burst::PORT);
            let mut states: Vec<_> =
                entries.into_iter().map(|entry| (entry.state, entry.is_assured)).collect();
            states.sort();
            states
        });
        if off != on {
            differences.push(format!(
                "short connections in n{}'s conntrack\n  off: {off:?}\n  on:  {on:?}",
                node + 1
            ));
        }
    }
    differences
}

/// Returns the flow log records with this port, each as a description and its byte counts. Records with the same description
/// are ordered by age.
fn records(flows: &[Value], port: u16) -> Vec<(Value, [Option<u64>; 2])> {
    let describe = |flow: &Value| {
        let [source, destination] =
            ["source", "destination"].map(|end| json!([flow[end]["kind"], flow[end]["pod"]]));
        if flow["verdict"] == "denied" {
            // With or without the fast path, the log can swap the source and destination of a packet that was denied just
            // before the policy changed.
            let ends = BTreeSet::from([source.to_string(), destination.to_string()]);
            return (json!([flow["protocol"], ends, "denied", flow["path"]]), [None; 2]);
        }
        let text = json!([
            flow["protocol"],
            source,
            destination,
            flow["verdict"],
            flow["path"],
            flow["end"].is_null()
        ]);
        (text, ["bytes_sent", "bytes_received"].map(|field| flow[field].as_u64()))
    };
    let has_port = |flow: &&Value| flow["destination"]["port"] == port || flow["source"]["port"] == port;
    // Both nodes can deny packets of one connection. If one of them swaps the ends, their records are not merged.
    let is_denial = |flow: &Value, server: &str| flow["verdict"] == "denied" && flow[server]["port"] == port;
    let has_denial = flows.iter().any(|flow| is_denial(flow, "destination"));
    let is_swapped_copy = |flow: &Value| has_denial && is_denial(flow, "source") && flow["bytes_sent"] == 0;
    let mut all: Vec<_> =
        flows.iter().filter(has_port).filter(|flow| !is_swapped_copy(flow)).map(describe).collect();
    all.dedup_by(|one, other| one == other && one.0[2] == "denied");
    // Sort by description, because a datagram and its reply can create entries on two nodes with the same timestamp.
    all.sort_by_key(|(text, _)| text.to_string());
    all
}

/// Returns the differences in the flow log.
pub(super) fn flow_log(players: &[Player; 2]) -> Vec<String> {
    let flows = players.each_ref().map(|player| player.cluster.flows());
    let of_slot = |slot: usize| {
        let [off, on] = flows.each_ref().map(|flows| records(flows, FIRST_PORT + slot as u16));
        let is_same = off.len() == on.len()
            && off.iter().zip(&on).all(|(off, on)| {
                let is_stall = players[0].connections[slot].has_retransmitted && off.1[1] < Some(MTU as u64);
                off.0 == on.0 && (off.1 == on.1 || off.0[0] == "tcp" && (is_stall || are_close(off.1, on.1)))
            });
        let [off, on] = [off, on]
            .map(|all| all.iter().map(|it| format!("\n    {} {:?}", it.0, it.1)).collect::<String>());
        (!is_same).then(|| format!("slot {slot} in the flow log\n  off:{off}\n  on:{on}"))
    };
    (0..players[0].connections.len()).filter_map(of_slot).collect()
}

/// Returns true if the TCP byte counts are close enough. They include headers, and the number of segments and acknowledgments
/// depends on timing even without the fast path.
fn are_close(one: [Option<u64>; 2], other: [Option<u64>; 2]) -> bool {
    let slack = one.iter().flatten().sum::<u64>() / 10 + u64::try_from(2 * MTU).unwrap();
    one.into_iter().zip(other).all(|(one, other)| one.zip(other).is_some_and(|(a, b)| a.abs_diff(b) <= slack))
}

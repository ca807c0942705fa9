//! Tests with random policies of all supported APIs. Real packets and `tartan explain` must both agree with the reference
//! evaluator.
//!
//! Clusters and flows come from the same generators as in the policy compiler's property tests.

use std::collections::BTreeSet;
use std::env;

use proptest::prelude::*;
use tartan_api::explain::{Explain, Explanation, Party, Verdict};
use tartan_api::rpc::Request;
use tartan_model::{Family, ProtocolNumber};
use tartan_objects::policy::Protocol;
use tartan_oracle::cases::Probe;
use tartan_oracle::generate::{self, CLIENT_PORT};
use tartan_oracle::reference::{Flow, verdict};

use crate::cast::{Cast, draw, play};
use crate::stage::Stage;
use tartan_scenarios::policy_traffic::questions::{self, Call, Question};

/// Default number of policy sets to test. `cargo xtask soak` sets `SETS_VARIABLE` to run more.
const SETS: u64 = 20;
const SETS_VARIABLE: &str = "TARTAN_POLICY_SETS";
/// One in this many sets is tested with bridged pods. Few are needed, because bridged and routed pods use the same nftables
/// table.
const BRIDGED: u64 = 10;
/// Number of flows generated for each set. Flows to which no policy can apply are skipped.
const FLOWS: usize = 500;
/// ICMP types that get a reply (RFC 792): echo and timestamp requests.
const ANSWERED: [u8; 2] = [8, 13];

#[test]
fn routed_pods_match_the_reference_evaluator() {
    assert_packets_match_the_reference("routed", |set| !set.is_multiple_of(BRIDGED));
}

#[test]
fn bridged_pods_match_the_reference_evaluator() {
    assert_packets_match_the_reference("bridge", |set| set.is_multiple_of(BRIDGED));
}

fn assert_packets_match_the_reference(attachment: &str, is_meant: impl Fn(&u64) -> bool) {
    let sets = env::var(SETS_VARIABLE).map_or(SETS, |text| text.parse().expect("a number of sets"));
    let mut stage = Stage::new(attachment);
    let mut wrong = Vec::new();
    for seed in (0..sets).filter(is_meant) {
        wrong.extend(differences(&mut stage, seed));
    }
    assert!(wrong.is_empty(), "{attachment}:\n{}", wrong.join("\n"));
}

fn differences(stage: &mut Stage, seed: u64) -> Vec<String> {
    let flows = prop::collection::vec(generate::flow(), FLOWS);
    let (drawn, flows) = draw(seed, (generate::without_hosts(), flows));
    let cluster = Cast(stage).cluster(&drawn);
    play(stage, &cluster);
    let (mut asked, mut wrong) = (Vec::new(), Vec::new());
    // Skip duplicate flows, because two connections cannot have the same 5-tuple.
    let mut known = BTreeSet::new();
    for (flow, from, to) in flows.iter().filter_map(|drawn| Cast(stage).flow(drawn)) {
        let Flow { from: client, to: server, protocol, port, client_port } = flow;
        if !known.insert((client, server, protocol, port, client_port)) {
            continue;
        }
        let expected = verdict(&cluster, &flow) == Verdict::Allow;
        let explained = explain(stage, &flow);
        if (explained.verdict == Verdict::Allow) != expected {
            wrong.push(format!("set {seed}: {flow:?}: expected {expected}, explained {explained:?}"));
        }
        let Some((probe, port)) = probe(&flow) else { continue };
        let (family, about) = (Family::of(server), format!("set {seed}"));
        asked.push((Question { from, to, family, probe, expected, about }, port));
    }
    let calls = asked.iter().map(|(question, port)| Call { question, port: *port });
    wrong.extend(questions::wrong_calls(&calls.collect::<Vec<_>>()));
    if !wrong.is_empty() {
        wrong.push(format!("set {seed}: {cluster:#?}"));
    }
    stage.delete_all();
    wrong
}

/// Returns the probe for a flow, and its source port if that matters. Returns `None` if the flow cannot be probed.
fn probe(flow: &Flow) -> Option<(Probe, Option<u16>)> {
    let from = Some(flow.client_port).filter(|port| *port != CLIENT_PORT);
    let [kind, code] = flow.port.to_be_bytes();
    match flow.protocol {
        // This source port is unavailable, because a listener uses it.
        6 | 17 | 132 if from == Some(u16::MAX) => None,
        6 => Some((Probe::Port(Protocol::Tcp, flow.port), from)),
        17 => Some((Probe::Port(Protocol::Udp, flow.port), from)),
        132 => Some((Probe::Port(Protocol::Sctp, flow.port), from)),
        1 if ANSWERED.contains(&kind) => Some((Probe::Message(kind, code), None)),
        58 if (kind, code) == (128, 0) => Some((Probe::Icmp, None)),
        _ => None,
    }
}

fn explain(stage: &Stage, flow: &Flow) -> Explanation {
    let protocol = ProtocolNumber(flow.protocol);
    let [kind, code] = flow.port.to_be_bytes();
    stage.ask(&Request::Explain(Explain {
        source: Party::Address(flow.from),
        destination: Party::Address(flow.to),
        port: if protocol.has_ports() { flow.port } else { 0 },
        protocol,
        family: None,
        source_port: protocol.has_ports().then_some(flow.client_port),
        icmp: [1, 58].contains(&flow.protocol).then_some((kind, code)),
        http: None,
    }))
}

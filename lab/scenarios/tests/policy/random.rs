//! Random policies of all languages: what becomes of packets is what the reference evaluator says, and what `tartan explain`
//! says.
//!
//! Clusters and flows are drawn as for the laws of the core.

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

/// How many sets there are, unless the variable says otherwise: `cargo xtask soak` runs more.
const SETS: u64 = 20;
const SETS_VARIABLE: &str = "TARTAN_POLICY_SETS";
/// One set of so many is for bridged pods. The kernel asks the same table about them.
const BRIDGED: u64 = 10;
/// How many flows of a set are drawn. Some are between those that no policy is about, and are not tried.
const FLOWS: usize = 500;
/// Types of ICMP that are answered (RFC 792): echo requests and timestamps.
const ANSWERED: [u8; 2] = [8, 13];

#[test]
fn packets_meet_what_the_reference_says_between_routed_pods() {
    packets_meet_what_the_reference_says("routed", |set| !set.is_multiple_of(BRIDGED));
}

#[test]
fn packets_meet_what_the_reference_says_between_bridged_pods() {
    packets_meet_what_the_reference_says("bridge", |set| set.is_multiple_of(BRIDGED));
}

fn packets_meet_what_the_reference_says(attachment: &str, is_meant: impl Fn(&u64) -> bool) {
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
    // Two connections cannot have both ends in common.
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

/// How a flow is tried, and the port that it has to come from if that matters; None if nobody would answer.
fn probe(flow: &Flow) -> Option<(Probe, Option<u16>)> {
    let from = Some(flow.client_port).filter(|port| *port != CLIENT_PORT);
    let [kind, code] = flow.port.to_be_bytes();
    match flow.protocol {
        // That port has a listener.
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

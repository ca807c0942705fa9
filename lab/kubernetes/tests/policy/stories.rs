//! Runs the policy scenarios ("stories") one after another.

use std::time::{Duration, Instant};

use tartan_model::Family;
use tartan_oracle::cases::{self, Case, Expectation, Labelled, Step};

use crate::common::Shared;
use crate::stage::Stage;
use tartan_scenarios::policy_traffic::questions::{self, Question};

/// Maximum time until all nodes have applied a change.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);
/// The environment variable that `cargo xtask soak` sets to run all scenarios.
const ALL: &str = "TARTAN_ALL_STORIES";
/// The scenarios of a default run: one of each kind.
const CHOSEN: [&str; 11] = [
    "allow-all",
    "block-except",
    "both-ends-have-to-allow",
    "deny-all",
    "icmp",
    "named-port",
    "namespace-relabelled",
    "peer-relabelled",
    "policy-updated",
    "port-range",
    "port-udp",
];
/// Name prefixes of the scenarios that are skipped, because this cluster has no CRDs for their policy kinds.
const SKIPPED_PREFIXES: [&str; 3] = ["calico-", "cnp-", "istio-"];

#[test]
fn policy_scenarios_pass_on_kubernetes() {
    let Some(cluster) = Shared::find() else { return };
    let stage = Stage::new(cluster);
    let mut stories = cases::load(&|name| stage.range(name));
    let tells_all = std::env::var_os(ALL).is_some();
    stories.retain(|story| {
        let name = story.name.as_str();
        CHOSEN.contains(&name)
            || tells_all && !SKIPPED_PREFIXES.iter().any(|unknown| name.starts_with(unknown))
    });
    assert!(stories.len() >= CHOSEN.len(), "{} stories", stories.len());
    let wrong: Vec<String> = stories.iter().flat_map(|story| run_story(&stage, story)).collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Runs a scenario, and returns the expectations that failed. Afterwards it deletes all policies and restores the labels.
fn run_story(stage: &Stage, story: &Case) -> Vec<String> {
    let mut wrong = Vec::new();
    let mut relabelled: Vec<(&Labelled, &str)> = Vec::new();
    let mut due: Vec<&Expectation> = Vec::new();
    for step in &story.steps {
        if let Step::Expect(expectation) = step {
            due.push(expectation);
            continue;
        }
        wrong.extend(differences(stage, story, &std::mem::take(&mut due)));
        match step {
            Step::Apply(objects) => stage.apply(objects),
            Step::Delete { kind, name } => stage.delete(*kind, name),
            Step::Label { of, key, value } => {
                stage.label(of, key, value.as_deref());
                relabelled.push((of, key));
            }
            Step::Expect(_) => {}
        }
    }
    wrong.extend(differences(stage, story, &due));
    stage.delete_all();
    for (of, key) in relabelled {
        // Each pod and namespace starts with a single label, whose value is its own name.
        let own = match of {
            Labelled::Pod(name) => name.split_once('/').map(|(_, name)| name).filter(|_| key == "pod"),
            Labelled::Namespace(name) => (key == "ns").then_some(name.as_str()),
        };
        stage.label(of, key, own);
    }
    wrong
}

/// Probes until all expectations in `due` are met, and returns those that still fail at the deadline. They must be met twice in
/// a row, because a change that has reached only one node may give the right results by chance.
fn differences(stage: &Stage, story: &Case, due: &[&Expectation]) -> Vec<String> {
    let question = |expectation: &Expectation, (from, to): &(String, String), expected| Question {
        from: stage.place(from),
        to: stage.place(to),
        family: Family::Ipv4,
        probe: expectation.probe,
        expected,
        about: format!("{}, line {}", story.name, expectation.line),
    };
    let mut questions = Vec::new();
    for expectation in due.iter().copied() {
        assert_eq!(
            expectation.client_port, None,
            "{}: fixed client ports are not supported here",
            story.name
        );
        let cells = expectation.matrix.iter();
        questions.extend(cells.map(|(pair, expected)| question(expectation, pair, *expected)));
    }
    let deadline = Instant::now() + SYNC_TIMEOUT;
    let mut was_right = false;
    while !questions.is_empty() {
        let wrong = questions::wrong(&questions);
        if (wrong.is_empty() && was_right) || Instant::now() > deadline {
            return wrong;
        }
        was_right = wrong.is_empty();
    }
    Vec::new()
}

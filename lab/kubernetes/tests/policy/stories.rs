//! Stories, told one after the other.

use std::time::{Duration, Instant};

use tartan_model::Family;
use tartan_oracle::cases::{self, Case, Expectation, Labelled, Step};

use crate::common::Shared;
use crate::stage::Stage;
use tartan_scenarios::policy_traffic::questions::{self, Question};

/// How soon nodes have what was written.
const CATCH_UP: Duration = Duration::from_secs(5);
/// Set by `cargo xtask soak`, which tells all stories.
const ALL: &str = "TARTAN_ALL_STORIES";
/// What a short run tells: of each kind one.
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
/// The prefixes of stories that are not told here: the cluster has no definitions of other policies than its own.
const UNKNOWN: [&str; 3] = ["calico-", "cnp-", "istio-"];

#[test]
fn stories_end_as_they_say_in_kubernetes() {
    let Some(cluster) = Shared::find() else { return };
    let stage = Stage::new(cluster);
    let mut stories = cases::load(&|name| stage.range(name));
    let tells_all = std::env::var_os(ALL).is_some();
    stories.retain(|story| {
        let name = story.name.as_str();
        CHOSEN.contains(&name) || tells_all && !UNKNOWN.iter().any(|unknown| name.starts_with(unknown))
    });
    assert!(stories.len() >= CHOSEN.len(), "{} stories", stories.len());
    let wrong: Vec<String> = stories.iter().flat_map(|story| tell(&stage, story)).collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// What a story says that is not so. At the end all is as it was at the beginning.
fn tell(stage: &Stage, story: &Case) -> Vec<String> {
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
        // Everybody begins with one label, which is the own name.
        let own = match of {
            Labelled::Pod(name) => name.split_once('/').map(|(_, name)| name).filter(|_| key == "pod"),
            Labelled::Namespace(name) => Some(name.as_str()).filter(|_| key == "ns"),
        };
        stage.label(of, key, own);
    }
    wrong
}

/// What is not so of all that has to hold now. It has to hold twice: what has reached one node only may look right.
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
        assert_eq!(expectation.client_port, None, "{}: any port will do here", story.name);
        let cells = expectation.matrix.iter();
        questions.extend(cells.map(|(pair, expected)| question(expectation, pair, *expected)));
    }
    let deadline = Instant::now() + CATCH_UP;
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

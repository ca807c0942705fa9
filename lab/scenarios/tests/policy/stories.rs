//! Runs the policy compiler's test cases ("stories") on a lab with real packets.

use tartan_model::Family;
use tartan_oracle::cases::{self, Case, Expectation, Labelled, Probe, Step};

use crate::stage::{Labels, Stage};
use tartan_scenarios::policy_traffic::questions::{self, Call, Question};

/// Name prefixes of the test cases for policy APIs other than Kubernetes NetworkPolicy.
const OTHER_API_PREFIXES: [&str; 3] = ["calico-", "cnp-", "istio-"];
/// The test case whose policy names a missing tier. Only Kubernetes stores such a policy.
const REFUSED: &str = "calico-tier-missing";

#[test]
fn policy_cases_pass_between_routed_pods() {
    assert_cases_pass("routed", |_| true);
}

/// All policy APIs compile to the same kind of kernel rules, so the Kubernetes NetworkPolicy cases are enough here.
#[test]
fn policy_cases_pass_between_bridged_pods() {
    let is_of_others = |case: &Case| OTHER_API_PREFIXES.iter().any(|begin| case.name.starts_with(begin));
    assert_cases_pass("bridge", |case| !is_of_others(case));
}

fn assert_cases_pass(attachment: &str, is_told: impl Fn(&Case) -> bool) {
    let mut stage = Stage::new(attachment);
    let of = |family| cases::load(&|name| stage.range(family, name));
    let [ipv4, ipv6] = Family::ALL.map(of);
    assert!(ipv4.len() >= 50, "{} stories", ipv4.len());
    let mut wrong = Vec::new();
    for (ipv4, ipv6) in ipv4.iter().zip(&ipv6).filter(|(case, _)| is_told(case) && case.name != REFUSED) {
        // A case that contains no addresses runs once for both families.
        if format!("{:?}", ipv4.steps) == format!("{:?}", ipv6.steps) {
            wrong.extend(run_case(&mut stage, ipv4, &Family::ALL));
        } else {
            wrong.extend(run_case(&mut stage, ipv4, &[Family::Ipv4]));
            wrong.extend(run_case(&mut stage, ipv6, &[Family::Ipv6]));
        }
    }
    assert!(wrong.is_empty(), "{attachment}:\n{}", wrong.join("\n"));
}

/// Runs a test case, and returns its failed expectations. Restores the lab's initial state afterwards.
fn run_case(stage: &mut Stage, case: &Case, families: &[Family]) -> Vec<String> {
    let mut wrong = Vec::new();
    let mut labels = Labels::of_the_world();
    let mut due: Vec<&Expectation> = Vec::new();
    for step in &case.steps {
        if let Step::Expect(expectation) = step {
            due.push(expectation);
            continue;
        }
        wrong.extend(differences(stage, case, families, &std::mem::take(&mut due)));
        match step {
            Step::Apply(objects) => stage.apply(objects),
            Step::Delete { kind, name } => stage.delete(*kind, name),
            Step::Label { of, key, value } => {
                labels.change(of, key, value.as_deref());
                stage.label(&labels);
            }
            Step::Expect(_) => {}
        }
    }
    wrong.extend(differences(stage, case, families, &due));
    stage.delete_all();
    stage.label(&Labels::of_the_world());
    wrong
}

/// Probes the expectations in `due`, and returns those that fail.
fn differences(stage: &Stage, case: &Case, families: &[Family], due: &[&Expectation]) -> Vec<String> {
    if due.is_empty() {
        return Vec::new();
    }
    stage.wait();
    let asked = |expectation: &Expectation| -> Vec<(Question<'_>, Option<u16>)> {
        // The only ICMPv6 messages that get a reply are echo requests.
        let is_answered =
            |family: &&Family| **family == Family::Ipv4 || !matches!(expectation.probe, Probe::Message(..));
        let families = families.iter().filter(is_answered);
        let pairs = families.flat_map(|family| expectation.matrix.iter().map(move |cell| (*family, cell)));
        let question = |(family, ((from, to), expected)): (Family, (&(String, String), &bool))| Question {
            from: stage.place(from),
            to: stage.place(to),
            family,
            probe: expectation.probe,
            expected: *expected,
            about: format!("{}, line {}", case.name, expectation.line),
        };
        pairs.map(|pair| (question(pair), expectation.client_port)).collect()
    };
    let asked: Vec<_> = due.iter().flat_map(|expectation| asked(expectation)).collect();
    let calls = asked.iter().map(|(question, port)| Call { question, port: *port });
    questions::wrong_calls(&calls.collect::<Vec<_>>())
}

impl Labels {
    fn change(&mut self, of: &Labelled, key: &str, value: Option<&str>) {
        let labels = match of {
            Labelled::Pod(name) => &mut self.pods.get_mut(name).expect("a pod").metadata.labels,
            Labelled::Namespace(name) => {
                &mut self.namespaces.get_mut(name).expect("a namespace").metadata.labels
            }
        };
        let key = key.to_owned().try_into().unwrap();
        match value {
            Some(value) => labels.insert(key, value.to_owned().try_into().unwrap()),
            None => labels.remove(&key),
        };
    }
}

//! Compares the behavior of Tartan and kube-proxy, and checks that the Services guide lists every difference.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use tartan_kubernetes::ProxyMode;
use tartan_scenarios::calls::{Answer, TIMEOUT};

use super::observe::{Frontend, Observation, Question, in_parallel};

const GUIDE: &str = include_str!("../../../../../docs/guides/services.md");

/// Returns the name under which the guide lists this difference, or `None` if the difference is not intended.
fn deliberate(
    mode: ProxyMode,
    question: &Question<'_>,
    theirs: &Observation,
    ours: &Observation,
) -> Option<&'static str> {
    let is = |observation: &Observation, answer: Answer| *observation == [answer].into();
    let is_iptables = mode == ProxyMode::Iptables;
    let has_sources = question.case.spec["loadBalancerSourceRanges"][0].is_string();
    let is_other_family = question.case.spec["ipFamilies"]
        == serde_json::json!([if question.target.is_ipv4() { "IPv6" } else { "IPv4" }]);
    match question.frontend {
        Frontend::OtherPort if is_iptables && is(theirs, Answer::Silent) && is(ours, Answer::Refused) => {
            Some("Other ports of a cluster IP")
        }
        Frontend::LoadBalancer | Frontend::ExternalIp
            if is_iptables
                && question.from.is_node
                && is(theirs, Answer::Silent)
                && is(ours, Answer::Refused) =>
        {
            Some("From a node to an external address of a Service without endpoints")
        }
        Frontend::Loopback if is_iptables && is(ours, Answer::Refused) => Some("Node ports on 127.0.0.1"),
        Frontend::LoadBalancer
            if is_iptables && has_sources && is(theirs, Answer::Refused) && is(ours, Answer::Silent) =>
        {
            Some("Clients outside the source ranges of a Service without endpoints")
        }
        Frontend::HealthCheck if !is_iptables && is_other_family && is(theirs, Answer::Refused) => {
            Some("`healthCheckNodePort` in a family that the Service lacks")
        }
        Frontend::HealthCheck if question.case.spec["ipFamilyPolicy"] == "RequireDualStack" => {
            // Node number N has the addresses 172.30.0.N and fd00:30::N.
            let text = question.target.ip().to_string();
            let other = text
                .strip_prefix("fd00:30::")
                .map_or_else(|| text.replace("172.30.0.", "fd00:30::"), |last| format!("172.30.0.{last}"));
            let in_other_family = Question {
                target: SocketAddr::new(other.parse().unwrap(), question.target.port()),
                ..*question
            };
            let is_same =
                in_other_family.ask(TIMEOUT).iter().map(Answer::pod).eq(theirs.iter().map(Answer::pod));
            is_same.then_some("`healthCheckNodePort` of a dual-stack Service")
        }
        _ => None,
    }
}

pub(super) struct Report {
    /// The number of observations that were equal, by frontend type and outcome.
    equal: BTreeMap<(Frontend, &'static str), usize>,
    accepted: BTreeMap<&'static str, usize>,
    unexpected: Vec<String>,
}

impl Report {
    /// Compares kube-proxy's observations (`expected`) with Tartan's (`found`). Tartan must still be serving the Services,
    /// because some connections that differ are retried.
    pub(super) fn new(
        mode: ProxyMode,
        questions: &[Question<'_>],
        expected: &[Observation],
        found: Vec<Observation>,
    ) -> Report {
        let of_twin = |index: usize| {
            let (own, first) = (&questions[index], |name: &str| {
                questions.iter().position(|it| it.case.name == name).unwrap()
            });
            &expected[first(own.case.name.trim_end_matches("-sticky")) + index - first(&own.case.name)]
        };
        // With session affinity the proxies may choose different endpoints. Accept any single endpoint that the same Service
        // uses without affinity.
        let is_same = |index: usize, ours: &Observation| {
            *ours == expected[index]
                || questions[index].case.is_sticky() && ours.len() == 1 && ours.is_subset(of_twin(index))
        };
        let explain =
            |index: usize, ours: &Observation| deliberate(mode, &questions[index], &expected[index], ours);
        let check = |(index, ours): &(usize, Observation)| {
            // Retry an unexplained timeout, because a busy machine can cause it.
            let is_doubtful =
                ours.contains(&Answer::Silent) && !is_same(*index, ours) && explain(*index, ours).is_none();
            if is_doubtful { questions[*index].ask(TIMEOUT) } else { ours.clone() }
        };
        let mut report = Report { equal: BTreeMap::new(), accepted: BTreeMap::new(), unexpected: Vec::new() };
        for (index, ours) in
            in_parallel(&Vec::from_iter(found.into_iter().enumerate()), check).iter().enumerate()
        {
            let question = &questions[index];
            if is_same(index, ours) {
                let kind = match ours.first() {
                    Some(Answer::From { .. }) => "answered",
                    Some(Answer::Refused) => "refused",
                    _ => "silent",
                };
                *report.equal.entry((question.frontend, kind)).or_default() += 1;
            } else if let Some(name) = explain(index, ours) {
                *report.accepted.entry(name).or_default() += 1;
            } else {
                let (case, theirs) = (question.case, &expected[index]);
                let objects = serde_json::json!([case.labels, case.spec, case.ingress, case.slices]);
                report
                    .unexpected
                    .push(format!("{question}\n  kube-proxy: {theirs:?}\n  Tartan: {ours:?}\n  {objects}"));
            }
        }
        report
    }

    #[track_caller]
    pub(super) fn assert_only_deliberate(&self) {
        println!("equal: {:?}\ndeliberate differences: {:?}", self.equal, self.accepted);
        assert!(
            self.unexpected.is_empty(),
            "{} differences:\n{}",
            self.unexpected.len(),
            self.unexpected.join("\n")
        );
        for name in self.accepted.keys() {
            assert!(
                GUIDE.contains(&format!("| {name} |")),
                "the guide does not list the difference {name:?}"
            );
        }
        for frontend in
            [Frontend::ClusterIp, Frontend::NodePort, Frontend::LoadBalancer, Frontend::ExternalIp]
        {
            assert!(self.equal.contains_key(&(frontend, "answered")), "no {frontend:?} has answered");
        }
    }
}

//! Property tests for the reference evaluator.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use serde_json::json;
use tartan_model::Verdict;
use tartan_objects::calico::RuleAction;
use tartan_objects::object::{PolicyObjectKind, from_yaml};
use tartan_objects::policy::{Direction, NetworkPolicy};
use tartan_oracle::generate::objects::object;
use tartan_oracle::generate::spec::{egress_rule, ingress_rule};
use tartan_oracle::generate::{self, cluster, flow};
use tartan_oracle::reference::{
    Cluster, Flow, NetworkPolicyVerdict, PolicyName, SideVerdict, evaluate_kubernetes, one_sided_verdict,
    verdict,
};

fn flows() -> impl Strategy<Value = Vec<Flow>> {
    prop::collection::vec(flow(), 32)
}

fn side(result: &NetworkPolicyVerdict, direction: Direction) -> &SideVerdict {
    match direction {
        Direction::Ingress => &result.ingress,
        Direction::Egress => &result.egress,
    }
}

fn without(cluster: &Cluster, is_removed: impl Fn(&NetworkPolicy) -> bool) -> Cluster {
    let mut cluster = cluster.clone();
    cluster.policies.retain(|policy| !is_removed(policy));
    cluster
}

const DIRECTIONS: [Direction; 2] = [Direction::Ingress, Direction::Egress];

proptest! {
    #[test]
    fn without_policies_everything_is_allowed(cluster in cluster(), flows in flows()) {
        let free = without(&cluster, |_| true);
        prop_assert!(flows.iter().all(|flow| evaluate_kubernetes(&free, flow).allowed()));
    }

    #[test]
    fn both_ends_must_allow(cluster in cluster(), flows in flows()) {
        for flow in &flows {
            let ends = DIRECTIONS.map(|direction| one_sided_verdict(&cluster, flow, direction));
            prop_assert_eq!(ends.into_iter().max(), Some(verdict(&cluster, flow)), "{:?}", flow);
        }
    }

    #[test]
    fn policy_order_does_not_matter(
        (cluster, policies) in cluster().prop_flat_map(|cluster| {
            let policies = Just(cluster.policies.clone()).prop_shuffle();
            (Just(cluster), policies)
        }),
        flows in flows(),
    ) {
        let other = Cluster { policies, ..cluster.clone() };
        for flow in &flows {
            prop_assert_eq!(evaluate_kubernetes(&cluster, flow), evaluate_kubernetes(&other, flow));
        }
    }

    #[test]
    fn adding_a_rule_never_denies_more(
        cluster in cluster(), at in any::<prop::sample::Index>(),
        ingress in ingress_rule(), egress in egress_rule(), flows in flows(),
    ) {
        prop_assume!(!cluster.policies.is_empty());
        let mut more = cluster.clone();
        let policy = at.get_mut(&mut more.policies);
        policy.spec.ingress.push(ingress);
        policy.spec.egress.push(egress);
        for flow in &flows {
            prop_assert!(
                evaluate_kubernetes(&more, flow).allowed() >= evaluate_kubernetes(&cluster, flow).allowed(),
                "{:?}", flow
            );
        }
    }

    #[test]
    fn a_policy_without_rules_never_allows(cluster in cluster(), at in any::<prop::sample::Index>(), flows in flows()) {
        prop_assume!(!cluster.policies.is_empty());
        let mut strict = cluster.clone();
        let spec = &mut at.get_mut(&mut strict.policies).spec;
        (spec.ingress, spec.egress) = (Vec::new(), Vec::new());
        for flow in &flows {
            prop_assert!(
                evaluate_kubernetes(&strict, flow).allowed() <= evaluate_kubernetes(&cluster, flow).allowed(),
                "{:?}", flow
            );
        }
    }

    #[test]
    fn policy_affects_only_its_policy_types(cluster in cluster(), flows in flows()) {
        for direction in DIRECTIONS {
            let named = without(&cluster, |policy| !policy.spec.policy_types.contains(&direction));
            for flow in &flows {
                let (all, named) = (evaluate_kubernetes(&cluster, flow), evaluate_kubernetes(&named, flow));
                prop_assert_eq!(side(&all, direction), side(&named, direction));
            }
        }
    }

    #[test]
    fn reported_policies_suffice_for_the_verdict(cluster in cluster(), flows in flows()) {
        for (flow, direction) in flows.iter().flat_map(|flow| DIRECTIONS.map(|direction| (flow, direction))) {
            let result = evaluate_kubernetes(&cluster, flow);
            let side_result = side(&result, direction);
            let named: BTreeSet<&PolicyName> = match side_result {
                SideVerdict::Denied(policies) => policies.iter().collect(),
                SideVerdict::Allowed(allowing_rules) => allowing_rules.iter().map(|rule| &rule.policy).collect(),
                SideVerdict::NotIsolated | SideVerdict::Exempt(_) => BTreeSet::new(),
            };
            let reduced = without(&cluster, |policy| !named.contains(&PolicyName::of(policy)));
            let alone = evaluate_kubernetes(&reduced, flow);
            prop_assert_eq!(side(&alone, direction), side_result);
        }
    }

    #[test]
    fn policies_of_other_namespaces_do_not_affect_ingress(cluster in cluster(), flows in flows()) {
        for flow in &flows {
            let Some(pod) = cluster.pod_at(flow.to) else { continue };
            let own = without(&cluster, |policy| policy.metadata.namespace != pod.name.namespace);
            prop_assert_eq!(evaluate_kubernetes(&own, flow).ingress, evaluate_kubernetes(&cluster, flow).ingress);
        }
    }

    #[test]
    fn identical_pods_get_equal_verdicts(cluster in cluster(), flows in flows()) {
        let mut twins = cluster.clone();
        let blocks = |policy: &NetworkPolicy| format!("{policy:?}").contains("Block");
        twins.policies.retain(|policy| !blocks(policy));
        for flow in &flows {
            let (Some(from), Some(_)) = (cluster.pod_at(flow.from), cluster.pod_at(flow.to)) else { continue };
            let mut twin = from.clone();
            let address = generate::address(tartan_model::Family::of(flow.from), 200);
            twin.name.name = "twin".parse().unwrap();
            twin.addresses = vec![address];
            twins.pods.push(twin);
            if flow.from != flow.to {
                let of_twin = evaluate_kubernetes(&twins, &Flow { from: address, ..*flow });
                prop_assert_eq!(of_twin, evaluate_kubernetes(&twins, flow));
            }
            twins.pods.pop();
        }
    }

    #[test]
    fn generated_policies_round_trip_through_yaml(cluster in cluster()) {
        for policy in &cluster.policies {
            let text = serde_saphyr::to_string(policy).unwrap();
            prop_assert_eq!(&from_yaml::<NetworkPolicy>(&text).unwrap(), policy, "{}", text);
        }
        let names: BTreeSet<PolicyName> = cluster.policies.iter().map(PolicyName::of).collect();
        prop_assert_eq!(names.len(), cluster.policies.len());
    }
}

/// Returns the cluster with an extra policy that is evaluated first and applies `action` to all traffic of all
/// endpoints.
fn with_first(cluster: &Cluster, action: RuleAction) -> Cluster {
    let rules = json!([{"action": action}]);
    let policy = json!({"tier": "zeroth", "ingress": rules, "egress": rules});
    let mut cluster = cluster.clone();
    cluster.objects.extend([
        object(PolicyObjectKind::Tier, None, "zeroth", &BTreeMap::new(), &json!({"order": -1})),
        object(PolicyObjectKind::GlobalNetworkPolicy, None, "zeroth", &BTreeMap::new(), &policy),
    ]);
    cluster
}

proptest! {
    #[test]
    fn both_evaluators_agree_on_network_policies(cluster in cluster(), flows in flows()) {
        let alone = Cluster { objects: Vec::new(), ..cluster };
        for flow in &flows {
            prop_assert_eq!(verdict(&alone, flow) == Verdict::Allow, evaluate_kubernetes(&alone, flow).allowed());
        }
    }

    #[test]
    fn object_order_does_not_matter(
        (cluster, objects) in cluster().prop_flat_map(|cluster| {
            let objects = Just(cluster.objects.clone()).prop_shuffle();
            (Just(cluster), objects)
        }),
        flows in flows(),
    ) {
        let other = Cluster { objects, ..cluster.clone() };
        for flow in &flows {
            prop_assert_eq!(verdict(&cluster, flow), verdict(&other, flow));
        }
    }

    #[test]
    fn the_first_tier_decides_unless_it_passes(cluster in cluster(), flows in flows()) {
        let [allows, denies, passes] = [RuleAction::Allow, RuleAction::Deny, RuleAction::Pass]
            .map(|action| with_first(&cluster, action));
        for flow in &flows {
            let otherwise = verdict(&cluster, flow);
            prop_assert_eq!(verdict(&allows, flow), Verdict::Allow);
            prop_assert!(verdict(&denies, flow) >= otherwise);
            prop_assert_eq!(verdict(&passes, flow), otherwise);
        }
    }

    #[test]
    fn staged_policies_have_no_effect(cluster in cluster(), flows in flows()) {
        let mut enforced = cluster.clone();
        enforced.objects.retain(|object| !object.kind().kind().starts_with("Staged"));
        for flow in &flows {
            prop_assert_eq!(verdict(&cluster, flow), verdict(&enforced, flow));
        }
    }
}

/// Checks the generators. The property tests would prove little if nearly all flows had the same result.
#[test]
fn generated_flows_cover_every_result() {
    let mut runner = TestRunner::deterministic();
    let mut ends: BTreeMap<(&str, &str), u32> = BTreeMap::new();
    let (mut denied, mut by_others) = (0, 0);
    for _ in 0..300 {
        let cluster = cluster().new_tree(&mut runner).unwrap().current();
        for flow in flows().new_tree(&mut runner).unwrap().current() {
            let result = evaluate_kubernetes(&cluster, &flow);
            *ends.entry((word(&result.egress), word(&result.ingress))).or_default() += 1;
            let is_denied = verdict(&cluster, &flow) == Verdict::Deny;
            denied += u32::from(is_denied);
            by_others += u32::from(is_denied == result.allowed());
        }
    }
    assert!((1000..8600).contains(&denied), "{denied} of 9600 are denied");
    assert!(by_others > 300, "{by_others} verdicts differ from NetworkPolicies alone");
    for word in ["open", "exempt", "allowed", "denied"] {
        let with_it = ends.iter().filter(|((egress, ingress), _)| *egress == word || *ingress == word);
        let count: u32 = with_it.map(|(_, count)| count).sum();
        assert!(count > 300, "{word}: {ends:?}");
    }
    for pair in [("allowed", "allowed"), ("allowed", "denied"), ("denied", "allowed"), ("denied", "denied")] {
        assert!(ends.get(&pair).is_some_and(|count| *count > 50), "{pair:?}: {ends:?}");
    }
}

fn word(side: &SideVerdict) -> &'static str {
    match side {
        SideVerdict::NotIsolated => "open",
        SideVerdict::Exempt(_) => "exempt",
        SideVerdict::Allowed(_) => "allowed",
        SideVerdict::Denied(_) => "denied",
    }
}

//! Tests that a check on files fails if the files do not decide it.

use serde_json::json;

use crate::harness::Agent;

const PODS: &str = "{apiVersion: v1, kind: Pod, metadata: {name: web, labels: {app: web}}}\n---\n\
                    {apiVersion: v1, kind: Pod, metadata: {name: db, labels: {app: db}}}\n";
const HOST: &str = "---\n{apiVersion: projectcalico.org/v3, kind: HostEndpoint, metadata: {name: n1, labels: {host: a}}, \
                    spec: {node: n1, interfaceName: '*', profiles: [projectcalico-default-allow]}}\n";

fn policy(spec: &str) -> String {
    format!(
        "---\n{{apiVersion: projectcalico.org/v3, kind: GlobalNetworkPolicy, metadata: {{name: p}}, spec: {{{spec}}}}}\n"
    )
}

fn forwarding() -> String {
    policy(
        "selector: has(host), applyOnForward: true, ingress: [{action: Deny, destination: {selector: app == 'db'}}, {action: Allow}]",
    )
}

/// Returns the exit code of `policy test` for one connection from the pod `web`.
fn test(objects: &str, to: &str, verdict: &str) -> i32 {
    let agent = Agent::new();
    agent.write("objects.yaml", format!("{PODS}{objects}"));
    agent.write("expected.yaml", format!("- {{from: web, to: '{to}', verdict: {verdict}}}"));
    agent.tartan(&["policy", "test", "expected.yaml", "-f", "objects.yaml"]).code
}

#[test]
fn removing_a_forwarding_policy_does_not_pass_the_check() {
    let old = format!("{PODS}{HOST}{}", forwarding());
    assert_ne!(check(&old, &format!("{PODS}{HOST}")), 0);
    assert_eq!(check(&old, &old), 0);
}

#[test]
fn adding_a_service_entry_does_not_pass_the_check() {
    let entry = "{apiVersion: networking.istio.io/v1, kind: ServiceEntry, metadata: {name: out}, spec: {hosts: [example.org]}}";
    let new = format!("{PODS}---\n{entry}\n");
    assert_eq!(check(PODS, &new), 3);
    assert_eq!(check(&new, &new), 0);
}

#[test]
fn a_verdict_that_depends_on_forwarding_is_unknown() {
    assert_eq!(test(HOST, "db:80", "allow"), 0);
    assert_eq!(test(&format!("{HOST}{}", forwarding()), "db:80", "allow"), 3);
}

#[test]
fn tests_match_rules_by_name() {
    let by_name = policy("egress: [{action: Allow, destination: {domains: [example.org]}}]");
    assert_eq!(test(&by_name, "example.org:443", "allow"), 0);
    assert_eq!(test(&by_name, "example.com:443", "allow"), 1);
}

#[test]
fn a_deny_for_all_service_accounts_also_matches_network_sets() {
    let set = "---\n{apiVersion: projectcalico.org/v3, kind: GlobalNetworkSet, metadata: {name: s}, spec: {nets: [192.0.2.0/24]}}\n";
    let deny = policy(
        "egress: [{action: Deny, destination: {serviceAccounts: {selector: all()}}}, {action: Allow}]",
    );
    assert_eq!(test(&format!("{set}{deny}"), "192.0.2.1:80", "deny"), 0);
    assert_eq!(test(&format!("{set}{deny}"), "198.51.100.1:80", "allow"), 0);
}

#[test]
fn a_service_without_a_namespace_and_a_missing_tier_are_refused() {
    for spec in ["egress: [{action: Allow, destination: {services: {name: db}}}]", "tier: securty"] {
        assert_eq!(test(&policy(spec), "db:80", "allow"), 2, "{spec}");
    }
}

/// Returns the exit code of `plan --check` for two versions of a file.
fn check(old: &str, new: &str) -> i32 {
    let agent = Agent::new();
    agent.write("old.yaml", old);
    agent.write("new.yaml", new);
    agent.tartan(&["plan", "--from", "old.yaml", "--to", "new.yaml", "--check"]).code
}

#[test]
fn a_policy_in_an_openshift_template_is_refused() {
    for (inner, code) in [("networking.k8s.io/v1, kind: NetworkPolicy", 2), ("v1, kind: ConfigMap", 0)] {
        let template = format!(
            "{PODS}---\n{{apiVersion: template.openshift.io/v1, kind: Template, objects: [{{apiVersion: {inner}}}]}}"
        );
        assert_eq!(check(PODS, &template), code, "{inner}");
    }
}

#[test]
fn a_preview_of_dormant_policies_fails_without_the_bridge_filter() {
    let missing = json!([{"code": "BridgeFilterMissing", "severity": "warning", "count": 1, "message": "no br_netfilter"}]);
    for (conditions, is_named) in [(missing, true), (json!([]), false)] {
        let ran = Agent::with_dormant_policies(conditions).tartan(&["plan", "--check"]);
        assert!(ran.stderr.contains("after the upgrade"), "{ran:?}");
        let names_module = format!("{}{}", ran.stdout, ran.stderr).contains("modprobe br_netfilter");
        assert_eq!((ran.code, names_module), (if is_named { 3 } else { 0 }, is_named), "{ran:?}");
    }
}

#[test]
fn a_cut_between_the_replicas_of_a_workload_fails_the_check() {
    let workload = "{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: db}, spec: {template: {metadata: {labels: {app: db}}}}}\n";
    let [old, new] = ["{action: Allow, source: {selector: app == 'db'}}", ""]
        .map(|rule| format!("{workload}{}", policy(&format!("types: [Ingress], ingress: [{rule}]"))));
    assert_eq!(check(&old, &new), 1);
}

#[test]
fn a_cut_that_depends_on_the_addresses_of_pods_does_not_pass_the_check() {
    let version = |range: &str, ingress: &str| {
        let spec = format!(
            "types: [Ingress, Egress], egress: [{{action: Allow, destination: {{nets: [{range}]}}}}], ingress: [{ingress}]"
        );
        format!("{PODS}{}", policy(&spec))
    };
    let rule = "{action: Allow, source: {selector: app == 'web'}}";
    for (range, code) in [("10.0.0.0/8", 3), ("192.0.2.0/24", 0)] {
        assert_eq!(check(&version(range, rule), &version(range, "")), code, "{range}");
    }
}

#[test]
fn an_edited_network_set_needs_the_workloads_that_it_concerns() {
    let deny = policy("egress: [{action: Deny, destination: {selector: has(blocked)}}, {action: Allow}]");
    let [old, new] = ["192.0.2.0/24", "192.0.2.0/25"].map(|range| {
        format!("{{apiVersion: projectcalico.org/v3, kind: GlobalNetworkSet, metadata: {{name: s, labels: {{blocked: a}}}}, spec: {{nets: [{range}]}}}}\n{deny}")
    });
    assert_eq!(check(&old, &new), 3);
}

#[test]
fn a_denial_of_a_failsafe_port_is_unknown() {
    let host = HOST.replace("profiles: [projectcalico-default-allow]", "expectedIPs: [192.0.2.1]");
    for (port, code) in [(22, 3), (23, 0)] {
        let agent = Agent::new();
        agent.write("host.yaml", &host);
        agent
            .write("expected.yaml", format!("- {{from: 198.51.100.1, to: 'node:n1:{port}', verdict: deny}}"));
        assert_eq!(
            agent.tartan(&["policy", "test", "expected.yaml", "-f", "host.yaml"]).code,
            code,
            "{port}"
        );
    }
}

fn workload(kind: &str, app: &str, spec: &str) -> String {
    format!(
        "---\n{{apiVersion: apps/v1, kind: {kind}, metadata: {{name: api}}, \
         spec: {{template: {{metadata: {{labels: {{app: {app}}}}}, spec: {{{spec}}}}}}}}}\n"
    )
}

#[test]
fn workloads_of_one_name_and_on_the_host_network_are_not_lost() {
    let from = |apps: &str| {
        policy(&format!("ingress: [{{action: Allow, source: {{selector: \"app in {{{apps}}}\"}}}}]"))
    };
    let (both, one) = (from("'web', 'api'"), from("'web'"));
    for kind in ["Deployment", "Rollout"] {
        let pods = format!("{PODS}{}{}", workload(kind, "api", ""), workload("Job", "migrate", ""));
        assert_eq!(check(&format!("{pods}{both}"), &format!("{pods}{one}")), 1, "{kind}");
    }
    let [old, new] =
        ["", "hostNetwork: true"].map(|spec| format!("{PODS}{}{both}", workload("Deployment", "api", spec)));
    assert_eq!(check(&old, &new), 3);
}

#[test]
fn a_policy_inside_a_skipped_document_is_refused() {
    let deny = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: deny}\nspec: {podSelector: {}}\n";
    let joined = format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: a}}\n{deny}");
    for hidden in
        [&joined, "{apiVersion: v1, kind: Lsit, items: []}", "{apiVersion: v1, kind: policy, spec: {}}"]
    {
        assert_eq!(check(PODS, &format!("{PODS}---\n{hidden}")), 2, "{hidden}");
    }
}

#[test]
fn a_change_in_a_subdirectory_and_an_empty_test_do_not_pass() {
    let agent = Agent::new();
    agent.write("old/pods.yaml", PODS);
    agent.write("new/pods.yaml", PODS);
    agent.write("new/sub/policy.yaml", policy(""));
    assert_eq!(agent.tartan(&["plan", "--from", "old", "--to", "new", "--check"]).code, 3);
    assert_eq!(agent.tartan_reading(&["policy", "test", "-", "-f", "old"], "[]").code, 2);
}

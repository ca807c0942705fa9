//! Tests that no restrictive policy or setting is silently ignored, and that a small file cannot cause excessive work.

use crate::harness::Agent;

const POD: &str = "{apiVersion: v1, kind: Pod, metadata: {name: p}}\n";

fn with_folder(text: &str) -> Agent {
    let agent = Agent::new();
    agent.write("in/a.yaml", text);
    agent.write("in/b.yaml", POD);
    agent
}

const VERBS: [&[&str]; 3] = [&["apply", "-f", "in"], &["plan", "-f", "in"], &["policy", "lint", "-f", "in"]];

#[test]
fn settings_of_felix_without_effect_are_named_unless_they_are_defaults() {
    let agent = with_folder(
        "{apiVersion: projectcalico.org/v3, kind: FelixConfiguration, metadata: {name: default}, spec: \
         {wireguardEnabled: true, bpfEnabled: false, logSeverityScreen: Info, failsafeInboundHostPorts: []}}",
    );
    for verb in VERBS {
        let said = agent.tartan(verb).stderr;
        assert!(
            said.contains("wireguardEnabled has no effect: set `encryption: required`"),
            "{verb:?}: {said}"
        );
        assert_eq!(said.matches("has no effect").count(), 1, "{verb:?}: {said}");
    }
}

#[test]
fn a_policy_of_a_kind_that_is_not_enforced_is_an_error() {
    let agent = with_folder(
        "{apiVersion: cilium.io/v2, kind: CiliumNetworkPolicy, metadata: {name: shut}, spec: {}}",
    );
    for verb in VERBS {
        let ran = agent.tartan(verb);
        assert!(ran.code != 0 && format!("{ran:?}").contains("CiliumNetworkPolicy"), "{verb:?}: {ran:?}");
    }
    assert_eq!(agent.asked(), [(); 0].map(|()| serde_json::Value::Null));
}

#[test]
fn a_misspelled_kind_is_an_error() {
    let agent =
        with_folder("{apiVersion: networking.k8s.io/v1, kind: NetworkPolcy, metadata: {name: a}, spec: {}}");
    for verb in VERBS {
        let ran = agent.tartan(verb);
        assert!(
            ran.code != 0 && ran.stderr.contains("did you mean NetworkPolicy"),
            "{verb:?}: {}",
            ran.stderr
        );
    }
    assert_eq!(agent.asked(), [(); 0].map(|()| serde_json::Value::Null));
}

#[test]
fn two_authorizers_for_one_pod_are_a_finding() {
    let policy = |namespace: &str, provider: &str| {
        format!(
            "---\n{{apiVersion: security.istio.io/v1, kind: AuthorizationPolicy, metadata: {{name: {provider}, namespace: \
             {namespace}}}, spec: {{action: CUSTOM, provider: {{name: {provider}}}, rules: [{{}}]}}}}\n"
        )
    };
    let agent = with_folder(&(policy("istio-system", "tartan") + &policy("default", "oauth")));
    let ran = agent.tartan(&["policy", "lint", "-f", "in", "-o", "json"]);
    assert!(ran.code == 1 && ran.stdout.contains("TwoAuthorizers"), "{}", ran.stdout);
}

#[test]
fn an_analysis_finds_the_dead_rule_among_hundreds() {
    let mut text = "apiVersion: projectcalico.org/v3\nkind: GlobalNetworkPolicy\nmetadata: {name: a}\nspec:\n ingress:\n".to_owned();
    for number in [1].into_iter().chain(1..=400) {
        let (net, port) = (format!("11.{}.{}.0/24", number / 256, number % 256), 1000 + number);
        text += &format!(
            " - {{action: Allow, protocol: TCP, source: {{nets: [{net}]}}, destination: {{ports: [{port}]}}}}\n"
        );
    }
    let agent = with_folder(&text);
    let ran = agent.tartan(&["policy", "lint", "-f", "in", "-o", "json"]);
    assert!(ran.code == 1 && ran.stdout.contains("RuleNeverDecides"), "{}", ran.stdout);
    assert_eq!(agent.tartan(&["policy", "graph", "-f", "in"]).code, 0);
}

#[test]
fn aliases_have_one_limit_for_all_documents_and_files() {
    let mut document =
        "---\napiVersion: v1\nkind: Pod\nmetadata: {name: p}\nspec:\n a0: &a0 [x,x,x,x,x,x,x,x,x]\n"
            .to_owned();
    for level in 1..=4 {
        document += &format!(" a{level}: &a{level} [{}]\n", vec![format!("*a{}", level - 1); 9].join(","));
    }
    let agent = with_folder(&document.repeat(2000));
    (0..20).for_each(|number| agent.write(&format!("many/{number}.yaml"), &document));
    for folder in ["in", "many"] {
        let ran = agent.tartan(&["policy", "lint", "-f", folder]);
        assert!(ran.code != 0 && ran.stderr.contains("YAML aliases"), "{folder}: {}", ran.stderr);
    }
    assert_eq!(agent.tartan(&["policy", "lint", "-f", "many/0.yaml"]).code, 0);
}

#[test]
fn denying_a_multicast_range_to_pods_is_a_finding() {
    let agent = with_folder(
        "{apiVersion: projectcalico.org/v3, kind: GlobalNetworkPolicy, metadata: {name: a}, spec: \
         {egress: [{action: Deny, destination: {nets: [224.0.0.0/4]}}, {action: Allow}]}}",
    );
    assert!(agent.tartan(&["policy", "lint", "-f", "in"]).stdout.contains("GroupAddressDenied"));
}

#[test]
fn common_mistakes_get_advice() {
    let policy = |kind: &str, port: &str| {
        format!(
            "apiVersion: networking.k8s.io/v1\nkind: {kind}\nmetadata: {{name: a}}\nspec: {{podSelector: {{}}, ingress: [{{ports: [{{port: {port}}}]}}]}}\n"
        )
    };
    for (text, advice) in [
        (policy("NetworkPolicy", "'5432'"), "remove the quotes"),
        (
            policy("StagedNetworkPolicy", "80"),
            "did you mean StagedKubernetesNetworkPolicy of projectcalico.org/v3?",
        ),
        (policy("KubernetesNetworkPolicy", "80"), "did you mean NetworkPolicy of networking.k8s.io/v1?"),
        ("{\n  // a note\n  \"kind\": \"Pod\"\n}\n".into(), "a.yaml:2: JSON has no comments"),
    ] {
        let ran = with_folder(&text).tartan(VERBS[0]);
        assert!(ran.code == 2 && ran.stderr.contains(advice), "{text}: {}", ran.stderr);
    }
    let with_carriage_returns =
        format!("# a note\n---\n{}", policy("NetworkPolicy", "80")).replace('\n', "\r");
    assert!(with_folder(&with_carriage_returns).tartan(VERBS[0]).stdout.contains("default/a"));
    let ran = with_folder("{apiVersion: projectcalico.org/v3, kind: IPPOOLLIST, items: []}")
        .tartan(&["import", "calico", "in"]);
    assert!(ran.code == 2 && ran.stderr.contains("did you mean IPPool"), "{}", ran.stderr);
}

#[test]
fn lint_warns_of_missing_types_and_of_rules_that_allow_more_than_felix() {
    let object = |kind: &str, name: &str, spec: &str| {
        format!(
            "---\n{{apiVersion: crd.projectcalico.org/v1, kind: {kind}, metadata: {{name: {name}}}, spec: {{{spec}}}}}\n"
        )
    };
    let policy = |name: &str, order: u8, rule: &str| {
        let spec = format!("selector: '!has(host)', order: {order}, types: [Ingress], ingress: [{{{rule}}}]");
        object("GlobalNetworkPolicy", name, &spec)
    };
    let forwarding = "selector: has(host), applyOnForward: true, preDNAT: true, types: [Ingress], ingress: [{action: Allow}]";
    let objects = [
        object(
            "GlobalNetworkSet",
            r#"hidden, annotations: {projectcalico.org/metadata: '{"labels":{"a":"b"}}'}"#,
            "",
        ),
        object("GlobalNetworkSet", "plain, labels: {a: b}", ""),
        object("NetworkPolicy", "typeless", ""),
        object(
            "HostEndpoint",
            "n1, labels: {host: a}",
            "node: n1, interfaceName: '*', profiles: [projectcalico-default-allow]",
        ),
        object("GlobalNetworkPolicy", "forward", forwarding),
        object(
            "GlobalNetworkPolicy",
            "ping",
            "selector: has(host), egress: [{action: Allow, protocol: ICMP, icmp: {type: 3}}], types: [Egress]",
        ),
        object(
            "GlobalNetworkPolicy",
            "pods",
            "selector: all(), namespaceSelector: '!has(a)', order: 9, types: [Ingress]",
        ),
        policy("accounts", 4, "action: Deny, source: {serviceAccounts: {selector: all()}}"),
    ];
    let said = with_folder(&objects.concat()).tartan(VERBS[2]).stderr;
    let named = |subject: &str| {
        let lines = said.lines().filter(|line| line.contains(subject));
        let mut names: Vec<&str> =
            lines.filter_map(|line| line.split(": ").nth(1)?.split(' ').nth(1)).collect();
        names.sort_unstable();
        names.join(" ")
    };
    assert_eq!(named("without types"), "default/typeless", "{said}");
    assert_eq!(named("allows more than Felix"), "forward ping", "{said}");
}

#[test]
fn lint_warns_if_felix_would_stop_a_pod_from_reaching_itself() {
    let warns = |client: &str, service: &str| {
        let objects = [
            "apiVersion: v1\nkind: Pod\nmetadata: {name: db, labels: {app: db}}\n\
             spec: {containers: [{name: db, ports: [{name: sql, containerPort: 5432}]}]}",
            "apiVersion: v1\nkind: Service\nmetadata: {name: db}\n\
             spec: {selector: {app: db}, ports: [{port: 80, targetPort: sql}], SERVICE}",
            "apiVersion: projectcalico.org/v3\nkind: NetworkPolicy\nmetadata: {name: db}\n\
             spec: {ingress: [{action: Allow, protocol: TCP, source: {selector: app == 'CLIENT'}, destination: {ports: [5432]}}]}",
        ];
        let text = objects.join("\n---\n").replace("CLIENT", client).replace("SERVICE", service);
        with_folder(&text).tartan(VERBS[2]).stderr.contains("default/db: allows more than Felix")
    };
    assert!(warns("web", "type: ClusterIP"));
    assert!(!warns("db", "type: ClusterIP"));
    assert!(!warns("web", "clusterIP: None"));
}

#[test]
fn warnings_about_felix_change_neither_the_exit_code_nor_the_output() {
    let agent = with_folder(
        "{apiVersion: crd.projectcalico.org/v1, kind: GlobalNetworkPolicy, metadata: {name: typeless}}",
    );
    let ran = agent.tartan(&["policy", "lint", "-f", "in", "-o", "json"]);
    assert_eq!((ran.code, ran.stdout.trim()), (0, "[]"));
    assert!(ran.stderr.contains("GlobalNetworkPolicy typeless"), "{}", ran.stderr);
}

const CALICO: &str = "projectcalico.org/v3, kind: NetworkPolicy";
const ISTIO: &str = "security.istio.io/v1, kind: AuthorizationPolicy";

fn with_object(kind: &str, spec: &str) -> Agent {
    with_folder(&format!("{{apiVersion: {kind}, metadata: {{name: a}}, spec: {{{spec}}}}}"))
}

#[test]
fn empty_and_misspelled_allow_lists_are_rejected() {
    let cases = [
        (CALICO, "egress: [{action: Allow, destination: {domains: []}}]", "domains is empty"),
        (
            CALICO,
            "egress: [{action: Allow, protocol: TCP, destination: {domains: null, ports: [443]}}]",
            "domains is empty",
        ),
        (
            "policy.networking.k8s.io/v1alpha2, kind: ClusterNetworkPolicy",
            "tier: Admin, priority: 1, subject: {namespaces: {}}, egress: [{action: Accept, to: [{namespaces: {}}], protocols: []}]",
            "protocols must not be empty",
        ),
        (
            "policy.networking.k8s.io/v1alpha1, kind: AdminNetworkPolicy",
            "priority: 1, subject: {namespaces: {}}, ingress: [{action: Allow, from: [{namespaces: {}}], ports: []}]",
            "ports must not be empty",
        ),
        (ISTIO, "rules: [{form: [{source: {namespaces: [shop]}}]}]", "did you mean from?"),
        (ISTIO, "rules: [{to: [{operation: {port: ['80']}}]}]", "did you mean ports?"),
        (
            "v1, kind: Service",
            "loadBalancerSourceRange: [192.0.2.0/24]",
            "did you mean loadBalancerSourceRanges?",
        ),
    ];
    for (kind, spec, message) in cases {
        let ran = with_object(kind, spec).tartan(VERBS[0]);
        assert!(ran.code == 2 && ran.stderr.contains(message), "{spec}: {ran:?}");
    }
}

#[test]
fn empty_domains_are_dropped_from_rules_that_they_do_not_open() {
    let rules = "egress: [{action: Allow, destination: {domains: [], nets: [192.0.2.0/24]}}, {action: Deny, destination: {domains: []}}]";
    let agent = with_object(CALICO, rules);
    assert_eq!(agent.tartan(VERBS[0]).code, 0);
    let sent = serde_json::to_string(&agent.asked()).unwrap();
    assert!(sent.contains(r#"{"action":"Deny"}"#) && !sent.contains("domains"), "{sent}");
}

#[test]
fn lint_names_the_empty_lists_that_match_everything() {
    let cases = [
        (
            "networking.k8s.io/v1, kind: NetworkPolicy",
            "podSelector: {}, ingress: [{from: []}], egress: []",
            "ingress[0].from",
        ),
        (
            CALICO,
            "egress: [{action: Allow, destination: {nets: null, notNets: []}}]",
            "egress[0].destination.nets",
        ),
        (
            ISTIO,
            "rules: [{to: [{operation: {methods: [GET], paths: []}}]}]",
            "rules[0].to[0].operation.paths",
        ),
        ("v1, kind: Service", "loadBalancerSourceRanges: []", "loadBalancerSourceRanges"),
    ];
    for (kind, spec, path) in cases {
        let said = with_object(kind, spec).tartan(VERBS[2]).stderr;
        assert!(said.contains(&format!("spec.{path} is empty")), "{said}");
        assert_eq!(said.matches("matches everything").count(), 1, "{said}");
    }
}

#[test]
fn a_second_policy_of_one_name_and_a_denial_by_name_are_explained() {
    let object = |kind, spec| {
        format!("{{apiVersion: {kind}, metadata: {{name: a, labels: {{set: a}}}}, spec: {{{spec}}}}}\n---\n")
    };
    let objects = [
        object(CALICO, "types: [Egress]"),
        object(CALICO, "egress: [{action: Deny, destination: {selector: has(set)}}]"),
        object("projectcalico.org/v3, kind: NetworkSet", "allowedEgressDomains: [bad.example]"),
    ];
    let ran = with_folder(&objects.concat()).tartan(VERBS[2]);
    assert!(ran.code == 2 && ran.stderr.contains("default/a differs from the one at in/a.yaml:1"), "{ran:?}");
    let ran = with_folder(&objects[1..].concat()).tartan(VERBS[2]);
    assert!(ran.stdout.contains("it selects only DNS names"), "{ran:?}");
}

#[test]
fn plan_warns_only_if_a_denial_moves_to_the_other_end() {
    let agent = Agent::new();
    for types in ["Ingress", "Egress", "Ingress,Egress"] {
        let policy = format!("{{apiVersion: {CALICO}, metadata: {{name: a}}, spec: {{types: [{types}]}}}}");
        agent.write(types, format!("{POD}---\n{}---\n{policy}", POD.replace("p}", "q}")));
    }
    let said = |to| agent.tartan(&["plan", "--from", "Ingress", "--to", to]).stderr;
    assert!(
        said("Egress").contains("a denial moves between egress and ingress, as from default/p to default/q")
    );
    assert_eq!(said("Ingress,Egress"), "");
}

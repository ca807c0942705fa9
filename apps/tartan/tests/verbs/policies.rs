//! Tests of the policy commands: the effect of a change on connections, and analyses that need no agent.

use serde_json::{Value, json};

use crate::harness::{Agent, network};

const WORKLOADS: &str = "\
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: shop}
spec: {template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web}]}}}
---
apiVersion: v1
kind: Pod
metadata: {name: db-0, namespace: shop, labels: {app: db}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: exporter, namespace: ops}
spec: {template: {metadata: {labels: {app: exporter}}, spec: {hostNetwork: true}}}
";

const POLICY: &str = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: db, namespace: shop}
spec:
  podSelector: {matchLabels: {app: db}}
  ingress: [{from: [{podSelector: {matchLabels: {app: web}}}], ports: [{port: 5432}]}]
";

/// Creates the directories `main` and `branch` with the same workloads, and a policy only in `branch`. The returned mock agent
/// has no usable responses, so the commands must work without it.
fn folders() -> Agent {
    let agent = Agent::empty();
    agent.write("main/workloads.yaml", WORKLOADS);
    agent.write("branch/workloads.yaml", WORKLOADS);
    agent.write("branch/policy.yaml", POLICY);
    agent
}

#[test]
fn a_plan_reports_the_effect_on_connections() {
    let agent = Agent::new();
    agent.write("policy.yaml", POLICY);
    let ran = agent.tartan(&["plan", "-f", "policy.yaml"]);
    insta::assert_snapshot!(ran.stdout, @r"
        connections that would be denied:
        FROM        TO                  PORTS   BY
        ops/probe   shop/db, shop/web   all     NetworkPolicy shop/closed, by default

        established connections of this node that would be cut:
        FROM                                TO                     PORT       DIRECTION   BY
        ops/probe (10.244.1.2) port 40112   shop/db (10.244.1.3)   tcp 5432   ingress     GlobalNetworkPolicy closed, rule 0

        3 more groups of pods and addresses were not compared

        no change in this node's kernel
        ");
    assert_eq!(ran.code, 0);
    assert_eq!(agent.tartan(&["plan", "-f", "policy.yaml", "--check"]).code, 1);
    agent.write("network.yaml", network("default"));
    assert_eq!(agent.tartan(&["plan", "-f", "network.yaml", "--check"]).code, 0);
}

#[test]
fn staged_policies_are_checked_against_established_connections() {
    let ran = Agent::new().tartan(&["denied", "--staged"]);
    assert!(ran.stdout.contains("shop/db (10.244.1.3)   tcp 5432"), "{ran:?}");
    assert_eq!(Agent::empty().tartan(&["denied", "--staged"]).stdout, "no connection would be cut\n");
}

#[test]
fn folders_are_compared_without_an_agent() {
    let agent = folders();
    let ran = agent.tartan(&["plan", "--from", "main", "--to", "branch", "-o", "json"]);
    assert_eq!(ran.code, 0, "{ran:?}");
    let plan: Value = serde_json::from_str(&ran.stdout).unwrap();
    let rows = plan["verdicts"].as_array().unwrap();
    let of = |from: &str, protocol: &str| {
        let is_it = |row: &&Value| {
            row["protocol"] == protocol && row["from"]["names"].as_array().unwrap().contains(&json!(from))
        };
        rows.iter().find(is_it).unwrap_or_else(|| panic!("{from} {protocol}: {plan:#}")).clone()
    };
    let tcp = of("shop/web", "tcp");
    assert_eq!((&tcp["to"]["names"], &tcp["after"]), (&json!(["shop/db-0"]), &json!("deny")));
    assert_eq!(tcp["ports"], json!(["1-5431", "5433-65535"]));
    assert_eq!(tcp["rule"]["source"], json!({"file": "branch/policy.yaml", "line": 1}));
    assert_eq!(of("shop/web", "udp")["ports"], json!(["1-65535"]));
    assert!(!plan.to_string().contains("exporter"), "hostNetwork pods must be omitted: {plan}");
    assert_eq!(agent.tartan(&["plan", "--from", "main", "--to", "branch", "--check"]).code, 1);
    let same = agent.tartan(&["plan", "--from", "main", "--to", "main", "--check"]);
    assert_eq!((same.code, same.stdout.as_str()), (0, "no verdict would change\n"));
    assert_eq!(agent.asked(), Vec::<Value>::new());
}

#[test]
fn rules_without_effect_are_found_without_an_agent() {
    let agent = folders();
    agent.write("branch/later.yaml", "# nothing yet\n");
    let ran = agent.tartan(&["policy", "lint", "-f", "branch"]);
    assert_eq!((ran.code, ran.stdout.as_str()), (0, "no findings\n"), "{}", ran.stderr);
    assert!(ran.stderr.contains("branch/later.yaml: the file contains no objects"), "{}", ran.stderr);
    // If the files contain no pods, that is reported once, not once per policy.
    let ran = agent.tartan(&["policy", "lint", "-f", "branch/policy.yaml"]);
    assert_eq!((ran.code, ran.stdout.as_str()), (0, "no findings\n"), "{}", ran.stderr);
    assert_eq!(ran.stderr.matches("the files contain no pods").count(), 1, "{}", ran.stderr);
    agent.write("branch/policy.yaml", POLICY.replace("{app: web}", "{app: wbe}"));
    let ran = agent.tartan(&["policy", "lint", "-f", "branch"]);
    assert!(
        ran.code == 1 && ran.stdout.contains("NetworkPolicy shop/db, rule 0   SelectorMatchesNothing"),
        "{ran:?}"
    );
    assert!(ran.stdout.trim_end().ends_with("branch/policy.yaml:1"), "{ran:?}");
    let ran = Agent::new().tartan(&["policy", "lint"]);
    assert!(
        ran.code == 1 && ran.stdout.contains("NetworkPolicy.projectcalico.org shop/web, rule 2"),
        "{ran:?}"
    );
}

/// Without pods in the files, an unmatched selector is normally not a finding, because the pods may be in other files. It is a
/// finding if it uses the label keys of host endpoints, which no known pod has.
#[test]
fn host_endpoint_policies_are_linted_without_pods() {
    let agent = folders();
    let nodes = |selector: &str| {
        format!(
            "apiVersion: projectcalico.org/v3
kind: HostEndpoint
metadata: {{name: n1, labels: {{role: node}}}}
spec: {{node: n1, interfaceName: '*'}}
---
apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {{name: nodes}}
spec: {{selector: {selector}, ingress: [{{action: Allow, protocol: TCP}}]}}
"
        )
    };
    let lint = |selector: &str| {
        agent.write("nodes.yaml", nodes(selector));
        let ran = agent.tartan(&["policy", "lint", "-f", "nodes.yaml", "-f", "branch/policy.yaml"]);
        assert_eq!(ran.stderr.matches("the files contain no pods").count(), 1, "{}", ran.stderr);
        (ran.code, ran.stdout)
    };
    for about_pods_or_nodes in ["role == 'node'", "app == 'web'"] {
        assert_eq!(lint(about_pods_or_nodes), (0, "no findings\n".to_owned()));
    }
    let (code, found) = lint("role == 'nodes'");
    assert!(code == 1 && found.contains("GlobalNetworkPolicy nodes   SelectorMatchesNothing"), "{found}");
    assert!(!found.contains("shop/db"), "{found}");
}

#[test]
fn lint_finds_mesh_settings_that_bypass_the_agent() {
    let agent = folders();
    let text = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: istio, namespace: istio-system}\ndata:\n  mesh: |\n    \
                extensionProviders: [{name: tartan, envoyExtAuthzGrpc: {failOpen: true}}]\n";
    let ran = agent.tartan_reading(&["policy", "lint", "-f", "-"], text);
    assert_eq!(ran.code, 1, "{ran:?}");
    assert!(ran.stdout.contains("ConfigMap istio-system/istio   AuthorizerFailsOpen"), "{ran:?}");
    let ran = agent.tartan_reading(&["policy", "lint", "-f", "-"], &text.replace("true", "false"));
    assert_eq!((ran.code, ran.stdout.as_str()), (0, "no findings\n"), "{}", ran.stderr);
    assert_eq!(agent.asked(), Vec::<Value>::new());
}

#[test]
fn expectations_of_all_files_are_tested() {
    let agent = folders();
    let good = "- {from: shop/web, to: 'shop/db-0:5432', verdict: allow}\n\
                - {from: 203.0.113.7, to: 'shop/db-0:5432', verdict: deny}\n";
    let wrong = "- {from: shop/web, to: 'shop/db-0:5433', verdict: allow}\n\
                 - {from: shop/db-0, to: 'shop/web:80', verdict: deny}\n";
    for (name, text) in [("1.yaml", good), ("2.yaml", wrong), ("3.yaml", wrong)] {
        agent.write(name, text);
    }
    let ran = agent.tartan(&["policy", "test", "1.yaml", "-f", "branch"]);
    assert_eq!((ran.code, ran.stdout.as_str()), (0, "no differences\n"), "{}", ran.stderr);
    let ran = agent.tartan(&["policy", "test", "1.yaml", "2.yaml", "3.yaml", "-f", "branch"]);
    assert_eq!(ran.code, 1, "{}", ran.stderr);
    insta::assert_snapshot!(ran.stdout, @r#"
        FROM        TO               PROTOCOL   EXPECTED   FOUND   BY                                  WRITTEN
        shop/web    shop/db-0:5433   tcp        allow      deny    NetworkPolicy shop/db, by default   2.yaml:1
        shop/db-0   shop/web:80      tcp        deny       allow   -                                   2.yaml:2
        shop/web    shop/db-0:5433   tcp        allow      deny    NetworkPolicy shop/db, by default   3.yaml:1
        shop/db-0   shop/web:80      tcp        deny       allow   -                                   3.yaml:2
        "#);
    // The policy has no HTTP rules, so it allows all requests.
    let http = "- {from: shop/web, to: 'shop/db-0:5432', http: GET /, verdict: deny}\n";
    let ran = agent.tartan_reading(&["policy", "test", "-", "-f", "branch"], http);
    assert!(ran.code == 1 && ran.stdout.contains("   tcp GET /   "), "{ran:?}");
    agent.write("4.yaml", "- {from: shop/nobody, to: 'shop/web:80', verdict: deny}\n");
    let ran = agent.tartan(&["policy", "test", "4.yaml", "-f", "branch"]);
    assert!(ran.code == 2 && ran.stderr.contains("4.yaml:1: the files have no pod shop/nobody"), "{ran:?}");
    assert_eq!(agent.asked(), Vec::<Value>::new());
    // Without `-f`, the agent evaluates the same expectations.
    let ran = Agent::new().tartan_reading(&["policy", "test", "-"], good);
    assert!(ran.code == 1 && ran.stdout.contains("203.0.113.7"), "{ran:?}");
}

#[test]
fn allowed_connections_are_drawn() {
    let agent = folders();
    let dot = agent.tartan(&["policy", "graph", "-f", "branch"]).stdout;
    assert!(dot.starts_with("digraph policies {") && dot.contains("[label=\"tcp 5432\""), "{dot}");
    let ran = agent.tartan(&["policy", "graph", "-f", "branch", "--svg", "graph.svg"]);
    assert_eq!((ran.code, ran.stdout.as_str()), (0, "wrote graph.svg\n"), "{}", ran.stderr);
    assert!(std::fs::read_to_string(agent.path("graph.svg")).unwrap().contains("shop/db-0"));
    let json = Agent::new().tartan(&["policy", "graph", "-o", "json"]).stdout;
    assert!(json.contains("\"5432\""), "{json}");
}

#[test]
fn the_example_fits_one_screen_and_filters_narrow_it() {
    let (agent, example) = (Agent::new(), tartan_docs::root().join("docs/examples/tiers"));
    let graph = |flags: &[&str]| {
        agent.tartan(&[&["policy", "graph", "-f", example.to_str().unwrap()], flags].concat())
    };
    assert_eq!(graph(&["--svg", "graph.svg"]).code, 0);
    let svg = std::fs::read_to_string(agent.path("graph.svg")).unwrap();
    let size =
        |name: &str| svg.split_once(name).unwrap().1.split('"').nth(1).unwrap().parse::<u32>().unwrap();
    assert!(size("width=") <= 1440 && size("height=") <= 800, "{}", svg.lines().next().unwrap());
    tartan_docs::assert_generated_file("docs/images/policy-graph.svg", &svg);

    let pairs = |flags: &[&str]| {
        let edges: Vec<Value> = serde_json::from_str(&graph(&[flags, &["-ojson"]].concat()).stdout).unwrap();
        let name = |group: &Value| group["names"][0].as_str().unwrap().to_owned();
        edges
            .iter()
            .map(|edge| (name(&edge["from"]), name(&edge["to"]), edge["by_default"] == true))
            .collect::<Vec<_>>()
    };
    let all = pairs(&[]);
    assert!(all.contains(&("shop/web".into(), "shop/cart".into(), false)));
    assert!(all.contains(&("outside".into(), "ingress/proxy".into(), true)));
    for (flags, prefix) in [(&["-n", "data"][..], "data/"), (&["-n", "shop", "--pod", "web"], "shop/web")] {
        let expected = all.iter().filter(|(from, to, _)| from.starts_with(prefix) || to.starts_with(prefix));
        assert_eq!(pairs(flags), expected.cloned().collect::<Vec<_>>());
    }
    let unknown = graph(&["--pod", "shop/wbe"]);
    assert!(unknown.code == 1 && unknown.stderr.contains("pod shop/wbe"), "{}", unknown.stderr);
}

#[test]
fn apply_names_nodes_that_do_not_support_a_kind() {
    let agent = Agent::new();
    let set = |version: &str, kind: &str, spec: &str| {
        format!("apiVersion: {version}\nkind: {kind}\nmetadata: {{name: x}}\nspec: {spec}\n")
    };
    agent.write("set.yaml", set("projectcalico.org/v3", "GlobalNetworkSet", "{nets: [192.0.2.0/24]}"));
    let ran = agent.tartan(&["apply", "--wait", "-f", "set.yaml"]);
    // The second node reports no supported kinds, but it is dead, so the command succeeds.
    assert_eq!((ran.code, ran.stdout.as_str()), (0, "globalnetworkset/x created\n"), "{}", ran.stderr);
    let old = Agent::with_old_node();
    old.write("set.yaml", set("projectcalico.org/v3", "GlobalNetworkSet", "{nets: [192.0.2.0/24]}"));
    let ran = old.tartan(&["apply", "--wait", "-f", "set.yaml"]);
    assert_eq!((ran.code, ran.stdout.as_str()), (3, "globalnetworkset/x created\n"), "{ran:?}");
    let message =
        "the change is stored, but n1 runs a release that does not support GlobalNetworkSet; upgrade it";
    assert!(ran.stderr.contains(message), "{}", ran.stderr);
}

//! Tests that policy objects reach every agent after `tartan apply`, and that nodes publish their pods to each other.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tartan_scenarios::{Lab, Run, figures};
use tartan_store::{Sqlite, Store};

/// Target time for an agent to learn of a change.
const TARGET_DELAY: Duration = Duration::from_secs(1);
/// Target time for an agent to learn of a change after a restart.
const TARGET_DELAY_AFTER_RESTART: Duration = Duration::from_secs(10);
/// Timeout after which a wait fails.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

const ALL: &str = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web, namespace: shop}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress: [{from: [{ipBlock: {cidr: 10.9.1.1/8}}]}]
---
apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {team: blue}}
---
apiVersion: v1
kind: Pod
metadata: {name: web-0, namespace: shop, labels: {app: web}}
spec: {containers: [{name: web, image: x, ports: [{name: http, containerPort: 80}]}]}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: robot}
";

/// Waits until `holds` returns true, and reports the elapsed time against the target `promised`.
#[track_caller]
fn wait_until(what: &str, promised: Duration, holds: impl FnMut() -> bool) {
    let start = Instant::now();
    tartan_scenarios::wait_until(what, WAIT_TIMEOUT, holds);
    figures::promised(what, start.elapsed(), promised);
}

/// Applies YAML text through the agent of `n1`, and waits until every agent has it.
fn apply(lab: &Lab, text: &str) -> Run {
    let file = lab.file("n1", "objects.yaml");
    fs::write(&file, text).unwrap();
    lab.verb("n1", &["apply", "--wait", "-f", file.to_str().unwrap()])
}

fn count(lab: &Lab, node: &str, key: &str) -> u64 {
    lab.status(node)[key].as_u64().unwrap()
}

/// Returns the pod entries that the nodes have published in the store, as a map from key to revision and value.
fn published(lab: &Lab) -> BTreeMap<String, (u64, Value)> {
    let store = Sqlite::open(&lab.file("store", "tartan.db")).unwrap();
    let entries = store.list("endpoint/").unwrap().entries;
    let read = |value: &[u8]| serde_json::from_slice(value).unwrap();
    entries.into_iter().map(|entry| (entry.key, (entry.revision.0, read(&entry.value)))).collect()
}

fn pods(lab: &Lab) -> Vec<String> {
    let mut pods: Vec<String> =
        published(lab).into_values().map(|(_, value)| value["pod"].as_str().unwrap().into()).collect();
    pods.sort();
    pods
}

#[test]
fn objects_are_applied_shown_and_deleted_in_every_store() {
    for store in ["sqlite", "etcd"] {
        let lab =
            Lab::up("t-objects", &["--nodes", "2", "--pods", "0", "--preset", "canal", "--store", store]);
        let words = "networkpolicy/shop/web created\nnamespace/shop created\npod/shop/web-0 created\n\
                     serviceaccount/default/robot created\n";
        assert_eq!(apply(&lab, ALL).ok().stdout, words);
        assert_eq!(apply(&lab, ALL).ok().stdout, words.replace("created", "unchanged"));
        let moved = apply(&lab, &format!("# A line more.\n{}", ALL.replace("blue", "red"))).ok().stdout;
        assert_eq!(moved, words.replace("created", "unchanged").replace("shop unchanged", "shop configured"));
        for node in ["n1", "n2"] {
            assert_eq!(count(&lab, node, "policies"), 1);
        }
        let policy = lab.ask("n2", &["get", "netpol", "shop/web"]);
        let source = policy[0]["metadata"]["annotations"]["tartan.dev/applied-from"].as_str().unwrap();
        assert!(source.ends_with("/n1/objects.yaml:2"), "{source}");
        assert_eq!(policy[0]["spec"]["ingress"][0]["from"][0]["ipBlock"]["cidr"], "10.0.0.0/8");
        assert_eq!(lab.ask("n2", &["get", "ns", "shop"])[0]["metadata"]["labels"], json!({"team": "red"}));
        assert!(lab.verb("n2", &["get", "sa"]).ok().stdout.contains("robot"));
        // The output of `get` can be applied again.
        let yaml = lab.verb("n2", &["get", "pods", "-o", "yaml"]).ok().stdout;
        assert_eq!(apply(&lab, &yaml).ok().stdout, "pod/shop/web-0 unchanged\n");
        for (kind, name) in [("netpol", "shop/web"), ("ns", "shop"), ("po", "shop/web-0"), ("sa", "robot")] {
            assert_eq!(lab.verb("n2", &["delete", kind, name]).code, 0, "{kind}");
            assert_eq!(lab.verb("n1", &["delete", kind, name]).code, 1, "{kind}");
            assert_eq!(lab.verb("n1", &["get", kind, name]).code, 1, "{kind}");
            assert_eq!(lab.ask("n1", &["get", kind]), json!([]));
        }
        for node in ["n1", "n2"] {
            wait_until("the policy is gone", TARGET_DELAY, || count(&lab, node, "policies") == 0);
        }
        let bad = ALL.replace("podSelector", "podSelectr");
        let run = apply(&lab, &bad);
        assert!(run.code == 2 && run.stderr.contains("objects.yaml:5:3: unknown field"), "{run:?}");
    }
}

#[test]
fn plan_shows_what_a_policy_would_change() {
    for policy in ["true", "false"] {
        let set = format!("policy={policy}");
        let lab = Lab::up("t-objects", &["--nodes", "1", "--pods", "1", "--preset", "canal", "--set", &set]);
        let file = lab.file("n1", "deny.yaml");
        fs::write(
            &file,
            ALL.split("---").next().unwrap().replace("shop", "default").replace("{app: web}", "{}"),
        )
        .unwrap();
        let file = file.to_str().unwrap();
        let plan = || lab.ask("n1", &["plan", "-f", file]);
        let steps = || plan()["steps"].as_array().unwrap().len();
        // With policy enabled, the plan creates the table, its rules, and the entries for the pod's addresses.
        assert_eq!(steps() > 4, policy == "true", "{}", plan());
        assert_eq!(count(&lab, "n1", "policies"), 0);
        let run = lab.verb("n1", &["apply", "--wait", "-f", file]).ok();
        assert_eq!(run.stderr.contains("not enforced"), policy == "false", "{run:?}");
        assert_eq!(steps(), 0, "{}", plan());
    }
}

#[test]
fn nodes_publish_their_pods() {
    let lab = Lab::up("t-publish", &["--nodes", "2", "--pods", "1", "--preset", "canal", "--family", "dual"]);
    for node in ["n1", "n2"] {
        wait_until("the other node's pod is known", TARGET_DELAY, || {
            count(&lab, node, "remote_endpoints") == 1
        });
    }
    lab.lab(&["pod", "add", "web", "-n", "shop", "--node", "n1", "-l", "app=web"]).ok();
    wait_until("the new pod is known", TARGET_DELAY, || count(&lab, "n2", "remote_endpoints") == 2);
    assert_eq!(pods(&lab), ["default/p1", "default/p2", "shop/web"]);
    let told = published(&lab);
    let web = told.values().find(|(_, value)| value["pod"] == "shop/web").unwrap();
    let addresses: Vec<String> = lab.addresses("shop/web").iter().map(ToString::to_string).collect();
    let (labels, since) = (json!({"app": "web"}), web.1["sinceMs"].as_u64().unwrap());
    assert_eq!(
        web.1,
        json!({"pod": "shop/web", "network": "default", "addresses": addresses, "labels": labels, "sinceMs": since})
    );

    // A restarted agent does not rewrite its entries.
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        lab.end_agent("n1", signal);
        lab.start_healthy("n1");
        wait_until("the other node's pod is known", TARGET_DELAY_AFTER_RESTART, || {
            count(&lab, "n1", "remote_endpoints") == 1
        });
        assert_eq!(published(&lab), told);
    }

    // The agent restores an entry that another process deleted, and removes an entry for a pod that it does not have.
    let store = Sqlite::open(&lab.file("store", "tartan.db")).unwrap();
    let mine = told.iter().find(|(_, (_, value))| value["pod"] == "default/p1").unwrap().0.clone();
    store.delete(&mine, tartan_store::Expect::Any).unwrap();
    let stale = format!("{}/gone/eth0", mine.rsplitn(3, '/').last().unwrap());
    let value = br#"{"pod":"default/gone","network":"default","addresses":["10.244.0.99"]}"#;
    store.put(&stale, value, tartan_store::Expect::Any, tartan_store::Durability::Crash).unwrap();
    wait_until("the published pods are restored", TARGET_DELAY, || {
        pods(&lab) == ["default/p1", "default/p2", "shop/web"]
    });

    lab.lab(&["pod", "rm", "web", "-n", "shop"]).ok();
    wait_until("the deleted pod is gone", TARGET_DELAY, || count(&lab, "n2", "remote_endpoints") == 1);
    assert_eq!(pods(&lab), ["default/p1", "default/p2"]);

    // Pods are also published without policy, because `tartan pods` and `tartan explain` need them.
    lab.apply(
        "default",
        "{preset: flannel, attachment: routed, pools: [{cidr: 10.244.0.0/16}, {cidr: \"fd00:10:244::/56\"}]}",
    )
    .ok();
    assert_eq!(pods(&lab), ["default/p1", "default/p2"]);

    lab.verb("n1", &["node", "leave", "--force"]).ok();
    assert_eq!(pods(&lab), ["default/p2"]);
    wait_until("the pods of a node that left are forgotten", TARGET_DELAY, || {
        count(&lab, "n2", "remote_endpoints") == 0
    });
}

#[test]
fn labels_are_objects_and_are_deleted_with_the_pod() {
    let lab = Lab::up("t-labels", &["--nodes", "1", "--pods", "0", "--set", "policy=true"]);
    lab.lab(&["pod", "add", "web", "-n", "shop", "--node", "n1", "-l", "app=web"]).ok();
    assert_eq!(lab.ask("n1", &["get", "pods"]), json!([]));
    let labels = |run: Run| run.ok().json()["labels"].clone();
    let set = lab.lab(&["pod", "label", "web", "-n", "shop", "tier=front", "-o", "json"]);
    assert_eq!(labels(set), json!({"app": "web", "tier": "front"}));
    let set = lab.lab(&["pod", "label", "shop/web", "app-", "x=y", "-o", "json"]);
    assert_eq!(labels(set), json!({"tier": "front", "x": "y"}));
    let pod = lab.ask("n1", &["get", "pod", "shop/web"]);
    assert_eq!(pod[0]["metadata"]["labels"], json!({"tier": "front", "x": "y"}));
    lab.lab(&["namespace", "label", "shop", "team=blue"]).ok();
    let set = lab.lab(&["namespace", "label", "shop", "a=b", "team-", "-o", "json"]);
    assert_eq!(labels(set), json!({"a": "b"}));
    assert_eq!(lab.ask("n1", &["get", "ns", "shop"])[0]["metadata"]["labels"], json!({"a": "b"}));
    for wrong in [
        &["pod", "label", "none", "a=b"][..],
        &["pod", "label", "web", "-n", "shop", "a b=c"],
        &["pod", "label", "web", "-n", "shop"],
        &["namespace", "label", "Shop", "a=b"],
        &["namespace", "label", "shop", "a"],
    ] {
        assert_eq!(lab.lab(wrong).code, 2, "{wrong:?}");
    }
    lab.lab(&["pod", "rm", "web", "-n", "shop"]).ok();
    assert_eq!(lab.ask("n1", &["get", "pods"]), json!([]));
}

#[test]
fn objects_lost_in_a_store_wipe_are_written_again() {
    let lab =
        Lab::up("t-policywipe", &["--nodes", "2", "--pods", "1", "--preset", "canal", "--store", "etcd"]);
    apply(&lab, ALL).ok();
    for node in ["n1", "n2"] {
        wait_until("the other node's pod is known", TARGET_DELAY_AFTER_RESTART, || {
            count(&lab, node, "remote_endpoints") == 1
        });
    }
    lab.lab(&["store", "wipe"]).ok();
    wait_until("the nodes have republished their pods", TARGET_DELAY_AFTER_RESTART, || {
        lab.etcd_keys("endpoint/").len() == 2
    });
    assert_eq!(lab.etcd_keys("policy/"), ["policy/shop/web"]);
    lab.verb("n2", &["delete", "netpol", "shop/web"]).ok();
    wait_until("the policy is gone", TARGET_DELAY, || {
        ["n1", "n2"].iter().all(|node| count(&lab, node, "policies") == 0)
    });
    lab.wait_until_healthy(&["n1", "n2"]);
    assert_eq!(count(&lab, "n1", "remote_endpoints"), 1);
    lab.assert_full(2, &[]);
}

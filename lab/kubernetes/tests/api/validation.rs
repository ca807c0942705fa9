//! Tests that the API server accepts and rejects the same objects as `tartan apply`.

use std::process::Command;

use serde_json::{Value, json};
use tartan_kubernetes::{Agents, Release, Setup, feed, programs};
use tartan_objects::object::{Object, parse};

use crate::stage::run;

/// Valid and invalid ClusterNetwork specs, one line of YAML each.
const SPECS: &str = include_str!("validation.txt");

fn is_valid(network: &Value) -> bool {
    let objects = parse("network", &network.to_string()).unwrap_or_default();
    let Some(Object::ClusterNetwork(network)) = objects.first() else { return false };
    // The API server must also reject a segment with direct routes. `resolve` accepts it, because Tartan reports it as a
    // conflict, and that check needs a node.
    let is_served = |network: tartan_objects::network::Network| {
        !network.is_segment() || !network.paths.contains(&tartan_model::Path::Direct)
    };
    network.resolve().is_ok_and(is_served)
}

fn disagreement(agents: &Agents, name: &str, spec: &Value) -> Option<String> {
    let network = json!({"apiVersion": "tartan.dev/v1alpha1", "kind": "ClusterNetwork", "metadata": {"name": name}, "spec": spec});
    let mut create = agents.control().kubectl(&["create", "--dry-run=server", "--filename=-"]);
    let answer = feed(&mut create, &network.to_string());
    (answer.is_ok() != is_valid(&network)).then(|| format!("{name} {spec}: {answer:?}"))
}

/// Valid and invalid objects of other kinds, one on each line: the kind, and the `spec` as YAML.
const OBJECTS: &str = include_str!("validation-objects.txt");

/// Returns the objects that either the API server or `tartan apply` rejects, but not both.
fn disagreements_on_objects(agents: &Agents) -> Vec<String> {
    let definitions = tartan_kubernetes::run(
        Command::new(programs().unwrap().join("tartan")).args(["manifest", "--calico-crds"]),
    );
    feed(&mut agents.control().kubectl(&["create", "--filename=-"]), &definitions.unwrap()).unwrap();
    tartan_kubernetes::run(&mut agents.control().kubectl(&[
        "wait",
        "--for=condition=Established",
        "crd",
        "--all",
    ]))
    .unwrap();
    let mut wrong = Vec::new();
    for line in OBJECTS.lines() {
        let (kind, spec) = line.split_once(' ').unwrap();
        let version = if kind == "EgressGateway" { "tartan.dev/v1alpha1" } else { "projectcalico.org/v3" };
        let text = format!("apiVersion: {version}\nkind: {kind}\nmetadata: {{name: a}}\nspec: {spec}\n");
        let answer =
            feed(&mut agents.control().kubectl(&["create", "--dry-run=server", "--filename=-"]), &text);
        if answer.is_ok() != parse("object", &text).is_ok() {
            wrong.push(format!("{line}: {answer:?}"));
        }
    }
    wrong
}

#[test]
fn the_api_server_agrees_with_apply() {
    compare_on(Release::Current);
}

#[test]
fn the_first_api_server_with_rules_agrees_with_apply() {
    compare_on(Release::FirstWithRules);
}

fn compare_on(version: Release) {
    run("validation", Setup { version, ranges: &[], settings: &[] }, |agents| {
        let mut specs: Vec<Value> = SPECS.lines().map(|line| serde_saphyr::from_str(line).unwrap()).collect();
        // The validation rules must stay within the API server's cost budget even with the maximum number of pools.
        for pool in [|number| format!("10.{number}.0.0/16"), |number| format!("fd00:1:{number}a::/48")] {
            specs.push(
                json!({"pools": (0..64_u8).map(|number| json!({"cidr": pool(number)})).collect::<Vec<_>>()}),
            );
        }
        let mut wrong: Vec<String> =
            specs.iter().filter_map(|spec| disagreement(agents, "other", spec)).collect();
        wrong.extend(
            ["a.b".into(), "x".repeat(64)].iter().filter_map(|name| disagreement(agents, name, &json!({}))),
        );
        wrong.extend(disagreements_on_objects(agents));
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    });
}

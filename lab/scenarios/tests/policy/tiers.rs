//! Tests that the example of 40 tiered policies can be applied, checked, planned and explained, with the same result in every
//! store.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;
use tartan_objects::object::{Object, ObjectKind, parse};
use tartan_oracle::cases::world::NODES;
use tartan_scenarios::{Lab, run, wait_until};

/// The stores that a lab supports.
const STORES: [&str; 3] = ["sqlite", "etcd", "gossip"];

fn example() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/examples/tiers")
}

/// Returns the path of a file in the example, or of the example's directory if `name` is empty.
fn file(name: &str) -> String {
    example().join(name).to_str().unwrap().to_owned()
}

fn objects() -> Vec<Object> {
    let files = fs::read_dir(example()).unwrap().map(|entry| entry.unwrap().path());
    let files = files.filter(|path| path.is_file());
    let read = |path: PathBuf| parse(&path.display().to_string(), &fs::read_to_string(&path).unwrap());
    files.flat_map(|path| read(path).unwrap()).collect()
}

#[test]
fn an_example_of_tiers_has_the_same_effect_in_every_store() {
    let objects = objects();
    let policies = objects.iter().filter(|object| object.kind().name().ends_with("Policy")).count();
    assert_eq!(policies, 40);
    let said = STORES.map(|store| said(store, &objects));
    for (store, other) in STORES.iter().zip(&said) {
        assert_eq!(*other, said[0], "{store}");
    }
    insta::assert_snapshot!(said[0]);
    // The same checks also work offline, without an agent.
    let (verdicts, folder) = (file("tests/verdicts.yaml"), file(""));
    run("tartan", ["policy", "test", &verdicts, "-f", &folder]).ok();
    run("tartan", ["policy", "lint", "-f", &folder]).ok();
}

/// Applies the example in a lab with this store, and returns the combined output of all checks.
fn said(store: &str, objects: &[Object]) -> String {
    let dual = [
        "--nodes",
        "2",
        "--pods",
        "0",
        "--family",
        "dual",
        "--set",
        "masqueradeExempt=[192.0.2.0/24, 203.0.113.0/24]",
    ];
    let lab = Lab::up("t-tiers", &[&dual[..], &["--preset", "canal", "--store", store]].concat());
    let pods = objects.iter().filter(|object| object.kind() == ObjectKind::Pod);
    for (pod, node) in pods.clone().zip(NODES.iter().cycle()) {
        let name = pod.name();
        let (namespace, name) = name.split_once('/').unwrap();
        lab.lab(&["pod", "add", name, "-n", namespace, "--node", node]).ok();
    }
    let count = pods.count();
    wait_until("n1 knows all pods", Duration::from_secs(15), || {
        lab.ask("n1", &["pods"]).as_array().map(Vec::len) == Some(count)
    });
    lab.verb("n1", &["apply", "--wait", "-f", &file("")]).ok();
    let mut said = lab.verb("n1", &["policy", "lint"]).ok().stdout;
    said += &lab.verb("n1", &["policy", "test", &file("tests/verdicts.yaml")]).ok().stdout;
    said += &explained(&lab);
    said += &planned(&lab);
    said += &reached(&lab);
    said
}

/// Returns the verdict and the deciding rule from `tartan explain` for each connection in the example.
fn explained(lab: &Lab) -> String {
    let text = fs::read_to_string(file("tests/verdicts.yaml")).unwrap();
    let rows: Vec<BTreeMap<String, String>> = serde_saphyr::from_str(&text).unwrap();
    let mut said = String::from("\nexplained:\n");
    for row in rows {
        let mut words = vec!["explain", &row["from"], &row["to"], "-o", "json"];
        for (key, flag) in [("protocol", "--protocol"), ("icmp", "--icmp")] {
            words.extend(row.get(key).into_iter().flat_map(|value| [flag, value.as_str()]));
        }
        let explanation = lab.verb("n1", &words).json();
        let (verdict, rule) = (&explanation["verdict"], &explanation["rule"]);
        writeln!(said, "{} -> {}: {} by {}", row["from"], row["to"], text_of(verdict), name(rule)).unwrap();
    }
    said
}

/// Returns the verdict changes that `tartan plan` predicts for the example's change.
fn planned(lab: &Lab) -> String {
    let plan = lab.ask("n1", &["plan", "-f", &file("tests/change.yaml")]);
    let mut said = String::from("\nplanned:\n");
    for change in plan["verdicts"].as_array().unwrap() {
        let [from, to] = ["from", "to"].map(|end| change[end]["names"].to_string());
        let [protocol, before, after] = ["protocol", "before", "after"].map(|key| text_of(&change[key]));
        let (ports, rule) = (&change["ports"], name(&change["rule"]));
        writeln!(said, "{from} -> {to} {protocol} {ports}: {before}, then {after} by {rule}").unwrap();
    }
    said
}

/// Returns which pods reach which other pods on port 80, tested with real packets.
fn reached(lab: &Lab) -> String {
    let matrix = lab.lab(&["matrix", "-o", "json"]).json();
    let mut said = String::from("\nreached at port 80:\n");
    for (from, row) in matrix.as_object().unwrap() {
        let reached = row.as_object().unwrap().iter().filter(|(_, answers)| **answers == Value::Bool(true));
        let reached: Vec<&str> = reached.map(|(to, _)| to.as_str()).collect();
        writeln!(said, "{from} -> {}", reached.join(", ")).unwrap();
    }
    said
}

fn text_of(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Formats a rule as its policy and index, without its source location.
fn name(rule: &Value) -> String {
    if rule.is_null() {
        return "nobody".into();
    }
    let namespace = rule["namespace"].as_str().map(|name| format!("{name}/")).unwrap_or_default();
    format!("{} {namespace}{} {}", text_of(&rule["kind"]), text_of(&rule["name"]), rule["index"])
}

//! Tests that `tartan plan` lists the edits of names, network sets and resolvers that change a real verdict.

use serde_json::json;
use tartan_scenarios::policies::apply;
use tartan_scenarios::{Lab, Run};

use crate::testbed::*;

fn plan(lab: &Lab, objects: &str) -> Run {
    let file = lab.file("n1", "edit.json");
    std::fs::write(&file, objects).unwrap();
    lab.verb("n1", &["plan", "--check", "-f", file.to_str().unwrap()])
}

fn set(name: &str, nets: &[&str]) -> String {
    let metadata = json!({"name": name, "labels": {"set": name}});
    json!({"apiVersion": "projectcalico.org/v3", "kind": "NetworkSet", "metadata": metadata, "spec": {"nets": nets}}).to_string()
}

#[test]
fn edits_that_open_or_cut_egress_are_listed() {
    let lab = up("--preset canal");
    let client = lab.netns("default_client");
    look_up(&client, RESOLVER, "h1.other.test", 1);
    apply(&lab, &set("partners", &["192.0.2.128/25"]));
    let edits = [
        (policy(&["*"]), " * ", true),
        (policy(&["h1.ohter.test"]), " * ", false),
        (policy(&["h1.other.test"]), " h1.other.test ", true),
        (
            policy_with(
                &json!({"domains": ["h1.other.test"], "ports": [PORT], "notNets": ["198.18.0.0/16"]}),
            ),
            "h1.other.test at 198.18.0.0/16",
            false,
        ),
        (policy(&["*.other.test"]), "*.other.test", true),
        (
            network_with(&lab, "trustedResolvers", json!([SERVICE])),
            "use the resolvers 169.254.20.10, 192.0.2.2",
            false,
        ),
        (policy_with(&json!({"selector": "set == 'partners'"})), "192.0.2.128/25", false),
        (set("partners", &["192.0.2.128/25", "198.18.0.0/24"]), "198.18.0.0/24", true),
    ];
    for (edit, expected, is_allowed) in edits {
        let planned = plan(&lab, &edit);
        assert!(planned.code == 1 && planned.stdout.contains(expected), "{edit}: {planned:?}");
        assert!(!planned.stdout.contains("nothing to change"), "{edit}: {planned:?}");
        apply(&lab, &edit);
        if is_allowed {
            assert_allowed(&client, 1);
        } else {
            assert!(is_denied(&client, 1, PORT), "{edit}");
        }
        assert_eq!(plan(&lab, &edit).ok().stdout, "nothing to change\n", "{edit}");
    }
    assert!(
        plan(&lab, &set("unused", &[])).ok().stdout.starts_with("NetworkSet default/unused would change")
    );
}

//! Tests that subcommands behave as kubectl users expect, and that typing mistakes get a suggestion.

use tartan_scenarios::policies::{add_pods, apply, only_from};

use crate::{assert_has, eventually, on_n1, up, wait_for_pods};

#[test]
fn pods_of_all_nodes_are_listed_and_explained_in_every_preset() {
    for preset in ["flannel", "canal", "calico", "weave"] {
        let lab = up(&format!("--preset {preset} --nodes 2 --pods 1"));
        add_pods(&lab, &["web@n2"]);
        let address = lab.addresses("default/web")[0].to_string();
        for verb in ["pods", "get pods", "endpoints --all"] {
            eventually(&lab, verb, 0, &["p1", "web", "n2", &address, "app=web"]);
        }
        eventually(&lab, "explain p1 web:80", 0, &["allowed", &address]);
    }
}

#[test]
fn lists_are_complete_and_mistakes_get_a_suggestion() {
    let lab = up("--preset canal --nodes 2 --pods 0");
    add_pods(&lab, &["client@n1", "web@n2"]);
    wait_for_pods(&lab, &["web"]);
    apply(&lab, &only_from("web", &["client"]));
    assert_has(&on_n1(&lab, "pods -n default"), 0, &["client"]);
    assert_eq!(on_n1(&lab, "pods -n shop -o json").json(), serde_json::json!([]));
    assert_has(&on_n1(&lab, "get nodes"), 0, &["n1", "n2"]);
    assert_has(&on_n1(&lab, "get policies"), 0, &["NetworkPolicy", "to-web"]);
    assert_has(&on_n1(&lab, "get clusternetwork"), 0, &["PRESET", "canal", "POLICY", "ENCRYPTION"]);
    on_n1(&lab, "node label n2 rack=a").ok();
    assert_has(&on_n1(&lab, "delete node n2"), 0, &["n2 stays in the cluster", "tartan node delete n2"]);

    assert_has(&on_n1(&lab, "get netpols"), 2, &["did you mean netpol?"]);
    assert_has(&on_n1(&lab, "explain clint web:80"), 2, &["did you mean", "client"]);
    assert_has(&lab.verb("n9", &["status"]), 2, &["no node n9", "did you mean"]);
}

//! Tests of kubectl edits that `tartan apply` would refuse, and of objects that another network plugin has left behind.

use serde_json::{Value, json};
use tartan_api::rpc::{Answer, Request};
use tartan_api::verb::Status;

use super::node::TestNode;
use super::site::{Site, start_server, tartan};
use tartan_testkit::api_server::Server;

const NETWORKS: &str = "/apis/tartan.dev/v1alpha1/clusternetworks";
const STORED: &str = "/apis/crd.projectcalico.org/v1";
const RANGE: [&str; 1] = ["10.244.1.0/24"];

fn has(status: &Status, code: &str) -> bool {
    status.conditions.iter().any(|condition| condition.code == code)
}

fn add_pod(site: &Site, node: &mut TestNode, name: &str) {
    let name = site.create_pod(node, name);
    node.add(&name);
}

/// Replaces the `spec` of a network, as `kubectl edit` does.
fn edit(server: &Server, site: &Site, name: &str, spec: Value) {
    let mut network = site.get(&tartan("clusternetworks"), name).unwrap_or_else(|| json!({}));
    network["spec"] = spec;
    server.put(&format!("{NETWORKS}/{name}"), network);
}

/// Waits until a network's current generation is accepted or refused, and returns the reason.
fn verdict(node: &mut TestNode, site: &Site, name: &str) -> String {
    node.until(|_| {
        let network = site.get(&tartan("clusternetworks"), name)?;
        let accepted = &network["status"]["conditions"][0];
        let is_current = accepted["observedGeneration"] == network["metadata"]["generation"];
        is_current.then(|| accepted["reason"].as_str().unwrap().to_owned())
    })
}

#[test]
fn the_last_accepted_network_stays_in_force_also_for_an_agent_that_starts() {
    let overlapping =
        json!({"preset": "canal", "pools": [{"cidr": "10.244.0.0/16"}, {"cidr": "192.168.0.0/16"}]});
    for (spec, reason, code) in [
        (json!({"preset": "canal", "mtu": "1400 "}), "NotUnderstood", "ObjectNotUnderstood"),
        (overlapping, "Conflict", "ObjectNotAccepted"),
    ] {
        let server = start_server();
        let site = Site::new(server.kubeconfig(), "n".into());
        let mut running = site.start_node(1, &RANGE);
        add_pod(&site, &mut running, "web");
        assert_eq!(verdict(&mut running, &site, "default"), "Accepted");
        let rows = running.rows();
        edit(&server, &site, "default", spec);
        assert_eq!(verdict(&mut running, &site, "default"), reason);
        assert!(has(&running.status(), code) && !running.status().healthy);
        assert_eq!(running.rows(), rows);
        let mut started = site.start_node(2, &["10.244.2.0/24"]);
        add_pod(&site, &mut started, "db");
        assert!(has(&started.status(), code));
        edit(&server, &site, "default", json!({"preset": "canal", "mtu": 1400}));
        assert_eq!(verdict(&mut running, &site, "default"), "Accepted");
        started.until_status(|status| !has(status, code) && json!(status.networks)[0]["mtu"] == 1400);
    }
}

#[test]
fn a_new_network_that_conflicts_does_not_displace_an_existing_one() {
    let server = start_server();
    let site = Site::new(server.kubeconfig(), "n".into());
    let mut node = site.start_node(1, &RANGE);
    add_pod(&site, &mut node, "web");
    assert_eq!(verdict(&mut node, &site, "default"), "Accepted");
    edit(&server, &site, "a", json!({"vxlan": {"vni": 2}}));
    edit(&server, &site, "b", json!({"mtu": 5}));
    assert_eq!(["a", "b"].map(|name| verdict(&mut node, &site, name)), ["Conflict", "NotUnderstood"]);
    add_pod(&site, &mut node, "db");
    add_pod(&site, &mut site.start_node(2, &["10.244.2.0/24"]), "cache");
}

#[test]
fn an_ippool_on_the_nodes_subnet_is_not_accepted() {
    let server = start_server();
    let site = Site::new(server.kubeconfig(), "n".into());
    // The simulated uplink has no address that a route could use as its source.
    edit(&server, &site, "default", json!({"preset": "calico", "nodeSourceAddress": "block"}));
    server.put("/api/v1/namespaces/default", json!({}));
    server.define(STORED, "ippools");
    server.put(&format!("{STORED}/ippools/good"), json!({"spec": {"cidr": "10.244.0.0/16"}}));
    server.put(&format!("{STORED}/ippools/bad"), json!({"spec": {"cidr": "192.168.0.0/16"}}));
    let mut node = site.start_node(1, &RANGE);
    add_pod(&site, &mut node, "web");
    assert!(has(&node.status(), "ObjectNotAccepted"));
    server.delete(&format!("{STORED}/ippools/bad"));
    node.until_status(|status| !has(status, "ObjectNotAccepted"));
    node.move_to("10.0.0.1/24");
    node.until_status(|status| json!(status.uplink)["addresses"][0] == "10.0.0.1/24");
    server.put(&format!("{STORED}/ippools/good"), json!({"spec": {"cidr": "10.0.0.0/8"}}));
    node.until_status(|status| has(status, "ObjectNotAccepted"));
    add_pod(&site, &mut node, "db");
}

#[test]
fn an_edit_that_only_an_earlier_release_has_accepted_is_checked() {
    let server = start_server();
    let site = Site::new(server.kubeconfig(), "n".into());
    let mut node = site.start_node(1, &RANGE);
    assert_eq!(verdict(&mut node, &site, "default"), "Accepted");
    let spec = json!({"preset": "canal", "pools": [{"cidr": "192.168.0.0/16"}]});
    let accepted =
        json!({"type": "Accepted", "status": "True", "reason": "Accepted", "observedGeneration": 2});
    server.put(&format!("{NETWORKS}/default"), json!({"spec": spec, "status": {"conditions": [accepted]}}));
    node.until(|node| (verdict(node, &site, "default") == "Conflict").then_some(()));
    add_pod(&site, &mut node, "web");
}

#[test]
fn an_unreadable_bgp_object_holds_the_start_back_only_where_bgp_is_used() {
    let server = start_server();
    let site = Site::new(server.kubeconfig(), "n".into());
    server.define(STORED, "bgppeers");
    server
        .put(&format!("{STORED}/bgppeers/tor"), json!({"spec": {"peerIP": "192.0.2.1", "fromTheFuture": 1}}));
    let mut node = site.start_node(1, &RANGE);
    add_pod(&site, &mut node, "web");
    let status = node.status();
    assert!(status.healthy && has(&status, "UnusedObjectNotUnderstood"), "{status:?}");
    edit(&server, &site, "default", json!({"preset": "calico"}));
    let mut started = site.start_node(2, &["10.244.2.0/24"]);
    started.until_status(|status| has(status, "ObjectNotUnderstood") && has(status, "NotSynced"));
}

#[test]
fn a_pod_cidr_family_without_a_pool_is_reported() {
    let server = start_server();
    let site = Site::new(server.kubeconfig(), "n".into());
    let mut node = site.start_node(1, &["10.244.1.0/24", "fd00:10:244:1::/64"]);
    node.until_status(|status| has(status, "FamilyWithoutPool"));
}

#[test]
fn remote_pods_are_watched_only_while_something_needs_them() {
    let server = start_server();
    let site = Site::new(server.kubeconfig(), "n".into());
    edit(&server, &site, "default", json!({"preset": "flannel", "flowLog": false}));
    let mut first = site.start_node(1, &RANGE);
    add_pod(&site, &mut first, "web");
    assert_eq!(verdict(&mut first, &site, "default"), "Accepted");
    first.until(|first| site.published(first).filter(|pods| pods.len() == 1));
    let [mut asked, mut idle] =
        [2, 3].map(|number| site.start_node(number, &[&format!("10.244.{number}.0/24")]));
    for node in [&mut asked, &mut idle] {
        node.until_status(|status| status.healthy);
        assert_eq!(node.status().remote_endpoints, 0);
    }
    let Answer::Ok(pods) = asked.ask(Request::AllEndpoints) else { panic!("expected a list of pods") };
    assert!(pods.to_string().contains("default/n-web"), "{pods}");
    assert_eq!(idle.status().remote_endpoints, 0);
    // The pods are known before policies apply to their traffic.
    edit(&server, &site, "default", json!({"preset": "flannel", "flowLog": false, "policy": true}));
    idle.until(|node| node.has_policy_table().then_some(()));
    assert_eq!(idle.status().remote_endpoints, 1);
}

#[test]
fn a_policy_that_cannot_be_read_makes_the_node_unhealthy() {
    let server = start_server();
    let site = Site::new(server.kubeconfig(), "n".into());
    server.define(STORED, "globalnetworkpolicies");
    let mut node = site.start_node(1, &RANGE);
    let put = |selector: &str| {
        let spec = json!({"selector": selector, "ingress": [{"action": "Deny"}]});
        server.put(&format!("{STORED}/globalnetworkpolicies/deny"), json!({"spec": spec}));
    };
    put("(app == 'b'");
    node.until_status(|status| has(status, "PolicyNotUnderstood") && !status.healthy);
    put("app == 'b'");
    node.until_status(|status| !has(status, "PolicyNotUnderstood"));
}

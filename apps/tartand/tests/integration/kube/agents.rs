//! Tests of how agents react to the objects on the API server, and to its outages.

use serde_json::{Value, json};
use tartan_api::explain::{Explain, Explanation, Verdict};
use tartan_api::rpc::{Answer, Request};
use tartan_api::verb::ConditionRow;
use tartan_model::Cidr;
use tartan_objects::object::{Object, ObjectKind, PolicyObjectKind};
use tartan_store_kube::Resource;
use tartand::cluster::ClusterBackend;
use tartand::cluster::{Owner, SavedCopy};

use super::node::TestNode;
use super::site::{Site, claim_block, core, define_kinds, delete_kinds, start_server, tartan};

#[test]
fn a_node_without_a_range_claims_a_block_and_gives_it_back_when_it_leaves() {
    let server = start_server();
    let site = Site::new(server.kubeconfig(), "n".into());
    let other = claim_block(&server, 9, "other");
    let mut node = site.start_node(1, &[]);
    let pod = site.create_pod(&node, "web");
    let address = node.add(&pod).ips[0].address.address();
    let left = node.leave();
    let [block] = left.blocks.as_slice() else { panic!("{left:?}") };
    assert!(block.block.contains(address));
    let deletions = server.take_requests().into_iter().filter(|request| request.starts_with("DELETE "));
    let (leases, others): (Vec<_>, Vec<_>) =
        deletions.partition(|request| request.contains("/leases/degraded-"));
    assert_eq!(others.len(), 3, "the block, the NodeEndpoints and the NodeState");
    assert!(!leases.is_empty());
    assert!(site.get(&tartan("addressblocks"), &other).is_some());
}

/// Kubernetes may assign `podCIDRs` to a Node that already runs pods.
#[test]
fn a_claimed_block_goes_back_once_the_node_has_a_range_and_no_pod_uses_the_block() {
    let server = start_server();
    let site = Site::new(server.kubeconfig(), "n".into());
    claim_block(&server, 9, "other");
    let mut node = site.start_node(1, &[]);
    let old = site.create_pod(&node, "old");
    node.add(&old);
    let is_claimed = || site.get(&tartan("addressblocks"), "default.10-244-0-0-24").is_some();
    assert!(is_claimed());
    let range = "10.244.1.0/24";
    let mut object = site.get(&core("nodes"), node.name()).unwrap();
    object["spec"] = json!({"podCIDR": range, "podCIDRs": [range]});
    server.put(&format!("/api/v1/nodes/{}", node.name()), object);
    let taken =
        node.until(|node| site.get(&tartan("nodestates"), node.name())?.pointer("/spec/podCIDRs").cloned());
    assert_eq!(taken, json!([range]));
    let new = site.create_pod(&node, "new");
    let address = node.add(&new).ips[0].address.address();
    assert!(range.parse::<Cidr>().unwrap().contains(address), "{address}");
    assert!(is_claimed(), "a pod has an address from it");
    node.del(&old);
    node.until(|_| (!is_claimed()).then_some(()));
}

/// A pod loses its interface if Tartan is uninstalled from one node and then installed again.
#[test]
fn a_pod_that_lost_its_interface_is_reported_and_keeps_its_address() {
    let server = start_server();
    let site = Site::new(server.kubeconfig(), "n".into());
    let status = json!({"phase": "Running", "podIPs": [{"ip": "10.244.1.2"}]});
    let old = json!({"spec": {"nodeName": "n-1"}, "status": status});
    server.put("/api/v1/namespaces/default/pods/old", old);
    let mut node = site.start_node(1, &["10.244.1.0/24"]);
    let is_reported =
        |row: &ConditionRow| row.code == "PodWithoutInterface" && row.message.contains("default/old;");
    node.until_status(|status| status.healthy && status.conditions.iter().any(is_reported));
    let new = site.create_pod(&node, "new");
    assert_eq!(node.add(&new).ips[0].address.address().to_string(), "10.244.1.3");
    server.delete("/api/v1/namespaces/default/pods/old");
    node.until_status(|status| !status.conditions.iter().any(is_reported));
}

#[test]
fn pod_cidrs_outside_the_pool_are_reported() {
    let server = start_server();
    let site = Site::new(server.kubeconfig(), "n".into());
    let mut node = site.start_node(1, &["10.7.1.0/24"]);
    let is_reported = |row: &ConditionRow| {
        let has = |range: &str| row.message.contains(range);
        row.code == "PoolOutsidePodCidrs" && has("10.244.0.0/16") && has("10.7.1.0/24")
    };
    node.until_status(|status| status.healthy && status.conditions.iter().any(is_reported));
}

#[test]
fn other_nodes_follow_a_node_to_its_new_address() {
    let server = start_server();
    let site = Site::new(server.kubeconfig(), "n".into());
    let mut moved = site.start_node(1, &["10.244.1.0/24"]);
    let mut other = site.start_node(2, &["10.244.2.0/24"]);
    let sends_to = |node: &TestNode, address: &str| node.rows().iter().any(|row| row.contains(address));
    moved.until_status(|status| status.healthy);
    other.until(|node| sends_to(node, "192.168.0.1").then_some(()));
    moved.move_to("192.168.0.77/24");
    let addresses = |node: &TestNode| {
        let state = site.get(&tartan("nodestates"), node.name())?;
        state.pointer("/spec/node/addresses").cloned()
    };
    moved.until(|node| addresses(node).filter(|found| *found == json!(["192.168.0.77/24"])));
    other.until(|node| sends_to(node, "192.168.0.77").then_some(()));
}

#[test]
fn a_node_without_an_uplink_names_the_setting_of_the_manifest() {
    let server = start_server();
    let site = Site::new(server.kubeconfig(), "n".into());
    let mut node = site.start_node(1, &["10.244.1.0/24"]);
    node.until_status(|status| status.healthy);
    node.remove_uplink();
    let is_reported = |row: &ConditionRow| row.message.ends_with(": tartan manifest --set interface=…");
    node.until_status(|status| status.conditions.iter().any(is_reported));
}

#[test]
fn a_node_without_a_network_names_the_command_that_creates_one() {
    let server = start_server();
    let site = Site::new(server.kubeconfig(), "n".into());
    server.delete("/apis/tartan.dev/v1alpha1/clusternetworks/default");
    let mut node = site.start_node(1, &["10.244.1.0/24"]);
    let is_reported =
        |row: &ConditionRow| row.code == "NoNetwork" && row.message.contains("create-network --again");
    node.until_status(|status| status.conditions.iter().any(is_reported));
}

#[test]
fn an_outage_leaves_the_kernel_unchanged_and_writes_catch_up() {
    let server = start_server();
    let site = Site::new(server.kubeconfig(), "n".into());
    let mut node = site.start_node(1, &["10.244.1.0/24"]);
    let pods = ["a", "b"].map(|name| site.create_pod(&node, name));
    pods.iter().for_each(|pod| drop(node.add(pod)));
    node.until(|node| site.published(node).filter(|pods| pods.len() == 2));
    node.until_status(|status| status.healthy);
    let rows = node.rows();
    server.go_away();
    let is_unavailable = |row: &ConditionRow| row.code == "StoreUnavailable";
    node.until_status(|status| status.conditions.iter().any(is_unavailable));
    assert_eq!(node.rows(), rows);
    node.del(&pods[0]);
    // Compact the history, so that the watches cannot resume and must list again.
    server.compact();
    server.come_back();
    node.until(|node| site.published(node).filter(|left| *left == [format!("default/{}", pods[1])]));
    node.until_status(|status| status.healthy);
}

#[test]
fn an_agent_starts_from_its_copy_and_then_learns_what_it_has_missed() {
    const POLICIES: &str = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
    let server = start_server();
    let site = Site::new(server.kubeconfig(), "n".into());
    let name = site.start_node(1, &["10.244.1.0/24"]).name().to_owned();
    for policy in ["a", "b"] {
        let object = serde_json::json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
            "metadata": {"name": policy, "namespace": "default"}, "spec": {"podSelector": {}}});
        server.put(&format!("{POLICIES}/{policy}"), object);
    }
    let folder = tempfile::tempdir().unwrap();
    let start = || {
        let (id, labels) = (tartan_model::NodeId::from_bytes([1; 16]), Default::default());
        let owner = Owner {
            id,
            name: name.parse().unwrap(),
            store: "k".into(),
            labels,
            mesh_port: "1".parse().unwrap(),
        };
        let copy = SavedCopy::open(folder.path(), &owner, true);
        (TestNode::start_with(&site, 1, &name, copy.clone()).unwrap(), copy)
    };
    let (mut node, copy) = start();
    let pod = site.create_pod(&node, "web");
    node.add(&pod);
    node.until_status(|status| status.healthy && status.policies == 2);
    // The agent uses its block as soon as it has claimed it, but the copy gets the claim from the watch of NodeStates.
    let file = tartan_store::CopyFile::open(&folder.path().join("store.db")).unwrap();
    let has_claim = |entry: &tartan_store::Entry| {
        let object = String::from_utf8_lossy(&entry.value);
        object.contains("\"NodeState\"") && object.contains("10.244.1.0/24")
    };
    node.until(|_| file.list("watch/").unwrap().into_iter().find(has_claim));
    copy.close();
    drop(node);

    server.go_away();
    server.delete(&format!("{POLICIES}/b"));
    let (mut node, _copy) = start();
    let is_from_copy = |row: &ConditionRow| row.code == "RunsFromCopy";
    node.until_status(|status| status.policies == 2 && status.conditions.iter().any(is_from_copy));
    node.until_status(|status| status.conditions.iter().any(|row| row.code == "StoreUnavailable"));
    node.add(&pod);
    server.come_back();
    node.until_status(|status| status.healthy && status.policies == 1);
}

#[test]
fn agents_recreate_objects_that_were_deleted_with_their_crds() {
    let server = start_server();
    let site = Site::new(server.kubeconfig(), "n".into());
    claim_block(&server, 9, "other");
    let mut node = site.start_node(1, &[]);
    let pod = site.create_pod(&node, "web");
    node.add(&pod);
    let shared = |node: &TestNode| {
        site.get(&tartan("nodestates"), node.name())?;
        let network = site.get(&tartan("clusternetworks"), "default")?;
        let block = site.get(&tartan("addressblocks"), "default.10-244-0-0-24")?;
        let pods = site.published(node).filter(|pods| !pods.is_empty())?;
        Some((network["spec"].clone(), block["spec"].clone(), pods))
    };
    let before = node.until(|node| shared(node));
    node.until_status(|status| status.healthy);
    let rows = node.rows();
    delete_kinds(&server);
    assert_eq!(shared(&node), None);
    define_kinds(&server);
    assert_eq!(node.until(|node| shared(node)), before);
    node.until_status(|status| status.healthy);
    assert_eq!(node.rows(), rows);
}

#[test]
fn an_invalid_policy_isolates_its_pods_and_causes_an_event() {
    let server = start_server();
    let site = Site::new(server.kubeconfig(), "n".into());
    let path = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies/web";
    server.put(path, json!({"spec": {"podSelector": {}, "fromTheFuture": 1}}));
    let policies = Resource::builtin("/apis/networking.k8s.io/v1", "networkpolicies");
    let metadata = site.get(&policies, "default/web").unwrap()["metadata"].clone();
    let mut node = site.start_node(1, &["10.244.1.0/24"]);
    node.until_status(|status| {
        status.policies == 1 && status.conditions.iter().any(|it| it.code == "PolicyNotUnderstood")
    });
    let event = format!("default/tartan-{}-{}", metadata["uid"].as_str().unwrap(), metadata["generation"]);
    let event = node.until(|_| site.get(&core("events"), &event));
    assert!(event["message"].as_str().unwrap().contains("fromTheFuture"), "{event}");
}

#[test]
fn flannel_nodes_and_agents_find_each_other_during_a_migration() {
    let server = start_server();
    let site = Site::new(server.kubeconfig(), "n".into());
    let mut node = site.start_node(1, &["10.244.1.0/24"]);
    node.until_status(|status| status.healthy);
    let annotations = json!({
        "flannel.alpha.coreos.com/backend-type": "vxlan",
        "flannel.alpha.coreos.com/backend-data": json!({"VNI": 1, "VtepMAC": "0a:0b:0c:0d:0e:0f"}).to_string(),
        "flannel.alpha.coreos.com/public-ip": "192.168.0.9",
    });
    let metadata = json!({"labels": {"tartan.dev/agent": "disabled"}, "annotations": annotations});
    let old = json!({"metadata": metadata, "spec": {"podCIDRs": ["10.244.9.0/24"]}});
    server.put("/api/v1/nodes/old", old);
    let has_route = |node: &TestNode| node.rows().iter().any(|row| row.contains("10.244.9.0/24"));
    node.until(|node| has_route(node).then_some(()));
    let public = "/metadata/annotations/flannel.alpha.coreos.com~1public-ip";
    let own = node.until(|node| site.get(&core("nodes"), node.name())?.pointer(public).cloned());
    assert_eq!(own, "192.168.0.1");
    server.delete("/api/v1/nodes/old");
    node.until(|node| (!has_route(node)).then_some(()));
}

/// Watching Services is expensive: a cluster can have thousands, and their endpoints change constantly.
#[test]
fn services_are_followed_only_where_nodes_announce_them() {
    let server = start_server();
    let calico = "/apis/projectcalico.org/v3";
    for (api, kind) in [("/api/v1", "services"), ("/api/v1", "endpoints"), (calico, "bgpconfigurations")] {
        server.define(api, kind);
    }
    let site = Site::new(server.kubeconfig(), "n".into());
    let mut node = site.start_node(1, &["10.244.1.0/24"]);
    node.until_status(|status| status.healthy);
    // This server has no EndpointSlices, so the agent watches Endpoints.
    let is_asked = || server.take_requests().contains(&"WATCH /api/v1/endpoints".to_owned());
    assert!(!is_asked());
    let ranges = json!({"serviceClusterIPs": [{"cidr": "10.96.0.0/12"}]});
    server.put(&format!("{calico}/bgpconfigurations/default"), json!({"spec": ranges}));
    node.until(|_| is_asked().then_some(()));
}

#[test]
fn a_policy_in_both_groups_counts_once_and_service_rules_start_a_watch() {
    let server = start_server();
    let groups = ["/apis/projectcalico.org/v3", "/apis/crd.projectcalico.org/v1"];
    let [new, old] = groups.map(|api| format!("{api}/namespaces/default/networkpolicies"));
    let calico = groups.map(|api| (api, "networkpolicies"));
    for (api, kind) in [("/api/v1", "services"), ("/api/v1", "endpoints")].into_iter().chain(calico) {
        server.define(api, kind);
    }
    let spec = json!({"tier": "default", "selector": "app == 'web'"});
    server.put(&format!("{old}/default.web"), json!({"spec": spec}));
    server.put(&format!("{new}/web"), json!({"spec": spec}));
    let site = Site::new(server.kubeconfig(), "n".into());
    let mut node = site.start_node(1, &["10.244.1.0/24"]);
    node.until_status(|status| status.healthy);
    let kind = ObjectKind::Policy(PolicyObjectKind::CalicoNetworkPolicy);
    let policies = node.cluster.get(kind, None).unwrap_or_else(|failure| panic!("{failure}"));
    assert_eq!(policies.iter().map(Object::name).collect::<Vec<_>>(), ["default/web"]);
    // This server has no EndpointSlices, so the agent watches Endpoints.
    let is_asked = || server.take_requests().contains(&"WATCH /api/v1/endpoints".to_owned());
    assert!(!is_asked());
    let rule = json!({"action": "Allow", "destination": {"services": {"name": "web"}}});
    server.put(&format!("{new}/web"), json!({"spec": {"egress": [rule]}}));
    node.until(|_| is_asked().then_some(()));
}

#[test]
fn explain_evaluates_a_service_as_its_backend_pods() {
    let server = start_server();
    for kind in ["services", "endpoints"] {
        server.define("/api/v1", kind);
    }
    let policy = json!({"podSelector": {}, "ingress": [{"ports": [{"port": 5432}]}]});
    server.put("/apis/networking.k8s.io/v1/namespaces/default/networkpolicies/db", json!({"spec": policy}));
    let site = Site::new(server.kubeconfig(), "n".into());
    let mut node = site.start_node(1, &["10.244.1.0/24"]);
    let [web, db] = ["web", "db"].map(|name| site.create_pod(&node, name));
    node.add(&web);
    let address = node.add(&db).ips[0].address.address();
    let serve = |port: u16| {
        let spec = json!({"clusterIP": "10.96.0.7", "ports": [{"port": 80, "targetPort": port}]});
        server.put("/api/v1/namespaces/default/services/db", json!({"spec": spec}));
        let subsets = json!([{"addresses": [{"ip": address}], "ports": [{"port": port}]}]);
        server.put("/api/v1/namespaces/default/endpoints/db", json!({"subsets": subsets}));
    };
    let mut explain = |destination: &str, port: u16| {
        let asked = Explain {
            source: web.parse().unwrap(),
            destination: destination.parse().unwrap(),
            port,
            protocol: "tcp".parse().unwrap(),
            family: None,
            source_port: None,
            icmp: None,
            http: None,
        };
        match node.ask(Request::Explain(asked)) {
            Answer::Ok(explanation) => Ok(serde_json::from_value::<Explanation>(explanation).unwrap()),
            Answer::Error(failure) => Err(failure.message),
        }
    };
    serve(5432);
    let explanation = explain("10.96.0.7", 80).unwrap();
    assert_eq!((explanation.verdict, explanation.to), (Verdict::Allow, address));
    assert!(
        explanation.reason.starts_with("Service default/db forwards to port 5432 of 1 pod: "),
        "{}",
        explanation.reason
    );
    assert_eq!(explain(&address.to_string(), 80).unwrap().verdict, Verdict::Deny, "past the Service");
    serve(80);
    assert_eq!(explain("10.96.0.7", 80).unwrap().verdict, Verdict::Deny);
    assert!(explain("10.96.0.7", 81).unwrap_err().ends_with("has no tcp port 81; it has tcp port 80"));
    let other = json!({"externalIPs": ["10.96.0.7"], "ports": [{"port": 443}]});
    server.put("/api/v1/namespaces/default/services/a", json!({"spec": other}));
    assert_eq!(explain("10.96.0.7", 80).unwrap().verdict, Verdict::Deny, "they share an address");
    server.put("/api/v1/namespaces/default/endpoints/db", json!({"subsets": []}));
    assert!(explain("10.96.0.7", 80).unwrap_err().contains("Service default/db has no ready pod"));
    let explanation = explain("198.51.100.7", 80).unwrap();
    assert!(
        explanation.verdict == Verdict::Allow && explanation.hint.is_none(),
        "this one is no Service's: {explanation:?}"
    );
    server.go_away();
    let explanation = explain("198.51.100.7", 80).unwrap();
    assert!(explanation.hint.is_some_and(|hint| hint.contains("198.51.100.7 is a Service address")));
}

/// The API servers run on nodes, and the nodes' host policies must not cut agents off from them.
#[test]
fn traffic_to_api_servers_stays_allowed_while_they_are_down() {
    let server = start_server();
    let calico = "/apis/projectcalico.org/v3";
    for (api, kind) in [("/api/v1", "endpoints"), (calico, "felixconfigurations"), (calico, "hostendpoints")]
    {
        server.define(api, kind);
    }
    let set_api_servers = |addresses: &[&str]| {
        let addresses: Vec<Value> = addresses.iter().map(|address| json!({"ip": address})).collect();
        let subsets = json!([{"addresses": addresses, "ports": [{"name": "https", "port": 6443}]}]);
        server.put("/api/v1/namespaces/default/endpoints/kubernetes", json!({"subsets": subsets}));
    };
    set_api_servers(&["192.168.0.1", "192.168.0.9"]);
    let closed = json!({"failsafeInboundHostPorts": [], "failsafeOutboundHostPorts": []});
    server.put(&format!("{calico}/felixconfigurations/default"), json!({"spec": closed}));
    let every = json!({"node": "n-1", "interfaceName": "*"});
    server.put(&format!("{calico}/hostendpoints/every"), json!({"spec": every}));
    let site = Site::new(server.kubeconfig(), "n".into());
    let mut node = site.start_node(1, &["10.244.1.0/24"]);
    let are_open = |node: &TestNode, ways: &[&str]| {
        let rows = node.rows();
        ways.iter().all(|way| rows.contains(&format!("policy open {way} protocol 6 port 6443")))
    };
    // The first API server runs on this node, so its port is open for inbound traffic.
    let first = ["from 0.0.0.0/0", "to 192.168.0.9/32"];
    node.until(|node| are_open(node, &first).then_some(()));
    set_api_servers(&["192.168.0.8"]);
    node.until(|node| are_open(node, &["to 192.168.0.8/32"]).then_some(()));
    assert!(are_open(&node, &first), "{:#?}", node.rows());
}

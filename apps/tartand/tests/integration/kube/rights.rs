//! Tests that agents use every RBAC permission in the manifest, and need no others.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tartan_api::verb::ConditionRow;
use tartan_model::NodeCondition;
use tartan_objects::object::from_yaml;
use tartand::cluster::{ClusterBackend, ClusterCommand, Degradations, NodeHealth};

use super::node::TestNode;
use super::site::{Site, claim_block, start_server};
use tartan_testkit::api_server::{Key, Server};

const MANIFEST: &str = include_str!("../../../../../deploy/tartan.yaml");
/// Resources of Kubernetes before 1.21 and of earlier Calico releases. [`NEWER`] lists their replacements.
const OLDER: [&str; 2] = ["endpoints", "ipamconfigs"];
const NEWER: [&str; 2] = ["endpointslices", "ipamconfigurations"];
/// The kinds of policies that belong to tiers. To read them, Calico's API server also requires permission on
/// `tier.KIND` (https://github.com/projectcalico/calico, `apiserver/pkg/registry/projectcalico/authorizer`).
const IN_TIERS: [&str; 4] =
    ["networkpolicies", "globalnetworkpolicies", "stagednetworkpolicies", "stagedglobalnetworkpolicies"];
/// Maximum time for agents to use a permission. A node's health is written only after it has been stable for 15 s.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The permission that a request needs: API group, resource and verb.
type Need = [String; 3];

/// A granted permission: one verb on one resource, in any of several API groups.
#[derive(Debug)]
struct Right {
    groups: Vec<String>,
    resource: String,
    verb: String,
}

impl Right {
    fn covers(&self, [group, resource, verb]: &Need) -> bool {
        self.groups.contains(group) && self.resource == *resource && self.verb == *verb
    }
}

/// Returns the permissions that the manifest grants.
fn granted() -> Vec<Right> {
    let is_role =
        |object: &&str| object.contains("\nkind: ClusterRole\n") || object.contains("\nkind: Role\n");
    let is_agents = |object: &&str| !object.contains("\n  name: tartan-installer\n");
    let roles = MANIFEST
        .split("\n---\n")
        .filter(is_role)
        .filter(is_agents)
        .map(|role| from_yaml::<Value>(role).unwrap());
    let mut rights = Vec::new();
    for rule in roles.flat_map(|role| role["rules"].as_array().unwrap().clone()) {
        let texts = |key: &str| serde_json::from_value::<Vec<String>>(rule[key].clone()).unwrap();
        for resource in texts("resources") {
            for verb in texts("verbs") {
                rights.push(Right { groups: texts("apiGroups"), resource: resource.clone(), verb });
            }
        }
    }
    rights
}

/// Returns the permissions that a request needs. API discovery needs none.
fn needs(request: &str) -> Vec<Need> {
    let (method, path) = request.split_once(' ').unwrap();
    let Some((Key { api, plural, name, .. }, part)) = Key::parse(path) else { return Vec::new() };
    let verbs: &[&str] = match method {
        "GET" if name.is_empty() => &["list"],
        "GET" => &["get"],
        "WATCH" => &["watch"],
        "POST" => &["create"],
        // Server-side apply creates the object if it does not exist.
        "PATCH" if part.is_empty() => &["patch", "create"],
        "PATCH" => &["patch"],
        "DELETE" => &["delete"],
        other => panic!("{other}"),
    };
    let group = api.strip_prefix("/apis/").and_then(|api| api.split('/').next()).unwrap_or_default();
    let mut resources = vec![if part.is_empty() { plural.clone() } else { format!("{plural}/{part}") }];
    if group == "projectcalico.org" && IN_TIERS.contains(&plural.as_str()) {
        resources.push(format!("tier.{plural}"));
    }
    let mut needs = Vec::new();
    for resource in resources {
        needs.extend(verbs.iter().map(|verb| [group.to_owned(), resource.clone(), (*verb).to_owned()]));
    }
    needs
}

/// Returns the API path, with its version, for a resource in a group.
fn api(group: &str, plural: &str) -> String {
    let version = match group {
        "" => return "/api/v1".into(),
        "policy.networking.k8s.io" if plural.contains("admin") => "v1alpha1",
        "policy.networking.k8s.io" => "v1alpha2",
        "projectcalico.org" => "v3",
        "gateway.networking.x-k8s.io" | "tartan.dev" => "v1alpha1",
        _ => "v1",
    };
    format!("/apis/{group}/{version}")
}

/// Returns the `spec` of a sample object. An empty one is enough for most kinds.
fn spec(plural: &str) -> Value {
    match plural {
        // Announcing Service ranges makes agents watch Services.
        "bgpconfigurations" => json!({"serviceClusterIPs": [{"cidr": "10.96.0.0/12"}]}),
        "bgppeers" => json!({"peerSelector": "all()"}),
        "hostendpoints" => json!({"node": "other", "interfaceName": "eth0"}),
        "ippools" => json!({"cidr": "10.99.0.0/16"}),
        // An invalid policy makes agents create an Event.
        "networkpolicies" => json!({"fromTheFuture": 1}),
        _ => json!({}),
    }
}

/// Defines every kind that agents may access except those in `missing`, and creates one object of each.
fn fill(server: &Server, granted: &[Right], missing: &[&str]) {
    let is_kind =
        |right: &&Right| !right.resource.contains(['.', '/']) && !missing.contains(&right.resource.as_str());
    for Right { groups, resource, .. } in granted.iter().filter(is_kind) {
        for api in groups.iter().map(|group| api(group, resource)) {
            server.define(&api, resource);
            server.put(&format!("{api}/{resource}/default"), json!({"spec": spec(resource)}));
        }
    }
}

/// Removes from `unused` the permissions used since the last call, and asserts that every request was permitted.
fn strike_out(unused: &mut Vec<&Right>, granted: &[Right], server: &Server) {
    for need in server.take_requests().iter().flat_map(|request| needs(request)) {
        assert!(granted.iter().any(|right| right.covers(&need)), "there is no right to {need:?}");
        unused.retain(|right| !right.covers(&need));
    }
}

#[test]
fn agents_use_every_right_of_the_manifest_and_need_no_other() {
    let granted = granted();
    // Exclude the permissions that only `tartan create-network` uses, before the agent starts.
    let is_agents = |right: &&Right| {
        right.resource != "clusternetworks" || !["create", "patch"].contains(&right.verb.as_str())
    };
    let mut unused: Vec<&Right> = granted.iter().filter(is_agents).collect();
    // The LoadBalancer test on a real cluster covers these.
    unused.retain(|right| {
        right.resource != "services/status" && (&*right.resource, &*right.verb) != ("leases", "update")
    });
    // Agents of release 0.3.0 read these during an upgrade.
    unused.retain(|right| right.resource != "blockaffinities");
    for missing in [OLDER, NEWER] {
        let server = start_server();
        server.reject_streaming_lists();
        fill(&server, &granted, &missing);
        server.put("/api/v1/nodes/n-1", json!({}));
        server.put("/api/v1/nodes/old", json!({"metadata": {"labels": {"tartan.dev/agent": "disabled"}}}));
        let containers = json!([{"name": "web", "image": "web"}]);
        // A waypoint makes agents watch Istio's routes.
        let metadata = json!({"labels": {"gateway.istio.io/managed": "istio.io-mesh-controller"}});
        let pod = json!({"metadata": metadata, "spec": {"nodeName": "n-1", "containers": containers}});
        server.put("/api/v1/namespaces/default/pods/web", pod);
        server.put("/api/v1/namespaces/tartan-system/configmaps/tartan-change-feed", json!({}));
        claim_block(&server, 9, "other");
        let site = Site::new(server.kubeconfig(), "n".into());
        // Discard the requests so far, which came from the test and not from the agent.
        server.take_requests();
        let mut node = TestNode::start(&site, 1, "n-1").unwrap();
        node.add("web");
        // A block with this node's name but another ID, as after a reinstallation, makes the agent adopt it.
        claim_block(&server, 8, "n-1");
        node.cluster.publish_health(NodeHealth { admits_pods: true, reasons: Vec::new() });
        assert!(node.cluster.members().is_some());
        // The agent replaces these conditions when it first assesses its health, so send them until they are stored.
        let (id, conditions) = (node.status().id, vec![NodeCondition::default()]);
        let stored = Some(Degradations::from([(id, Some(conditions.clone()))]));
        node.until(|node| {
            node.cluster.send(ClusterCommand::PublishDegradations(conditions.clone()));
            [None, Some(&[id][..])].iter().all(|of| node.cluster.degradations(*of) == stored).then_some(())
        });

        // Waits until all permissions with these verbs are used, or times out. The final assertion lists unused ones.
        let mut use_all = |node: &mut TestNode, verbs: &[&str]| {
            let begin = Instant::now();
            let is_due = |right: &&Right| {
                let is_later = right.resource == "apiservices" && right.verb == "get";
                verbs.contains(&right.verb.as_str())
                    && !missing.contains(&right.resource.as_str())
                    && !is_later
            };
            node.until(|_| {
                strike_out(&mut unused, &granted, &server);
                (!unused.iter().any(is_due) || begin.elapsed() > TIMEOUT).then_some(())
            });
        };
        use_all(&mut node, &["create", "list", "patch", "watch"]);
        // If a new list lacks a known object, the agent verifies the deletion with a GET.
        server.list_nothing();
        server.put("/api/v1/configmaps/new", json!({}));
        server.compact();
        use_all(&mut node, &["get"]);
        let is_in_doubt = |row: &ConditionRow| row.code == "StoreUnavailable";
        node.until_status(|status| status.conditions.iter().any(is_in_doubt));
        server.clear_list_faults();
        node.until_status(|status| !status.conditions.iter().any(is_in_doubt));
        server.set_calico_server(false);
        node.until(|_| {
            strike_out(&mut unused, &granted, &server);
            unused.iter().all(|right| right.resource != "apiservices").then_some(())
        });
        node.leave();
        strike_out(&mut unused, &granted, &server);
    }
    assert!(unused.is_empty(), "granted, and never used: {unused:#?}");
}

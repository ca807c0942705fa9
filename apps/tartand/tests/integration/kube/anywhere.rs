//! Tests of the state that nodes share in Kubernetes, and of the conditions that users see. Also run on real clusters.

use serde_json::{Value, json};
use tartan_model::Cidr;
use tartand::cluster::{ClusterBackend, IdentityTaken, NodeHealth};

use super::node::TestNode;
use super::site::{core, on_each_cluster, tartan};

fn condition(object: &Value, kind: &str) -> Option<Value> {
    let conditions = object.pointer("/status/conditions")?.as_array()?;
    conditions.iter().find(|condition| condition["type"] == kind).cloned()
}

#[test]
fn other_nodes_know_a_pod_until_its_node_leaves() {
    on_each_cluster("pods", |site| {
        let mut first = site.start_node(201, &["10.244.201.0/24"]);
        let mut second = site.start_node(202, &["10.244.202.0/24"]);
        let pod = site.create_pod(&first, "web");
        first.until_status(|status| status.healthy);
        second.until_status(|status| status.healthy && status.remote_endpoints == 0);
        let address = first.add(&pod).ips[0].address.address();
        let range: Cidr = "10.244.201.0/24".parse().unwrap();
        assert!(range.contains(address), "{address} is of the range that the Node has");
        first.until(|first| site.published(first).filter(|pods| *pods == [format!("default/{pod}")]));
        second.until_status(|status| status.remote_endpoints == 1);
        let left = first.leave();
        assert!(left.blocks.is_empty(), "the range stays the Node's");
        for kind in ["nodestates", "nodeendpoints"] {
            assert_eq!(site.get(&tartan(kind), first.name()), None);
        }
        second.until_status(|status| status.remote_endpoints == 0);
    });
}

#[test]
fn a_node_publishes_its_as_number_until_the_annotation_is_removed() {
    on_each_cluster("annotations", |site| {
        let mut node = site.start_node(209, &["10.244.209.0/24"]);
        let name = node.name().to_owned();
        let part = |path: &str| site.get(&tartan("nodestates"), &name)?.pointer(path).cloned();
        site.annotate(&node, &json!({"projectcalico.org/ASNumber": "64513"}));
        node.until(|_| {
            part("/spec/podCIDRs").and(part("/spec/bgp/asNumber")).filter(|number| *number == 64513)
        });
        // Cause a write of the status between the two writes of the `spec`.
        node.cluster.publish_health(NodeHealth { admits_pods: true, reasons: Vec::new() });
        node.until(|_| part("/status/conditions/0"));
        site.annotate(&node, &json!({"projectcalico.org/ASNumber": null}));
        node.until(|_| part("/spec/bgp/asNumber").is_none().then_some(()));
        // Remove the node, or it could be chosen to write the conditions that other tests wait for.
        node.leave();
    });
}

#[test]
fn conditions_show_that_the_network_is_accepted_and_available() {
    on_each_cluster("conditions", |site| {
        let mut node = site.start_node(203, &["10.244.203.0/24"]);
        node.until_status(|status| status.healthy);
        node.cluster.publish_health(NodeHealth { admits_pods: true, reasons: Vec::new() });
        let kind = "NetworkUnavailable";
        let unavailable = node.until(|node| condition(&site.get(&core("nodes"), node.name())?, kind));
        assert_eq!(unavailable["status"], "False");
        let network = || site.get(&tartan("clusternetworks"), "default");
        let accepted = node.until(|_| condition(&network()?, "Accepted"));
        assert_eq!(accepted["status"], "True");
    });
}

#[test]
fn a_cloned_node_fails_to_start_with_identity_taken() {
    on_each_cluster("copies", |site| {
        let mut node = site.start_node(204, &["10.244.204.0/24"]);
        node.until(|node| site.get(&tartan("nodestates"), node.name()));
        let name = format!("{}-copy", node.name());
        let refused = TestNode::start(site, 204, &name).err().unwrap();
        assert!(refused.is::<IdentityTaken>(), "{refused:#}");
    });
}

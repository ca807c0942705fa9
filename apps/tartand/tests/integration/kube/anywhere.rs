//! What nodes share by Kubernetes, and what people see. These tests also run on real clusters.

use serde_json::{Value, json};
use tartan_model::Cidr;
use tartand::cluster::{ClusterBackend, IdentityTaken, NodeHealth};

use super::node::TestNode;
use super::site::{core, everywhere, tartan};

fn condition(object: &Value, kind: &str) -> Option<Value> {
    let conditions = object.pointer("/status/conditions")?.as_array()?;
    conditions.iter().find(|condition| condition["type"] == kind).cloned()
}

#[test]
fn other_nodes_know_a_pod_until_its_node_leaves() {
    everywhere("pods", |site| {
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
fn a_node_publishes_its_part_in_bgp_until_its_annotation_is_taken_away() {
    everywhere("annotations", |site| {
        let mut node = site.start_node(209, &["10.244.209.0/24"]);
        let name = node.name().to_owned();
        let part = |path: &str| site.get(&tartan("nodestates"), &name)?.pointer(path).cloned();
        site.annotate(&node, &json!({"projectcalico.org/ASNumber": "64513"}));
        node.until(|_| {
            part("/spec/podCIDRs").and(part("/spec/bgp/asNumber")).filter(|number| *number == 64513)
        });
        // A write of the status comes between those of the specification.
        node.cluster.show_health(NodeHealth { admits_pods: true, reasons: Vec::new() });
        node.until(|_| part("/status/conditions/0"));
        site.annotate(&node, &json!({"projectcalico.org/ASNumber": null}));
        node.until(|_| part("/spec/bgp/asNumber").is_none().then_some(()));
        // Only a few of a cluster's nodes write conditions, and other tests wait for theirs.
        node.leave();
    });
}

#[test]
fn people_see_that_a_network_is_accepted_and_that_a_node_has_it() {
    everywhere("conditions", |site| {
        let mut node = site.start_node(203, &["10.244.203.0/24"]);
        node.until_status(|status| status.healthy);
        node.cluster.show_health(NodeHealth { admits_pods: true, reasons: Vec::new() });
        let kind = "NetworkUnavailable";
        let unavailable = node.until(|node| condition(&site.get(&core("nodes"), node.name())?, kind));
        assert_eq!(unavailable["status"], "False");
        let network = || site.get(&tartan("clusternetworks"), "default");
        let accepted = node.until(|_| condition(&network()?, "Accepted"));
        assert_eq!(accepted["status"], "True");
    });
}

#[test]
fn a_copy_of_a_node_is_told_to_become_another_one() {
    everywhere("copies", |site| {
        let mut node = site.start_node(204, &["10.244.204.0/24"]);
        node.until(|node| site.get(&tartan("nodestates"), node.name()));
        let name = format!("{}-copy", node.name());
        let refused = TestNode::start(site, 204, &name).err().unwrap();
        assert!(refused.is::<IdentityTaken>(), "{refused:#}");
    });
}

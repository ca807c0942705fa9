//! Tests of migrating a cluster from flannel to Tartan node by node, following `docs/guides/moving-from-flannel.md`.

mod node;

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::json;
use tartan_kubernetes::{Agents, run};
use tartan_netlab::agent;
use tartan_scenarios::{Probe, wait_until};

use crate::stage::{SYNC_TIMEOUT, answers, netns, on_newest};
use node::FlannelNode;

/// A pod's network namespace and its address.
type Pod = (PathBuf, IpAddr);

#[test]
fn flannel_and_tartan_pods_reach_each_other_during_migration() {
    on_newest("flannel", &[&["10.244.1.0/24"]], &["vxlan.vni=1", "vxlan.port=8472"], |agents| {
        let mut moved = vec![add_pod(agents, "n1")];
        let mut left = Vec::from([2, 3].map(|number| FlannelNode::start(agents, number)));
        wait_until_all_connected(&moved, &left);
        while let Some(node) = left.pop() {
            // Pods on the other nodes must not lose packets while this node migrates.
            let others = left.iter().map(FlannelNode::pod).chain(moved[1..].iter().cloned());
            let probe = |(_, address): Pod| Probe::start(&moved[0].0, address, Duration::from_millis(10));
            let probes: Vec<Probe> = others.map(probe).collect();
            assert_eq!(probes.len(), 1);
            migrate_node(agents, &node);
            moved.push(add_pod(agents, &node.name()));
            wait_until_all_connected(&moved, &left);
            for outcome in probes.into_iter().map(Probe::finish) {
                assert!(outcome.lost.is_empty(), "while {} moved: {outcome:?}", node.name());
            }
        }
        agents.wait().unwrap();
    });
}

#[test]
fn policies_match_the_pods_of_nodes_that_have_not_moved() {
    on_newest("canal", &[&["10.244.1.0/24"]], &["vxlan.vni=1", "vxlan.port=8472"], |agents| {
        let server = agents.add_pod("n1", "server", &[("app", "server")]).unwrap().addresses[0];
        let left = [2, 3].map(|number| FlannelNode::start(agents, number));
        wait_until_all_connected(&[(netns(agents, "server"), server)], &left);
        let kubectl = |words: &[&str]| run(&mut agents.control().kubectl(words)).unwrap();
        let spec = json!({"nodeName": "n2", "containers": [{"name": "c", "image": "none"}]});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "old-2", "labels": {"app": "friend"}}, "spec": spec});
        let rule = json!({"from": [{"podSelector": {"matchLabels": {"app": "friend"}}}]});
        let spec = json!({"podSelector": {"matchLabels": {"app": "server"}}, "ingress": [rule]});
        agents.write(&[pod, json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "friends"}, "spec": spec})]).unwrap();
        let status =
            json!({"status": {"podIP": left[0].pod().1, "podIPs": [{"ip": left[0].pod().1}]}}).to_string();
        kubectl(&["patch", "pod", "old-2", "--subresource=status", "--type=merge", "--patch", &status]);
        let verdicts = || [&left[0], &left[1]].map(|node| answers(&node.pod().0, server));
        wait_until("only the friend is allowed", SYNC_TIMEOUT, || verdicts() == [true, false]);
        assert_eq!(crate::changes::edit(agents, &json!({"vxlan": {"port": 4789}}))["reason"], "Held");
        kubectl(&["label", "pod", "old-2", "app-"]);
        wait_until("it is denied without its label", SYNC_TIMEOUT, || verdicts() == [false, false]);

        crate::calico::create_defaults(agents, "Never");
        agents
            .write(&[crate::calico_kinds::object("IPPool", "mine", &json!({"cidr": "10.9.0.0/16"}))])
            .unwrap();
        let lab = tartan_scenarios::Lab::borrowed(&agents.name().to_string());
        let (_, message) = crate::stage::wait_for_condition(&lab, "n1", "BgpObjectsWithoutEffect");
        assert!(message.contains(": IPPool mine;"), "Canal's own objects do not count: {message}");
    });
}

fn add_pod(agents: &Agents, node: &str) -> Pod {
    let name = format!("on-{node}");
    let address = agents.add_pod(node, &name, &[]).unwrap().addresses[0];
    (netns(agents, &name), address)
}

/// Migrates one node from flannel to Tartan with the steps of the guide.
fn migrate_node(agents: &Agents, node: &FlannelNode<'_>) {
    let name = node.name().parse().unwrap();
    let label = |change| {
        run(&mut agents.control().kubectl(&["label", "node", &node.name(), "--overwrite", change])).unwrap()
    };
    let probe = Probe::start(&netns(agents, "on-n1"), node.pod().1, Duration::from_millis(10));
    for phase in ["tartan.dev/agent=stopped", "tartan.dev/agent=moving"] {
        label(phase);
        std::thread::sleep(Duration::from_millis(500));
    }
    assert!(probe.finish().lost.is_empty(), "the node was dropped while its flannel tunnel still worked");
    // Simulate draining the node by removing its pod.
    node.run("ip link delete pod");
    agents.adopt(&name, node.number.into()).unwrap();
    wait_until("the agent reports the conflicting VXLAN device", SYNC_TIMEOUT, || {
        let status = agent::status(agents.name(), &name);
        status.is_ok_and(|status| status.reasons.iter().any(|reason| reason.contains("another VXLAN device")))
    });
    node.run("ip link delete flannel.1; ip link delete cni0");
    agent::wait_until_healthy(agents.name(), &name, 1, SYNC_TIMEOUT, &|| Ok(())).unwrap();
    label("tartan.dev/agent-");
}

/// Waits until every pod reaches every other pod. Meanwhile it simulates flanneld's route updates on the nodes that still run
/// flannel.
#[track_caller]
fn wait_until_all_connected(moved: &[Pod], left: &[FlannelNode<'_>]) {
    let pods: Vec<Pod> = left.iter().map(FlannelNode::pod).chain(moved.iter().cloned()).collect();
    wait_until(
        &format!("all pods reach each other with {} flannel nodes left", left.len()),
        SYNC_TIMEOUT,
        || {
            left.iter().for_each(FlannelNode::follow_nodes);
            pods.iter().all(|(from, own)| pods.iter().all(|(_, to)| own == to || answers(from, *to)))
        },
    );
}

//! Tests what remains after deleting Tartan's manifest, and after uninstalling Tartan. This runs last, because the other tests
//! need Tartan installed.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

mod common;

use std::fs;

use tartan_kubernetes::{Node, run};
use tartan_scenarios::wait_until;

use common::{Shared, WAIT_TIMEOUT, ask};

/// A shell script that lists everything Tartan may have created on a node: links, nftables tables, routes, routing rules and
/// files.
const REMAINS: &str = "ip -o link | grep -E ': (tartan|tart6|tt[0-9a-f]{12})' ; nft list tables | grep tartan ; \
                       ip -4 route show table all proto 116 ; ip -6 route show table all proto 116 ; ip rule | grep 84[0-9][0-9]: ; \
                       ls -d /opt/cni/bin/* /etc/cni/net.d/* /sys/fs/bpf/tartan 2>/dev/null ; \
                       ls -A /var/lib/tartan /run/tartan 2>/dev/null | grep -v :$ ; true";
/// The flags with which the manifest is generated.
const FLAGS: [&str; 2] = ["--preset", "canal"];

fn remains(node: &Node) -> String {
    let found = run(&mut node.command(&["sh", "-c", REMAINS]).unwrap()).unwrap();
    found.trim().to_owned()
}

/// Deletes the objects in the manifest, and checks that the ClusterNetwork stays. Afterwards no agent is running.
fn delete_manifest(cluster: &Shared) {
    let file = cluster.control().folder().join("tartan.yaml");
    fs::write(&file, cluster.manifest(&FLAGS).unwrap()).unwrap();
    let network = cluster.network();
    for _ in 0..2 {
        let refused =
            cluster.kubectl(&["delete", "--ignore-not-found", "--filename", file.to_str().unwrap()]);
        assert!(refused.is_err_and(|error| error.to_string().contains("tartan-crds")));
        // After an error, kubectl does not wait for the other deletions.
        cluster.ok(&["delete", "namespace", "tartan-system", "--ignore-not-found"]);
    }
    assert_eq!(cluster.network(), network);
}

/// Deletes the ClusterNetwork. Checks that restarting an agent does not recreate it, and that the command shown in the node's
/// status does.
fn create_a_deleted_network_again(cluster: &Shared) {
    let before = cluster.network();
    cluster.ok(&["delete", "clusternetwork", "default"]);
    cluster.replace_agent("n1");
    let (_, message) = cluster.condition("n1", "NoNetwork");
    let (_, command) = message.split_once("kubectl ").unwrap();
    cluster.ok(&command.split(' ').collect::<Vec<_>>());
    // The deleted network may also have had keys from earlier tests, which the manifest lacks.
    let after = cluster.network();
    assert!(after.get("preset").is_some() && after.get("pools").is_some(), "{after}");
    for (key, value) in after.as_object().unwrap() {
        assert_eq!(before.get(key), Some(value), "{key}");
    }
    cluster.wait_until_healthy_cluster();
}

#[test]
fn pods_outlive_the_manifest_and_nodes_are_clean_after_an_uninstall() {
    let Some(cluster) = Shared::find() else { return };
    let nodes = cluster.all_nodes();
    {
        let pods = cluster.namespace("last");
        let [one, two] = <[_; 2]>::try_from(pods.pods(&["one@n1", "two@n2"])).unwrap();
        two.answer().unwrap();
        delete_manifest(&cluster);
        assert!(ask(&one.netns, two.addresses[0], 80).is_some(), "pods stay connected without agents");
        cluster.install(&FLAGS).unwrap_or_else(|error| panic!("{error:#}"));
        wait_until("existing pods are connected", WAIT_TIMEOUT, || {
            ask(&one.netns, two.addresses[0], 80).is_some()
        });
        assert!(nodes.iter().all(|node| !remains(node).is_empty()));
        create_a_deleted_network_again(&cluster);
    }
    // Force the deletion: a kubelet that was killed while pods were terminating may take minutes to release them.
    let others = [
        "--all-namespaces",
        "--field-selector=metadata.namespace!=tartan-system,metadata.namespace!=kube-system",
    ];
    let at_once = ["delete", "pods", "--force", "--grace-period=0", "--wait=false"];
    cluster.ok(&[&at_once[..], &others].concat());
    wait_until("the pods of all tests are gone", WAIT_TIMEOUT, || {
        cluster.ok(&[&["get", "pods"][..], &others].concat()).is_empty()
    });
    cluster.ok(&["tartan", "uninstall", "--yes"]);
    for node in &nodes {
        assert_eq!(remains(node), "", "on {}", node.name());
    }
}

//! Tests of a node's CNI directories with other networks' files, missing plugins, and chained plugins.

use std::fs;

use serde_json::{Value, json};
use tartan_scenarios::wait_until;

use crate::common::{Restore, Shared, WAIT_TIMEOUT};

const CONFLIST: &str = "/etc/cni/net.d/10-tartan.conflist";

#[test]
fn another_networks_conflist_makes_the_node_unhealthy() {
    let Some(cluster) = Shared::find() else { return };
    let [node, _] = cluster.nodes();
    let path = "/etc/cni/net.d/10-containerd-net.conflist";
    let list = json!({"cniVersion": "1.0.0", "name": "other", "plugins": [{"type": "loopback"}]});
    fs::write(node.file(path).unwrap(), list.to_string()).unwrap();
    let restore = Restore(|| fs::remove_file(node.file(path).unwrap()).unwrap());
    let (is_healthy, message) = cluster.condition("n1", "ForeignCniConfig");
    let checked = cluster.kubectl(&["tartan", "check", "--node", "n1"]);
    drop(restore);
    assert!(!is_healthy && message.contains(path) && checked.is_err(), "{message}");
    cluster.wait_until_healthy_cluster();
}

#[test]
fn a_new_agent_restores_loopback_and_keeps_chained_plugins() {
    let Some(cluster) = Shared::find() else { return };
    let [_, node] = cluster.nodes();
    let file = node.file(CONFLIST).unwrap();
    let read = || serde_json::from_slice::<Value>(&fs::read(&file).unwrap()).unwrap();
    let original = read();
    let mut chained = original.clone();
    chained["plugins"].as_array_mut().unwrap().push(json!({"type": "loopback"}));
    let mut outdated = chained.clone();
    outdated["plugins"][0] = json!({"type": "tartan-cni"});
    fs::write(&file, outdated.to_string()).unwrap();
    let _restore = Restore(|| fs::write(&file, original.to_string()).unwrap());
    let replace = Restore(|| cluster.replace_agent("n2"));
    node.shell("rm /opt/cni/bin/loopback").unwrap();
    let (is_healthy, message) = cluster.condition("n2", "CniPluginMissing");
    assert!(!is_healthy && message.contains("/opt/cni/bin/loopback"), "{message}");

    drop(replace);
    cluster.wait_until_healthy_cluster();
    assert_eq!(read(), chained);
    node.shell("rm /etc/cni/net.d/*").unwrap();
    wait_until("the agent restores the file", WAIT_TIMEOUT, || file.exists());
    assert_eq!(read(), chained);
    let pods = cluster.namespace("chained");
    pods.pods(&["one@n2"]);
    assert!(pods.ok(&["exec", "one", "--", "ip", "link", "show", "lo"]).contains(",UP"));
}

//! Tests on nodes that are set up as in Kubernetes distributions other than kubeadm.

use serde_json::json;
use tartan_kubernetes::{Options, ProxyMode};
use tartan_scenarios::wait_until;

use crate::common::{Shared, WAIT_TIMEOUT, ask};

/// The CNI plugin and configuration directories of MicroK8s.
const PLUGINS: &str = "/var/snap/microk8s/current/opt/cni/bin";
const CONFIGS: &str = "/var/snap/microk8s/current/args/cni-network";

fn assert_pods_work(cluster: &Shared) {
    let pods = cluster.namespace("work");
    let [one, two] = <[_; 2]>::try_from(pods.pods(&["one@n1", "two@n2"])).unwrap();
    two.answer().unwrap();
    wait_until("pods reach each other", WAIT_TIMEOUT, || ask(&one.netns, two.addresses[0], 80).is_some());
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn wrong_cni_directories_are_named_and_can_be_set() {
    let Some(cluster) = Shared::bare(Options::default()) else { return };
    for node in cluster.all_nodes() {
        node.configure_runtime(PLUGINS, CONFIGS).unwrap();
        node.restart("containerd").unwrap();
    }
    let manifest = cluster.manifest(&[]).unwrap();
    cluster.load_image(&manifest).unwrap();
    cluster.apply(&manifest).unwrap();
    wait_until("the node is not healthy", WAIT_TIMEOUT, || {
        !cluster.condition("n1", "RuntimeWithoutNetwork").0
    });
    assert!(cluster.condition("n1", "RuntimeWithoutNetwork").1.contains("/etc/cni/net.d and /opt/cni/bin"));
    cluster.installed(&["--set", &format!("cniBinDir={PLUGINS}"), "--set", &format!("cniConfDir={CONFIGS}")]);
    cluster.wait_until_healthy_cluster();
    assert_pods_work(&cluster);
    cluster.ok(&["tartan", "uninstall", "--yes"]);
    assert_eq!(cluster.nodes()[0].shell(&format!("find {PLUGINS} {CONFIGS} -type f")).unwrap(), "");
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn nodes_need_neither_kube_proxy_nor_a_usable_default_route_nor_the_usual_ports() {
    let Some(cluster) = Shared::bare(Options { proxy: ProxyMode::None, ..Options::default() }) else {
        return;
    };
    for node in cluster.all_nodes() {
        // As with Vagrant, the interface of the default route has the same address on every node.
        node.shell(
            "ip link add nat0 up type veth peer nat1; ip link set nat1 up; ip address add 10.0.2.15/24 dev nat0
             ip route replace default via 10.0.2.2",
        )
        .unwrap();
    }
    let [n1, n2] = cluster.nodes();
    let _taken =
        tartan_scenarios::inside(&n1.netns(), || std::net::TcpListener::bind("127.0.0.1:8475").unwrap());
    let host = format!("apiServerHost={}", cluster.control().server().unwrap());
    cluster.installed(&[
        "--set",
        &host,
        "--set",
        "healthPort=9475",
        "--set",
        "tolerations=[{effect: NoSchedule, operator: Exists}]",
    ]);
    cluster.wait_until_healthy_cluster();
    assert_eq!(cluster.json(&["tartan", "status"])["n1"]["uplink"]["interface"], json!("eth0"));
    assert_pods_work(&cluster);

    // Without systemd, mount propagation may be private. The test then applies the fix from the guide.
    n2.shell("mount --make-rprivate /run").unwrap();
    cluster.replace_agent("n2");
    wait_until("the reason is shown", WAIT_TIMEOUT, || {
        cluster.condition("n2", "AgentNotRunning").1.contains("shared or slave")
    });
    n2.shell("mount --make-rshared /").unwrap();
    cluster.wait_until_healthy_cluster();
}

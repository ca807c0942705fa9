//! Tests on new clusters that never ran kube-proxy.

use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tartan_kubernetes::{Families, Options, PLAIN, ProxyMode};
use tartan_scenarios::calls::{Load, call_on, datagram_socket, get};
use tartan_scenarios::figures::promised;
use tartan_scenarios::{inside, wait_until};

use crate::common::everyday::Everyday;
use crate::common::{Shared, WAIT_TIMEOUT};
use crate::switch::{cluster_ips, outside};

fn bare() -> Option<Shared> {
    Shared::bare(Options { family: Families::Dual, proxy: ProxyMode::None })
}

fn apply(cluster: &Shared, kind: &str, name: &str, spec: &Value) {
    let version = if kind == "Deployment" { "apps/v1" } else { "v1" };
    let metadata = json!({"name": name, "namespace": "life"});
    cluster
        .apply(&json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec}).to_string())
        .unwrap();
}

#[test]
fn canal_needs_no_kube_proxy() {
    let Some(cluster) = bare() else { return };
    cluster.installed(&["--preset", "canal", "--set", "network.services=true"]);
    Everyday::deploy(&cluster).check(false);
    crate::common::names::check_rules_by_name(&cluster);
    crate::common::gateway::check_egress_gateway(&cluster);
    let namespace = cluster.namespace("life");
    let pods = namespace.pods(&["client@n1", "old@n2", "new@n2"]);
    pods.iter().for_each(|pod| pod.answer().unwrap());

    let select = |app: &str| {
        let ports = json!([{"port": 80, "protocol": "UDP"}]);
        apply(
            &cluster,
            "Service",
            "udp",
            &json!({"ipFamilyPolicy": "RequireDualStack", "selector": {"app": app}, "ports": ports}),
        );
    };
    select("old");
    let open = |address| inside(&pods[0].netns, || datagram_socket(SocketAddr::new(address, 80)).unwrap());
    let flows: Vec<UdpSocket> = cluster_ips(&cluster, "life", "udp").into_iter().map(open).collect();
    let all_reach = |pod: &str| {
        let reaches = |flow: &&UdpSocket| call_on(flow, Duration::from_millis(100)).pod() == Some(pod);
        wait_until(&format!("the flows reach {pod}"), WAIT_TIMEOUT, || {
            flows.iter().filter(reaches).count() == 2
        });
    };
    (0..20).for_each(|_| all_reach("old"));
    let start = Instant::now();
    select("new");
    all_reach("new");
    promised(
        "UDP flows leave a removed endpoint, from the start of kubectl",
        start.elapsed(),
        Duration::from_secs(1),
    );

    // The server becomes ready after one second, and keeps serving for two seconds after SIGTERM.
    let script = "trap 'sleep 2; exit' TERM; sleep 1; hostname >/tmp/index.html; httpd -h /tmp; while sleep 0.1; do true; done";
    let (labels, probe) = (json!({"app": "web"}), json!({"httpGet": {"port": 80}, "periodSeconds": 1}));
    let container =
        json!({"name": "c", "image": PLAIN, "command": ["sh", "-c", script], "readinessProbe": probe});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container]}});
    apply(
        &cluster,
        "Deployment",
        "web",
        &json!({"replicas": 3, "selector": {"matchLabels": labels}, "template": template}),
    );
    let ports = json!([{"port": 80, "nodePort": 30_020}]);
    apply(
        &cluster,
        "Service",
        "web",
        &json!({"type": "NodePort", "ipFamilyPolicy": "RequireDualStack", "selector": labels, "ports": ports}),
    );
    let finish = || namespace.ok(&["rollout", "status", "deployment/web", "--timeout=120s"]);
    finish();
    let inner = cluster_ips(&cluster, "life", "web")
        .into_iter()
        .map(|it| (pods[0].netns.clone(), SocketAddr::new(it, 80)));
    let outer = cluster
        .addresses(&cluster.nodes()[1])
        .unwrap()
        .into_iter()
        .map(|it| (outside(&cluster), SocketAddr::new(it, 30_020)));
    let ways: Vec<_> = inner.chain(outer).collect();
    for (from, to) in &ways {
        wait_until("the Deployment answers", WAIT_TIMEOUT, || inside(from, || get(*to, "/").is_ok()));
    }
    let loads: Vec<Load> = ways.iter().map(|(from, to)| Load::http(from, *to)).collect();
    namespace.ok(&["rollout", "restart", "deployment/web"]);
    // An agent that restarts during the rollout must reach the API server without relying on its own Service rules.
    cluster.replace_agent("control");
    finish();
    wait_until("the old pods are gone", WAIT_TIMEOUT, || {
        namespace.ok(&["get", "pods", "--selector=app=web", "--output=name"]).lines().count() == 3
    });
    println!("{} requests during a rolling update", Load::assert_none_failed(loads));
    cluster.wait_until_healthy_cluster();
    assert!(cluster.ok(&["tartan", "services", "-n", "life"]).contains("3/3"));
    check_missing_permission_is_reported(&cluster);
}

fn check_missing_permission_is_reported(cluster: &Shared) {
    cluster.apply(include_str!("../../../../deploy/calico-crds.yaml")).unwrap();
    cluster.ok(&["wait", "--for=condition=Established", "crd/ippools.projectcalico.org"]);
    let spec = json!({"cidr": "172.30.100.0/24", "allowedUses": ["LoadBalancer"]});
    let pool = json!({"apiVersion": "projectcalico.org/v3", "kind": "IPPool", "metadata": {"name": "lan"}, "spec": spec});
    cluster.apply(&pool.to_string()).unwrap();
    apply(cluster, "Service", "pending", &json!({"type": "LoadBalancer", "ports": [{"port": 80}]}));
    wait_until("an Event names the missing setting", WAIT_TIMEOUT, || {
        cluster.ok(&["describe", "service", "pending", "--namespace=life"]).contains("loadBalancers=true")
    });
}

fn check(preset: &str) {
    let Some(cluster) = bare() else { return };
    let settings =
        ["network.services=true", "secrets=[encryption]", "encryption=required"].map(|it| ["--set", it]);
    let manifest = cluster.manifest(&[&["--preset", preset], settings.as_flattened()].concat()).unwrap();
    cluster.load_image(&manifest).unwrap();
    cluster.apply(&manifest).unwrap();
    cluster.create_password();
    cluster.wait_for_network().unwrap();
    cluster.wait_until_encrypted();
    let everyday = Everyday::deploy(&cluster);
    everyday.check(true);
    cluster.end_encryption();
    everyday.check(false);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn preset_flannel() {
    check("flannel");
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn preset_calico() {
    check("calico");
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn preset_canal() {
    check("canal");
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn preset_weave() {
    check("weave");
}

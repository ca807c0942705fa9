//! Compares Tartan with the real kube-proxy. Both get the same generated Services, and the same clients connect to them.

mod differences;
mod generate;
mod observe;

use std::collections::BTreeMap;
use std::process::Command;

use serde_json::{Value, json};
use tartan_kubernetes::{Families, Options, ProxyMode, RunningPod, feed, run};
use tartan_scenarios::{inside, wait_until};

use crate::common::{Restore, Shared, WAIT_TIMEOUT, ask};
use crate::switch::{Traffic, outside, switch_to_kube_proxy, take_over};
use generate::{Case, NAMESPACE};
use observe::{Place, Question, observe};

const PODS: [&str; 6] = ["a1@n1", "b1@n1", "a2@n2", "b2@n2", "client1@n1", "client2@n2"];
/// The zone of each node. The node `control` has no endpoints.
const ZONES: [(&str, &str); 3] = [("control", "north"), ("n1", "north"), ("n2", "south")];
/// The routes of the client outside the cluster. It reaches cluster IPs and LoadBalancer addresses through `n1`, and external
/// IPs through `n2`.
const ROUTES: [&str; 6] = [
    "10.96.0.0/16 via 172.30.0.2",
    "fd00:10:96::/112 via fd00:30::2",
    "198.18.0.0/16 via 172.30.0.2",
    "2001:db8:18::/64 via fd00:30::2",
    "198.19.0.0/16 via 172.30.0.3",
    "2001:db8:19::/64 via fd00:30::3",
];
/// The sysctls that the test sets to 0 to disable the rate limit on ICMP errors. The limit would turn rejected connections into
/// timeouts.
const UNLIMITED_ICMP: [&str; 2] = ["ipv4/icmp_ratemask", "ipv6/icmp/ratemask"];

#[test]
fn kube_proxy_is_replaced_without_a_difference_or_a_broken_connection() {
    let Some(cluster) = Shared::find() else { return };
    compare(&cluster, 4);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn fifty_seeds_with_iptables() {
    soak(ProxyMode::Iptables, "canal");
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn fifty_seeds_with_nftables() {
    soak(ProxyMode::Nftables, "canal");
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn fifty_seeds_with_bridged_pods() {
    soak(ProxyMode::Iptables, "flannel");
}

fn soak(proxy: ProxyMode, preset: &str) {
    let Some(cluster) = Shared::bare(Options { family: Families::Dual, proxy }) else { return };
    cluster.installed(&["--preset", preset]);
    compare(&cluster, 50);
}

fn in_netns(cluster: &Shared, place: &str, words: &str) {
    run(Command::new("ip").args(["netns", "exec", &cluster.name().netns(place)]).args(words.split(' ')))
        .unwrap();
}

fn compare(cluster: &Shared, seeds: u16) {
    let namespace = cluster.namespace(NAMESPACE);
    for (node, zone) in ZONES {
        cluster.ok(&["label", "node", node, "--overwrite", &format!("topology.kubernetes.io/zone={zone}")]);
    }
    ROUTES.iter().for_each(|route| in_netns(cluster, "wire", &format!("ip route add {route}")));
    let _restore = Restore(|| {
        ROUTES.iter().for_each(|route| in_netns(cluster, "wire", &format!("ip route del {route}")))
    });
    let pods = namespace.pods(&PODS);
    pods.iter().for_each(|pod| pod.answer().unwrap());
    let cases: Vec<Case> = (0..seeds).flat_map(|seed| generate::cases(seed, &pods[..4])).collect();
    let places = places(cluster, &pods);
    for netns in pods.iter().map(|pod| &pod.netns).chain(places.iter().map(|place| &place.netns)) {
        inside(netns, || {
            UNLIMITED_ICMP
                .iter()
                .for_each(|name| std::fs::write(format!("/proc/sys/net/{name}"), "0").unwrap())
        });
    }
    let (stored, mut traffic) =
        (create(cluster, &cases, &pods[0]), Traffic::new(cluster, &pods[4], &pods[2]));
    let nodes: Vec<_> =
        cluster.all_nodes().iter().flat_map(|node| cluster.addresses(node).unwrap()).collect();
    let questions: Vec<Question<'_>> = cases
        .iter()
        .flat_map(|case| observe::questions(case, &stored[&case.name], &nodes, &places))
        .collect();

    let expected = observe(&questions);
    traffic.assert_unbroken(|| take_over(cluster));
    // Flush UDP conntrack entries. Otherwise a client that reuses a source port would reach the endpoint that kube-proxy chose.
    for (node, family) in cluster.all_nodes().iter().flat_map(|node| [(node, "ipv4"), (node, "ipv6")]) {
        let script = format!("conntrack -D -f {family} -p udp >/dev/null 2>&1 || [ $? = 1 ]");
        run(Command::new("nsenter")
            .arg(format!("--net={}", node.netns().display()))
            .args(["sh", "-c", &script]))
        .unwrap();
    }
    let found = observe(&questions);
    let report = differences::Report::new(cluster.options().proxy, &questions, &expected, found);
    traffic.assert_unbroken(|| switch_to_kube_proxy(cluster));
    report.assert_only_deliberate();
}

fn places(cluster: &Shared, pods: &[RunningPod]) -> Vec<Place> {
    let pod = |pod: &RunningPod| Place {
        name: pod.name.name.to_string(),
        netns: pod.netns.clone(),
        is_node: false,
    };
    let nodes = cluster.all_nodes().into_iter().map(|node| Place {
        name: node.name().into(),
        netns: node.netns(),
        is_node: true,
    });
    let outside = Place { name: "outside".into(), netns: outside(cluster), is_node: false };
    [&pods[0], &pods[4], &pods[5]]
        .map(pod)
        .into_iter()
        .chain(nodes)
        .chain([outside.clone(), outside])
        .collect()
}

/// Creates the objects, waits until kube-proxy has programmed them, and returns the Services as the API server stored them.
fn create(cluster: &Shared, cases: &[Case], pod: &RunningPod) -> BTreeMap<String, Value> {
    let send = |words: &[&str], items: Vec<Value>| {
        let list = json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string();
        feed(cluster.control().kubectl(words).arg("--filename=-"), &list).unwrap();
    };
    send(&["create"], cases.iter().flat_map(Case::objects).collect());
    let mut list = cluster.json(&["get", "services", "--namespace", NAMESPACE]);
    let name = |service: &Value| service["metadata"]["name"].as_str().unwrap().to_owned();
    let mut stored: BTreeMap<String, Value> =
        list["items"].as_array_mut().unwrap().drain(..).map(|service| (name(&service), service)).collect();
    let mut with_status = Vec::new();
    for (case, ingress) in cases.iter().filter_map(|case| Some((case, case.ingress.as_ref()?))) {
        let service = stored.get_mut(&case.name).unwrap();
        service["status"] = json!({"loadBalancer": {"ingress": ingress}});
        with_status.push(service.clone());
    }
    send(&["replace", "--subresource=status"], with_status);
    // A watch delivers changes in order, so once this last Service works, all the others are programmed too.
    let spec = json!({"ipFamilyPolicy": "RequireDualStack", "selector": {"app": pod.name.name}, "ports": [{"port": 80}]});
    send(
        &["create"],
        vec![
            json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "last", "namespace": NAMESPACE}, "spec": spec}),
        ],
    );
    for address in crate::switch::cluster_ips(cluster, NAMESPACE, "last") {
        for node in cluster.all_nodes() {
            wait_until("kube-proxy has all Services", WAIT_TIMEOUT, || {
                ask(&node.netns(), address, 80).is_some()
            });
        }
    }
    stored
}

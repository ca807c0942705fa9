//! Tests migrating a cluster from flannel with `kubectl tartan migrate` while traffic flows.

mod flannel;

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use tartan_kubernetes::{Options, PLAIN};
use tartan_scenarios::{Probe, inside, wait_until};

use crate::common::{Restore, Shared, WAIT_TIMEOUT};

const NODES: [&str; 3] = ["control", "n1", "n2"];
const HOST_PORT: u16 = 8080;
/// The probe's connect timeout. It is shorter than TCP's first retransmission timeout, so that one lost packet fails the probe.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(950);

/// Returns a DaemonSet and its Service. The DaemonSet runs on one node, and serves that node's name over HTTP, also on a host
/// port.
fn server(node: &str) -> [Value; 2] {
    let (labels, metadata) = (json!({"app": node}), json!({"name": node, "namespace": "default"}));
    let command = ["sh", "-c", &format!("echo {node} >/tmp/index.html; exec busybox httpd -f -p 80 -h /tmp")];
    let container = json!({"name": "c", "image": PLAIN, "command": command, "ports": [{"containerPort": 80, "hostPort": HOST_PORT}]});
    let pod = json!({
        "nodeSelector": {"kubernetes.io/hostname": node}, "tolerations": [{"operator": "Exists"}],
        "terminationGracePeriodSeconds": 1, "containers": [container],
    });
    let template = json!({"metadata": {"labels": labels}, "spec": pod});
    [
        json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": metadata, "spec": {"selector": {"matchLabels": labels}, "template": template}}),
        json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": {"selector": labels, "ports": [{"port": 80}]}}),
    ]
}

/// Returns the three addresses of a node's server: its pod IP, its cluster IP, and its host port.
fn targets(cluster: &Shared, node: &str) -> Option<[SocketAddr; 3]> {
    let pod = &cluster.json(&["get", "pods", "--selector", &format!("app={node}")])["items"][0]["status"];
    let service = cluster.json(&["get", "service", node]);
    let target =
        |address: &Value, port| Some(SocketAddr::new(address.as_str()?.parse::<IpAddr>().ok()?, port));
    Some([
        target(&pod["podIP"], 80)?,
        target(&service["spec"]["clusterIP"], 80)?,
        target(&pod["hostIP"], HOST_PORT)?,
    ])
}

fn client_on(cluster: &Shared, node: &str) -> Option<PathBuf> {
    cluster.running("default").ok()?.into_iter().find(|pod| pod.node == node).map(|pod| pod.netns)
}

fn answers(client: &Path, target: SocketAddr, node: &str) -> bool {
    let get = || {
        let mut stream = TcpStream::connect_timeout(&target, CONNECT_TIMEOUT).ok()?;
        stream.set_read_timeout(Some(5 * CONNECT_TIMEOUT)).ok()?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").ok()?;
        let mut page = String::new();
        stream.read_to_string(&mut page).ok().map(|_| page)
    };
    inside(client, get).is_some_and(|page| page.trim_end().ends_with(node))
}

#[track_caller]
fn wait_until_all_answer(cluster: &Shared) {
    for (from, to) in ["n1", "n2"].into_iter().flat_map(|from| NODES.map(|to| (from, to))) {
        wait_until(&format!("a pod on {from} reaches the server on {to} in all ways"), WAIT_TIMEOUT, || {
            let both = client_on(cluster, from).zip(targets(cluster, to));
            both.is_some_and(|(client, targets)| targets.iter().all(|target| answers(&client, *target, to)))
        });
    }
}

/// Migrates a node while a pod on a second node probes the server on the third. Asserts that no probe is lost.
#[track_caller]
fn migrate(cluster: &Shared, node: &str, flags: &[&str]) {
    let from = if node == "n1" { "n2" } else { "n1" };
    let to = NODES.into_iter().find(|other| ![node, from].contains(other)).unwrap();
    let (client, is_done) = (client_on(cluster, from).unwrap(), AtomicBool::new(false));
    let probe = |target: SocketAddr| {
        let (mut sent, mut lost) = (0, 0);
        while !is_done.load(Ordering::Relaxed) {
            (sent, lost) = (sent + 1, lost + u32::from(!answers(&client, target, to)));
            thread::sleep(Duration::from_millis(50));
        }
        (target, sent, lost)
    };
    let outcomes = thread::scope(|scope| {
        let stop = Restore(|| is_done.store(true, Ordering::Relaxed));
        let probes = targets(cluster, to).unwrap().map(|target| scope.spawn(move || probe(target)));
        cluster.ok(&[&["tartan", "migrate", node, "--yes"], flags].concat());
        drop(stop);
        probes.map(|probe| probe.join().unwrap())
    });
    println!("{node} {flags:?}: {outcomes:?}");
    assert!(outcomes.iter().all(|(_, sent, lost)| *sent > 20 && *lost == 0), "{outcomes:?}");
    assert_eq!(cluster.json(&["get", "node", node])["spec"].get("unschedulable"), None);
    wait_until_all_answer(cluster);
}

#[track_caller]
fn assert_nothing_is_left(cluster: &Shared) {
    for node in cluster.all_nodes() {
        let script = "ip link; ip route; iptables-save; find /etc/cni /opt/cni /var/lib/cni; ls /run";
        let state = node.shell(script).unwrap().to_lowercase();
        let left: Vec<&str> = state
            .lines()
            .filter(|line| {
                ["flannel", "cni0", "cbr0", "cni-hostport", "cni-dn"].iter().any(|name| line.contains(name))
            })
            .collect();
        assert!(left.is_empty(), "{}: {left:#?}", node.name());
    }
    wait_until("no Node has annotations of flannel or of the migration", WAIT_TIMEOUT, || {
        let annotations = cluster.ok(&["get", "nodes", "--output=jsonpath={.items[*].metadata.annotations}"]);
        !annotations.contains("flannel") && !annotations.contains("migration")
    });
}

/// Returns the flags of the `tartan manifest` command that an error message suggests, without their shell quotes.
fn suggested_flags(message: &str) -> Vec<&str> {
    let flags = message.split_once("use: tartan manifest ").unwrap().1.lines().next().unwrap();
    let parts = flags.split('\'').enumerate();
    parts
        .flat_map(|(i, part)| if i % 2 == 1 { vec![part] } else { part.split_whitespace().collect() })
        .collect()
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn nodes_move_from_flannel_and_back_without_losing_a_probe() {
    let Some(cluster) = Shared::bare(Options::default()) else { return };
    cluster.apply(&flannel::manifest().to_string()).unwrap();
    cluster
        .apply(&json!({"apiVersion": "v1", "kind": "List", "items": NODES.map(server).concat()}).to_string())
        .unwrap();
    wait_until_all_answer(&cluster);
    let refusal = |words: &[&str]| {
        format!("{:#}", cluster.kubectl(&[&["tartan", "migrate", "--yes"], words].concat()).unwrap_err())
    };
    assert!(refusal(&["n1"]).contains("tartan manifest --preset flannel"));
    cluster.ok(&["label", "nodes", "--all", "tartan.dev/agent=disabled"]);
    let wrong = cluster.manifest(&["--set=vxlan.vni=7", "--set=pools=[{cidr: 10.250.0.0/16}]"]).unwrap();
    cluster.load_image(&wrong).unwrap();
    cluster.apply(&wrong).unwrap();
    cluster.wait_for_installer().unwrap();
    let refused = refusal(&["n1"]);
    assert!(refused.contains("does not fit flannel in: vxlan, pools"), "{refused}");
    cluster.apply(&cluster.manifest(&suggested_flags(&refused)).unwrap()).unwrap();
    cluster.wait_for_installer().unwrap();

    // A PodDisruptionBudget blocks the drain, so the first migration attempt stops halfway.
    cluster.ok(&[
        "create",
        "deployment",
        "pinned",
        "--namespace=kube-public",
        "--image",
        PLAIN,
        "--replicas=0",
    ]);
    let pinned = json!({"spec": {"replicas": 1, "template": {"spec": {"nodeSelector": {"kubernetes.io/hostname": "n1"}, "terminationGracePeriodSeconds": 1}}}});
    cluster.ok(&["patch", "deployment", "pinned", "--namespace=kube-public", "--patch", &pinned.to_string()]);
    cluster.ok(&["rollout", "status", "deployment", "pinned", "--namespace=kube-public", "--timeout=90s"]);
    cluster.ok(&[
        "create",
        "pdb",
        "pinned",
        "--namespace=kube-public",
        "--selector=app=pinned",
        "--min-available=1",
    ]);
    let stopped = refusal(&["n1", "n2", "--drain-timeout=2s"]);
    assert!(stopped.contains("stopped at node n1") && !stopped.contains("node n2: "), "{stopped}");
    cluster.ok(&["delete", "pdb,deployment", "pinned", "--namespace=kube-public"]);

    migrate(&cluster, "n1", &[]);
    let nodes = cluster.json(&["tartan", "nodes"]);
    assert!(nodes.as_array().unwrap().iter().all(|node| node["alive"] == true), "{nodes:#}");
    migrate(&cluster, "n2", &[]);
    migrate(&cluster, "control", &[]);
    assert_nothing_is_left(&cluster);
    migrate(&cluster, "n2", &["--undo"]);
    assert!(
        !cluster.nodes()[1].shell("ip link; nft list tables; ls /etc/cni/net.d").unwrap().contains("tartan")
    );
    migrate(&cluster, "n2", &[]);
    cluster.ok(&["tartan", "migrate", "n2", "--yes"]);
    cluster.ok(&["delete", "daemonset", "kube-flannel-ds", "--namespace=kube-system"]);
    assert_nothing_is_left(&cluster);
    cluster.wait_until_healthy_cluster();

    turn_on_policy(&cluster);
    let network = cluster.network();
    for node in cluster.all_nodes() {
        cluster.reboot(&node).unwrap();
        wait_until_all_answer(&cluster);
    }
    cluster.wait_until_healthy_cluster();
    assert_nothing_is_left(&cluster);
    assert_eq!(cluster.network(), network);
}

/// Changes the preset to `canal`, and checks that no packet is lost and that pods created before and after the change reach
/// each other.
fn turn_on_policy(cluster: &Shared) {
    let pods = cluster.namespace("canal");
    let old = pods.pods(&["one@n1", "two@n2"]);
    old[1].answer().unwrap();
    let probe = Probe::start(&old[0].netns, old[1].addresses[0], Duration::from_millis(10));
    cluster.installed(&["--preset", "canal"]);
    let outcome = probe.finish();
    assert!(outcome.lost.is_empty(), "{outcome:?}");
    assert_eq!(cluster.network()["preset"], "canal");
    let new = pods.pods(&["new@n1"]).remove(0);
    for node in NODES {
        assert!(
            targets(cluster, node).unwrap().iter().all(|target| answers(&new.netns, *target, node)),
            "{node}"
        );
    }
    new.answer().unwrap();
    assert!(old.iter().all(|pod| crate::common::ask(&pod.netns, new.addresses[0], 80).is_some()));
}

//! The servers, probes and admission webhook that run while nodes move.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tartan_kubernetes::{NAMESPACE, PLAIN};
use tartan_scenarios::{inside, wait_until};

use crate::common::webhook::{PORT, Webhook};
use crate::common::{Restore, Shared, WAIT_TIMEOUT};

pub(super) const NODES: [&str; 3] = ["control", "n1", "n2"];
/// How long a moving node's own connections to pods may fail.
const MAX_GAP: Duration = Duration::from_secs(5);
const HOST_PORT: u16 = 8080;
/// The probe's connect timeout. It is shorter than TCP's first retransmission timeout, so that one lost packet fails the probe.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(950);

/// Returns a DaemonSet and its Service. The DaemonSet runs on one node, and serves that node's name over HTTP, also on a host
/// port.
pub(super) fn server(node: &str) -> [Value; 2] {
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
pub(super) fn targets(cluster: &Shared, node: &str) -> Option<[SocketAddr; 3]> {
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

pub(super) fn answers(client: &Path, target: SocketAddr, node: &str) -> bool {
    let get = || {
        let mut stream = TcpStream::connect_timeout(&target, CONNECT_TIMEOUT).ok()?;
        stream.set_read_timeout(Some(2 * CONNECT_TIMEOUT)).ok()?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").ok()?;
        let mut page = String::new();
        stream.read_to_string(&mut page).ok().map(|_| page)
    };
    inside(client, get).is_some_and(|page| page.trim_end().ends_with(node))
}

#[track_caller]
pub(super) fn wait_until_all_answer(cluster: &Shared) {
    for (from, to) in ["n1", "n2"].into_iter().flat_map(|from| NODES.map(|to| (from, to))) {
        wait_until(&format!("a pod on {from} reaches the server on {to} in all ways"), WAIT_TIMEOUT, || {
            let both = client_on(cluster, from).zip(targets(cluster, to));
            both.is_some_and(|(client, targets)| targets.iter().all(|target| answers(&client, *target, to)))
        });
    }
}

pub(super) fn apply(cluster: &Shared, objects: &[Value]) {
    cluster.apply(&json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string()).unwrap();
}

/// Runs `test` while the API server admits pods only if it reaches a webhook on one of the workers.
pub(super) fn with_webhook(cluster: &Shared, test: impl FnOnce()) {
    let home = "kube-public";
    let labels = json!({"app": "hook"});
    let metadata = json!({"name": "hook", "namespace": home});
    let container = json!({"name": "c", "image": PLAIN, "readinessProbe": {"tcpSocket": {"port": PORT}, "periodSeconds": 1}});
    let template = json!({"metadata": {"labels": labels}, "spec": {"terminationGracePeriodSeconds": 1, "containers": [container]}});
    apply(
        cluster,
        &[
            json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": metadata, "spec": {"selector": {"matchLabels": labels}, "template": template}}),
            json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": {"selector": labels, "ports": [{"port": PORT}]}}),
        ],
    );
    let webhook = Webhook::new(home, "hook");
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = Restore(|| is_done.store(true, Ordering::Relaxed));
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                for pod in cluster.running(home).unwrap_or_default() {
                    // This fails for all pods but new ones.
                    let _ = webhook.serve(&pod);
                }
                thread::sleep(Duration::from_secs(1));
            }
        });
        cluster.ok(&["rollout", "status", "daemonset", "hook", "--namespace", home, "--timeout=90s"]);
        apply(cluster, &[webhook.configuration("pods", &["default", "kube-system", NAMESPACE])]);
        test();
    });
    cluster.ok(&["delete", "validatingwebhookconfiguration", home]);
}

/// The results of repeated connections to one address.
#[derive(Debug, Default)]
struct Outcome {
    sent: u32,
    lost: u32,
    longest_gap: Duration,
}

fn probe(client: &Path, target: SocketAddr, node: &str, is_done: &AtomicBool) -> Outcome {
    let mut outcome = Outcome::default();
    let mut answered = Instant::now();
    while !is_done.load(Ordering::Relaxed) {
        outcome.sent += 1;
        if answers(client, target, node) {
            answered = Instant::now();
        } else {
            outcome.lost += 1;
            outcome.longest_gap = outcome.longest_gap.max(answered.elapsed());
        }
        thread::sleep(Duration::from_millis(100));
    }
    outcome
}

/// Runs `change`, which moves `node`. Asserts that no connection fails between the other two nodes' pods, and that the node's own
/// connections to those pods fail only briefly.
#[track_caller]
pub(super) fn with_probes(cluster: &Shared, node: &str, change: impl FnOnce()) {
    let from = if node == "n1" { "n2" } else { "n1" };
    let to = NODES.into_iter().find(|other| ![node, from].contains(other)).unwrap();
    let pod = &client_on(cluster, from).unwrap();
    let host = &cluster.all_nodes().iter().find(|it| it.name() == node).unwrap().netns();
    let is_done = &AtomicBool::new(false);
    let (of_pod, of_host) = thread::scope(|scope| {
        let stop = Restore(|| is_done.store(true, Ordering::Relaxed));
        let of_pod =
            targets(cluster, to).unwrap().map(|target| scope.spawn(move || probe(pod, target, to, is_done)));
        let of_host = [from, to].map(|other| {
            let [target, ..] = targets(cluster, other).unwrap();
            scope.spawn(move || probe(host, target, other, is_done))
        });
        change();
        drop(stop);
        (of_pod.map(|probe| probe.join().unwrap()), of_host.map(|probe| probe.join().unwrap()))
    });
    println!("{node} moved; other pods: {of_pod:?}; its host network: {of_host:?}");
    assert!(of_pod.iter().all(|outcome| outcome.sent > 0 && outcome.lost == 0), "{of_pod:?}");
    assert!(of_host.iter().all(|outcome| outcome.longest_gap <= MAX_GAP), "{of_host:?}");
    assert_eq!(cluster.json(&["get", "node", node])["spec"].get("unschedulable"), None);
    wait_until_all_answer(cluster);
}

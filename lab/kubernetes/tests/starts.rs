//! Benchmark of pod start time, compared with the reference CNI plugin `bridge` on the same node. Run by `cargo xtask bench`.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

use std::fs;
use std::time::{Duration, Instant};

use serde_json::json;
use tartan_kubernetes::{Cache, Cluster, Node, Options, PLAIN, run};
use tartan_scenarios::figures::{below, quantile, spread, table};
use tartan_scenarios::lock;

/// Number of pods that are started sequentially with each plugin.
const PODS: usize = 30;
const BRIDGE: &str = "reference0";
/// The path of the reference plugins' CNI configuration on a node. The runtime reloads it when the file is renamed within this
/// directory.
const CONFIG: &str = "/etc/cni/net.d/reference.conflist";

/// The benchmark's cluster, which is shut down on drop.
struct Bench(Cluster);

impl Bench {
    /// Installs the reference CNI plugins and their configuration on a node, and waits until the node is ready.
    fn install_reference(&self, node: &Node) {
        node.shell("mkdir -p /opt/cni/bin /etc/cni/net.d").unwrap();
        for plugin in ["bridge", "host-local", "loopback"] {
            let program = format!("/usr/lib/cni/{plugin}");
            fs::copy(program, node.file(&format!("/opt/cni/bin/{plugin}")).unwrap()).unwrap();
        }
        let ipam = json!({"type": "host-local", "ranges": [[{"subnet": "10.99.0.0/16"}]]});
        let plugin = json!({"type": "bridge", "bridge": BRIDGE, "isGateway": true, "ipam": ipam});
        let list = json!({"cniVersion": "1.0.0", "name": "reference", "plugins": [plugin]});
        let config = node.file(CONFIG).unwrap();
        let unfinished = config.with_extension("unfinished");
        fs::write(&unfinished, list.to_string()).unwrap();
        fs::rename(unfinished, config).unwrap();
        let is_ready = ["wait", "--for=condition=Ready", "--timeout=60s"];
        self.0.kubectl(&[&is_ready[..], &["node", node.name()]].concat()).unwrap();
    }

    fn remove_reference(node: &Node) {
        fs::remove_file(node.file(CONFIG).unwrap()).unwrap();
        run(&mut node.command(&["ip", "link", "delete", BRIDGE]).unwrap()).unwrap();
    }

    /// Starts pods sequentially and returns their start times. The first pod warms up the caches and is not counted.
    fn starts(&self, node: &Node) -> Vec<Duration> {
        (0..=PODS).map(|number| self.start(node, &format!("started-{number}"))).skip(1).collect()
    }

    fn start(&self, node: &Node, name: &str) -> Duration {
        let pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": name, "namespace": "default"},
            "spec": {
                "nodeName": node.name(),
                "automountServiceAccountToken": false,
                "terminationGracePeriodSeconds": 1,
                "containers": [{"name": "c", "image": PLAIN}],
            },
        });
        let begin = Instant::now();
        self.0.apply(&pod.to_string()).unwrap();
        self.0.kubectl(&["wait", "pod", name, "--for=condition=Ready", "--timeout=60s"]).unwrap();
        let took = begin.elapsed();
        // Do not wait: the kubelet takes ten seconds to terminate a pod.
        self.0.kubectl(&["delete", "pod", name, "--wait=false"]).unwrap();
        took
    }
}

impl Drop for Bench {
    fn drop(&mut self) {
        Cluster::down(self.0.name()).map_or_else(|error| eprintln!("{error:#}"), drop);
    }
}

#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn starts() {
    let cache = Cache::of_user().unwrap();
    if let Some(why) = cache.lacks() {
        println!("SKIPPED: {why}");
        return;
    }
    let _lock = lock();
    let name = format!("starts-{}", std::process::id()).parse().unwrap();
    let bench =
        Bench(Cluster::up(&name, &cache, Options::default()).unwrap_or_else(|error| panic!("{error:#}")));
    let [node, _] = bench.0.nodes();
    bench.install_reference(&node);
    let mut reference = bench.starts(&node);
    Bench::remove_reference(&node);
    bench.0.install(&["--preset", "canal"]).unwrap_or_else(|error| panic!("{error:#}"));
    let mut tartan = bench.starts(&node);
    table("Pod start in Kubernetes", "The time from creating a pod with kubectl until the pod is Ready.");
    let ratio = quantile(&mut tartan, 0.5) / quantile(&mut reference, 0.5);
    spread("Reference plugins `bridge` and `host-local`", reference, &[]);
    spread("Tartan, preset `canal`", tartan, &[]);
    below("Tartan, relative to the reference plugins", ratio, 1.05, "times");
    println!("BENCH-END");
}

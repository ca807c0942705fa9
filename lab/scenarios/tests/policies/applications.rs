//! Benchmarks of a cluster in which each application has its own policy, so that there are as many identities as applications.

use std::os::fd::AsFd;
use std::thread;
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, unshare};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use serde_json::{Value, json};
use tartan_dataplane::policy::{PolicyRow, RemoteRow};
use tartan_dataplane::{Row, Step};
use tartan_kernel::{Kernel, Marks, netns};
use tartan_scenarios::figures::{self, quantile};
use tartan_scenarios::{CROWD_POOLS, Container, KernelBefore, Lab, lock, pod_of_peer, wait_until};

use crate::state::{kernel, time_until_table_changes};

/// The number of pods on each peer. The rest of its block is left for new pods.
const PER_PEER: usize = 200;
/// The number of local pods that the applications accept connections from.
const CLIENTS: usize = 10;
const RUNS: usize = 5;
const TIMEOUT: Duration = Duration::from_secs(120);

type Entry = (String, Option<Vec<u8>>);

/// One real node, with simulated peers that exist only in the store.
struct Cluster {
    lab: Lab,
    containers: Vec<Container>,
}

impl Cluster {
    /// Starts the cluster. Remote pod number `n` belongs to application `n % applications`.
    fn new(peers: usize, pods: usize, applications: usize) -> Cluster {
        let options = "--nodes 1 --pods 0 --family dual --preset canal --set";
        let lab = Lab::beside(
            &format!("bench-{peers}-{pods}"),
            &options.split(' ').chain([CROWD_POOLS]).collect::<Vec<_>>(),
        );
        lab.add_crowd(0..peers);
        let pod = |n: usize| pod_of_peer(n % peers, n / peers, Some(&format!("app=a{}", n % applications)));
        let of_application = |n: usize| {
            let from = [selector(&format!("a{n}")), selector(&format!("local{}", n % CLIENTS))];
            policy(&format!("a{n}"), &json!({"ingress": [{"from": from, "ports": [{"port": 1024 + n}]}]}))
        };
        lab.write_entries(&Vec::from_iter((0..pods).map(pod).chain((0..applications).map(of_application))));
        lab.wait_for_routes("n1", peers, TIMEOUT);
        let mut cluster = Cluster { lab, containers: Vec::new() };
        cluster.add_local_pods(0..CLIENTS);
        cluster.wait_for_remote_pods(pods);
        cluster
    }

    /// Adds local pods, each with its own ingress and egress policy.
    fn add_local_pods(&mut self, numbers: std::ops::Range<usize>) {
        let of_pod = |n: usize| {
            let (peers, ports) = ([selector(&format!("a{n}"))], json!([{"port": 80}]));
            let rules = json!({"ingress": [{"from": peers, "ports": ports}], "egress": [{"to": peers}]});
            policy(&format!("local{n}"), &rules)
        };
        self.lab.write_entries(&Vec::from_iter(numbers.clone().map(of_pod)));
        for number in numbers {
            self.containers.push(Container::make(&self.lab, "n1", number));
            add(self.containers.last().unwrap(), &format!("local{number}"));
        }
    }

    fn wait_for_remote_pods(&self, pods: usize) {
        let is_binding =
            |row: &&Row| matches!(row, Row::Policy(PolicyRow::Remote(RemoteRow::Binding { .. })));
        self.lab.wait_until_agent_is_idle("n1");
        wait_until("all pods are in the table", TIMEOUT, || {
            self.rows().iter().filter(is_binding).count() == 2 * pods
        });
    }

    fn rows(&self) -> Vec<Row> {
        let node = netns::open(&self.lab.netns("n1")).unwrap();
        Kernel::open_in(node.as_fd(), Marks::Node).unwrap().read_policy().unwrap()
    }

    /// Returns the median kernel time, in seconds, of writing this node's table into an empty network namespace.
    fn load_time(&self) -> f64 {
        let mut steps: Vec<Step> = self.rows().into_iter().map(|row| Step::Create { row }).collect();
        steps.sort_by_key(Step::key);
        let system_time = || getrusage(UsageWho::RUSAGE_THREAD).unwrap().system_time().num_microseconds();
        let load = || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            let (mut kernel, before) = (Kernel::open(Marks::Node).unwrap(), system_time());
            assert!(kernel.apply(&steps).iter().all(Result::is_ok));
            Duration::from_micros((system_time() - before).unsigned_abs())
        };
        let mut times = Vec::from_iter((0..RUNS).map(|_| thread::scope(|it| it.spawn(load).join().unwrap())));
        quantile(&mut times, 0.5) / 1e3
    }
}

fn selector(app: &str) -> Value {
    json!({"podSelector": {"matchLabels": {"app": app}}})
}

/// Returns the store's entry of the policy for one application.
fn policy(app: &str, rules: &Value) -> Entry {
    let mut spec = rules.clone();
    spec["podSelector"] = selector(app)["podSelector"].take();
    let (kind, metadata) = ("NetworkPolicy", json!({"name": app, "namespace": "default"}));
    let policy =
        json!({"apiVersion": "networking.k8s.io/v1", "kind": kind, "metadata": metadata, "spec": spec});
    (format!("policy/default/{app}"), Some(policy.to_string().into_bytes()))
}

/// Runs CNI ADD, and returns its duration.
fn add(container: &Container, app: &str) -> Duration {
    let start = Instant::now();
    container.call_with("ADD", &[("args", json!({"cni": {"labels": [{"key": "app", "value": app}]}}))]).ok();
    start.elapsed()
}

pub(crate) fn loading() {
    const PODS: usize = 25_000;
    let _lock = lock();
    figures::table(
        "One policy per application",
        &format!(
            "Preset `canal`, dual stack, with larger pools. Each application's policy allows its own pods and one local pod on a port \
             of its own. Each local pod has a policy for both directions. Kernel time is the system time of writing the whole \
             policy table into an empty network namespace (median of {RUNS} runs)."
        ),
    );
    let mut first = None;
    for (applications, max_memory_mb) in [(3_000, 115.0), (10_000, 190.0)] {
        let cluster = Cluster::new(PODS / PER_PEER, PODS, applications);
        let (what, time) = (format!("{applications} applications, {PODS} remote pods"), cluster.load_time());
        let limit = first.replace(time).map_or(2.0, |first: f64| (400.0 * first).floor() / 100.0);
        figures::below(&format!("{what}: kernel time"), time, limit, "s");
        let is_healthy = || cluster.lab.verb("n1", &["status"]).code == 0;
        let start = cluster
            .lab
            .measure_start("n1", KernelBefore::Empty, || wait_until("healthy", TIMEOUT, is_healthy));
        figures::row(
            &format!("{what}: the agent's CPU time after a reboot"),
            &format!("{:.1} s", start.cpu.as_secs_f64()),
            "",
        );
        figures::memory(&format!("{what}: resident memory"), start.resident_kib, max_memory_mb);
    }
    let mut cluster = Cluster::new(5, 1_000, 250);
    cluster.add_local_pods(CLIENTS..250);
    figures::below(
        "250 local pods, 250 applications, 1000 remote pods: kernel time",
        cluster.load_time(),
        1.0,
        "s",
    );
    println!("BENCH-END");
}

/// Compares latencies in a small and a large cluster, measuring them alternately.
pub(crate) fn cluster_size() {
    const TURNS: usize = 100;
    const APPLICATIONS: usize = 100;
    let _lock = lock();
    figures::table(
        "The size of the cluster",
        &format!(
            "The same setup with {APPLICATIONS} applications. Each figure is the p50 in a large cluster divided by the p50 in a small \
             one. Both run at once and take turns (n = {TURNS})."
        ),
    );
    let compare = |what: &str, clusters: &[Cluster; 2], measure: &mut dyn FnMut(usize, usize) -> Duration| {
        let mut times = [Vec::new(), Vec::new()];
        for (turn, at) in (0..TURNS).flat_map(|turn| [(turn, turn % 2), (turn, 1 - turn % 2)]) {
            times[at].push(measure(turn, at));
        }
        let [small, large] = times.map(|mut times| quantile(&mut times, 0.5));
        let figure = format!("{:.2} ({large:.2} ms and {small:.2} ms)", large / small);
        figures::row(what, &figure, &figures::aim("≤ 2", large <= 2.0 * small));
        clusters.iter().for_each(|cluster| cluster.lab.wait_until_agent_is_idle("n1"));
    };
    let guests = |cluster: &Cluster| {
        Vec::from_iter((0..TURNS).map(|n| Container::make(&cluster.lab, "n1", CLIENTS + n)))
    };
    let peers = 100_000 / PER_PEER;
    let clusters = [1_000, 100_000].map(|pods| Cluster::new(peers, pods, APPLICATIONS));
    let mut watched = clusters.each_ref().map(|cluster| (kernel(&cluster.lab), cluster.lab.open_store()));
    compare(
        "New remote pod, from the store to the kernel: 100,000 and 1,000 isolated pods",
        &clusters,
        &mut |turn, at| {
            let (kernel, store) = &mut watched[at];
            kernel.poll_events();
            let start = Instant::now();
            store
                .write_all(&[pod_of_peer(turn, PER_PEER, Some(&format!("app=a{}", turn % APPLICATIONS)))])
                .unwrap();
            time_until_table_changes(kernel, start)
        },
    );
    let containers = clusters.each_ref().map(guests);
    compare("CNI ADD: 100,000 and 1,000 isolated pods", &clusters, &mut |turn, at| {
        add(&containers[at][turn], &format!("local{}", turn % CLIENTS))
    });
    drop((containers, watched, clusters));
    let clusters = [5, 5_000].map(|peers| Cluster::new(peers, 1_000, APPLICATIONS));
    let containers = clusters.each_ref().map(guests);
    containers.iter().flatten().for_each(|container| _ = add(container, "local0"));
    compare("CNI DEL: 5,000 and 5 peers", &clusters, &mut |turn, at| {
        let (run, time) = containers[at][turn].call("DEL");
        run.ok();
        time
    });
    println!("BENCH-END");
}

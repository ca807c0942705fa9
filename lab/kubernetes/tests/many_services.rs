//! Benchmark of Tartan and both kube-proxy modes with 5,000 Services, on one cluster. Run by `cargo xtask bench`.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

mod common;

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use nix::libc::linger;
use nix::sys::signal::Signal;
use nix::sys::socket::{setsockopt, sockopt};
use serde_json::{Value, json};
use tartan_kubernetes::{Node, Options, RunningPod, feed};
use tartan_model::Protocol;
use tartan_scenarios::calls::call;
use tartan_scenarios::figures::{aim, megabytes, quantile, resident_kib, section};
use tartan_scenarios::{inside, wait_until};

use crate::common::Shared;

const SERVICES: u32 = 5000;
const TIMEOUT: Duration = Duration::from_secs(600);
const CHANGES: usize = 11;
const ROUNDS: usize = 21;
const CONNECTS: usize = 300;
/// The port for timing connects. No thread accepts on it during a measurement, so that only the kernel's work is timed.
const QUIET_PORT: u16 = 90;

struct Figures {
    start: Duration,
    change_ms: f64,
    connect_us: f64,
    /// The time of a connect to a Service, divided by that of a connect to the pod's own loopback address.
    connect_ratio: f64,
    resident_kib: u64,
}

struct Bench<'a> {
    cluster: &'a Shared,
    node: Node,
    /// The client pod, followed by the two endpoint pods.
    pods: Vec<RunningPod>,
    listeners: Vec<TcpListener>,
}

fn address(number: u32, port: u16) -> SocketAddr {
    (Ipv4Addr::from_bits(Ipv4Addr::new(10, 96, 1, 0).to_bits() + number), port).into()
}

fn slice(number: u32, pods: &[RunningPod]) -> Value {
    let name = format!("s{number}");
    let endpoints: Vec<Value> =
        pods.iter().map(|pod| json!({"addresses": pod.addresses, "nodeName": pod.node})).collect();
    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4", "endpoints": endpoints,
        "metadata": {"name": name, "namespace": "bench", "labels": {"kubernetes.io/service-name": name}},
        "ports": [{"port": if number % 100 == 50 { QUIET_PORT } else { 80 }}],
    })
}

impl Bench<'_> {
    fn create(&self) {
        let create = |part: u32| {
            let objects = (0..SERVICES).filter(|number| number % 8 == part).flat_map(|number| {
                let spec = json!({"clusterIP": address(number, 80).ip(), "ports": [{"port": 80}]});
                let metadata = json!({"name": format!("s{number}"), "namespace": "bench"});
                [
                    json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}),
                    slice(number, &self.pods[1..]),
                ]
            });
            let list = json!({"apiVersion": "v1", "kind": "List", "items": objects.collect::<Vec<_>>()});
            feed(
                &mut self.cluster.control().kubectl(&["create", "--validate=false", "--filename=-"]),
                &list.to_string(),
            )
            .unwrap();
        };
        thread::scope(|scope| (0..8).for_each(|part| drop(scope.spawn(move || create(part)))));
    }

    fn pod_at(&self, number: u32) -> Option<String> {
        call(Protocol::Tcp, address(number, 80), Duration::from_millis(5)).pod().map(Into::into)
    }

    /// Measures one Service proxy. `start` must start the proxy's process on a node that has no Service rules.
    fn measure(&self, program: &str, start: impl FnOnce()) -> Figures {
        let (client, old) = (&self.pods[0].netns, self.node.processes(program).unwrap());
        let (process, started) = thread::scope(|scope| {
            let watch = scope.spawn(|| {
                loop {
                    if let Some(new) =
                        self.node.processes(program).unwrap().into_iter().find(|it| !old.contains(it))
                    {
                        break (new, Instant::now());
                    }
                    sleep(Duration::from_millis(20));
                }
            });
            start();
            watch.join().unwrap()
        });
        let answering = || (0..SERVICES).filter(|number| number % 100 != 50);
        let start = inside(client, || {
            for number in answering().step_by(250).chain([SERVICES - 1]) {
                wait_until("a Service works", TIMEOUT, || self.pod_at(number).is_some());
            }
            let took = started.elapsed();
            let works = |number: &u32| {
                call(Protocol::Tcp, address(*number, 80), Duration::from_secs(3)).pod().is_some()
            };
            assert_eq!(answering().find(|number| !works(number)), None, "{program} was not finished");
            took
        });
        sleep(Duration::from_secs(10));
        let mut changes: Vec<Duration> = (0..CHANGES).map(|round| self.change(round)).collect();
        let (connect_us, connect_ratio) = self.connects(client);
        Figures {
            start,
            change_ms: quantile(&mut changes, 0.5),
            connect_us,
            connect_ratio,
            resident_kib: resident_kib(process.as_raw()),
        }
    }

    /// Replaces a Service's endpoint, and returns the time from starting `kubectl` until a connection reaches the new endpoint.
    fn change(&self, round: usize) -> Duration {
        let replace = |pod: usize| {
            let path = "/apis/discovery.k8s.io/v1/namespaces/bench/endpointslices/s2501";
            let mut kubectl = self.cluster.control().kubectl(&[
                "replace",
                "--validate=false",
                "--raw",
                path,
                "--filename=-",
            ]);
            feed(&mut kubectl, &slice(2501, &self.pods[pod..=pod]).to_string()).unwrap();
        };
        if round == 0 {
            replace(2);
        }
        // kube-proxy applies a change immediately only if its last sync was more than a second ago.
        sleep(Duration::from_secs(3));
        let (pod, start) = (1 + round % 2, Instant::now());
        thread::scope(|scope| {
            scope.spawn(|| replace(pod));
            inside(&self.pods[0].netns, || {
                while self.pod_at(2501).as_deref() != Some(self.pods[pod].name.name.as_str()) {
                    assert!(start.elapsed() < TIMEOUT);
                    sleep(Duration::from_millis(1));
                }
                start.elapsed()
            })
        })
    }

    /// Returns the median time of a connect in microseconds, and its ratio to a connect that no proxy affects.
    fn connects(&self, client: &Path) -> (f64, f64) {
        let time = |target: SocketAddr| {
            let start = Instant::now();
            let stream = TcpStream::connect(target).unwrap();
            let took = start.elapsed();
            setsockopt(&stream, sockopt::Linger, &linger { l_onoff: 1, l_linger: 0 }).unwrap();
            self.listeners.iter().for_each(|listener| drop(listener.accept()));
            took
        };
        let pair = |number: usize| {
            let service = address(number as u32 % (SERVICES / 100) * 100 + 50, 80);
            (time(service), time((Ipv4Addr::LOCALHOST, QUIET_PORT).into()))
        };
        let (mut services, mut controls): (Vec<_>, Vec<_>) =
            inside(client, || (0..ROUNDS * CONNECTS).map(pair).unzip());
        let [service, control] = [&mut services, &mut controls].map(|times| quantile(times, 0.5));
        (service * 1e3, service / control)
    }

    fn stop_kube_proxy(&self) {
        self.cluster.select_kube_proxy_nodes(&json!({"kube-proxy": "on"}));
        for node in self.cluster.all_nodes() {
            wait_until("kube-proxy has stopped", TIMEOUT, || {
                node.processes("kube-proxy").unwrap().is_empty()
            });
        }
    }

    /// Removes kube-proxy's rules. Tartan must serve Services for that, so this enables `services` first.
    fn remove_rules(&self) {
        self.cluster.edit_network(&json!({"services": true}));
        wait_until("the rules are removed", TIMEOUT, || {
            self.cluster.kubectl(&["tartan", "remove-kube-proxy-rules"]).is_ok()
        });
    }

    fn measure_kube_proxy(&self, mode: &str) -> Figures {
        self.cluster.edit_network(&json!({"services": false}));
        // kube-proxy must start on a node without rules. The agents hold a change that stops all Services, until it is confirmed.
        let network = self.cluster.json(&["get", "clusternetwork", "default"]);
        let confirmation = format!("tartan.dev/confirm={}", network["metadata"]["generation"]);
        self.cluster.ok(&["annotate", "--overwrite", "clusternetwork", "default", &confirmation]);
        for node in self.cluster.all_nodes() {
            wait_until("Tartan's table is gone", TIMEOUT, || {
                !node.shell("nft list tables").unwrap().contains("tartan.services")
            });
        }
        let config =
            self.cluster.ok(&["--namespace=kube-system", "get", "configmap", "kube-proxy", "--output=yaml"]);
        let config = config.replace("    mode: iptables", &format!("    mode: {mode}"));
        feed(&mut self.cluster.control().kubectl(&["replace", "--filename=-"]), &config).unwrap();
        let figures = self.measure("kube-proxy", || {
            self.cluster
                .select_kube_proxy_nodes(&json!({"kube-proxy": null, "kubernetes.io/hostname": "n1"}));
        });
        assert_eq!(self.node.shell("nft list tables").unwrap().contains("kube-proxy"), mode == "nftables");
        self.stop_kube_proxy();
        self.remove_rules();
        figures
    }
}

#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn five_thousand_services() {
    let Some(cluster) = Shared::bare(Options::default()) else { return };
    cluster.installed(&["--preset", "canal"]);
    let namespace = cluster.namespace("bench");
    let pods = namespace.pods(&["client@n1", "one@n1", "two@n1"]);
    pods.iter().for_each(|pod| pod.answer().unwrap());
    let listen = |pod: &RunningPod| {
        inside(&pod.netns, || TcpListener::bind((Ipv4Addr::UNSPECIFIED, QUIET_PORT)).unwrap())
    };
    let listeners: Vec<TcpListener> = pods.iter().map(listen).collect();
    listeners.iter().for_each(|listener| listener.set_nonblocking(true).unwrap());
    let [node, _] = cluster.nodes();
    let bench = Bench { cluster: &cluster, node, pods, listeners };
    bench.stop_kube_proxy();
    bench.remove_rules();
    bench.create();
    let tartan = bench.measure("tartand", || {
        bench.node.signal("tartand", Signal::SIGKILL).unwrap();
        // Deleting the table fails while an agent owns it, so success means that the next agent starts without the table.
        wait_until("the table is deleted", TIMEOUT, || {
            bench.node.shell("nft delete table inet tartan.services").is_ok()
        });
    });
    let others = ["iptables", "nftables"].map(|mode| bench.measure_kube_proxy(mode));
    report(&tartan, &others);
}

fn report(tartan: &Figures, others: &[Figures; 2]) {
    section(
        "Services",
        &format!(
            "One Kubernetes cluster with the preset `canal` has {SERVICES} Services with two endpoints each. The real kube-proxy and \
             Tartan serve the node of the client and the endpoints in turn. The start counts from the start of the process, on a node \
             without rules. A change counts from the start of `kubectl` (p50 of {CHANGES}). A connect is the p50 of {}, and its ratio \
             compares it with connects to 127.0.0.1 that alternate with it. Tartan's memory is that of the whole agent, which runs \
             in addition to kube-proxy in the other columns.",
            ROUNDS * CONNECTS
        ),
    );
    println!(
        "| Measurement ↓ | Tartan | kube-proxy, iptables | kube-proxy, nftables | Aim |\n|---|---|---|---|---|"
    );
    let row = |what: &str, show: &dyn Fn(&Figures) -> String, aim: String| {
        println!("| {what} | {} | {} | {} | {aim} |", show(tartan), show(&others[0]), show(&others[1]));
    };
    let beats = |is_better: &dyn Fn(&Figures) -> bool, text: &str| aim(text, others.iter().all(is_better));
    let start = |it: &Figures| format!("{:.1} s", it.start.as_secs_f64());
    row("Start, until all Services work", &start, beats(&|it| tartan.start < it.start, "fastest"));
    let change = |it: &Figures| format!("{:.0} ms", it.change_ms);
    row(
        "Endpoint change, until the first connection",
        &change,
        beats(&|it| tartan.change_ms < it.change_ms, "fastest"),
    );
    let connect = |it: &Figures| format!("{:.1} µs, ratio {:.2}", it.connect_us, it.connect_ratio);
    row(
        "Connect",
        &connect,
        beats(&|it| tartan.connect_ratio <= it.connect_ratio * 1.1, "within 10 % of the best ratio"),
    );
    row("Resident memory", &|it| megabytes(it.resident_kib), String::new());
    println!("BENCH-END");
}

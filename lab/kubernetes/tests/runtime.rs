//! Tests with containerd on a single node, without Kubernetes. This containerd also sends the CNI plugin the STATUS command.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

mod common;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::process::Command;
use std::thread;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::Value;
use tartan_kubernetes::cri::{Details, NewPod};
use tartan_kubernetes::{Cache, Cluster, Node, RunningPod, WORKSPACE, feed, run};
use tartan_model::Family;
use tartan_netlab::names::LabName;
use tartan_netlab::wire::{self, Layout};
use tartan_scenarios::{lock, wait_until};

use common::ask;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of pods that are created concurrently.
const PODS: usize = 30;
const CONFIG: &str = "node_name = \"n1\"\ninterface = \"eth0\"\ncni_config_dir = \"/etc/cni/net.d\"\n";
const NETWORK: &str = "apiVersion: tartan.dev/v1alpha1\nkind: ClusterNetwork\nmetadata: {name: default}\n\
                       spec: {preset: canal, pools: [{cidr: 10.244.0.0/16}]}\n";

/// A node that runs the agent as a plain process, not in a pod.
struct Host {
    lab: LabName,
    node: Node,
}

impl Host {
    fn up(cache: &Cache) -> Host {
        let lab: LabName = format!("runtime-{}", std::process::id()).parse().unwrap();
        let host = Host { node: Node::new(&lab, cache, "n1", 0), lab };
        let layout = Layout::plain(Family::Ipv4);
        wire::create(&host.lab, layout).unwrap();
        host.node.boot(layout).unwrap();
        host.node.import(&cache.image("plain")).unwrap();
        for folder in ["/etc/tartan", "/var/lib/tartan", "/opt/cni/bin"] {
            fs::create_dir_all(host.node.file(folder).unwrap()).unwrap();
        }
        fs::write(host.node.file("/etc/tartan/tartand.toml").unwrap(), CONFIG).unwrap();
        host.tartan(&["install-cni"]);
        host.start_agent();
        wait_until("the agent accepts the network", WAIT_TIMEOUT, || {
            feed(&mut host.command(&["apply", "--file", "-"]), NETWORK).is_ok()
        });
        host
    }

    fn start_agent(&self) {
        self.node.spawn(&[&format!("{WORKSPACE}/tartand")]).unwrap();
    }

    /// Returns a command that runs `tartan` on the node with these arguments.
    fn command(&self, words: &[&str]) -> Command {
        let tartan = format!("{WORKSPACE}/tartan");
        self.node.command(&[&[tartan.as_str()], words].concat()).unwrap()
    }

    /// Runs `tartan` on the node and returns its output. Panics on failure.
    fn tartan(&self, words: &[&str]) -> String {
        run(&mut self.command(words)).unwrap()
    }

    /// Returns the runtime's reason why the network is not ready, or `None` if it is ready.
    fn network(&self) -> Option<String> {
        self.node.cri().unwrap().status().unwrap().1
    }

    /// Returns the number of pod interfaces that the agent knows.
    fn interfaces(&self) -> usize {
        let rows: Value = serde_json::from_str(&self.tartan(&["endpoints", "--output=json"])).unwrap();
        rows.as_array().unwrap().len()
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if thread::panicking() {
            let log = fs::read_to_string(self.node.folder().join("tartand.log"));
            eprintln!("{}", log.unwrap_or_default());
        }
        Cluster::down(&self.lab).map_or_else(|error| eprintln!("{error:#}"), drop);
    }
}

fn pod(number: usize) -> NewPod {
    NewPod { namespace: "default".into(), name: format!("p{number}"), ..NewPod::default() }
}

/// Creates a pod with a host port and a bandwidth limit, as a kubelet would request them. Checks that both take effect and that
/// the pod survives a restart of the runtime.
fn check_host_port_and_bandwidth_limit(host: &Host) {
    let limit = ("kubernetes.io/ingress-bandwidth".to_owned(), "10M".to_owned());
    let wishes = NewPod { ports: vec![(8080, 80)], annotations: BTreeMap::from([limit]), ..pod(PODS + 1) };
    let id = host.node.cri().unwrap().run(&wishes).unwrap();
    let Details { addresses, pid } = host.node.cri().unwrap().details(&id).unwrap();
    let name = format!("default/{}", wishes.name);
    let netns = host.node.netns_of(pid).unwrap();
    let running = RunningPod { name: name.parse().unwrap(), node: "n1".into(), addresses, netns };
    running.answer().unwrap();
    let address = Layout::plain(Family::Ipv4).node_address(0).unwrap().address();
    let leads_there = || {
        let answer = ask(&host.node.netns(), address, 8080);
        answer.is_some_and(|answer| answer.starts_with(&format!("{name} ")))
    };
    assert!(leads_there(), "the host port reaches the pod");
    let limits = run(&mut host.node.command(&["tc", "qdisc", "show"]).unwrap()).unwrap();
    assert!(limits.contains("rate 10Mbit"), "{limits}");

    host.node.restart("containerd").unwrap();
    assert!(leads_there(), "the pod survives the restart");
    let runtime = host.node.cri().unwrap();
    runtime.stop(&id).unwrap();
    runtime.remove(&id).unwrap();
    assert_eq!(host.interfaces(), 0);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn the_newest_runtime_makes_and_removes_pods() {
    let cache = Cache::of_user().unwrap();
    if let Some(why) = cache.lacks() {
        println!("SKIPPED: {why}");
        return;
    }
    let _lock = lock();
    let host = Host::up(&cache);
    wait_until("the network is ready", WAIT_TIMEOUT, || host.network().is_none());

    // The runtime must keep reporting the network as ready while the agent is down. Otherwise a kubelet would evict all pods.
    host.node.signal("tartand", Signal::SIGTERM).unwrap();
    let answers = || run(&mut host.command(&["status"])).is_ok();
    wait_until("the agent has ended", WAIT_TIMEOUT, || {
        host.node.shell("flock --nonblock /var/lib/tartan/tartand.lock true").is_ok()
    });
    assert_eq!(host.network(), None);
    host.start_agent();
    wait_until("the agent is back", WAIT_TIMEOUT, answers);

    let make = |number| {
        let runtime = host.node.cri().unwrap();
        let id = runtime.run(&pod(number)).unwrap();
        (runtime.details(&id).unwrap().addresses, id)
    };
    let made: Vec<(Vec<IpAddr>, String)> = thread::scope(|scope| {
        let threads: Vec<_> = (0..PODS).map(|number| scope.spawn(move || make(number))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    let addresses: BTreeSet<&Vec<IpAddr>> = made.iter().map(|(addresses, _)| addresses).collect();
    assert_eq!((addresses.len(), host.interfaces()), (PODS, PODS));
    let runtime = host.node.cri().unwrap();
    for (_, id) in &made {
        // A kubelet may stop the same pod several times.
        for _ in 0..2 {
            runtime.stop(id).unwrap();
        }
        runtime.remove(id).unwrap();
    }
    assert_eq!(host.interfaces(), 0);

    // If the agent does not answer, the runtime kills the plugin when its request times out.
    host.node.signal("tartand", Signal::SIGSTOP).unwrap();
    let late = runtime.run_within(&pod(PODS), Duration::from_secs(3));
    host.node.signal("tartand", Signal::SIGCONT).unwrap();
    assert!(late.is_err(), "{late:?}");
    wait_until("the timed-out pod is cleaned up", WAIT_TIMEOUT, || {
        host.interfaces() == 0 && runtime.list().unwrap().iter().all(|pod| !pod.is_ready)
    });
    let id = runtime.run(&NewPod { attempt: 1, ..pod(PODS) }).unwrap();
    assert_eq!(host.interfaces(), 1);
    runtime.stop(&id).unwrap();
    assert_eq!(host.interfaces(), 0);
    check_host_port_and_bandwidth_limit(&host);
}

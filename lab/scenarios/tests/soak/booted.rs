//! Tests on hosts that boot with the real systemd, network managers, firewalls, Docker and etcd.

use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use tartan_scenarios::booted_hosts::BootedHosts;
use tartan_scenarios::inside;
use tartan_scenarios::policies::only_from;

use super::row;

const HOSTS: [&str; 3] = ["n1", "n2", "n3"];
const PROBE_INTERVAL: Duration = Duration::from_millis(30);
/// How long after the other hosts etcd's host boots.
const DELAY: Duration = Duration::from_secs(80);
const FIREWALL: &str = "\
{apiVersion: projectcalico.org/v3, kind: KubeControllersConfiguration, metadata: {name: default},
 spec: {controllers: {node: {hostEndpoint: {autoCreate: Enabled}}}}}
---
{apiVersion: projectcalico.org/v3, kind: GlobalNetworkPolicy, metadata: {name: nodes},
 spec: {selector: role == 'node', ingress: [{action: Allow, protocol: ICMP}]}}
";
/// Starts a server on the denied port 6379, and one on the failsafe port 22, as early as the host can.
const SERVERS: &str = r"
for port in 22 6379; do
  printf '[Unit]\nDefaultDependencies=no\n[Service]\nExecStart=busybox httpd -f -p %s\n[Install]\nWantedBy=sysinit.target\n' $port \
    >/etc/systemd/system/server$port.service
  systemctl enable --now server$port
done
if systemctl is-active firewalld; then
  for how in --permanent -q; do firewall-cmd $how --add-port=6379/tcp --add-port=8080/tcp; done
fi";

/// Runs `work` while a client on the LAN connects to each target every 30 ms. Returns the numbers of attempts and successes.
fn probing<const N: usize>(lan: &Path, targets: [&str; N], work: impl FnOnce()) -> [(usize, usize); N] {
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let is_done = AtomicBool::new(false);
    let probe = |target: &str| {
        let target: SocketAddr = target.parse().unwrap();
        let (mut attempts, mut reached) = (0, 0);
        while !is_done.load(Ordering::Relaxed) {
            let start = Instant::now();
            attempts += 1;
            reached += usize::from(TcpStream::connect_timeout(&target, PROBE_INTERVAL).is_ok());
            sleep(PROBE_INTERVAL.saturating_sub(start.elapsed()));
        }
        (attempts, reached)
    };
    thread::scope(|scope| {
        let stop = Stop(&is_done);
        let probes = targets.map(|target| scope.spawn(move || inside(lan, || probe(target))));
        work();
        drop(stop);
        probes.map(|probe| probe.join().unwrap())
    })
}

fn address(hosts: &BootedHosts, host: &str, container: &str) -> String {
    let format = "{{.NetworkSettings.Networks.tartan.IPAddress}}";
    hosts.run(host, &format!("docker inspect -f '{format}' {container}")).trim().into()
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn power_cut_with_a_late_store() {
    let start = Instant::now();
    let mut hosts =
        BootedHosts::install(&["systemd-networkd etcd", "NetworkManager firewalld", "networking"]);
    hosts.run("n1", "tartan init --preset canal --store etcd://192.0.2.1");
    for host in HOSTS {
        hosts.run(host, "tartan join --open-firewall etcd://192.0.2.1");
        hosts.run(host, &format!("tartan node label {host} role=node\n{SERVERS}"));
        hosts.wait_for(host, "docker network inspect tartan");
    }
    hosts.run(
        "n1",
        &format!("tartan apply --wait -f - <<'END'\n{FIREWALL}---\n{}END", only_from("db", &["web"])),
    );
    // The client `other` connects all the time, and records any success in its file system.
    let run = "docker run -d --restart always --network tartan";
    hosts.run("n2", &format!("{run} --name db -l app=db -p 8080:80 busybox httpd -f -h /etc"));
    let db = address(&hosts, "n2", "db");
    let connect = format!(
        "while :; do (timeout 1 wget -qO /dev/null {db}/hostname && touch /reached) & usleep 30000; done"
    );
    hosts.run("n3", &format!("{run} --init --name other -l app=other busybox sh -c '{connect}'"));
    let containers = [("n1", "job"), ("n2", "cache"), ("n3", "web"), ("n3", "idle")];
    for (host, name) in containers {
        hosts.run(host, &format!("{run} --name {name} -l app={name} busybox sleep 9999"));
    }
    hosts.run(
        "n3",
        "docker run -d --restart always --network container:web --name sidecar busybox sleep 9999",
    );
    let fetch = |client: &str| format!("docker exec {client} timeout 2 wget -qO- {db}/hostname");
    hosts.wait_for("n3", &fetch("web"));
    // The same loop does record a success in a client that the policy admits.
    hosts.run("n3", &format!("docker exec web timeout 1 sh -c '{connect}' || docker exec web ls /reached"));
    let addresses = |hosts: &BootedHosts| {
        [("n2", "db"), ("n3", "web"), ("n3", "other")].map(|(host, name)| address(hosts, host, name))
    };
    let before = addresses(&hosts);
    // The name of n3 changes at its next boot.
    hosts.run("n3", "echo web1 >/etc/hostname; sleep 2");

    let targets = ["192.0.2.1:6379", "192.0.2.2:6379", "192.0.2.3:6379", "192.0.2.2:8080", "192.0.2.3:22"];
    let mut recovery = Duration::ZERO;
    let [n1, n2, n3, published, failsafe] = probing(&hosts.lan(), targets, || {
        HOSTS.iter().for_each(|host| hosts.cut_power(host));
        let booted = Instant::now();
        hosts.boot("n2");
        hosts.boot("n3");
        hosts.wait_for("n2", "[ $(docker ps -q | wc -l) = 2 ]");
        hosts.wait_for("n3", "[ $(docker ps -q | wc -l) = 4 ]");
        assert_eq!(addresses(&hosts), before);
        hosts.wait_for("n3", &fetch("web"));
        recovery = booted.elapsed();
        assert_ne!(hosts.attempt("n3", &fetch("idle")).code, 0);
        hosts.run("n3", "[ $(hostname) = web1 ]; tartan status | grep 'copy of the store'");
        sleep(DELAY.checked_sub(booted.elapsed()).expect("all containers run before etcd"));

        hosts.boot("n1");
        hosts.wait_for("n1", "[ $(docker ps -q | wc -l) = 1 ]");
        HOSTS.iter().for_each(|host| hosts.wait_for(host, "tartan status"));
        hosts.run("n3", &fetch("web"));
        hosts.run("n3", "if docker exec other ls /reached; then exit 1; fi");
        HOSTS.iter().for_each(|host| {
            drop(hosts.run(host, "if journalctl -b -u tartand | grep 'another program'; then exit 1; fi"))
        });

        // The package's patterns match Tartan's interfaces, and not an administrator's.
        hosts.run(
            "n1",
            r"printf '[Match]\nName=td*\n' >/etc/systemd/network/50-own.network; networkctl reload",
        );
        hosts.run("n1", "ip link add td0 type veth peer name td0123456789abc");
        hosts.wait_for("n1", "networkctl status td0 | grep 50-own");
        hosts.run("n1", "sleep 1; networkctl list td0123456789abc | grep unmanaged");

        // A typo fails the reload, and leaves the host closed although no agent starts.
        hosts.run("n3", "echo 'log_level = \"debug\"' >>/etc/tartan/tartand.toml");
        assert_ne!(hosts.attempt("n3", "systemctl reload tartand").code, 0);
        hosts.run("n3", "tartan status | grep log_level");
        hosts.cut_power("n3");
        hosts.boot("n3");
        hosts.wait_for("n3", "ping -c1 -W1 192.0.2.254");
        hosts.run("n3", "sleep 3; systemctl is-active tartand-firewall; bash -c '</dev/tcp/127.0.0.1/6379'");
    });
    assert_eq!([n1, n2, n3, published].map(|(_, reached)| reached), [0; 4]);
    assert!(failsafe.1 > 100, "{failsafe:?}");
    let figure = format!(
        "containers ran after {} s; 0 of {} probes reached a denied port",
        recovery.as_secs(),
        n1.0 + n2.0 + n3.0 + published.0
    );
    row("three hosts boot after a power cut, etcd's host 80 s late", &figure, "before etcd; none", start);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn the_printed_firewall_steps_let_a_host_join() {
    const PASSWORD: &str = "/etc/tartan/secrets/encryption/password";
    let start = Instant::now();
    let hosts = BootedHosts::install(&["systemd-networkd", "NetworkManager firewalld", "networking ufw"]);
    hosts.run("n1", &format!("tartan init --preset weave; cp {PASSWORD} /site"));
    hosts.wait_for("n1", "docker run -d --network tartan --name web busybox httpd -f -h /etc");
    hosts.run("n3", "ufw --force enable");
    for (host, list) in [("n2", "firewall-cmd --list-all-zones"), ("n3", "ufw status")] {
        hosts.run(host, &format!("install -D -m 600 /site/password {PASSWORD}"));
        let rules = hosts.run(host, list);
        // The pools are known only after the join, so there may be a second set of steps.
        for round in 0..3 {
            let joined = hosts.attempt(host, "tartan join 192.0.2.1");
            assert!(round > 0 || hosts.run(host, list) == rules, "the firewall was changed without consent");
            let output = format!("{}{}", joined.stdout, joined.stderr);
            let Some((_, steps)) = output.split_once("with --open-firewall, or run: ") else {
                assert!(round > 0 && joined.code == 0, "{joined:?}");
                break;
            };
            assert!(round < 2, "{output}");
            hosts.run(host, steps.lines().next().unwrap());
        }
        hosts.run(host, "grep 169.254.1.53 /etc/docker/daemon.json; systemctl restart docker");
        hosts.wait_for(host, "docker run --rm --network tartan busybox timeout 3 wget -qO- web/hostname");
        hosts.wait_for(host, "tartan status");
    }
    row("the printed steps for firewalld and ufw, then `join`", "both hosts joined", "join succeeds", start);
}

//! Tests of the `wireguard` path on Debian's kernels.
//!
//! `cargo xtask kernels` downloads the files that the virtual machines need. Without these files, the tests are skipped.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use etherparse::PacketBuilder;
use nix::sys::signal::Signal;
use serde_json::json;
use tartan_kernel::{PacketSocket, netns};
use tartan_scenarios::policies::apply;
use tartan_scenarios::{Lab, Place, Probes, SECRET, Wire, inside, programs, wait_until};
use tartan_vm::test_on_each_release;

use crate::encryption::end_without_loss;
use crate::node_keys::{assert_private_keys_are_hidden, assert_removal_revokes};
use crate::transfer::Transfer;
use crate::{
    PROBE_INTERVAL, WAIT_TIMEOUT, fault, lab, peer, remove_fault, set, wait_for_failover, wait_for_path,
};

/// Maximum time for the virtual machines of one test.
const LIMIT: Duration = Duration::from_secs(1800);
const NODES: [&str; 2] = ["n1", "n2"];
const KILLS: usize = 20;
const PORT: u16 = 7000;

/// Returns the path of a copy of Debian's `wg` program that is accessible inside the virtual machines.
fn wg_program() -> PathBuf {
    programs().join("wg")
}

fn run_on_each_release(test: &str) {
    fs::copy("/usr/bin/wg", wg_program()).expect("the package wireguard-tools");
    let outcome = test_on_each_release(test, &[programs()], &["br_netfilter", "tun"], LIMIT);
    outcome.unwrap_or_else(|error| panic!("{error:#}"));
}

#[test]
fn pods_reach_each_other_through_wireguard_on_both_releases() {
    run_on_each_release("wireguard::as_only_path");
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn wireguard_replaces_blocked_esp_on_both_releases() {
    run_on_each_release("wireguard::without_esp");
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn wireguard_comes_first_if_it_is_listed_on_both_releases() {
    run_on_each_release("wireguard::with_esp");
}

fn wg(lab: &Lab, node: &str, words: &[&str]) -> String {
    lab.on_node(node, &[&[wg_program().to_str().unwrap()], words].concat())
}

/// Returns the key and the allowed ranges of a node's only peer, as `wg` shows them.
fn shown_peer(lab: &Lab, node: &str) -> Option<(String, BTreeSet<String>)> {
    let text = wg(lab, node, &["show", "tartan-wg", "allowed-ips"]);
    let mut words = text.split_whitespace().map(str::to_owned);
    (text.lines().count() == 1).then_some((words.next()?, words.collect()))
}

/// Waits until `wg` on `n1` lists `n2` with its key, its blocks and its address.
#[track_caller]
fn wait_for_right_peer(lab: &Lab) {
    let key = wg(lab, "n2", &["show", "tartan-wg", "public-key"]).trim().to_owned();
    let ranges = lab.blocks("n1", "n2").into_iter().chain(["172.30.0.2/32".into()]).collect();
    let expected = Some((key, ranges));
    wait_until(&format!("wg shows {expected:?}"), WAIT_TIMEOUT, || shown_peer(lab, "n1") == expected);
}

fn listen(lab: &Lab, pod: &str, address: IpAddr) -> UdpSocket {
    let socket = inside(&lab.netns(&format!("default_{pod}")), || UdpSocket::bind((address, PORT))).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    socket
}

/// Sends unencrypted packets with the source address of `p2` over the underlay. Returns the number of address families in which
/// such a packet reaches `p1`.
fn forged_arrivals(lab: &Lab) -> usize {
    let mac = lab.on_node("n1", &["ip", "-brief", "link", "show", "eth0"]);
    let mac = mac.split_whitespace().nth(2).unwrap().parse::<tartan_model::Mac>().unwrap().bytes();
    let wire = netns::open(&lab.netns("n2")).unwrap();
    let wire = PacketSocket::open_in(wire.as_fd(), &"eth0".parse().unwrap()).unwrap();
    let arrives = |(from, to): &(IpAddr, IpAddr)| {
        let (server, ethernet, mut frame) =
            (listen(lab, "p1", *to), PacketBuilder::ethernet2([2; 6], mac), Vec::new());
        let packet = match (from, to) {
            (IpAddr::V4(from), IpAddr::V4(to)) => ethernet.ipv4(from.octets(), to.octets(), 64),
            (IpAddr::V6(from), IpAddr::V6(to)) => ethernet.ipv6(from.octets(), to.octets(), 64),
            _ => panic!("both pods list their addresses in the same order"),
        };
        packet.udp(PORT, PORT).write(&mut frame, b"forged").unwrap();
        wire.send(&frame).unwrap();
        server.recv(&mut [0; 8]).is_ok()
    };
    lab.addresses("default/p2").into_iter().zip(lab.addresses("default/p1")).filter(arrives).count()
}

/// Checks that a pod, a node and an external client reach a Service whose endpoint is on `n2`. All three go through `n1`.
fn check_service(lab: &Lab) {
    let ports = json!([{"port": PORT, "protocol": "UDP", "nodePort": 30_700}]);
    let spec = json!({"type": "NodePort", "ipFamilyPolicy": "RequireDualStack", "selector": {"app": "db"}, "ports": ports});
    lab.lab(&["pod", "add", "db", "--node", "n2", "--label", "app=db"]).ok();
    apply(
        lab,
        &json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "db"}, "spec": spec}).to_string(),
    );
    let addresses: Vec<IpAddr> =
        serde_json::from_value(lab.ask("n1", &["services"])[0]["addresses"].take()).unwrap();
    let wire = Wire::listen(lab, 2);
    let inner = addresses
        .iter()
        .flat_map(|address| ["default_p1", "n1"].map(|from| (from, SocketAddr::new(*address, PORT))));
    for (from, to) in inner.chain([("wire", "172.30.0.1:30700".parse().unwrap())]) {
        let endpoint =
            lab.addresses("default/db").into_iter().find(|it| it.is_ipv4() == to.is_ipv4()).unwrap();
        let (server, any) = (listen(lab, "db", endpoint), if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" });
        wait_until(&format!("{to} answers {from}"), WAIT_TIMEOUT, || {
            let client = inside(&lab.netns(from), || UdpSocket::bind(any)).unwrap();
            client.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
            // The external client's packets are not encrypted, so they must not contain the secret.
            let payload = if from == "wire" { b"outside" } else { SECRET };
            let asked = client.send_to(payload, to).and_then(|_| server.recv_from(&mut [0; 64]));
            asked
                .and_then(|(_, source)| server.send_to(payload, source))
                .and_then(|_| client.recv(&mut [0; 64]))
                .is_ok()
        });
    }
    assert_unreadable(wire);
}

#[track_caller]
fn assert_unreadable(wire: Wire) {
    let heard = wire.end();
    assert!(heard.frames > 20 && heard.secrets == 0, "{heard:?}");
}

fn check_repairs(lab: &Lab) {
    let (key, _) = shown_peer(lab, "n1").unwrap();
    wg(
        lab,
        "n1",
        &["set", "tartan-wg", "peer", &key, "allowed-ips", "10.9.9.0/24", "endpoint", "172.30.9.9:1"],
    );
    wait_for_right_peer(lab);
    lab.on_node("n1", &["ip", "link", "delete", "tartan-wg"]);
    wait_until("the device is back", WAIT_TIMEOUT, || {
        lab.on_node("n1", &["ip", "link"]).contains("tartan-wg")
    });
    wait_for_right_peer(lab);
    lab.end_agent("n2", Signal::SIGTERM);
    fs::remove_file(lab.file("n2", "state").join("wireguard.key")).unwrap();
    lab.start_healthy("n2");
    wait_until("n1 has the new key", WAIT_TIMEOUT, || {
        shown_peer(lab, "n1").is_some_and(|(new, _)| new != key)
    });
    wait_for_right_peer(lab);
    wait_for_wireguard(lab);
}

/// Waits until both nodes use WireGuard. A path that has failed several times must first carry probes for up to 64 s.
#[track_caller]
fn wait_for_wireguard(lab: &Lab) {
    wait_until("both nodes use WireGuard", WAIT_TIMEOUT * 4, || {
        std::thread::sleep(Duration::from_millis(500));
        [peer(lab, "n1", "n2"), peer(lab, "n2", "n1")]
            .iter()
            .all(|it| it["path"] == "wireguard" && it["health"] == "works")
    });
    assert!(lab.full_within(WAIT_TIMEOUT).is_some());
}

#[test]
#[ignore = "runs in a virtual machine, by a test above"]
fn without_esp() {
    let begin = Instant::now();
    let step = |what: &str| println!("{:>6.1} s: {what}", begin.elapsed().as_secs_f64());
    fs::create_dir_all("/etc/modprobe.d").unwrap();
    fs::write("/etc/modprobe.d/no-esp.conf", "install esp4 /bin/false\ninstall esp6 /bin/false\n").unwrap();
    // Without BPF programs, an agent starts several times faster in an emulated machine.
    let options =
        "--preset canal --nodes 2 --pods 1 --family dual --set authentication=nodeKeys --set fastPath=off";
    let lab = lab(&options.split(' ').collect::<Vec<_>>());
    NODES.iter().for_each(|node| lab.configure(node, "guards = \"nftables\""));
    lab.on_node("n1", &["sysctl", "-qw", "net.ipv4.conf.all.rp_filter=2"]);
    assert_eq!(forged_arrivals(&lab), 2, "without encryption");
    set(&lab, "encryption", "required".into());
    wait_for_wireguard(&lab);
    assert_eq!(peer(&lab, "n1", "n2")["cipher"], "chacha20-poly1305");
    assert!(!lab.status("n1")["conditions"].to_string().contains("IpsecUnusable"));
    wait_for_right_peer(&lab);
    assert_eq!(forged_arrivals(&lab), 0);
    assert_private_keys_are_hidden(&lab, "n1", &["sleeve.key", "wireguard.key"]);
    step("WireGuard carries both families, and forgeries are dropped");

    let streams = Probes::between_all(&lab, &["p1", "p2"], PROBE_INTERVAL * 4);
    for (kill, node) in NODES.iter().cycle().take(KILLS).enumerate() {
        // Capture only during the first kill, because a capture uses most of an emulated machine's CPU time.
        let wire = (kill == 0).then(|| Wire::listen(&lab, 2));
        lab.end_agent(node, Signal::SIGKILL);
        lab.start_agent(node);
        std::thread::sleep(Duration::from_secs(1));
        lab.wait_until_healthy(&[node]);
        wire.into_iter().for_each(assert_unreadable);
        step(&format!("the agent of {node} is back"));
    }
    step(&format!(
        "agents were killed {KILLS} times, and none of {} packets was lost",
        streams.assert_none_lost(100)
    ));

    fault(&lab, "block-udp 8477");
    wait_for_failover(&lab, NODES, "sleeve");
    wait_until("status names the port", WAIT_TIMEOUT, || lab.verb("n1", &["status"]).stdout.contains("8477"));
    remove_fault(&lab, "block-udp 8477");
    wait_for_wireguard(&lab);
    step("traffic moved to the sleeve and back");
    check_service(&lab);
    step("Services work, and nothing was readable");
    check_repairs(&lab);
    step("the device was repaired, and a key replaced");
    assert_removal_revokes(&lab, || lab.end_agent("n2", Signal::SIGKILL));
    step("a removed node is shut out");
    lab.down();
}

#[test]
#[ignore = "runs in a virtual machine, by a test above"]
fn with_esp() {
    let begin = Instant::now();
    let step = |what: &str| println!("{:>6.1} s: {what}", begin.elapsed().as_secs_f64());
    let options = "--preset calico --nodes 2 --pods 1 --set authentication=nodeKeys --set encryption=required --set paths=[vxlan]";
    let lab = lab(&options.split(' ').collect::<Vec<_>>());
    let is_on_ipsec = |row: serde_json::Value| row["path"] == "vxlan" && row["sealed"] == true;
    wait_until("IPsec comes first", WAIT_TIMEOUT, || {
        is_on_ipsec(peer(&lab, "n1", "n2")) && is_on_ipsec(peer(&lab, "n2", "n1"))
    });
    // Open the connection before the path changes, so that the fast path has already cached it.
    let transfer = Transfer::start(&Place::pod(&lab, "p1"), &Place::pod(&lab, "p2"));
    transfer.wait_until_flowing();
    set(&lab, "paths", json!(["wireguard"]));
    wait_for_path(&lab, NODES, "wireguard");
    transfer.wait_until_flowing();
    transfer.finish();
    wait_for_wireguard(&lab);
    step("a listed WireGuard comes first");

    let streams = Probes::between_all(&lab, &["p1", "p2"], PROBE_INTERVAL * 2);
    let block: tartan_model::Cidr = lab.blocks("n1", "n1")[0].parse().unwrap();
    let address = block.nth(10).unwrap();
    let annotations = json!({"cni.projectcalico.org/ipAddrs": json!([address]).to_string()});
    apply(&lab, &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "guest", "annotations": annotations}}).to_string());
    lab.lab(&["pod", "add", "guest", "--node", "n2"]).ok();
    assert!(lab.full_within(WAIT_TIMEOUT).is_some());
    let is_allowed =
        || shown_peer(&lab, "n1").is_some_and(|(_, ranges)| ranges.contains(&format!("{address}/32")));
    assert!(is_allowed());
    lab.lab(&["pod", "rm", "guest"]).ok();
    wait_until("the borrowed address is no longer allowed", WAIT_TIMEOUT * 4, || !is_allowed());
    end_without_loss(streams);
    step("a borrowed address came and went");

    set(&lab, "wireguardFallback", false.into());
    set(&lab, "paths", json!(["vxlan"]));
    wait_for_path(&lab, NODES, "vxlan");
    wait_until("the device is removed", WAIT_TIMEOUT, || {
        !lab.on_node("n1", &["ip", "link"]).contains("tartan-wg")
    });
    assert!(lab.full_within(WAIT_TIMEOUT).is_some());
    step("the device is gone");
    let _other = inside(&lab.netns("n1"), || UdpSocket::bind("0.0.0.0:8477")).unwrap();
    set(&lab, "wireguardFallback", true.into());
    wait_until("the busy port is reported", WAIT_TIMEOUT, || {
        lab.verb("n1", &["status"]).stdout.contains("wireguard_port")
    });
    assert_removal_revokes(&lab, || lab.end_agent("n2", Signal::SIGKILL));
    assert_eq!(lab.on_node("n1", &["ip", "xfrm", "state", "list", "nokeys"]), "");
    step("a removed node's IPsec keys are gone");
    lab.down();
}

#[test]
#[ignore = "runs in a virtual machine, by a test above"]
fn as_only_path() {
    let options = "--preset flannel --nodes 2 --pods 1 --family dual --set authentication=nodeKeys --set encryption=required \
                   --set paths=[wireguard] --set fastPath=off";
    let lab = lab(&options.split(' ').collect::<Vec<_>>());
    wait_for_wireguard(&lab);
    wait_for_right_peer(&lab);
    let received = || -> usize {
        let counters = wg(&lab, "n2", &["show", "tartan-wg", "transfer"]);
        counters.split_whitespace().nth(1).unwrap().parse().unwrap()
    };
    let message = SECRET.repeat(1000 / SECRET.len());
    let count = 20;
    let wire = Wire::listen(&lab, 2);
    for (from, to) in lab.addresses("default/p1").into_iter().zip(lab.addresses("default/p2")) {
        let client = listen(&lab, "p1", from);
        let server = listen(&lab, "p2", to);
        server.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let before = received();
        for _ in 0..count {
            client.send_to(message.as_ref(), (to, PORT)).unwrap();
            assert_eq!(server.recv(&mut [0; 1000]).unwrap(), message.len());
        }
        assert!(received() >= before + count * message.len(), "the packets to {to} took another path");
    }
    assert_unreadable(wire);
}

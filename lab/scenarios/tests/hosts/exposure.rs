//! Tests who reaches pods from outside the cluster, and what pods reach on their node and in the store.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::json;
use tartan_scenarios::policies::{add_pods, apply, only_from};
use tartan_scenarios::{Lab, Place, inside, wait_until};

use crate::{OUTSIDE, sh};

const PORT: u16 = 7000;

fn up(options: &str) -> Lab {
    let options = format!("--nodes 2 --pods 1 {options}");
    Lab::up("t-exposed", &options.split(' ').collect::<Vec<_>>())
}

#[test]
fn outside_machines_reach_pods_only_where_the_network_routes_them_on_purpose() {
    for (options, is_open) in [
        ("--preset flannel", false),
        ("--preset flannel --set paths=[direct]", false),
        ("--preset weave", false),
        ("--preset canal --set masquerade=false", true),
        ("--preset calico", true),
    ] {
        let lab = up(options);
        let outside = Place { netns: lab.netns("outside"), address: OUTSIDE.parse().unwrap() };
        let [near, far] = ["p1", "p2"].map(|pod| Place::pod(&lab, pod));
        sh(&lab, "wire", &format!("ip route replace {} via 172.30.0.1", near.address));
        let is_allowed = || lab.verb("n1", &["explain", OUTSIDE, "p1:7000"]).code == 0;
        assert_eq!((outside.reaches(&near, PORT), is_allowed()), (is_open, is_open), "{options}");
        assert!(far.reaches(&near, PORT), "{options}");
        lab.on_node("n2", &["ping", "-c1", "-W5", &near.address.to_string()]);
        if is_open {
            continue;
        }
        assert!(sh(&lab, "n1", "nft list set inet tartan.exposure denied_unpublished").contains("eth0"));
        let mut network = lab.ask("n1", &["get", "clusternetwork", "default"])[0].take();
        network["spec"]["masqueradeExempt"] = json!([format!("{OUTSIDE}/32")]);
        apply(&lab, &network.to_string());
        assert!(outside.reaches(&near, PORT) && is_allowed(), "{options}");
    }
}

#[test]
fn pods_cannot_reach_an_etcd_without_credentials() {
    for attachment in ["routed", "bridge"] {
        let lab = up(&format!("--store etcd --set attachment={attachment}"));
        let config = std::fs::read_to_string(lab.file("n1", "tartand.toml")).unwrap();
        let url = config.split_once("etcd://").unwrap().1;
        let store: SocketAddr = url.split(['"', '/', ',']).next().unwrap().parse().unwrap();
        let connects = |place: &str| {
            inside(&lab.netns(place), || TcpStream::connect_timeout(&store, Duration::from_secs(1)).is_ok())
        };
        assert!(connects("n1") && !connects("default_p1"), "{attachment}");
        lab.in_pod("p1", &["ping", "-c1", "-W5", &store.ip().to_string()]);
    }
}

#[test]
fn pods_cannot_reach_an_etcd_on_their_node_at_its_link_local_address() {
    for attachment in ["routed", "bridge"] {
        let lab = up(&format!("--store etcd --family dual --set attachment={attachment}"));
        lab.end_agent("n1", Signal::SIGTERM);
        let file = lab.file("n1", "tartand.toml");
        let config = std::fs::read_to_string(&file).unwrap();
        std::fs::write(&file, config.replace("etcd://", "etcd://127.0.0.1:2379,")).unwrap();
        lab.start_healthy("n1");
        let listen = |port| inside(&lab.netns("n1"), || TcpListener::bind(("::", port))).unwrap();
        let _servers = [listen(2379), listen(PORT)];
        let connects = |port: u16| {
            let script = format!("timeout 1 bash -c ': </dev/tcp/fe80::1%eth0/{port}' && echo open || true");
            sh(&lab, "default_p1", &script).contains("open")
        };
        assert!(connects(PORT) && !connects(2379), "{attachment}");
    }
}

/// The rules are those of NodeLocal DNSCache.
#[test]
fn notrack_rules_do_not_let_a_denied_pod_reach_its_node() {
    let lab = Lab::up("t-notrack", &["--preset", "canal", "--nodes", "1", "--pods", "0"]);
    add_pods(&lab, &["denied@n1", "allowed@n1", "free@n1"]);
    sh(
        &lab,
        "n1",
        "ip address add 169.254.20.10/32 dev lo
         iptables-nft -t raw -A PREROUTING -d 169.254.20.10 -p tcp --dport 53 -j NOTRACK
         iptables-nft -t raw -A OUTPUT -s 169.254.20.10 -p tcp --sport 53 -j NOTRACK",
    );
    let cache: SocketAddr = "169.254.20.10:53".parse().unwrap();
    let server = inside(&lab.netns("n1"), || TcpListener::bind(cache)).unwrap();
    let connects = |pod: &str| {
        let connect = || TcpStream::connect_timeout(&cache, Duration::from_secs(1)).is_ok();
        inside(&lab.netns(&format!("default_{pod}")), connect)
    };
    let has_chains = || sh(&lab, "n1", "nft list table inet tartan-policy").contains("chain tracked_in ");
    apply(&lab, &only_from("free", &["allowed"]));
    let [mut denied, mut allowed] = ["default_denied", "default_allowed"].map(|pod| {
        let client = inside(&lab.netns(pod), || TcpStream::connect(cache)).unwrap();
        [client, server.accept().unwrap().0]
    });
    assert!(connects("denied") && !has_chains());
    for (app, rules) in [("denied", json!([])), ("allowed", json!([{"ports": [{"port": 53}]}]))] {
        let spec =
            json!({"podSelector": {"matchLabels": {"app": app}}, "policyTypes": ["Egress"], "egress": rules});
        let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": app}, "spec": spec});
        apply(&lab, &policy.to_string());
    }
    assert!(connects("allowed") && !connects("denied") && connects("free") && has_chains());
    // The node sends the first tracked segment, but is still the server.
    let passes = |[client, server]: &mut [TcpStream; 2]| {
        server.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
        server.write_all(b"a").unwrap();
        client.write_all(b"q").unwrap();
        server.read_exact(&mut [0]).is_ok()
    };
    assert!(passes(&mut allowed) && !passes(&mut denied));
    // The host's rules still apply to a pod without egress policies.
    let tracked = sh(&lab, "n1", "conntrack -L -d 169.254.20.10");
    let is_tracked =
        |pod: &str| tracked.contains(&format!("src={} ", lab.addresses(&format!("default/{pod}"))[0]));
    assert!(is_tracked("allowed") && !is_tracked("free"), "{tracked}");

    lab.verb("n1", &["delete", "networkpolicy", "allowed"]).ok();
    lab.verb("n1", &["delete", "networkpolicy", "denied"]).ok();
    wait_until("the chains are gone", Duration::from_secs(10), || !has_chains());
    assert!(connects("denied"));
}

//! Tests datapaths in two network namespaces on the real kernel.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::process::Command;

use tartan_dataplane::DatapathSetup;
use tartan_kernel::netns;
use tartan_model::Mac;
use tartan_openvswitch::{Datapath, OvsError};

/// A test node. It has no bridge: the veth link to its datapath is used directly instead.
struct Node {
    name: String,
    netns: OwnedFd,
    number: u8,
}

impl Node {
    fn new(number: u8) -> Node {
        let name = format!("tartan-test-ovs-{}-{number}", std::process::id());
        let netns = netns::create(&name).expect("these tests make network namespaces: run them as root");
        Node { name, netns, number }
    }

    fn inside<T: Send>(&self, run: impl FnOnce() -> T + Send) -> T {
        netns::run_in(self.netns.as_fd(), run).unwrap()
    }

    /// Runs `ip` in the node's namespace. Returns true on success.
    fn ip(&self, words: &str) -> bool {
        let done = Command::new("ip").args(["-n", &self.name]).args(words.split(' ')).output().unwrap();
        done.status.success()
    }

    /// Returns true if a ping from this node to `address` is answered within `seconds`.
    fn reaches(&self, address: &str, seconds: &str) -> bool {
        let ping = ["netns", "exec", &self.name, "ping", "-c", "1", "-w", seconds, address];
        Command::new("ip").args(ping).output().unwrap().status.success()
    }

    /// Returns the node's datapath setup, given the other node's underlay address.
    fn setup(&self, other: IpAddr) -> DatapathSetup {
        DatapathSetup {
            link: "tartan.7".parse().unwrap(),
            vni: 7.try_into().unwrap(),
            port: 8472,
            mac: mac(self.number),
            mtu: 1430.try_into().unwrap(),
            remote_macs: [(mac(3 - self.number), other)].into(),
            flood_targets: [other].into(),
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = netns::remove(&self.name);
    }
}

fn mac(number: u8) -> Mac {
    Mac::from_bytes([2, 0, 0, 0, 7, number])
}

#[test]
fn datapaths_forward_frames_without_userspace() {
    let nodes = [1, 2].map(Node::new);
    let [one, two] = &nodes;
    if matches!(one.inside(Datapath::open), Err(OvsError::NoModule)) {
        println!("SKIPPED: this kernel has no module openvswitch");
        return;
    }
    assert!(one.ip(&format!("link add eth0 type veth peer name eth0 netns {}", two.name)));
    for node in &nodes {
        let number = node.number;
        for words in [
            format!("address add 192.0.2.{number}/24 dev eth0"),
            format!("address add 2001:db8::{number}/64 dev eth0 nodad"),
            "link set eth0 up".into(),
        ] {
            assert!(node.ip(&words), "{words}");
        }
    }
    for underlay in ["192.0.2.", "2001:db8::"] {
        for node in &nodes {
            let other = format!("{underlay}{}", 3 - node.number).parse().unwrap();
            // The handle is dropped immediately. The datapath must stay in the kernel.
            node.inside(|| Datapath::open().unwrap().set(Some(&node.setup(other)))).unwrap();
            node.ip(&format!("address add 10.32.0.{}/24 dev tartan.7", node.number));
        }
        // The first ping needs an ARP broadcast, so flooding is tested too.
        assert!(one.reaches("10.32.0.2", "10") && two.reaches("10.32.0.1", "10"), "{underlay}");
        for node in &nodes {
            node.ip("neigh flush dev tartan.7");
        }
    }

    // A deleted link is recreated at the next resync, and a removed MAC address becomes unreachable.
    let mut datapath = one.inside(Datapath::open).unwrap();
    let mut setup = one.setup("192.0.2.2".parse().unwrap());
    one.inside(|| datapath.set(Some(&setup))).unwrap();
    assert!(one.ip("link delete tartan.7"));
    datapath.invalidate_cached_state();
    one.inside(|| datapath.set(Some(&setup))).unwrap();
    assert!(one.ip("address add 10.32.0.1/24 dev tartan.7") && one.reaches("10.32.0.2", "10"));
    setup.remote_macs.clear();
    one.inside(|| datapath.set(Some(&setup))).unwrap();
    assert!(!one.reaches("10.32.0.2", "2"));

    one.inside(|| datapath.set(None)).unwrap();
    for link in ["tartan.7", "tartan-dp", "tartan-vx", "tartan-br"] {
        assert!(!one.ip(&format!("link show {link}")), "{link} still exists");
    }
}

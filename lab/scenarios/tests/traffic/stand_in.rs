//! Manually configured networks that serve as benchmark baselines.
//!
//! Each has two hosts on a lab's underlay, with one pod each and no agent. The hosts have only the kernel objects that an
//! overlay or host routes need.

use std::io::Write;
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use tartan_model::{Cidr, Family};
use tartan_netlab::names::LabName;
use tartan_netlab::wire::{self, Layout};
use tartan_scenarios::Lab;

use tartan_scenarios::traffic::Way;

use crate::product_rules::Rules;

/// Base for the hosts' underlay indexes. It is higher than the index of any lab node.
const FIRST_HOST_INDEX: u32 = 200;
pub(crate) const VXLAN_PORT: u16 = 4790;
/// MTU of the underlay, in bytes.
const MTU: u32 = 1500;

/// One of the two hosts, with a pod.
pub(crate) struct Host {
    /// The host's number: 1 or 2.
    pub(crate) number: u32,
    pub(crate) netns: String,
    pub(crate) pod: String,
    pub(crate) address: IpAddr,
}

/// A manually configured network of two hosts. `family` is the address family of their pods.
pub(crate) struct ManualNetwork {
    hosts: [Host; 2],
    family: Family,
}

impl ManualNetwork {
    /// Creates two hosts whose pods reach each other through VXLAN.
    pub(crate) fn overlay(lab: &Lab, underlay: Family, family: Family) -> ManualNetwork {
        let network = ManualNetwork::plug(lab, [underlay, family], ["v1", "v2"], FIRST_HOST_INDEX);
        let mtu = MTU - underlay.vxlan_overhead();
        for (host, peer) in network.pairs() {
            network.add_overlay(host, peer, mtu);
            network.route_to_peer(host, &format!("via {} dev vx onlink", peer.next_hop(family)), peer, mtu);
        }
        network
    }

    /// Creates two hosts whose pods reach each other through plain routes, without encapsulation.
    pub(crate) fn direct(lab: &Lab, family: Family) -> ManualNetwork {
        let network = ManualNetwork::plug(lab, [family; 2], ["h1", "h2"], FIRST_HOST_INDEX + 2);
        for (host, peer) in network.pairs() {
            network.route_to_peer(host, &format!("via {} dev eth0", peer.address), peer, MTU);
        }
        network
    }

    /// Installs iptables rules for both address families on both hosts, so that a tunnel's outer packets also pass netfilter.
    /// `rules` receives the pool of all pods and the host's block.
    pub(crate) fn with_rules(self, rules: impl Fn(Cidr, Cidr) -> Rules) -> ManualNetwork {
        for host in &self.hosts {
            for pool in ["10.99.0.0/16", "fd00:99::/48"] {
                let pool: Cidr = pool.parse().expect("a pool");
                rules(pool, host.block(pool.family())).install(&host.netns);
            }
        }
        self
    }

    /// Creates two hosts whose pods reach each other through the BPF tunnel in `tunnel.bpf.c`, over an IPv4 underlay.
    pub(crate) fn bpf_tunnel(lab: &Lab, family: Family) -> ManualNetwork {
        let network = ManualNetwork::plug(lab, [Family::Ipv4, family], ["b1", "b2"], FIRST_HOST_INDEX);
        let (mtu, folder) = (MTU - Family::Ipv4.vxlan_overhead(), tempfile::tempdir().expect("a folder"));
        for (host, peer) in network.pairs() {
            ip(
                &host.netns,
                &format!("link add vx mtu {mtu} up type vxlan external dstport {VXLAN_PORT} nolearning\n"),
            );
            network.route_to_peer(host, "dev vx", peer, mtu);
            let read =
                |netns: &str, file: &str| inside(netns, &["cat", &format!("/sys/class/net/{file}")], "");
            let IpAddr::V4(peer) = peer.address else { panic!("expected an IPv4 underlay") };
            let script = format!(
                "clang -target bpf -O2 -DTUNNEL={} -DPOD={} -DPEER={} -DPOD_MAC=0x{} -x c -c - -o $0
                 tc qdisc add dev pod clsact; tc filter add dev pod ingress bpf da obj $0 sec from_pod
                 tc qdisc add dev vx clsact; tc filter add dev vx ingress bpf da obj $0 sec from_tunnel",
                read(&host.netns, "vx/ifindex").trim(),
                read(&host.netns, "pod/ifindex").trim(),
                peer.to_bits(),
                read(&host.pod, "eth0/address").trim().replace(':', ",0x"),
            );
            let object = folder.path().join("tunnel.o").display().to_string();
            inside(&host.netns, &["sh", "-ec", &script, &object], include_str!("tunnel.bpf.c"));
        }
        network
    }

    /// Connects two hosts, with one pod each, to the lab's underlay. They are removed together with the lab.
    fn plug(lab: &Lab, [underlay, family]: [Family; 2], names: [&str; 2], first: u32) -> ManualNetwork {
        let lab: LabName = lab.name().parse().expect("a lab's name");
        let layout = Layout::plain(underlay);
        let hosts = [1, 2].map(|number| {
            let (node, index) = (names[number as usize - 1], first + number);
            let address = layout.node_address(index).expect("an address");
            wire::plug(&lab, node, index, layout).expect("a host on the wire");
            let pod = lab.netns(&format!("{node}-pod"));
            wire::namespace(&pod).expect("a namespace");
            Host { number, netns: lab.netns(node), pod, address: address.address() }
        });
        let network = ManualNetwork { hosts, family };
        network.hosts.iter().for_each(|host| network.add_pod(host));
        network
    }

    /// Returns the path from one host to the other, directly over the underlay.
    pub(crate) fn line(&self) -> Way {
        let [near, far] = &self.hosts;
        Way { from: path(&near.netns), to: path(&far.netns), address: far.address }
    }

    /// Returns the path from one pod to the other.
    pub(crate) fn pods(&self) -> Way {
        let [near, far] = &self.hosts;
        Way { from: path(&near.pod), to: path(&far.pod), address: far.nth(self.family, 2) }
    }

    fn route_to_peer(&self, host: &Host, way: &str, peer: &Host, mtu: u32) {
        let block = peer.block(self.family);
        ip(&host.netns, &format!("route replace {block} {way}\nlink set pod mtu {mtu}\n"));
        ip(&host.pod, &format!("link set eth0 mtu {mtu}\n"));
    }

    fn pairs(&self) -> [(&Host, &Host); 2] {
        let [a, b] = &self.hosts;
        [(a, b), (b, a)]
    }

    fn add_overlay(&self, host: &Host, peer: &Host, mtu: u32) {
        let (own, hop) = (host.nth(self.family, 0), peer.next_hop(self.family));
        ip(
            &host.netns,
            &format!(
                "link add vx type vxlan id 77 dstport {VXLAN_PORT} local {} nolearning\n\
                 link set vx address {} mtu {} up\naddress add {own} dev vx\n\
                 neighbor replace {hop} lladdr {} dev vx nud permanent\n",
                host.address,
                host.mac(),
                mtu,
                peer.mac(),
            ),
        );
        let entry = format!("fdb replace {} dev vx dst {} self permanent", peer.mac(), peer.address);
        let words: Vec<&str> = ["bridge"].into_iter().chain(entry.split(' ')).collect();
        inside(&host.netns, &words, "");
    }

    /// Adds a routed pod with one address. Its gateway is the host's end of the veth pair.
    fn add_pod(&self, host: &Host) {
        let pod = host.nth(self.family, 2);
        // `nodad` skips IPv6 duplicate address detection, so the addresses are usable immediately.
        let (gateway, at_once, setting) = match self.family {
            Family::Ipv4 => ("169.254.1.1", "", "net.ipv4.ip_forward=1"),
            Family::Ipv6 => ("fe80::1", "nodad", "net.ipv6.conf.all.forwarding=1"),
        };
        let on_host = format!(
            "link add pod type veth peer name eth0 netns {}\nlink set pod up\naddress add {gateway} dev pod {at_once}\n",
            host.pod
        );
        ip(&host.netns, &on_host);
        let inside_pod = format!(
            "link set eth0 up\naddress add {pod} dev eth0 {at_once}\nroute add {gateway} dev eth0\n\
             route add default via {gateway} dev eth0\n"
        );
        ip(&host.pod, &inside_pod);
        ip(&host.netns, &format!("route add {pod} dev pod\n"));
        inside(&host.netns, &["sysctl", "-qw", setting], "");
    }
}

impl Host {
    pub(crate) fn block(&self, family: Family) -> Cidr {
        let text = match family {
            Family::Ipv4 => format!("10.99.{}.0/24", self.number),
            Family::Ipv6 => format!("fd00:99:0:{}::/64", self.number),
        };
        text.parse().expect("a block")
    }

    /// Returns the gateway address for routes to this host's pods. For IPv6 it is link-local, because the kernel rejects a
    /// gateway that another route reaches through a different link.
    fn next_hop(&self, family: Family) -> IpAddr {
        match family {
            Family::Ipv4 => self.nth(family, 0),
            Family::Ipv6 => format!("fe80::99:{}", self.number).parse().expect("an address"),
        }
    }

    fn nth(&self, family: Family, position: u128) -> IpAddr {
        self.block(family).nth(position).expect("an address")
    }

    fn mac(&self) -> String {
        format!("02:00:00:00:99:0{}", self.number)
    }
}

pub(crate) fn path(netns: &str) -> PathBuf {
    PathBuf::from("/run/netns").join(netns)
}

pub(crate) fn ip(netns: &str, lines: &str) {
    inside(netns, &["ip", "-batch", "-"], lines);
}

pub(crate) fn inside(netns: &str, command: &[&str], input: &str) -> String {
    let mut child = Command::new("ip")
        .args(["netns", "exec", netns])
        .args(command)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("iproute2 is installed");
    child.stdin.take().expect("a pipe").write_all(input.as_bytes()).expect("to write");
    let output = child.wait_with_output().expect("to wait");
    assert!(output.status.success(), "{command:?} in {netns}: {input}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

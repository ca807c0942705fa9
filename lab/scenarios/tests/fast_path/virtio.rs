//! The fast path between two virtual machines. Unlike veth, a virtio card hands its packets to a real driver, which needs correct
//! offsets for checksums and segmentation.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use nix::sched::{CloneFlags, unshare};
use serde_json::Value;
use socket2::{Socket, Type};
use tartan_model::{Family, InterfaceAddress};
use tartan_scenarios::{programs, wait_until};
use tartan_vm::{Cache, Guest, NetworkCard, Release};

use crate::host::Host;
use crate::pair::{BOTH, next_port, pattern, socket};
use crate::testbed::service;

/// Environment variables that give a virtual machine its number (1 or 2), and specify whether its network card has offloads.
const NUMBER: &str = "TARTAN_VIRTIO_NUMBER";
const OFFLOADS: &str = "TARTAN_VIRTIO_OFFLOADS";
/// The address on which the second machine listens for the first machine's control connection.
const CONTROL_ADDRESS: &str = "192.0.2.2:7000";
const TIMEOUT: Duration = Duration::from_secs(300);

/// A shell script that starts the agent and a pod, and prints the CNI result.
const START: &str = r#"
ip address add 192.0.2.$NUMBER/24 dev eth0
ip link set eth0 up
umask 077
echo 0f6c1d7be2a94853b7d05e3c91a8f246 >/run/password
[ $NUMBER = 1 ] || peers='--peers 192.0.2.1'
tartand --node-name n$NUMBER --store gossip $peers --interface eth0 --password-file /run/password >/run/tartand.log 2>&1 &
while [ $NUMBER = 1 ] && ! tartan apply -f - >/dev/null 2>&1 <<END
{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {name: default},
 spec: {preset: canal, pools: [{cidr: 10.244.0.0/16}, {cidr: "fd00:10:244::/56"}]}}
END
do sleep 1; done
ip netns add pod
export CNI_CONTAINERID=pod CNI_NETNS=/run/netns/pod CNI_IFNAME=eth0 CNI_PATH=/nonexistent
cni() { echo '{"cniVersion": "1.1.0", "name": "tartan", "type": "tartan-cni"}' | CNI_COMMAND=$1 tartan-cni; }
deadline=$(($(date +%s) + 200))
until result=$(cni ADD); do
    [ $(date +%s) -lt $deadline ] || { echo "$result"; tartan status || true; tail -n 50 /run/tartand.log; exit 1; }
    # Like a runtime, follow a failed ADD with a DEL. An ADD that timed out may still finish, and a repeated one is refused.
    cni DEL >&2 || true
    sleep 1
done
echo "$result"
"#;

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn two_machines_exchange_data() {
    let cache = Cache::of_user().unwrap();
    // The bridge is deleted together with this thread's network namespace.
    unshare(CloneFlags::CLONE_NEWNET).unwrap();
    own_host("wire").run(
        "ip link add wire up type bridge
         for tap in tap1 tap2; do ip tuntap add $tap mode tap; ip link set $tap master wire up; done",
    );
    // A card with offloads trusts the checksums of another such card. Only a machine without offloads verifies them.
    for offloads in [[true, true], [true, false], [false, true]] {
        thread::scope(|scope| {
            for ((number, release), has_offloads) in (1..).zip(Release::ALL).zip(offloads) {
                let cache = &cache;
                scope.spawn(move || run_machine(cache, release, number, has_offloads));
            }
        });
    }
}

fn run_machine(cache: &Cache, release: Release, number: u8, has_offloads: bool) {
    let card =
        NetworkCard { tap: format!("tap{number}"), mac: format!("02:00:00:00:00:0{number}"), has_offloads };
    let guest = Guest {
        release,
        folders: vec![programs()],
        disk: None,
        card: Some(card),
        modules: vec!["virtio_net".into()],
        own_time: false,
        limit: 2 * TIMEOUT,
    };
    let variables = [format!("{NUMBER}={number}"), format!("{OFFLOADS}={has_offloads}")];
    let program = std::env::current_exe().unwrap().display().to_string();
    let test = [&program, "--ignored", "--exact", "virtio::inside", "--nocapture"].map(String::from);
    let command = [&["env".into()][..], &variables, &test].concat();
    let code = guest.run(cache, &command).unwrap_or_else(|error| panic!("Debian {release}: {error:#}"));
    assert_eq!(code, 0, "Debian {release}, offloads: {has_offloads}");
}

#[test]
#[ignore = "runs in a virtual machine, by the test above"]
fn inside() {
    let has_offloads: bool = std::env::var(OFFLOADS).unwrap().parse().unwrap();
    // VIRTIO_NET_F_CSUM, VIRTIO_NET_F_GUEST_CSUM, VIRTIO_NET_F_GUEST_TSO4 and VIRTIO_NET_F_HOST_TSO4 (linux/virtio_net.h).
    let features = std::fs::read("/sys/class/net/eth0/device/features").unwrap();
    assert_eq!([0, 1, 7, 11].map(|bit| features[bit] == b'1'), [has_offloads; 4]);
    let machine = Machine::start(std::env::var(NUMBER).unwrap().parse().unwrap());
    for family in Family::ALL {
        for kind in BOTH {
            for is_translated in [false, true] {
                machine.assert_cached(family, kind, is_translated);
            }
        }
    }
    println!("n{}, offloads: {has_offloads}: {}", machine.number, machine.status());
}

/// Returns the network namespace of the calling thread.
fn own_host(name: &str) -> Host {
    Host { name: name.into(), netns: "/proc/thread-self/ns/net".into(), addresses: Vec::new() }
}

/// This machine as a node with one pod. The first machine's pod is the client.
struct Machine {
    number: u8,
    node: Host,
    pod: Host,
    /// The other machine's pod.
    peer: Host,
    /// A connection to the other machine.
    control: TcpStream,
}

impl Machine {
    fn start(number: u8) -> Machine {
        let node = own_host("node");
        let script = format!("export NUMBER={number} PATH={}:$PATH; {START}", programs().display());
        let result: Value = serde_json::from_str(&node.run(&script)).unwrap();
        let address =
            |ip: &Value| ip["address"].as_str().unwrap().parse::<InterfaceAddress>().unwrap().address();
        let addresses: Vec<IpAddr> = result["ips"].as_array().unwrap().iter().map(address).collect();
        let mut control =
            (number == 2).then(|| TcpListener::bind(CONTROL_ADDRESS).unwrap().accept().unwrap().0);
        wait_until("the other machine listens", TIMEOUT, || {
            control = control.take().or_else(|| TcpStream::connect(CONTROL_ADDRESS).ok());
            control.is_some()
        });
        let control = control.unwrap();
        serde_json::to_writer(&control, &addresses).unwrap();
        let others = serde_json::Deserializer::from_reader(&control).into_iter().next().unwrap().unwrap();
        let pod = Host { name: "pod".into(), netns: "/run/netns/pod".into(), addresses };
        let peer = Host { addresses: others, ..own_host("peer") };
        let machine = Machine { number, node, pod, peer, control };
        machine.prepare();
        machine
    }

    /// Adds a Service for the other pod, and waits until that pod answers and the cache is attached.
    fn prepare(&self) {
        let [ipv4, ipv6] = Family::ALL.map(|family| self.peer.address(family));
        let [service_ipv4, service_ipv6] = Family::ALL.map(|family| service(family).ip());
        let rules = format!(
            "chain before {{ type nat hook prerouting priority dstnat
                ip daddr {service_ipv4} dnat ip to {ipv4}
                ip6 daddr {service_ipv6} dnat ip6 to {ipv6}
            }}"
        );
        self.node.set_rules("inet", &rules);
        self.pod
            .run(&format!("for to in {ipv4} {ipv6}; do until ping -c 1 -W 1 $to; do sleep 1; done; done"));
        let link = self.node.run("ls /sys/class/net | grep ^tt");
        wait_until("the cache is attached", TIMEOUT, || {
            self.node.run(&format!("tc filter show dev {} egress", link.trim())).contains("tartan_to_pod")
        });
    }

    /// Waits until the other machine has reached the same point.
    fn meet(&self) {
        (&self.control).write_all(&[0]).unwrap();
        (&self.control).read_exact(&mut [0]).unwrap();
    }

    fn status(&self) -> Value {
        // The exit code reports the node's health, which slow emulation may affect.
        let status = self.node.run(&format!("{}/tartan status -o json || true", programs().display()));
        serde_json::from_str::<Value>(&status).unwrap()["fast_path"].take()
    }

    fn connect(&self, family: Family, kind: Type, is_translated: bool) -> Socket {
        let (socket, port) = (socket(&self.pod, family, kind), next_port());
        if self.number == 1 {
            let target = if is_translated { service(family).ip() } else { self.peer.address(family) };
            self.meet();
            socket.connect(&SocketAddr::new(target, port).into()).unwrap();
            return socket;
        }
        socket.bind(&SocketAddr::new(self.pod.address(family), port).into()).unwrap();
        if kind == Type::STREAM {
            socket.listen(1).unwrap();
            self.meet();
            return socket.accept().unwrap().0;
        }
        self.meet();
        socket.connect(&socket.peek_sender().unwrap()).unwrap();
        socket
    }

    /// Exchanges verified messages with the other pod. The cache must forward most of their bytes, without the VXLAN device.
    fn assert_cached(&self, family: Family, kind: Type, is_translated: bool) {
        let (count, size) = if kind == Type::STREAM { (16, 256 << 10) } else { (500, 1300) };
        let cached_bytes = || self.status()["bytes"].as_u64().unwrap();
        let device_bytes = || self.node.link("tartan.1")["stats64"]["tx"]["bytes"].as_u64().unwrap();
        let before = (cached_bytes(), device_bytes());
        let mut socket = &self.connect(family, kind, is_translated);
        let mut received = vec![0; size];
        for turn in 0..2 * count {
            let message = pattern(size, turn);
            if (turn % 2 == 0) == (self.number == 1) {
                socket.write_all(&message).unwrap();
            } else {
                socket.read_exact(&mut received).unwrap();
                assert!(received == message, "message {turn} has changed");
            }
        }
        self.meet();
        let (sent, case) =
            ((count * size) as u64, format!("{family}, {kind:?}, translated: {is_translated}"));
        let (cached, by_device) = (cached_bytes() - before.0, device_bytes() - before.1);
        assert!(cached > sent * 3 / 2, "{case}: cached {cached} of {} bytes", 2 * sent);
        assert!(by_device < sent / 4, "{case}: the VXLAN device sent {by_device} of {sent} bytes");
        // TCP would hide a wrong checksum by sending the segment again.
        let errors = self.pod.run("nstat -asz '*InCsumErrors' | awk '{sum += $2} END {print sum}'");
        assert_eq!(errors.trim(), "0", "{case}: packets had wrong checksums");
    }
}

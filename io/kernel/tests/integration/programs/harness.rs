//! Test helpers that set up a pod protected by the anti-spoofing BPF programs, and inspect those programs.

use std::fs;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use etherparse::PacketBuilder;
use libbpf_rs::query::{ProgInfoIter, ProgInfoQueryOptions};
use libbpf_rs::{MapCore, MapHandle};
use tartan_dataplane::antispoof::{MACS, SOURCES};
use tartan_dataplane::nftables::TableFamily;
use tartan_dataplane::{Link, Parts, Row, Ruleset, Step};
use tartan_kernel::features::{KernelFeature, Support};
use tartan_kernel::{Kernel, PROGRAMS, PacketSocket, Pins, Rtnl, netns};
use tartan_model::Mac;

use crate::common::{Scratch, create, ifname, run_in_netns, veth};

pub(crate) const LINK: &str = "tt0123456789ab";
/// The MAC address of the pod's interface.
pub(crate) const MAC: [u8; 6] = [2, 0, 0, 0, 0, 0x99];
/// The MAC address of the node's end of the veth pair.
const NODE_MAC: [u8; 6] = [2, 0, 0x5e, 0x10, 0, 1];
/// The node's addresses, to which the test datagrams are sent.
pub(crate) const NODE: [&str; 2] = ["10.1.0.9", "fd00::9"];

/// An agent's run directory, which holds its BPF pins. The pin directory is unmounted on drop.
pub(crate) struct RunDir(pub(crate) tempfile::TempDir);

impl RunDir {
    /// Returns the names of the pins of the programs on the node's netfilter input hook.
    pub(crate) fn pins(&self) -> Vec<String> {
        let entries = fs::read_dir(self.0.path().join(PROGRAMS)).into_iter().flatten();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut names: Vec<String> = names.filter(|name| name.starts_with("node_")).collect();
        names.sort();
        names
    }

    /// Opens one of the BPF maps of the programs on the netfilter input hook.
    pub(crate) fn map(&self, name: &str) -> MapHandle {
        let pin = self.0.path().join(PROGRAMS).join(&self.pins()[0]);
        let program = libbpf_rs::Link::open(pin).unwrap().info().unwrap().prog_id;
        let found = loaded().find(|info| info.id == program).unwrap();
        let mut maps = found.map_ids.into_iter().map(|id| MapHandle::from_map_id(id).unwrap());
        maps.find(|map| map.name() == name).unwrap()
    }

    /// Returns the location where an agent with this run directory pins its programs.
    pub(crate) fn pin_location(&self) -> Pins {
        Pins::new(self.0.path(), None)
    }

    /// Opens the kernel as an agent that uses the BPF programs would.
    pub(crate) fn kernel(&self, scratch: &Scratch) -> Kernel {
        let mut kernel = scratch.kernel();
        kernel.use_programs(self.pin_location()).unwrap();
        kernel
    }
}

impl Drop for RunDir {
    fn drop(&mut self) {
        let _ = nix::mount::umount(&self.0.path().join(PROGRAMS));
    }
}

/// Returns all loaded BPF programs, with their map IDs.
pub(crate) fn loaded() -> ProgInfoIter {
    ProgInfoIter::with_query_opts(ProgInfoQueryOptions::default().include_map_ids(true))
}

/// Runs a test inside a new network namespace that plays the role of the node. Skips it if BPF guards are unavailable.
pub(crate) fn in_node_namespace(run: impl FnOnce(&Scratch, &RunDir) + Send) {
    if KernelFeature::BpfGuards.test().unwrap() != Support::Present {
        return println!("SKIPPED: this kernel has no BPF guards");
    }
    if !Pins::can_mount() {
        return println!("SKIPPED: BPF guards need the host's own mount and PID namespaces");
    }
    let (scratch, folder) = (Scratch::new(), RunDir(tempfile::tempdir().unwrap()));
    netns::run_in(scratch.fd(), || run(&scratch, &folder)).unwrap();
}

/// Returns the ID of the BPF classifier attached to the pod's link, if any.
pub(crate) fn classifier(scratch: &Scratch) -> Option<u32> {
    let filters = run_in_netns(scratch, &["tc", "filter", "show", "dev", LINK, "ingress"]);
    let id = filters.split(" id ").nth(1)?;
    Some(id.split_whitespace().next()?.parse().unwrap())
}

/// Returns the index of the pod's link.
pub(crate) fn index(scratch: &Scratch) -> u32 {
    run_in_netns(scratch, &["cat", &format!("/sys/class/net/{LINK}/ifindex")]).trim().parse().unwrap()
}

pub(crate) fn ruleset() -> Row {
    Row::Ruleset(Ruleset::of(Parts::default()))
}

/// Returns the set element that allows the pod to send from an address.
pub(crate) fn source(address: &str) -> Row {
    SOURCES
        .element(TableFamily::Inet, (ifname(LINK), Mac::from_bytes(MAC), address.parse::<IpAddr>().unwrap()))
}

/// Starts an agent that uses the BPF programs, and creates a pod that may send from 10.1.0.2. Returns the agent's
/// kernel handle and the pod's namespace.
pub(crate) fn start_guarded_pod(scratch: &Scratch, folder: &RunDir) -> (Kernel, OwnedFd) {
    let mut kernel = folder.kernel(scratch);
    kernel.read(&[]).unwrap();
    let name = format!("{}-pod", scratch.name);
    let inside = netns::create(&name).unwrap();
    netns::remove(&name).unwrap();
    // Disable IPv6 in the pod, because packets that its kernel sends on its own would be counted as denied too.
    let disable_ipv6 = || fs::write("/proc/sys/net/ipv6/conf/all/disable_ipv6", "1");
    netns::run_in(inside.as_fd(), disable_ipv6).unwrap().unwrap();
    let token = kernel.adopt(inside.try_clone().unwrap());
    let link = Row::Link(Link { up: true, ..veth(LINK, token, "eth0") });
    let mac = MACS.element(TableFamily::Inet, (ifname(LINK), Mac::from_bytes(MAC)));
    let steps: Vec<Step> = [ruleset(), mac, source("10.1.0.2"), link].map(create).into();
    assert_eq!(kernel.apply(&steps), vec![Ok(()); steps.len()]);
    Rtnl::open_in(inside.as_fd()).unwrap().set_up(&ifname("eth0")).unwrap();
    (kernel, inside)
}

/// Starts an agent that uses nftables instead of the BPF programs. Calls `before` just before the agent writes the
/// rules.
pub(crate) fn switch_to_nftables(scratch: &Scratch, pins: Pins, before: impl FnOnce()) {
    let mut next = scratch.kernel();
    next.use_rules(pins);
    let host = next.read(&[]).unwrap();
    before();
    let found = host.rows.iter().find(|row| matches!(row, Row::Ruleset(_))).unwrap().clone();
    assert_eq!(next.apply(&[Step::Change { from: found, to: ruleset() }]), [Ok(())]);
}

/// Builds an Ethernet frame with a UDP datagram addressed to the node.
pub(crate) fn datagram(mac: [u8; 6], from: &str, port: u16) -> Vec<u8> {
    let ethernet = PacketBuilder::ethernet2(mac, NODE_MAC);
    let ip = match from.parse().unwrap() {
        IpAddr::V4(from) => ethernet.ipv4(from.octets(), [10, 1, 0, 9], 64),
        IpAddr::V6(from) => ethernet.ipv6(from.octets(), NODE[1].parse::<Ipv6Addr>().unwrap().octets(), 64),
    };
    let mut frame = Vec::new();
    ip.udp(port, port).write(&mut frame, &[]).unwrap();
    frame
}

/// Sends frames from a pod.
pub(crate) struct Sender(pub(crate) PacketSocket);

impl Sender {
    pub(crate) fn new(pod: &OwnedFd) -> Sender {
        Sender(PacketSocket::open_in(pod.as_fd(), &ifname("eth0")).unwrap())
    }

    /// Sends one datagram from each MAC and IP address pair, and returns how many were denied.
    pub(crate) fn denied(&self, kernel: &mut Kernel, frames: &[([u8; 6], &str)]) -> u64 {
        let sum = |kernel: &mut Kernel| kernel.denied().unwrap().iter().map(|d| d.packets).sum::<u64>();
        let before = sum(kernel);
        frames.iter().for_each(|(mac, from)| self.0.send(&datagram(*mac, from, 9999)).unwrap());
        std::thread::sleep(Duration::from_millis(100));
        sum(kernel) - before
    }

    /// Returns true if a legitimate datagram passes and a spoofed one is denied and counted once.
    pub(crate) fn is_guarded(&self, kernel: &mut Kernel) -> bool {
        self.denied(kernel, &[(MAC, "10.1.0.2")]) == 0 && self.denied(kernel, &[(MAC, "10.1.0.77")]) == 1
    }
}

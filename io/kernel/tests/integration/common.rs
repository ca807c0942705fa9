//! Test helpers: temporary network namespaces and short constructors for rows and steps.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicU32, Ordering};

use tartan_dataplane::{
    Address, Fdb, Flood, KernelState, Link, LinkKind, Neighbor, NetnsToken, Peer, PortMac, Qdisc, Route,
    RouteKind, Row, Scope, Step,
};
use tartan_kernel::{Kernel, Marks, Rtnl, netns};
use tartan_model::IfName;

static NEXT_ID: AtomicU32 = AtomicU32::new(0);

/// A temporary network namespace that is removed on drop, even if the test panics.
pub(crate) struct Scratch {
    pub(crate) name: String,
    pub(crate) netns: OwnedFd,
}

impl Scratch {
    pub(crate) fn new() -> Scratch {
        let number = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let name = format!("tartan-test-kernel-{}-{number}", std::process::id());
        let netns = netns::create(&name).expect("these tests make network namespaces: run them as root");
        let scratch = Scratch { name, netns };
        scratch.rtnl().set_up(&ifname("lo")).unwrap();
        scratch
    }

    pub(crate) fn kernel(&self) -> Kernel {
        Kernel::open_in(self.netns.as_fd(), Marks::Node).unwrap()
    }

    pub(crate) fn rtnl(&self) -> Rtnl {
        Rtnl::open_in(self.netns.as_fd()).unwrap()
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.netns.as_fd()
    }

    pub(crate) fn clone_fd(&self) -> OwnedFd {
        self.netns.try_clone().unwrap()
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        netns::remove(&self.name).ok();
    }
}

/// Returns true, and marks the test as skipped, if the kernel has no tables that are both owned and persistent. This checks
/// the version, because a test that asked the code under test would be skipped when that code breaks.
pub(crate) fn lacks_table_ownership() -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let mut numbers = release.split(|letter: char| !letter.is_ascii_digit());
    let major: u32 = numbers.next().unwrap().parse().unwrap();
    let minor: u32 = numbers.next().unwrap().parse().unwrap();
    if (major, minor) >= (6, 9) {
        return false;
    }
    println!("SKIPPED: this kernel is older than Linux 6.9");
    true
}

/// Runs a command in a namespace, asserts that it succeeds, and returns its standard output.
pub(crate) fn run_in_netns(scratch: &Scratch, command: &[&str]) -> String {
    let output = std::process::Command::new("ip")
        .args(["netns", "exec", &scratch.name])
        .args(command)
        .output()
        .expect("ip is installed");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Runs a shell script in a namespace, asserts that each of its commands succeeds, and returns its standard output.
pub(crate) fn shell(scratch: &Scratch, script: &str) -> String {
    run_in_netns(scratch, &["sh", "-ec", script])
}

pub(crate) fn ifname(name: &str) -> IfName {
    name.parse().unwrap()
}

pub(crate) fn vxlan(name: &str, vni: u32, local: &str) -> Link {
    let kind = LinkKind::Vxlan { vni: vni.try_into().unwrap(), local: local.parse().unwrap(), port: 8472 };
    link(name, kind)
}

pub(crate) fn bridge(name: &str) -> Link {
    link(name, LinkKind::Bridge)
}

pub(crate) fn veth(name: &str, netns: NetnsToken, peer: &str) -> Link {
    let peer = Peer { netns, name: ifname(peer), mac: "02:00:00:00:00:99".parse().unwrap() };
    Link { peer: Some(Box::new(peer)), ..link(name, LinkKind::Veth) }
}

fn link(name: &str, kind: LinkKind) -> Link {
    Link {
        name: ifname(name),
        kind,
        mac: "02:00:5e:10:00:01".parse().unwrap(),
        mtu: 1450.try_into().unwrap(),
        up: true,
        master: None,
        hairpin_nat: false,
        in_segment: false,
        gso_max_size: None,
        alias: "tartan test".into(),
        peer: None,
    }
}

pub(crate) fn qdisc(link: &str, rate: u64) -> Row {
    Row::Qdisc(Qdisc { link: ifname(link), rate, burst: 1_562_500, limit: 131_072 })
}

pub(crate) fn address(link: &str, address: &str, scope: Scope) -> Row {
    Row::Address(Address { link: ifname(link), address: address.parse().unwrap(), scope })
}

pub(crate) fn fdb(link: &str, mac: &str, dst: &str) -> Row {
    Row::Fdb(Fdb { link: ifname(link), mac: mac.parse().unwrap(), dst: dst.parse().unwrap() })
}

pub(crate) fn port_mac(bridge: &str, mac: &str, port: &str) -> Row {
    Row::PortMac(PortMac { bridge: ifname(bridge), mac: mac.parse().unwrap(), port: ifname(port) })
}

pub(crate) fn flood(link: &str, dst: &str) -> Row {
    Row::Flood(Flood { link: ifname(link), dst: dst.parse().unwrap() })
}

pub(crate) fn neighbor(link: &str, address: &str, mac: &str) -> Row {
    let address = address.parse().unwrap();
    Row::Neighbor(Neighbor { link: ifname(link), address, mac: mac.parse().unwrap() })
}

pub(crate) fn via(dst: &str, gateway: &str, link: &str) -> Route {
    route(dst, RouteKind::via(gateway.parse().unwrap(), ifname(link)))
}

pub(crate) fn onto(dst: &str, link: &str) -> Route {
    route(dst, RouteKind::Link { link: ifname(link) })
}

pub(crate) fn blackhole(dst: &str) -> Route {
    route(dst, RouteKind::Blackhole)
}

fn route(dst: &str, kind: RouteKind) -> Route {
    Route::new(dst.parse().unwrap(), kind)
}

pub(crate) fn create(row: impl Into<Box<Row>>) -> Step {
    Step::Create { row: *row.into() }
}

pub(crate) fn remove(row: impl Into<Box<Row>>) -> Step {
    Step::Remove { row: *row.into() }
}

pub(crate) fn change(from: &Row, to: &Row) -> Step {
    Step::Change { from: from.clone(), to: to.clone() }
}

/// Applies steps and asserts that all of them succeed.
pub(crate) fn apply_ok(kernel: &mut Kernel, steps: &[Step]) {
    for (step, answer) in steps.iter().zip(kernel.apply(steps)) {
        assert_eq!(answer, Ok(()), "{step}");
    }
}

pub(crate) fn rows(kernel: &mut Kernel) -> Vec<Row> {
    kernel.read(&[]).unwrap().rows.iter().cloned().collect()
}

/// Returns a row as the kernel reports it, which is without a veth link's peer.
pub(crate) fn as_read_back(row: &Row) -> Row {
    match row {
        Row::Link(link) => Row::Link(Link { peer: None, ..link.clone() }),
        other => other.clone(),
    }
}

/// Polls the pending events, applies them to `host`, and returns them.
pub(crate) fn apply_events(kernel: &mut Kernel, host: &mut KernelState) -> tartan_kernel::KernelEvents {
    let notices = kernel.poll_events();
    for notice in notices.rows.clone() {
        host.observe(notice);
    }
    notices
}

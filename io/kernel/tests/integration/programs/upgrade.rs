//! Tests upgrades from release 0.1.0, which attached the anti-spoofing program to pod links with tcx. No spoofed packet
//! may pass while that program is replaced.

use std::fs;
use std::net::UdpSocket;
use std::os::fd::OwnedFd;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::{Duration, Instant};

use libbpf_rs::Program;
use tartan_kernel::Leftovers;

use super::harness::{
    LINK, MAC, NODE, RunDir, Sender, classifier, datagram, in_node_namespace, index, loaded, source,
    start_guarded_pod, switch_to_nftables,
};
use crate::common::{Scratch, create, run_in_netns};

const HONEST: [&str; 2] = ["10.1.0.2", "fd00::2"];
const FORGED: [&str; 2] = ["10.1.0.77", "fd00::77"];
const HONEST_PORT: u16 = 2000;
const FORGED_PORT: u16 = 2001;
const WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The point at which a previous agent crashed while replacing the tcx program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Interrupted {
    Never,
    /// After attaching its classifier, but before detaching the tcx program.
    BetweenTheSteps,
}

/// A continuous stream of legitimate and spoofed datagrams from a pod, and the node's sockets that receive them.
struct Traffic {
    honest: [UdpSocket; 2],
    forged: [UdpSocket; 2],
    stop: Arc<AtomicBool>,
    sender: Option<JoinHandle<()>>,
}

impl Traffic {
    /// Starts sending. Must be called in the node's network namespace.
    fn start(scratch: &Scratch, pod: &OwnedFd) -> Traffic {
        for address in NODE {
            run_in_netns(scratch, &["ip", "address", "add", address, "dev", "lo", "nodad"]);
        }
        // Disable reverse path filtering, so that only the anti-spoofing filter can drop the spoofed packets.
        for link in ["all", LINK] {
            fs::write(format!("/proc/sys/net/ipv4/conf/{link}/rp_filter"), "0").unwrap();
        }
        let sockets = |port: u16| {
            NODE.map(|address| {
                let socket = UdpSocket::bind((address, port)).unwrap();
                socket.set_nonblocking(true).unwrap();
                socket
            })
        };
        let frames = [HONEST.map(|from| (from, HONEST_PORT)), FORGED.map(|from| (from, FORGED_PORT))];
        let frames = frames.concat().into_iter().map(|(from, port)| datagram(MAC, from, port));
        let (frames, pod, stop) =
            (frames.collect::<Vec<_>>(), Sender::new(pod), Arc::<AtomicBool>::default());
        let (honest, forged, stopped) = (sockets(HONEST_PORT), sockets(FORGED_PORT), stop.clone());
        let sender = spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                // Sending fails once the link is deleted.
                frames.iter().for_each(|frame| drop(pod.0.send(frame)));
            }
        });
        Traffic { honest, forged, stop, sender: Some(sender) }
    }

    /// Discards queued packets, then returns true if both the IPv4 and the IPv6 socket receive a new one before the
    /// timeout.
    fn arrives(sockets: &[UdpSocket; 2]) -> bool {
        let receives = |socket: &UdpSocket| socket.recv(&mut [0]).is_ok();
        sockets.iter().for_each(|socket| while receives(socket) {});
        let deadline = Instant::now() + WAIT_TIMEOUT;
        sockets.iter().all(|socket| {
            while Instant::now() < deadline {
                if receives(socket) {
                    return true;
                }
                sleep(Duration::from_millis(1));
            }
            false
        })
    }

    fn assert_nothing_forged_arrived(&self) {
        for (socket, from) in self.forged.iter().zip(FORGED) {
            assert!(socket.recv(&mut [0]).is_err(), "a packet from {from} passed");
        }
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.sender.take().map(JoinHandle::join);
    }
}

/// Attaches a loaded program to the pod's link with tcx.
fn attach_at_tcx(scratch: &Scratch, folder: &RunDir, program: u32) {
    let tool = folder.0.path().join("tcx");
    if !tool.exists() {
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/integration/programs/tcx.c");
        let compiled = Command::new("cc").arg("-o").arg(&tool).arg(source).status();
        assert!(compiled.expect("a C compiler").success());
    }
    run_in_netns(scratch, &[tool.to_str().unwrap(), &program.to_string(), &index(scratch).to_string()]);
}

/// Sets up a pod's link as release 0.1.0 did, with a tcx program and no classifier. Returns the program's ID and the
/// pod's namespace.
fn set_up_tcx_guard(scratch: &Scratch, folder: &RunDir, interrupted: Interrupted) -> (u32, OwnedFd) {
    let (mut kernel, pod) = start_guarded_pod(scratch, folder);
    assert_eq!(kernel.apply(&[create(source("fd00::2"))]), [Ok(())]);
    drop(kernel);
    let program = classifier(scratch).unwrap();
    attach_at_tcx(scratch, folder, program);
    run_in_netns(scratch, &["tc", "filter", "del", "dev", LINK, "ingress"]);
    assert_eq!(classifier(scratch), None);
    if interrupted == Interrupted::BetweenTheSteps {
        let held = Program::fd_from_id(program).unwrap();
        folder.kernel(scratch).read(&[]).unwrap();
        attach_at_tcx(scratch, folder, program);
        drop(held);
        assert!(classifier(scratch).is_some_and(|found| found != program));
    }
    (program, pod)
}

/// Waits for a program to be unloaded, and returns false on timeout. The kernel unloads a program asynchronously after
/// its last reference is dropped.
fn is_unloaded(program: u32) -> bool {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while loaded().any(|info| info.id == program) {
        if Instant::now() > deadline {
            return false;
        }
        sleep(Duration::from_millis(10));
    }
    true
}

/// Replaces the tcx program while the pod is sending. Asserts that no spoofed packet arrives, and that legitimate
/// packets still arrive if the link is kept.
fn replace_guard(keeps_link: bool, replace: impl Fn(&Scratch, &RunDir) + Send + Sync) {
    for interrupted in [Interrupted::Never, Interrupted::BetweenTheSteps] {
        in_node_namespace(|scratch, folder| {
            let (program, pod) = set_up_tcx_guard(scratch, folder, interrupted);
            let traffic = Traffic::start(scratch, &pod);
            assert!(Traffic::arrives(&traffic.honest), "{interrupted:?}");
            replace(scratch, folder);
            assert!(is_unloaded(program), "{interrupted:?}");
            assert!(!keeps_link || Traffic::arrives(&traffic.honest), "{interrupted:?}");
            traffic.assert_nothing_forged_arrived();
        });
    }
}

#[test]
fn forged_packets_would_arrive_without_a_guard() {
    in_node_namespace(|scratch, folder| {
        let (program, pod) = set_up_tcx_guard(scratch, folder, Interrupted::Never);
        let traffic = Traffic::start(scratch, &pod);
        assert!(Traffic::arrives(&traffic.honest));
        traffic.assert_nothing_forged_arrived();
        tartan_bpf::unguard(index(scratch));
        assert!(Traffic::arrives(&traffic.forged) && is_unloaded(program));
    });
}

#[test]
fn a_classifier_replaces_the_guard_at_tcx() {
    replace_guard(true, |scratch, folder| {
        folder.kernel(scratch).read(&[]).unwrap();
        assert!(classifier(scratch).is_some());
    });
}

#[test]
fn nftables_replaces_the_guard_at_tcx() {
    replace_guard(true, |scratch, folder| {
        switch_to_nftables(scratch, folder.pin_location(), || ());
        assert_eq!(classifier(scratch), None);
    });
}

#[test]
fn uninstalling_removes_the_guard_at_tcx_with_its_link() {
    replace_guard(false, |_, folder| {
        let mut remains = Leftovers::open(folder.pin_location()).unwrap();
        let found = remains.find().unwrap();
        assert!(remains.remove(&found).iter().all(Result::is_ok));
        assert!(remains.find().unwrap().is_empty() && folder.pins().is_empty());
    });
}

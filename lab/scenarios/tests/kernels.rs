//! Runs a lab on the kernels that Debian ships, and tests connectivity, policies and anti-spoofing guards.
//!
//! `cargo xtask kernels` downloads the kernels for the virtual machines into a cache. Without the cache, these tests are
//! skipped.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

use std::net::{IpAddr, TcpStream};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use tartan_model::Family;
use tartan_scenarios::lookups::{RESOLVER, Stub, only_names, serve_echo};
use tartan_scenarios::policies::{add_pods, apply, only_from};
use tartan_scenarios::{Lab, inside, programs, wait_until};
use tartan_vm::{Release, test_on};

/// Time limit for each virtual machine. The machines run in parallel.
const VM_TIMEOUT: Duration = Duration::from_secs(460);
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

#[test]
fn a_lab_works_on_debians_kernels() {
    assert_a_lab_works(Release::ALL);
}

/// This is a separate test, because three emulated machines at once exceed the time limit on two slow cores.
#[test]
fn a_lab_works_on_linux_5_10() {
    assert_a_lab_works([Release::Bullseye]);
}

fn assert_a_lab_works<const N: usize>(releases: [Release; N]) {
    let outcome = test_on(releases, "inside_a_virtual_machine", &[programs()], &["br_netfilter"], VM_TIMEOUT);
    outcome.unwrap_or_else(|error| panic!("{error:#}"));
}

fn connects(from: &Path, to: IpAddr) -> bool {
    inside(from, || TcpStream::connect_timeout(&(to, 80).into(), Duration::from_secs(2)).is_ok())
}

/// Returns true if the guards are BPF programs. This needs a kernel that can attach them to netfilter hooks (Linux 6.4).
fn has_programs() -> bool {
    let version = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let mut numbers = version.split('.').map(|number| number.parse::<u32>().unwrap_or(0));
    (numbers.next(), numbers.next()) >= (Some(6), Some(4))
}

#[test]
#[ignore = "started in a virtual machine by the tests above"]
fn inside_a_virtual_machine() {
    let begin = Instant::now();
    // These times come from the guest's virtual clock, which runs slower than the host's while the guest is busy.
    let step = |what: &str| println!("{:>6.1} s: {what}", begin.elapsed().as_secs_f64());
    let options =
        format!("--preset canal --nodes 2 --pods 0 --family dual --set trustedResolvers=[{RESOLVER}]");
    let lab = Lab::up("vm", &options.split(' ').collect::<Vec<_>>());
    step("the lab is up");
    add_pods(&lab, &["web@n1", "friend@n2", "foe@n2"]);
    assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "{}", lab.status("n1"));
    let guards = lab.ask("n1", &["status"])["guards"].clone();
    assert_eq!(guards, if has_programs() { "programs" } else { "rules" });
    step("the matrix is full");
    apply(&lab, &only_from("web", &["friend"]));
    step("the policy is applied");
    let web = lab.addresses("default/web");
    // A denied connection takes two seconds to time out, so both families are tried in parallel.
    let verdicts = || {
        ["friend", "foe"].map(|pod| {
            let from = &lab.netns(&format!("default_{pod}"));
            thread::scope(|scope| {
                let asked: Vec<_> =
                    web.iter().map(|address| scope.spawn(move || connects(from, *address))).collect();
                asked.into_iter().map(|answer| answer.join().unwrap()).filter(|connects| *connects).count()
            })
        })
    };
    assert_eq!(verdicts(), [2, 0], "policy");
    // The sender's node has denied the connections, using its nftables set elements for remote pods.
    let ruleset = lab.on_node("n2", &["nft", "list", "ruleset"]);
    let (_, denials) = ruleset.split_once("chain deny_ingress").unwrap();
    assert!(!denials.split('}').next().unwrap().contains("packets 0 "), "{ruleset}");
    step("policy holds");
    // A packet with a forged source address is dropped.
    let forged = "ip address add 10.244.99.99/32 dev eth0; ! ping -n -q -c1 -W1 -I 10.244.99.99 ";
    lab.in_pod("friend", &["sh", "-c", &format!("{forged}{}", web[0])]);
    let denied = || lab.ask("n2", &["denied"]).to_string().contains(r#""reason":"ipv4""#);
    wait_until("the forgery is counted", WAIT_TIMEOUT, denied);
    step("a forgery was denied");
    // Policies keep working while an agent is down, and are restored after another program has flushed the ruleset.
    lab.end_agent("n2", Signal::SIGKILL);
    assert_eq!(verdicts(), [2, 0], "a dead agent");
    step("a dead agent changes nothing");
    lab.start_agent("n2");
    for node in ["n1", "n2"] {
        // The flush may fail, because newer kernels let only the owning process change Tartan's tables.
        lab.lab(&["node", "exec", node, "--", "nft", "flush", "ruleset"]);
    }
    wait_until("the rules are back", WAIT_TIMEOUT, || verdicts() == [2, 0]);
    step("flushed rules are back");
    lab.wait_until_healthy(&["n1", "n2"]);
    allows_by_name(&lab);
    step("a rule by name holds");
    lab.down();
}

fn allows_by_name(lab: &Lab) {
    lab.serve_outside_names();
    serve_echo(&lab.netns("outside"), 80);
    apply(lab, &only_names("web", &["*.allowed.test"]).to_string());
    let web = lab.netns("default_web");
    for (name, is_allowed) in [("h1.allowed.test", true), ("h2.other.test", false)] {
        let addresses =
            inside(&web, || Stub::udp(RESOLVER, WAIT_TIMEOUT).resolve(name, Family::Ipv4)).unwrap();
        assert_eq!(connects(&web, addresses[0]), is_allowed, "{name}: {}", lab.status("n1"));
    }
}

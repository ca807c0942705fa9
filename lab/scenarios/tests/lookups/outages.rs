//! Tests that DNS keeps working, and learned addresses stay allowed, while the agent is down, frozen or restarting.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tartan_dataplane::lookups::QUEUE;
use tartan_kernel::PacketQueue;
use tartan_model::Family;
use tartan_scenarios::lookups::{ALLOWED_TIMEOUT, DENIED_TIMEOUT, Stub, repeated_syns, server_address};
use tartan_scenarios::policies::apply;
use tartan_scenarios::{inside, wait_until};

use crate::testbed::*;

#[test]
fn without_an_agent_only_new_addresses_are_denied() {
    let lab = up("--preset canal");
    let client = lab.netns("default_client");
    for (number, signal) in [(1, Signal::SIGTERM), (3, Signal::SIGKILL)] {
        look_up(&client, RESOLVER, &format!("h{number}.allowed.test"), number);
        lab.end_agent("n1", signal);
        let new = format!("h{}.allowed.test", number + 1);
        look_up(&client, RESOLVER, &new, number + 1);
        assert!(is_denied(&client, number + 1, PORT));
        assert_allowed(&client, number);
        lab.start_healthy("n1");
        assert_allowed(&client, number);
        look_up(&client, RESOLVER, &new, number + 1);
        assert_allowed(&client, number + 1);
    }
    let explained =
        lab.ask("n1", &["explain", "client", &format!("{}:{PORT}", server_address(Family::Ipv4, 1))]);
    assert_eq!(explained["name"], "h1.allowed.test");
}

#[test]
fn a_frozen_agent_blocks_lookups_for_two_seconds() {
    let lab = up("--preset canal");
    let agent = Pid::from_raw(lab.agent("n1"));
    kill(agent, Signal::SIGSTOP).unwrap();
    let start = Instant::now();
    let resolves = || {
        in_client(&lab, || {
            Stub::udp(RESOLVER, DENIED_TIMEOUT).resolve("h1.allowed.test", Family::Ipv4).is_ok()
        })
    };
    // The second query below is sent after the two-second limit, so a slow machine cannot make the test fail.
    std::thread::sleep(Duration::from_millis(100));
    let is_held = !resolves() || start.elapsed() > Duration::from_secs(1);
    std::thread::sleep(Duration::from_millis(2100).saturating_sub(start.elapsed()));
    let late =
        in_client(&lab, || Stub::udp(RESOLVER, ALLOWED_TIMEOUT).resolve("h2.allowed.test", Family::Ipv4));
    kill(agent, Signal::SIGCONT).unwrap();
    assert!(is_held && late.is_ok());
}

#[test]
fn without_the_queue_rules_deny_and_status_says_why() {
    let lab = open("--preset canal");
    let client = lab.netns("default_client");
    let taken = inside(&lab.netns("n1"), || PacketQueue::open(QUEUE)).unwrap();
    apply(&lab, &policy(&["*.allowed.test"]));
    assert!(condition(&lab, "DnsAnswersNotHeld").unwrap().contains("nfnetlink_queue"));
    look_up(&client, RESOLVER, "h1.allowed.test", 1);
    assert!(is_denied(&client, 1, PORT));
    assert_eq!(
        lab.verb("n1", &["explain", "client", "h1.allowed.test:443", "-o", "json"]).json()["verdict"],
        "deny"
    );
    drop(taken);
    wait_until("the agent has the queue", ALLOWED_TIMEOUT * 2, || {
        condition(&lab, "DnsAnswersNotHeld").is_none()
    });
    assert_allowed(&client, 1);
}

#[test]
fn a_flushed_ruleset_is_repaired() {
    let lab = up("--preset canal");
    let client = lab.netns("default_client");
    look_up(&client, RESOLVER, "h1.allowed.test", 1);
    lab.on_node("n1", &["nft", "flush", "ruleset"]);
    wait_until("the policy is back", ALLOWED_TIMEOUT, || {
        lab.on_node("n1", &["nft", "list", "tables"]).contains("tartan-policy")
    });
    lab.wait_until_healthy(&["n1"]);
    assert!(is_denied(&client, 2, PORT));
    assert_allowed(&client, 1);
    look_up(&client, RESOLVER, "h2.allowed.test", 2);
    assert_allowed(&client, 2);
}

/// Kills the agent while a pod looks up 20 names and connects to them. A lookup is tried twice, as glibc does.
fn kills_break_nothing(kills: u32) {
    let lab = up("--preset canal");
    let name = |number: u32| format!("h{number}.allowed.test");
    (0..20).for_each(|number| look_up(&lab.netns("default_client"), RESOLVER, &name(number), number));
    let (is_done, finished) = (AtomicBool::new(false), AtomicU32::new(0));
    let rounds = || finished.load(Ordering::Relaxed);
    let traffic = || {
        let mut retries = 0;
        while !is_done.load(Ordering::Relaxed) {
            let resolve =
                || Stub::udp(RESOLVER, Duration::from_secs(1)).resolve(&name(rounds() % 20), Family::Ipv4);
            let addresses = resolve().inspect_err(|_| retries += 1).or_else(|_| resolve()).unwrap();
            assert!(echoes(&connect(addresses[0]), ALLOWED_TIMEOUT));
            finished.fetch_add(1, Ordering::Relaxed);
            std::thread::sleep(Duration::from_millis(2));
        }
        (rounds(), retries, repeated_syns())
    };
    let (rounds, retries, denied) = std::thread::scope(|scope| {
        let client = scope.spawn(|| in_client(&lab, traffic));
        let killer = scope.spawn(|| {
            for round in 0..kills {
                std::thread::sleep(Duration::from_millis(u64::from(round % 7) * 50));
                lab.end_agent("n1", Signal::SIGKILL);
                lab.start_healthy("n1");
                // Each kill can lose one answer. An agent starts in about a second, so the next kill could hit the same
                // lookup's retry.
                let before = rounds();
                wait_until("the pending lookup has ended", ALLOWED_TIMEOUT * 2, || rounds() > before);
            }
        });
        let killed = killer.join();
        is_done.store(true, Ordering::Relaxed);
        killed.unwrap();
        client.join().unwrap()
    });
    println!(
        "{kills} kills: {rounds} lookups and connections, {retries} lookups repeated, {denied} SYNs repeated"
    );
    assert!(rounds > kills);
    assert_eq!(denied, 0);
}

#[test]
fn five_kills_break_nothing() {
    kills_break_nothing(5);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn a_hundred_kills_break_nothing() {
    kills_break_nothing(100);
}

#[test]
fn a_dns_connection_from_before_a_restart_is_reset_and_reported() {
    for preset in ["canal", "weave"] {
        let lab = up(&format!("--preset {preset}"));
        let streams = in_client(&lab, || [RESOLVER, RESOLVER_V6].map(Stub::tcp));
        lab.end_agent("n1", Signal::SIGTERM);
        lab.start_healthy("n1");
        for mut stream in streams {
            let error = stream.resolve("h1.allowed.test", Family::Ipv4).unwrap_err();
            assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset, "{preset}");
        }
        in_client(&lab, || Stub::tcp(RESOLVER).resolve("h1.allowed.test", Family::Ipv4)).unwrap();
        assert_allowed(&lab.netns("default_client"), 1);
        assert!(condition(&lab, "DnsAnswersMissed").unwrap().contains("was reset"));
    }
}

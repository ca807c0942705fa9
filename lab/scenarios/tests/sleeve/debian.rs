//! Tests of encryption on Debian's kernels: with IPsec, and with the sleeve when IPsec is blocked.
//!
//! `cargo xtask kernels` downloads the files that the virtual machines need. Without these files, the tests are skipped.

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use tartan_scenarios::{Probes, Wire, programs, wait_until};
use tartan_vm::test_on_each_release;

use crate::encryption::{change_password, encrypt, end_without_loss};
use crate::{
    PROBE_INTERVAL, WAIT_TIMEOUT, lab, peer, set_password_file, wait_for_encryption, wait_for_failover,
    wait_for_path,
};

/// Maximum time for the virtual machines of one test.
const LIMIT: Duration = Duration::from_secs(1200);
const NODES: [&str; 2] = ["n1", "n2"];
const KILLS: usize = 5;
/// nftables rules, as another program might install them, that drop ESP (IP protocol 50).
const NO_ESP: &str = "add table inet other; add chain inet other in { type filter hook prerouting priority -300; }; \
    add rule inet other in meta l4proto esp drop";
/// Maximum time until a path that has failed several times is used again. Such a path must first carry probes for up to 64 s.
const PATH_RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn debians_kernels_encrypt_what_pods_send() {
    let modules = ["br_netfilter", "tun"];
    let outcome = test_on_each_release("debian::inside_a_virtual_machine", &[programs()], &modules, LIMIT);
    outcome.unwrap_or_else(|error| panic!("{error:#}"));
}

#[test]
#[ignore = "runs in a virtual machine, by the test above"]
fn inside_a_virtual_machine() {
    let begin = Instant::now();
    let step = |what: &str| println!("{:>6.1} s: {what}", begin.elapsed().as_secs_f64());
    let lab = lab(&["--nodes", "2", "--pods", "1"]);
    NODES.iter().for_each(|node| set_password_file(&lab, node, "first\n"));
    lab.wait_until_healthy(&NODES);
    encrypt(&lab, "preferred");
    wait_for_encryption(&lab, &NODES);
    encrypt(&lab, "required");
    wait_for_path(&lab, NODES, "vxlan");
    step("VXLAN is encrypted");

    let wire = Wire::listen(&lab, 2);
    lab.assert_full(2, &[]);
    for node in NODES {
        let states = lab.on_node(node, &["ip", "xfrm", "state", "list", "nokeys"]);
        assert!(states.matches("rfc4106(gcm(aes))").count() >= 2, "{states}");
    }
    change_password(&lab, &NODES);
    step("the password has changed");
    for kill in 0..KILLS {
        let node = NODES[kill % NODES.len()];
        lab.end_agent(node, Signal::SIGKILL);
        lab.assert_full(2, &[]);
        lab.start_healthy(node);
    }
    step("agents were killed");
    // Block ESP in one direction first, and then in both.
    for node in NODES {
        lab.on_node(node, &["nft", NO_ESP]);
        wait_for_failover(&lab, NODES, "sleeve");
        assert!(lab.full_within(WAIT_TIMEOUT).is_some());
    }
    let status = lab.status("n1");
    assert!(status["warnings"].to_string().contains("allow IP protocol 50 (ESP)"), "{status}");
    step("the sleeve carries what IPsec cannot");
    let heard = wire.end();
    assert!(heard.frames > 100 && heard.secrets == 0, "{heard:?}");

    let remote_pods = ["default/p2", "default/p1"].map(|pod| lab.addresses(pod)[0].to_string());
    for node in NODES {
        lab.on_node(node, &["nft", "delete table inet other"]);
    }
    // In a capture, encrypted probes look like the pods' packets. So check the kernels' routes to see which path is in use.
    wait_until("both kernels route by VXLAN again", PATH_RECOVERY_TIMEOUT, || {
        let mut ends = NODES.into_iter().zip(&remote_pods);
        ends.all(|(node, pod)| lab.on_node(node, &["ip", "route", "get", pod]).contains("dev tartan.1 "))
    });
    assert!(lab.full_within(WAIT_TIMEOUT).is_some());
    let peers = || [peer(&lab, "n1", "n2"), peer(&lab, "n2", "n1")];
    wait_until("both agents report VXLAN", WAIT_TIMEOUT, || {
        peers().iter().all(|peer| peer["path"] == "vxlan")
    });
    step("IPsec carries packets again");
    let streams = Probes::between_all(&lab, &["p1", "p2"], PROBE_INTERVAL);
    encrypt(&lab, "off");
    wait_until("packets are unencrypted", WAIT_TIMEOUT, || {
        peers().iter().all(|peer| peer["sealed"] == false)
    });
    end_without_loss(streams);
    lab.assert_full(2, &[]);
    step("encryption is off");
    lab.down();
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn keys_of_a_withdrawn_password_end_on_both_releases() {
    let modules = ["br_netfilter", "tun"];
    let outcome =
        test_on_each_release("debian::passwords_change_while_no_agent_runs", &[programs()], &modules, LIMIT);
    outcome.unwrap_or_else(|error| panic!("{error:#}"));
}

#[test]
#[ignore = "runs in a virtual machine, by the test above"]
fn passwords_change_while_no_agent_runs() {
    let lab = lab(&["--nodes", "2", "--pods", "1"]);
    NODES.iter().for_each(|node| set_password_file(&lab, node, "first\n"));
    lab.wait_until_healthy(&NODES);
    encrypt(&lab, "required");
    wait_for_encryption(&lab, &NODES);
    wait_for_path(&lab, NODES, "vxlan");
    let has_keys = || lab.on_node("n1", &["ip", "xfrm", "state", "list", "nokeys"]).contains("rfc4106");
    wait_until("IPsec has keys", WAIT_TIMEOUT, has_keys);
    assert!(lab.full_within(WAIT_TIMEOUT).is_some());

    // If the password is unchanged, the IPsec keys survive after both agents stop. The peer's agent stays down, like a node
    // that was locked out.
    NODES.iter().for_each(|node| lab.end_agent(node, Signal::SIGTERM));
    lab.start_agent("n1");
    std::thread::sleep(Duration::from_secs(10));
    lab.assert_full(2, &[]);

    lab.end_agent("n1", Signal::SIGTERM);
    std::fs::write(lab.file("n1", "password"), "second\n").unwrap();
    lab.start_agent("n1");
    wait_until("the keys of the first password are gone", WAIT_TIMEOUT * 2, || {
        std::thread::sleep(Duration::from_secs(1));
        !has_keys()
    });
    let wire = Wire::listen(&lab, 2);
    lab.assert_cut(&[("p1", "p2")], &[]);
    assert_eq!(wire.end().secrets, 0);

    // Simulate another program that has its own IPsec policy for VXLAN between the two nodes.
    lab.end_agent("n1", Signal::SIGTERM);
    let ends = "src 172.30.0.1 dst 172.30.0.2";
    let policy = format!(
        "ip xfrm policy update {ends} proto 17 dport 8472 dir out tmpl {ends} proto esp reqid 7 mode transport"
    );
    lab.on_node("n1", &policy.split(' ').collect::<Vec<_>>());
    std::fs::write(lab.file("n1", "password"), "first\n").unwrap();
    NODES.iter().for_each(|node| lab.start_agent(node));
    // The agents first agree on keys, and then find that IPsec loses packets.
    assert!(lab.full_within(WAIT_TIMEOUT * 2).is_some());
    wait_for_encryption(&lab, &NODES);
    wait_until("packets take the sleeve", WAIT_TIMEOUT, || peer(&lab, "n1", "n2")["path"] == "sleeve");
    assert!(lab.full_within(WAIT_TIMEOUT).is_some());
    lab.down();
}

//! Encryption without a password: nodes authenticate by the keys that they publish in the store.

use std::fs;
use std::net::UdpSocket;
use std::thread::sleep;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::Value;
use tartan_scenarios::{Lab, Probes, Wire, inside, programs, wait_until};
use tartan_vm::test_on_each_release;

use crate::encryption::end_without_loss;
use crate::{
    PROBE_INTERVAL, WAIT_TIMEOUT, lab, peer, set, set_password_file, wait_for_encryption, wait_for_path,
};

const NODES: [&str; 2] = ["n1", "n2"];
/// How long after a node's removal its peers may still accept its packets.
const REVOCATION_TIME: Duration = Duration::from_secs(5);
/// Maximum time for the virtual machines of one test.
const MACHINE_LIMIT: Duration = Duration::from_secs(900);

fn encrypted_lab() -> Lab {
    let lab = lab(&["--store", "etcd", "--nodes", "2", "--pods", "1", "--set", "encryption=required"]);
    wait_for_encryption(&lab, &NODES);
    lab
}

fn stored(lab: &Lab, key: &str) -> Value {
    lab.ask("n1", &["get", "clusternetwork", "default"])[0]["spec"][key].take()
}

#[track_caller]
fn wait_for_condition(lab: &Lab, node: &str, code: &str, is_present: bool) {
    wait_until(&format!("{node} reports {code}: {is_present}"), WAIT_TIMEOUT, || {
        lab.status(node)["conditions"].as_array().unwrap().iter().any(|it| it["code"] == code) == is_present
    });
}

/// Asserts that a node's private keys do not appear in its command output, log or support bundle.
pub(crate) fn assert_private_keys_are_hidden(lab: &Lab, node: &str, files: &[&str]) {
    let bundle = lab.file(node, "bundle.tar.gz").display().to_string();
    lab.verb(node, &["bundle", &bundle]).ok();
    let mut text = lab.on_node(node, &["tar", "-xzOf", &bundle]);
    assert!(text.contains("tartan-sl"), "the bundle describes the tunnels");
    text += &fs::read_to_string(lab.file(node, "tartand.log")).unwrap();
    for verb in ["status", "peers", "nodes", "plan"] {
        text += &lab.verb(node, &[verb, "-o", "json"]).stdout;
    }
    text.retain(|it| !it.is_whitespace());
    for file in files {
        let path = lab.file(node, "state").join(file);
        let (key, base64) =
            (fs::read(&path).unwrap(), lab.on_node(node, &["base64", path.to_str().unwrap()]));
        // Search only for the middle bytes, because the kernel changes the first and last byte of an X25519 key (clamping).
        let middle = || key[1..31].iter();
        let hex = middle().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat();
        let list = middle().map(u8::to_string).collect::<Vec<_>>().join(",");
        for form in [&hex, &list, &base64[2..40]] {
            assert!(!text.contains(form), "{file} is readable");
        }
    }
}

/// Removes `n2` from the cluster while its kernel keeps its keys, and asserts that `n1` soon accepts none of its packets.
pub(crate) fn assert_removal_revokes(lab: &Lab, silence: impl FnOnce()) {
    let address = lab.addresses("default/p1")[0];
    let server = inside(&lab.netns("default_p1"), || UdpSocket::bind((address, 7000))).unwrap();
    let client = inside(&lab.netns("default_p2"), || UdpSocket::bind("0.0.0.0:0")).unwrap();
    server.set_read_timeout(Some(PROBE_INTERVAL * 10)).unwrap();
    let arrives = || client.send_to(b"x", (address, 7000)).is_ok() && server.recv(&mut [0; 8]).is_ok();
    silence();
    wait_until("packets arrive before the removal", WAIT_TIMEOUT, arrives);
    wait_until("n2 is removed", WAIT_TIMEOUT * 2, || {
        sleep(Duration::from_millis(500));
        lab.verb("n1", &["node", "leave", "n2", "--yes"]).code == 0
    });
    sleep(REVOCATION_TIME);
    while server.recv(&mut [0; 8]).is_ok() {}
    assert!((0..10).all(|_| !arrives()), "n1 still accepts packets of the removed node");
}

#[test]
fn a_new_network_encrypts_without_a_password_and_switches_to_one_without_loss() {
    let lab = encrypted_lab();
    assert_eq!(stored(&lab, "authentication"), "nodeKeys");
    wait_for_condition(&lab, "n1", "StoreWithoutTls", true);
    assert_private_keys_are_hidden(&lab, "n1", &["sleeve.key"]);
    let wire = Wire::listen(&lab, 2);
    lab.assert_full(2, &[]);
    NODES.iter().for_each(|node| set_password_file(&lab, node, "first\n"));
    wait_for_encryption(&lab, &NODES);
    wait_for_condition(&lab, "n1", "PasswordUnused", true);
    assert!(lab.full_within(WAIT_TIMEOUT).is_some());
    let streams = Probes::between_all(&lab, &["p1", "p2"], PROBE_INTERVAL);
    for mode in ["password", "nodeKeys", "password"] {
        set(&lab, "authentication", mode.into());
    }
    // Sessions of the previous authentication mode end after 5 s.
    sleep(Duration::from_secs(6));
    end_without_loss(streams);
    wait_for_condition(&lab, "n1", "PasswordUnused", false);

    // A node that loses its password file must not fall back to node keys.
    lab.end_agent("n2", Signal::SIGTERM);
    fs::remove_file(lab.file("n2", "password")).unwrap();
    // Existing IPsec keys would stay in use, so remove them as a reboot does. This fails in a kernel without IPsec.
    lab.lab(&["node", "exec", "n2", "--", "ip", "xfrm", "state", "flush"]);
    lab.start_agent("n2");
    wait_for_condition(&lab, "n2", "PasswordFileUnusable", true);
    lab.assert_cut(&[("p1", "p2")], &[]);
    let heard = wire.end();
    assert!(heard.frames > 100 && heard.secrets == 0, "{heard:?}");
}

#[test]
fn a_network_keeps_the_password_that_it_was_created_with() {
    let lab = lab(&["--store", "etcd", "--preset", "weave", "--nodes", "2", "--pods", "1"]);
    assert_eq!(stored(&lab, "authentication"), "password");
    lab.apply("default", "{preset: weave}").ok();
    lab.apply("second", "{pools: [{cidr: 10.9.0.0/16}], vxlan: {vni: 9}}").ok();
    assert_eq!(
        (stored(&lab, "authentication"), stored(&lab, "wireguardFallback")),
        ("password".into(), Value::Null)
    );
    let refused = lab.apply(
        "second",
        "{pools: [{cidr: 10.9.0.0/16}], vxlan: {vni: 9}, encryption: required, paths: [wireguard]}",
    );
    assert!(refused.code == 2 && refused.stderr.contains("needs node keys"), "{}", refused.stderr);
}

/// Returns false also in a kernel without IPsec, where the command fails.
fn has_ipsec_keys(lab: &Lab, node: &str) -> bool {
    lab.lab(&["node", "exec", node, "--", "ip", "xfrm", "state", "list", "nokeys"]).stdout.contains("rfc4106")
}

/// Gives `n2` the key of `n1`, and asserts that their pods are cut off until the copy is deleted.
fn assert_shared_key_is_rejected(lab: &Lab) {
    let [own, copy] = NODES.map(|node| lab.file(node, "state").join("sleeve.key"));
    lab.end_agent("n2", Signal::SIGTERM);
    fs::copy(own, &copy).unwrap();
    lab.start_agent("n2");
    wait_for_condition(lab, "n1", "NodeKeyShared", true);
    wait_until("n1 rejects n2", WAIT_TIMEOUT, || {
        sleep(Duration::from_millis(100));
        peer(lab, "n1", "n2")["blocked"].to_string().contains("publish the same key")
    });
    wait_until("both nodes drop their IPsec keys", WAIT_TIMEOUT, || {
        !NODES.iter().any(|node| has_ipsec_keys(lab, node))
    });
    lab.assert_cut(&[("p1", "p2")], &[]);
    // The fix that the message suggests works: delete the copied key.
    lab.end_agent("n2", Signal::SIGTERM);
    fs::remove_file(copy).unwrap();
    lab.start_agent("n2");
    assert!(lab.full_within(WAIT_TIMEOUT).is_some());
}

#[test]
fn a_key_that_two_nodes_publish_gets_no_session() {
    assert_shared_key_is_rejected(&encrypted_lab());
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn a_shared_key_ends_ipsec_on_both_releases() {
    let (test, modules) = ("node_keys::shared_key_with_esp", ["br_netfilter", "tun"]);
    let outcome = test_on_each_release(test, &[programs()], &modules, MACHINE_LIMIT);
    outcome.unwrap_or_else(|error| panic!("{error:#}"));
}

#[test]
#[ignore = "runs in a virtual machine, by the test above"]
fn shared_key_with_esp() {
    let options = "--nodes 2 --pods 1 --set authentication=nodeKeys --set encryption=required";
    let lab = lab(&options.split(' ').collect::<Vec<_>>());
    wait_for_encryption(&lab, &NODES);
    wait_for_path(&lab, NODES, "vxlan");
    assert!(NODES.iter().all(|node| has_ipsec_keys(&lab, node)));
    assert_shared_key_is_rejected(&lab);
}

#[test]
fn a_removed_node_is_shut_out() {
    let lab = encrypted_lab();
    // Cut the agent of n2 off from the store. Its sleeve keeps running.
    let rule =
        "table inet other { chain out { type filter hook output priority 0; tcp dport 2379-2400 drop; }; }";
    assert_removal_revokes(&lab, || drop(lab.on_node("n2", &["nft", rule])));
}

#[test]
fn a_kernel_without_wireguard_uses_the_sleeve_and_says_so() {
    let lab = encrypted_lab();
    if lab.lab(&["node", "exec", "n1", "--", "ip", "link", "add", "probe", "type", "wireguard"]).code == 0 {
        println!("SKIPPED: this kernel has WireGuard");
        return;
    }
    wait_for_condition(&lab, "n1", "WireGuardUnavailable", false);
    set(&lab, "paths", serde_json::json!(["wireguard"]));
    wait_for_condition(&lab, "n1", "WireGuardUnavailable", true);
    assert!(lab.full_within(WAIT_TIMEOUT).is_some());
    let row = peer(&lab, "n1", "n2");
    assert_eq!([&row["path"], &row["blocked"][0]["code"]], ["sleeve", "NoWireGuard"]);
    assert_eq!(lab.apply("default", "{paths: [wireguard]}").code, 2, "without encryption");
}

//! Tests that an address is learned only from a trusted resolver's answer to a pod's own query, and only for that pod.

use std::net::UdpSocket;

use tartan_model::Family;
use tartan_scenarios::lookups::{ALLOWED_TIMEOUT, Stub, answer, query};
use tartan_scenarios::{Container, Lab, inside};

use crate::testbed::*;

/// Asserts that `client` still cannot reach server 1 after `look_up_badly` has run, and that a valid lookup then allows it.
fn assert_nothing_is_learned(look_up_badly: impl Fn(&Lab)) {
    for preset in ["canal", "weave"] {
        let lab = up(&format!("--preset {preset}"));
        let client = lab.netns("default_client");
        look_up_badly(&lab);
        assert!(is_denied(&client, 1, PORT), "{preset}");
        look_up(&client, RESOLVER, "h1.allowed.test", 1);
        assert_allowed(&client, 1);
    }
}

#[test]
fn nothing_is_learned_from_another_name() {
    assert_nothing_is_learned(|lab| {
        for name in ["h1.other.test", "h1.allowed.test.other.test", "h1.notallowed.test", "alias1.other.test"]
        {
            look_up(&lab.netns("default_client"), RESOLVER, name, 1);
        }
    });
}

#[test]
fn nothing_is_learned_from_a_record_outside_the_cname_chain() {
    assert_nothing_is_learned(|lab| {
        for name in ["stray1.allowed.test", "stray1.other.test"] {
            look_up(&lab.netns("default_client"), RESOLVER, name, 1);
        }
    });
}

#[test]
fn nothing_is_learned_from_a_wrong_query_id() {
    assert_nothing_is_learned(|lab| {
        look_up(&lab.netns("default_client"), RESOLVER, "wrongid1.allowed.test", 1)
    });
}

#[test]
fn nothing_is_learned_from_an_untrusted_resolver() {
    assert_nothing_is_learned(|lab| {
        look_up(&lab.netns("default_client"), UNTRUSTED, "h1.allowed.test", 1);
        in_client(lab, || Stub::tcp(UNTRUSTED).resolve("h1.allowed.test", Family::Ipv4)).unwrap();
        assert!(condition(lab, "DnsResolverNotTrusted").unwrap().contains(&UNTRUSTED.to_string()));
    });
}

#[test]
fn nothing_is_learned_from_an_answer_sent_by_another_pod() {
    assert_nothing_is_learned(|lab| {
        let socket = in_client(lab, || UdpSocket::bind((lab.addresses("default/client")[0], 0))).unwrap();
        socket.set_read_timeout(Some(ALLOWED_TIMEOUT)).unwrap();
        socket.send_to(&query("silent1.allowed.test", Family::Ipv4, 7), (RESOLVER, 53)).unwrap();
        let forged = answer(&query("h1.allowed.test", Family::Ipv4, 7)).unwrap();
        lab.in_pod("other", &["ip", "address", "add", &RESOLVER.to_string(), "dev", "lo"]);
        // Remove `other` from the policy, so that it may send the forged answer.
        let client = lab.addresses("default/client")[0];
        tartan_scenarios::policies::apply(lab, &policy(&["*.allowed.test"]).replace(", 'other'", ""));
        for source in [RESOLVER, lab.addresses("default/other")[0]] {
            let sender = inside(&lab.netns("default_other"), || UdpSocket::bind((source, 53))).unwrap();
            sender.send_to(&forged, (client, socket.local_addr().unwrap().port())).unwrap();
        }
        assert_eq!(socket.recv_from(&mut [0; 512]).unwrap().1.ip(), lab.addresses("default/other")[0]);
    });
}

#[test]
fn nothing_is_learned_from_an_answer_to_another_pod() {
    assert_nothing_is_learned(|lab| {
        look_up(&lab.netns("default_other"), RESOLVER, "h1.allowed.test", 1);
        assert_allowed(&lab.netns("default_other"), 1);
    });
}

#[test]
fn a_pod_that_takes_over_an_address_inherits_nothing() {
    let lab = up("--preset canal");
    let [first, second, third] = [1, 2, 3].map(|number| Container::make(&lab, "n1", number));
    let addresses = first.add_as("client1", &[]);
    look_up(&first.netns(), RESOLVER, "h1.allowed.test", 1);
    assert_allowed(&first.netns(), 1);
    first.del();
    second.add_as("client2", &addresses);
    assert!(is_denied(&second.netns(), 1, PORT));
    look_up(&second.netns(), RESOLVER, "h1.allowed.test", 1);
    assert_allowed(&second.netns(), 1);
    // The pod is deleted while its agent is down.
    lab.end_agent("n1", nix::sys::signal::Signal::SIGTERM);
    second.call("DEL");
    lab.start_agent("n1");
    second.del();
    third.add_as("client2", &addresses);
    assert!(is_denied(&third.netns(), 1, PORT));
    look_up(&third.netns(), RESOLVER, "h1.allowed.test", 1);
    assert_allowed(&third.netns(), 1);
}

/// Files with this rule are rejected, but Kubernetes stores it.
#[test]
fn a_stored_rule_without_names_allows_nothing_and_is_reported() {
    let lab = up("--preset canal");
    let client = lab.netns("default_client");
    look_up(&client, RESOLVER, "h1.allowed.test", 1);
    assert_allowed(&client, 1);
    lab.write_entries(&[("caliconetworkpolicy/default/names".into(), Some(policy(&[]).into_bytes()))]);
    tartan_scenarios::wait_until("the rule allows nothing", ALLOWED_TIMEOUT, || is_denied(&client, 1, PORT));
    assert!(condition(&lab, "ObjectInvalid").unwrap().contains("domains is empty"));
}

//! Tests the BPF guards, the anti-spoofing programs that protect pod links and the node.

mod container;
mod harness;
mod upgrade;

use std::fs;
use std::net::{IpAddr, UdpSocket};
use std::time::{Duration, Instant};

use harness::{
    LINK, MAC, NODE, Sender, classifier, in_node_namespace, index, ruleset, source, start_guarded_pod,
    switch_to_nftables,
};
use libbpf_rs::MapCore;
use tartan_dataplane::antispoof::{NODES, TUNNEL_PORTS};
use tartan_dataplane::nftables::TableFamily;
use tartan_dataplane::{Protocol, Row, Step};
use tartan_kernel::{BpfError, PROGRAMS, Pins, netns};

use crate::common::{Scratch, create, remove, run_in_netns};

#[test]
fn link_comes_up_with_its_classifier_and_a_removed_one_is_restored() {
    in_node_namespace(|scratch, folder| {
        let (mut kernel, _pod) = start_guarded_pod(scratch, folder);
        let first = classifier(scratch).expect("a program at the link");
        assert!(run_in_netns(scratch, &["ip", "link", "show", LINK]).contains(",UP"));
        // The nftables sets are filled, but no chain is attached to a hook.
        let rules = run_in_netns(scratch, &["nft", "list", "table", "inet", "tartan"]);
        assert!(!rules.contains("hook") && rules.contains("10.1.0.2"), "{rules}");
        for damage in [
            ["tc", "qdisc", "del", "dev", LINK, "clsact"].as_slice(),
            &["tc", "filter", "del", "dev", LINK, "ingress"],
        ] {
            run_in_netns(scratch, damage);
            assert_eq!(classifier(scratch), None);
            kernel.poll_events();
            assert_eq!(classifier(scratch).as_ref(), Some(&first), "{damage:?}");
        }
        // Some earlier releases added the qdisc `ingress` to links.
        run_in_netns(scratch, &["tc", "qdisc", "del", "dev", LINK, "clsact"]);
        run_in_netns(scratch, &["tc", "qdisc", "add", "dev", LINK, "ingress"]);
        assert_eq!(classifier(scratch), None);
        kernel.poll_events();
        assert_eq!(classifier(scratch), Some(first));
    });
}

/// Another process may move a link to another namespace and back, which removes the link's classifier.
#[test]
fn a_link_that_returns_from_another_namespace_is_guarded() {
    in_node_namespace(|scratch, folder| {
        let (mut kernel, inside) = start_guarded_pod(scratch, folder);
        let (pod, elsewhere) = (Sender::new(&inside), Scratch::new());
        run_in_netns(scratch, &["ip", "link", "set", LINK, "netns", &elsewhere.name]);
        kernel.poll_events();
        // Occupy the link's old index, so that the link gets a new one when it returns.
        let previous = index(&elsewhere);
        run_in_netns(
            scratch,
            &["ip", "link", "add", "taker", "index", &previous.to_string(), "type", "bridge"],
        );
        run_in_netns(&elsewhere, &["ip", "link", "set", LINK, "netns", &scratch.name]);
        assert_ne!(index(scratch), previous);
        assert_eq!(classifier(scratch), None);
        kernel.poll_events();
        run_in_netns(scratch, &["ip", "link", "set", LINK, "up"]);
        assert!(pod.is_guarded(&mut kernel));
        assert_eq!(run_in_netns(scratch, &["tc", "filter", "show", "dev", "taker", "ingress"]), "");
    });
}

#[test]
fn packets_pass_while_their_source_is_an_element() {
    in_node_namespace(|scratch, folder| {
        let (mut kernel, inside) = start_guarded_pod(scratch, folder);
        let sender = Sender::new(&inside);
        let denied = |kernel: &mut _, frames: &[_]| sender.denied(kernel, frames);
        let no_mac = [0; 6];
        let foreign = [
            (MAC, "10.1.0.3"),
            (MAC, "0.0.0.0"),
            (MAC, "::"),
            (MAC, "fd00::2"),
            (no_mac, "10.1.0.2"),
            (no_mac, "0.0.0.0"),
            (no_mac, "::"),
        ];
        assert_eq!(denied(&mut kernel, &[(MAC, "10.1.0.2")]), 0);
        assert_eq!(denied(&mut kernel, &foreign), foreign.len() as u64);
        // The BPF program caches only one address per family, so test with more than that.
        assert_eq!(kernel.apply(&[create(source("10.1.0.3")), create(source("fd00::2"))]), [Ok(()), Ok(())]);
        let own = [(MAC, "10.1.0.2"), (MAC, "10.1.0.3"), (MAC, "fd00::2")];
        assert_eq!(denied(&mut kernel, &own), 0);
        assert_eq!(kernel.apply(&[remove(source("10.1.0.2"))]), [Ok(())]);
        assert_eq!(denied(&mut kernel, &own), 1);
        assert_eq!(denied(&mut kernel, &own[1..]), 0);
        assert_eq!(kernel.apply(&[remove(source("fd00::2")), create(source("10.1.0.2"))]), [Ok(()), Ok(())]);
        assert_eq!(denied(&mut kernel, &own), 1);
    });
}

#[test]
fn tunnel_packets_pass_while_their_source_is_a_node() {
    in_node_namespace(|scratch, folder| {
        let mut kernel = folder.kernel(scratch);
        kernel.read(&[]).unwrap();
        let node = |address: &str| NODES.element(TableFamily::Inet, (address.parse::<IpAddr>().unwrap(),));
        let tunnel = TUNNEL_PORTS.element(TableFamily::Inet, (Protocol::Udp, 9999_u16));
        assert_eq!(kernel.apply(&[create(ruleset()), create(tunnel)]), [Ok(()), Ok(())]);
        let outside = Scratch::new();
        let peer = ["peer", "name", "eth0", "netns", &outside.name];
        run_in_netns(scratch, &[&["ip", "link", "add", "out0", "type", "veth"], &peer[..]].concat());
        // The addresses of each family are chosen to map to the same slot of the BPF program's cache.
        let [one, same, near] = ["192.0.2.1", "192.0.18.1", "192.1.2.1"];
        let [one6, same6, near6] = ["fd00::201", "fd00::1:201", "fd00::1:0:0:201"];
        let all = [one, same, near, one6, same6, near6];
        for (at, link, addresses) in [(scratch, "out0", &NODE[..]), (&outside, "eth0", &all)] {
            for address in addresses {
                run_in_netns(at, &["ip", "address", "add", address, "dev", link, "nodad"]);
            }
            run_in_netns(at, &["ip", "link", "set", link, "up"]);
        }
        for (at, link) in [(scratch, "out0"), (&outside, "eth0")] {
            run_in_netns(at, &["ip", "route", "add", "default", "dev", link]);
            run_in_netns(at, &["ip", "-6", "route", "add", "default", "dev", link]);
            // IPv6 addresses become usable asynchronously, from a work queue (net/ipv6/addrconf.c,
            // `addrconf_dad_work`).
            let deadline = Instant::now() + Duration::from_secs(5);
            while !run_in_netns(at, &["ip", "-6", "address", "show", "tentative"]).is_empty() {
                assert!(Instant::now() < deadline, "addresses stay tentative");
                std::thread::sleep(Duration::from_millis(5));
            }
        }
        // Bind only once: a process forked by another test may hold a closed socket, and its port, until it calls exec.
        let receivers = NODE.map(|address| UdpSocket::bind((address, 9999)).unwrap());
        let arrive = || {
            let arrives = |from: &&str| {
                let from: IpAddr = from.parse().unwrap();
                let receiver = &receivers[usize::from(from.is_ipv6())];
                receiver.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
                let sender = netns::run_in(outside.fd(), || UdpSocket::bind((from, 0))).unwrap().unwrap();
                sender.send_to(&[1], receiver.local_addr().unwrap()).unwrap();
                receiver.recv_from(&mut [0]).is_ok_and(|(_, sender)| sender.ip() == from)
            };
            all.into_iter().filter(|from| arrives(from)).collect::<Vec<_>>()
        };
        assert_eq!(arrive(), [""; 0]);
        let [add, take]: [fn(Row) -> Step; 2] = [create, remove];
        for (step, address, expected) in [
            (add, one, &[one][..]),
            (add, one6, &[one, one6]),
            (add, same, &[one, same, one6]),
            (add, same6, &[one, same, one6, same6]),
            (take, one, &[same, one6, same6]),
            (take, one6, &[same, same6]),
            (add, near, &[same, near, same6]),
            (add, near6, &[same, near, same6, near6]),
        ] {
            assert_eq!(kernel.apply(&[step(node(address))]), [Ok(())]);
            assert_eq!(arrive(), expected, "{address}");
        }
        assert_eq!(kernel.denied().unwrap().len(), 1);
        // After the `nodes` map is emptied, only cached nodes are accepted. A node is cached if its slot was empty when
        // it was added.
        let nodes = folder.map("nodes");
        nodes.keys().collect::<Vec<_>>().iter().for_each(|key| nodes.delete(key).unwrap());
        assert_eq!(arrive(), [near, near6]);
    });
}

#[test]
fn the_next_agent_replaces_all_programs() {
    in_node_namespace(|scratch, folder| {
        let (kernel, _pod) = start_guarded_pod(scratch, folder);
        let before = (folder.pins(), classifier(scratch));
        assert_eq!(before.0.len(), 2);
        drop(kernel);
        assert_eq!((folder.pins(), classifier(scratch)), before);
        let mut next = folder.kernel(scratch);
        next.read(&[]).unwrap();
        let after = (folder.pins(), classifier(scratch));
        assert_eq!(after.0.len(), 2);
        assert!(after.0.iter().all(|pin| !before.0.contains(pin)), "{before:?} {after:?}");
        assert!(after.1.is_some() && after.1 != before.1, "{before:?} {after:?}");
        // Replace the programs again, to check that the hook priorities of the first agent were released.
        drop(next);
        folder.kernel(scratch).read(&[]).unwrap();
        assert_eq!(folder.pins().len(), 2);
    });
}

#[test]
fn nftables_replaces_all_programs() {
    in_node_namespace(|scratch, folder| {
        let (kernel, _pod) = start_guarded_pod(scratch, folder);
        drop(kernel);
        switch_to_nftables(scratch, folder.pin_location(), || {
            assert!(classifier(scratch).is_some(), "the rules are not there yet");
        });
        assert_eq!((folder.pins(), classifier(scratch)), (Vec::new(), None));
        assert!(!folder.0.path().join(PROGRAMS).exists());
        let rules = run_in_netns(scratch, &["nft", "list", "table", "inet", "tartan"]);
        assert!(rules.contains("hook prerouting") && rules.contains("10.1.0.2"), "{rules}");
    });
}

#[test]
fn nftables_guards_where_programs_cannot_be_pinned() {
    in_node_namespace(|scratch, folder| {
        let file = folder.0.path().join("file");
        fs::write(&file, "").unwrap();
        let mut kernel = scratch.kernel();
        let refused = kernel.use_programs(Pins::new(&file, None)).unwrap_err();
        assert!(matches!(refused, BpfError::Folder { .. }), "{refused}");
        kernel.use_rules(Pins::new(&file, None));
        assert!(!kernel.is_guarded_by_programs());
        kernel.read(&[]).unwrap();
        assert_eq!(kernel.apply(&[create(ruleset())]), [Ok(())]);
        assert!(
            run_in_netns(scratch, &["nft", "list", "table", "inet", "tartan"]).contains("hook prerouting")
        );
    });
}

#[test]
fn removing_the_ruleset_removes_the_programs() {
    in_node_namespace(|scratch, folder| {
        let (mut kernel, _pod) = start_guarded_pod(scratch, folder);
        assert_eq!(kernel.apply(&[Step::Remove { row: ruleset() }]), [Ok(())]);
        assert_eq!((folder.pins(), classifier(scratch)), (Vec::new(), None));
    });
}

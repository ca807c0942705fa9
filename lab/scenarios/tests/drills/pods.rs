//! Tests of pods whose interface is lost, and of pods on a node with unsuitable sysctl defaults.

use std::fs;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use serde_json::Value;
use tartan_dataplane::Row;
use tartan_kernel::netns;
use tartan_scenarios::{Container, KernelObserver, Lab};

const REPAIR_TIMEOUT: Duration = Duration::from_secs(5);

#[track_caller]
fn wait_for(holds: impl Fn() -> bool) {
    let deadline = Instant::now() + REPAIR_TIMEOUT;
    while !holds() {
        assert!(Instant::now() < deadline, "not within {REPAIR_TIMEOUT:?}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Returns the name of the host-side veth of pod p1.
fn end(witness: &mut KernelObserver) -> String {
    let end = witness.state().node.rows.iter().find_map(|row| match row {
        Row::Link(link) if link.alias.ends_with("default/p1") => Some(link.name.to_string()),
        _ => None,
    });
    end.expect("the host's end of p1")
}

#[test]
fn lost_pod_interface_is_recreated() {
    for attachment in ["attachment=routed", "attachment=bridge"] {
        let args = ["--nodes", "2", "--pods", "1", "--family", "dual", "--set", attachment];
        let lab = Lab::up("t-lost", &args);
        let mut witness = KernelObserver::new(&lab, "n1", "default_p1");
        let (before, end) = (witness.state(), end(&mut witness));
        // Delete the interface while the agent is down.
        lab.lab(&["fault", "add", "kill", "n1"]).ok();
        lab.on_node("n1", &["ip", "link", "delete", &end]);
        lab.lab(&["fault", "clear"]).ok();
        witness.wait_for(&before, REPAIR_TIMEOUT).unwrap();
        lab.assert_full(2, &[]);
        // Move the host-side veth to another namespace, and leave the pod's end in place.
        lab.on_node("n1", &["ip", "link", "set", &end, "netns", &lab.netns_name("outside")]);
        witness.wait_for(&before, REPAIR_TIMEOUT).unwrap();
        lab.assert_full(2, &[]);
        // Delete the interface from inside the pod.
        lab.in_pod("p1", &["ip", "link", "delete", "eth0"]);
        witness.wait_for(&before, REPAIR_TIMEOUT).unwrap();
        lab.assert_full(2, &[]);
        // If the host-side veth is down, the agent must repair the pod's side before it sets the link up.
        lab.lab(&["fault", "add", "kill", "n1"]).ok();
        lab.on_node("n1", &["ip", "link", "set", &end, "down"]);
        lab.in_pod("p1", &["ip", "address", "flush", "dev", "eth0"]);
        lab.lab(&["fault", "clear"]).ok();
        witness.wait_for(&before, REPAIR_TIMEOUT).unwrap();
        lab.assert_full(2, &[]);
        assert_eq!(lab.ask("n1", &["status"])["healthy"], true);
        // Without Tartan's alias, the link counts as foreign, and the agent must not touch it or its pod.
        lab.on_node("n1", &["ip", "link", "set", &end, "alias", "mine now"]);
        let index = || lab.on_node("n1", &["cat", &format!("/sys/class/net/{end}/ifindex")]);
        let (index_before, status) = (index(), || lab.status("n1").to_string());
        wait_for(|| status().contains("is not managed by tartan"));
        assert_eq!(index(), index_before);
        lab.assert_full(2, &[]);
        lab.on_node("n1", &["ip", "link", "set", &end, "alias", "tartan pod default/p1"]);
        witness.wait_for(&before, REPAIR_TIMEOUT).unwrap();
        wait_for(|| status().contains("\"healthy\":true"));
        // A pending retry must not recreate the link either. Wait for two retry intervals of one second.
        std::thread::sleep(Duration::from_millis(2500));
        assert_eq!(index(), index_before);
    }
}

#[test]
fn host_side_mtu_changes_only_after_the_pod_side() {
    let lab = Lab::up("t-lost", &["--nodes", "1", "--pods", "1"]);
    let end = end(&mut KernelObserver::new(&lab, "n1", "default_p1"));
    let read = |what: &str| lab.on_node("n1", &["cat", &format!("/sys/class/net/{end}/{what}")]);
    let (index, mtu) = (read("ifindex"), read("mtu"));
    lab.in_pod("p1", &["sh", "-c", "ip link set eth0 down && ip link set eth0 name eth9"]);
    lab.on_node("n1", &["ip", "link", "set", "eth0", "mtu", "1400"]);
    let status = || lab.status("n1");
    wait_for(|| status()["healthy"] == false);
    let reasons = status()["reasons"].to_string();
    assert!(reasons.contains("default/p1: inside its network namespace"), "{reasons}");
    assert_eq!(read("mtu"), mtu);
    lab.in_pod("p1", &["sh", "-c", "ip link set eth9 name eth0"]);
    wait_for(|| status()["healthy"] == true);
    assert_ne!(read("mtu"), mtu);
    assert!(
        lab.in_pod("p1", &["ip", "link", "show", "eth0"]).contains(&format!("mtu {}", read("mtu").trim()))
    );
    assert_eq!(read("ifindex"), index);
}

#[test]
fn unrepairable_pod_is_reported() {
    let lab = Lab::up("t-lost", &["--nodes", "1", "--pods", "0", "--set", "attachment=routed"]);
    let container = Container::make(&lab, "n1", 1);
    container.add();
    let answered = || serde_json::from_str::<Value>(&lab.verb("n1", &["status", "-o", "json"]).stdout).ok();
    let status = || answered().expect("an answer");
    assert_eq!(status()["healthy"], true);
    let name = container.netns().file_name().expect("a name").to_str().expect("text").to_owned();
    let number = || fs::metadata(container.netns()).expect("it is there").ino();
    let old = number();
    netns::remove(&name).expect("it is there");
    wait_for(|| status()["healthy"] == false);
    let reasons: Value = status()["reasons"].clone();
    let reason = reasons[0].as_str().expect("a reason");
    assert!(reason.contains(&name) && reason.ends_with("recreate the pod"), "{reasons}");
    // A new namespace with the same name must not be taken for the pod's, even by a restarted agent.
    netns::create(&name).expect("to make it");
    // The kernel reuses the lowest free inode number, so create other namespaces until the new one gets a different number.
    let mut others = Vec::new();
    while number() == old {
        netns::remove(&name).expect("it is there");
        others.push(Container::make(&lab, "n1", others.len() + 2));
        netns::create(&name).expect("to make it");
    }
    lab.lab(&["fault", "add", "kill", "n1"]).ok();
    std::thread::scope(|scope| {
        // `fault clear` blocks until the node is healthy, so run it in a thread.
        let start = scope.spawn(|| lab.lab(&["fault", "clear"]));
        wait_for(|| {
            answered().is_some_and(|status| {
                status.to_string().contains("now refers to a different network namespace")
            })
        });
        let inside = lab.on_node("n1", &["ip", "netns", "exec", &name, "ip", "-o", "link"]);
        assert_eq!(inside.lines().count(), 1, "{inside}");
        container.del();
        start.join().expect("to wait").ok();
    });
}

#[test]
fn pods_work_despite_unsuitable_sysctl_defaults() {
    for attachment in ["attachment=routed", "attachment=bridge"] {
        let args = ["--nodes", "2", "--pods", "1", "--family", "dual", "--set", attachment];
        let lab = Lab::up("t-defaults", &args);
        let node = netns::open(&lab.netns("n1")).expect("the node");
        for (setting, value) in [
            ("ipv4/conf/all/rp_filter", "1"),
            ("ipv4/conf/default/rp_filter", "1"),
            ("ipv4/conf/default/forwarding", "0"),
            ("ipv6/conf/default/forwarding", "0"),
            ("ipv6/conf/default/disable_ipv6", "1"),
            ("ipv6/conf/default/accept_dad", "2"),
        ] {
            let path = format!("/proc/sys/net/{setting}");
            netns::run_in(node.as_fd(), || fs::write(&path, value)).expect("to enter").expect("a setting");
        }
        lab.lab(&["pod", "add", "new", "--node", "n1"]).ok();
        lab.assert_full(3, &[]);
        // Devices that the agent recreates must also work with these defaults.
        for link in ["tartan.1", "tartan0"].iter().take(if attachment.ends_with("bridge") { 2 } else { 1 }) {
            lab.on_node("n1", &["ip", "link", "delete", link]);
        }
        wait_for(|| lab.ask("n1", &["plan"])["steps"] == serde_json::json!([]));
        lab.assert_full(3, &[]);
    }
}

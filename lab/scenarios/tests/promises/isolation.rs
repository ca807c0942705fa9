//! Tests that policies cover every packet that can reach a pod, and that the host firewall opens only the ports that the
//! cluster needs.

use std::collections::BTreeSet;
use std::net::{IpAddr, TcpListener, TcpStream};
use std::time::Duration;

use tartan_scenarios::policies::{add_pods, only_from};
use tartan_scenarios::{Lab, Place, holds_within, inside};

use crate::packets::Pod;
use crate::{TIMEOUT, apply, up, with_file};

const PORT: u16 = 6000;

#[test]
fn broadcast_and_multicast_in_a_segment_reach_only_those_who_allow_the_sender() {
    let lab = up("--preset weave --nodes 2 --pods 0 --family dual");
    assert_only_allowed_senders_arrive(&lab, &["near@n1", "far@n2"], &["stranger@n1", "outsider@n2"]);
}

#[test]
fn broadcast_and_multicast_on_a_bridge_reach_only_those_who_allow_the_sender() {
    let lab = up("--preset canal --nodes 1 --pods 0 --family dual --set attachment=bridge");
    assert_only_allowed_senders_arrive(&lab, &["near@n1"], &["stranger@n1"]);
}

fn assert_only_allowed_senders_arrive(lab: &Lab, allowed: &[&str], denied: &[&str]) {
    add_pods(lab, &[&["db@n1", "open@n1"], allowed, denied].concat());
    let pods = |placed: &[&str]| -> Vec<Pod> {
        placed.iter().map(|pod| Pod::of(lab, pod.split('@').next().unwrap())).collect()
    };
    let (allowed, denied) = (pods(allowed), pods(denied));
    let names: Vec<&str> = allowed.iter().map(|pod| pod.name.as_str()).collect();
    apply(lab, "n1", &only_from("db", &names)).ok();
    let [db, open] = ["db", "open"].map(|name| Pod::of(lab, name));
    let (server, bystander) = (db.listen(PORT), open.listen(PORT));
    let addresses = db.all_addresses();
    let groups: Vec<IpAddr> = addresses.iter().copied().filter(IpAddr::is_multicast).collect();
    let texts = |pods: &[Pod], addresses: &[IpAddr]| -> BTreeSet<String> {
        pods.iter().flat_map(|pod| addresses.iter().map(move |to| format!("{} to {to}", pod.name))).collect()
    };
    let (mut heard, mut overheard) = (BTreeSet::new(), BTreeSet::new());
    holds_within(TIMEOUT / 4, || {
        allowed.iter().chain(&denied).for_each(|pod| pod.send(&addresses, PORT));
        heard.extend(server.arrivals());
        overheard.extend(bystander.arrived());
        heard.is_superset(&texts(&allowed, &addresses)) && overheard.is_superset(&texts(&denied, &groups))
    });
    assert_eq!(heard, texts(&allowed, &addresses));
    assert!(
        overheard.is_superset(&texts(&denied, &groups)),
        "a pod without a policy must receive all multicast: {overheard:?}"
    );

    let link_local = addresses.iter().find(|it| it.to_string().starts_with("fe80")).unwrap();
    for (pod, verdict) in [(&allowed[0], "allow"), (&denied[0], "deny")] {
        let told = lab.verb("n1", &["explain", &pod.name, &format!("[{link_local}]:{PORT}"), "-o", "json"]);
        assert_eq!(told.json()["verdict"], verdict, "{told:?}");
    }

    // Also test an address that the server adds itself, and that the clients reach through a static neighbor entry, without
    // ARP.
    let own: IpAddr = "198.51.100.7".parse().unwrap();
    lab.in_pod("db", &["ip", "address", "add", "198.51.100.7/32", "dev", "eth0"]);
    let mac = lab.in_pod("db", &["cat", "/sys/class/net/eth0/address"]);
    for pod in &denied {
        let script = format!("ip route add {own} dev eth0; ip neighbor add {own} dev eth0 lladdr {mac}");
        lab.in_pod(&pod.name, &["sh", "-c", &script]);
        pod.send(&[own], PORT);
    }
    let is_denied = |text: &String| denied.iter().any(|pod| text.starts_with(&pod.name));
    assert_eq!(server.arrivals().into_iter().find(is_denied), None);
}

#[test]
fn the_host_firewall_opens_the_port_of_gossip_only_in_a_mesh() {
    const FIREWALL: &str = "{apiVersion: projectcalico.org/v3, kind: HostEndpoint, metadata: {name: h}, spec: {node: n1, interfaceName: '*'}}";
    for (store, is_open) in [("sqlite", false), ("gossip", true)] {
        let lab = up(&format!("--preset canal --nodes 1 --pods 0 --store {store}"));
        let node = Place::node(&lab, "n1");
        // In a mesh, this bind fails because the agent already listens on the port.
        let _server = inside(&node.netns, || TcpListener::bind((node.address, 8474)));
        let to = (node.address, 8474).into();
        let connects =
            || inside(&lab.netns("wire"), || TcpStream::connect_timeout(&to, Duration::from_secs(1))).is_ok();
        assert!(connects());
        apply(&lab, "n1", FIREWALL).ok();
        assert_eq!(connects(), is_open, "{store}");
    }
}

#[test]
fn apply_and_plan_warn_of_a_selector_that_matches_nothing() {
    let lab = up("--preset canal --nodes 1 --pods 0");
    add_pods(&lab, &["web@n1", "db@n1"]);
    for verb in ["plan", "apply"] {
        let warnings = |policy: String| -> String {
            let stderr = with_file(&lab, "n1", &[verb], &policy).ok().stderr;
            stderr.lines().filter(|line| line.contains("NetworkPolicy")).collect()
        };
        assert_eq!(warnings(only_from("db", &["web"])), "", "{verb}");
        for mistyped in [only_from("wbe", &["db"]), only_from("db", &["wbe"])] {
            let warning = warnings(mistyped);
            assert!(
                warning.starts_with("warning: NetworkPolicy") && warning.contains("app=wbe matches no pod"),
                "{verb}: {warning}"
            );
        }
    }
}

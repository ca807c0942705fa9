//! Tests of each guarantee of `encryption: required` and of the preset `weave`.

use std::fs;
use std::net::UdpSocket;

use tartan_scenarios::policies::add_pods;
use tartan_scenarios::{Lab, Place, Wire, inside, metrics, wait_until};

use crate::packets::{Pod, forge};
use crate::play::announce;
use crate::{TIMEOUT, apply, network_with, on_lab, up};

const PORT: u16 = 6000;
const SERVICE: u16 = 30_000;

fn stored_encryption(lab: &Lab) -> serde_json::Value {
    lab.ask("n1", &["get", "clusternetwork", "default"])[0]["spec"]["encryption"].clone()
}

#[track_caller]
fn assert_unreadable(wire: Wire) {
    let heard = wire.end();
    assert!(heard.frames > 0 && heard.secrets == 0, "{heard:?}");
}

#[test]
fn forged_packets_from_the_underlay_are_dropped_and_counted() {
    let lab = up("--preset flannel --store gossip --nodes 2 --pods 1 --family dual");
    let socket = lab.file("n1", "metrics.sock");
    lab.configure("n1", &format!("metrics_listen = \"unix:{}\"", socket.display()));
    lab.on_node("n1", &["sysctl", "-qw", "net.ipv4.conf.all.rp_filter=2"]);
    add_pods(&lab, &["near@n1"]);
    let [p1, p2, near] = ["p1", "p2", "near"].map(|name| Pod::of(&lab, name));
    let server = p1.listen(PORT);
    // Set up a node port that is forwarded to the pod, like a NodePort, and a port that the node itself listens on.
    let own = Place::node(&lab, "n1").address;
    let rule = format!("udp dport {SERVICE} dnat to {}:{PORT}", p1.addresses[0]);
    let table =
        format!("table ip other {{ chain in {{ type nat hook prerouting priority -100; {rule}; }}; }}");
    lab.on_node("n1", &["nft", &table]);
    let on_node = inside(&lab.netns("n1"), || UdpSocket::bind((own, PORT))).unwrap();
    on_node.set_nonblocking(true).unwrap();
    let forged = || {
        [&p2, &near].into_iter().for_each(|from| forge(&lab, ("n1", 0), from, &p1.addresses, PORT));
        forge(&lab, ("n1", 0), &p2, &[own], SERVICE);
        forge(&lab, ("n1", 0), &p2, &[own], PORT);
        let at_pod = server.arrivals().len();
        (at_pod, std::iter::from_fn(|| on_node.recv(&mut [0; 64]).ok()).count())
    };
    // The pod's own addresses are closed to the underlay even without encryption.
    wait_until("forgeries arrive while nothing is encrypted", TIMEOUT, || forged() == (1, 1));
    apply(&lab, "n1", &network_with(&lab, "encryption", "required".into()).unwrap()).ok();
    assert_eq!(forged(), (0, 0));
    wait_until("the forged packets are counted", TIMEOUT, || {
        let samples = metrics::samples(&socket).into_iter();
        samples.filter(|(name, _)| name.contains("reason=\"plain\"")).map(|(_, count)| count).sum::<f64>()
            >= 4.0
    });

    // Simulate another program that routes a remote pod's address directly through the uplink, bypassing encryption.
    let counted = || {
        let rows = lab.ask("n1", &["denied"]).to_string();
        assert!(rows.contains("plain"), "{rows}");
        rows
    };
    let (before, wire) = (counted(), Wire::listen(&lab, 2));
    lab.on_node("n1", &["ip", "route", "add", &p2.addresses[0].to_string(), "via", "172.30.255.254"]);
    wait_until("packets that would leave in the clear are counted", TIMEOUT, || counted() != before);
    assert!(!p1.reaches(&p2, PORT));
    assert_unreadable(wire);

    // Traffic to external hosts and to the nodes' own addresses is not affected.
    let (pod, node) = (Place::pod(&lab, "p1"), Place::node(&lab, "n2"));
    let outside = Place { netns: lab.netns("wire"), address: "172.30.255.254".parse().unwrap() };
    for (from, to) in [(&pod, &outside), (&pod, &node), (&Place::node(&lab, "n1"), &node)] {
        wait_until(&format!("{from:?} reaches {to:?}"), TIMEOUT, || from.reaches(to, PORT));
    }
}

#[test]
fn a_route_from_a_bgp_peer_does_not_bypass_the_encryption() {
    let lab = up("--preset calico --store gossip --nodes 2 --pods 1 --set encryption=required");
    on_lab(&lab, "router add r1 --software bird --as 65000");
    let [p1, p2] = ["p1", "p2"].map(|name| Pod::of(&lab, name));
    let wire = Wire::listen(&lab, 2);
    announce(&lab, p2.addresses.clone());
    wait_until("the route is refused, with a reason", TIMEOUT, || {
        let routes = lab.ask("n1", &["bgp", "routes", &format!("{}/32", p2.addresses[0])]);
        routes[0]["best"] == false && routes[0]["reason"].to_string().contains("bypass encryption")
    });
    wait_until("the pods reach each other", TIMEOUT, || p1.reaches(&p2, PORT));
    assert_unreadable(wire);
    assert!(!lab.verb("n1", &["status"]).ok().stdout.contains("route del"));
}

#[test]
fn a_new_weave_network_sends_nothing_in_the_clear() {
    let lab = up("--preset weave --nodes 2 --pods 1");
    assert_eq!(stored_encryption(&lab), "required");
    // Applying the network again without an `encryption` field keeps the default of `required`.
    apply(&lab, "n1", &network_with(&lab, "encryption", ().into()).unwrap()).ok();
    assert_eq!(stored_encryption(&lab), "required");
    let wire = Wire::listen(&lab, 2);
    for words in ["fault add stop n1", "fault add stop n2", "fault clear"].repeat(3) {
        on_lab(&lab, words);
    }
    // Restart the agents with UDP port 8473 blocked, so that they cannot negotiate keys.
    for words in [
        "fault add stop n1",
        "fault add stop n2",
        "fault add block-udp 8473",
        "fault rm stop n1",
        "fault rm stop n2",
    ] {
        on_lab(&lab, words);
    }
    lab.lab(&["matrix"]);
    assert_unreadable(wire);

    apply(&lab, "n1", &network_with(&lab, "encryption", "preferred".into()).unwrap()).ok();
    let warnings = || lab.status("n1")["warnings"].to_string();
    wait_until("the unencrypted peer is reported", TIMEOUT, || {
        warnings().contains("peer n2: traffic is not encrypted")
    });
    on_lab(&lab, "fault clear");
    wait_until("traffic is encrypted again", TIMEOUT, || !warnings().contains("not encrypted"));

    // Removing the `encryption` field returns to the default.
    apply(&lab, "n1", &network_with(&lab, "encryption", ().into()).unwrap()).ok();
    assert_eq!(stored_encryption(&lab), "required");
}

#[test]
fn a_node_of_a_mesh_that_has_the_password_may_publish_a_new_key() {
    let lab = up("--preset weave --nodes 2 --pods 1");
    on_lab(&lab, "fault add stop n2");
    fs::write(lab.file("n2", "state/sleeve.key"), [7; 32]).unwrap();
    on_lab(&lab, "fault clear");
    assert!(lab.full_within(TIMEOUT).is_some());
    for secret in ["sleeve.key", "mesh.key", "sleeve.json"] {
        let mode = || {
            lab.on_node("n1", &["stat", "-c", "%a", lab.file("n1", "state").join(secret).to_str().unwrap()])
        };
        assert_eq!(mode().trim(), "600", "{secret}");
    }
}

#[test]
fn the_strictest_of_several_networks_decides() {
    let lab = up("--preset flannel --store gossip --nodes 2 --pods 1");
    lab.apply("strict", "{pools: [{cidr: 10.9.0.0/16}], vxlan: {vni: 9}, encryption: required}").ok();
    let wire = Wire::listen(&lab, 2);
    assert!(lab.full_within(TIMEOUT).is_some());
    assert_unreadable(wire);
}

#[test]
fn with_preferred_a_password_mismatch_falls_back_to_plaintext_and_is_reported() {
    let lab = up("--preset weave --store sqlite --nodes 2 --pods 1 --set encryption=preferred");
    let file = lab.file("n2", "password");
    fs::copy(lab.file("store", "password"), &file).unwrap();
    lab.configure("n2", &format!("password_file = {file:?}"));
    wait_until("the nodes have keys", TIMEOUT, || lab.ask("n2", &["peers"])[0]["sealed"] == true);
    fs::write(&file, "another one").unwrap();
    for node in ["n1", "n2"] {
        let warnings = || lab.verb(node, &["status"]).stdout;
        wait_until("the unencrypted peer is reported", TIMEOUT, || {
            warnings().contains("traffic is not encrypted")
        });
    }
    assert!(lab.full_within(TIMEOUT).is_some());
}

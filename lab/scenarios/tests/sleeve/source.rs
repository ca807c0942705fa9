//! A node has one source address toward a remote pod, on every tunnel and also after masquerading.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use serde_json::json;
use tartan_scenarios::{Lab, SECRET, Wire, inside, wait_until};

use crate::{WAIT_TIMEOUT, fault, lab, set, wait_for_encryption, wait_for_failover, wait_for_path};

const PORT: u16 = 7000;
/// Packets to this port are masqueraded, as kube-proxy does for NodePorts and for a node's own connections to a Service.
const MASQUERADED_PORT: u16 = 7001;

/// Sends a datagram from node `n1` to pod `p2`, and returns the source address that the pod sees. Returns `None` if the
/// datagram or its reply is lost.
fn seen_source(lab: &Lab, to: SocketAddr) -> Option<IpAddr> {
    let any = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let client = inside(&lab.netns("n1"), || UdpSocket::bind(any)).unwrap();
    let server = inside(&lab.netns("default_p2"), || UdpSocket::bind(to)).unwrap();
    [&client, &server].iter().for_each(|it| it.set_read_timeout(Some(Duration::from_millis(300))).unwrap());
    client.send_to(SECRET, to).ok()?;
    let (_, source) = server.recv_from(&mut [0; 64]).ok()?;
    server.send_to(SECRET, source).and_then(|_| client.recv(&mut [0; 64])).ok().map(|_| source.ip())
}

/// Returns the source addresses that pod `p2` sees for node `n1`, one for each family. Asserts that Tartan reports the same
/// addresses.
#[track_caller]
fn sources(lab: &Lab) -> Vec<IpAddr> {
    let nodes = lab.verb("n2", &["nodes", "-o", "wide"]).ok().stdout;
    let row = nodes.lines().find(|line| line.starts_with("n1")).unwrap();
    let check = |pod: IpAddr| {
        let [plain, masqueraded] = [PORT, MASQUERADED_PORT].map(|port| {
            let mut source = None;
            wait_until("the pod answers the node", WAIT_TIMEOUT, || {
                source = seen_source(lab, SocketAddr::new(pod, port));
                source.is_some()
            });
            source.unwrap()
        });
        assert_eq!(plain, masqueraded);
        assert!(row.split([' ', ',']).any(|word| word == plain.to_string()), "{plain} is not in {nodes}");
        let explained = lab.ask("n1", &["explain", "node:n1", &SocketAddr::new(pod, PORT).to_string()]);
        assert!(explained.to_string().contains(&format!("\"{plain}\"")), "{plain} is not in {explained}");
        plain
    };
    lab.addresses("default/p2").into_iter().map(check).collect()
}

/// Gives `n1` a second, lower address block. The node then uses an address from that block as its source address.
fn add_lower_block(lab: &Lab) {
    let pools = lab.ask("n1", &["get", "clusternetwork", "default"])[0]["spec"]["pools"].take();
    set(lab, "pools", json!([{"cidr": "10.8.0.0/28", "blockSize": 29}, pools[0], pools[1]]));
    for number in 0..8 {
        lab.lab(&["pod", "add", &format!("more{number}"), "--node", "n1"]).ok();
    }
    wait_until("n2 knows the block", WAIT_TIMEOUT, || {
        lab.verb("n2", &["nodes", "-o", "wide"]).stdout.contains("10.8.0.")
    });
}

#[test]
fn a_node_has_one_source_address_on_vxlan_the_sleeve_and_a_relay() {
    for preset in ["flannel", "canal"] {
        let options = "--store gossip --nodes 3 --pods 1 --family dual --set paths=[vxlan,sleeve,relay]";
        let pools = "pools=[{cidr: 10.9.0.0/24, blockSize: 29}, {cidr: 'fd00:9::/56'}]";
        let lab = lab(&options.split(' ').chain(["--preset", preset, "--set", pools]).collect::<Vec<_>>());
        let rule = format!(
            "type nat hook postrouting priority 99; udp dport {MASQUERADED_PORT} masquerade fully-random"
        );
        lab.on_node("n1", &["nft", &format!("table inet proxy {{ chain c {{ {rule}; }}; }}")]);
        wait_for_path(&lab, ["n1", "n2"], "vxlan");
        if preset == "flannel" {
            add_lower_block(&lab);
        }
        let on_vxlan = sources(&lab);
        set(&lab, "encryption", json!("required"));
        wait_for_encryption(&lab, &["n1", "n2", "n3"]);
        wait_for_path(&lab, ["n1", "n2"], "sleeve");
        let wire = Wire::listen(&lab, 3);
        assert_eq!(sources(&lab), on_vxlan, "{preset}");
        if preset == "canal" {
            fault(&lab, "partition n1 n2");
            wait_for_failover(&lab, ["n1", "n2"], "relay");
            assert_eq!(sources(&lab), on_vxlan);
        }
        let heard = wire.end();
        assert!(heard.frames > 0 && heard.secrets == 0, "{preset}: {heard:?}");
    }
}

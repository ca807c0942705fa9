//! Interoperates with nodes that still run flannel while a cluster migrates node by node. flanneld and Tartan's agents
//! find each other through annotations on their Nodes (flannel, `pkg/subnet/kube` and `pkg/backend/vxlan`).

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use tartan_model::{Family, InterfaceAddress, Mac, Node, PreviousDaemon, Vni};
use tartan_objects::apiserver::KubeNode;
use tartan_objects::apiserver::migration::FLANNEL_PREFIX;

use super::peer::Peer;

/// A VXLAN device as flanneld publishes it.
#[derive(Serialize, Deserialize)]
struct Device {
    #[serde(rename = "VNI")]
    vni: Vni,
    #[serde(rename = "VtepMAC")]
    mac: Mac,
}

/// Returns the names of an address family's annotations: the VXLAN device, its underlay address, and an optional
/// override for that address.
const fn names(family: Family) -> [&'static str; 3] {
    match family {
        Family::Ipv4 => ["backend-data", "public-ip", "public-ip-overwrite"],
        Family::Ipv6 => ["backend-v6-data", "public-ipv6", "public-ipv6-overwrite"],
    }
}

/// Returns the peer for a Node's VXLAN device of one family, if flannel's annotations describe one.
pub(super) fn peer(node: &KubeNode, family: Family) -> Option<Peer> {
    let annotation = |name: &str| node.annotation(&format!("{FLANNEL_PREFIX}{name}"));
    if annotation("backend-type") != Some("vxlan") {
        return None;
    }
    let [device, address, overwrite] = names(family);
    let Device { mac, .. } = serde_json::from_str(annotation(device)?).ok()?;
    let address: IpAddr = annotation(overwrite).or_else(|| annotation(address))?.parse().ok()?;
    let peer =
        Peer::new(node, PreviousDaemon::Flannel, mac, InterfaceAddress::host(address), &node.pod_cidrs())?;
    (!peer.blocks.is_empty()).then_some(peer)
}

/// Returns the annotations by which flanneld finds this node.
pub(super) fn annotations(node: &Node, vni: Vni) -> BTreeMap<String, String> {
    let device = Device { vni, mac: Mac::of_node(&node.id) };
    let device = serde_json::to_string(&device).unwrap_or_default();
    let ends =
        Family::ALL.into_iter().filter_map(|family| Some((names(family), node.outer_address(family)?)));
    let of_family = |([name, address, _], end): ([&'static str; 3], IpAddr)| {
        [(name, device.clone()), (address, end.to_string())]
    };
    let common = [("kube-subnet-manager", "true".to_owned()), ("backend-type", "vxlan".to_owned())];
    let all = common.into_iter().chain(ends.flat_map(of_family));
    all.map(|(name, value)| (format!("{FLANNEL_PREFIX}{name}"), value)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tartan_model::{KNOWN_KINDS, Mtu, NodeId};

    use super::*;

    #[test]
    fn a_node_of_flannel_is_a_peer_with_its_mac_address() {
        let node = |mac: &str| -> KubeNode {
            let data = json!({"VNI": 1, "VtepMAC": mac}).to_string();
            let annotations = json!({
                "flannel.alpha.coreos.com/backend-type": "vxlan",
                "flannel.alpha.coreos.com/backend-data": data,
                "flannel.alpha.coreos.com/public-ip": "192.0.2.9",
            });
            let metadata = json!({"name": "old", "annotations": annotations});
            let spec = json!({"podCIDRs": ["10.244.9.0/24", "fd00:9::/64"]});
            serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
        };
        let found = peer(&node("0a:0b:0c:0d:0e:0f"), Family::Ipv4).unwrap();
        assert_eq!(Mac::of_node(&found.node.id).to_string(), "0a:0b:0c:0d:0e:0f");
        assert_eq!(found.node.outer_address(Family::Ipv4), "192.0.2.9".parse().ok());
        assert_eq!(found.blocks, ["10.244.9.0/24".parse().unwrap()]);
        assert_eq!(peer(&node("0a:0b:0c:0d:0e:0f"), Family::Ipv6), None);
        assert_eq!(peer(&node("00:0b:0c:0d:0e:0f"), Family::Ipv4), None, "an address of hardware");
        assert_eq!(peer(&KubeNode::default(), Family::Ipv4), None);
    }

    #[test]
    fn flanneld_finds_this_node() {
        let node = Node {
            id: NodeId::from_bytes([0x12; 16]),
            name: "n1".parse().unwrap(),
            addresses: vec!["192.0.2.1/24".parse().unwrap()],
            interfaces: tartan_model::Interfaces::default(),
            public_addresses: Vec::new(),
            nat: Vec::new(),
            mtu: Mtu::ETHERNET,
            labels: BTreeMap::new().into(),
            sleeve: None,
            unreachable: None,
            knows: KNOWN_KINDS,
            health: None,
            loans: None,
            wireguard: None,
        };
        let found = annotations(&node, Vni::ONE);
        let device = r#"{"VNI":1,"VtepMAC":"12:12:12:12:12:12"}"#;
        assert_eq!(found["flannel.alpha.coreos.com/backend-data"], device);
        assert_eq!(found["flannel.alpha.coreos.com/public-ip"], "192.0.2.1");
        assert_eq!(found.len(), 4);
    }
}

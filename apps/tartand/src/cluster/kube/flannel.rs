//! Interoperates with nodes that still run flannel while a cluster migrates node by node. flanneld and Tartan's agents
//! find each other through annotations on their Nodes (flannel, `pkg/subnet/kube` and `pkg/backend/vxlan`).

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use tartan_model::{Cidr, Family, InterfaceAddress, KNOWN_KINDS, Mac, Mtu, Node, NodeId, Vni};
use tartan_objects::apiserver::KubeNode;

const PREFIX: &str = "flannel.alpha.coreos.com";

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

/// Converts a Node that runs flannel into peers, each with its pod range. There is one peer per address family, because
/// flannel has one VXLAN device per family.
pub(super) fn peers(node: &KubeNode) -> Vec<(Node, Cidr)> {
    Family::ALL.into_iter().filter_map(|family| peer(node, family)).collect()
}

fn peer(node: &KubeNode, family: Family) -> Option<(Node, Cidr)> {
    let annotation = |name: &str| {
        let text = node.metadata.annotations.get(&format!("{PREFIX}/{name}"))?;
        Some(text.as_str()).filter(|text| !text.is_empty())
    };
    if annotation("backend-type") != Some("vxlan") {
        return None;
    }
    let [device, address, overwrite] = names(family);
    let Device { mac, .. } = serde_json::from_str(annotation(device)?).ok()?;
    let address: IpAddr = annotation(overwrite).or_else(|| annotation(address))?.parse().ok()?;
    let range = node.pod_cidrs().into_iter().find(|range| range.family() == family)?;
    let peer = Node {
        id: id_of(mac)?,
        name: node.metadata.name.parse().ok()?,
        addresses: vec![InterfaceAddress::host(address)],
        public_addresses: Vec::new(),
        nat: Vec::new(),
        mtu: Mtu::ETHERNET,
        labels: BTreeMap::new(),
        sleeve: None,
        unreachable: None,
        // List all object kinds as known, or the node would count as an old agent. flannel enforces no policies.
        knows: KNOWN_KINDS,
        health: None,
        loans: None,
        wireguard: None,
    };
    Some((peer, range))
}

/// Returns a node ID from which agents derive `mac` as the node's VXLAN MAC address. Returns `None` unless `mac` is
/// locally administered, as all addresses that the kernel generates are.
fn id_of(mac: Mac) -> Option<NodeId> {
    let id = NodeId::from_bytes([mac.bytes().as_slice(), &Node::FLANNEL_ID].concat().try_into().ok()?);
    (Mac::of_node(&id) == mac).then_some(id)
}

/// Returns a merge patch for the `current` annotations of the local Node. `vni` is `None` if no node runs flannel.
pub(super) fn annotation_changes(
    current: &BTreeMap<String, String>,
    node: &Node,
    vni: Option<Vni>,
) -> BTreeMap<String, Option<String>> {
    let Some(vni) = vni else {
        // Remove the annotations only if Tartan wrote them, because flanneld may be about to take over this node again.
        let mac = Mac::of_node(&node.id).to_string();
        let is_own = current.iter().any(|(name, value)| name.starts_with(PREFIX) && value.contains(&mac));
        let written =
            annotations(node, Vni::ONE).into_keys().filter(|name| is_own && current.contains_key(name));
        return written.map(|name| (name, None)).collect();
    };
    let changed = annotations(node, vni).into_iter().filter(|(name, value)| current.get(name) != Some(value));
    changed.map(|(name, value)| (name, Some(value))).collect()
}

/// Returns the annotations by which flanneld finds this node.
fn annotations(node: &Node, vni: Vni) -> BTreeMap<String, String> {
    let device = Device { vni, mac: Mac::of_node(&node.id) };
    let device = serde_json::to_string(&device).unwrap_or_default();
    let ends =
        Family::ALL.into_iter().filter_map(|family| Some((names(family), node.outer_address(family)?)));
    let of_family = |([name, address, _], end): ([&'static str; 3], IpAddr)| {
        [(name, device.clone()), (address, end.to_string())]
    };
    let common = [("kube-subnet-manager", "true".to_owned()), ("backend-type", "vxlan".to_owned())];
    let all = common.into_iter().chain(ends.flat_map(of_family));
    all.map(|(name, value)| (format!("{PREFIX}/{name}"), value)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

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
        let found = peers(&node("0a:0b:0c:0d:0e:0f"));
        let [(peer, range)] = found.as_slice() else { panic!("{found:?}") };
        assert_eq!(Mac::of_node(&peer.id).to_string(), "0a:0b:0c:0d:0e:0f");
        assert_eq!(peer.outer_address(Family::Ipv4), "192.0.2.9".parse().ok());
        assert_eq!(range.to_string(), "10.244.9.0/24");
        assert!(peers(&node("00:0b:0c:0d:0e:0f")).is_empty(), "an address of hardware");
        assert!(peers(&KubeNode::default()).is_empty());
    }

    #[test]
    fn flanneld_finds_this_node() {
        let node = Node {
            id: NodeId::from_bytes([0x12; 16]),
            name: "n1".parse().unwrap(),
            addresses: vec!["192.0.2.1/24".parse().unwrap()],
            public_addresses: Vec::new(),
            nat: Vec::new(),
            mtu: Mtu::ETHERNET,
            labels: BTreeMap::new(),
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

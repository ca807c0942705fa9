//! Calico's IPAMBlock, which records the node of an address block and the user of each address.
//!
//! During a migration, an agent records each of its own blocks as a full IPAMBlock, called a mirror. Calico then routes the block
//! to that node, and assigns none of its addresses.

use std::net::IpAddr;

use serde::Deserialize;
use serde_json::{Value, json};
use tartan_model::Cidr;

use super::KubeMeta;
use crate::meta::nullable;

const API_VERSION: &str = "crd.projectcalico.org/v1";
/// The handle of all addresses in a mirror.
const MIRROR_HANDLE: &str = "tartan-block";

/// The parts of an IPAMBlock that Tartan reads.
#[derive(Debug, Clone, Deserialize)]
pub struct IpamBlock {
    pub metadata: KubeMeta,
    spec: Spec,
}

#[derive(Debug, Clone, Deserialize)]
struct Spec {
    cidr: Cidr,
    affinity: Option<String>,
    /// For each address that is in use, its index in `attributes`.
    #[serde(default, deserialize_with = "nullable")]
    allocations: Vec<Option<usize>>,
    #[serde(default, deserialize_with = "nullable")]
    attributes: Vec<Attribute>,
}

#[derive(Debug, Clone, Deserialize)]
struct Attribute {
    handle_id: Option<String>,
    secondary: Option<User>,
}

#[derive(Debug, Clone, Deserialize)]
struct User {
    node: Option<String>,
}

impl IpamBlock {
    /// The number of addresses in Calico's largest block.
    pub const MAX_SIZE: u128 = 4096;

    /// Returns the name of a block's object.
    pub fn name(block: Cidr) -> String {
        block.to_string().replace(['.', ':', '/'], "-")
    }

    /// Returns the name of the BlockAffinity that ties a block to a node.
    pub fn affinity_name(node: &str, block: Cidr) -> String {
        format!("{node}-{}", IpamBlock::name(block))
    }

    /// Returns the mirror of a Node's block. It names no pod, because Calico's controller releases the addresses of missing pods.
    pub fn mirror(node: &KubeMeta, block: Cidr) -> Value {
        let allocations: Vec<u8> = (0..block.size().min(IpamBlock::MAX_SIZE)).map(|_| 0).collect();
        let spec = json!({
            "cidr": block,
            "affinity": format!("host:{}", node.name),
            "allocations": allocations,
            "unallocated": [],
            "attributes": [mirror_attribute(&node.name)],
            "deleted": false,
            "strictAffinity": false,
        });
        let metadata = KubeMeta::owned_by(node, IpamBlock::name(block));
        json!({"apiVersion": API_VERSION, "kind": "IPAMBlock", "metadata": metadata, "spec": spec})
    }

    /// Takes the free addresses of a node's mirror again. Addresses that Calico has assigned meanwhile stay with their pods.
    /// Returns `None` if the object has no free address, or is not a block of this node.
    pub fn refilled(mut object: Value, node: &str) -> Option<Value> {
        let block = IpamBlock::deserialize(&object).ok()?;
        if block.is_full() || block.node() != Some(node) {
            return None;
        }
        let spec = object.get_mut("spec")?.as_object_mut()?;
        let mut attributes = spec.get("attributes").and_then(Value::as_array).cloned().unwrap_or_default();
        let allocations = block.spec.allocations.iter().map(|index| index.unwrap_or(attributes.len()));
        spec.insert("allocations".into(), allocations.collect());
        attributes.push(mirror_attribute(node));
        spec.insert("attributes".into(), attributes.into());
        spec.insert("unallocated".into(), json!([]));
        Some(object)
    }

    /// Returns the BlockAffinity for a mirror.
    pub fn mirror_affinity(node: &KubeMeta, block: Cidr) -> Value {
        let spec = json!({"cidr": block, "node": node.name, "state": "confirmed", "deleted": "false"});
        let metadata = KubeMeta::owned_by(node, IpamBlock::affinity_name(&node.name, block));
        json!({"apiVersion": API_VERSION, "kind": "BlockAffinity", "metadata": metadata, "spec": spec})
    }

    pub fn cidr(&self) -> Cidr {
        self.spec.cidr
    }

    /// Returns the node to which the block is routed. Released blocks and the blocks of load balancers have none.
    pub fn node(&self) -> Option<&str> {
        self.spec.affinity.as_deref()?.strip_prefix("host:")
    }

    pub fn is_full(&self) -> bool {
        self.spec.allocations.iter().all(Option::is_some)
    }

    pub fn is_mirror(&self) -> bool {
        self.handles().any(|handle| handle == MIRROR_HANDLE)
    }

    /// Returns the IDs of the IPAMHandles that refer to the block.
    pub fn handles(&self) -> impl Iterator<Item = &str> {
        self.spec.attributes.iter().filter_map(|attribute| attribute.handle_id.as_deref())
    }

    /// Returns the addresses that other nodes have borrowed from the block, each with its node.
    pub fn borrowed(&self) -> impl Iterator<Item = (IpAddr, &str)> {
        (0..).zip(&self.spec.allocations).filter_map(|(position, index)| {
            let node = self.spec.attributes.get((*index)?)?.secondary.as_ref()?.node.as_deref()?;
            (Some(node) != self.node()).then_some((self.spec.cidr.nth(position)?, node))
        })
    }
}

fn mirror_attribute(node: &str) -> Value {
    json!({"handle_id": MIRROR_HANDLE, "secondary": {"node": node}})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_of_other_nodes_are_borrowed() {
        let attributes = ["n1", "n2"].map(|node| json!({"handle_id": "h", "secondary": {"node": node}}));
        let spec = json!({"cidr": "10.0.0.4/30", "affinity": "host:n1", "allocations": [0, null, 1, 7], "attributes": attributes});
        let block: IpamBlock = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        assert_eq!(Vec::from_iter(block.borrowed()), [("10.0.0.6".parse().unwrap(), "n2")]);
        assert!(!block.is_mirror());
    }

    #[test]
    fn refilling_keeps_an_address_that_calico_has_assigned() {
        let attribute = json!({"handle_id": "h", "secondary": {"node": "n2"}});
        let spec = json!({"cidr": "10.0.0.4/31", "affinity": "host:n1", "allocations": [null, 0], "attributes": [attribute]});
        let released = json!({"metadata": {}, "spec": spec});
        assert_eq!(IpamBlock::refilled(released.clone(), "n2"), None);
        let block = IpamBlock::deserialize(IpamBlock::refilled(released, "n1").unwrap()).unwrap();
        assert!(block.is_full() && block.is_mirror());
        assert_eq!(Vec::from_iter(block.borrowed()), [("10.0.0.5".parse().unwrap(), "n2")]);
    }

    #[test]
    fn a_mirror_is_full_and_has_the_name_that_calico_would_choose() {
        let node = KubeMeta { name: "n1".into(), ..KubeMeta::default() };
        let mirror = IpamBlock::mirror(&node, "fd00:10::40/122".parse().unwrap());
        let mirror: IpamBlock = serde_json::from_value(mirror).unwrap();
        assert_eq!(mirror.metadata.name, "fd00-10--40-122");
        assert_eq!(mirror.spec.allocations, [Some(0); 64]);
        assert!(mirror.is_mirror() && mirror.node() == Some("n1"));
    }
}

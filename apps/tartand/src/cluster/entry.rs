//! Entries of the cluster's state: the texts that backends keep, and the updates that they stand for.

use serde::{Deserialize, Serialize};
use tartan_api::rpc::{Failure, FailureCode};
use tartan_decide::Update;
use tartan_model::Node;
use tartan_objects::endpoint::PublishedEndpoint;
use tartan_objects::object::{Object, ObjectKind, PolicyObject};
use tartan_store::{
    BGP_CONFIGURATIONS, BGP_FILTERS, BGP_PEERS, BlockKey, EntryKey, IP_POOLS, IP_RESERVATIONS,
    IPAM_CONFIGURATIONS, NAMESPACES, NETWORKS, NODE_OBJECTS, ObjectKey, Owner, PODS, POLICIES,
    SERVICE_ACCOUNTS,
};
use thiserror::Error;

use crate::reply::failure;
use crate::state::{absence, update_of};

/// An entry that cannot be understood.
#[derive(Debug, Error)]
#[error("store entry {key} is not understood: {reason}")]
pub(super) struct Misunderstood {
    key: String,
    reason: String,
}

/// The update that an entry with this value, or its absence, stands for; None if it stands for none.
pub(super) fn update(key: EntryKey, value: Option<&[u8]>) -> Result<Option<Update>, Misunderstood> {
    let text = key.to_string();
    let wrong = |reason: String| Misunderstood { key: text.clone(), reason };
    Ok(Some(match key {
        EntryKey::Object(key) => object_update(key, value).map_err(wrong)?,
        EntryKey::EgressToNode(network) => Update::EgressToNode(network, read(value).map_err(wrong)?),
        EntryKey::Transport(network) => Update::Transport(network, read(value).map_err(wrong)?),
        EntryKey::Node(id) => {
            let node: Option<Node> = read(value).map_err(wrong)?;
            if node.as_ref().is_some_and(|node| node.id != id) {
                return Err(wrong("it has another id inside".into()));
            }
            Update::Node(id, node)
        }
        EntryKey::Block(BlockKey { network, block }) => {
            let owner: Option<Owner> = read(value).map_err(wrong)?;
            Update::Block(network, block, owner.map(|owner| owner.node))
        }
        EntryKey::Endpoint(node, key) => {
            let endpoint: Option<PublishedEndpoint> = read(value).map_err(wrong)?;
            Update::Endpoint(node, key, endpoint)
        }
        EntryKey::Deleted(_) => return Ok(None),
    }))
}

fn object_update(key: ObjectKey, value: Option<&[u8]>) -> Result<Update, String> {
    let Some(value) = value else { return Ok(absence(key)) };
    let object = object(kind(&key), value).map_err(|error| error.to_string())?;
    if object_key(object.kind(), &object.name()) != Some(key) {
        return Err("it has another name inside".into());
    }
    update_of(object).map_err(|error| error.to_string())
}

fn kind(key: &ObjectKey) -> ObjectKind {
    match key {
        ObjectKey::Network(_) => ObjectKind::ClusterNetwork,
        ObjectKey::Policy(_) => ObjectKind::NetworkPolicy,
        ObjectKey::Namespace(_) => ObjectKind::Namespace,
        ObjectKey::Pod(_) => ObjectKind::Pod,
        ObjectKey::ServiceAccount(_) => ObjectKind::ServiceAccount,
        ObjectKey::BgpConfiguration(_) => ObjectKind::BgpConfiguration,
        ObjectKey::BgpPeer(_) => ObjectKind::BgpPeer,
        ObjectKey::BgpFilter(_) => ObjectKind::BgpFilter,
        ObjectKey::Node(_) => ObjectKind::Node,
        ObjectKey::IpPool(_) => ObjectKind::IpPool,
        ObjectKey::IpReservation(_) => ObjectKind::IpReservation,
        ObjectKey::IpamConfiguration(_) => ObjectKind::IpamConfiguration,
        ObjectKey::Policies(kind, _) => ObjectKind::Policy(*kind),
    }
}

/// The prefix of the keys of a kind.
pub(super) fn prefix(kind: ObjectKind) -> &'static str {
    match kind {
        ObjectKind::ClusterNetwork => NETWORKS,
        ObjectKind::NetworkPolicy => POLICIES,
        ObjectKind::Namespace => NAMESPACES,
        ObjectKind::Pod => PODS,
        ObjectKind::ServiceAccount => SERVICE_ACCOUNTS,
        ObjectKind::BgpConfiguration => BGP_CONFIGURATIONS,
        ObjectKind::BgpPeer => BGP_PEERS,
        ObjectKind::BgpFilter => BGP_FILTERS,
        ObjectKind::Node => NODE_OBJECTS,
        ObjectKind::IpPool => IP_POOLS,
        ObjectKind::IpReservation => IP_RESERVATIONS,
        ObjectKind::IpamConfiguration => IPAM_CONFIGURATIONS,
        ObjectKind::Policy(kind) => kind.prefix(),
    }
}

/// The key of the object of a kind with this name; None if no object can have it.
pub(crate) fn object_key(kind: ObjectKind, name: &str) -> Option<ObjectKey> {
    Some(match kind {
        ObjectKind::ClusterNetwork => ObjectKey::Network(name.parse().ok()?),
        ObjectKind::NetworkPolicy => ObjectKey::Policy(name.parse().ok()?),
        ObjectKind::Namespace => ObjectKey::Namespace(name.parse().ok()?),
        ObjectKind::Pod => ObjectKey::Pod(name.parse().ok()?),
        ObjectKind::ServiceAccount => ObjectKey::ServiceAccount(name.parse().ok()?),
        ObjectKind::BgpConfiguration => ObjectKey::BgpConfiguration(name.parse().ok()?),
        ObjectKind::BgpPeer => ObjectKey::BgpPeer(name.parse().ok()?),
        ObjectKind::BgpFilter => ObjectKey::BgpFilter(name.parse().ok()?),
        ObjectKind::Node => ObjectKey::Node(name.parse().ok()?),
        ObjectKind::IpPool => ObjectKey::IpPool(name.parse().ok()?),
        ObjectKind::IpReservation => ObjectKey::IpReservation(name.parse().ok()?),
        ObjectKind::IpamConfiguration => ObjectKey::IpamConfiguration(name.parse().ok()?),
        ObjectKind::Policy(kind) => ObjectKey::policies(kind, name)?,
    })
}

/// An object of a kind as it is kept.
pub(super) fn object(kind: ObjectKind, value: &[u8]) -> serde_json::Result<Object> {
    Ok(match kind {
        ObjectKind::ClusterNetwork => Object::ClusterNetwork(serde_json::from_slice(value)?),
        ObjectKind::NetworkPolicy => Object::NetworkPolicy(serde_json::from_slice(value)?),
        ObjectKind::Namespace => Object::Namespace(serde_json::from_slice(value)?),
        ObjectKind::Pod => Object::Pod(serde_json::from_slice(value)?),
        ObjectKind::ServiceAccount => Object::ServiceAccount(serde_json::from_slice(value)?),
        ObjectKind::BgpConfiguration => Object::BgpConfiguration(serde_json::from_slice(value)?),
        ObjectKind::BgpPeer => Object::BgpPeer(serde_json::from_slice(value)?),
        ObjectKind::BgpFilter => Object::BgpFilter(serde_json::from_slice(value)?),
        ObjectKind::Node => Object::Node(serde_json::from_slice(value)?),
        ObjectKind::IpPool => Object::IpPool(serde_json::from_slice(value)?),
        ObjectKind::IpReservation => Object::IpReservation(serde_json::from_slice(value)?),
        ObjectKind::IpamConfiguration => Object::IpamConfiguration(serde_json::from_slice(value)?),
        ObjectKind::Policy(kind) => Object::Policy(PolicyObject::from_stored(kind, value)?),
    })
}

fn read<T: for<'de> Deserialize<'de>>(value: Option<&[u8]>) -> Result<Option<T>, String> {
    value.map(|value| serde_json::from_slice(value).map_err(|error| error.to_string())).transpose()
}

/// Our own types become JSON without fail: their keys are texts.
pub(super) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    serde_json::to_vec(value).unwrap_or_default()
}

/// Says that there is no such object.
pub(super) fn not_found(kind: ObjectKind, name: &str) -> Failure {
    let message = format!("there is no {kind} {name:?}; see those there are: tartan get {kind}");
    failure(FailureCode::NotFound, message)
}

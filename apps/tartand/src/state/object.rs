//! Objects that people write, as updates of what is known.

use std::sync::Arc;

use tartan_decide::{Update, World};
use tartan_model::{PodName, PolicyName, ServiceAccountName};
use tartan_objects::meta::ObjectMeta;
use tartan_objects::network::{Network, NetworkError};
use tartan_objects::object::{Object, ObjectKind};
use tartan_store::ObjectKey;

/// The update that an object stands for.
///
/// # Errors
/// When a ClusterNetwork cannot be served, whatever the cluster looks like.
pub fn update_of(object: Object) -> Result<Update, NetworkError> {
    Ok(match object {
        Object::ClusterNetwork(object) => {
            let network = object.resolve()?;
            Update::Network(network.name.clone(), Some(network))
        }
        Object::NetworkPolicy(policy) => {
            let ObjectMeta { namespace, name, .. } = policy.metadata.clone();
            Update::Policy(PolicyName { namespace, name }, Some(Arc::new(policy)))
        }
        Object::Namespace(namespace) => {
            Update::Namespace(namespace.metadata.name.clone(), Some(namespace.into()))
        }
        Object::Pod(pod) => {
            let ObjectMeta { namespace, name, .. } = pod.metadata.clone();
            Update::Pod(PodName { namespace, name }, Some(pod.into()))
        }
        Object::ServiceAccount(account) => {
            let ObjectMeta { namespace, name, labels, .. } = account.metadata;
            Update::ServiceAccount(ServiceAccountName { namespace, name }, Some(labels))
        }
        Object::BgpConfiguration(configuration) => {
            Update::BgpConfiguration(configuration.metadata.name.clone(), Some(Arc::new(configuration)))
        }
        Object::BgpPeer(peer) => Update::BgpPeer(peer.metadata.name.clone(), Some(Arc::new(peer))),
        Object::BgpFilter(filter) => Update::BgpFilter(filter.metadata.name.clone(), Some(Arc::new(filter))),
        Object::Node(node) => Update::NodeObject(node.metadata.name.clone(), Some(Arc::new(node))),
        Object::IpPool(pool) => Update::IpPool(pool.metadata.name.clone(), Some(Arc::new(pool))),
        Object::IpReservation(reservation) => {
            Update::IpReservation(reservation.metadata.name.clone(), Some(Arc::new(reservation)))
        }
        Object::IpamConfiguration(configuration) => {
            Update::IpamConfiguration(configuration.metadata.name.clone(), Some(Arc::new(configuration)))
        }
        Object::Policy(object) => Update::PolicyObject(object.kind(), object.name(), Some(Arc::new(object))),
    })
}

/// The update that an object is gone.
pub fn absence(key: ObjectKey) -> Update {
    match key {
        ObjectKey::Network(name) => Update::Network(name, None),
        ObjectKey::Policy(name) => Update::Policy(name, None),
        ObjectKey::Namespace(name) => Update::Namespace(name, None),
        ObjectKey::Pod(name) => Update::Pod(name, None),
        ObjectKey::ServiceAccount(name) => Update::ServiceAccount(name, None),
        ObjectKey::BgpConfiguration(name) => Update::BgpConfiguration(name, None),
        ObjectKey::BgpPeer(name) => Update::BgpPeer(name, None),
        ObjectKey::BgpFilter(name) => Update::BgpFilter(name, None),
        ObjectKey::Node(name) => Update::NodeObject(name, None),
        ObjectKey::IpPool(name) => Update::IpPool(name, None),
        ObjectKey::IpReservation(name) => Update::IpReservation(name, None),
        ObjectKey::IpamConfiguration(name) => Update::IpamConfiguration(name, None),
        ObjectKey::Policies(kind, name) => Update::PolicyObject(kind, name, None),
    }
}

/// Whether an object is known.
pub(crate) fn is_known(world: &World, object: &ObjectKey) -> bool {
    match object {
        ObjectKey::Network(name) => world.network(name).is_some(),
        ObjectKey::Policy(name) => world.policy(name).is_some(),
        ObjectKey::Namespace(name) => world.namespace(name).is_some(),
        ObjectKey::Pod(name) => world.pod(name).is_some(),
        ObjectKey::ServiceAccount(name) => world.service_account(name).is_some(),
        ObjectKey::BgpConfiguration(name) => world.bgp_configuration(name).is_some(),
        ObjectKey::BgpPeer(name) => world.bgp_peer(name).is_some(),
        ObjectKey::BgpFilter(name) => world.bgp_filter(name).is_some(),
        ObjectKey::Node(name) => world.node_object(name).is_some(),
        ObjectKey::IpPool(name) => world.ip_pool(name).is_some(),
        ObjectKey::IpReservation(name) => world.ip_reservation(name).is_some(),
        ObjectKey::IpamConfiguration(name) => world.ipam_configuration(name).is_some(),
        ObjectKey::Policies(kind, name) => world.policy_object(*kind, name).is_some(),
    }
}

/// Whether an object may bring about conditions of this node, and not only what a policy of Kubernetes does.
pub(crate) fn is_about_networks(object: &Object) -> bool {
    let kind = object.kind();
    matches!(kind, ObjectKind::Policy(_)) || !kind.is_namespaced() && kind != ObjectKind::Namespace
}

/// Whether such an object is known as it is here.
pub(crate) fn is_current(world: &World, object: &Object) -> bool {
    match object {
        Object::ClusterNetwork(it) => {
            let known = world.network(&it.metadata.name).zip(it.resolve().ok());
            known.is_some_and(|(known, written)| *known == with_ip_pools(written, known))
        }
        Object::BgpConfiguration(it) => is(world.bgp_configuration(&it.metadata.name), it),
        Object::BgpPeer(it) => is(world.bgp_peer(&it.metadata.name), it),
        Object::BgpFilter(it) => is(world.bgp_filter(&it.metadata.name), it),
        Object::Node(it) => is(world.node_object(&it.metadata.name), it),
        Object::IpPool(it) => is(world.ip_pool(&it.metadata.name), it),
        Object::IpReservation(it) => is(world.ip_reservation(&it.metadata.name), it),
        Object::IpamConfiguration(it) => is(world.ipam_configuration(&it.metadata.name), it),
        Object::Policy(it) => is(world.policy_object(it.kind(), &it.name()), it),
        Object::NetworkPolicy(_) | Object::Namespace(_) | Object::Pod(_) | Object::ServiceAccount(_) => false,
    }
}

/// A network with the pools that IPPools have given it, if they have.
fn with_ip_pools(written: Network, known: &Network) -> Network {
    if known.pool_options.is_empty() {
        return written;
    }
    let Network { pools, pool_options, paths, .. } = known.clone();
    Network { pools, pool_options, paths, ..written }
}

fn is<T: PartialEq>(known: Option<&Arc<T>>, object: &T) -> bool {
    known.is_some_and(|known| **known == *object)
}

#[cfg(test)]
mod tests {
    use tartan_model::NodeId;
    use tartan_objects::network::EgressToNode;
    use tartan_objects::object::parse;

    use super::*;

    const CALICO: &str = "{apiVersion: projectcalico.org/v3, kind: IPAMConfiguration, metadata: {name: default}}
---
{apiVersion: projectcalico.org/v3, kind: BGPConfiguration, metadata: {name: default}, spec: {asNumber: \"1.10\"}}
---
{apiVersion: projectcalico.org/v3, kind: BGPPeer, metadata: {name: r1}, spec: {nodeSelector: a=='b', peerSelector: all()}}
---
{apiVersion: projectcalico.org/v3, kind: BGPFilter, metadata: {name: none}, spec: {exportV4: [{action: Reject}]}}
---
{apiVersion: projectcalico.org/v3, kind: Node, metadata: {name: n1, labels: {rack: r1}}}
---
{apiVersion: projectcalico.org/v3, kind: IPPool, metadata: {name: pods}, spec: {cidr: 10.7.0.0/16}}
---
{apiVersion: projectcalico.org/v3, kind: IPReservation, metadata: {name: r}, spec: {reservedCIDRs: [10.7.0.9]}}
---
{apiVersion: projectcalico.org/v3, kind: Tier, metadata: {name: platform}, spec: {order: 7}}
---
{apiVersion: projectcalico.org/v3, kind: NetworkPolicy, metadata: {name: web}, spec: {ingress: [{action: Allow}]}}";

    fn world() -> World {
        World::new(NodeId::from_bytes([1; 16]), "n1".parse().unwrap())
    }

    #[test]
    fn objects_are_current_once_they_come_back_from_the_store() {
        let mut world = world();
        for object in parse("c.yaml", CALICO).unwrap() {
            assert!(is_about_networks(&object) && !is_current(&world, &object), "{object:?}");
            let stored: Object = serde_json::from_slice(&serde_json::to_vec(&object).unwrap()).unwrap();
            world.apply(update_of(stored).unwrap()).unwrap();
            assert!(is_current(&world, &object), "{object:?}");
        }
    }

    #[test]
    fn a_network_is_current_with_what_is_kept_beside_it() {
        let text = "{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {name: default}, \
                    spec: {preset: calico}}";
        let Object::ClusterNetwork(mut network) = parse("n.yaml", text).unwrap().remove(0) else { panic!() };
        let mut world = world();
        world.apply(update_of(Object::ClusterNetwork(network.clone())).unwrap()).unwrap();
        assert!(is_current(&world, &Object::ClusterNetwork(network.clone())));
        network.spec.egress_to_node = Some(EgressToNode::Policy);
        let object = Object::ClusterNetwork(network.clone());
        assert!(!is_current(&world, &object));
        world.apply(Update::EgressToNode(network.metadata.name, Some(EgressToNode::Policy))).unwrap();
        assert!(is_current(&world, &object));
        let pool = parse("c.yaml", CALICO).unwrap().into_iter().find(|it| it.kind() == ObjectKind::IpPool);
        world.apply(update_of(pool.unwrap()).unwrap()).unwrap();
        assert!(is_current(&world, &object), "IPPools take the place of its own pools");
    }
}

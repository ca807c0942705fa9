//! Checks whether the objects that users write have reached the agent's model of the cluster.

use tartan_decide::World;
use tartan_objects::network::Network;
use tartan_objects::object::{Object, ObjectKind};

/// Returns true if an object can affect this node's conditions. That excludes Namespaces, Pods and ServiceAccounts.
pub(crate) fn affects_conditions(object: &Object) -> bool {
    let kind = object.kind();
    matches!(kind, ObjectKind::Policy(_) | ObjectKind::NetworkPolicy)
        || !kind.is_namespaced() && kind != ObjectKind::Namespace
}

/// Returns true if `world` has this version of an object. Always false for kinds that [`affects_conditions`] excludes.
pub(crate) fn is_current(world: &World, object: &Object) -> bool {
    match object {
        Object::ClusterNetwork(it) => {
            let known = world.networks.get(&it.metadata.name).zip(it.resolve().ok());
            known.is_some_and(|(known, mut written)| {
                written.policy |= written.policy_on_demand && known.policy;
                *known == with_ip_pools(written, known)
            })
        }
        Object::Policy(it) => world.policy.object(it.kind(), &it.name()).is_some_and(|known| **known == *it),
        // Conditions depend only on whether any policy exists.
        Object::NetworkPolicy(_) => world.policy.has_policies(),
        Object::Namespace(_) | Object::Pod(_) | Object::ServiceAccount(_) => false,
        _ => world.objects.get(&object.key()) == Some(object),
    }
}

/// Returns `written` with the pools that IPPools have assigned to `known`, if any, so that both can be compared.
fn with_ip_pools(written: Network, known: &Network) -> Network {
    if known.pool_options.is_empty() {
        return written;
    }
    let Network { pools, pool_options, paths, .. } = known.clone();
    Network { pools, pool_options, paths, ..written }
}

#[cfg(test)]
mod tests {
    use tartan_decide::Update;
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
            assert!(affects_conditions(&object) && !is_current(&world, &object), "{object:?}");
            let stored: Object = serde_json::from_slice(&serde_json::to_vec(&object).unwrap()).unwrap();
            world.apply(Update::from_object(stored).unwrap()).unwrap();
            assert!(is_current(&world, &object), "{object:?}");
        }
    }

    #[test]
    fn a_network_is_current_once_its_settings_arrive() {
        let text = "{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {name: default}, \
                    spec: {preset: calico}}";
        let Object::ClusterNetwork(mut network) = parse("n.yaml", text).unwrap().remove(0) else { panic!() };
        let mut world = world();
        world.apply(Update::from_object(Object::ClusterNetwork(network.clone())).unwrap()).unwrap();
        assert!(is_current(&world, &Object::ClusterNetwork(network.clone())));
        network.spec.egress_to_node = Some(EgressToNode::Allow);
        let object = Object::ClusterNetwork(network.clone());
        assert!(!is_current(&world, &object));
        world.apply(Update::from_object(object.clone()).unwrap()).unwrap();
        assert!(is_current(&world, &object));
        let pool = parse("c.yaml", CALICO).unwrap().into_iter().find(|it| it.kind() == ObjectKind::IpPool);
        world.apply(Update::from_object(pool.unwrap()).unwrap()).unwrap();
        assert!(is_current(&world, &object), "IPPools take the place of its own pools");
    }
}

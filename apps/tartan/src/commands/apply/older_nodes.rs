//! Rejects objects whose kind older agents know, but whose settings they would misread.

use anyhow::Result;
use tartan_api::rpc::Request;
use tartan_api::verb::NodeRow;
use tartan_model::{Cidr, Feature, InterfaceAddress, Pool};
use tartan_objects::calico::IpPoolSpec;
use tartan_objects::network::Preset;
use tartan_objects::object::{Object, ObjectKind};

use crate::client::agent::Agent;
use crate::input::usage::Usage;

/// Fails if an object uses a setting that the agent of some node does not support.
pub(super) fn check(agent: &Agent, objects: &[Object]) -> Result<()> {
    if objects.iter().any(|object| matches!(object, Object::Policy(policy) if policy.has_dns_names())) {
        let older = lacking(&agent.ask::<Vec<NodeRow>>(&Request::Nodes)?, Feature::DnsNames);
        if !older.is_empty() {
            return Err(refusal(&older, "rules by DNS name"));
        }
    }
    if !objects.iter().any(|object| new_setting(object, &|_| true).is_some()) {
        return Ok(());
    }
    let nodes: Vec<NodeRow> = agent.ask(&Request::Nodes)?;
    let older = lacking(&nodes, Feature::ExtendedCalico);
    if older.is_empty() {
        return Ok(());
    }
    let stored: Vec<Object> = agent.ask(&Request::Get { kind: ObjectKind::IpPool, name: None })?;
    let pools = stored.iter().chain(objects).filter_map(|object| match object {
        Object::IpPool(pool) => pool.spec.cidr,
        _ => None,
    });
    let pools: Vec<Cidr> = pools.collect();
    let is_shared = |range: Cidr| {
        let mut subnets = nodes.iter().flat_map(|node| &node.addresses).map(InterfaceAddress::network);
        subnets.any(|subnet| subnet.overlaps(&range))
            || pools.iter().any(|pool| *pool != range && pool.overlaps(&range))
    };
    let Some(setting) = objects.iter().find_map(|object| new_setting(object, &is_shared)) else {
        return Ok(());
    };
    Err(refusal(&older, setting))
}

fn lacking(nodes: &[NodeRow], feature: Feature) -> Vec<String> {
    nodes.iter().filter(|node| !feature.is_in(node.knows)).map(|node| node.name.to_string()).collect()
}

fn refusal(older: &[String], setting: &str) -> anyhow::Error {
    let message = format!(
        "nothing was stored: the release on {} does not support {setting}; upgrade first",
        older.join(", ")
    );
    Usage(message).into()
}

/// Returns the name of a setting in this object that earlier releases do not support.
/// `is_shared` returns true if a range overlaps a node's subnet or another pool.
fn new_setting(object: &Object, is_shared: &dyn Fn(Cidr) -> bool) -> Option<&'static str> {
    match object {
        Object::IpPool(pool) if is_small(&pool.spec) => Some("IPPools or blocks of this size"),
        Object::IpPool(pool) if pool.spec.disabled && pool.spec.cidr.is_some_and(is_shared) => {
            Some("a disabled IPPool that overlaps the nodes' subnets or another IPPool")
        }
        Object::BgpPeer(peer) if peer.spec.reachable_by.is_some() => Some("reachableBy"),
        Object::BgpPeer(peer) if peer.spec.num_allowed_local_as_numbers > Some(0) => {
            Some("numAllowedLocalASNumbers")
        }
        Object::BgpPeer(peer) if peer.spec.ttl_security > Some(1) => Some("a ttlSecurity above 1"),
        Object::BgpConfiguration(all) if !all.spec.service_load_balancer_aggregation.is_enabled() => {
            Some("serviceLoadBalancerAggregation: Disabled")
        }
        Object::Policy(policy) if policy.cluster_policy().is_some_and(|spec| spec.selects_nodes()) => {
            Some("the peer `nodes`")
        }
        _ => None,
    }
}

fn is_small(pool: &IpPoolSpec) -> bool {
    let block_size = |cidr: &Cidr| pool.block_size.or(Preset::Calico.block_size(cidr.family()));
    pool.cidr.is_some_and(|cidr| Pool::new(cidr, block_size(&cidr)).is_err())
}

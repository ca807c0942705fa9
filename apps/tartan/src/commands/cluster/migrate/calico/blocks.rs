//! Calico's IPAMBlocks during a migration.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tartan_model::Cidr;
use tartan_objects::apiserver::migration::Phase;
use tartan_objects::apiserver::{AddressBlock, IpamBlock};

use crate::client::kubectl::{Kubectl, NAMESPACE};
use crate::commands::cluster::migrate::objects::{is_attached, name, phase, pod_addresses};
use crate::commands::cluster::uninstall::MIGRATION_ROLE;

pub(super) fn list(cluster: &Kubectl) -> Result<Vec<IpamBlock>> {
    serde_json::from_value(cluster.list_all("ipamblocks.crd.projectcalico.org")?.into())
        .context("cannot read an IPAMBlock")
}

/// Lets agents record their blocks for Calico. The admission policy limits each agent to its own node.
pub(super) fn allow_mirrors(cluster: &Kubectl) -> Result<()> {
    let version = "rbac.authorization.k8s.io/v1";
    let metadata = json!({"name": MIGRATION_ROLE});
    let rule = json!({"apiGroups": ["crd.projectcalico.org"], "resources": ["ipamblocks", "blockaffinities"], "verbs": ["create", "update", "delete"]});
    let objects = json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": version, "kind": "ClusterRole", "metadata": metadata, "rules": [rule]},
        {
            "apiVersion": version, "kind": "ClusterRoleBinding", "metadata": metadata,
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": MIGRATION_ROLE},
            "subjects": [{"kind": "ServiceAccount", "name": "tartan", "namespace": NAMESPACE}],
        },
    ]});
    cluster.run(&["apply", "--filename=-"], objects.to_string().as_bytes())?;
    Ok(())
}

/// Fails unless each of Tartan's blocks in these ranges has its mirror.
pub(super) fn check_mirrors(cluster: &Kubectl, ranges: &[Cidr]) -> Result<()> {
    let own: Vec<AddressBlock> = serde_json::from_value(cluster.list(&["addressblocks"])?.into())?;
    let records = list(cluster)?;
    for AddressBlock { spec, .. } in own {
        let is_shared = ranges.iter().any(|range| range.covers(&spec.cidr));
        let is_mirror = |it: &IpamBlock| {
            it.is_mirror()
                && it.is_full()
                && it.cidr() == spec.cidr
                && it.node() == Some(spec.node_name.as_str())
        };
        ensure!(
            !is_shared || records.iter().any(is_mirror),
            "Calico has no record that {} belongs to node {}; check that node's agent",
            spec.cidr,
            spec.node_name
        );
    }
    Ok(())
}

/// Deletes the mirrors of a node that has moved back, and Calico's blocks in which only moved nodes had addresses.
pub(super) fn release(cluster: &Kubectl, node: &str) -> Result<()> {
    let blocks = list(cluster)?;
    let nodes = cluster.list(&["nodes"])?;
    let moved: BTreeSet<&str> = nodes.iter().filter(|node| phase(node) == Phase::Done).map(name).collect();
    // Calico may have returned to a moved node, if a tool has reverted its nodeSelector.
    let in_use: BTreeSet<_> =
        cluster.list_all("pods")?.iter().filter(|pod| is_attached(pod)).flat_map(pod_addresses).collect();
    for block in &blocks {
        let Some(owner) = block.node() else { continue };
        let is_unused = if block.is_mirror() {
            owner == node && !moved.contains(node)
        } else {
            moved.contains(owner) && block.borrowed().all(|(_, borrower)| moved.contains(borrower))
        };
        if is_unused && in_use.range(block.cidr().first()..=block.cidr().last()).next().is_none() {
            delete(cluster, owner, block)?;
        }
    }
    Ok(())
}

fn delete(cluster: &Kubectl, owner: &str, block: &IpamBlock) -> Result<()> {
    let mut objects = vec![format!(
        "blockaffinities.crd.projectcalico.org/{}",
        IpamBlock::affinity_name(owner, block.cidr())
    )];
    objects.extend(
        block.handles().map(|handle| format!("ipamhandles.crd.projectcalico.org/{}", handle.to_lowercase())),
    );
    let words: Vec<&str> =
        ["delete", "--ignore-not-found"].into_iter().chain(objects.iter().map(String::as_str)).collect();
    cluster.run(&words, &[])?;
    // The precondition fails if a Calico node has borrowed an address meanwhile.
    let options = json!({"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": {"resourceVersion": block.metadata.resource_version}});
    let path = format!("--raw=/apis/crd.projectcalico.org/v1/ipamblocks/{}", block.metadata.name);
    cluster.run(&["delete", &path, "--filename=-"], options.to_string().as_bytes())?;
    Ok(())
}

//! Reports problems with the desired state and the records on disk, and the metrics of address allocation.

use std::collections::{BTreeMap, BTreeSet};

use tartan_decide::{Condition, PoolBlocks, World, query};
use tartan_model::{Cidr, Code, CutTraffic, Endpoint, Names, NetworkName, OLDEST_PEER, PodName, Severity};

use crate::monitor::{Conditions, Context, Monitored, Report, Samples, pod_names};
use crate::state::NodeState;

impl Monitored for NodeState {
    fn conditions(&self, cx: &Context<'_>, out: &mut Conditions) {
        let mut disconnected: BTreeMap<&NetworkName, BTreeSet<&PodName>> = BTreeMap::new();
        for condition in self.all_conditions() {
            let cuts = |block: &Cidr| Some(CutTraffic { ranges: vec![*block], ..CutTraffic::remote() });
            match condition {
                // `query::peers` reports these, combined into one condition per peer.
                Condition::NoPath { .. } => {}
                Condition::NetworkGone { pod, network } => {
                    disconnected.entry(network).or_default().insert(pod);
                }
                Condition::BlockTakenOver { block, .. } => {
                    out.push(Report::of(condition).cutting(cuts(block)))
                }
                Condition::OutsidePools { cut_off: Some(block), .. } if cx.has_peers() => {
                    out.push(Report::of(condition).cutting(cuts(block)).at(Severity::Unhealthy));
                }
                Condition::NoUplink(_) => out.add(
                    Code::NoUplink,
                    condition.to_string().replace("interface = ", cx.interface_setting()),
                ),
                _ if out.includes(condition.severity()) => {
                    out.push(Report {
                        is_applied: query::is_only_full(cx.world, condition),
                        ..Report::of(condition)
                    });
                }
                _ => {}
            }
        }
        for (network, pods) in disconnected {
            let (count, pods) = (pods.len(), pod_names(pods.into_iter()));
            let message = format!(
                "network {network} was deleted or cannot be used, so its pods on this node are disconnected: {pods}"
            );
            out.push(Report::new(Code::NetworkGone, message).counting(count));
        }
        if let Some(cause) = self.journal().failure() {
            let message = format!("{cause}; no pod can be added or removed until this is fixed");
            out.push(Report { is_applied: true, ..Report::new(Code::JournalNotWritable, message) });
        }
        if out.includes(Severity::Unhealthy) && cx.has_peers() {
            out.extend(stranded_pods(cx.world));
        }
        if out.includes(Severity::Warning) {
            out.add_each(Code::OtherDefaultRoute, other_default_route(cx));
            network_warnings(cx.world, out);
        }
    }

    fn metrics(&self, Context { world, .. }: &Context<'_>, out: &mut Samples) {
        out.gauge("endpoints", "Pod interfaces on this node", &[], world.workloads.endpoints().count());
        let conflicts = self.all_conditions().filter(|it| it.code() == Code::AddressInUseTwice).count();
        out.gauge(
            "address_conflicts",
            "Addresses assigned to two pods, one of them on this node",
            &[],
            conflicts,
        );
        for network in world.networks.iter().map(|network| &network.name) {
            for block in world.ipam.blocks_of(network, &world.local.id()) {
                let labels = [("network", network as _), ("family", &block.family().lowercase() as _)];
                out.gauge("blocks", "Address blocks that this node holds", &labels, 1);
                let used = world.ipam.used(network, &block).unwrap_or(0);
                out.gauge("addresses_used", "Pod addresses in use in this node's blocks", &labels, used);
                let capacity = tartan_decide::capacity(&block) as f64;
                out.float_gauge(
                    "addresses_capacity",
                    "Total pod addresses in this node's blocks",
                    &labels,
                    capacity,
                );
            }
        }
        for PoolBlocks { network, pool, blocks, free } in query::pool_blocks(world) {
            let labels = [
                ("network", &network as _),
                ("family", &pool.family().lowercase() as _),
                ("pool", &pool as _),
            ];
            out.float_gauge("pool_blocks_free", "Unclaimed address blocks in a pool", &labels, free as f64);
            out.float_gauge("pool_blocks_capacity", "Total address blocks in a pool", &labels, blocks as f64);
        }
    }
}

/// Reports the routed pods of a network that has become a layer 2 segment.
fn stranded_pods(world: &World) -> Option<Report> {
    let pods: Vec<&Endpoint> = query::stranded_pods(world).collect();
    let message = format!(
        "pods that started before network {} became a layer 2 segment are cut off from other nodes; recreate them: {}",
        pods.first()?.network,
        pod_names(pods.iter().map(|endpoint| &endpoint.pod))
    );
    let ranges = pods.iter().flat_map(|pod| &pod.addresses).copied().map(Cidr::host).collect();
    let cuts = CutTraffic { ranges, ..CutTraffic::remote() };
    Some(Report::new(Code::PodsOutsideSegment, message).counting(pods.len()).cutting(Some(cuts)))
}

/// Returns a warning if a newly started node would choose a different uplink than the one in use.
fn other_default_route(cx: &Context<'_>) -> Option<String> {
    let uplink = cx.world.local.uplink()?;
    let preferred = uplink.preferred.as_ref()?;
    let cause = match cx.is_in_kubernetes {
        true => format!("a new node would use {preferred}, based on its InternalIP or its default route"),
        false => format!("the preferred default route now uses {preferred}"),
    };
    let (name, setting) = (&uplink.name, cx.interface_setting());
    Some(format!(
        "{cause}; this node keeps using {name} as long as it works; to switch, set: {setting}\"{preferred}\""
    ))
}

fn network_warnings(world: &World, out: &mut Conditions) {
    let outdated =
        Names::of(world.peers.iter().filter(|peer| peer.knows < OLDEST_PEER).map(|peer| &peer.name));
    if outdated.count() > 0 {
        let message = format!(
            "{outdated}: the installed release is too old to work with this one, and may ignore policies and settings; upgrade it"
        );
        out.push(Report::new(Code::NodesLackKinds, message).counting(outdated.count()));
    }
    for (pool, nodes) in query::pools_shared_with_calico(world) {
        let message = format!(
            "IPPool {pool} also selects nodes that still run Calico ({nodes}), so two pods can get the same address; \
             set its nodeSelector, in the Installation if Calico's operator owns the pool"
        );
        out.add(Code::IpPoolSharedWithCalico, message);
    }
}

//! Finds the connections from other machines whose verdict changes because a network opens or closes its pods to them.

use std::collections::BTreeSet;

use tartan_model::{Cidr, Family, Verdict};
use tartan_policy::Rulebook;
use tartan_policy::analysis::Party;
use tartan_policy::explain::{DEFAULT_CLIENT_PORT, Explanation, Flow};

use super::classes::{Kind, classify, groups};
use super::comparison::Comparison;
use crate::query::evaluation::Attempt;

/// Returns the client ranges that either version admits, or none if both versions close the same pods to the same clients.
pub(super) fn changed_clients(comparison: &Comparison<'_>) -> BTreeSet<Cidr> {
    let rules =
        comparison.topologies.iter().filter(|_| is_changed(comparison)).map(|topology| &topology.egress);
    rules.flat_map(|rules| &rules.admitted).map(|(clients, _)| *clients).collect()
}

fn is_changed(comparison: &Comparison<'_>) -> bool {
    let [old, new] = comparison.topologies.each_ref().map(|it| (&it.egress.closed, &it.egress.admitted));
    old != new
}

/// Returns `None` if the comparison has reached its limit.
pub(super) fn compare(comparison: &mut Comparison<'_>, parties: &[Party]) -> Option<()> {
    if !is_changed(comparison) {
        return Some(());
    }
    let rulebooks @ [_, rulebook] = comparison.worlds.map(|world| world.policy.rulebook());
    let criteria = Rulebook::joint_criteria(rulebooks);
    let ranges = changed_clients(comparison);
    for family in Family::ALL {
        let members = classify(comparison, parties, &criteria, family);
        let all =
            groups(&members, |it| Vec::from_iter(ranges.iter().map(|range| range.contains(it.address))));
        let ports = criteria.server_ports(rulebook, family, &[]);
        for clients in all.iter().filter(|group| group.first.kind == Kind::Outside) {
            for servers in all.iter().filter(|group| group.first.kind == Kind::Pod) {
                let (client, server) = (clients.first.address, servers.first.address);
                let [was_closed, is_closed] =
                    comparison.topologies.each_ref().map(|it| it.egress.is_closed(client, server));
                for &range @ (protocol, port, _) in ports.iter().filter(|_| was_closed != is_closed) {
                    let flow = Flow { client, server, protocol, port, client_port: DEFAULT_CLIENT_PORT };
                    let [before, after] = comparison.both(|world, topology| {
                        if topology.egress.is_closed(client, server) {
                            return Explanation { verdict: Verdict::Deny, ..Explanation::allowed() };
                        }
                        Attempt::new(flow, &[]).evaluate(world, topology).policies
                    })?;
                    if before.verdict != after.verdict {
                        comparison.add([&clients.names, &servers.names], range, &after);
                    }
                }
            }
        }
    }
    Some(())
}

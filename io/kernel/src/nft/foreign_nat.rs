//! Reads the NAT chains of other programs. A node can have hundreds of thousands of such rules, so only the chains that matter
//! are read.

use std::collections::BTreeMap;

use tartan_dataplane::reserved::priority;
use tartan_dataplane::{ForeignNat, ForeignRule, PublishedPort, TakenPort, Test};
use tartan_model::{Cidr, Family};

use super::foreign::{FAMILIES, family, is_own_table, number, rule, text};
use super::socket::Nftables;
use super::uapi::*;
use crate::KernelError;
use crate::wire::{self, Attributes};

/// The number of kube-proxy's chains for single Services in which its cluster range is looked for.
const SAMPLED_SERVICES: usize = 3;

struct Chain {
    table: String,
    name: String,
    /// True for a NAT chain that sees incoming packets before Tartan's chain for host ports does.
    precedes_host_ports: bool,
}

/// Returns which of these ports other programs' rules take, and kube-proxy's cluster ranges.
pub(crate) fn read(nft: &mut Nftables, ports: &[PublishedPort]) -> Result<ForeignNat, KernelError> {
    let mut found = ForeignNat::default();
    for (nfproto, name) in FAMILIES.into_iter().filter(|(nfproto, _)| *nfproto != NFPROTO_BRIDGE) {
        let chains =
            nft.dump_nfproto(NFT_MSG_GETCHAIN, nfproto, &Attributes::default(), usize::MAX, chain)?;
        let mut reader = RuleReader { nft, nfproto, known: BTreeMap::new(), failure: None };
        let is_seen = |port: &&PublishedPort| family(nfproto).is_none_or(|it| it == Family::of(port.address));
        for Chain { table, name: entry, .. } in chains.iter().filter(|chain| chain.precedes_host_ports) {
            for port in ports.iter().filter(is_seen) {
                let translation = port.translation(entry, &mut |chain| reader.rules(table, chain));
                // The plugin `portmap` may be chained to Tartan's, and then leads to the same pod.
                if let Some((chain, target)) = translation.filter(|(_, target)| *target != Some(port.pod)) {
                    found.taken_ports.push(TakenPort {
                        port: *port,
                        table: format!("{name} {table}"),
                        chain,
                        target,
                    });
                }
            }
        }
        found.has_kube_proxy |=
            chains.iter().any(|it| it.table == "kube-proxy" || it.name == "KUBE-SERVICES");
        found.cluster_ranges.extend(cluster_range(&chains, &mut reader));
        reader.failure.map_or(Ok(()), Err)?;
    }
    Ok(found)
}

/// Finds the range in kube-proxy's rule "masquerade unless the source is in the cluster" (Kubernetes, `pkg/proxy`). In the mode
/// `nftables`, the rule is in the chain `services` or in each Service's chain, depending on the version.
fn cluster_range(chains: &[Chain], reader: &mut RuleReader<'_>) -> Option<Cidr> {
    let of_services = chains.iter().filter(|chain| match chain.table.as_str() {
        "nat" => chain.name.starts_with("KUBE-SVC-"),
        "kube-proxy" => chain.name.starts_with("service-") && chain.name.contains('/'),
        _ => false,
    });
    let common = chains.iter().filter(|chain| chain.table == "kube-proxy" && chain.name == "services");
    let rules =
        of_services.take(SAMPLED_SERVICES).chain(common).flat_map(|it| reader.rules(&it.table, &it.name));
    rules.flat_map(|rule| rule.tests).find_map(|test| match test {
        Test::Source(range, false) => Some(range),
        _ => None,
    })
}

fn chain(body: &[u8]) -> Option<Chain> {
    let (table, name) = (text(body, NFTA_CHAIN_TABLE)?, text(body, NFTA_CHAIN_NAME)?);
    let of_hook = |kind| number(wire::find(wire::find(body, NFTA_CHAIN_HOOK)?, kind)?);
    let precedes_host_ports = text(body, NFTA_CHAIN_TYPE).is_some_and(|kind| kind == "nat")
        && of_hook(NFTA_HOOK_HOOKNUM) == Some(NF_INET_PRE_ROUTING)
        && of_hook(NFTA_HOOK_PRIORITY).is_some_and(|priority| priority.cast_signed() < priority::HOST_PORTS);
    (!is_own_table(&table)).then_some(Chain { table, name, precedes_host_ports })
}

/// Reads each chain of one address family at most once.
struct RuleReader<'a> {
    nft: &'a mut Nftables,
    nfproto: u8,
    known: BTreeMap<(String, String), Vec<ForeignRule>>,
    failure: Option<KernelError>,
}

impl RuleReader<'_> {
    /// Returns a chain's rules, or none after it has recorded a failure.
    fn rules(&mut self, table: &str, chain: &str) -> Vec<ForeignRule> {
        let RuleReader { nft, nfproto, known, failure } = self;
        let read = || {
            let place = Attributes::default().text(NFTA_RULE_TABLE, table).text(NFTA_RULE_CHAIN, chain);
            let parse = |body: &[u8]| rule(*nfproto, body).map(|(.., rule)| rule);
            nft.dump_nfproto(NFT_MSG_GETRULE, *nfproto, &place, usize::MAX, parse).unwrap_or_else(|error| {
                *failure = Some(error);
                Vec::new()
            })
        };
        known.entry((table.into(), chain.into())).or_insert_with(read).clone()
    }
}

//! L2Advertisement and BGPAdvertisement.

use std::collections::{BTreeMap, BTreeSet};

use tartan_model::{Family, IfName, Name};
use tartan_objects::calico::ObjectSelector;

use super::pool::Pool;
use super::source::Source;
use crate::commands::import::report::{Report, changed, without_effect};

pub(super) struct Advertisement {
    pub(super) is_bgp: bool,
    pub(super) pools: BTreeSet<Name>,
    pub(super) nodes: Option<ObjectSelector>,
    /// The interfaces of an L2Advertisement. An empty list stands for all.
    pub(super) interfaces: Vec<IfName>,
    /// The peers of a BGPAdvertisement. An empty list stands for all.
    pub(super) peers: Vec<Name>,
    pub(super) communities: Vec<String>,
    /// The lengths of the announced prefixes, for IPv4 and IPv6.
    lengths: [u8; 2],
}

impl Advertisement {
    /// `aliases` has the values of named communities.
    pub(super) fn read(
        source: &mut Source,
        pools: &[Pool],
        aliases: &BTreeMap<String, String>,
        report: &mut Report,
    ) -> Result<Advertisement, String> {
        let names: Vec<Name> = source.take("ipAddressPools")?;
        for name in names.iter().filter(|name| pools.iter().all(|pool| pool.name != **name)) {
            report.add(
                &source.field("ipAddressPools"),
                without_effect(&format!("the input has no IPAddressPool {name}")),
            );
        }
        let selector = source.take_selector("ipAddressPoolSelectors")?;
        let is_selected = |pool: &&Pool| {
            names.contains(&pool.name)
                || selector.as_ref().map_or(names.is_empty(), |it| it.matches(&pool.labels))
        };
        let mut advertisement = Advertisement {
            is_bgp: source.kind == "BGPAdvertisement",
            pools: pools.iter().filter(is_selected).map(|pool| pool.name.clone()).collect(),
            nodes: source.take_selector("nodeSelectors")?,
            interfaces: Vec::new(),
            peers: Vec::new(),
            communities: Vec::new(),
            lengths: Family::ALL.map(Family::bits),
        };
        if !advertisement.is_bgp {
            advertisement.interfaces = source.take("interfaces")?;
            return Ok(advertisement);
        }
        advertisement.peers = source.take("peers")?;
        for (key, length) in
            ["aggregationLength", "aggregationLengthV6"].into_iter().zip(&mut advertisement.lengths)
        {
            if let Some(shorter) = source.take::<Option<u8>>(key)?.filter(|it| it < length) {
                *length = shorter;
                let note = "to announce a whole range instead of its addresses, list it in the BGPConfiguration's serviceLoadBalancerIPs";
                report.add(&source.field(key), changed(note));
            }
        }
        for text in source.take::<Vec<String>>("communities")? {
            let value = aliases.get(&text).unwrap_or(&text).trim_start_matches("large:");
            if !value.contains(':') {
                return Err(format!(
                    "{}: no Community in the input defines {text:?}",
                    source.field("communities")
                ));
            }
            advertisement.communities.push(value.into());
        }
        Ok(advertisement)
    }

    pub(super) fn prefix_length(&self, family: Family) -> u8 {
        let [ipv4, ipv6] = self.lengths;
        if family == Family::Ipv4 { ipv4 } else { ipv6 }
    }
}

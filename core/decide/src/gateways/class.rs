//! Divides a pod's destinations among the gateways that select it.

use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tartan_model::Cidr;

use super::objects::Gateway;

/// The state that pods share if the same gateways select them.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Class {
    /// The gateways, in the order of their precedence.
    pub(crate) shares: Vec<Share>,
    /// The destinations of all gateways.
    pub(crate) destinations: Arc<[Cidr]>,
    /// How this node translates the connections that other nodes send to it.
    pub(crate) served: Translation,
}

/// The destinations for which a gateway applies. It has none if earlier gateways take them all.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Share {
    pub(crate) gateway: usize,
    pub(crate) ranges: Arc<[Cidr]>,
}

impl Class {
    pub(crate) fn new(gateways: &[Gateway], indexes: &[usize]) -> Class {
        let mut taken = Vec::new();
        let mut shares = Vec::new();
        for (index, gateway) in indexes.iter().filter_map(|index| Some((*index, gateways.get(*index)?))) {
            let ranges = gateway.destinations.iter().flat_map(|range| range.without(&taken)).collect();
            shares.push(Share { gateway: index, ranges });
            taken.extend(gateway.destinations.iter());
        }
        let served = Translation::new(gateways, &shares, |_| true);
        Class { shares, destinations: Cidr::aggregate(taken).into(), served }
    }

    /// Returns the gateways that apply to any destination, each with its destinations.
    pub(crate) fn gateways<'a>(
        &'a self,
        all: &'a [Gateway],
    ) -> impl Iterator<Item = (&'a Gateway, &'a Arc<[Cidr]>)> {
        let shares = self.shares.iter().filter(|share| !share.ranges.is_empty());
        shares.filter_map(|share| Some((all.get(share.gateway)?, &share.ranges)))
    }
}

/// How this node treats the selected connections of a pod: each range of destinations with the egress address, or with `None`
/// if this node does not serve it. The ranges do not overlap.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Translation(pub(crate) Arc<[(Cidr, Option<IpAddr>)]>);

impl Translation {
    pub(super) fn new(
        gateways: &[Gateway],
        shares: &[Share],
        serves: impl Fn(&Gateway) -> bool,
    ) -> Translation {
        let mut all = Vec::new();
        for Share { gateway, ranges } in shares {
            let gateway = gateways.get(*gateway).filter(|gateway| serves(gateway));
            let sources = gateway.map(|gateway| gateway.sources.as_slice()).unwrap_or_default();
            for range in ranges.iter() {
                let count = all.len();
                all.extend(
                    sources.iter().filter_map(|(to, source)| Some((to.intersection(*range)?, Some(*source)))),
                );
                // A gateway has sources for all destinations of a family, or for none.
                if all.len() == count {
                    all.push((*range, None));
                }
            }
        }
        Translation(all.into())
    }

    /// Returns the source with which a pod's packets to a server leave this node, or `None` if the server is not selected.
    pub(crate) fn source(&self, pod: IpAddr, server: IpAddr) -> Option<IpAddr> {
        let (_, source) = self.0.iter().find(|(range, _)| range.contains(server))?;
        Some(source.unwrap_or(pod))
    }

    pub(crate) fn egress_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.0.iter().filter_map(|(_, source)| *source)
    }
}

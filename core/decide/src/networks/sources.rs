//! Chooses the IPv6 sources of masqueraded connections on interfaces where the kernel could choose a floating address.
//!
//! For IPv6, masquerading chooses the newest address of a subnet (net/ipv6/addrconf.c, `ipv6_dev_get_saddr`). For IPv4, it
//! chooses the oldest.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use tartan_dataplane::masquerade::FixedSource;
use tartan_model::{Cidr, Family, Interface, InterfaceAddress, Lifetime};

use crate::World;

pub(crate) fn fixed_sources(world: &World, pod_ranges: &[Cidr]) -> Vec<FixedSource> {
    let Some(own) = world.local.node() else { return Vec::new() };
    let host = Host {
        own: own.interface_address(Family::Ipv6),
        preferred: &world.local.host().preferred,
        egress_addresses: &world.gateways.steering().on_interfaces,
        pod_ranges,
    };
    let mut sources = Vec::new();
    for link in own.interfaces.links.iter() {
        for (destinations, source) in Cidr::first_matches(host.choices(link)) {
            if let Some(source) = source {
                sources.push(FixedSource { destinations, link: link.name.clone(), source });
            }
        }
    }
    sources
}

struct Host<'a> {
    /// The node's own address. It has the link's prefix even if DHCPv6 assigned it as a single address.
    own: Option<InterfaceAddress>,
    preferred: &'a BTreeMap<IpAddr, Lifetime>,
    /// The gateways' addresses that are on an interface, or can arrive there in a failover.
    egress_addresses: &'a BTreeSet<IpAddr>,
    pod_ranges: &'a [Cidr],
}

impl Host<'_> {
    /// Returns ranges of destinations with their sources. The first match counts, and `None` leaves the choice to the kernel.
    fn choices(&self, link: &Interface) -> Vec<(Cidr, Option<IpAddr>)> {
        let mut addresses = link.addresses.clone();
        addresses.retain(|it| it.family() == Family::Ipv6);
        let mut choices = Vec::new();
        if let Some(own) = self.own.filter(|own| link.has(own.address())) {
            addresses.retain(|it| it.address() != own.address());
            // Other nodes admit only this address to their pods. A dynamic address can have temporary ones beside it.
            if !addresses.is_empty() || !self.is_static(own.address()) {
                let ranges = self.pod_ranges.iter().filter(|range| range.family() == Family::Ipv6);
                choices.extend(ranges.map(|range| (*range, Some(own.address()))));
            }
            addresses.insert(0, own);
        }
        addresses.sort_by_key(|it| !self.preferred.contains_key(&it.address()));

        let (usable, avoided) = self.split(&addresses);
        let mut subnets: Vec<Cidr> = addresses.iter().map(InterfaceAddress::network).collect();
        subnets.retain(|subnet| subnet.size() > 1);
        subnets.sort_by_key(|subnet| (Reverse(subnet.length()), *subnet));
        subnets.dedup();
        for subnet in subnets {
            if !avoided.iter().any(|it| subnet.contains(*it)) {
                choices.push((subnet, None));
            } else if let Some(best) = usable.iter().find(|it| subnet.contains(it.address())) {
                choices.push((subnet, Some(best.address())));
            }
        }

        // The kernel chooses unique local addresses for unique local destinations (RFC 6724, section 5, rule 6).
        let local = Cidr::containing(Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0).into(), 7);
        let has_both_kinds = addresses.iter().any(|it| is_unique_local(it.address()))
            && addresses.iter().any(|it| !is_unique_local(it.address()));
        if has_both_kinds {
            let best = |is_local| self.best(&usable, &avoided, |it| is_unique_local(it) == is_local);
            choices.extend(local.map(|local| (local, best(true))));
            choices.push((Cidr::everything(Family::Ipv6), best(false)));
        } else {
            choices.push((Cidr::everything(Family::Ipv6), self.best(&usable, &avoided, |_| true)));
        }
        choices
    }

    /// Returns the addresses that may be sources, and those that must not: the gateways' addresses, and static addresses in the
    /// subnet of a better address, because those may move to another host.
    fn split(&self, addresses: &[InterfaceAddress]) -> (Vec<InterfaceAddress>, Vec<IpAddr>) {
        let is_on_link = |egress: &IpAddr| addresses.iter().any(|it| it.network().contains(*egress));
        let mut avoided: Vec<IpAddr> = self.egress_addresses.iter().copied().filter(is_on_link).collect();
        let mut usable = Vec::new();
        let mut subnets: Vec<Cidr> = Vec::new();
        for own in addresses.iter().filter(|it| !self.egress_addresses.contains(&it.address())) {
            if !subnets.iter().any(|subnet| subnet.contains(own.address())) {
                subnets.extend(Some(own.network()).filter(|subnet| subnet.size() > 1));
            } else if self.is_static(own.address()) {
                avoided.push(own.address());
                continue;
            }
            usable.push(*own);
        }
        (usable, avoided)
    }

    /// Returns the source for destinations behind a router, if an address of this kind must be avoided.
    fn best(
        &self,
        usable: &[InterfaceAddress],
        avoided: &[IpAddr],
        is_of_kind: impl Fn(IpAddr) -> bool,
    ) -> Option<IpAddr> {
        let avoided = avoided.iter().copied().find(|it| is_of_kind(*it))?;
        let rank = |it: &&InterfaceAddress| {
            (
                !self.preferred.contains_key(&it.address()),
                Some(**it) != self.own,
                !it.network().contains(avoided),
            )
        };
        let best = usable.iter().filter(|it| is_of_kind(it.address())).min_by_key(rank)?;
        Some(best.address())
    }

    fn is_static(&self, address: IpAddr) -> bool {
        self.preferred.get(&address) == Some(&Lifetime::Static)
    }
}

fn is_unique_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.is_unique_local())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the source for each destination. The first address is the node's. `*` marks dynamic addresses, and `!` deprecated ones.
    fn sources(addresses: &[&str], egress: &[&str], destinations: &[&str]) -> Vec<String> {
        let parse = |text: &&str| text.trim_end_matches(['*', '!']).parse::<InterfaceAddress>().unwrap();
        let link = Interface::new("eth0".parse().unwrap(), true, addresses.iter().map(parse).collect());
        let mut preferred = BTreeMap::new();
        for text in addresses.iter().filter(|text| !text.ends_with('!')) {
            let lifetime = if text.ends_with('*') { Lifetime::Dynamic } else { Lifetime::Static };
            preferred.insert(parse(text).address(), lifetime);
        }
        let host = Host {
            own: link.addresses.first().copied(),
            preferred: &preferred,
            egress_addresses: &egress.iter().map(|it| it.parse().unwrap()).collect(),
            pod_ranges: &["fd77::/48".parse().unwrap()],
        };
        let choices = Cidr::first_matches(host.choices(&link));
        let source = |destination: &&str| {
            let (_, source) =
                choices.iter().find(|(range, _)| range.contains(destination.parse().unwrap())).unwrap();
            source.map_or("kernel".into(), |source| source.to_string())
        };
        destinations.iter().map(source).collect()
    }

    #[test]
    fn one_static_address_needs_no_fixed_source() {
        assert_eq!(sources(&["2a::1/64"], &[], &["2a::9", "2f::9", "fd77::9"]), ["kernel"; 3]);
    }

    #[test]
    fn dynamic_addresses_are_fixed_only_towards_pods() {
        for addresses in [&["2a::1/64*"][..], &["2a::1/64", "2a::2/64*", "2b::2/64*"]] {
            assert_eq!(
                sources(addresses, &[], &["2a::9", "2f::9", "fd77::9"]),
                ["kernel", "kernel", "2a::1"]
            );
        }
    }

    #[test]
    fn further_static_address_of_a_subnet_is_avoided() {
        for floating in ["2a::2/64", "2a::2/128"] {
            let found = sources(&["2a::1/64*", "2b::1/64", floating], &[], &["2a::9", "2b::9", "2f::9"]);
            assert_eq!(found, ["2a::1", "kernel", "2a::1"]);
        }
    }

    #[test]
    fn deprecated_address_is_the_last_resort() {
        let addresses = ["fd00::1/64", "2a::1/64!", "2b::1/64*", "2a::2/128"];
        assert_eq!(sources(&addresses, &[], &["2f::9"]), ["kernel"]);
        assert_eq!(sources(&addresses, &["2a::2"], &["2f::9"]), ["2b::1"]);
        assert_eq!(sources(&["2a::1/64!", "2a::2/64"], &["2a::2"], &["2f::9"]), ["2a::1"]);
    }

    #[test]
    fn egress_addresses_are_avoided_in_every_subnet() {
        let addresses = ["2a::1/64", "2b::1/64", "2c::2/64"];
        let found = sources(&addresses, &["2a::2", "2b::2", "2c::2"], &["2a::9", "2b::9", "2c::9", "2f::9"]);
        assert_eq!(found, ["2a::1", "2b::1", "2a::1", "2a::1"]);
    }

    #[test]
    fn unique_local_addresses_are_no_sources_for_global_destinations() {
        let addresses = ["fd00::1/64", "2a::1/64"];
        assert_eq!(sources(&addresses, &["2a::2"], &["2f::9", "fd01::9"]), ["2a::1", "kernel"]);
        assert_eq!(sources(&addresses, &["fd00::2"], &["2f::9", "fd01::9"]), ["kernel", "fd00::1"]);
    }
}

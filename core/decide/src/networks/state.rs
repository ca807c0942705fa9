//! The pod networks, as users wrote them and as they take effect on this node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use tartan_model::{Authentication, Cidr, Encryption, IfName, InterfaceAddress, NetworkName, NoUplink, Path};
use tartan_objects::calico::{
    GLOBAL, IpReservation, IpamConfiguration, IpamConfigurationSpec, ReservedRange,
};
use tartan_objects::network::{Bgp, Network};

use crate::maps::{assign, put};
use crate::networks::conflict::{conflict_between, internal_conflict, underlay_conflict};
use crate::networks::pools::{IpPools, UsedPools, first_with_bgp, with_pod_cidrs};
use crate::{Allocations, Conflict, LocalNode, MAX_POOLS, Objects, Record, Refused};

/// The pod networks. Getters return the effective networks: ClusterNetworks merged with IPPools and with this node's `podCIDRs`.
#[derive(Debug, Clone, Default)]
pub struct Networks {
    effective: BTreeMap<NetworkName, Network>,
    /// The ClusterNetworks before merging.
    written: BTreeMap<NetworkName, Network>,
    /// The number in the name of each network's bridge. It is assigned once and never changes.
    bridges: BTreeMap<NetworkName, u32>,
    /// The ranges of all IPReservations, merged so that they do not overlap.
    reserved: Vec<Cidr>,
    /// The IPAMConfiguration named `default`.
    ipam_rules: Option<IpamConfigurationSpec>,
    /// True while any network policy exists.
    has_policies: bool,
}

impl Networks {
    /// Returns true if some network may send packets through a third node.
    pub fn has_relays(&self) -> bool {
        self.iter().any(|network| network.paths.contains(&Path::Relay))
    }

    /// Returns the networks in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = &Network> {
        self.effective.values()
    }

    pub fn get(&self, name: &NetworkName) -> Option<&Network> {
        self.effective.get(name)
    }

    /// Returns the ClusterNetworks before merging.
    pub(crate) fn written(&self) -> &BTreeMap<NetworkName, Network> {
        &self.written
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &NetworkName> {
        self.effective.keys()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.effective.is_empty()
    }

    /// Returns the network whose pools contain this address.
    pub(crate) fn containing(&self, address: IpAddr) -> Option<&Network> {
        self.iter().find(|network| network.ranges().any(|pool| pool.contains(address)))
    }

    /// Returns the reason why this node does not serve a network. Of two conflicting networks, the first by name is served.
    /// Only this node's own addresses are checked, so that another node's entry cannot shut down the pods here.
    pub(crate) fn conflict(&self, network: &Network, local: &LocalNode) -> Option<Conflict> {
        let mut earlier = self.effective.range(..network.name.clone()).map(|(_, other)| other);
        let count = network.pools.len() + earlier.clone().map(|other| other.pools.len()).sum::<usize>();
        underlay_conflict(&network.pools, local.uplink_addresses().map(InterfaceAddress::network))
            .or_else(|| internal_conflict(network))
            .or_else(|| earlier.find_map(|other| conflict_between(network, other)))
            .or_else(|| (count > MAX_POOLS).then_some(Conflict::Pools(count)))
    }

    /// Returns a network to which pods can be added now.
    ///
    /// # Errors
    /// Fails if the agent is still starting, or if the network is missing or has a conflict.
    pub(crate) fn ready(&self, name: &NetworkName, local: &LocalNode) -> Result<&Network, Refused> {
        if !local.in_sync() {
            return Err(Refused::NotInSync);
        }
        if local.node().is_none() {
            return Err(Refused::NoUplink(local.no_uplink().cloned().unwrap_or(NoUplink::Unseen)));
        }
        let network = self.get(name).ok_or_else(|| Refused::NoNetwork(name.clone()))?;
        match self.conflict(network, local) {
            Some(reason) => Err(Refused::NotServed { network: name.clone(), reason }),
            None => Ok(network),
        }
    }

    /// Returns the served network that forms one Ethernet segment across all nodes. There is at most one.
    pub(crate) fn segment(&self, local: &LocalNode) -> Option<&Network> {
        self.iter().find(|network| network.is_segment() && self.conflict(network, local).is_none())
    }

    /// Returns the served networks that use BGP, each with its BGP settings.
    pub(crate) fn with_bgp(&self, local: &LocalNode) -> impl Iterator<Item = (&Network, &Bgp)> {
        let served = self.iter().filter(move |network| self.conflict(network, local).is_none());
        served.filter_map(|network| Some((network, network.bgp.as_ref()?)))
    }

    /// Returns the strictest `encryption` setting. It applies to all networks, because IPsec cannot distinguish them.
    pub fn encryption(&self) -> Encryption {
        self.iter().map(|network| network.encryption).max().unwrap_or_default()
    }

    /// Returns how nodes prove their identity. It applies to all networks.
    pub fn authentication(&self) -> Authentication {
        Authentication::of_cluster(self.iter().map(|network| network.authentication))
    }

    /// Returns true if a network allows the path `wireguard`.
    pub fn needs_wireguard(&self) -> bool {
        self.authentication() == Authentication::NodeKeys
            && self.iter().any(|network| network.paths.contains(&Path::WireGuard))
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.encryption() != Encryption::Off
    }

    /// Returns true if a network is encrypted or allows a path through the sleeve, the agent's userspace tunnel.
    pub fn needs_sleeve(&self) -> bool {
        let mut paths = self.iter().flat_map(|network| &network.paths);
        self.is_encrypted() || paths.any(|path| path.properties().is_userspace)
    }

    /// Returns the UDP ports of the networks that may use VXLAN.
    pub fn vxlan_ports(&self) -> BTreeSet<u16> {
        let networks = self.iter().filter(|network| network.paths.contains(&Path::Vxlan));
        networks.map(|network| network.vxlan.port.get()).collect()
    }

    /// Returns true if the network exists and enforces network policy.
    pub(crate) fn has_policy(&self, name: &NetworkName) -> bool {
        self.get(name).is_some_and(|network| network.policy)
    }

    /// Returns true if any network enforces rules about HTTP requests through proxies.
    pub(crate) fn has_service_mesh(&self) -> bool {
        self.iter().any(|network| network.service_mesh)
    }

    /// Returns true for the one network to which IPPools, IPReservations and the IPAMConfiguration apply.
    pub(crate) fn has_ip_pools(&self, name: &NetworkName) -> bool {
        first_with_bgp(&self.effective) == Some(name)
    }

    /// Returns the ranges from which a network's pods get an address only if they request it. The ranges do not overlap.
    pub(crate) fn reserved_ranges(&self, name: &NetworkName) -> &[Cidr] {
        if self.has_ip_pools(name) { &self.reserved } else { &[] }
    }

    /// Returns the IPAMConfiguration, if it applies to this network.
    pub(crate) fn ipam_rules(&self, name: &NetworkName) -> Option<&IpamConfigurationSpec> {
        self.ipam_rules.as_ref().filter(|_| self.has_ip_pools(name))
    }

    /// Returns how long a released address of a network is withheld from other pods.
    pub fn cooldown(&self, name: &NetworkName) -> Duration {
        let seconds = self.ipam_rules(name).and_then(|rules| rules.ip_cooldown_seconds);
        Duration::from_secs(seconds.unwrap_or_default().into())
    }

    pub(crate) fn bridge_number(&self, name: &NetworkName) -> Option<u32> {
        self.bridges.get(name).copied()
    }

    pub(crate) fn bridge_name(&self, name: &NetworkName) -> Option<IfName> {
        format!("tartan{}", self.bridge_number(name)?).parse().ok()
    }

    /// Computes the effective networks from these IPPools and the stored ClusterNetworks. `proposed` networks are added, or
    /// replace stored ones of the same name.
    pub(crate) fn compose(
        &self,
        proposed: &[Network],
        pools: &IpPools<'_>,
        (local, objects, ipam): (&LocalNode, &Objects, &Allocations),
    ) -> BTreeMap<NetworkName, Network> {
        let mut written = self.written.clone();
        written.extend(proposed.iter().map(|network| (network.name.clone(), network.clone())));
        let (pools, labels) = (UsedPools::of(pools, &written, local, ipam), local.labels(objects));
        let owner = first_with_bgp(&written).cloned();
        let compose = |(name, mut network): (NetworkName, Network)| {
            network.policy |= network.policy_on_demand && self.has_policies;
            let is_owner = owner.as_ref() == Some(&name);
            let network = if is_owner { pools.apply_to(network, &labels) } else { network };
            (name, with_pod_cidrs(network, local.pod_cidrs()))
        };
        let mut all: BTreeMap<NetworkName, Network> = written.into_iter().map(compose).collect();
        let has_node_keys =
            Authentication::of_cluster(all.values().map(|it| it.authentication)) == Authentication::NodeKeys;
        if has_node_keys && all.values().any(|network| network.encryption != Encryption::Off) {
            all.values_mut().for_each(add_wireguard_fallback);
        }
        all
    }

    /// Stores a result of [`Networks::compose`], or removes a network. Returns the previous one.
    pub(crate) fn set_effective(&mut self, name: &NetworkName, network: Option<Network>) -> Option<Network> {
        match network {
            Some(network) => self.effective.insert(name.clone(), network),
            None => self.effective.remove(name),
        }
    }

    /// Records whether any network policy exists. Returns true if that has changed.
    pub(crate) fn set_has_policies(&mut self, has_policies: bool) -> bool {
        assign(&mut self.has_policies, has_policies)
    }

    pub(crate) fn set_written(&mut self, name: NetworkName, network: Option<Network>) {
        put(&mut self.written, name, network);
    }

    /// Reads the IPReservations and the IPAMConfiguration again.
    pub(crate) fn load_ipam_objects(&mut self, objects: &Objects) {
        let ranges = objects.all::<IpReservation>().flat_map(|it| &it.spec.reserved_cidrs);
        self.reserved = Cidr::aggregate(ranges.map(|ReservedRange(range)| *range));
        self.ipam_rules = objects.named::<IpamConfiguration>(GLOBAL).map(|it| it.spec.clone());
    }

    /// Restores a bridge number from the journal. Returns true if it changed.
    pub(crate) fn restore_bridge(&mut self, name: NetworkName, number: u32) -> bool {
        put(&mut self.bridges, name, Some(number))
    }

    /// Gives a network's bridge the lowest free number, unless it has one. Returns the record of a new number.
    pub(crate) fn number_bridge(&mut self, name: NetworkName) -> Option<Record> {
        if self.bridges.contains_key(&name) {
            return None;
        }
        let taken: BTreeSet<u32> = self.bridges.values().copied().collect();
        let number = (0..).find(|number| !taken.contains(number))?;
        self.bridges.insert(name.clone(), number);
        Some(Record::Bridge(name, number))
    }
}

/// Allows WireGuard after the kernel's other paths and before the sleeve, if the network has `wireguardFallback`.
fn add_wireguard_fallback(network: &mut Network) {
    if !network.wireguard_fallback || network.is_segment() {
        return;
    }
    for paths in network.pool_options.values_mut().map(|pool| &mut pool.paths).chain([&mut network.paths]) {
        let place = paths.iter().position(|path| path.properties().is_userspace).unwrap_or(paths.len());
        // A list that begins with the sleeve asks for the sleeve.
        if place > 0 && !paths.contains(&Path::WireGuard) {
            paths.insert(place, Path::WireGuard);
        }
    }
}

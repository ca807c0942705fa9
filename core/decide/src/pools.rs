//! Where pods get addresses from: the objects that people write about it, and the networks that follow from them.
//!
//! IPPools belong to the first network by name whose routes are told by BGP, and take the place of its own pools. What the
//! cluster gives this node's pods by itself takes the place of the pool that it is in.

use std::collections::{BTreeMap, BTreeSet};

use tartan_model::{Cidr, Name, NetworkName, Path, Pool};
use tartan_objects::calico::{
    GLOBAL, IpPool, IpPoolSpec, IpReservation, IpamConfiguration, IpamConfigurationSpec, ReservedRange,
};
use tartan_objects::network::{Network, PoolOptions};

use crate::fact::dirty;
use crate::{Condition, Conflict, Effects, Objects, Scope, World};

/// The network whose pods Kubernetes may give ranges to.
const OF_CLUSTER: &str = "default";

/// IPPools by name.
pub(crate) type IpPools<'a> = BTreeMap<&'a Name, &'a IpPool>;

pub(crate) fn ip_pools(objects: &Objects) -> IpPools<'_> {
    objects.all::<IpPool>().map(|pool| (&pool.metadata.name, pool)).collect()
}

impl World {
    pub(crate) fn learn_pools(&mut self) -> Effects {
        let reservations = self.objects.all::<IpReservation>();
        let ranges = reservations.flat_map(|it| &it.spec.reserved_cidrs).map(|ReservedRange(range)| *range);
        self.reserved = Cidr::aggregate(ranges);
        let networks = self.networks.keys().cloned().map(Scope::Network);
        let learned = dirty(networks.chain([Scope::Node]));
        self.compose_networks(learned)
    }

    /// Returns the labels of this node, also while it has no place among the others.
    pub(crate) fn this_nodes_labels(&self) -> BTreeMap<String, String> {
        self.objects.merge_node_labels(&self.name, &self.own_labels)
    }

    /// The ranges from which pods of a network do not get addresses unless they ask for one; they share nothing.
    pub(crate) fn reserved_ranges(&self, network: &NetworkName) -> &[Cidr] {
        if self.has_ip_pools(network) { &self.reserved } else { &[] }
    }

    /// What the IPAMConfiguration says about a network.
    pub(crate) fn ipam_rules(&self, network: &NetworkName) -> Option<&IpamConfigurationSpec> {
        let configuration = self.objects.named::<IpamConfiguration>(GLOBAL);
        configuration.filter(|_| self.has_ip_pools(network)).map(|it| &it.spec)
    }

    /// Whether a network is the one that these objects are about.
    pub(crate) fn has_ip_pools(&self, network: &NetworkName) -> bool {
        first_by_bgp(&self.networks) == Some(network)
    }

    /// Learns what the networks are, after an object that has a part in them has changed. `learned` is what else came of that.
    pub(crate) fn compose_networks(&mut self, mut learned: Effects) -> Effects {
        let mut composed = self.composed(&self.written, &ip_pools(&self.objects));
        let names: BTreeSet<NetworkName> = self.networks.keys().chain(composed.keys()).cloned().collect();
        for name in names {
            let network = composed.remove(&name);
            let effects = self.learn_network(name, network);
            learned.dirty.extend(effects.dirty);
            learned.records.extend(effects.records);
        }
        learned
    }

    /// The networks that these objects make.
    pub(crate) fn composed(
        &self,
        written: &BTreeMap<NetworkName, Network>,
        pools: &IpPools<'_>,
    ) -> BTreeMap<NetworkName, Network> {
        let (pools, labels) = (UsedPools::of(pools), self.this_nodes_labels());
        let owner = first_by_bgp(written);
        let compose = |(name, network): (&NetworkName, &Network)| {
            let egress_to_node = self.egress_to_node.get(name).copied().or(network.egress_to_node);
            let network = Network { egress_to_node, ..network.clone() };
            let network = match self.transports.get(name) {
                Some(transport) => transport.complete(network),
                None => network,
            };
            let is_owner = owner == Some(name) && !pools.used.is_empty();
            let network = if is_owner { pools.put_into(network, &labels) } else { network };
            (name.clone(), self.with_pod_cidrs(network))
        };
        written.iter().map(compose).collect()
    }

    /// The same network, of which this node gets no block but the ranges that the cluster gives its pods.
    fn with_pod_cidrs(&self, mut network: Network) -> Network {
        if network.name.as_str() == OF_CLUSTER {
            for pool in &mut network.pools {
                let given = self.pod_cidrs.iter().find(|range| pool.cidr().covers(range));
                if let Some(narrow) = given.and_then(|range| narrowed(pool, *range)) {
                    *pool = narrow;
                }
            }
        }
        network
    }

    /// The ranges that the cluster gives this node's pods and that no pool of their network holds, each with a pool that they get
    /// addresses from instead.
    pub fn pools_beside_pod_cidrs(&self) -> Vec<(Cidr, Cidr)> {
        let network = self.networks.values().find(|network| network.name.as_str() == OF_CLUSTER);
        let pools: Vec<Cidr> = network.into_iter().flat_map(Network::ranges).collect();
        let unused = self.pod_cidrs.iter().filter(|range| !pools.iter().any(|pool| pool.covers(range)));
        let instead = |range: &Cidr| pools.iter().find(|pool| pool.family() == range.family()).copied();
        unused.filter_map(|range| Some((*range, instead(range)?))).collect()
    }

    /// IPPools that are not used, as they share addresses with others.
    pub(crate) fn overlapping_pools(&self) -> Vec<Condition> {
        let pairs = UsedPools::of(&ip_pools(&self.objects)).overlapping.into_iter();
        let pairs = pairs.map(|(pool, other)| (pool.clone(), other.clone()));
        pairs.map(|(pool, other)| Condition::PoolOverlap { pool, other }).collect()
    }
}

/// The network that these objects are about.
fn first_by_bgp(networks: &BTreeMap<NetworkName, Network>) -> Option<&NetworkName> {
    networks.iter().find(|(_, network)| network.bgp.is_some()).map(|(name, _)| name)
}

/// A pool with this range as its one block; None if no pod could have an address there.
fn narrowed(pool: &Pool, range: Cidr) -> Option<Pool> {
    let narrow = Pool::new(pool.cidr(), Some(range.length())).ok()?.between(Some(range), Some(range)).ok()?;
    Some(narrow.with_access(pool.access()))
}

/// What two IPPools have against each other, if one of them is among those that are applied.
pub(crate) fn overlap(pools: &IpPools<'_>, applied: &[IpPool]) -> Option<Conflict> {
    let is_applied = |name: &Name| applied.iter().any(|pool| pool.metadata.name == *name);
    let mut overlapping = UsedPools::of(pools).overlapping.into_iter();
    let (pool, before) = overlapping.find(|(pool, before)| is_applied(pool) || is_applied(before))?;
    let place = |name: &Name| pools.get(name).map(|pool| place(pool));
    Some(Conflict::IpPools { one: place(before)?, other: place(pool)? })
}

/// Names an IPPool with its range and where it was written, as in `rack-1 (10.7.0.0/16, pools.yaml:3)`.
fn place(pool: &IpPool) -> String {
    let range = pool.spec.cidr.map(|range| range.to_string());
    let source = pool.metadata.annotations.applied_from.as_ref().map(ToString::to_string);
    let details: Vec<String> = range.into_iter().chain(source).collect();
    format!("{} ({})", pool.metadata.name, details.join(", "))
}

/// The IPPools that pods get addresses from, in the order of their names.
#[derive(Default)]
struct UsedPools<'a> {
    used: Vec<UsedPool<'a>>,
    /// Those that are left out, each with one before it that has a part of its range.
    overlapping: Vec<(&'a Name, &'a Name)>,
}

struct UsedPool<'a> {
    name: &'a Name,
    pool: Pool,
    spec: &'a IpPoolSpec,
}

impl<'a> UsedPools<'a> {
    fn of(objects: &IpPools<'a>) -> UsedPools<'a> {
        let mut pools = UsedPools::default();
        for (&name, &object) in objects {
            let spec = &object.spec;
            let Some(pool) = spec.pool().filter(|_| spec.is_for_pods()) else { continue };
            let mut before = pools.used.iter();
            let other = before.find(|other| other.pool.cidr().overlaps(&pool.cidr())).map(|other| other.name);
            match other {
                Some(other) => pools.overlapping.push((name, other)),
                None => pools.used.push(UsedPool { name, pool, spec }),
            }
        }
        pools
    }

    /// The same network with these pools, for a node with these labels.
    fn put_into(&self, network: Network, labels: &BTreeMap<String, String>) -> Network {
        // An IPPool knows of tunnels of the kernel only.
        let by_agents = network.paths.iter().copied().filter(|path| path.is_by_agents());
        let options = |UsedPool { pool, spec, .. }: &UsedPool<'_>| {
            let paths = spec.paths();
            let paths = paths.map(|paths| paths.into_iter().chain(by_agents.clone()).collect::<Vec<_>>());
            let options = PoolOptions {
                paths: paths.unwrap_or_else(|| network.paths.clone()),
                masquerade: spec.nat_outgoing,
                is_exported: !spec.disable_bgp_export,
                namespaces: spec.namespace_selector.clone(),
            };
            (pool.cidr(), options)
        };
        let pool_options: BTreeMap<Cidr, PoolOptions> = self.used.iter().map(options).collect();
        let paths: BTreeSet<Path> = pool_options.values().flat_map(|it| it.paths.iter().copied()).collect();
        Network {
            pools: self.used.iter().map(|pool| pool.on_node(labels)).collect(),
            pool_options,
            paths: paths.into_iter().collect(),
            ..network
        }
    }
}

impl UsedPool<'_> {
    /// The pool as a node with these labels may use it.
    fn on_node(&self, labels: &BTreeMap<String, String>) -> Pool {
        let is_selected = self.spec.node_selector.as_ref().is_none_or(|selector| selector.matches(labels));
        self.pool.clone().with_access(self.spec.access(is_selected))
    }
}

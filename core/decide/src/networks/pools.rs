//! Merges Calico IPPools and Kubernetes `podCIDRs` into the pools of the networks.
//!
//! IPPools apply to the first network by name that uses BGP, and replace that network's own pools. A range in this
//! node's `spec.podCIDRs` becomes the node's only block in the pool that contains the range.

use std::collections::{BTreeMap, BTreeSet};

use tartan_model::{Attachment, Cidr, InterfaceAddress, Name, NetworkName, Path, Pool, PoolAccess};
use tartan_objects::calico::{IpPool, IpPoolSpec};
use tartan_objects::network::{Network, PoolOptions};

use crate::{Allocations, Condition, Conflict, LocalNode, Objects, World};

/// The network to which Kubernetes' `podCIDRs` apply.
const POD_CIDR_NETWORK: &str = "default";

/// IPPools by name.
pub(crate) type IpPools<'a> = BTreeMap<&'a Name, &'a IpPool>;

/// The IPPools from which pods get addresses, ordered by name.
#[derive(Default)]
pub(crate) struct UsedPools<'a> {
    used: Vec<UsedPool<'a>>,
    /// The names of the ignored IPPools, each with the name of an earlier IPPool that it overlaps.
    overlapping: Vec<(&'a Name, &'a Name)>,
    /// The disabled IPPools without blocks. They only exempt their ranges from masquerading.
    idle: Vec<(&'a Name, &'a IpPoolSpec)>,
}

#[derive(Clone)]
struct UsedPool<'a> {
    name: &'a Name,
    pool: Pool,
    spec: &'a IpPoolSpec,
}

impl<'a> UsedPools<'a> {
    /// Sorts the IPPools. `written` are the ClusterNetworks before they are merged with IPPools.
    pub(super) fn of(
        objects: &IpPools<'a>,
        written: &BTreeMap<NetworkName, Network>,
        local: &LocalNode,
        ipam: &Allocations,
    ) -> UsedPools<'a> {
        let mut pools = UsedPools::default();
        let owner = first_with_bgp(written);
        let for_pods = || objects.values().filter(|pool| pool.spec.is_for_pods());
        let has_enabled = for_pods().any(|pool| !pool.spec.disabled);
        // A disabled pool around the nodes' subnet or another pool only exempts a range from masquerading.
        let is_wide = |range: Cidr| {
            let others =
                written.iter().filter(|(name, _)| Some(*name) != owner).flat_map(|(_, it)| it.ranges());
            let mut foreign = others.chain(local.uplink_addresses().map(InterfaceAddress::network));
            let shadows = |other: &&IpPool| {
                other.spec.cidr.is_some_and(|it| it.overlaps(&range) && !other.spec.disabled)
            };
            foreign.any(|it| it.overlaps(&range)) || for_pods().any(shadows)
        };
        // A block counts for the narrowest pool that contains it.
        let own = written
            .iter()
            .filter(|(name, _)| Some(*name) == owner && !has_enabled)
            .flat_map(|(_, it)| it.ranges());
        let ranges: Vec<Cidr> = for_pods().filter_map(|pool| pool.spec.cidr).chain(own).collect();
        let has_blocks = |pool: Pool| {
            let range = pool.cidr();
            let is_inside = |block: &Cidr| {
                range.covers(block)
                    && !ranges.iter().any(|it| it.length() > range.length() && it.covers(block))
            };
            let held = ipam.own_blocks().filter(|(name, _)| Some(*name) == owner).map(|(_, block)| block);
            !is_wide(range)
                && owner.into_iter().flat_map(|name| ipam.taken_in(name)).chain(held).any(is_inside)
        };
        for (&name, &object) in objects {
            let spec = &object.spec;
            if spec.disabled && spec.is_for_pods() && !spec.pool().is_some_and(has_blocks) {
                pools.idle.push((name, spec));
                continue;
            }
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

    /// Replaces a network's pools with these IPPools, as they apply to a node with these labels.
    pub(super) fn apply_to(&self, mut network: Network, labels: &BTreeMap<String, String>) -> Network {
        network.masquerade_exempt.extend(self.idle.iter().filter_map(|(_, spec)| spec.cidr));
        let mut used = self.used.clone();
        if used.is_empty() {
            // A disabled pool also closes the same range among the network's own pools.
            let idle =
                self.idle.iter().filter_map(|(name, spec)| Some(UsedPool { name, pool: spec.pool()?, spec }));
            used.extend(idle.filter(|idle| network.ranges().any(|own| own == idle.pool.cidr())));
        }
        if used.is_empty() {
            return network;
        }
        // An IPPool only chooses between direct routes and VXLAN. The other paths come from the network, and WireGuard stays first.
        let first = network.paths.first().copied().filter(|path| *path == Path::WireGuard);
        let is_later = |path: &Path| !matches!(path, Path::Direct | Path::Vxlan) && Some(*path) != first;
        let later = network.paths.iter().copied().filter(is_later);
        let options = |UsedPool { pool, spec, .. }: &UsedPool<'_>| {
            let paths = spec.paths();
            let paths =
                paths.map(|paths| first.into_iter().chain(paths).chain(later.clone()).collect::<Vec<_>>());
            let options = PoolOptions {
                paths: paths.unwrap_or_else(|| network.paths.clone()),
                masquerade: spec.nat_outgoing,
                is_exported: !spec.disable_bgp_export,
                namespaces: spec.namespace_selector.clone(),
            };
            (pool.cidr(), options)
        };
        let pool_options: BTreeMap<Cidr, PoolOptions> = used.iter().map(options).collect();
        let paths: BTreeSet<Path> = pool_options.values().flat_map(|it| it.paths.iter().copied()).collect();
        Network {
            pools: used.iter().map(|pool| pool.on_node(labels, network.attachment)).collect(),
            pool_options,
            paths: first.into_iter().chain(paths.into_iter().filter(|path| Some(*path) != first)).collect(),
            ..network
        }
    }
}

impl UsedPool<'_> {
    /// Returns the pool with the access that a node with these labels has to it.
    fn on_node(&self, labels: &BTreeMap<String, String>, attachment: Attachment) -> Pool {
        if attachment == Attachment::Bridge && self.pool.has_small_blocks() {
            return self.pool.clone().with_access(PoolAccess::Nobody);
        }
        let is_selected = self.spec.node_selector.as_ref().is_none_or(|selector| selector.matches(labels));
        self.pool.clone().with_access(self.spec.access(is_selected))
    }
}

pub(crate) fn ip_pools(objects: &Objects) -> IpPools<'_> {
    objects.all::<IpPool>().map(|pool| (&pool.metadata.name, pool)).collect()
}

fn uses_pod_cidrs(network: &Network) -> bool {
    network.name.as_str() == POD_CIDR_NETWORK && !network.ignore_pod_cidrs
}

/// Returns this node's `podCIDRs` that are outside all pools of the network `default`, each with a pool that pods use
/// instead.
pub fn unused_pod_cidrs(world: &World) -> Vec<(Cidr, Cidr)> {
    let network = world.networks.iter().find(|network| uses_pod_cidrs(network));
    let pools: Vec<Cidr> = network.into_iter().flat_map(Network::ranges).collect();
    let unused = world.local.pod_cidrs().iter().filter(|range| !pools.iter().any(|pool| pool.covers(range)));
    let instead = |range: &Cidr| pools.iter().find(|pool| pool.family() == range.family()).copied();
    unused.filter_map(|range| Some((*range, instead(range)?))).collect()
}

/// Returns this node's `podCIDRs` of an address family in which the network `default` has no pool.
pub fn pod_cidrs_without_pool(world: &World) -> Vec<Cidr> {
    let network = world.networks.iter().find(|network| uses_pod_cidrs(network));
    let lacks_pool = |range: &Cidr| network.is_some_and(|network| !network.has_family(range.family()));
    world.local.pod_cidrs().iter().copied().filter(lacks_pool).collect()
}

/// Returns a condition for each IPPool that has no effect, or that `apply` would reject now.
pub(crate) fn warnings(world: &World) -> Vec<Condition> {
    let pairs = UsedPools::of(&ip_pools(&world.objects), world.networks.written(), &world.local, &world.ipam)
        .overlapping
        .into_iter();
    let pairs = pairs.map(|(pool, other)| (pool.clone(), other.clone()));
    let of_pool = |pool: &IpPool| {
        let name = &pool.metadata.name;
        let is_used = |range: Cidr| {
            let nodes = world.local.uplink_addresses().map(|own| Cidr::host(own.address()));
            world.networks.iter().flat_map(Network::ranges).chain(nodes).any(|used| used.overlaps(&range))
        };
        let clash = pool.spec.load_balancer_range().filter(|range| !pool.spec.disabled && is_used(*range));
        let clash = clash
            .map(|_| "its range contains addresses of pods or of this node; choose another range".into());
        let invalid = pool
            .rejection_reason()
            .or(clash)
            .map(|reason| Condition::Hazard { object: format!("IPPool {name}"), reason });
        let is_idle = pool.spec.load_balancer_range().is_some()
            && !world.workloads.reports_own_pods()
            && !crate::services::has_services(world);
        invalid.or_else(|| is_idle.then(|| Condition::IdleLoadBalancerPool { pool: name.clone() }))
    };
    let others = world.objects.all::<IpPool>().filter(|_| world.local.in_sync()).filter_map(of_pool);
    pairs.map(|(pool, other)| Condition::PoolOverlap { pool, other }).chain(others).collect()
}

/// Restricts the pools of the network `default` to the ranges that Kubernetes assigned to this node.
pub(super) fn with_pod_cidrs(mut network: Network, pod_cidrs: &[Cidr]) -> Network {
    if uses_pod_cidrs(&network) {
        for pool in &mut network.pools {
            let given = pod_cidrs.iter().find(|range| pool.cidr().covers(range));
            if let Some(narrow) = given.and_then(|range| narrowed(pool, *range)) {
                *pool = narrow;
            }
        }
    }
    network
}

/// Returns a copy of a pool whose only block is `range`, or `None` if the range is not a valid block for pods.
fn narrowed(pool: &Pool, range: Cidr) -> Option<Pool> {
    let narrow = Pool::new(pool.cidr(), Some(range.length())).ok()?.between(Some(range), Some(range)).ok()?;
    Some(narrow.with_access(pool.access()))
}

/// Returns the first network by name that uses BGP. IPPools apply to that network.
pub(crate) fn first_with_bgp(networks: &BTreeMap<NetworkName, Network>) -> Option<&NetworkName> {
    networks.iter().find(|(_, network)| network.bgp.is_some()).map(|(name, _)| name)
}

/// Returns a conflict if two IPPools overlap and at least one of them is among the `applied` pools.
pub(crate) fn overlap(pools: &IpPools<'_>, applied: &[IpPool], world: &World) -> Option<Conflict> {
    let is_applied = |name: &Name| applied.iter().any(|pool| pool.metadata.name == *name);
    let mut overlapping =
        UsedPools::of(pools, world.networks.written(), &world.local, &world.ipam).overlapping.into_iter();
    let (pool, before) = overlapping.find(|(pool, before)| is_applied(pool) || is_applied(before))?;
    let describe = |name: &Name| pools.get(name).map(|pool| describe(pool));
    Some(Conflict::IpPools { one: describe(before)?, other: describe(pool)? })
}

/// Formats an IPPool's name with its range and source location, as in `rack-1 (10.7.0.0/16, pools.yaml:3)`.
fn describe(pool: &IpPool) -> String {
    let range = pool.spec.cidr.map(|range| range.to_string());
    let source = pool.metadata.annotations.applied_from.as_ref().map(ToString::to_string);
    let details: Vec<String> = range.into_iter().chain(source).collect();
    format!("{} ({})", pool.metadata.name, details.join(", "))
}

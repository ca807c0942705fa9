//! Converts Calico's address pools, from IPPools or from an Installation, to settings of a ClusterNetwork.

use serde_json::{Map, Value, json};
use tartan_model::{Cidr, Path, Pool};
use tartan_objects::calico::{AssignmentMode, IpPoolSpec, ObjectSelector, TunnelMode};
use tartan_objects::network::Preset;

/// The address pools in a Calico export.
#[derive(Debug, Default)]
pub(super) struct Pools(pub(super) Vec<IpPoolSpec>);

impl Pools {
    /// Returns the pools from which new pods get addresses.
    pub(super) fn active(&self) -> impl Iterator<Item = &IpPoolSpec> {
        self.0.iter().filter(|pool| pool.is_for_pods() && !pool.disabled)
    }

    /// Returns the highest tunnel mode among the active pools, in the order `Never`, `CrossSubnet`, `Always`.
    pub(super) fn tunnel_mode(&self) -> TunnelMode {
        self.active().filter_map(IpPoolSpec::tunnel_mode).max().unwrap_or(TunnelMode::Never)
    }

    pub(super) fn use_ipip(&self) -> bool {
        self.active().any(|pool| pool.ipip_mode.is_some_and(|mode| mode != TunnelMode::Never))
    }

    /// Returns true if a ClusterNetwork cannot express these pools by itself, so that IPPool objects are needed.
    pub(super) fn need_objects(&self) -> bool {
        let mode = |pool: &IpPoolSpec| pool.tunnel_mode().unwrap_or(TunnelMode::Never);
        let differs =
            |pool: &IpPoolSpec| mode(pool) != self.tunnel_mode() || pool.nat_outgoing != self.masquerade();
        self.0.iter().any(is_special) || self.active().any(differs)
    }

    pub(super) fn masquerade(&self) -> bool {
        self.active().any(|pool| pool.nat_outgoing)
    }

    /// Writes `pools`, `paths`, `masquerade` and `masqueradeExempt`.
    pub(super) fn write(&self, spec: &mut Map<String, Value>) {
        if self.active().next().is_none() {
            return;
        }
        let pools: Vec<Value> = self.active().filter_map(network_pool).collect();
        if !pools.is_empty() {
            spec.insert("pools".into(), pools.into());
        }
        let paths = match self.tunnel_mode() {
            TunnelMode::Never => vec![Path::Direct],
            TunnelMode::CrossSubnet => vec![Path::Direct, Path::Vxlan],
            TunnelMode::Always => vec![Path::Vxlan],
        };
        spec.insert("paths".into(), json!(paths));
        spec.insert("masquerade".into(), self.masquerade().into());
        let disabled = self.0.iter().filter(|pool| pool.is_for_pods() && pool.disabled);
        let exempt: Vec<Cidr> = disabled.filter_map(|pool| pool.cidr).collect();
        if !exempt.is_empty() {
            spec.insert("masqueradeExempt".into(), json!(exempt));
        }
    }
}

/// Returns true if a pool has a setting that only an IPPool can express.
pub(super) fn is_special(pool: &IpPoolSpec) -> bool {
    let selects =
        |selector: &Option<ObjectSelector>| selector.as_ref().is_some_and(|it| it.as_str() != "all()");
    let is_restricted = selects(&pool.node_selector)
        || selects(&pool.namespace_selector)
        || pool.assignment_mode == Some(AssignmentMode::Manual);
    !pool.disabled
        && (is_restricted || pool.disable_bgp_export || !pool.is_for_pods() || network_pool(pool).is_none())
}

/// Returns true if a pool appears in `spec.pools`.
pub(super) fn is_listed(pool: &IpPoolSpec) -> bool {
    pool.is_for_pods() && network_pool(pool).is_some()
}

/// Returns a pool as an entry of `spec.pools`, unless its range or its blocks are too small for that.
fn network_pool(pool: &IpPoolSpec) -> Option<Value> {
    let cidr = pool.cidr?;
    let block_size = pool.block_size.or(Preset::Calico.block_size(cidr.family()));
    Pool::new(cidr, block_size).ok().map(|pool| json!({"cidr": cidr, "blockSize": pool.block_size()}))
}

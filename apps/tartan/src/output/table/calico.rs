//! Tables of Calico's objects.

use tartan_model::{Cidr, PoolAccess};
use tartan_objects::calico::{
    AsNumber, BgpConfiguration, BgpFilter, BgpPeer, CalicoNode, IpPool, IpReservation, IpamConfiguration,
    ObjectSelector, ReservedRange, TunnelMode,
};

use super::fields::{labels, source};
use super::{Rows, list, some, yes};

impl Rows for BgpConfiguration {
    const HEADER: &[&str] = &["NAME", "AS", "MESH", "SERVICES", "FROM"];
    const PLURAL: &str = "BGPConfigurations";
    fn cells(&self) -> Vec<String> {
        vec![
            self.metadata.name.to_string(),
            some(self.spec.as_number.map(AsNumber::get)),
            some(self.spec.node_to_node_mesh_enabled.map(yes)),
            list(&self.spec.service_ranges().collect::<Vec<Cidr>>()),
            source(&self.metadata.annotations),
        ]
    }
}

impl Rows for BgpPeer {
    const HEADER: &[&str] = &["NAME", "NODES", "PEER", "AS", "FILTERS", "FROM"];
    const PLURAL: &str = "BGPPeers";
    fn cells(&self) -> Vec<String> {
        let spec = &self.spec;
        let node = spec.node.as_ref().map(ToString::to_string);
        let selected = |selector: &Option<ObjectSelector>| selector.as_ref().map(|it| it.as_str().to_owned());
        let peer = spec.peer_ip.map(|address| address.0.to_string());
        vec![
            self.metadata.name.to_string(),
            node.or_else(|| selected(&spec.node_selector)).unwrap_or_else(|| "all".into()),
            some(peer.or_else(|| selected(&spec.peer_selector))),
            some(spec.as_number.map(AsNumber::get)),
            list(&spec.filters),
            source(&self.metadata.annotations),
        ]
    }
}

impl Rows for BgpFilter {
    const HEADER: &[&str] = &["NAME", "IMPORT RULES", "EXPORT RULES", "FROM"];
    const PLURAL: &str = "BGPFilters";
    fn cells(&self) -> Vec<String> {
        vec![
            self.metadata.name.to_string(),
            self.spec.import().count().to_string(),
            self.spec.export().count().to_string(),
            source(&self.metadata.annotations),
        ]
    }
}

impl Rows for CalicoNode {
    const HEADER: &[&str] = &["NAME", "LABELS", "AS", "REFLECTS FOR", "FROM"];
    const PLURAL: &str = "Node objects";
    fn cells(&self) -> Vec<String> {
        vec![
            self.metadata.name.to_string(),
            labels(&self.metadata.labels),
            some(self.spec.bgp.as_number.map(AsNumber::get)),
            some(self.spec.bgp.route_reflector_cluster_id),
            source(&self.metadata.annotations),
        ]
    }
}

impl Rows for IpPool {
    const HEADER: &[&str] = &["NAME", "CIDR", "NODES", "NAMESPACES", "TUNNEL", "NAT", "FROM"];
    const PLURAL: &str = "IPPools";
    fn cells(&self) -> Vec<String> {
        let spec = &self.spec;
        let selected = |selector: &Option<ObjectSelector>| {
            selector.as_ref().map_or_else(|| "all".to_owned(), |selector| selector.as_str().to_owned())
        };
        let nodes = match spec.access(true) {
            PoolAccess::Nobody => "none".into(),
            PoolAccess::Asking => "on request".into(),
            PoolAccess::All | PoolAccess::Selected => selected(&spec.node_selector),
        };
        let tunnel = spec.tunnel_mode().map(|mode| match mode {
            TunnelMode::Never => "never",
            TunnelMode::CrossSubnet => "between subnets",
            TunnelMode::Always => "always",
        });
        vec![
            self.metadata.name.to_string(),
            some(spec.cidr),
            nodes,
            selected(&spec.namespace_selector),
            some(tunnel),
            yes(spec.nat_outgoing),
            source(&self.metadata.annotations),
        ]
    }
}

impl Rows for IpReservation {
    const HEADER: &[&str] = &["NAME", "RESERVED", "FROM"];
    const PLURAL: &str = "IPReservations";
    fn cells(&self) -> Vec<String> {
        let ranges = self.spec.reserved_cidrs.iter().map(|ReservedRange(range)| *range);
        vec![
            self.metadata.name.to_string(),
            list(&ranges.collect::<Vec<Cidr>>()),
            source(&self.metadata.annotations),
        ]
    }
}

impl Rows for IpamConfiguration {
    const HEADER: &[&str] = &["NAME", "NEW BLOCKS", "MAX BLOCKS", "COOLDOWN", "FROM"];
    const PLURAL: &str = "IPAMConfigurations";
    fn cells(&self) -> Vec<String> {
        let spec = &self.spec;
        vec![
            self.metadata.name.to_string(),
            yes(spec.auto_allocate_blocks != Some(false)),
            some(spec.max_blocks_per_host.filter(|most| *most > 0)),
            some(spec.ip_cooldown_seconds.map(|seconds| format!("{seconds} s"))),
            source(&self.metadata.annotations),
        ]
    }
}

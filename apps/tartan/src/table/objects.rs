//! Tables of the objects that people write.

use tartan_objects::core_v1::{Namespace, Pod, ServiceAccount};
use tartan_objects::network::{ClusterNetwork, MtuChoice};
use tartan_objects::object::{Object, ObjectKind};
use tartan_objects::policy::{Direction, NetworkPolicy};

use super::fields::{labels, or_none, rules, selector, source};
use super::{Rows, attachment, list, policies, render, some};

/// The objects of a kind that `get` found.
pub(crate) fn objects(kind: ObjectKind, objects: &[Object]) -> String {
    macro_rules! table {
        ($variant:ident) => {{
            let rows = objects.iter().filter_map(|object| match object {
                Object::$variant(object) => Some(object.clone()),
                _ => None,
            });
            render(&rows.collect::<Vec<_>>())
        }};
    }
    match kind {
        ObjectKind::ClusterNetwork => table!(ClusterNetwork),
        ObjectKind::NetworkPolicy => table!(NetworkPolicy),
        ObjectKind::Namespace => table!(Namespace),
        ObjectKind::Pod => table!(Pod),
        ObjectKind::ServiceAccount => table!(ServiceAccount),
        ObjectKind::BgpConfiguration => table!(BgpConfiguration),
        ObjectKind::BgpPeer => table!(BgpPeer),
        ObjectKind::BgpFilter => table!(BgpFilter),
        ObjectKind::Node => table!(Node),
        ObjectKind::IpPool => table!(IpPool),
        ObjectKind::IpReservation => table!(IpReservation),
        ObjectKind::IpamConfiguration => table!(IpamConfiguration),
        ObjectKind::Policy(kind) => policies::objects(kind, objects),
    }
}

impl Rows for ClusterNetwork {
    const HEADER: &[&str] = &["NAME", "POOLS", "PATHS", "ATTACHMENT", "VNI", "MTU"];
    const PLURAL: &str = "ClusterNetworks";
    fn cells(&self) -> Vec<String> {
        let name = self.metadata.name.to_string();
        match self.resolve() {
            Ok(network) => vec![
                name,
                list(&network.pools),
                list(&network.paths),
                attachment(network.attachment).into(),
                u32::from(network.vxlan.vni).to_string(),
                match network.mtu {
                    MtuChoice::Auto => "auto".into(),
                    MtuChoice::Bytes(mtu) => mtu.to_string(),
                },
            ],
            Err(error) => vec![name, format!("cannot be served: {error}")],
        }
    }
}

impl Rows for NetworkPolicy {
    const HEADER: &[&str] = &["NAMESPACE", "NAME", "PODS", "INGRESS", "EGRESS", "FROM"];
    const PLURAL: &str = "NetworkPolicies";
    fn cells(&self) -> Vec<String> {
        let rules = |direction, count| rules(self.spec.policy_types.contains(&direction), count);
        vec![
            self.metadata.namespace.to_string(),
            self.metadata.name.to_string(),
            selector(&self.spec.pod_selector),
            rules(Direction::Ingress, self.spec.ingress.len()),
            rules(Direction::Egress, self.spec.egress.len()),
            source(&self.metadata.annotations),
        ]
    }
}

impl Rows for Namespace {
    const HEADER: &[&str] = &["NAME", "LABELS", "FROM"];
    const PLURAL: &str = "Namespaces";
    fn cells(&self) -> Vec<String> {
        vec![
            self.metadata.name.to_string(),
            labels(&self.metadata.labels),
            source(&self.metadata.annotations),
        ]
    }
}

impl Rows for Pod {
    const HEADER: &[&str] = &["NAMESPACE", "NAME", "LABELS", "PORTS", "ACCOUNT", "FROM"];
    const PLURAL: &str = "Pods";
    fn cells(&self) -> Vec<String> {
        let ports = self.spec.containers.0.iter().flat_map(|container| &container.ports.0);
        let port = |port: &tartan_objects::core_v1::ContainerPort| {
            let name = port.name.as_ref().map(|name| format!("{name}=")).unwrap_or_default();
            format!("{name}{}/{}", port.container_port, port.protocol)
        };
        vec![
            self.metadata.namespace.to_string(),
            self.metadata.name.to_string(),
            labels(&self.metadata.labels),
            or_none(ports.map(port).collect()),
            some(self.spec.service_account_name.as_ref()),
            source(&self.metadata.annotations),
        ]
    }
}

impl Rows for ServiceAccount {
    const HEADER: &[&str] = &["NAMESPACE", "NAME", "LABELS", "FROM"];
    const PLURAL: &str = "ServiceAccounts";
    fn cells(&self) -> Vec<String> {
        vec![
            self.metadata.namespace.to_string(),
            self.metadata.name.to_string(),
            labels(&self.metadata.labels),
            source(&self.metadata.annotations),
        ]
    }
}

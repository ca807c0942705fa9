//! Tables of configuration objects, for `tartan get`.

use std::collections::BTreeMap;
use tartan_api::verb::{ClusterEndpointRow, NodeRow};
use tartan_objects::calico::CalicoNode;
use tartan_objects::core_v1::{Namespace, Pod, ServiceAccount};
use tartan_objects::network::{ClusterNetwork, MtuChoice};
use tartan_objects::object::{Object, ObjectKind};
use tartan_objects::policy::{Direction, NetworkPolicy};

use super::fields::{labels, or_none, rules, selector, source};
use super::{Layout, Rows, attachment, label_list, list, policies, render, some, yes};

/// Renders the table of `tartan get` for objects of one kind.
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
        ObjectKind::EgressGateway => table!(EgressGateway),
        ObjectKind::Policy(kind) => policies::objects(kind, objects),
    }
}

/// Returns the table of `tartan get pods`: the Pod objects, and the running pods that have no Pod object.
pub(crate) fn pods_with_objects(objects: &[Object], running: &[ClusterEndpointRow]) -> String {
    let mut rows: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for object in objects {
        let Object::Pod(pod) = object else { continue };
        rows.insert(object.name(), [pod.cells(), vec!["-".into(); 2]].concat());
    }
    for ClusterEndpointRow { pod, node, addresses, labels, .. } in running {
        let without_object = || {
            [vec![pod.namespace.to_string(), pod.name.to_string(), label_list(labels)], vec!["-".into(); 5]]
                .concat()
        };
        if let [.., on, at] = rows.entry(pod.to_string()).or_insert_with(without_object).as_mut_slice() {
            (*on, *at) =
                (node.clone(), if at == "-" { list(addresses) } else { format!("{at},{}", list(addresses)) });
        }
    }
    let header = [Pod::HEADER, &["NODE", "ADDRESSES"]].concat();
    let layout =
        Layout { header: &header, brief: &["NAMESPACE", "NAME", "NODE", "ADDRESSES", "LABELS"], notes: &[] };
    if rows.is_empty() { "no Pods\n".into() } else { layout.render(rows.into_values()) }
}

/// Returns the table of `tartan get nodes`: the Node objects, and the cluster's nodes that have no Node object.
pub(crate) fn nodes_with_objects(objects: &[Object], nodes: &[NodeRow]) -> String {
    let mut rows: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for object in objects {
        let Object::Node(node) = object else { continue };
        rows.insert(object.name(), [node.cells(), vec!["-".into(); 2]].concat());
    }
    for NodeRow { name, labels, state, addresses, .. } in nodes {
        let without_object = || [vec![name.to_string(), label_list(labels)], vec!["-".into(); 5]].concat();
        if let [.., health, at] = rows.entry(name.to_string()).or_insert_with(without_object).as_mut_slice() {
            (*health, *at) = (state.to_string(), list(addresses));
        }
    }
    let header = [CalicoNode::HEADER, &["STATE", "ADDRESSES"]].concat();
    let layout =
        Layout { header: &header, brief: &["NAME", "STATE", "ADDRESSES", "AS", "LABELS"], notes: &[] };
    if rows.is_empty() { "no Nodes\n".into() } else { layout.render(rows.into_values()) }
}

impl Rows for ClusterNetwork {
    const HEADER: &[&str] =
        &["NAME", "POOLS", "PATHS", "ATTACHMENT", "VNI", "MTU", "PRESET", "POLICY", "ENCRYPTION"];
    const BRIEF: &[&str] = &["NAME", "PRESET", "POOLS", "PATHS", "POLICY", "ENCRYPTION", "MTU"];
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
                format!("{:?}", network.preset).to_lowercase(),
                yes(network.enforces_policies()),
                format!("{:?}", network.encryption).to_lowercase(),
            ],
            Err(error) => vec![name, format!("unsupported: {error}")],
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

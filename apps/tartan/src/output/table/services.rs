//! Tables about Services.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tartan_api::services::{RemovedRules, ServicePortRow, ServiceRow};

use super::{Rows, list, some};

impl Rows for ServiceRow {
    const HEADER: &[&str] =
        &["NAMESPACE", "NAME", "TYPE", "ADDRESSES", "EXTERNAL", "PORTS", "READY", "ANNOUNCED-BY"];
    const PLURAL: &str = "Services";
    fn cells(&self) -> Vec<String> {
        let port = |ServicePortRow { port, protocol, node_port }: &ServicePortRow| match node_port {
            Some(node_port) => format!("{port}:{node_port}/{protocol}"),
            None => format!("{port}/{protocol}"),
        };
        // Count distinct pods, because a pod has one endpoint for each port and address family.
        let count = |only_ready: bool| {
            let endpoints = self.endpoints.iter().filter(|endpoint| endpoint.ready || !only_ready);
            let pods = endpoints.map(|it| (it.node.as_deref(), it.pod.as_deref().ok_or(it.address)));
            pods.collect::<BTreeSet<(Option<&str>, Result<&str, IpAddr>)>>().len()
        };
        vec![
            self.namespace.clone(),
            self.name.clone(),
            self.kind.clone(),
            list(&self.addresses),
            list(&self.external_addresses),
            list(&self.ports.iter().map(port).collect::<Vec<_>>()),
            format!("{}/{}", count(true), count(false)),
            list(&self.announced_by),
        ]
    }
}

impl Rows for RemovedRules {
    const HEADER: &[&str] = &["REMOVED", "NOTE"];
    const PLURAL: &str = "results";
    fn cells(&self) -> Vec<String> {
        vec![self.removed.to_string(), some(self.note.as_ref())]
    }
}

//! Reference evaluation of DNS names in rules (Calico Enterprise, "DNS policy"; Kubernetes, NPEP-133).

use std::net::IpAddr;

use tartan_model::{DomainPattern, PodName};

use super::{Cluster, Flow};

/// An address that a pod has received for a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lookup {
    pub pod: PodName,
    /// The name in the question, and the targets of its CNAME records.
    pub names: Vec<String>,
    pub address: IpAddr,
}

impl Cluster {
    /// Returns the names by which the flow's client has looked up its server.
    pub fn names_of(&self, flow: &Flow) -> Vec<&str> {
        let is_of_pods =
            self.pod_at(flow.to).is_some() || self.pools.iter().any(|pool| pool.contains(flow.to));
        let client = self.pod_at(flow.from).filter(|_| !is_of_pods).map(|pod| &pod.name);
        let own =
            self.lookups.iter().filter(|lookup| Some(&lookup.pod) == client && lookup.address == flow.to);
        own.flat_map(|lookup| lookup.names.iter().map(String::as_str)).collect()
    }

    pub(super) fn has_looked_up(&self, flow: &Flow, patterns: &[DomainPattern]) -> bool {
        let labels = |text: &str| text.split('.').map(str::to_lowercase).collect::<Vec<_>>();
        let names = self.names_of(flow);
        patterns
            .iter()
            .any(|pattern| names.iter().any(|name| matches(&labels(pattern.as_str()), &labels(name))))
    }
}

fn matches(pattern: &[String], name: &[String]) -> bool {
    match (pattern.split_first(), name.split_first()) {
        (Some((wanted, later)), Some((_, rest))) if wanted == "*" => {
            matches(later, rest) || matches(pattern, rest)
        }
        (Some((wanted, later)), Some((label, rest))) => wanted == label && matches(later, rest),
        (pattern, name) => pattern.is_none() && name.is_none(),
    }
}

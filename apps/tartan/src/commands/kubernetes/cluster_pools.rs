//! Finds the pod CIDRs that a Kubernetes cluster is configured with. They become the pools of a new ClusterNetwork.

use std::net::IpAddr;

use serde_json::Value;
use tartan_model::{Cidr, Family, Pool};

use crate::client::kubectl::{items, text};

const FLAG: &str = "--cluster-cidr=";

/// Returns the ranges in the `--cluster-cidr` flag of the kube-controller-manager pod, if `pods` contains one.
pub(super) fn of_controller_manager(pods: &[Value]) -> Vec<Cidr> {
    let is_it = |pod: &&Value| {
        text(pod, "/metadata/name").is_some_and(|name| name.starts_with("kube-controller-manager"))
    };
    let containers = pods.iter().filter(is_it).flat_map(|pod| items(pod, "/spec/containers"));
    let mut words =
        containers.flat_map(|container| items(container, "/command").chain(items(container, "/args")));
    let ranges = words.find_map(|word| word.as_str()?.strip_prefix(FLAG)).unwrap_or_default();
    ranges.split(',').filter_map(|range| range.trim().parse().ok()).filter(is_pool).collect()
}

/// Estimates the cluster's pod CIDRs from the `podCIDRs` of its Nodes, for clusters where the controller manager does not run
/// as a pod. Each range is widened to hold 256 nodes, like the defaults of most distributions, but not so far that it includes
/// a node's address or the API server's Service address (`api`).
pub(super) fn of_nodes(nodes: &[Value], api: Option<IpAddr>) -> Vec<Cidr> {
    let given = nodes.iter().flat_map(|node| items(node, "/spec/podCIDRs"));
    let given: Vec<Cidr> = given.filter_map(|range| range.as_str()?.parse().ok()).collect();
    let addresses = nodes.iter().flat_map(|node| items(node, "/status/addresses"));
    let taken: Vec<IpAddr> =
        addresses.filter_map(|it| text(it, "/address")?.parse().ok()).chain(api).collect();
    let of_family = |family: Family| {
        let given: Vec<&Cidr> = given.iter().filter(|range| range.family() == family).collect();
        let first = given.first()?;
        let around = (0..=first.length()).rev().filter_map(|length| Cidr::containing(first.first(), length));
        let mut covering = around.filter(|range| given.iter().all(|given| range.covers(given)));
        let smallest = covering.next()?;
        let has_room = |range: &Cidr| {
            range.length() + 8 >= first.length() && !taken.iter().any(|address| range.contains(*address))
        };
        Some(covering.take_while(has_room).last().unwrap_or(smallest))
    };
    Family::ALL.into_iter().filter_map(of_family).filter(is_pool).collect()
}

fn is_pool(range: &Cidr) -> bool {
    Pool::new(*range, None).and_then(Pool::usable).is_ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn texts(ranges: &[Cidr]) -> Vec<String> {
        ranges.iter().map(Cidr::to_string).collect()
    }

    #[test]
    fn cluster_cidr_flag_yields_both_families() {
        let pod = |name: &str, ranges: &str| {
            let container = json!({"command": ["program"], "args": [format!("{FLAG}{ranges}")]});
            json!({"metadata": {"name": name}, "spec": {"containers": [container]}})
        };
        let pods = [
            pod("cloud-manager", "10.1.0.0/16"),
            pod("kube-controller-manager-a", "10.42.0.0/20,fd00:42::/48"),
        ];
        assert_eq!(texts(&of_controller_manager(&pods)), ["10.42.0.0/20", "fd00:42::/48"]);
    }

    #[test]
    fn estimate_covers_all_pod_cidrs_and_excludes_node_addresses() {
        let estimate = |address: &str, ranges: &[&str]| {
            let node = json!({"spec": {"podCIDRs": ranges}, "status": {"addresses": [{"address": address}]}});
            texts(&of_nodes(&[node], "10.43.0.1".parse().ok()))
        };
        assert_eq!(
            estimate("192.0.2.1", &["10.42.1.0/24", "fd00:42::/64"]),
            ["10.42.0.0/16", "fd00:42::/56"]
        );
        assert_eq!(estimate("10.0.16.5", &["10.0.1.0/24"]), ["10.0.0.0/20"]);
        assert_eq!(estimate("192.0.2.1", &["10.43.128.0/24"]), ["10.43.128.0/17"]);
        assert_eq!(estimate("192.0.2.1", &["10.8.0.0/24", "10.9.7.0/24"]), ["10.8.0.0/15"]);
        assert!(estimate("192.0.2.1", &[]).is_empty());
    }
}

//! Runs typical application workloads on the shared cluster.

use serde_json::json;
use tartan_kubernetes::PODS;

use crate::common::Shared;
use crate::common::apps::run_applications;

/// The environment variable that sets the Deployment's number of replicas (default 6). `cargo xtask soak` sets a higher number.
const REPLICAS: &str = "TARTAN_REPLICAS";

#[test]
fn pods_are_reachable_directly_and_through_services() {
    let Some(cluster) = Shared::find() else { return };
    let pools = json!([{"cidr": PODS[0], "blockSize": 24}, {"cidr": PODS[1], "blockSize": 64}]);
    assert_eq!(cluster.network()["pools"], pools, "the pools are the cluster's ranges");
    run_applications(&cluster, std::env::var(REPLICAS).map_or(6, |pods| pods.parse().unwrap()));
    let status = cluster.json(&["tartan", "status"]);
    for node in ["n1", "n2"] {
        let fast_path = &status[node]["fast_path"];
        assert!(fast_path["active"] == true && fast_path["hits"].as_u64() > Some(0), "{node}: {fast_path}");
    }
}

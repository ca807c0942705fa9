//! Runs typical application workloads on the shared cluster.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

use serde_json::json;
use tartan_kubernetes::{PODS, RunningPod};
use tartan_scenarios::{inside, wait_until};

use crate::common::apps::run_applications;
use crate::common::{Shared, WAIT_TIMEOUT};

/// The environment variable that sets the Deployment's number of replicas (default 6). `cargo xtask soak` sets a higher number.
const REPLICAS: &str = "TARTAN_REPLICAS";
const WORKERS: [&str; 2] = ["n1", "n2"];

#[test]
fn pods_are_reachable_directly_and_through_services() {
    let Some(cluster) = Shared::find() else { return };
    let pools = json!([{"cidr": PODS[0], "blockSize": 24}, {"cidr": PODS[1], "blockSize": 64}]);
    assert_eq!(cluster.network()["pools"], pools, "the pools are the cluster's ranges");
    let apps = run_applications(&cluster, std::env::var(REPLICAS).map_or(6, |pods| pods.parse().unwrap()));
    assert_a_long_connection_is_cached(&cluster, &apps.all());
}

/// Asserts that both workers cache a connection between their pods. The applications' own connections are too short for the cache.
fn assert_a_long_connection_is_cached(cluster: &Shared, pods: &[RunningPod]) {
    let [client, server] = WORKERS.map(|node| pods.iter().find(|pod| pod.node == node).unwrap());
    let listener = inside(&server.netns, || TcpListener::bind((server.addresses[0], 0)).unwrap());
    let address = listener.local_addr().unwrap();
    let mut sender = inside(&client.netns, || TcpStream::connect_timeout(&address, WAIT_TIMEOUT).unwrap());
    sender.set_nodelay(true).unwrap();
    let (mut receiver, _) = listener.accept().unwrap();
    receiver.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let hits = || {
        let status = cluster.json(&["tartan", "status"]);
        WORKERS.map(|node| status[node]["fast_path"]["hits"].as_u64().unwrap())
    };
    let before = hits();
    wait_until("both workers cache the connection", WAIT_TIMEOUT, || {
        for _ in 0..100 {
            sender.write_all(&[0]).unwrap();
            receiver.read_exact(&mut [0]).unwrap();
        }
        hits().iter().zip(&before).all(|(now, before)| now > before)
    });
}

//! Tests of pods that borrow addresses from other nodes' blocks, and of very small blocks.

use tartan_scenarios::fill::{Fill, ONE_BLOCK};
use tartan_scenarios::{Lab, policies, programs, wait_until};

use crate::{WAIT_TIMEOUT, caller, put, up};

fn one_block(nodes: &str) -> Lab {
    Lab::up(
        "t-fill",
        &["--preset", "calico", "--store", "etcd", "--nodes", nodes, "--pods", "0", "--set", ONE_BLOCK],
    )
}

fn add_pod(lab: &Lab, node: &str, pod: &str) -> bool {
    lab.lab(&["pod", "add", pod, "--node", node]).code == 0
}

/// Waits until `n1` knows at least this many blocks.
#[track_caller]
fn wait_for_blocks(lab: &Lab, count: usize) {
    wait_until(&format!("n1 knows {count} blocks"), WAIT_TIMEOUT, || {
        let blocks = ["n1", "n2", "n3"].into_iter().flat_map(|node| lab.blocks("n1", node));
        // A borrowed address is listed as a block, too.
        blocks.filter(|block| !block.ends_with("/32")).count() >= count
    });
}

fn fill_on_etcd(seed: u64) {
    let (lab, programs) = (one_block("3"), programs());
    let nodes = ["n1", "n2", "n3"].map(|node| (node, programs.as_path()));
    let kills = Fill { lab: &lab, nodes: &nodes, add: &|node, pod| add_pod(&lab, node, pod) }.check(seed);
    println!("seed {seed}: {kills} agents were killed");
}

#[test]
fn three_nodes_fill_one_block() {
    fill_on_etcd(0);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn three_nodes_fill_one_block_with_many_seeds() {
    (1..=10).for_each(fill_on_etcd);
}

#[test]
fn a_full_pool_does_not_keep_a_policy_from_being_confirmed() {
    let lab = up("--nodes 1 --pods 0 --set pools=[{\"cidr\":\"10.9.0.0/28\",\"blockSize\":28}]");
    assert!(('a'..='m').all(|pod| add_pod(&lab, "n1", &pod.to_string())));
    wait_until("the pool is full", WAIT_TIMEOUT, || {
        lab.status("n1")["conditions"].to_string().contains("PoolExhausted")
    });
    let passes = || caller(&lab, "default_b", lab.addresses("default/a")[0]).is_some();
    assert!(passes());
    put(&lab, "GlobalNetworkPolicy", "closed", "{namespaceSelector: all(), ingress: [{action: Deny}]}");
    assert!(!passes());
}

fn fix_address(lab: &Lab, pod: &str, addresses: &str) {
    let list: Vec<&str> = addresses.split(' ').collect();
    let annotations = format!("{{cni.projectcalico.org/ipAddrs: '{list:?}'}}");
    policies::apply(
        lab,
        &format!("{{apiVersion: v1, kind: Pod, metadata: {{name: {pod}, annotations: {annotations}}}}}"),
    );
}

#[test]
fn fixed_addresses_work_on_any_node() {
    let lab = up("--nodes 2 --pods 1 --family dual");
    for (pod, node, addresses) in
        [("db1", "n1", "10.244.8.11 fd00:10:244:8::11"), ("db2", "n2", "10.244.8.12 fd00:10:244:8::12")]
    {
        fix_address(&lab, pod, addresses);
        lab.lab(&["pod", "add", pod, "--node", node]).ok();
        let assigned: Vec<String> =
            lab.addresses(&format!("default/{pod}")).iter().map(ToString::to_string).collect();
        assert_eq!(assigned.join(" "), addresses);
    }
    wait_until("n2 announces host routes", WAIT_TIMEOUT, || {
        let routes = lab.verb("n1", &["bgp", "routes"]).stdout;
        routes.contains("10.244.8.12/32") && routes.contains("fd00:10:244:8::12/128")
    });
    lab.assert_full(4, &[]);
    // The owner of the block does not assign a borrowed address.
    fix_address(&lab, "twin", "10.244.8.12");
    assert_ne!(lab.lab(&["pod", "add", "twin", "--node", "n1"]).code, 0);
    // The address moves with its pod.
    lab.lab(&["pod", "rm", "db2"]).ok();
    wait_until("the address is free again", WAIT_TIMEOUT, || {
        lab.lab(&["pod", "add", "db2", "--node", "n1"]).code == 0
    });
    lab.full_within(WAIT_TIMEOUT);
    lab.assert_full(4, &[]);
}

/// A node requests its borrowed addresses again if their store entries were lost. Meanwhile, the lender may have assigned one
/// of them to another pod.
#[test]
fn a_lost_loan_is_requested_again() {
    let lab = up("--store etcd --nodes 2 --pods 0");
    for (pod, node, address) in
        [("db1", "n1", "10.244.8.11"), ("db2", "n2", "10.244.8.12"), ("db3", "n2", "10.244.8.13")]
    {
        fix_address(&lab, pod, address);
        lab.lab(&["pod", "add", pod, "--node", node]).ok();
    }
    lab.end_agent("n2", nix::sys::signal::Signal::SIGKILL);
    let borrowed = lab.etcd_keys("block/").into_iter().filter(|key| key.contains("10.244.8.1"));
    let record = lab.etcd_keys("node/").into_iter().filter(|key| key.contains(node_id(&lab, "n2").as_str()));
    borrowed.chain(record).collect::<Vec<_>>().iter().for_each(|key| lab.etcd_delete(key));
    fix_address(&lab, "heir", "10.244.8.12");
    wait_until("n1 assigns the address", WAIT_TIMEOUT, || {
        lab.lab(&["pod", "add", "heir", "--node", "n1"]).code == 0
    });
    lab.start_agent("n2");
    let has_block = |block: &str| lab.blocks("n1", "n2").iter().any(|it| it == block);
    wait_until("the free address is borrowed again", WAIT_TIMEOUT, || has_block("10.244.8.13/32"));
    wait_until("n2 reports the other pod", WAIT_TIMEOUT, || {
        lab.status("n2")["conditions"].to_string().contains("BlockTakenOver")
    });
    assert!(!has_block("10.244.8.12/32"));
}

fn node_id(lab: &Lab, node: &str) -> String {
    let nodes = lab.ask("n1", &["nodes"]);
    nodes.as_array().unwrap().iter().find(|row| row["name"] == node).unwrap()["id"].as_str().unwrap().into()
}

#[test]
fn borrower_skips_a_lender_that_is_down() {
    let lab = Lab::up(
        "t-lender",
        &[
            "--preset",
            "calico",
            "--nodes",
            "3",
            "--pods",
            "0",
            "--set",
            "pools=[{cidr: 10.9.0.0/27, blockSize: 28}]",
        ],
    );
    wait_for_blocks(&lab, 2);
    let owner = |block: &str| {
        ["n1", "n2", "n3"]
            .into_iter()
            .find(|node| lab.blocks("n1", node).iter().any(|it| it == block))
            .unwrap()
    };
    let (dead, alive) = (owner("10.9.0.0/28"), owner("10.9.0.16/28"));
    let borrower = ["n1", "n2", "n3"].into_iter().find(|node| ![dead, alive].contains(node)).unwrap();
    lab.end_agent(dead, nix::sys::signal::Signal::SIGKILL);
    let add = || lab.lab(&["pod", "add", "a", "--node", borrower]).code == 0;
    assert!(add() || add());
}

#[test]
fn blocks_can_be_single_addresses() {
    check_small_blocks(32, 128);
}

#[test]
fn blocks_can_have_two_addresses() {
    check_small_blocks(31, 127);
}

fn check_small_blocks(ipv4_size: u8, ipv6_size: u8) {
    let lab = up("--nodes 2 --pods 0 --family dual");
    put(&lab, "IPPool", "ipv4", &format!("{{cidr: 10.9.0.0/24, blockSize: {ipv4_size}}}"));
    put(&lab, "IPPool", "ipv6", &format!("{{cidr: 'fd00:9::/120', blockSize: {ipv6_size}}}"));
    policies::add_pods(&lab, &["a@n1", "b@n2", "c@n2"]);
    lab.full_within(WAIT_TIMEOUT);
    lab.assert_full(3, &[]);
    for address in lab.addresses("default/b") {
        assert!(
            ["10.9.0.", "fd00:9::"].iter().any(|pool| address.to_string().starts_with(pool)),
            "{address}"
        );
        assert!(caller(&lab, "n1", address).is_some());
    }
    lab.wait_until_healthy(&["n1", "n2"]);
}

//! Tests of store outages, data loss in the store, the loss of the node's name, `apply --wait` and deleted networks.

use tartan_model::Cidr;
use tartan_sim::{MemoryCluster, TestAgent};
use tartan_store::EntryKey;
use tartand::cluster::Exit;

use super::{NETWORK, agent_in_cluster, assert_connected, cluster, ready, route, rows};

/// Returns a cluster and two agents that have discovered each other.
fn pair() -> (MemoryCluster, TestAgent, TestAgent) {
    let cluster = cluster();
    let (mut one, mut other) = (ready(&cluster, 1), ready(&cluster, 2));
    one.settle();
    other.settle();
    (cluster, one, other)
}

fn has_route(agent: &TestAgent, block: Cidr) -> bool {
    route(&agent.kernel.rows(), block).is_some()
}

#[test]
fn pods_added_during_an_outage_are_published_afterwards() {
    let (cluster, mut agent, other) = pair();
    let before = rows(&agent);
    cluster.fail("the disk is full");
    agent.settle();
    assert_eq!(rows(&agent), before, "nothing is removed");
    assert_eq!(agent.reasons(), ["StoreUnavailable"]);
    let web = agent.add("web");
    agent.settle();
    assert_connected(&agent, "web", web.ok().ips[0].address);
    assert!(cluster.endpoints_of(&agent.id()).is_empty());
    cluster.recover();
    agent.settle();
    assert_eq!(cluster.endpoints_of(&agent.id()).len(), 1);
    assert_eq!(agent.reasons(), Vec::<String>::new());
    assert!(has_route(&agent, cluster.blocks_of(&other.id())[0]));
}

#[test]
fn a_wiped_cluster_gets_its_entries_again_and_kernels_stay_as_they_are() {
    let (cluster, mut agent, mut other) = pair();
    let (web, _db) = (agent.add("web"), other.add("db"));
    agent.settle();
    other.settle();
    agent.settle();
    let (before, blocks) = (rows(&agent), cluster.blocks_of(&agent.id()));
    other.kill();
    cluster.wipe();
    assert!(!cluster.has(&EntryKey::Node(agent.id())));
    agent.settle();
    assert_eq!(rows(&agent), before, "the other node's block and pods are still known");
    assert_connected(&agent, "web", web.ok().ips[0].address);
    assert!(cluster.has(&EntryKey::Node(agent.id())));
    assert!(cluster.has(&EntryKey::network(&"default".parse().unwrap())));
    assert_eq!(cluster.blocks_of(&agent.id()), blocks);
    assert_eq!(cluster.endpoints_of(&agent.id()).len(), 1);
    assert_eq!(agent.reasons(), ["StoreLostEntries"], "the other node has written nothing yet");
    other.restart();
    other.settle();
    agent.settle();
    assert_eq!(agent.reasons(), Vec::<String>::new());
    assert_eq!(cluster.endpoints_of(&other.id()).len(), 1);
    assert_eq!(rows(&agent), before);
}

#[test]
fn pods_of_a_dead_node_stay_reachable() {
    let (cluster, mut agent, mut other) = pair();
    other.add("db");
    other.settle();
    agent.settle();
    let before = rows(&agent);
    other.kill();
    agent.wait(60);
    assert_eq!(rows(&agent), before);
    assert_eq!(cluster.endpoints_of(&other.id()).len(), 1);
}

#[test]
fn an_agent_exits_if_another_node_takes_its_name() {
    let (cluster, mut agent) = agent_in_cluster();
    let web = agent.add("web");
    agent.settle();
    let mut other = TestAgent::start_as(&cluster, 2, "n1", true);
    other.settle();
    assert!(matches!(agent.settle(), Some(Exit::NameLost(_))));
    assert!(!agent.is_running());
    assert_connected(&agent, "web", web.ok().ips[0].address);
    assert_eq!(cluster.endpoints_of(&agent.id()).len(), 1);
}

#[test]
fn a_barrier_is_answered_when_the_kernel_is_up_to_date() {
    let (cluster, mut agent) = agent_in_cluster();
    let mut other = ready(&cluster, 2);
    let barrier = cluster.begin_barrier();
    agent.settle();
    other.settle();
    let answers = cluster.answers(&barrier);
    assert_eq!(answers.len(), 2);
    assert!(answers.values().all(|ack| ack.reasons.is_empty()));
    assert!(has_route(&agent, cluster.blocks_of(&other.id())[0]));
}

#[test]
fn a_barrier_is_answered_with_reasons_when_the_kernel_refuses() {
    let (cluster, mut agent) = agent_in_cluster();
    agent.kernel.refuse("route");
    let other = ready(&cluster, 2);
    let barrier = cluster.begin_barrier();
    agent.settle();
    agent.wait(9);
    assert!(!cluster.answers(&barrier).contains_key(&agent.id()), "it tries for ten seconds");
    agent.wait(1);
    let reasons = cluster.answers(&barrier)[&agent.id()].reasons.clone();
    assert_eq!(reasons.len(), 1, "{reasons:?}");
    assert!(!has_route(&agent, cluster.blocks_of(&other.id())[0]));
    agent.kernel.accept();
    agent.wait(1);
    assert!(has_route(&agent, cluster.blocks_of(&other.id())[0]));
}

#[test]
fn pods_of_a_deleted_network_are_down_until_it_is_recreated() {
    let (cluster, mut agent) = agent_in_cluster();
    let web = agent.add("web");
    agent.settle();
    let address = web.ok().ips[0].address;
    cluster.delete(&EntryKey::network(&"default".parse().unwrap()));
    agent.settle();
    assert!(agent.host_link("web").is_some_and(|link| !link.up));
    assert!(!has_route(&agent, Cidr::host(address.address())));
    assert!(cluster.endpoints_of(&agent.id()).is_empty());
    assert!(agent.reasons().contains(&"NetworkGone".into()));
    cluster.apply(NETWORK);
    agent.settle();
    assert_connected(&agent, "web", address);
    assert_eq!(cluster.endpoints_of(&agent.id()).len(), 1);
}

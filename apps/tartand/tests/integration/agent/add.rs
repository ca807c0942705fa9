//! Tests of CNI ADD: what it creates, when it is refused, what it waits for, and that a failed ADD is rolled back.

use tartan_api::rpc::FailureCode;
use tartan_sim::TestAgent;

use super::{NETWORK, agent, agent_in_cluster, assert_connected, assert_gone, cluster, ready, rows};

#[test]
fn an_add_connects_the_pod_and_publishes_its_interface() {
    let (cluster, mut agent) = agent_in_cluster();
    let web = agent.add("web");
    agent.tick();
    let web = web.ok();
    assert_connected(&agent, "web", web.ips[0].address);
    assert!(cluster.blocks_of(&agent.id())[0].contains(web.ips[0].address.address()));
    assert_eq!(agent.host_link("web").unwrap().name, web.host.name);
    agent.settle();
    assert_eq!(cluster.endpoints_of(&agent.id()).len(), 1);
    assert_eq!(agent.reasons(), Vec::<String>::new());
}

#[test]
fn two_adds_in_one_tick_get_two_addresses() {
    let mut agent = agent();
    let (web, db) = (agent.add("web"), agent.add("db"));
    agent.tick();
    let (web, db) = (web.ok().ips[0].address, db.ok().ips[0].address);
    assert_ne!(web, db);
    assert_connected(&agent, "web", web);
    assert_connected(&agent, "db", db);
}

#[test]
fn an_add_to_an_unknown_network_is_refused() {
    let mut agent = agent();
    let before = rows(&agent);
    let web = agent.add_with("web", |add| add.network = "blue".parse().unwrap());
    agent.tick();
    assert_eq!(web.code(), FailureCode::TryAgain);
    assert_eq!(rows(&agent), before);
}

#[test]
fn an_add_with_an_address_of_another_range_is_refused() {
    let mut agent = agent();
    let before = rows(&agent);
    let web = agent.add_with("web", |add| add.ips = vec!["10.99.0.7".parse().unwrap()]);
    agent.tick();
    assert_eq!(web.code(), FailureCode::Invalid);
    assert_eq!(rows(&agent), before);
}

#[test]
fn an_existing_container_is_not_added_twice() {
    let mut agent = agent();
    let web = agent.add("web");
    agent.tick();
    let address = web.ok().ips[0].address;
    let again = agent.add("web");
    agent.tick();
    assert_eq!(again.code(), FailureCode::Invalid);
    assert_connected(&agent, "web", address);
}

#[test]
fn an_add_waits_for_the_initial_sync_but_not_forever() {
    let cluster = cluster();
    cluster.hang();
    let mut agent = TestAgent::start(&cluster, 1);
    let late = agent.add("late");
    agent.settle();
    assert!(late.get().is_none());
    agent.wait(5);
    assert_eq!(late.code(), FailureCode::TryAgain);
    let web = agent.add("web");
    agent.settle();
    assert!(web.get().is_none());
    cluster.recover();
    agent.settle();
    assert_connected(&agent, "web", web.ok().ips[0].address);
    assert_gone(&agent, "late");
}

#[test]
fn an_add_waits_for_a_block() {
    let (cluster, mut agent) = agent_in_cluster();
    let blue = NETWORK
        .replace("default", "blue")
        .replace("canal", "canal, vxlan: {vni: 2}, pools: [{cidr: 10.1.0.0/16}]");
    cluster.apply(&blue);
    let web = agent.add_with("web", |add| add.network = "blue".parse().unwrap());
    agent.tick();
    assert!(web.get().is_none(), "the claim was only sent");
    agent.settle();
    let address = web.ok().ips[0].address;
    assert!(address.to_string().starts_with("10.1."));
    assert_connected(&agent, "web", address);
}

/// Policies select a pod by the labels of its Pod object, which may reach the agent later than the ADD.
#[test]
fn an_add_waits_for_its_pod_where_the_cluster_reports_pods() {
    let cluster = cluster();
    cluster.report_own_pods();
    let mut agent = ready(&cluster, 1);
    let (web, db) = (agent.add("web"), agent.add("db"));
    agent.settle();
    assert!(web.get().is_none() && db.get().is_none());
    cluster.apply("{apiVersion: v1, kind: Pod, metadata: {name: web}}");
    agent.settle();
    assert_connected(&agent, "web", web.ok().ips[0].address);
    agent.wait(5);
    assert_eq!(db.code(), FailureCode::TryAgain);
    assert_gone(&agent, "db");
}

#[test]
fn an_add_waits_for_the_block_of_the_address_that_it_asks_for() {
    let (cluster, mut agent) = agent_in_cluster();
    let web = agent.add_with("web", |add| add.ips = vec!["10.244.9.9".parse().unwrap()]);
    agent.tick();
    assert!(web.get().is_none(), "the claim was only sent");
    agent.settle();
    let address = web.ok().ips[0].address;
    assert_eq!(address.address().to_string(), "10.244.9.9");
    assert_connected(&agent, "web", address);
    assert!(cluster.blocks_of(&agent.id()).iter().any(|block| block.contains(address.address())));
}

#[test]
fn an_add_whose_client_is_gone_does_not_begin() {
    let (cluster, mut agent) = agent_in_cluster();
    let before = rows(&agent);
    // The runtime has killed the plugin, and its DEL reached the agent before the ADD.
    agent.del("web");
    let web = agent.add_abandoned("web");
    agent.settle();
    assert!(web.get().is_none());
    assert_eq!(rows(&agent), before);
    assert!(cluster.endpoints_of(&agent.id()).is_empty());
}

#[test]
fn an_add_is_rolled_back_if_its_client_disconnects() {
    let (cluster, mut agent) = agent_in_cluster();
    let before = rows(&agent);
    let web = agent.add_abandoned_halfway("web");
    agent.settle();
    agent.wait(1);
    assert!(web.get().is_none());
    assert_gone(&agent, "web");
    assert_eq!(rows(&agent), before);
    assert!(cluster.endpoints_of(&agent.id()).is_empty());
}

#[test]
fn an_add_is_rolled_back_if_its_host_end_fails() {
    let (cluster, mut agent) = agent_in_cluster();
    let before = rows(&agent);
    for table in ["link", "neighbor", "route"] {
        agent.kernel.refuse(table);
        let web = agent.add("web");
        agent.tick();
        assert_eq!(web.code(), FailureCode::Kernel, "{table}");
        agent.kernel.accept();
        agent.wait(2);
        assert_gone(&agent, "web");
        assert!(cluster.endpoints_of(&agent.id()).is_empty());
    }
    assert_eq!(rows(&agent), before);
    let web = agent.add("web");
    agent.tick();
    assert_connected(&agent, "web", web.ok().ips[0].address);
}

#[test]
fn an_add_is_rolled_back_if_its_pod_end_fails() {
    let (cluster, mut agent) = agent_in_cluster();
    let before = rows(&agent);
    for table in ["link", "address", "route"] {
        agent.kernel.refuse_in_pods(table);
        let web = agent.add("web");
        agent.tick();
        assert_eq!(web.code(), FailureCode::Kernel, "{table}");
        agent.kernel.accept();
        agent.wait(2);
        assert_gone(&agent, "web");
        assert!(cluster.endpoints_of(&agent.id()).is_empty());
    }
    assert_eq!(rows(&agent), before);
}

#[test]
fn a_container_added_again_in_another_namespace_replaces_its_interface() {
    let (cluster, mut agent) = agent_in_cluster();
    agent.add("web");
    agent.tick();
    let first = agent.host_link("web").unwrap();
    let again = agent.add_in("web-again", "web");
    agent.settle();
    let again = again.ok();
    agent.wait(1);
    assert_eq!(agent.host_link("web").unwrap().name, again.host.name);
    assert_ne!(first.name, again.host.name);
    assert_eq!(agent.kernel.pod_rows("web").len(), 0);
    assert!(agent.kernel.pod_rows("web-again").link(&again.container.name).is_some_and(|link| link.up));
    assert_eq!(cluster.endpoints_of(&agent.id()).len(), 1);
}

#[test]
fn without_its_journal_the_agent_adds_nothing() {
    let (cluster, mut agent) = agent_in_cluster();
    agent.hide_journal();
    let before = rows(&agent);
    let web = agent.add("web");
    agent.tick();
    assert_eq!(web.code(), FailureCode::TryAgain);
    assert_eq!(rows(&agent), before);
    assert_eq!(agent.reasons(), ["JournalNotWritable"]);
    assert!(cluster.endpoints_of(&agent.id()).is_empty());
    agent.unhide_journal();
    agent.wait(1);
    assert_eq!(agent.reasons(), Vec::<String>::new());
    let web = agent.add("web");
    agent.tick();
    assert_connected(&agent, "web", web.ok().ips[0].address);
}

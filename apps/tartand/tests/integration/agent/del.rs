//! Tests of the CNI commands DEL, GC and CHECK.

use tartan_api::rpc::FailureCode;
use tartan_dataplane::Row;
use tartan_model::Cidr;
use tartan_sim::TestAgent;

use super::{agent, agent_in_cluster, assert_connected, assert_gone, cluster, route, rows};

#[test]
fn a_del_shuts_the_interface_and_withdraws_it() {
    let (cluster, mut agent) = agent_in_cluster();
    let before = rows(&agent);
    let web = agent.add("web");
    agent.settle();
    let address = web.ok().ips[0].address;
    let del = agent.del("web");
    agent.tick();
    del.ok();
    assert!(agent.host_link("web").is_none_or(|link| !link.up));
    assert_eq!(route(&agent.kernel.rows(), Cidr::host(address.address())), None);
    agent.wait(1);
    assert_gone(&agent, "web");
    assert_eq!(rows(&agent), before);
    assert!(cluster.endpoints_of(&agent.id()).is_empty());
}

#[test]
fn a_del_of_an_unknown_container_succeeds() {
    let mut agent = agent();
    let before = rows(&agent);
    let del = agent.del("web");
    agent.tick();
    del.ok();
    assert_eq!(rows(&agent), before);
}

/// Kubernetes sends up to five DELs for a pod. By the last one, another pod may have the same name and address.
#[test]
fn repeated_dels_leave_the_next_pod_of_that_name_and_address_alone() {
    let (cluster, mut agent) = agent_in_cluster();
    let pod = || "default/web-0".parse().unwrap();
    let first = agent.add_with("first", |add| add.pod = pod());
    agent.settle();
    let address = first.ok().ips[0].address.address();
    let dels = [agent.del("first"), agent.del("first")];
    agent.tick();
    dels.into_iter().for_each(|del| del.ok());
    let next = agent.add_with("next", |add| (add.pod, add.ips) = (pod(), vec![address]));
    let late = agent.del("first");
    agent.settle();
    late.ok();
    let late = agent.del("first");
    agent.wait(1);
    late.ok();
    assert_eq!(next.ok().ips[0].address.address(), address);
    assert!(agent.host_link("web-0").is_some_and(|link| link.up));
    assert!(route(&agent.kernel.rows(), Cidr::host(address)).is_some());
    assert_eq!(cluster.endpoints_of(&agent.id()).len(), 1);
}

#[test]
fn a_del_ends_an_add_that_waits() {
    let cluster = cluster();
    cluster.hang();
    let mut agent = TestAgent::start(&cluster, 1);
    let web = agent.add("web");
    agent.tick();
    let del = agent.del("web");
    agent.tick();
    assert_eq!(web.code(), FailureCode::TryAgain);
    del.ok();
    cluster.recover();
    agent.settle();
    assert_gone(&agent, "web");
    assert!(cluster.endpoints_of(&agent.id()).is_empty());
}

#[test]
fn a_del_that_the_kernel_refuses_keeps_the_address() {
    let (cluster, mut agent) = agent_in_cluster();
    let web = agent.add("web");
    agent.tick();
    let address = web.ok().ips[0].address;
    agent.kernel.refuse("link");
    let del = agent.del("web");
    agent.tick();
    assert_eq!(del.code(), FailureCode::Kernel);
    let taken = agent.add_with("db", |add| add.ips = vec![address.address()]);
    agent.tick();
    assert_eq!(taken.code(), FailureCode::Invalid);
    agent.kernel.accept();
    let del = agent.del("web");
    agent.tick();
    del.ok();
    agent.wait(1);
    assert_gone(&agent, "web");
    assert!(cluster.endpoints_of(&agent.id()).is_empty());
}

#[test]
fn a_del_fails_without_the_journal_and_completes_when_it_is_back() {
    let (cluster, mut agent) = agent_in_cluster();
    agent.add("web");
    agent.settle();
    agent.hide_journal();
    let del = agent.del("web");
    agent.tick();
    assert_eq!(del.code(), FailureCode::TryAgain);
    assert!(agent.host_link("web").is_some_and(|link| !link.up), "it is shut all the same");
    agent.unhide_journal();
    agent.wait(2);
    assert_gone(&agent, "web");
    assert!(cluster.endpoints_of(&agent.id()).is_empty());
    agent.restart();
    agent.settle();
    assert_eq!(agent.status().endpoints, 0);
}

/// While the agent is down, the plugin reports success and queues the DEL for the next agent. The DEL must run only
/// once, because the runtime may reuse the container's ID.
#[test]
fn a_pod_that_was_deleted_while_no_agent_ran_is_removed_by_the_next_start_only() {
    let (cluster, mut agent) = agent_in_cluster();
    let (web, db) = (agent.add("web"), agent.add("db"));
    agent.settle();
    let (web, db) = (web.ok().ips[0].address, db.ok().ips[0].address);
    agent.kill();
    agent.del_while_away("web");
    agent.del_while_away("unknown");
    agent.restart();
    agent.settle();
    agent.wait(1);
    assert_gone(&agent, "web");
    assert_connected(&agent, "db", db);
    assert_eq!(cluster.endpoints_of(&agent.id()).len(), 1);
    let again = agent.add_with("web", |add| add.ips = vec![web.address()]);
    agent.settle();
    assert_eq!(again.ok().ips[0].address, web);
    agent.restart();
    agent.settle();
    assert_connected(&agent, "web", web);
}

#[test]
fn a_gc_removes_only_unlisted_interfaces_whose_pods_have_ended() {
    let (cluster, mut agent) = agent_in_cluster();
    let (web, db, _job) = (agent.add("web"), agent.add("db"), agent.add("job"));
    agent.settle();
    agent.kernel.delete_netns("job");
    agent.settle();
    let gc = agent.gc(&["web"]);
    agent.settle();
    gc.ok();
    agent.wait(1);
    assert_connected(&agent, "web", web.ok().ips[0].address);
    assert_connected(&agent, "db", db.ok().ips[0].address);
    assert_eq!(cluster.endpoints_of(&agent.id()).len(), 2);
}

#[test]
fn a_check_finds_what_differs_and_changes_nothing() {
    let mut agent = agent();
    let web = agent.add("web");
    agent.tick();
    let web = web.ok();
    let check = agent.check("web", &web);
    agent.tick();
    check.ok();
    let inside = agent.kernel.pod_rows("web");
    let address = inside.iter().find(|row| matches!(row, Row::Address(_))).unwrap();
    agent.kernel.delete_in_pod("web", address);
    let before = (agent.kernel.rows(), agent.kernel.pod_rows("web"));
    let check = agent.check("web", &web);
    agent.tick();
    assert_eq!(check.code(), FailureCode::Differs);
    assert_eq!((agent.kernel.rows(), agent.kernel.pod_rows("web")), before);
    let check = agent.check("db", &web);
    agent.tick();
    assert_eq!(check.code(), FailureCode::NotFound);
}

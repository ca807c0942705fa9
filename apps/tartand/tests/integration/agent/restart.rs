//! Tests of how the agent recovers after it was killed in the middle of an operation.

use tartan_api::rpc::FailureCode;

use super::{agent, agent_in_cluster, assert_connected, assert_gone, rows};

#[test]
fn a_restart_changes_nothing() {
    let (cluster, mut agent) = agent_in_cluster();
    let web = agent.add("web");
    agent.settle();
    let before = rows(&agent);
    agent.restart();
    agent.settle();
    agent.wait(1);
    assert_eq!(rows(&agent), before);
    assert_eq!(cluster.endpoints_of(&agent.id()).len(), 1);
    let check = agent.check("web", &web.ok());
    agent.tick();
    check.ok();
}

#[test]
fn an_add_that_the_last_agent_did_not_finish_is_undone() {
    let (cluster, mut agent) = agent_in_cluster();
    let before = rows(&agent);
    for table in ["link", "neighbor", "route"] {
        agent.kernel.kill_agent_at(table);
        let web = agent.add("web");
        agent.tick();
        assert!(!agent.is_running() && web.get().is_none(), "{table}");
        agent.restart();
        agent.settle();
        agent.wait(2);
        assert_gone(&agent, "web");
        assert_eq!(rows(&agent), before, "{table}");
        assert!(cluster.endpoints_of(&agent.id()).is_empty());
    }
    let web = agent.add("web");
    agent.tick();
    assert_connected(&agent, "web", web.ok().ips[0].address);
}

/// The runtime got no reply, so it sends the DEL again. Until then the pod keeps working.
#[test]
fn an_interrupted_del_must_be_repeated_by_the_runtime() {
    let mut agent = agent();
    let web = agent.add("web");
    agent.tick();
    let web = web.ok();
    agent.kernel.kill_agent_at("link");
    let del = agent.del("web");
    agent.tick();
    assert!(!agent.is_running() && del.get().is_none());
    agent.restart();
    agent.settle();
    assert_connected(&agent, "web", web.ips[0].address);
    let del = agent.del("web");
    agent.tick();
    del.ok();
    agent.wait(1);
    assert_gone(&agent, "web");
    let check = agent.check("web", &web);
    agent.tick();
    assert_eq!(check.code(), FailureCode::NotFound);
}

/// Only the agent's database records which container has which interface, so the user must recreate the pods.
#[test]
fn pods_whose_records_are_lost_are_reported() {
    let mut agent = agent();
    agent.add("web");
    agent.settle();
    agent.lose_state();
    agent.settle();
    let error = agent.status().last_error.expect("the pod is named");
    assert!(error.ends_with("recreate these pods: default/web"), "{error}");
    agent.wait(1);
    assert_gone(&agent, "web");
    let web = agent.add("web");
    agent.settle();
    assert_connected(&agent, "web", web.ok().ips[0].address);
}

#[test]
fn after_a_reboot_the_addresses_of_its_pods_are_free() {
    let (cluster, mut agent) = agent_in_cluster();
    agent.add("web");
    agent.settle();
    agent.reboot(&["web"]);
    agent.wait(2);
    assert_gone(&agent, "web");
    assert_eq!(agent.reasons(), Vec::<String>::new());
    assert_eq!(agent.status().endpoints, 0);
    assert!(cluster.endpoints_of(&agent.id()).is_empty());
    agent.restart();
    agent.settle();
    assert_eq!(agent.status().endpoints, 0);
}

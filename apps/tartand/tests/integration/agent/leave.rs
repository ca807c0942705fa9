//! Tests of leaving the cluster.

use tartan_api::rpc::{FailureCode, Leave};
use tartan_dataplane::Row;
use tartan_store::EntryKey;
use tartand::cluster::Exit;

use super::{agent_in_cluster, assert_connected, assert_gone, ready, rows};

/// Returns true for sysctls, the only kernel state left after a node leaves. `tartan uninstall` restores them.
fn is_setting(row: &Row) -> bool {
    matches!(row, Row::Sysctl(_))
}

#[test]
fn leaving_removes_the_nodes_store_entries_and_kernel_state() {
    let (cluster, mut agent) = agent_in_cluster();
    let mut other = ready(&cluster, 2);
    agent.add("web");
    agent.settle();
    let block = cluster.blocks_of(&agent.id())[0];
    let left = agent.leave(Leave { force: true, ..Leave::default() });
    assert_eq!(agent.settle(), Some(Exit::Left));
    let left = left.ok();
    assert_eq!((left.blocks[0].block, left.pods.len(), left.stays), (block, 1, Vec::new()));
    assert_gone(&agent, "web");
    assert!(agent.kernel.rows().iter().all(is_setting), "{:?}", agent.kernel.rows());
    assert!(!cluster.has(&EntryKey::Node(agent.id())));
    assert!(cluster.blocks_of(&agent.id()).is_empty() && cluster.endpoints_of(&agent.id()).is_empty());
    other.settle();
    assert_eq!(super::route(&other.kernel.rows(), block), None);
}

#[test]
fn a_node_with_pods_does_not_leave_unless_forced() {
    let (cluster, mut agent) = agent_in_cluster();
    let web = agent.add("web");
    agent.settle();
    let left = agent.leave(Leave::default());
    assert_eq!(agent.settle(), None);
    assert_eq!(left.code(), FailureCode::InUse);
    assert_connected(&agent, "web", web.ok().ips[0].address);
    assert!(cluster.has(&EntryKey::Node(agent.id())));
}

#[test]
fn a_node_stays_if_the_cluster_does_not_answer() {
    let (cluster, mut agent) = agent_in_cluster();
    let before = rows(&agent);
    cluster.hang();
    let left = agent.leave(Leave::default());
    agent.settle();
    let web = agent.add("web");
    agent.wait(7);
    assert!(left.get().is_none());
    assert_eq!(web.code(), FailureCode::Stopping);
    assert_eq!(agent.wait(1), None);
    assert_eq!(left.code(), FailureCode::Store);
    cluster.recover();
    agent.settle();
    assert!(cluster.has(&EntryKey::Node(agent.id())), "the late request does not begin");
    assert_eq!(cluster.blocks_of(&agent.id()).len(), 1);
    assert_eq!(rows(&agent), before);
    let web = agent.add("web");
    agent.tick();
    assert_connected(&agent, "web", web.ok().ips[0].address);
}

#[test]
fn a_node_may_leave_without_the_cluster() {
    let (cluster, mut agent) = agent_in_cluster();
    cluster.fail("the disk is full");
    agent.settle();
    let refused = agent.leave(Leave::default());
    agent.settle();
    assert_eq!(refused.code(), FailureCode::Store);
    let left = agent.leave(Leave { without_store: true, ..Leave::default() });
    assert_eq!(agent.settle(), Some(Exit::Left));
    assert!(left.ok().store.is_some());
    assert!(agent.kernel.rows().iter().all(is_setting));
    assert!(cluster.has(&EntryKey::Node(agent.id())));
}

#[test]
fn without_its_journal_a_node_that_leaves_tries_once_a_second() {
    let (_cluster, mut agent) = agent_in_cluster();
    agent.add("web");
    agent.settle();
    agent.hide_journal();
    let _left = agent.leave(Leave { force: true, ..Leave::default() });
    // `settle` panics if the agent retries in a busy loop.
    agent.settle();
    assert!(agent.is_running());
    assert!(agent.host_link("web").is_some_and(|link| !link.up), "the pod is shut all the same");
    agent.unhide_journal();
    assert!(agent.wait(5).is_some(), "it leaves as soon as it can");
}

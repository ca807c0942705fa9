//! Tests that the agent repairs or reports kernel changes that it did not make.

use tartan_api::rpc::FailureCode;
use tartan_dataplane::Row;
use tartan_model::{Cidr, Mtu};
use tartan_sim::MemoryCluster;

use super::{agent, agent_in_cluster, assert_connected, ready, route, rows};

#[test]
fn a_host_link_that_another_program_deletes_comes_back_with_the_pods_end() {
    let mut agent = agent();
    let web = agent.add("web");
    agent.settle();
    let link = agent.host_link("web").unwrap();
    agent.kernel.delete_link(&link.name);
    assert_eq!(agent.kernel.pod_rows("web").len(), 0, "both ends of a veth go together");
    agent.settle();
    assert_connected(&agent, "web", web.ok().ips[0].address);
    assert_eq!(agent.reasons(), Vec::<String>::new());
}

#[test]
fn a_link_whose_namespace_is_gone_is_reported_and_not_made() {
    let mut agent = agent();
    agent.add("web");
    agent.settle();
    agent.kernel.delete_netns("web");
    agent.settle();
    assert_eq!(agent.host_link("web"), None);
    assert_eq!(agent.reasons(), ["PodInterfaceIncomplete"]);
    let del = agent.del("web");
    agent.tick();
    del.ok();
    assert_eq!(agent.reasons(), Vec::<String>::new());
}

#[test]
fn after_lost_notifications_the_kernel_is_read_again() {
    let mut agent = agent();
    let web = agent.add("web");
    agent.settle();
    let address = web.ok().ips[0].address;
    let before = rows(&agent);
    let to_pod = route(&agent.kernel.rows(), Cidr::host(address.address())).unwrap().key();
    agent.kernel.delete(&to_pod);
    agent.kernel.lose_notifications();
    agent.wait(1);
    assert_eq!(rows(&agent), before);
    assert_connected(&agent, "web", address);
}

#[test]
fn routes_removed_silently_with_an_address_are_restored() {
    let (cluster, mut agent) = agent_in_cluster();
    let _other = ready(&cluster, 2);
    agent.settle();
    let before = rows(&agent);
    let own = cluster.blocks_of(&agent.id())[0];
    let is_own = |row: &&Row| matches!(row, Row::Address(address) if own.contains(address.address.address()));
    let address = agent.kernel.rows().iter().find(is_own).unwrap().key();
    agent.kernel.delete(&address);
    assert!(rows(&agent).len() < before.len() - 1, "routes went with their source");
    agent.wait(1);
    assert_eq!(rows(&agent), before);
}

#[test]
fn a_changed_mtu_reaches_the_pods_end_first() {
    let mut agent = agent();
    let web = agent.add("web");
    agent.settle();
    let (address, old) = (web.ok().ips[0].address, agent.host_link("web").unwrap().mtu);
    agent.kernel.refuse_in_pods("link");
    agent.kernel.set_mtu(1400);
    agent.wait(1);
    assert_eq!(agent.host_link("web").unwrap().mtu, old, "the pod's end could not be changed");
    assert_eq!(agent.reasons(), ["PodInterfaceIncomplete"]);
    agent.kernel.accept();
    agent.wait(2);
    assert_eq!(agent.host_link("web").unwrap().mtu, Mtu::try_from(1350).unwrap());
    assert_connected(&agent, "web", address);
    assert_eq!(agent.reasons(), Vec::<String>::new());
}

#[test]
fn while_the_kernel_cannot_be_read_nothing_is_released() {
    let (cluster, mut agent) = agent_in_cluster();
    agent.add("web");
    agent.settle();
    agent.kernel.lose_notifications();
    agent.kernel.set_readable(false);
    let del = agent.del("web");
    agent.tick();
    assert_eq!(del.code(), FailureCode::TryAgain);
    agent.kernel.set_readable(true);
    agent.wait(2);
    let del = agent.del("web");
    agent.tick();
    del.ok();
    agent.settle();
    assert!(cluster.endpoints_of(&agent.id()).is_empty());
}

#[test]
fn a_link_that_cannot_be_made_again_is_tried_once_a_second() {
    let mut agent = agent();
    let web = agent.add("web");
    agent.settle();
    let link = agent.host_link("web").unwrap();
    agent.kernel.refuse("link");
    agent.kernel.delete_link(&link.name);
    // `settle` panics if the agent retries in a busy loop.
    agent.settle();
    assert_eq!(agent.host_link("web"), None);
    assert_eq!(agent.reasons(), ["PodInterfaceIncomplete"]);
    agent.kernel.accept();
    agent.wait(2);
    assert_connected(&agent, "web", web.ok().ips[0].address);
}

#[test]
fn a_kernel_that_cannot_be_read_is_tried_once_a_second_although_a_pod_waits() {
    let mut agent = agent();
    agent.kernel.refuse_in_pods("link");
    agent.kernel.lose_notifications();
    agent.kernel.set_readable(false);
    let web = agent.add("web");
    // `settle` panics if the agent retries in a busy loop.
    agent.settle();
    assert!(web.get().is_some_and(|answer| answer.is_err()));
    agent.kernel.accept();
    agent.kernel.set_readable(true);
    agent.wait(2);
    let web = agent.add("web");
    agent.settle();
    assert_connected(&agent, "web", web.ok().ips[0].address);
}

#[test]
fn a_missing_bridge_filter_is_reported() {
    let cluster = MemoryCluster::default();
    cluster.apply(
        &super::NETWORK.replace("preset: canal", "preset: flannel, policy: true, egressToNode: allow"),
    );
    let mut agent = ready(&cluster, 1);
    assert_eq!(agent.reasons(), Vec::<String>::new());
    agent.kernel.unload_bridge_filter();
    assert_eq!(agent.reasons(), ["BridgeFilterMissing"]);
    // Without policy, only Services need the bridge filter, so its absence is just a warning.
    cluster.apply(&super::NETWORK.replace("preset: canal", "preset: flannel"));
    agent.settle();
    assert_eq!(agent.reasons(), Vec::<String>::new());
    assert!(agent.status().conditions.iter().any(|condition| condition.code == "BridgeFilterMissing"));
}

#[test]
fn the_first_policy_is_refused_while_a_node_lacks_the_bridge_filter() {
    let policy = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny}, spec: {podSelector: {}}}";
    let cluster = MemoryCluster::default();
    cluster.apply(&super::NETWORK.replace("preset: canal", "preset: flannel"));
    let (mut agent, mut other) = (ready(&cluster, 1), ready(&cluster, 2));
    agent.settle();
    assert_eq!(agent.refusal(policy), None);
    other.kernel.unload_bridge_filter();
    other.wait(60);
    agent.settle();
    for asked in [&mut agent, &mut other] {
        assert!(asked.refusal(policy).is_some_and(|reason| reason.contains("br_netfilter")));
    }
    let declining = super::NETWORK.replace("preset: canal", "preset: flannel, policy: false");
    assert_eq!(agent.refusal(&format!("{declining}\n---\n{policy}")), None);
}

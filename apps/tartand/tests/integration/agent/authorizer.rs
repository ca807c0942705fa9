//! Tests of the authorization sockets for pods' proxies: when a socket is open, and that HTTP rules allow no traffic
//! unless a proxy can enforce them.

use std::net::SocketAddr;

use tartan_api::cni::Add;
use tartan_dataplane::Row;
use tartan_dataplane::policy::PolicyRow;
use tartan_decide::{CacheInvalidation, ProxyAnswer, ProxyQuestion};
use tartan_model::AttachmentKey;
use tartan_sim::{MemoryCluster, TestAgent};

use super::{assert_connected, ready};

const NETWORK: &str = "{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {name: default}, \
    spec: {preset: canal, serviceMesh: true}}";
const GET: &str = "{apiVersion: projectcalico.org/v3, kind: NetworkPolicy, metadata: {name: web}, \
    spec: {selector: app == 'web', ingress: [{action: Allow, protocol: TCP, destination: {ports: [80, 8080]}, \
    http: {methods: [GET]}}]}}";

fn cluster() -> MemoryCluster {
    let cluster = MemoryCluster::default();
    cluster.apply(NETWORK);
    cluster.apply(GET);
    cluster
}

/// Adds the label that declares that the pod has a proxy.
fn with_proxy(add: &mut Add) {
    add.labels.insert("tartan.dev/proxy".into(), "envoy".into());
}

/// Returns an agent with the pod `web`, which has a proxy, and the pod's address with port 80.
fn with_web(cluster: &MemoryCluster) -> (TestAgent, SocketAddr) {
    let mut agent = ready(cluster, 1);
    let web = agent.add_with("web", with_proxy);
    agent.settle();
    let address = web.ok().ips[0].address;
    assert_connected(&agent, "web", address);
    (agent, SocketAddr::new(address.address(), 80))
}

fn question(server: SocketAddr) -> ProxyQuestion {
    ProxyQuestion {
        proxy: AttachmentKey { container: "web".parse().unwrap(), interface: "eth0".parse().unwrap() },
        client: "192.0.2.7".parse().unwrap(),
        is_original_client: false,
        client_port: 40_000,
        server,
        principal: String::new(),
        own_principal: String::new(),
        forwarded_principal: String::new(),
    }
}

/// Returns true if the kernel's policy allows some clients to reach a TCP port, leaving the HTTP rules to the proxy.
fn lets_some_in(agent: &TestAgent) -> bool {
    let rows = agent.kernel.rows();
    let policy = || rows.iter().filter_map(|row| if let Row::Policy(row) = row { Some(row) } else { None });
    // An unused identity stays in the kernel until the next sweep.
    let is_bound = |id| policy().any(|row| matches!(row, PolicyRow::AddressBinding(it) if it.identity == id));
    policy().any(|row| match row {
        PolicyRow::Identity(it) => is_bound(it.id) && it.ports.iter().any(|class| class.protocol == 6),
        _ => false,
    })
}

fn codes(agent: &mut TestAgent) -> Vec<String> {
    agent.status().conditions.into_iter().map(|condition| condition.code).collect()
}

#[test]
fn a_pod_with_a_proxy_is_answered_from_its_add_to_its_del() {
    let cluster = cluster();
    let (mut agent, web) = with_web(&cluster);
    let plain = agent.add("plain");
    agent.settle();
    plain.ok();
    assert_eq!(agent.authorizer().pods(), ["web"]);
    assert!(lets_some_in(&agent));
    assert!(matches!(agent.ask_for_proxy(question(web)), ProxyAnswer::Rules { .. }));
    let del = agent.del("web");
    agent.tick();
    del.ok();
    assert_eq!(agent.authorizer().pods(), [""; 0], "a socket would keep the namespace");
    assert_eq!(agent.ask_for_proxy(question(web)), ProxyAnswer::Unknown);
}

#[test]
fn where_another_process_has_the_socket_the_kernel_lets_nothing_in() {
    let cluster = cluster();
    let mut agent = ready(&cluster, 1);
    agent.kernel.take_sockets("web", true);
    let web = agent.add_with("web", with_proxy);
    agent.settle();
    web.ok();
    assert_eq!(agent.authorizer().pods(), [""; 0]);
    assert!(!lets_some_in(&agent));
    let reported = codes(&mut agent);
    let is_reported = |code: &str| reported.iter().any(|reported| reported == code);
    assert!(is_reported("AuthorizerNameTaken") && is_reported("NobodyAsks"), "{reported:?}");
    assert_eq!(agent.reasons(), [""; 0], "a pod cannot make its node unhealthy");
    agent.kernel.take_sockets("web", false);
    agent.wait(2);
    assert_eq!(agent.authorizer().pods(), ["web"]);
    assert!(lets_some_in(&agent));
    assert!(!codes(&mut agent).contains(&"AuthorizerNameTaken".to_owned()));
}

#[test]
fn a_restarted_agent_serves_no_proxy_before_its_initial_sync() {
    let cluster = cluster();
    let (mut agent, web) = with_web(&cluster);
    cluster.hang();
    agent.restart();
    agent.settle();
    assert_eq!(agent.authorizer().pods(), [""; 0], "proxies get an error");
    assert_eq!(agent.ask_for_proxy(question(web)), ProxyAnswer::Unknown);
    assert!(lets_some_in(&agent), "what is in the kernel stays");
    cluster.recover();
    agent.settle();
    assert_eq!(agent.authorizer().pods(), ["web"]);
    assert!(lets_some_in(&agent));
}

#[test]
fn a_policy_change_invalidates_cached_answers() {
    let cluster = cluster();
    let (mut agent, _) = with_web(&cluster);
    agent.authorizer().take_touched();
    agent.wait(1);
    assert!(agent.authorizer().take_touched().is_empty());
    cluster.apply(&GET.replace("GET", "POST"));
    agent.settle();
    assert_eq!(agent.authorizer().take_touched(), CacheInvalidation::All);
}

#[test]
fn the_socket_of_a_deleted_namespace_is_closed_without_a_del() {
    let cluster = cluster();
    let (mut agent, _) = with_web(&cluster);
    agent.kernel.delete_netns("web");
    agent.wait(11);
    assert_eq!(agent.authorizer().pods(), [""; 0]);
}

#[test]
fn without_a_service_mesh_proxies_are_served_but_http_rules_open_no_port() {
    let cluster = cluster();
    let (mut agent, web) = with_web(&cluster);
    cluster.apply(&NETWORK.replace(", serviceMesh: true", ""));
    agent.settle();
    assert_eq!(agent.authorizer().pods(), ["web"], "nobody's proxy runs into errors");
    assert!(!lets_some_in(&agent));
    assert!(matches!(agent.ask_for_proxy(question(web)), ProxyAnswer::Rules { .. }));
    cluster.apply(NETWORK);
    agent.settle();
    assert!(lets_some_in(&agent));
}

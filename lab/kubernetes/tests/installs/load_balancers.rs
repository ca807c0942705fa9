//! Tests of LoadBalancer Services, with a client behind a BGP router.

use std::net::IpAddr;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tartan_kubernetes::{Families, NAMESPACE, Options, run};
use tartan_scenarios::wait_until;

use crate::common::{Shared, WAIT_TIMEOUT, ask};

/// The BIRD configuration of the nodes' gateway, which balances each prefix over all nodes that announce it (ECMP).
const ROUTER: &str = "router id 192.0.2.1; protocol device {}
    protocol kernel { ipv4 { export all; }; merge paths; }
    protocol kernel { ipv6 { export all; }; merge paths; }
    template bgp nodes { local as 65000; passive on; error wait time 1, 2; }
    protocol bgp from nodes { neighbor range 172.30.0.0/16 as 64512; ipv4 { import all; export none; }; }
    protocol bgp from nodes { neighbor range fd00:30::/64 as 64512; ipv6 { import all; export none; }; }";

fn calico(kind: &str, name: &str, spec: &Value) -> Value {
    json!({"apiVersion": "projectcalico.org/v3", "kind": kind, "metadata": {"name": name}, "spec": spec})
}

fn add_service(cluster: &Shared, name: &str, annotations: &Value, more: &[(&str, &str)]) {
    let mut spec = json!({"type": "LoadBalancer", "ipFamilyPolicy": "RequireDualStack", "selector": {"app": "web"}, "ports": [{"port": 80}]});
    more.iter().for_each(|(key, value)| spec[*key] = json!(value));
    let metadata = json!({"name": name, "namespace": "lb", "annotations": annotations});
    cluster
        .apply(
            &json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}).to_string(),
        )
        .unwrap();
}

fn addresses(cluster: &Shared, name: &str) -> Vec<IpAddr> {
    let service = cluster.json(&["get", "service", name, "--namespace=lb"]);
    let ingress = service["status"]["loadBalancer"]["ingress"].as_array().into_iter().flatten();
    ingress.map(|entry| entry["ip"].as_str().unwrap().parse().unwrap()).collect()
}

/// Waits until the Service has an address in each IP family and the outside client can reach both. Returns the addresses.
#[track_caller]
fn wait_until_reachable(cluster: &Shared, name: &str) -> Vec<IpAddr> {
    wait_until(&format!("{name} has addresses"), WAIT_TIMEOUT, || addresses(cluster, name).len() == 2);
    let client = Path::new(tartan_kernel::netns::DIRECTORY).join(cluster.name().netns("outside"));
    let all = addresses(cluster, name);
    for address in &all {
        wait_until(&format!("{name} answers at {address}"), WAIT_TIMEOUT, || {
            ask(&client, *address, 80).is_some_and(|answer| answer.starts_with("lb/web "))
        });
    }
    all
}

fn on_router(cluster: &Shared, words: &[&str]) -> String {
    run(Command::new("ip").args(["netns", "exec", &cluster.name().netns("wire")]).args(words)).unwrap()
}

/// Returns the number of next hops in the router's route to `address`.
fn next_hops(cluster: &Shared, address: IpAddr) -> usize {
    let family = if address.is_ipv4() { "-4" } else { "-6" };
    on_router(cluster, &["ip", family, "route", "show", &address.to_string()]).matches("via ").count()
}

fn holder(cluster: &Shared) -> String {
    let lease = cluster.json(&["get", "lease", "tartan-load-balancer", "--namespace", NAMESPACE]);
    lease["spec"]["holderIdentity"].as_str().unwrap().to_owned()
}

fn install() -> Option<Shared> {
    let cluster = Shared::bare(Options { family: Families::Dual, ..Options::default() })?;
    cluster.apply(include_str!("../../../../deploy/calico-crds.yaml")).unwrap();
    cluster.installed(&["--preset", "calico"]);
    let [config, socket] =
        ["bird.conf", "bird.ctl"].map(|name| cluster.control().folder().join(name).display().to_string());
    std::fs::write(&config, ROUTER).unwrap();
    on_router(&cluster, &["bird", "-c", &config, "-s", &socket]);
    let objects = [
        calico("BGPPeer", "ipv4", &json!({"peerIP": "172.30.255.254", "asNumber": 65000})),
        calico("BGPPeer", "ipv6", &json!({"peerIP": "fd00:30::ffff:ffff:ffff:fffe", "asNumber": 65000})),
        calico("IPPool", "lb-ipv6", &json!({"cidr": "2001:db8:1::/120", "allowedUses": ["LoadBalancer"]})),
    ];
    cluster.apply(&json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string()).unwrap();
    // Install again, as in an upgrade: the installer now finds the pool, and allows agents to write the addresses of Services.
    cluster.installed(&["--preset", "calico"]);
    Some(cluster)
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn services_get_addresses_that_routers_learn() {
    let Some(cluster) = install() else { return };
    // The guide creates the IPv4 pool.
    cluster.check_page("docs/guides/load-balancers.md");
    let namespace = cluster.namespace("lb");
    namespace.pods(&["web@n1"])[0].answer().unwrap();
    add_service(&cluster, "foreign", &json!({}), &[("loadBalancerClass", "example.com/other")]);
    add_service(&cluster, "first", &json!({}), &[]);
    add_service(
        &cluster,
        "local",
        &json!({}),
        &[("externalTrafficPolicy", "Local"), ("loadBalancerClass", "calico")],
    );
    let (first, local) = (wait_until_reachable(&cluster, "first"), wait_until_reachable(&cluster, "local"));
    for (everywhere, only_at_pod) in first.iter().zip(&local) {
        wait_until("several nodes announce the address", WAIT_TIMEOUT, || {
            next_hops(&cluster, *everywhere) > 1
        });
        assert_eq!(next_hops(&cluster, *only_at_pod), 1);
    }

    // The label set below prevents the killed agent from restarting.
    let dead = holder(&cluster);
    let node = cluster.all_nodes().into_iter().find(|node| node.name() == dead).unwrap();
    node.signal("tartand", Signal::SIGKILL).unwrap();
    cluster.ok(&["label", "node", &dead, "tartan.dev/agent=disabled"]);
    wait_until("another agent holds the Lease", WAIT_TIMEOUT, || holder(&cluster) != dead);
    add_service(&cluster, "second", &json!({}), &[]);
    let second = wait_until_reachable(&cluster, "second");
    assert!(second.iter().all(|address| !first.contains(address) && !local.contains(address)), "{second:?}");
    assert_eq!(wait_until_reachable(&cluster, "first"), first);
    cluster.ok(&["label", "node", &dead, "tartan.dev/agent-"]);

    namespace.ok(&["delete", "service", "first"]);
    wait_until("the routes are withdrawn", WAIT_TIMEOUT, || {
        first.iter().all(|address| next_hops(&cluster, *address) == 0)
    });
    add_service(
        &cluster,
        "heir",
        &json!({"projectcalico.org/loadBalancerIPs": json!(first).to_string()}),
        &[],
    );
    assert_eq!(wait_until_reachable(&cluster, "heir"), first);
    assert_eq!(addresses(&cluster, "foreign"), [] as [IpAddr; 0]);

    let foreign = json!({"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.77"}]}}}).to_string();
    namespace.ok(&["patch", "service", "heir", "--subresource=status", "--type=merge", "--patch", &foreign]);
    wait_until("an Event names the other controller", WAIT_TIMEOUT, || {
        namespace
            .ok(&["get", "events", "--field-selector=reason=LoadBalancerAddressReplaced"])
            .contains("service/heir")
    });

    let nodes = cluster.json(&["get", "nodes"]);
    let of_node = |node: &Value| node["status"]["addresses"][0]["address"].as_str().unwrap().parse().unwrap();
    let of_nodes: Vec<IpAddr> = nodes["items"].as_array().unwrap().iter().map(of_node).collect();
    let near = json!({"cidr": "172.30.0.0/28", "allowedUses": ["LoadBalancer"], "assignmentMode": "Manual"});
    cluster.apply(&calico("IPPool", "near", &near).to_string()).unwrap();
    assert!(of_nodes.contains(&[172, 30, 0, 2].into()), "{of_nodes:?}");
    for name in ["near-1", "near-2"] {
        add_service(&cluster, name, &json!({"projectcalico.org/ipv4pools": "[\"near\"]"}), &[]);
        wait_until("the Service has addresses", WAIT_TIMEOUT, || addresses(&cluster, name).len() == 2);
        assert!(
            addresses(&cluster, name).iter().all(|address| !of_nodes.contains(address)),
            "a node's address"
        );
    }
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn another_agent_takes_over_within_25_s_in_a_cluster_of_200_nodes() {
    let Some(cluster) = install() else { return };
    let objects = (1..=197).map(|number| {
        let name = format!("far-{number}");
        let node = json!({"id": format!("{number:032x}"), "name": name, "addresses": [format!("172.30.9.{number}/16")], "mtu": 1500});
        json!({"apiVersion": "tartan.dev/v1alpha1", "kind": "NodeState", "metadata": {"name": name}, "spec": {"node": node}})
    });
    cluster
        .apply(&json!({"apiVersion": "v1", "kind": "List", "items": objects.collect::<Vec<_>>()}).to_string())
        .unwrap();
    wait_until("both other agents are standbys", WAIT_TIMEOUT, || {
        let lease = cluster.json(&["get", "lease", "tartan-load-balancer", "--namespace", NAMESPACE]);
        lease["metadata"]["annotations"]["tartan.dev/standbys"]
            .as_str()
            .is_some_and(|names| names.contains(' '))
    });
    let dead = holder(&cluster);
    cluster.ok(&["label", "node", &dead, "tartan.dev/agent=disabled"]);
    cluster
        .all_nodes()
        .iter()
        .find(|node| node.name() == dead)
        .unwrap()
        .signal("tartand", Signal::SIGKILL)
        .unwrap();
    wait_until("another agent holds the Lease", std::time::Duration::from_secs(25), || {
        holder(&cluster) != dead
    });
}

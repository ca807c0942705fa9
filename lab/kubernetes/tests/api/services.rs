//! Services on nodes without kube-proxy. The tests write the statuses and EndpointSlices, because no controller runs.

use std::net::{IpAddr, SocketAddr, TcpListener};
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tartan_kubernetes::{Agents, feed, run};
use tartan_scenarios::calls::{get, pods_at};
use tartan_scenarios::{Lab, holds_within, inside, wait_until};

use crate::stage::{RANGES, SYNC_TIMEOUT, on_newest, wait_for_condition};

struct Cluster<'a> {
    agents: &'a Agents,
    lab: Lab,
    /// The addresses of the pods `web1` on `n1` and `web2` on `n2`.
    pods: [IpAddr; 2],
}

impl Cluster<'_> {
    fn kubectl(&self, words: &[&str]) -> String {
        run(&mut self.agents.control().kubectl(words)).unwrap()
    }

    fn add_pool(&self, name: &str, range: &str) {
        let spec = json!({"cidr": range, "allowedUses": ["LoadBalancer"]});
        let pool = json!({"apiVersion": "projectcalico.org/v3", "kind": "IPPool", "metadata": {"name": name}, "spec": spec});
        self.agents.write(&[pool]).unwrap();
    }

    /// Creates a LoadBalancer Service that leads to `web1`, and gives it an address unless that is empty.
    fn add_service(&self, name: &str, mut spec: Value, address: &str) {
        spec["type"] = "LoadBalancer".into();
        let metadata = json!({"name": name, "namespace": "default"});
        self.agents
            .write(&[json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec})])
            .unwrap();
        self.set_endpoints(name, &[(0, true)]);
        if !address.is_empty() {
            let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": address}]}}}).to_string();
            self.kubectl(&[
                "patch",
                "service",
                name,
                "--subresource=status",
                "--type=merge",
                "--patch",
                &status,
            ]);
        }
    }

    /// Each endpoint is the index of a pod, with true if it is ready and false if it is terminating.
    fn set_endpoints(&self, name: &str, endpoints: &[(usize, bool)]) {
        let endpoint = |(pod, is_ready): &(usize, bool)| {
            let conditions = json!({"ready": is_ready, "serving": true, "terminating": !is_ready});
            json!({"addresses": [self.pods[*pod]], "nodeName": format!("n{}", pod + 1), "conditions": conditions})
        };
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {"name": name, "namespace": "default", "labels": {"kubernetes.io/service-name": name}},
            "addressType": "IPv4",
            "ports": [{"name": "", "port": 80}],
            "endpoints": endpoints.iter().map(endpoint).collect::<Vec<_>>(),
        });
        self.agents.write(&[slice]).unwrap();
    }

    fn reaches(&self, target: &str, pod: &str) -> bool {
        pods_at(&self.lab.netns("wire"), target.parse().unwrap()).iter().eq([pod])
    }
}

#[test]
fn tartan_replaces_kube_proxy_safely() {
    on_newest("services", &RANGES, &["services=true"], |agents| {
        let definitions = include_str!("../../../../deploy/calico-crds.yaml");
        feed(&mut agents.control().kubectl(&["create", "--filename=-"]), definitions).unwrap();
        let pods = [("n1", "web1"), ("n2", "web2")]
            .map(|(node, pod)| agents.add_pod(node, pod, &[]).unwrap().addresses[0]);
        let cluster = Cluster { agents, lab: Lab::borrowed(&agents.name().to_string()), pods };
        cluster.kubectl(&["wait", "--for=condition=Established", "crd/ippools.projectcalico.org"]);
        cluster.add_pool("lan", "172.30.200.0/24");
        check_terminating_endpoints(&cluster);
        check_host_settings(&cluster);
        check_assignments(&cluster);
        check_api_server_is_protected(&cluster);
        check_turning_off_is_held(&cluster);
    });
}

fn check_terminating_endpoints(cluster: &Cluster<'_>) {
    const TARGET: &str = "172.30.200.1:80";
    let spec =
        json!({"externalTrafficPolicy": "Local", "healthCheckNodePort": 30_099, "ports": [{"port": 80}]});
    cluster.add_service("local", spec, "172.30.200.1");
    wait_until("the address answers", SYNC_TIMEOUT, || cluster.reaches(TARGET, "web1"));
    cluster.set_endpoints("local", &[(0, false), (1, true)]);
    assert!(
        !holds_within(Duration::from_secs(4), || !cluster.reaches(TARGET, "web1")),
        "the address has moved early"
    );
    cluster.set_endpoints("local", &[(1, true)]);
    wait_until("the address moves", SYNC_TIMEOUT, || cluster.reaches(TARGET, "web2"));
}

fn check_host_settings(Cluster { lab, .. }: &Cluster<'_>) {
    const TIMEOUT: &str = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_established";
    assert_eq!(lab.on_node("n2", &["cat", TIMEOUT]).trim(), "86400");
    lab.on_node("n2", &["sh", "-c", &format!("echo 99999 >{TIMEOUT}")]);
    let is_open =
        |target: &str| inside(&lab.netns("n2"), || get(target.parse().unwrap(), "/healthz").is_ok());
    assert!(is_open("127.0.0.1:30099"));
    lab.configure("n2", "node_port_addresses = [\"172.30.0.0/16\"]");
    let own = node_address(lab, "n2");
    wait_until("the health ports open", SYNC_TIMEOUT, || {
        is_open(&format!("{own}:30099")) && is_open("127.0.0.1:10256")
    });
    assert!(!is_open("127.0.0.1:30099"));
    assert_eq!(lab.on_node("n2", &["cat", TIMEOUT]).trim(), "99999");
}

fn node_address(lab: &Lab, node: &str) -> String {
    let links: Value =
        serde_json::from_str(&lab.on_node(node, &["ip", "-4", "-json", "address", "show", "eth0"])).unwrap();
    links[0]["addr_info"][0]["local"].as_str().unwrap().into()
}

fn check_assignments(cluster: &Cluster<'_>) {
    let address = |name: &str| {
        cluster.kubectl(&["get", "service", name, "--output=jsonpath={.status.loadBalancer.ingress[*].ip}"])
    };
    for (name, port) in [("http", 80), ("ssh", 22)] {
        cluster.add_service(name, json!({"ports": [{"port": port}]}), "172.30.200.9");
        cluster.kubectl(&["annotate", "service", name, "metallb.io/allow-shared-ip=a"]);
    }
    // This pool has only the gateway's address and the broadcast address.
    cluster.add_pool("first", "172.30.255.254/31");
    cluster.add_service("new", json!({"ports": [{"port": 80}]}), "");
    // Agents start to assign addresses once they can create their Lease.
    cluster.kubectl(&["create", "namespace", "tartan-system"]);
    wait_until("the Service gets an address", SYNC_TIMEOUT, || !address("new").is_empty());
    assert_eq!(["new", "http", "ssh"].map(address), ["172.30.200.2", "172.30.200.9", "172.30.200.9"]);
    cluster.add_service("orphan", json!({"ports": [{"port": 80}]}), "172.30.201.1");
    assert!(wait_for_condition(&cluster.lab, "n1", "LoadBalancerNotAnswered").1.contains("in no IPPool"));
}

fn check_api_server_is_protected(cluster: &Cluster<'_>) {
    let lab = &cluster.lab;
    let connections = lab.on_node("n1", &["ss", "-Htn", "state", "established"]);
    let server: SocketAddr = connections.split_whitespace().nth(3).unwrap().parse().unwrap();
    let ports = json!([{"port": server.port()}]);
    let node = node_address(lab, "n2");
    cluster.add_pool("server", &format!("{}/32", server.ip()));
    cluster.add_service("by-status", json!({"ports": [{"port": 80}]}), &server.ip().to_string());
    cluster.add_service("by-spec", json!({"ports": ports, "externalIPs": [server.ip()]}), "");
    cluster.add_service("own", json!({"ports": [{"port": 80}], "externalIPs": [node]}), "");
    wait_until("a node's address works", SYNC_TIMEOUT, || cluster.reaches(&format!("{node}:80"), "web1"));
    lab.end_agent("n1", Signal::SIGKILL);
    lab.start_healthy("n1");
    let (_, message) = wait_for_condition(lab, "n1", "ServiceNotServed");
    assert!(message.contains("by-status") && message.contains("by-spec"), "{message}");
}

fn check_turning_off_is_held(cluster: &Cluster<'_>) {
    cluster.kubectl(&[
        "patch",
        "clusternetwork",
        "default",
        "--type=merge",
        r#"--patch={"spec":{"services":false}}"#,
    ]);
    // Agents recognize kube-proxy by its port. It must run on all nodes.
    let start_proxy =
        |node| inside(&cluster.lab.netns(node), || TcpListener::bind("127.0.0.1:10249").unwrap());
    let _first = start_proxy("n1");
    wait_until("only the other node holds the change", SYNC_TIMEOUT, || {
        wait_for_condition(&cluster.lab, "n1", "ChangeHeld").1.contains("Services on n2, where")
    });
    assert!(cluster.reaches("172.30.200.1:80", "web2"));
    let _second = start_proxy("n2");
    wait_until("the change takes effect", SYNC_TIMEOUT, || {
        let tables = cluster.lab.on_node("n2", &["nft", "list", "tables"]);
        !tables.contains("tartan.services") && !tables.contains("tartan.eviction")
    });
}

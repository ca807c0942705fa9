//! Tests that `tartan plan` and `tartan policy promote` follow connections through Services.

use std::net::{IpAddr, SocketAddr, TcpStream};

use serde_json::json;
use tartan_api::explain::{Party, Verdict};
use tartan_api::verb::{Plan, VerdictChange};
use tartan_model::Cidr;
use tartan_scenarios::lookups::{DENIED_TIMEOUT, serve_echo};
use tartan_scenarios::policies::apply;
use tartan_scenarios::{Container, Lab, inside, run};

use crate::random_policies::calico;
use crate::testbed::*;

/// The destination of a connection. A Service's only endpoint is the pod of the same name.
#[derive(Clone, Copy)]
pub(crate) enum Target {
    Pod(&'static str),
    /// A server outside, with the pattern that matches its name.
    Outside(&'static str),
    ClusterIp(&'static str),
    LoadBalancer(&'static str),
    NodePort {
        service: &'static str,
        node: &'static str,
    },
}

/// Runs `tartan plan --check`, and returns the changed verdicts.
pub(crate) fn plan(lab: &Lab, objects: &str) -> Vec<VerdictChange> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, objects).unwrap();
    let output = lab.verb("n2", &["plan", "--check", "-o", "json", "-f", file.path().to_str().unwrap()]);
    let plan: Plan = serde_json::from_value(output.json()).unwrap();
    assert!(plan.verdicts.is_empty() || output.code == 1, "{output:?}");
    assert!(!output.stderr.contains("compared"), "{output:?}");
    plan.verdicts
}

/// Returns true if a row includes a TCP connection. The row of a Service's endpoint also stands for the Service.
/// `named` are the ranges in policies and sets, which `outside` does not include.
pub(crate) fn lists(
    row: &VerdictChange,
    (client, own_node): (&Party, &str),
    server: SocketAddr,
    target: Target,
    named: &[Cidr],
) -> bool {
    let is_range_of = |name: &str, address: IpAddr| match name.parse::<Cidr>() {
        Ok(range) => range.contains(address),
        Err(_) => name == "outside" && !named.iter().any(|range| range.contains(address)),
    };
    let has_client = row.from.names.iter().any(|name| match client {
        Party::Address(address) => is_range_of(name, *address),
        Party::Pod(pod) => *name == pod.to_string(),
        _ => *name == format!("node:{own_node}"),
    });
    let has_port = |port: u16| {
        let mut ranges = row.ports.iter().map(|range| range.split_once('-').unwrap_or((range, range)));
        row.protocol == "tcp"
            && ranges.any(|(first, last)| (first.parse().unwrap()..=last.parse().unwrap()).contains(&port))
    };
    let has_pod = |pod| row.to.names.contains(&format!("default/{pod}")) && has_port(PORT);
    let has_service = |name, via: &str| {
        has_pod(name)
            || row.to.names.contains(&format!("service:default/{name}{via}")) && has_port(server.port())
    };
    let has_server = match target {
        Target::Pod(pod) => has_pod(pod),
        Target::Outside(pattern) => {
            let is_server = |name: &String| match name.split_once(" at ") {
                Some((listed, range)) => [pattern, "*"].contains(&listed) && is_range_of(range, server.ip()),
                None => [pattern, "*"].contains(&name.as_str()) || is_range_of(name, server.ip()),
            };
            has_port(PORT) && row.to.names.iter().any(is_server)
        }
        Target::ClusterIp(service) => has_service(service, ""),
        Target::LoadBalancer(service) => has_service(service, &format!(" via {}", server.ip())),
        Target::NodePort { service, node } => {
            has_service(service, &format!(" via node:{node}"))
                || node == own_node && has_service(service, " via the client's node")
        }
    };
    has_client && has_server && row.source_port.is_none()
}

#[test]
fn a_closed_node_port_and_changed_services_are_predicted() {
    let lab = up("--preset canal");
    add_pools(&lab, ON_LINK);
    let service = add_web(&lab, &json!({"type": "LoadBalancer"}));
    let changes = |spec| plan(&lab, &object("web", &spec));
    assert_eq!(changes(json!({"type": "LoadBalancer"})), []);

    let rows = changes(json!({"type": "LoadBalancer", "loadBalancerSourceRanges": ["192.0.2.0/24"]}));
    assert_eq!(rows.len(), 2, "{rows:?}");
    for row in rows {
        assert_eq!(row.to.names, [format!("service:default/web via {}", service.external[0].ip())]);
        assert!(
            row.from.names.contains(&"outside".into()) && !row.from.names.contains(&"192.0.2.0/24".into()),
            "{row:?}"
        );
    }
    let rows = changes(json!({"type": "LoadBalancer", "selector": {"app": "wbe"}}));
    assert!(
        rows.iter().any(|row| row.after == Verdict::Deny && row.to.names[0] == "service:default/web"),
        "{rows:?}"
    );

    let host = json!({"node": "n3", "interfaceName": "*", "profiles": ["projectcalico-default-allow"]});
    apply(&lab, &calico("HostEndpoint", "n3", &host).to_string());
    wait_for_pods(&lab, "outside", node_ports("n3")[0], &["web1", "web2"]);
    let file = tempfile::NamedTempFile::new().unwrap();
    for (policy, code) in [("Local", 1), ("Cluster", 0)] {
        std::fs::write(
            &file,
            object("web", &json!({"type": "LoadBalancer", "externalTrafficPolicy": policy})),
        )
        .unwrap();
        let checked = lab.verb("n1", &["plan", "--check-observed", "-f", file.path().to_str().unwrap()]);
        assert_eq!(checked.code, code, "{checked:?}");
    }
    let suggested = run("tartan", ["--lab", lab.name(), "policy", "suggest", "--seen-clients-only"]);
    assert!(suggested.stderr.contains("any client can still reach"), "{suggested:?}");
    // Before the translation, only a rule for the node port matches.
    for (port, code) in [(NODE_PORT, 1), (PORT, 0)] {
        let rule = json!({"action": "Deny", "protocol": "TCP", "destination": {"ports": [port]}});
        let spec = json!({"selector": "kind == 'HostEndpoint'", "preDNAT": true, "applyOnForward": true, "ingress": [rule]});
        apply(&lab, &calico("StagedGlobalNetworkPolicy", "early", &spec).to_string());
        let promoted = lab.verb("n1", &["policy", "promote"]);
        assert_eq!(promoted.code, code, "{promoted:?}");
        assert_eq!(promoted.stdout.contains("outside"), code == 1, "{promoted:?}");
    }
    wait_for_pods(&lab, "outside", node_ports("n3")[0], &["web1", "web2"]);
}

#[test]
fn clients_of_a_local_service_keep_their_address_in_predictions() {
    let lab = up("--preset canal");
    add_web(&lab, &json!({"type": "NodePort", "externalTrafficPolicy": "Local"}));
    wait_for_pods(&lab, "outside", node_ports("n1")[0], &["web1"]);
    wait_for_pods(&lab, "outside", node_ports("n2")[0], &["web2"]);
    // The log still has the connections through n2, which no longer has an endpoint.
    lab.lab(&["pod", "rm", "web2"]).ok();
    let rule = json!({"action": "Allow", "source": {"nets": ["192.0.2.0/24"]}});
    let spec = json!({"selector": "app == 'web'", "ingress": [rule]});
    apply(&lab, &calico("StagedGlobalNetworkPolicy", "visitors", &spec).to_string());
    lab.verb("n1", &["policy", "promote"]).ok();
    let suggested = run("tartan", ["--lab", lab.name(), "policy", "suggest"]);
    assert!(suggested.stdout.contains("port: 80"), "{suggested:?}");
}

#[test]
fn a_published_port_of_another_node_is_followed_to_its_pod() {
    let lab = up("--preset canal");
    let container = Container::make(&lab, "n2", 1);
    let ports = json!({"portMappings": [{"hostPort": 8888, "containerPort": PORT, "protocol": "tcp"}]});
    container.call_with("ADD", &[("runtimeConfig", ports)]).ok();
    serve_echo(&container.netns(), PORT);
    let host = json!({"node": "n2", "interfaceName": "*", "profiles": ["projectcalico-default-allow"]});
    apply(&lab, &calico("HostEndpoint", "n2", &host).to_string());
    let assert_verdict = |works: bool| {
        let (server, timeout) = ("172.30.0.2:8888", if works { TIMEOUT } else { DENIED_TIMEOUT });
        let real = inside(&lab.netns("default_client"), || {
            TcpStream::connect_timeout(&server.parse().unwrap(), timeout)
        });
        let explained = lab.verb("n1", &["explain", "client", server]);
        assert_eq!([real.is_ok(), explained.code == 0], [works; 2], "{explained:?}");
    };
    assert_verdict(true);
    let closed = |selector| json!({"selector": selector, "types": ["Ingress"]});
    apply(&lab, &calico("StagedGlobalNetworkPolicy", "closed", &closed("has(kind)")).to_string());
    let promoted = lab.verb("n1", &["policy", "promote"]);
    assert!(promoted.code == 0 && promoted.stderr.contains("only open ones are checked"), "{promoted:?}");
    assert_verdict(true);
    apply(&lab, &calico("GlobalNetworkPolicy", "closed", &closed("!has(kind)")).to_string());
    assert_verdict(false);
}

//! Checks an egress gateway that is managed with kubectl.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::json;
use tartan_kubernetes::{RunningPod, run};
use tartan_model::Family;
use tartan_scenarios::gateways::{FLOATING, gateway, outside, serve_sources, source_seen};
use tartan_scenarios::wait_until;

use super::{Restore, Shared, WAIT_TIMEOUT};

const PORT: u16 = 8098;
const TIMEOUT: Duration = Duration::from_secs(1);

/// Waits until the servers see a pod with these addresses. All lists have IPv4 first.
#[track_caller]
fn wait_for_sources(pod: &RunningPod, servers: &[IpAddr], sources: &[IpAddr]) {
    for (server, source) in servers.iter().zip(sources) {
        wait_until(&format!("{server} sees {} as {source}", pod.name), WAIT_TIMEOUT, || {
            source_seen(&pod.netns, SocketAddr::new(*server, PORT), TIMEOUT) == Some(*source)
        });
    }
}

/// Creates a Service whose endpoint is the outside host, and returns its addresses.
fn add_outside_service(cluster: &Shared) -> Vec<IpAddr> {
    let ports = json!([{"port": PORT}]);
    let spec = json!({"ipFamilyPolicy": "RequireDualStack", "ipFamilies": ["IPv4", "IPv6"], "ports": ports});
    let metadata = json!({"name": "bank", "namespace": "pay"});
    cluster
        .apply(
            &json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}).to_string(),
        )
        .unwrap();
    for (family, address_type) in [(Family::Ipv4, "IPv4"), (Family::Ipv6, "IPv6")] {
        let labels = json!({"kubernetes.io/service-name": "bank"});
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": {"name": family.to_string(), "namespace": "pay", "labels": labels},
            "addressType": address_type, "endpoints": [{"addresses": [outside(family)]}], "ports": ports,
        });
        cluster.apply(&slice.to_string()).unwrap();
    }
    serde_json::from_value(
        cluster.json(&["get", "service", "bank", "--namespace=pay"])["spec"]["clusterIPs"].take(),
    )
    .unwrap()
}

fn set_cable(cluster: &Shared, node: &str, state: &str) {
    let (wire, port) = (cluster.name().netns("wire"), node.replace('n', "port"));
    run(Command::new("ip").args(["-n", &wire, "link", "set", &port, state])).unwrap();
}

/// The API server accepts a selector with a missing parenthesis.
fn check_unreadable_gateway(cluster: &Shared) {
    let mut object = gateway("(has(app)", &["n1"], &FLOATING);
    object["metadata"]["name"] = "typo".into();
    cluster.apply(&object.to_string()).unwrap();
    let _restore = Restore(|| drop(cluster.kubectl(&["delete", "egressgateway", "typo"])));
    let warns = |words: &[&str]| {
        let output = cluster.control().kubectl(&[&["tartan", "get"], words].concat()).output().unwrap();
        String::from_utf8_lossy(&output.stderr).contains("warning: EgressGateway typo is invalid")
    };
    wait_until("`get` names the gateway that it omits", Duration::from_secs(30), || {
        warns(&["egressgateways"])
    });
    assert!(warns(&["all"]) && warns(&["egressgateway", "typo"]));
    assert!(!warns(&["egressgateway", "ty"]));
}

pub(crate) fn check_egress_gateway(cluster: &Shared) {
    serve_sources(&Path::new(tartan_kernel::netns::DIRECTORY).join(cluster.name().netns("outside")), PORT);
    let servers = Family::ALL.map(outside);
    let floating = FLOATING.map(|address| address.parse().unwrap());
    let namespace = cluster.namespace("pay");
    for in_kubectl_syntax in ["app=one", "app==one", "app!=one"] {
        let error = cluster.apply(&gateway(in_kubectl_syntax, &["n1"], &FLOATING).to_string()).unwrap_err();
        assert!(format!("{error:#}").contains("spec.selector"), "{error:#}");
    }
    check_unreadable_gateway(cluster);
    let mut object = gateway("app in {'one', 'two'}", &["n1", "n2"], &FLOATING);
    object["spec"]["namespaceSelector"] = "kubernetes.io/metadata.name == 'pay'".into();
    cluster.apply(&object.to_string()).unwrap();
    let _restore = Restore(|| drop(cluster.kubectl(&["delete", "egressgateway", "bank"])));
    let pods = namespace.pods(&["one@n1", "two@n2", "other@n1"]);
    let service = add_outside_service(cluster);
    for pod in &pods[..2] {
        wait_for_sources(pod, &servers, &floating);
        wait_for_sources(pod, &service, &floating);
    }
    wait_for_sources(&pods[2], &servers, &cluster.addresses(&cluster.nodes()[0]).unwrap());
    namespace.ok(&["label", "pod", "other", "--overwrite", "app=one"]);
    wait_for_sources(&pods[2], &servers, &floating);
    cluster.wait_until_healthy_cluster();

    let table = cluster.ok(&["tartan", "get", "egressgateways"]);
    let (active, survivor) = if table.contains(" n1 ") { ("n1", &pods[1]) } else { ("n2", &pods[0]) };
    assert!(table.contains(&format!(" {active} ")), "{table}");
    set_cable(cluster, active, "down");
    let cable = Restore(|| set_cable(cluster, active, "up"));
    wait_for_sources(survivor, &servers, &floating);
    drop(cable);
    pods.iter().for_each(|pod| wait_for_sources(pod, &servers, &floating));
    cluster.wait_until_healthy_cluster();
}

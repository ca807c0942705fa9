//! Checks typical application traffic: pods reach each other and Services by address, DNS name, node port and host port.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde_json::{Value, json};
use tartan_kubernetes::{PLAIN, RunningPod};
use tartan_model::Family;
use tartan_netlab::matrix::{self, Protocol, Question};
use tartan_scenarios::wait_until;

use super::{Namespace, Shared, WAIT_TIMEOUT, ask};

const NODE_PORT: u16 = 30_080;
const HOST_PORT: u16 = 18_080;

/// Runs a Deployment with `count` pods, and checks every way to reach them in each IP family of the cluster. The pods run
/// until the returned namespace is dropped.
pub(crate) fn run_applications(cluster: &Shared, count: usize) -> Namespace<'_> {
    let apps = cluster.namespace("apps");
    cluster.apply(&objects(count).to_string()).unwrap();
    apps.ok(&["rollout", "status", "deployment/web", "--timeout=120s"]);
    apps.ok(&["wait", "pod", "published", "--for=condition=Ready", "--timeout=90s"]);
    let all = apps.all();
    let families = cluster.options().families();
    for pod in &all {
        let has = pod.addresses.iter().map(|address| Family::of(*address));
        assert_eq!(has.collect::<BTreeSet<_>>(), families.iter().copied().collect(), "{pod:?}");
        pod.answer().unwrap();
    }
    let subjects: Vec<_> = all.iter().map(|pod| pod.subject().unwrap()).collect();
    for protocol in [Protocol::Tcp, Protocol::Udp, Protocol::Icmp] {
        let question = Question { protocol, port: 80, family: None, network: None };
        let matrix = matrix::ask(&subjects, &question).unwrap();
        assert!(matrix.is_full(), "{protocol:?}: {matrix:?}");
    }
    let (web, published): (Vec<RunningPod>, Vec<RunningPod>) =
        all.into_iter().partition(|pod| pod.name.name.as_str().starts_with("web-"));
    assert_eq!(web.len(), count, "{web:?}");
    assert_eq!(web.iter().map(|pod| &pod.node).collect::<BTreeSet<_>>().len(), 2, "{web:?}");

    let [n1, n2] = cluster.nodes();
    let leads_to = |pods: &[RunningPod], from: &std::path::Path, address: IpAddr, port: u16| {
        wait_until(
            &format!("{address} port {port} reaches a pod from {}", from.display()),
            WAIT_TIMEOUT,
            || {
                ask(from, address, port).is_some_and(|answer| {
                    pods.iter().any(|pod| answer.starts_with(&format!("{} ", pod.name)))
                })
            },
        );
    };
    let service = cluster.json(&["get", "service", "web", "--namespace=apps"])["spec"]["clusterIPs"].take();
    let service: Vec<IpAddr> = serde_json::from_value(service).unwrap();
    assert_eq!(service.len(), families.len());
    for address in &service {
        // This includes hairpin traffic: the Service may send a pod to itself.
        for from in web.iter().map(|pod| pod.netns.clone()).chain([n1.netns()]) {
            leads_to(&web, &from, *address, 80);
        }
    }
    for address in cluster.addresses(&n1).unwrap() {
        for from in [n2.netns(), web[0].netns.clone()] {
            leads_to(&web, &from, address, NODE_PORT);
            leads_to(&published, &from, address, HOST_PORT);
        }
    }
    let explained = cluster.ok(&[
        "tartan",
        "explain",
        &web[0].name.to_string(),
        &format!("{}", std::net::SocketAddr::new(service[0], 80)),
    ]);
    assert!(
        explained.contains(&format!("Service apps/web forwards to port 80 of {count} pods")),
        "{explained}"
    );
    let name = web[0].name.name.as_str();
    assert_eq!(apps.ok(&["exec", name, "--", "hostname"]).trim(), name);
    cluster.wait_for_name("apps", name, &service);
    assert_flows_are_logged(cluster);
    apps
}

/// Asserts that the flow logs of the nodes name the Deployment and the Service, and list each connection only once.
fn assert_flows_are_logged(cluster: &Shared) {
    let output = cluster.ok(&["tartan", "flows", "-n", "apps", "--port", "80", "-o", "json"]);
    let flows: Vec<Value> = output.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let through_service: Vec<&Value> =
        flows.iter().filter(|flow| flow["destination"]["service"] == "apps/web").collect();
    assert!(through_service.len() >= 2, "{output}");
    for flow in through_service {
        let (source, destination) = (&flow["source"], &flow["destination"]);
        let is_same =
            |other: &&Value| other["source"] == *source && other["destination"]["pod"] == destination["pod"];
        assert!(
            destination["workload"] == "web" && flows.iter().filter(is_same).count() == 1,
            "{flow} in {output}"
        );
    }
}

fn objects(count: usize) -> Value {
    let metadata = |name: &str| json!({"name": name, "namespace": "apps"});
    let labels = json!({"app": "web"});
    let spread = json!({
        "maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "DoNotSchedule",
        "nodeTaintsPolicy": "Honor", "labelSelector": {"matchLabels": labels},
    });
    let pod = json!({
        "terminationGracePeriodSeconds": 1, "containers": [{"name": "c", "image": PLAIN}], "topologySpreadConstraints": [spread],
    });
    let template = json!({"metadata": {"labels": labels}, "spec": pod});
    let published =
        json!({"name": "c", "image": PLAIN, "ports": [{"containerPort": 80, "hostPort": HOST_PORT}]});
    json!({"apiVersion": "v1", "kind": "List", "items": [
        {
            "apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata("web"),
            "spec": {"replicas": count, "selector": {"matchLabels": labels}, "template": template},
        },
        {
            "apiVersion": "v1", "kind": "Service", "metadata": metadata("web"),
            "spec": {
                "type": "NodePort", "ipFamilyPolicy": "PreferDualStack", "selector": labels,
                "ports": [{"port": 80, "nodePort": NODE_PORT}],
            },
        },
        {
            "apiVersion": "v1", "kind": "Pod", "metadata": metadata("published"),
            "spec": {"nodeName": "n1", "terminationGracePeriodSeconds": 1, "containers": [published]},
        },
    ]})
}

//! What `services`, `explain`, `flows` and `apply` report about Services.

use serde_json::{Value, json};
use tartan_scenarios::policies::apply;
use tartan_scenarios::wait_until;

use crate::testbed::{TIMEOUT, add_web, node_ports, object, row, up, wait_for_condition, wait_for_pods};

#[test]
fn explain_and_flows_follow_a_connection_through_its_service() {
    let lab = up("--preset canal");
    add_web(&lab, &json!({"type": "NodePort"}));
    wait_for_pods(&lab, "wire", node_ports("n3")[0], &["web1", "web2"]);
    let endpoints = row(&lab, "n3", "web")["endpoints"].take();
    assert_eq!(
        endpoints.as_array().unwrap().iter().filter(|it| it["ready"] == true).count(),
        4,
        "{endpoints}"
    );
    wait_until("the flow log names the Service", TIMEOUT, || {
        let output = lab.verb_for_all_nodes(&["flows", "-o", "json"]).ok().stdout;
        let mut flows = output.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        flows.any(|it| {
            it["source"]["address"] == "172.30.255.254" && it["destination"]["service"] == "default/web"
        })
    });

    apply(&lab, &object("typo", &json!({"selector": {"app": "wbe"}})));
    apply(&lab, &object("named", &json!({"ports": [{"port": 80, "targetPort": "htpp"}]})));
    for (target, code, expected) in [
        ("web:80", 0, "Service default/web forwards to port 80 of 2 pods"),
        ("172.30.0.1:30080", 0, "Service default/web"),
        ("typo:80", 1, "its selector app=wbe matches no running pod"),
        ("typo:81", 1, "it has no tcp port 81"),
        ("named:80", 1, "port named \"htpp\""),
    ] {
        let run = lab.verb("n3", &["explain", "client", target]);
        assert!(
            run.code == code && (run.stdout.clone() + &run.stderr).contains(expected),
            "{target}: {run:?}"
        );
    }
    wait_for_pods(
        &lab,
        "default_client",
        (row(&lab, "n3", "typo")["addresses"][0].as_str().unwrap().parse::<std::net::IpAddr>().unwrap(), 80)
            .into(),
        &["refused"],
    );
}

#[test]
fn a_service_that_asks_for_something_taken_is_refused() {
    let lab = up("--preset canal");
    let web = add_web(&lab, &json!({"type": "NodePort"}));
    let file = lab.file("n1", "service.json");
    for (more, expected) in [
        (json!({"type": "NodePort"}), "default/web"),
        (json!({"clusterIPs": [web.cluster[0].ip()]}), "default/web"),
        (json!({"clusterIPs": ["172.30.0.2"]}), "172.30.0.2"),
        (json!({"externalIPs": ["172.30.0.2"]}), "172.30.0.2"),
    ] {
        std::fs::write(&file, object("second", &more)).unwrap();
        let run = lab.verb("n2", &["apply", "-f", file.to_str().unwrap()]);
        assert!(run.code != 0 && run.stderr.contains(expected), "{more}: {run:?}");
    }
    let apply_text = |text: &str| {
        std::fs::write(&file, text).unwrap();
        lab.verb("n1", &["apply", "-f", file.to_str().unwrap()])
    };
    let copy = lab
        .verb("n1", &["get", "service", "web", "-o", "yaml"])
        .ok()
        .stdout
        .replace("name: web", "name: second");
    assert!(apply_text(&copy).stderr.contains("belongs to Service default/web"));
    assert_eq!(row(&lab, "n1", "second"), Value::Null);

    let with_port = |name: &str, port: u16| {
        object(name, &json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": port}]}))
    };
    apply(&lab, &with_port("younger", 8081));
    assert!(apply_text(&with_port("web", 8081)).stderr.contains("belongs to Service default/younger"));
    let mistyped = apply_text(&object(
        "typo",
        &json!({"externalTrafficPolicey": "Local", "ports": [{"port": 80, "targetport": 81}]}),
    ));
    assert!(mistyped.code == 2 && mistyped.stderr.contains("did you mean"), "{mistyped:?}");
}

#[test]
fn load_balancer_addresses_stay_with_their_services() {
    let lab = up("--preset flannel");
    let service = |name: &str| {
        object(
            name,
            &json!({"type": "LoadBalancer", "ipFamilyPolicy": "SingleStack", "ports": [{"port": 80}]}),
        )
    };
    let pool = |range: &str| {
        let spec = json!({"cidr": range, "allowedUses": ["LoadBalancer"]});
        json!({"apiVersion": "projectcalico.org/v3", "kind": "IPPool", "metadata": {"name": "lb"}, "spec": spec})
    };
    let addresses = || ["s2", "s3"].map(|name| row(&lab, "n2", name)["external_addresses"].take());
    apply(&lab, &format!("{}\n---\n{}", service("s1"), service("s2")));
    apply(&lab, &format!("{}\n---\n{}", service("s3"), pool("172.30.10.0/29")));
    let before = addresses();
    assert!(before.iter().all(|it| it[0].is_string()), "{before:?}");
    lab.verb("n1", &["delete", "service", "s1"]).ok();
    apply(&lab, &pool("172.30.255.254/32").to_string());
    assert_eq!(addresses(), before);
    assert!(wait_for_condition(&lab, "n2", "ServiceNotServed").contains("in no IPPool"));
    // Applying `s2` again releases its address. The pool has only the gateway's address, which no Service gets.
    apply(&lab, &service("s2"));
    assert_eq!(addresses(), [json!([]), before[1].clone()]);
}

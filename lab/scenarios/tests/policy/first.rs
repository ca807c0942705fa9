//! Tests that a stored policy is enforced without any setting, and that a change which would weaken it is refused.

use nix::sys::signal::Signal;
use tartan_scenarios::policies::{add_pods, apply, only_from};
use tartan_scenarios::{Lab, Run};

fn pings(lab: &Lab, from: &str, to: &str) -> Vec<bool> {
    let ping = |address: &std::net::IpAddr| {
        lab.lab(&["exec", from, "--", "ping", "-c", "1", "-W", "1", &address.to_string()]).code == 0
    };
    lab.addresses(&format!("default/{to}")).iter().map(ping).collect()
}

fn with_file(lab: &Lab, verb: &[&str], objects: &str) -> Run {
    let file = lab.file("n1", "objects.yaml");
    std::fs::write(&file, objects).unwrap();
    lab.verb("n1", &[verb, &["-f", file.to_str().unwrap()]].concat())
}

#[test]
fn flannel_enforces_its_first_policy_unless_the_network_declines() {
    let lab = Lab::up("t-first", &["--nodes", "2", "--pods", "0", "--family", "dual"]);
    add_pods(&lab, &["db@n1", "web@n2", "near@n1"]);
    let has_table = || lab.on_node("n1", &["nft", "list", "tables"]).contains("policy");
    assert!(!has_table());
    let policy = only_from("db", &["web"]);
    assert_eq!(with_file(&lab, &["plan", "--check"], &policy).code, 1);
    apply(&lab, &policy);
    assert!(has_table());
    assert_eq!([pings(&lab, "web", "db"), pings(&lab, "near", "db")], [[true; 2], [false; 2]]);
    lab.end_agent("n1", Signal::SIGKILL);
    lab.start_healthy("n1");
    assert_eq!(pings(&lab, "near", "db"), [false; 2]);

    let mut network = lab.ask("n1", &["get", "clusternetwork"])[0].take();
    assert!(network["spec"].get("policy").is_none(), "{network}");
    network["spec"]["policy"] = false.into();
    apply(&lab, &network.to_string());
    assert_eq!(pings(&lab, "near", "db"), [true; 2]);
    assert!(lab.status("n1").to_string().contains("PoliciesNotEnforced"));
}

#[test]
fn a_policy_needs_its_tier() {
    let lab = Lab::up("t-tier", &["--nodes", "1", "--pods", "0"]);
    let object = |kind: &str, name: &str, spec: &str| {
        format!(
            "---\n{{apiVersion: projectcalico.org/v3, kind: {kind}, metadata: {{name: {name}}}, spec: {{{spec}}}}}\n"
        )
    };
    let deny = |tier: &str| {
        object("GlobalNetworkPolicy", "deny", &format!("tier: {tier}, ingress: [{{action: Deny}}]"))
    };
    let tier = object("Tier", "security", "order: 1");
    for verb in [&["apply"][..], &["plan", "--check"]] {
        let ran = with_file(&lab, verb, &format!("{tier}{}", deny("securty")));
        assert!(ran.code != 0 && format!("{ran:?}").contains("objects.yaml:4"), "{ran:?}");
    }
    assert_eq!(lab.verb("n1", &["get", "tier", "security"]).code, 1);
    apply(&lab, &format!("{}{tier}", deny("security")));
    assert_ne!(lab.verb("n1", &["delete", "tier", "security"]).code, 0);
    lab.verb("n1", &["delete", "globalnetworkpolicy", "deny"]).ok();
    lab.verb("n1", &["delete", "tier", "security"]).ok();
}

#[test]
fn a_new_node_port_of_an_isolated_pod_fails_the_check() {
    let lab = Lab::up("t-exposed", &["--nodes", "2", "--pods", "0"]);
    add_pods(&lab, &["db@n1"]);
    let inside = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: inside}, \
                  spec: {podSelector: {}, ingress: [{from: [{ipBlock: {cidr: 10.244.0.0/16}}]}]}}";
    apply(&lab, inside);
    for (kind, code) in [("ClusterIP", 0), ("NodePort", 1)] {
        let service = format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: db}}, spec: {{type: {kind}, selector: {{app: db}}, ports: [{{port: 80}}]}}}}"
        );
        let ran = with_file(&lab, &["plan", "--check"], &service);
        assert_eq!(ran.code, code, "{kind}: {ran:?}");
    }
}

#[test]
fn forwarding_policies_for_all_interfaces_cover_the_links_of_pods() {
    for attachment in ["routed", "bridge"] {
        let lab = tartan_scenarios::policies::lab("t-wildcard", attachment);
        add_pods(&lab, &["db@n1", "web@n1", "other@n1"]);
        let host = "{apiVersion: projectcalico.org/v3, kind: HostEndpoint, metadata: {name: n1, labels: {host: a}}, \
                    spec: {node: n1, interfaceName: '*', profiles: [projectcalico-default-allow]}}";
        for direction in ["ingress", "egress"] {
            let policy = format!(
                "{{apiVersion: projectcalico.org/v3, kind: GlobalNetworkPolicy, metadata: {{name: forward}}, spec: {{selector: has(host), \
                 applyOnForward: true, {direction}: [{{action: Deny, source: {{selector: app == 'other'}}}}, {{action: Allow}}]}}}}"
            );
            apply(&lab, &format!("{host}\n---\n{policy}"));
            for (client, is_allowed) in [("web", true), ("other", false)] {
                assert_eq!(pings(&lab, client, "db"), [is_allowed; 2], "{attachment} {direction} {client}");
                assert_eq!(lab.verb("n1", &["explain", client, "db:80"]).code, i32::from(!is_allowed));
            }
        }
    }
}

//! Tests with the objects that a migration from Calico leaves in the API, and with Calico CRDs that are installed after the
//! agents start.

use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use tartan_kubernetes::{Agents, feed, programs, run};
use tartan_scenarios::{Lab, wait_until};

use crate::answers::only_from;
use crate::stage::{RANGES, SYNC_TIMEOUT, answers, netns, on_newest, wait_until_full};

/// How long the agents run before the CRDs are installed. Agents poll for a missing kind with exponential backoff, so after
/// this time the next poll is more than [`NEW_KIND_TIMEOUT`] away.
const AGENT_UPTIME: Duration = Duration::from_secs(64);
/// Maximum time until agents enforce objects of a newly defined kind.
const NEW_KIND_TIMEOUT: Duration = Duration::from_secs(6);

fn define_calicos_kinds(agents: &Agents, edit: impl Fn(String) -> String) {
    let text =
        run(Command::new(programs().unwrap().join("tartan")).args(["manifest", "--calico-crds"])).unwrap();
    feed(&mut agents.control().kubectl(&["create", "--filename=-"]), &edit(text)).unwrap();
    run(&mut agents.control().kubectl(&["wait", "--for=condition=Established", "crd", "--all"])).unwrap();
}

fn deny_all(version: &str) -> Value {
    let spec = json!({"selector": "app == 'web'", "types": ["Ingress"]});
    json!({"apiVersion": version, "kind": "GlobalNetworkPolicy", "metadata": {"name": "deny"}, "spec": spec})
}

fn has(lab: &Lab, code: &str) -> bool {
    lab.status("n1")["conditions"].as_array().unwrap().iter().any(|condition| condition["code"] == code)
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn a_kind_that_is_defined_late_is_followed_within_seconds() {
    on_newest("late", &RANGES, &[], |agents| {
        let web = agents.add_pod("n1", "web", &[("app", "web")]).unwrap().addresses[0];
        agents.add_pod("n2", "client", &[]).unwrap();
        wait_until_full(agents);
        std::thread::sleep(AGENT_UPTIME);
        define_calicos_kinds(agents, |text| text);
        agents.write(&[deny_all("projectcalico.org/v3")]).unwrap();
        wait_until("the policy is enforced", NEW_KIND_TIMEOUT, || !answers(&netns(agents, "client"), web));
        assert!(run(&mut agents.control().kubectl(&["get", "gnp"])).unwrap().contains("deny"));
    });
}

#[test]
fn agents_start_and_enforce_stored_policies_while_calicos_api_server_is_down() {
    on_newest("leftovers", &RANGES, &[], |agents| {
        let as_stored = |text: String| {
            text.replace("projectcalico.org", "crd.projectcalico.org").replace("name: v3", "name: v1")
        };
        define_calicos_kinds(agents, as_stored);
        let stored = "crd.projectcalico.org/v1";
        let peer = json!({"peerIP": "192.0.2.1", "asNumber": 65000, "localWorkloadSelector": "all()"});
        let service = json!({
            "group": "projectcalico.org", "version": "v3", "groupPriorityMinimum": 1500, "versionPriority": 200,
            "service": {"namespace": "default", "name": "calico-api"}, "insecureSkipTLSVerify": true,
        });
        let object = |version: &str, kind: &str, name: &str, spec: Value| json!({"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec});
        let service = object("apiregistration.k8s.io/v1", "APIService", "v3.projectcalico.org", service);
        agents.write(&[deny_all(stored), object(stored, "BGPPeer", "tor", peer), service]).unwrap();
        let lab = Lab::borrowed(&agents.name().to_string());
        wait_until("status reports the unavailable APIService", SYNC_TIMEOUT, || {
            has(&lab, "CalicoApiUnavailable")
        });

        agents.restart_as_in_pod(&"n1".parse().unwrap()).unwrap();
        agents.wait().unwrap();
        assert!(has(&lab, "CalicoApiUnavailable") && has(&lab, "UnusedObjectNotUnderstood"));
        let [web, open] =
            ["web", "open"].map(|name| agents.add_pod("n1", name, &[("app", name)]).unwrap().addresses[0]);
        agents.add_pod("n2", "client", &[]).unwrap();
        wait_until("pods work", SYNC_TIMEOUT, || answers(&netns(agents, "client"), open));
        assert!(!answers(&netns(agents, "client"), web));
        run(&mut agents.control().kubectl(&["delete", "apiservice", "v3.projectcalico.org"])).unwrap();
        wait_until("the warning ends", SYNC_TIMEOUT, || !has(&lab, "CalicoApiUnavailable"));
    });
}

#[test]
fn selectors_of_pools_peers_and_host_endpoints_see_the_labels_of_nodes() {
    on_newest("labels", &[&[], &[]], &["preset=calico"], |agents| {
        define_calicos_kinds(agents, |text| text);
        run(&mut agents.control().kubectl(&["label", "node", "n1", "rack=r1"])).unwrap();
        let object = |kind: &str, name: &str, spec: Value| json!({"apiVersion": "projectcalico.org/v3", "kind": kind, "metadata": {"name": name}, "spec": spec});
        let hosts = json!({"controllers": {"node": {"hostEndpoint": {"autoCreate": "Enabled"}}}});
        let deny = json!({"action": "Deny", "protocol": "TCP", "destination": {"ports": [7000]}});
        let policy = json!({"selector": "rack == 'r1'", "ingress": [deny, {"action": "Allow"}]});
        agents
            .write(&[
                object("IPPool", "r1", json!({"cidr": "10.7.0.0/16", "nodeSelector": "rack == 'r1'"})),
                object("IPPool", "rest", json!({"cidr": "10.8.0.0/16", "nodeSelector": "!has(rack)"})),
                object(
                    "BGPPeer",
                    "tor",
                    json!({"peerIP": "172.30.0.200", "asNumber": 65000, "nodeSelector": "has(rack)"}),
                ),
                object("KubeControllersConfiguration", "default", hosts),
                object("GlobalNetworkPolicy", "racks", policy),
            ])
            .unwrap();
        let lab = Lab::borrowed(&agents.name().to_string());
        for (node, other, pool, is_in_rack) in [("n1", "n2", "10.7.", true), ("n2", "n1", "10.8.", false)] {
            wait_until("the node follows its labels", SYNC_TIMEOUT, || {
                let blocks = lab.status(node)["networks"][0]["blocks"].to_string();
                let has_peer = lab.verb(node, &["bgp", "peers"]).stdout.contains("172.30.0.200");
                let explained =
                    lab.verb(node, &["explain", &format!("node:{other}"), &format!("node:{node}:7000")]);
                blocks.contains(pool) && has_peer == is_in_rack && explained.code == i32::from(is_in_rack)
            });
        }
    });
}

#[test]
fn no_address_comes_from_a_block_that_calico_has_given_to_a_node() {
    on_newest("affinity", &[&[]], &["preset=calico"], |agents| {
        let [definition, ..] = crate::calico_kinds::definitions();
        agents.write(&[definition]).unwrap();
        define_calicos_kinds(agents, |text| text);
        let object = |kind: &str, spec: Value| crate::calico_kinds::object(kind, "old", &spec);
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "old", "labels": {"tartan.dev/agent": "disabled"}}});
        agents
            .write(&[object("IPAMBlock", json!({"cidr": "192.168.0.0/26", "affinity": "host:old"})), node])
            .unwrap();
        let lab = Lab::borrowed(&agents.name().to_string());
        lab.end_agent("n1", nix::sys::signal::Signal::SIGTERM);
        let mut pool = object("IPPool", json!({"cidr": "192.168.0.0/25", "nodeSelector": "all()"}));
        pool["apiVersion"] = "projectcalico.org/v3".into();
        agents.write(&[pool]).unwrap();
        lab.start_agent("n1");
        wait_until("the agent warns, and has a block of the pool", SYNC_TIMEOUT, || {
            has(&lab, "IpPoolSharedWithCalico")
                && lab.status("n1")["networks"][0]["blocks"].to_string().contains("192.168.")
        });
        let address = agents.add_pod("n1", "web", &[]).unwrap().addresses[0];
        assert!("192.168.0.64/26".parse::<tartan_model::Cidr>().unwrap().contains(address), "{address}");
        let patch = json!({"spec": {"nodeSelector": "tartan.dev/agent == 'disabled'"}}).to_string();
        run(&mut agents.control().kubectl(&[
            "patch",
            "ippools.projectcalico.org",
            "old",
            "--type=merge",
            "--patch",
            &patch,
        ]))
        .unwrap();
        wait_until("a pool that selects only Calico's nodes is not shared", SYNC_TIMEOUT, || {
            !has(&lab, "IpPoolSharedWithCalico")
        });
    });
}

/// The lab has no kube-proxy, so the test itself adds kube-proxy's rule that masquerades clients outside its `clusterCIDR`.
#[test]
fn explain_denies_a_service_if_kube_proxy_hides_the_allowed_client() {
    on_newest("masqueraded", &RANGES, &[], |agents| {
        let web = agents.add_pod("n1", "web", &[("app", "web")]).unwrap().addresses[0];
        agents.add_pod("n2", "friend", &[("app", "friend")]).unwrap();
        let service = json!({
            "apiVersion": "v1", "kind": "Service", "metadata": {"name": "web", "namespace": "default"},
            "spec": {"ports": [{"port": 80}]},
        });
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
            "metadata": {"name": "web", "namespace": "default", "labels": {"kubernetes.io/service-name": "web"}},
            "endpoints": [{"addresses": [web]}], "ports": [{"port": 80}],
        });
        agents.write(&[only_from("friend"), service, slice]).unwrap();
        let words = ["get", "service", "web", "--output=jsonpath={.spec.clusterIP}"];
        let address = run(&mut agents.control().kubectl(&words)).unwrap();
        let lab = Lab::borrowed(&agents.name().to_string());
        let explain = |client: &str| lab.verb("n2", &["explain", client, &format!("{address}:80")]);
        wait_until("the policy is known", SYNC_TIMEOUT, || explain("node:n2").code == 1);
        assert_eq!(explain("default/friend").code, 0);
        for name in ["web.default:80", "web.default.svc.cluster.local:80"] {
            let codes =
                ["node:n2", "default/friend"].map(|client| lab.verb("n2", &["explain", client, name]).code);
            assert_eq!(codes, [1, 0], "{name}");
        }

        let rules = format!(
            "for chain in KUBE-SERVICES KUBE-SVC-WEB KUBE-MARK-MASQ; do iptables -t nat -N $chain; done
             iptables -t nat -A PREROUTING -j KUBE-SERVICES
             iptables -t nat -A KUBE-SERVICES -d {address} -p tcp --dport 80 -j KUBE-SVC-WEB
             iptables -t nat -A KUBE-SVC-WEB ! -s 192.168.0.0/16 -d {address} -p tcp --dport 80 -j KUBE-MARK-MASQ"
        );
        lab.on_node("n2", &["sh", "-ec", &rules]);
        wait_until("explain denies the connection, and names the range", SYNC_TIMEOUT, || {
            let explained = explain("default/friend");
            explained.code == 1 && explained.stdout.contains("clusterCIDR 192.168.0.0/16")
        });
        assert_eq!(lab.verb("n2", &["explain", "default/friend", "default/web:80"]).code, 0);
    });
}

//! Tests of Calico, Kubernetes and Istio policies whose CRDs are installed after the agents start.

use std::fs;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};
use tartan_kubernetes::{Agents, run};
use tartan_objects::istio::{GATEWAY_NAME, HBONE, MANAGED, USE_WAYPOINT};
use tartan_scenarios::{Lab, holds_within, inside, run as run_program, wait_until};

use crate::stage::{RANGES, SYNC_TIMEOUT, answers, netns, on_1_20, on_newest, wait_until_full};

const DEFINITIONS: &str = include_str!("../../../../deploy/calico-crds.yaml");
/// The API group in which Calico stores its objects when its own API server serves them.
const STORAGE_GROUP: &str = "crd.projectcalico.org";
/// Maximum time until agents notice a new kind. It is long because agents poll for missing kinds with exponential backoff.
const NEW_KIND_TIMEOUT: Duration = Duration::from_secs(150);

/// Returns the CRDs that `tartan manifest --calico-crds` prints, plus a CRD for Calico's NetworkPolicy in
/// `crd.projectcalico.org`.
fn definitions() -> Vec<Value> {
    let mut definitions: Vec<Value> = serde_saphyr::from_multiple(DEFINITIONS).unwrap();
    let is_it = |definition: &&Value| definition["metadata"]["name"] == "networkpolicies.projectcalico.org";
    let mut kept = definitions.iter().find(is_it).unwrap().clone();
    kept["metadata"]["name"] = json!(format!("networkpolicies.{STORAGE_GROUP}"));
    kept["spec"]["group"] = json!(STORAGE_GROUP);
    kept["spec"]["versions"][0]["name"] = json!("v1");
    definitions.push(kept);
    definitions
}

/// Returns a Calico NetworkPolicy that allows ingress to the `web` pods only from pods whose `app` label has the given value.
fn only_from(app: &str, version: &str, name: &str) -> Value {
    let rule = json!({"action": "Allow", "source": {"selector": format!("app == '{app}'")}});
    json!({
        "apiVersion": version,
        "kind": "NetworkPolicy",
        "metadata": {"name": name, "namespace": "default"},
        "spec": {"tier": "default", "selector": "app == 'web'", "ingress": [rule]},
    })
}

/// Returns a cluster-scoped object named `first`.
fn global(kind: &str, version: &str, spec: &Value) -> Value {
    json!({"apiVersion": version, "kind": kind, "metadata": {"name": "first"}, "spec": spec})
}

fn check_policies_of_late_kinds(agents: &Agents) {
    // Install the CRDs first: agents poll for missing kinds with exponential backoff, so any delay makes the wait longer.
    agents.write(&definitions()).unwrap();
    let web = agents.add_pod("n1", "web", &[("app", "web")]).unwrap().addresses[0];
    agents.add_pod("n2", "friend", &[("app", "friend")]).unwrap();
    agents.add_pod("n2", "foe", &[("app", "foe")]).unwrap();
    wait_until_full(agents);
    let verdicts = || ["friend", "foe"].map(|pod| answers(&netns(agents, pod), web));
    let write = |objects: &[Value]| {
        wait_until("the kinds are served", SYNC_TIMEOUT, || agents.write(objects).is_ok());
    };

    write(&[only_from("friend", &format!("{STORAGE_GROUP}/v1"), "default.to-web")]);
    wait_until("the policy is enforced", NEW_KIND_TIMEOUT, || verdicts() == [true, false]);
    write(&[only_from("foe", "projectcalico.org/v3", "to-web")]);
    wait_until("the policy of the same name in the newer group replaces it", NEW_KIND_TIMEOUT, || {
        verdicts() == [false, true]
    });
    let delete = ["delete", "networkpolicies.projectcalico.org", "to-web"];
    run(&mut agents.control().kubectl(&delete)).unwrap();
    wait_until("the policy in the older group is enforced again", SYNC_TIMEOUT, || {
        verdicts() == [true, false]
    });

    let foe = json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "foe"}}});
    let accept = json!({"action": "Accept", "from": [{"pods": foe}]});
    let subject = json!({"namespaces": {}});
    let spec = json!({"tier": "Admin", "priority": 1, "subject": subject, "ingress": [accept]});
    write(&[global("ClusterNetworkPolicy", "policy.networking.k8s.io/v1alpha2", &spec)]);
    wait_until("the ClusterNetworkPolicy also allows the foe", NEW_KIND_TIMEOUT, || {
        verdicts() == [true, true]
    });

    let closed = json!({"tier": "first", "selector": "app == 'web'", "ingress": [{"action": "Deny"}]});
    let calico = "projectcalico.org/v3";
    write(&[global("Tier", calico, &json!({"order": 1})), global("GlobalNetworkPolicy", calico, &closed)]);
    wait_until("the first tier denies both pods", NEW_KIND_TIMEOUT, || verdicts() == [false, false]);
}

#[test]
fn late_kinds_are_enforced_and_deduplicated_across_api_groups() {
    on_newest("policies", &RANGES, &[], check_policies_of_late_kinds);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn late_kinds_are_enforced_on_kubernetes_1_20() {
    on_1_20("policies", &RANGES, check_policies_of_late_kinds);
}

/// Returns a minimal CRD for another project's policy kind.
fn foreign_definition(api_version: &str, kind: &str, scope: &str) -> Value {
    let (group, version) = api_version.split_once('/').unwrap();
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let version =
        json!({"name": version, "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}});
    let plural = kind.to_lowercase().replace("policy", "policies").replace("entry", "entries");
    // The API server requires this annotation in groups below `k8s.io`.
    let annotations = json!({"api-approved.kubernetes.io": "unapproved, only for tests"});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{group}"), "annotations": annotations},
        "spec": {"group": group, "scope": scope, "names": {"kind": kind, "plural": plural}, "versions": [version]},
    })
}

#[test]
fn admin_policies_select_pods_and_nodes() {
    const VERSION: &str = "policy.networking.k8s.io/v1alpha1";
    const KINDS: [&str; 2] = ["AdminNetworkPolicy", "BaselineAdminNetworkPolicy"];
    on_newest("admin", &RANGES, &[], |agents| {
        agents.write(&KINDS.map(|kind| foreign_definition(VERSION, kind, "Cluster"))).unwrap();
        let web = agents.add_pod("n1", "web", &[("app", "web")]).unwrap().addresses[0];
        agents.add_pod("n2", "friend", &[("app", "friend")]).unwrap();
        agents.add_pod("n2", "foe", &[]).unwrap();
        wait_until_full(agents);
        let write = |kind: &str, mut spec: Value| {
            spec["subject"] = json!({"namespaces": {}});
            let object =
                json!({"apiVersion": VERSION, "kind": kind, "metadata": {"name": "default"}, "spec": spec});
            wait_until("the kind is served", SYNC_TIMEOUT, || {
                agents.write(std::slice::from_ref(&object)).is_ok()
            });
        };
        let verdicts = || ["friend", "foe"].map(|pod| connects(agents, pod, web));
        write(KINDS[1], json!({"ingress": [{"action": "Deny", "from": [{"namespaces": {}}]}]}));
        wait_until("the baseline denies both pods", NEW_KIND_TIMEOUT, || verdicts() == [false, false]);

        let friend = json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "friend"}}});
        let ingress = json!([{"action": "Allow", "from": [{"pods": friend}]}]);
        let egress = json!([{"action": "Deny", "to": [{"nodes": {"matchLabels": {"role": "vault"}}}]}]);
        write(KINDS[0], json!({"priority": 1, "ingress": ingress, "egress": egress}));
        wait_until("the admin policy allows one pod", NEW_KIND_TIMEOUT, || verdicts() == [true, false]);
        let n2 = Path::new(tartan_kernel::netns::DIRECTORY).join(agents.name().netns("n2"));
        let _listener = inside(&n2, || TcpListener::bind("172.30.0.3:80")).unwrap();
        let reaches_n2 = || connects(agents, "web", [172, 30, 0, 3].into());
        wait_until("the pod reaches the other node", SYNC_TIMEOUT, reaches_n2);
        run(&mut agents.control().kubectl(&["label", "node", "n2", "role=vault"])).unwrap();
        wait_until("the node is selected", SYNC_TIMEOUT, || !reaches_n2());
    });
}

/// Returns true if the pod can open a TCP connection to port 80 of `to`.
fn connects(agents: &Agents, pod: &str, to: IpAddr) -> bool {
    let server = SocketAddr::new(to, 80);
    inside(&netns(agents, pod), || TcpStream::connect_timeout(&server, Duration::from_millis(200)).is_ok())
}

#[test]
fn istio_policies_are_enforced_in_a_service_mesh() {
    on_newest("istio", &RANGES, &["serviceMesh=true"], |agents| {
        // Istio before 1.22 serves only this version.
        agents
            .write(&[foreign_definition("security.istio.io/v1beta1", "AuthorizationPolicy", "Namespaced")])
            .unwrap();
        let web = agents.add_pod("n1", "web", &[("app", "web")]).unwrap().addresses[0];
        let friend = agents.add_pod("n2", "friend", &[]).unwrap().addresses[0];
        agents.add_pod("n2", "foe", &[]).unwrap();
        wait_until_full(agents);
        let policy = json!({
            "apiVersion": "security.istio.io/v1beta1",
            "kind": "AuthorizationPolicy",
            "metadata": {"name": "to-web", "namespace": "default"},
            "spec": {
                "selector": {"matchLabels": {"app": "web"}},
                "rules": [{"from": [{"source": {"ipBlocks": [friend]}}]}],
            },
        });
        wait_until("the kind is served", SYNC_TIMEOUT, || {
            agents.write(std::slice::from_ref(&policy)).is_ok()
        });
        let verdicts = || ["friend", "foe"].map(|pod| connects(agents, pod, web));
        wait_until("the policy is enforced", NEW_KIND_TIMEOUT, || verdicts() == [true, false]);
        assert!(answers(&netns(agents, "foe"), web), "Istio policies apply only to TCP");
        run(&mut agents.control().kubectl(&["delete", "authorizationpolicies", "to-web"])).unwrap();
        wait_until("both pods are allowed again", SYNC_TIMEOUT, || verdicts() == [true; 2]);
    });
}

#[test]
fn a_waypoint_that_leads_to_a_denied_server_is_closed_without_a_service_mesh() {
    on_newest("routes", &RANGES, &[], |agents| {
        agents.write(&[foreign_definition("networking.istio.io/v1", "ServiceEntry", "Namespaced")]).unwrap();
        let labels = [MANAGED, (GATEWAY_NAME, "waypoint")];
        let waypoint = agents.add_pod("n1", "waypoint", &labels).unwrap().addresses[0];
        agents.add_pod("n2", "client", &[("app", "client"), ("istio.io/dataplane-mode", "ambient")]).unwrap();
        wait_until_full(agents);
        let tunnel = SocketAddr::new(waypoint, HBONE);
        let _listener = inside(&netns(agents, "waypoint"), || TcpListener::bind(tunnel)).unwrap();
        let connect = || TcpStream::connect_timeout(&tunnel, Duration::from_millis(200)).is_ok();
        let is_open = || inside(&netns(agents, "client"), connect);
        let allowed = json!({"to": [{"ipBlock": {"cidr": "0.0.0.0/0", "except": ["192.0.2.0/24"]}}]});
        let policy = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
            "metadata": {"name": "out", "namespace": "default"},
            "spec": {"podSelector": {"matchLabels": {"app": "client"}}, "policyTypes": ["Egress"], "egress": [allowed]},
        });
        let entry = |address: &str| {
            json!({
                "apiVersion": "networking.istio.io/v1", "kind": "ServiceEntry",
                "metadata": {"name": "out", "namespace": "default", "labels": {USE_WAYPOINT: "waypoint"}},
                "spec": {"ports": [{"number": 80}], "resolution": "STATIC", "endpoints": [{"address": address}]},
            })
        };
        agents.write(&[policy]).unwrap();
        wait_until("the kind is served", SYNC_TIMEOUT, || agents.write(&[entry("192.0.2.1")]).is_ok());
        wait_until("the waypoint is closed", NEW_KIND_TIMEOUT, || !is_open());
        agents.write(&[entry("198.51.100.1")]).unwrap();
        wait_until("the waypoint is open", SYNC_TIMEOUT, is_open);
    });
}

/// The example in `docs/examples/tiers` must give the same verdicts as with the other stores (see
/// `lab/scenarios/tests/policy/tiers.rs`).
#[test]
fn tiers_example_gives_the_same_verdicts_as_other_stores() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/examples/tiers");
    let read = |path: PathBuf| -> Vec<Value> {
        serde_saphyr::from_multiple(&fs::read_to_string(path).unwrap()).unwrap()
    };
    let files = fs::read_dir(&folder).unwrap().map(|entry| entry.unwrap().path());
    let objects = files.filter(|path| path.is_file()).flat_map(read);
    let (pods, mut others): (Vec<Value>, Vec<Value>) = objects.partition(|object| object["kind"] == "Pod");
    let namespaces = others.iter().filter(|object| object["kind"] == "Namespace");
    let account = |namespace: &Value| {
        let metadata = json!({"name": "default", "namespace": namespace["metadata"]["name"]});
        json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata})
    };
    // The API server rejects pods in a namespace that has no default service account.
    let accounts: Vec<Value> = namespaces.map(account).collect();
    others.extend(accounts);
    on_newest("tiers", &RANGES, &[], |agents| {
        agents.write(&definitions()).unwrap();
        wait_until("the kinds are served", SYNC_TIMEOUT, || agents.write(&others).is_ok());
        for (pod, node) in pods.iter().zip(["n1", "n2"].into_iter().cycle()) {
            let metadata = &pod["metadata"];
            let [namespace, name] = ["namespace", "name"].map(|key| metadata[key].as_str().unwrap());
            let labels = metadata["labels"].as_object().unwrap().iter();
            let labels: Vec<(&str, &str)> =
                labels.map(|(key, value)| (key.as_str(), value.as_str().unwrap())).collect();
            let pod = agents.add_pod(node, &format!("{namespace}/{name}"), &labels).unwrap();
            // `orders` is the only pod in the example that is the backend of a Service.
            if name == "orders" {
                write_endpoint(agents, pod.addresses[0]);
            }
        }
        // Restart the agents, so that they immediately look for the kinds that were missing before.
        let lab = agents.name().to_string();
        let fault = |words: &[&str]| {
            run_program("tartan", [&["lab", "--name", &lab, "fault"][..], words].concat()).ok();
        };
        ["n1", "n2"].into_iter().for_each(|node| fault(&["add", "stop", node]));
        fault(&["clear"]);
        let expected = folder.join("tests/verdicts.yaml");
        let words = ["--lab", &lab, "--node", "n1", "policy", "test", expected.to_str().unwrap()];
        let test = || run_program("tartan", words);
        holds_within(SYNC_TIMEOUT, || test().code == 0);
        test().ok();
    });
}

/// Writes the EndpointSlice of the Service `data/orders`, as the controller would. Falls back to an Endpoints object, because
/// Kubernetes 1.20 does not serve `discovery.k8s.io/v1`.
fn write_endpoint(agents: &Agents, address: IpAddr) {
    let labels = json!({"kubernetes.io/service-name": "orders"});
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": "orders-1", "namespace": "data", "labels": labels},
        "addressType": "IPv4",
        "endpoints": [{"addresses": [address]}],
        "ports": [{"name": "", "port": 5432, "protocol": "TCP"}],
    });
    let endpoints = json!({
        "apiVersion": "v1",
        "kind": "Endpoints",
        "metadata": {"name": "orders", "namespace": "data"},
        "subsets": [{"addresses": [{"ip": address}], "ports": [{"port": 5432, "protocol": "TCP"}]}],
    });
    agents.write(&[slice]).or_else(|_| agents.write(&[endpoints])).unwrap();
}

/// Returns the CRDs of `tartan manifest --calico-crds` for these Calico resources, moved to `crd.projectcalico.org`.
fn stored_definitions(plurals: &[&str]) -> Vec<Value> {
    let text = DEFINITIONS.replace("projectcalico.org", STORAGE_GROUP).replace("name: v3", "name: v1");
    let mut definitions: Vec<Value> = serde_saphyr::from_multiple(&text).unwrap();
    definitions
        .retain(|definition| plurals.iter().any(|plural| definition["spec"]["names"]["plural"] == *plural));
    definitions
}

#[test]
fn stored_objects_have_the_meaning_that_felix_gives_them() {
    on_newest("stored", &RANGES, &[], |agents| {
        agents.write(&stored_definitions(&["globalnetworkpolicies", "globalnetworksets"])).unwrap();
        let web = agents.add_pod("n1", "web", &[("app", "web")]).unwrap().addresses[0];
        let friend = agents.add_pod("n2", "friend", &[]).unwrap().addresses[0];
        let foe = agents.add_pod("n2", "foe", &[]).unwrap().addresses[0];
        wait_until_full(agents);
        let stored = |kind: &str, name: &str, spec: Value| {
            let mut object = global(kind, "crd.projectcalico.org/v1", &spec);
            object["metadata"]["name"] = name.into();
            object
        };
        let mut set = stored("GlobalNetworkSet", "blocked", json!({"nets": [format!("{foe}/32")]}));
        set["metadata"]["annotations"] =
            json!({"projectcalico.org/metadata": r#"{"labels":{"list":"blocked"}}"#});
        let policy = |name, rule: Value| {
            stored(
                "GlobalNetworkPolicy",
                name,
                json!({"selector": "app == 'web'", "order": 5, "ingress": [rule]}),
            )
        };
        let deny =
            policy("default.z", json!({"action": "Deny", "source": {"selector": "list == 'blocked'"}}));
        let objects = [set, deny, policy("m", json!({"action": "Allow"}))];
        wait_until("the kinds are served", SYNC_TIMEOUT, || agents.write(&objects).is_ok());
        let verdicts = || {
            [("friend", web), ("foe", web), ("web", friend)]
                .map(|(client, server)| connects(agents, client, server))
        };
        wait_until("the set and the egress are denied", NEW_KIND_TIMEOUT, || {
            verdicts() == [true, false, false]
        });
        let lab = Lab::borrowed(&agents.name().to_string());
        let types = || lab.ask("n1", &["get", "globalnetworkpolicy", "m"]).to_string();
        assert!(types().contains(r#""types":["Ingress","Egress"]"#), "{}", types());

        // Neither a further network nor the retired value changes what a policy means.
        let spec = json!({"preset": "canal", "pools": [{"cidr": "10.77.0.0/16"}], "vxlan": {"vni": 7}});
        crate::changes::edit(agents, &json!({"missingPolicyTypes": "fromRules"}));
        let mut second = crate::stage::network(&spec);
        second["metadata"]["name"] = "second".into();
        agents.write(&[second]).unwrap();
        wait_until("n1 has a block of the second network", SYNC_TIMEOUT, || {
            lab.blocks("n1", "n1").iter().any(|block| block.starts_with("10.77."))
        });
        assert_eq!(verdicts(), [true, false, false]);
    });
}

#[test]
#[expect(clippy::disallowed_methods, reason = "a change carries the time of its start")]
fn annotated_policies_wait_for_each_other_and_empty_domains_are_reported() {
    on_newest("change", &RANGES, &[], |agents| {
        agents.write(&definitions()).unwrap();
        let web = agents.add_pod("n1", "web", &[("app", "web")]).unwrap().addresses[0];
        agents.add_pod("n2", "friend", &[("app", "friend")]).unwrap();
        agents.add_pod("n2", "foe", &[("app", "foe")]).unwrap();
        wait_until_full(agents);
        let lab = Lab::borrowed(&agents.name().to_string());
        let mut emptied = only_from("nobody", "projectcalico.org/v3", "emptied");
        emptied["spec"] = json!({"selector": "app == 'web'", "egress": [{"action": "Allow", "destination": {"domains": null}}]});
        let file = lab.file("n1", "emptied.json");
        fs::write(&file, emptied.to_string()).unwrap();
        let create = ["create", "--filename", file.to_str().unwrap()];
        wait_until("the kinds are served", SYNC_TIMEOUT, || {
            run(&mut agents.control().kubectl(&create)).is_ok()
        });
        for node in ["n1", "n2"] {
            wait_until("the rule is reported", NEW_KIND_TIMEOUT, || {
                lab.status(node)["conditions"].to_string().contains("domains is empty")
            });
        }

        let mark = format!("{}/2", std::time::UNIX_EPOCH.elapsed().unwrap().as_millis());
        let write = |app| {
            let mut policy = only_from(app, "projectcalico.org/v3", app);
            policy["metadata"]["annotations"] = json!({"tartan.dev/change": mark});
            agents.write(&[policy]).unwrap();
        };
        write("nobody");
        std::thread::sleep(Duration::from_secs(1));
        assert!(connects(agents, "friend", web), "the first part is not enforced alone");
        write("friend");
        wait_until("both parts are enforced", SYNC_TIMEOUT, || !connects(agents, "foe", web));
        assert!(connects(agents, "friend", web));
    });
}

#[test]
fn the_resolvers_of_rke2_and_kubespray_are_trusted() {
    on_newest("resolvers", &RANGES, &[], |agents| {
        let names = ["dashboard", "coredns", "rke2-coredns-rke2-coredns"];
        let [other, kubespray, rke2] = names.map(|name| {
            let words = [
                "--namespace=kube-system",
                "create",
                "service",
                "clusterip",
                name,
                "--tcp=53",
                "--output=jsonpath={.spec.clusterIP}",
            ];
            run(&mut agents.control().kubectl(&words)).unwrap().trim().parse::<IpAddr>().unwrap()
        });
        let lab = Lab::borrowed(&agents.name().to_string());
        let mut network = lab.ask("n1", &["get", "clusternetwork"])[0].take();
        network["spec"]["trustedResolvers"] = json!(["192.0.2.53"]);
        let file = lab.file("n1", "network.json");
        fs::write(&file, network.to_string()).unwrap();
        let expected = format!("trustedResolvers [{kubespray}, {rke2}, 169.254.20.10, 169.254.25.10] ->");
        wait_until(&format!("{expected}, without {other}"), SYNC_TIMEOUT, || {
            lab.verb("n1", &["plan", "-f", file.to_str().unwrap()]).stdout.contains(&expected)
        });
    });
}

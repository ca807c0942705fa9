//! Tests with files from Calico clusters: `tartan import calico`, and which objects are accepted or rejected.

use std::process::Command;

use serde_json::{Value, json};

use crate::harness::{Agent, RunResult, run};

fn reading(words: &str, input: &str) -> RunResult {
    run(Command::new(env!("CARGO_BIN_EXE_tartan")).args(words.split(' ')), input)
}

fn object(kind: &str, name: &str, spec: &str) -> String {
    let version = if kind == "Installation" { "operator.tigera.io/v1" } else { "projectcalico.org/v3" };
    format!("---\n{{apiVersion: {version}, kind: {kind}, metadata: {{name: {name}}}, spec: {spec}}}\n")
}

/// Runs `tartan import calico` on the objects. Returns the ClusterNetwork's `spec`, and the report from standard error.
#[track_caller]
fn import(objects: &[String]) -> (Value, String) {
    let ran = reading("import calico -o json", &objects.concat());
    assert_eq!(ran.code, 0, "{ran:?}");
    (serde_json::from_str::<Value>(&ran.stdout).unwrap()["spec"].take(), ran.stderr)
}

#[test]
fn canal_becomes_its_preset_and_keeps_its_encryption() {
    let config = |backend: &str| {
        let conf = json!({"Network": "10.42.0.0/16", "Backend": {"Type": backend}}).to_string();
        let data = json!({"net-conf.json": conf, "masquerade": "false", "veth_mtu": "0"});
        format!(
            "---\n{}\n",
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "canal-config"}, "data": data})
        )
    };
    let (spec, _) = import(&[config("vxlan")]);
    assert_eq!(
        json!([spec["preset"], spec["pools"][0]["cidr"], spec["masquerade"], spec["encryption"]]),
        json!(["canal", "10.42.0.0/16", false, null])
    );
    assert_eq!(import(&[config("wireguard")]).0["encryption"], "required");
    let pod = json!({"containers": [{"env": [{"name": "FELIX_WIREGUARDENABLED", "value": "1"}]}]});
    let daemon_set = json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "canal"}, "spec": {"template": {"spec": pod}}});
    assert_eq!(import(&[config("vxlan"), format!("---\n{daemon_set}\n")]).0["paths"], json!(["wireguard"]));
}

#[test]
fn a_felix_setting_warns_unless_tartan_behaves_that_way() {
    for (action, is_silent) in [("Drop", false), ("Accept", true)] {
        let spec = format!("{{defaultEndpointToHostAction: {action}}}");
        let ran = reading("policy lint -f -", &object("FelixConfiguration", "default", &spec));
        assert_eq!(!ran.stderr.contains("has no effect"), is_silent, "{ran:?}");
    }
}

#[test]
fn cni_directories_are_named_and_only_listed_values_count_as_defaults() {
    let (_, report) = import(&[
        object("Installation", "default", "{cni: {type: Calico, binDir: /var/lib/cni/bin}}"),
        object(
            "FelixConfiguration",
            "default",
            "{xdpEnabled: false, bpfEnforceRPF: Disabled, defaultEndpointToHostAction: Drop}",
        ),
    ]);
    assert!(
        report.contains("--set cniBinDir=/var/lib/cni/bin") && !report.contains("Calico's default"),
        "{report}"
    );
}

#[test]
fn an_export_becomes_a_network_and_a_report() {
    let (spec, report) = import(&[
        object("IPPool", "pods", "{cidr: 192.168.0.0/16, ipipMode: CrossSubnet, natOutgoing: true}"),
        object("IPPool", "office", "{cidr: 192.0.2.0/24, disabled: true}"),
        object("BGPConfiguration", "default", "{asNumber: 64600, logSeverityScreen: Debug}"),
        object("FelixConfiguration", "default", "{wireguardEnabled: true, prometheusMetricsEnabled: true}"),
        object(
            "Installation",
            "default",
            "{variant: Calico, calicoNetwork: {mtu: 1480, hostPorts: Enabled}}",
        ),
        object("GlobalNetworkPolicy", "all", "{ingress: [{action: Allow}]}"),
        object(
            "GlobalNetworkPolicy",
            "dns",
            "{egress: [{action: Deny, destination: {domains: [example.org]}}]}",
        ),
    ]);
    let expected = json!({
        "preset": "calico", "pools": [{"cidr": "192.168.0.0/16", "blockSize": 26}], "paths": ["wireguard"],
        "masquerade": true, "masqueradeExempt": ["192.0.2.0/24"], "encryption": "required", "authentication": "nodeKeys",
    });
    for (key, value) in expected.as_object().unwrap() {
        assert_eq!(spec[key], *value, "{key}");
    }
    assert_eq!(
        (&spec["vxlan"]["port"], &spec["bgp"]["asNumber"], spec.get("mtu")),
        (&json!(4789), &json!(64600), Some(&json!(1456)))
    );
    for start in [
        "kept: IPPool/pods natOutgoing=true",
        "kept: 1 GlobalNetworkPolicy",
        "changed: IPPool/pods ipipMode=CrossSubnet: VXLAN replaces",
        "changed: FelixConfiguration/default wireguardEnabled=true",
        "changed: Installation/default calicoNetwork.mtu=1480",
        "without effect: FelixConfiguration/default prometheusMetricsEnabled=true: set `metrics_listen`",
        "without effect: GlobalNetworkPolicy/dns: Tartan rejects this object: standard input:14:",
        "ports to open between nodes: 179/tcp (BGP), 3784/udp (BFD), 8473/udp (encryption), 8477/udp (encryption), ICMP",
    ] {
        assert!(report.lines().any(|line| line.starts_with(start)), "{start}\n{report}");
    }
}

#[test]
fn an_installation_is_enough() {
    let network = "{bgp: Disabled, mtu: 1400, ipPools: [{cidr: 10.48.0.0/21, encapsulation: VXLAN, nodeSelector: all()}]}";
    let installation = object("Installation", "default", &format!("{{calicoNetwork: {network}}}"));
    let (spec, report) =
        import(&[installation.clone(), object("FelixConfiguration", "default", "{vxlanPort: 4790}")]);
    let expected = json!({
        "preset": "calico", "pools": [{"cidr": "10.48.0.0/21", "blockSize": 26}], "fabric": "overlay", "paths": ["vxlan"],
        "vxlan": {"vni": 4096, "port": 4790}, "masquerade": true, "mtu": 1400, "egressToNode": "policy", "nodeSourceAddress": "uplink",
    });
    assert_eq!(spec, expected);
    assert!(
        report.ends_with("ports to open between nodes: 4790/udp (VXLAN), ICMP echo (probes)\n"),
        "{report}"
    );
    assert!(reading("apply -f -", &installation).stderr.contains("tartan import calico"));
}

#[test]
fn an_import_needs_valid_objects_of_calico() {
    for (input, reason) in [
        ("{apiVersion: v1, kind: Namespace, metadata: {name: a}}".to_owned(), "found no objects of Calico"),
        (object("IPPool", "pods", "{cidr: ten}"), "IPPool/pods"),
        (
            object(
                "Installation",
                "default",
                "{calicoNetwork: {ipPools: [{cidr: 10.0.0.0/16, encapsulation: GRE}]}}",
            ),
            "GRE",
        ),
        ("kind: [".to_owned(), "standard input:"),
    ] {
        let ran = reading("import calico", &input);
        assert!(ran.code == 2 && ran.stdout.is_empty() && ran.stderr.contains(reason), "{ran:?}");
    }
}

#[test]
fn objects_are_accepted_and_rejected_as_by_calico() {
    let network = "{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, spec: {preset: calico},
        metadata: {name: default, labels: {team: net}, annotations: {a: b}, uid: '1', resourceVersion: '2'}}";
    let policy = |spec: &str| object("GlobalNetworkPolicy", "policy", spec);
    for (text, refusal) in [
        (network.to_owned(), None),
        (object("BGPConfiguration", "default", "{serviceExternalIPs: [{cidr: 198.51.100.7}]}"), None),
        (object("BGPConfiguration", "default", "{serviceLoadBalancerAggregation: Disabled}"), None),
        (policy("{egress: [{action: Allow, destination: {domains: [example.org]}}]}"), None),
        (object("GlobalNetworkSet", "set", "{allowedEgressDomains: [example.org]}"), None),
        (
            policy("{egress: [{action: Deny, destination: {domains: [example.org]}}]}"),
            Some("the action Allow"),
        ),
        (
            policy("{egress: [{action: Allow, destination: {domains: ['https://example.org']}}]}"),
            Some("without a scheme"),
        ),
        (object("Tier", "default", "{order: 10, defaultAction: Pass}"), Some("built-in tier")),
        (
            policy("{ingress: [{action: Deny, ipVersion: 6, source: {nets: [192.0.2.0/24]}}]}"),
            Some("can match nothing"),
        ),
        (
            object("IPPool", "mixed", "{cidr: 10.9.0.0/16, allowedUses: [Workload, LoadBalancer]}"),
            Some("separate pool"),
        ),
    ] {
        let ran = reading("policy lint -f -", &text);
        assert_eq!(ran.code, if refusal.is_some() { 2 } else { 0 }, "{text}: {ran:?}");
        assert!(ran.stderr.contains(refusal.unwrap_or_default()), "{text}: {ran:?}");
    }
}

#[test]
fn verdicts_on_files_use_the_addresses_of_pods() {
    let agent = Agent::new();
    let policy = object(
        "GlobalNetworkPolicy",
        "g",
        "{egress: [{action: Deny, destination: {nets: [10.244.5.0/24]}}, {action: Allow}]}",
    );
    let test = |status: &str, verdict: &str| {
        let pod = |name: &str, status: &str| {
            format!("---\n{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, status: {status}}}\n")
        };
        agent.write("all.yaml", pod("a", "{podIP: 10.244.0.2}") + &pod("b", status) + &policy);
        let words = format!("policy test -f {} -", agent.path("all.yaml").display());
        reading(&words, &format!("[{{from: a, to: 'b:80', verdict: {verdict}}}]"))
    };
    assert_eq!(test("{podIPs: [{ip: 10.244.5.2}]}", "deny").code, 0);
    assert_eq!(test("{podIPs: [{ip: 10.244.6.2}]}", "allow").code, 0);
    let unknown = test("{}", "allow");
    assert!(unknown.stderr.contains("address"), "{unknown:?}");
}

#[test]
fn verdicts_on_files_use_the_labels_and_addresses_of_nodes() {
    let agent = Agent::new();
    let cluster = "
- {apiVersion: v1, kind: Pod, metadata: {name: a}}
- {apiVersion: v1, kind: Pod, metadata: {name: b}}
- apiVersion: policy.networking.k8s.io/v1alpha1
  kind: AdminNetworkPolicy
  metadata: {name: vaults}
  spec: {priority: 1, subject: {namespaces: {}}, egress: [{action: Deny, to: [{nodes: {matchLabels: {role: vault}}}]}]}
";
    let nodes = "
- apiVersion: v1
  kind: Node
  metadata: {name: n1, labels: {role: vault}}
  status: {addresses: [{type: Hostname, address: n1}, {type: InternalIP, address: 172.30.0.1}, {type: InternalIP, address: 'fd00:30::1'}]}
- {apiVersion: v1, kind: Node, metadata: {name: n2}, status: {addresses: [{type: InternalIP, address: 172.30.0.2}]}}
- {apiVersion: v1, kind: Node, metadata: {name: n3, labels: {role: vault}},
   status: {addresses: [{type: ExternalIP, address: 198.51.100.3}, {type: InternalIP, address: 172.30.0.3}]}}
- {apiVersion: projectcalico.org/v3, kind: Node, metadata: {name: n1}, spec: {addresses: [{address: 172.31.0.1/16}]}}
";
    let cases =
        "[{from: a, to: '172.30.0.1:22', verdict: deny}, {from: a, to: '[fd00:30::1]:22', verdict: deny},
        {from: a, to: '172.31.0.1:22', verdict: deny}, {from: a, to: 'node:n1:22', verdict: deny},
        {from: a, to: '172.30.0.2:22', verdict: allow}, {from: a, to: '198.51.100.3:22', verdict: allow},
        {from: a, to: 'b:80', verdict: allow}]";
    let test = |objects: &str, cases: &str| {
        agent.write("all.yaml", objects);
        reading(&format!("policy test -f {} -", agent.path("all.yaml").display()), cases)
    };
    let known = test(&format!("{cluster}{nodes}"), cases);
    assert!(known.code == 0 && !known.stderr.contains("warning"), "{known:?}");
    let nameless = test(&format!("{cluster}- {{apiVersion: v1, kind: Node, metadata: {{}}}}"), cases);
    assert!(nameless.code == 2 && nameless.stderr.contains("`name`"), "{nameless:?}");
    let unchecked = reading("policy lint -f -", cluster);
    assert!(unchecked.code == 0 && unchecked.stderr.contains("kubectl get nodes"), "{unchecked:?}");
    assert_eq!(reading("policy lint -f -", &format!("{cluster}{}", nodes.replace("vault", "safe"))).code, 1);
    let without_address = "- {apiVersion: v1, kind: Node, metadata: {name: n4}}";
    for objects in [cluster.to_owned(), format!("{cluster}{nodes}{without_address}")] {
        let unknown = test(&objects, "[{from: a, to: '172.30.0.4:22', verdict: allow}]");
        assert!(unknown.stderr.contains("kubectl get nodes"), "{unknown:?}");
    }
}

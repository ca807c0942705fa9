//! Tests that Calico and Kubernetes objects have the same meaning in Tartan.

use std::net::{IpAddr, TcpListener, TcpStream};
use std::time::Duration;

use tartan_scenarios::{Capture, Lab, holds_within, inside, policies, wait_until};

use crate::{WAIT_TIMEOUT, caller, put, shell, up};

#[test]
fn nodes_connect_to_pods_from_their_uplink_address() {
    let lab = up("--nodes 2 --pods 1 --family dual");
    let callers =
        |pod: &str| lab.addresses(pod).into_iter().map(|to| caller(&lab, "n1", to)).collect::<Vec<_>>();
    let own = [Some("172.30.0.1".to_owned()), Some("fd00:30::1".to_owned())];
    assert_eq!(callers("default/p2"), own);
    let rules = "[{action: Allow, source: {nets: [172.30.0.0/16]}}, {action: Allow, source: {nets: ['fd00:30::/64']}}]";
    put(
        &lab,
        "GlobalNetworkPolicy",
        "from-nodes",
        &format!("{{namespaceSelector: all(), ingress: {rules}}}"),
    );
    assert_eq!(callers("default/p2"), own);
    // Networks that were stored without `nodeSourceAddress` behave as with the value `block`.
    let mut network = lab.ask("n1", &["get", "clusternetwork", "default"])[0].take();
    assert_eq!(network["spec"]["nodeSourceAddress"], "uplink");
    network["spec"]["nodeSourceAddress"] = "block".into();
    policies::apply(&lab, &network.to_string());
    assert_eq!(callers("default/p2"), [None, None]);
}

fn admin(lab: &Lab, kind: &str, version: &str, spec: &str) {
    let head =
        format!("apiVersion: policy.networking.k8s.io/{version}, kind: {kind}, metadata: {{name: default}}");
    policies::apply(lab, &format!("{{{head}, spec: {{subject: {{namespaces: {{}}}}, {spec}}}}}"));
}

#[test]
fn policies_of_administrators_are_enforced() {
    let lab = up("--nodes 2 --pods 0");
    policies::add_pods(&lab, &["web@n1", "db@n2"]);
    let passes = || caller(&lab, "default_web", lab.addresses("default/db")[0]).is_some();
    let rule = |action: &str| format!("ingress: [{{action: {action}, from: [{{namespaces: {{}}}}]}}]");
    assert!(passes());
    admin(&lab, "BaselineAdminNetworkPolicy", "v1alpha1", &rule("Deny"));
    assert!(!passes());
    policies::apply(&lab, &policies::only_from("db", &["web"]));
    assert!(passes(), "a NetworkPolicy overrides the baseline");
    for (action, expected) in [("Deny", false), ("Pass", true)] {
        admin(&lab, "AdminNetworkPolicy", "v1alpha1", &format!("priority: 1, {}", rule(action)));
        assert_eq!(passes(), expected, "{action}");
    }

    let _listener = inside(&lab.netns("n2"), || TcpListener::bind("0.0.0.0:9000")).unwrap();
    let reaches_n2 = |from: &str| {
        let to = "172.30.0.2:9000".parse().unwrap();
        inside(&lab.netns(from), || TcpStream::connect_timeout(&to, Duration::from_millis(500)).is_ok())
    };
    let egress =
        "tier: Admin, priority: 0, egress: [{action: Deny, to: [{nodes: {matchLabels: {role: vault}}}]}]";
    admin(&lab, "ClusterNetworkPolicy", "v1alpha2", egress);
    assert!(reaches_n2("default_web"));
    for (server, found) in [("db:80", "this is pod default/db"), ("172.30.0.2:9000", "this is 172.30.0.2\n")]
    {
        let explained = lab.verb("n1", &["explain", "web", server]).stdout;
        assert!(explained.contains(&format!("wants a node with role=vault; {found}")), "{explained}");
    }
    lab.verb("n1", &["node", "label", "n2", "role=vault"]).ok();
    wait_until("the node is selected", WAIT_TIMEOUT, || !reaches_n2("default_web"));
    let in_block = format!("{}:9000", lab.blocks("n1", "n2")[0].split('/').next().unwrap());
    assert_eq!(lab.verb("n1", &["explain", "web", &in_block]).code, 1);

    // Automatic host endpoints get the same labels as in Kubernetes and Calico.
    put(
        &lab,
        "KubeControllersConfiguration",
        "default",
        "{controllers: {node: {hostEndpoint: {autoCreate: Enabled}}}}",
    );
    assert!(reaches_n2("outside"));
    let selector = "kubernetes.io/os == 'linux' && projectcalico.org/created-by == 'calico-kube-controllers'";
    put(
        &lab,
        "GlobalNetworkPolicy",
        "hosts",
        &format!("{{selector: \"{selector}\", ingress: [{{action: Deny}}]}}"),
    );
    assert!(!reaches_n2("outside"));
}

#[test]
fn disabled_pools_only_end_masquerading() {
    let lab = up("--nodes 1 --pods 1");
    put(&lab, "IPPool", "pods", "{cidr: 10.244.0.0/16, natOutgoing: true}");
    put(&lab, "IPPool", "nodes", "{cidr: 172.30.0.0/16, disabled: true}");
    put(&lab, "IPPool", "printer", "{cidr: 198.51.100.0/28, disabled: true}");
    put(&lab, "IPPool", "lb", "{cidr: 198.51.100.32/29, blockSize: 29, allowedUses: [LoadBalancer]}");
    shell(&lab, "wire", "ip route add 10.244.0.0/16 via 172.30.0.1");
    let listener = inside(&lab.netns("outside"), || TcpListener::bind("192.0.2.2:80")).unwrap();
    let source = || -> IpAddr {
        let to = listener.local_addr().unwrap();
        inside(&lab.netns("default_p1"), || TcpStream::connect_timeout(&to, WAIT_TIMEOUT)).unwrap();
        listener.accept().unwrap().1.ip()
    };
    assert_eq!(source().to_string(), "172.30.0.1");
    put(&lab, "IPPool", "office", "{cidr: 192.0.2.0/24, disabled: true}");
    assert_eq!(source(), lab.addresses("default/p1")[0]);
    let explained = lab.verb("n1", &["explain", "p1", "192.0.2.2:80"]).ok().stdout;
    assert!(explained.starts_with("allowed: "), "{explained}");
    // A wide disabled pool must not become a pod range when a pool inside it is disabled too.
    put(&lab, "IPPool", "all", "{cidr: 0.0.0.0/0, disabled: true}");
    put(&lab, "IPPool", "next", "{cidr: 10.8.0.0/16}");
    put(&lab, "IPPool", "pods", "{cidr: 10.244.0.0/16, disabled: true}");
    lab.lab(&["pod", "add", "late", "--node", "n1"]).ok();
    lab.assert_full(2, &[]);
    lab.wait_until_healthy(&["n1"]);
}

#[test]
fn packets_to_unused_service_addresses_do_not_loop() {
    let lab = up("--nodes 1 --pods 0 --family dual");
    // Only a host that routes other traffic has such loops.
    shell(&lab, "n1", "sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1");
    put(
        &lab,
        "BGPConfiguration",
        "default",
        "{serviceLoadBalancerIPs: [{cidr: 198.51.100.0/24}, {cidr: '2001:db8:1::/64'}]}",
    );
    shell(
        &lab,
        "wire",
        "ip route add 198.51.100.0/24 via 172.30.0.1; ip route add 2001:db8:1::/64 via fd00:30::1",
    );
    let arrivals = |unused: &str, node: &str| {
        let capture = Capture::start(&lab.netns_name("n1"), &["-Q", "in", "udp port 9999 or udp port 9998"]);
        // Ping the node first to resolve all neighbors, so that a routing loop would finish almost at once.
        shell(
            &lab,
            "outside",
            &format!(
                "ping -c1 -W5 {node}; bash -c 'echo >/dev/udp/{unused}/9999; sleep 0.2; echo >/dev/udp/{node}/9998'"
            ),
        );
        wait_until("the last datagram arrives", WAIT_TIMEOUT, || capture.text().contains(".9998:"));
        capture.text().matches(".9999:").count()
    };
    let both = || [arrivals("198.51.100.9", "172.30.0.1"), arrivals("2001:db8:1::9", "fd00:30::1")];
    assert_eq!(both(), [1, 1]);
    lab.lab(&["pod", "add", "p", "--node", "n1"]).ok();
    assert!(lab.verb("n1", &["explain", "p", "198.51.100.9:80"]).stdout.contains("serviceLoopPrevention"));
    put(&lab, "FelixConfiguration", "default", "{serviceLoopPrevention: Disabled}");
    assert!(both().iter().all(|count| *count > 1));
}

#[test]
fn a_failed_path_of_one_pool_is_not_blamed_on_another() {
    let lab = up("--nodes 2 --pods 0");
    put(&lab, "IPPool", "tunnelled", "{cidr: 10.7.0.0/16, vxlanMode: Always}");
    policies::add_pods(&lab, &["a@n1", "b@n2"]);
    put(&lab, "IPPool", "direct", "{cidr: 10.9.0.0/16, vxlanMode: Never}");
    put(&lab, "IPPool", "tunnelled", "{cidr: 10.7.0.0/16, vxlanMode: Always, disabled: true}");
    policies::add_pods(&lab, &["c@n1", "d@n2"]);
    lab.full_within(WAIT_TIMEOUT);
    lab.lab(&["fault", "add", "block-udp", "8472"]).ok();
    let problems = || lab.status("n1")["conditions"].to_string();
    wait_until("the tunnel's failure is reported", WAIT_TIMEOUT, || problems().contains("vxlan"));
    assert!(!holds_within(Duration::from_secs(3), || problems().contains("direct")), "{}", problems());
    for (client, server) in [("a", "b"), ("a", "d"), ("c", "b"), ("c", "d")] {
        for (client, server) in [(client, server), (server, client)] {
            let address = lab.addresses(&format!("default/{server}"))[0];
            let passes = caller(&lab, &format!("default_{client}"), address).is_some();
            assert_eq!(passes, client >= "c" && server >= "c");
            let explains = || lab.verb("n1", &["explain", client, &format!("{server}:80")]).code == 0;
            wait_until(&format!("explain agrees for {client} and {server}"), WAIT_TIMEOUT, || {
                explains() == passes
            });
        }
    }
    assert_eq!(lab.verb("n1", &["explain", "a", "node:n2:80"]).code, 1);
}

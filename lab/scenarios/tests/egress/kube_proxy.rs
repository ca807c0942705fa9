//! Tests Services with the rules that kube-proxy writes in iptables mode (kubernetes/pkg/proxy/iptables/proxier.go).
//!
//! The tests check which backend answers and which source address it sees. They also check that policies apply to the backend
//! pod and the real client.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use tartan_model::Family;
use tartan_scenarios::policies::{add_pods, apply, only_from};
use tartan_scenarios::{Lab, Place};

use crate::harness::{NO_REPLY_WAIT, REPLY_TIMEOUT, ask_port, outside, pods};

/// A NodePort that forwards to all backends of its Service.
const OPEN: u16 = 30_080;
/// A NodePort with `externalTrafficPolicy: Local`. It forwards only to the node's own pods, which see the client's address.
const LOCAL: u16 = 30_081;
/// A NodePort whose Service has `sessionAffinity: ClientIP`.
const STICKY: u16 = 30_082;
const PORTS: [u16; 3] = [OPEN, LOCAL, STICKY];

/// Number of requests to send when one of two backends is picked at random.
const REQUEST_COUNT: usize = 40;

/// The name of the pod that answered and the client address that it saw, or `None` if no pod answered.
type Answer = Option<(String, IpAddr)>;

fn by(pod: &str, caller: IpAddr) -> Answer {
    Some((format!("default/{pod}"), caller))
}

/// Sends `REQUEST_COUNT` requests, and returns the distinct answers.
fn answers(from: &Path, to: SocketAddr) -> BTreeSet<Answer> {
    (0..REQUEST_COUNT).map(|_| ask_port(from, to, REPLY_TIMEOUT)).collect()
}

/// Returns the cluster IP and port of the Service that has this NodePort.
fn service(family: Family, port: u16) -> SocketAddr {
    let number = port - OPEN + 1;
    let address = match family {
        Family::Ipv4 => IpAddr::from([10, 96, 0, number.to_be_bytes()[1]]),
        Family::Ipv6 => IpAddr::from([0xfd00, 0x96, 0, 0, 0, 0, 0, number]),
    };
    SocketAddr::new(address, 80)
}

/// Returns a node's rules in `iptables-restore` format. `own` is the index in `pods` of the node's local backend.
fn rules(family: Family, pods: [IpAddr; 2], own: usize) -> String {
    let (chains, rules): (Vec<String>, Vec<String>) =
        PORTS.iter().map(|port| rules_of_service(family, *port, pods, own)).unzip();
    format!(
        "*nat\n:KUBE-SERVICES - [0:0]\n:KUBE-NODEPORTS - [0:0]\n:KUBE-POSTROUTING - [0:0]\n\
         :KUBE-MARK-MASQ - [0:0]\n{}\
         -A PREROUTING -j KUBE-SERVICES\n\
         -A OUTPUT -j KUBE-SERVICES\n\
         -A POSTROUTING -j KUBE-POSTROUTING\n\
         -A KUBE-MARK-MASQ -j MARK --or-mark 0x4000\n\
         -A KUBE-POSTROUTING -m mark ! --mark 0x4000/0x4000 -j RETURN\n\
         -A KUBE-POSTROUTING -j MARK --xor-mark 0x4000\n\
         -A KUBE-POSTROUTING -j MASQUERADE --random-fully\n\
         {}\
         -A KUBE-SERVICES -m addrtype --dst-type LOCAL -j KUBE-NODEPORTS\n\
         COMMIT\n\
         *filter\n:KUBE-FORWARD - [0:0]\n\
         -A FORWARD -j KUBE-FORWARD\n\
         -A KUBE-FORWARD -m conntrack --ctstate INVALID -j DROP\n\
         -A KUBE-FORWARD -m mark --mark 0x4000/0x4000 -j ACCEPT\n\
         -A KUBE-FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT\n\
         COMMIT\n",
        chains.concat(),
        rules.concat()
    )
}

/// Returns the chain declarations and the rules of one Service.
fn rules_of_service(family: Family, port: u16, pods: [IpAddr; 2], own: usize) -> (String, String) {
    let all = if family == Family::Ipv4 { "10.244.0.0/16" } else { "fd00:10:244::/48" };
    let at = service(family, port).ip();
    let ends = [0, 1].map(|pod| format!("KUBE-SEP-{port}-{pod}"));
    let [first, second] = &ends;
    let names = ["SVC", "EXT", "SVL"].map(|chain| format!("KUBE-{chain}-{port}"));
    let chains = names.iter().chain(&ends).map(|chain| format!(":{chain} - [0:0]\n")).collect();
    let mut rules = format!(
        "-A KUBE-SERVICES -d {at} -p tcp -m tcp --dport 80 -j KUBE-SVC-{port}\n\
         -A KUBE-NODEPORTS -p tcp -m tcp --dport {port} -j KUBE-EXT-{port}\n\
         -A KUBE-SVL-{port} -j {}\n\
         -A KUBE-SVC-{port} ! -s {all} -d {at} -p tcp -m tcp --dport 80 -j KUBE-MARK-MASQ\n",
        ends[own]
    );
    for (end, pod) in ends.iter().zip(pods) {
        let to = SocketAddr::new(pod, 80);
        let mut remember = String::new();
        if port == STICKY {
            remember = format!("-m recent --name {end} --set ");
            let recall = format!("-m recent --name {end} --rcheck --seconds 10800 --reap");
            rules += &format!("-A KUBE-SVC-{port} {recall} -j {end}\n");
        }
        rules += &format!(
            "-A {end} -s {pod} -j KUBE-MARK-MASQ\n\
             -A {end} -p tcp {remember}-m tcp -j DNAT --to-destination {to}\n"
        );
    }
    rules += &format!(
        "-A KUBE-SVC-{port} -m statistic --mode random --probability 0.50000000000 -j {first}\n\
         -A KUBE-SVC-{port} -j {second}\n"
    );
    rules += &if port == LOCAL {
        format!(
            "-A KUBE-EXT-{port} -s {all} -j KUBE-SVC-{port}\n\
             -A KUBE-EXT-{port} -m addrtype --src-type LOCAL -j KUBE-MARK-MASQ\n\
             -A KUBE-EXT-{port} -m addrtype --src-type LOCAL -j KUBE-SVC-{port}\n\
             -A KUBE-EXT-{port} -j KUBE-SVL-{port}\n"
        )
    } else {
        format!("-A KUBE-EXT-{port} -j KUBE-MARK-MASQ\n-A KUBE-EXT-{port} -j KUBE-SVC-{port}\n")
    };
    (chains, rules)
}

/// A lab with two backend pods, one on each node, and two client pods.
struct Scene {
    lab: Lab,
    family: Family,
    pods: Vec<(String, String, IpAddr)>,
}

impl Scene {
    fn new(family: Family, attachment: &str) -> Scene {
        let (set, of) = (format!("attachment={attachment}"), family.to_string());
        let args = ["--preset", "canal", "--nodes", "2", "--pods", "0", "--family", &of, "--set", &set];
        let lab = Lab::up("t-kube-proxy", &args);
        add_pods(&lab, &["a@n1", "b@n2", "client@n1", "other@n2"]);
        let pods = pods(&lab, family);
        let scene = Scene { lab, family, pods };
        let folder = tempfile::tempdir().expect("a folder");
        let program = if family == Family::Ipv4 { "iptables-restore" } else { "ip6tables-restore" };
        let behind = ["a", "b"].map(|pod| scene.address(pod));
        for (own, node) in ["n1", "n2"].into_iter().enumerate() {
            let file = folder.path().join(node);
            std::fs::write(&file, rules(family, behind, own)).expect("a file");
            scene.lab.on_node(node, &[program, "--noflush", file.to_str().expect("text")]);
        }
        scene
    }

    fn address(&self, pod: &str) -> IpAddr {
        let name = format!("default/{pod}");
        self.pods.iter().find(|(other, ..)| *other == name).expect("a pod").2
    }

    /// Returns the answers expected from both backends if they see the client's own address.
    fn both(&self, client: &str) -> BTreeSet<Answer> {
        ["a", "b"].map(|pod| by(pod, self.address(client))).into()
    }

    /// Sends a request from the external host to a NodePort, and returns the answer.
    fn ask_from_outside(&self, node: &str, port: u16, patience: Duration) -> Answer {
        let to = SocketAddr::new(Place::node(&self.lab, node).address, port);
        ask_port(&self.lab.netns("outside"), to, patience)
    }
}

fn services_lead_to_pods(scene: &Scene) {
    let client = scene.lab.netns("default_client");
    assert_eq!(answers(&client, service(scene.family, OPEN)), scene.both("client"), "it keeps its address");
    let own_node = SocketAddr::new(Place::node(&scene.lab, "n1").address, LOCAL);
    assert_eq!(answers(&client, own_node), scene.both("client"), "also by a port of its node");
    let sticky = answers(&client, service(scene.family, STICKY));
    assert!(sticky.len() == 1 && sticky.is_subset(&scene.both("client")), "{sticky:?}");

    // When a pod is its own backend (hairpin), the source address is masqueraded.
    let met = answers(&scene.lab.netns("default_a"), service(scene.family, OPEN));
    let names: Vec<&str> = met.iter().flatten().map(|(name, _)| name.as_str()).collect();
    assert_eq!(names, ["default/a", "default/b"], "{met:?}");
    let expected = BTreeSet::from([by("b", scene.address("a"))]);
    assert_eq!(met.intersection(&scene.both("a")).cloned().collect::<BTreeSet<_>>(), expected);
}

fn ports_of_nodes_lead_to_pods(scene: &Scene) {
    let stranger = outside(scene.family);
    for (node, own) in [("n1", "a"), ("n2", "b")] {
        let (pod, caller) = scene.ask_from_outside(node, OPEN, REPLY_TIMEOUT).expect("an answer");
        assert!(["default/a", "default/b"].contains(&pod.as_str()) && caller != stranger, "{pod} {caller}");
        assert_eq!(scene.ask_from_outside(node, LOCAL, REPLY_TIMEOUT), by(own, stranger));
    }
}

/// Checks that policies apply to the backend pod and the real client. No policy mentions a Service or node address.
fn policies_apply_to_backends_and_clients(scene: &Scene) {
    for pod in ["a", "b"] {
        apply(&scene.lab, &only_from(pod, &["client"]));
    }
    let (service, stranger) = (service(scene.family, OPEN), outside(scene.family));
    let [client, other] = ["client", "other"].map(|pod| scene.lab.netns(&format!("default_{pod}")));
    assert_eq!(answers(&client, service), scene.both("client"));
    for _ in 0..4 {
        assert_eq!(ask_port(&other, service, NO_REPLY_WAIT), None);
    }
    assert_eq!(scene.ask_from_outside("n1", LOCAL, NO_REPLY_WAIT), None);
    let length = if stranger.is_ipv4() { 32 } else { 128 };
    let block = format!("ingress: [{{from: [{{ipBlock: {{cidr: \"{stranger}/{length}\"}}}}]}}]");
    apply(&scene.lab, &policy("a", "Ingress", &block));
    assert_eq!(scene.ask_from_outside("n1", LOCAL, REPLY_TIMEOUT), by("a", stranger));
    assert_eq!(scene.ask_from_outside("n2", LOCAL, NO_REPLY_WAIT), None);

    // Egress policies are also evaluated against the backend pod, not the Service address.
    let only = "egress: [{to: [{podSelector: {matchLabels: {app: a}}}]}]";
    apply(&scene.lab, &policy("client", "Egress", only));
    let mut met = BTreeSet::new();
    for _ in 0..REQUEST_COUNT {
        met.insert(ask_port(&client, service, Duration::from_secs(1)));
        if met.len() > 1 {
            break;
        }
    }
    assert_eq!(met, BTreeSet::from([None, by("a", scene.address("client"))]));
}

/// Returns the YAML of an additional NetworkPolicy for the pods of `app`.
fn policy(app: &str, direction: &str, rules: &str) -> String {
    format!(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: more-{app}}}\nspec:\n  \
         podSelector: {{matchLabels: {{app: {app}}}}}\n  policyTypes: [{direction}]\n  {rules}\n"
    )
}

fn kube_proxys_rules_work(family: Family, attachment: &str) {
    let scene = Scene::new(family, attachment);
    services_lead_to_pods(&scene);
    ports_of_nodes_lead_to_pods(&scene);
    policies_apply_to_backends_and_clients(&scene);
    // The agents must not report kube-proxy's rules as a firewall that drops pod traffic.
    scene.lab.wait_until_healthy(&["n1", "n2"]);
}

#[test]
fn ipv4_kube_proxy_services_work_with_bridged_pods_and_policies() {
    kube_proxys_rules_work(Family::Ipv4, "bridge");
}

#[test]
fn ipv6_kube_proxy_services_work_with_routed_pods_and_policies() {
    kube_proxys_rules_work(Family::Ipv6, "routed");
}

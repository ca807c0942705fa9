//! Tests the outcomes of connections, and which connections `policy suggest` must ignore.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use socket2::Type;
use tartan_model::Family;
use tartan_scenarios::policies::apply;
use tartan_scenarios::{holds_within, inside, run_command, wait_until};

use crate::testbed::{PORT, TIMEOUT, Testbed, flows, flush_conntrack, tartan};

const OPEN: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: open}, spec: {podSelector: {}, ingress: [{}]}}";

fn attempt(bed: &Testbed, server: SocketAddr) {
    // The log orders connections by their start time in milliseconds, so no two may start in the same millisecond.
    std::thread::sleep(Duration::from_millis(2));
    bed.in_client(|| assert!(TcpStream::connect_timeout(&server, Duration::from_millis(200)).is_err()));
}

#[test]
fn failed_connections_have_an_outcome_and_a_cause() {
    let bed = Testbed::new("--preset canal");
    apply(&bed.lab, OPEN);
    for family in Family::ALL {
        let server = bed.server(family);
        bed.in_client(|| bed.exchange(Type::STREAM, 0, server, 1, 10));
        attempt(&bed, SocketAddr::new(server.ip(), 7001));
        let unused = tartan_model::Cidr::containing(server.ip(), family.bits() - 7).unwrap().nth(99).unwrap();
        attempt(&bed, SocketAddr::new(unused, 7002));
    }
    let outcomes = |flags: &[&str]| {
        let all = flows(&bed.lab, flags);
        let own = all.iter().filter(|flow| flow["destination"]["port"].as_u64() >= Some(PORT.into()));
        own.map(|flow| json!([flow["destination"]["port"], flow["outcome"]])).collect::<Value>()
    };
    let [works, refused, silent] =
        [json!([7000, "established"]), json!([7001, "refused"]), json!([7002, "unanswered"])];
    let expected = json!([works, refused, silent, works, refused, silent]);
    assert!(holds_within(TIMEOUT, || outcomes(&[]) == expected), "{:#?}", flows(&bed.lab, &[]));
    assert_eq!(outcomes(&["--failed", "--last", "2"]), json!([refused, silent]));

    bed.lab.lab(&["fault", "add", "partition", "n1", "n2"]).ok();
    attempt(&bed, SocketAddr::new(bed.server(Family::Ipv4).ip(), 7003));
    let sum =
        |port: &str| flows(&bed.lab, &["--summary", "--failed", "--port", port]).pop().unwrap_or_default();
    wait_until("the partition is named", TIMEOUT, || {
        sum("7003")["failure"] == "no answer: node n1 cannot reach node n2"
    });
    assert_eq!([&sum("7001")["refused"], &sum("7001")["unanswered"]], [2, 0]);
    assert!(
        tartan(&bed.lab, &["policy", "suggest"]).stderr.contains("port 7001, 7003, which never answered")
    );

    // Piped output keeps its columns. A narrow terminal shows one line for each of these connections.
    assert!(tartan(&bed.lab, &["flows"]).ok().stdout.lines().next().unwrap().ends_with("END"));
    let command = format!(
        "stty cols 80; {}/tartan --lab {} flows --port 7001 2>/dev/null",
        bed.lab.programs().display(),
        bed.lab.name()
    );
    let shown =
        run_command(Command::new("script").args(["-qec", &command, "/dev/null"]).env("NO_COLOR", "1"))
            .ok()
            .stdout;
    assert_eq!(
        shown.lines().map(|line| line.trim_end().ends_with("refused")).collect::<Vec<_>>(),
        [false, true, true],
        "{shown}"
    );
    for (flags, hint) in
        [(["-n", "defualt"], "did you mean default?"), (["--workload", "servr"], "did you mean server?")]
    {
        assert!(
            tartan(&bed.lab, &[&["flows"], flags.as_slice()].concat()).ok().stderr.contains(hint),
            "{flags:?}"
        );
    }
}

#[test]
fn probes_and_reversed_connections_get_no_rule_and_published_ports_stay_open() {
    let bed = Testbed::new("--preset canal");
    apply(&bed.lab, OPEN);
    let _listeners = inside(&bed.lab.netns("default_server"), || {
        [8081, 8082].map(|port| TcpListener::bind(("::", port)).unwrap())
    });
    tartan(&bed.lab, &["explain", "--probe", "client", "server:8081"]).ok();
    let (mut client, mut server) = bed.in_client(|| bed.connect(55_294, bed.server(Family::Ipv4)));
    ["n1", "n2"].into_iter().for_each(|node| flush_conntrack(&bed.lab, node));
    server.write_all(b"x").and_then(|()| client.read_exact(&mut [0])).unwrap();
    assert_eq!(flows(&bed.lab, &["--port", "55294"])[0]["incidental"], true);
    drop((client, server));

    // As with a NodePort, n1 forwards an external client to the pod on n2, and masquerades the connection.
    let (pod, node) = (bed.server(Family::Ipv4).ip(), tartan_scenarios::Place::node(&bed.lab, "n1").address);
    let rules = format!(
        "table ip port {{ chain in {{ type nat hook prerouting priority dstnat; tcp dport 30080 dnat to {pod}:8082; }}; \
         chain out {{ type nat hook postrouting priority srcnat - 1; tcp dport 8082 masquerade; }}; }}"
    );
    bed.lab.on_node("n1", &["nft", &rules]);
    // The addresses of a runtime's bridge do not count as the node's.
    bed.lab.on_node("n2", &["ip", "link", "add", "docker0", "up", "type", "bridge"]);
    let visit = |source: &str| {
        bed.lab.on_node("n2", &["ip", "address", "add", source, "dev", "docker0"]);
        bed.lab.on_node(
            "n1",
            &[
                "ip",
                "route",
                "add",
                source,
                "via",
                &tartan_scenarios::Place::node(&bed.lab, "n2").address.to_string(),
            ],
        );
        inside(&bed.lab.netns("n2"), || {
            let socket = crate::testbed::bound(Type::STREAM, SocketAddr::new(source.parse().unwrap(), 0));
            socket.connect_timeout(&SocketAddr::new(node, 30_080).into(), Duration::from_secs(2)).unwrap();
        });
    };
    visit("198.51.100.1");

    ["n1", "n2"].into_iter().for_each(|node| flush_conntrack(&bed.lab, node));
    let suggestion = tartan(&bed.lab, &["policy", "suggest", "--default-deny"]);
    let has = |text: &str| suggestion.stdout.contains(text);
    assert!(has("port: 7000") && !has("port: 8081") && !has("55294") && !has("ipBlock"), "{suggestion:?}");
    tartan(&bed.lab, &["delete", "netpol", "--all"]).ok();
    apply(&bed.lab, &suggestion.stdout);
    visit("198.51.100.2");
}

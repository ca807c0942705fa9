//! Tests that each connection has exactly one record, with the right pods, verdict and byte counts.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::time::Duration;

use serde_json::{Value, json};
use socket2::Type;
use tartan_model::Family;
use tartan_scenarios::policies::apply;
use tartan_scenarios::{Lab, programs, wait_until};
use tartan_vm::test_on_each_release;

use crate::testbed::{
    PORT, TIMEOUT, Testbed, bound, flows, flush_conntrack, lines, service, set, tartan, wait_until_active,
};

const ETHERNET_HEADER: u64 = 14;
/// First client port. Each connection has its own port, below the kernel's ephemeral range.
const FIRST_PORT: u16 = 10_000;
/// Number of denied connections to make. It is below the burst size of the kernel's rate limit for logging denials.
const DENIED: u16 = 40;

/// A connection, and the IP bytes that the client's interface counted during it.
#[derive(Debug)]
struct Measured {
    kind: Type,
    family: Family,
    through_service: bool,
    bytes: [u64; 2],
}

/// Returns the IP bytes that the calling thread's interface has sent and received.
fn interface_bytes() -> [u64; 2] {
    let table = std::fs::read_to_string("/proc/thread-self/net/dev").unwrap();
    let line = table.lines().find_map(|line| line.trim().strip_prefix("eth0:")).unwrap();
    let counters: Vec<u64> = line.split_whitespace().map(|word| word.parse().unwrap()).collect();
    [8, 0].map(|column| counters[column] - ETHERNET_HEADER * counters[column + 1])
}

/// Makes `each` connections for every protocol and family, directly and through the Service.
fn measure(bed: &Testbed, each: usize, measured: &mut BTreeMap<u16, Measured>) {
    let kinds =
        [Type::STREAM, Type::DGRAM].into_iter().flat_map(|kind| Family::ALL.map(|family| (kind, family)));
    let cases: Vec<_> =
        kinds.flat_map(|(kind, family)| [false, true].map(|through| (kind, family, through))).collect();
    bed.in_client(|| {
        for (number, (kind, family, through_service)) in
            cases.iter().copied().cycle().take(each * cases.len()).enumerate()
        {
            let port = FIRST_PORT + u16::try_from(measured.len()).unwrap();
            let target = if through_service { service(family) } else { bed.server(family) };
            let before = interface_bytes();
            // The interface may also count a few neighbor discovery and multicast packets. Send enough data that these stay
            // below the 1 % tolerance.
            let count = if each > 100 { 24 } else { 160 };
            bed.exchange(kind, port, target, count + number % 7, 1100 + number % 101);
            let after = interface_bytes();
            measured.insert(
                port,
                Measured {
                    kind,
                    family,
                    through_service,
                    bytes: [0, 1].map(|side| after[side] - before[side]),
                },
            );
        }
    });
}

#[track_caller]
fn assert_recorded(bed: &Testbed, measured: &BTreeMap<u16, Measured>, decision: &Value, is_forgotten: bool) {
    let run = tartan(&bed.lab, &["flows", "--port", &PORT.to_string(), "-o", "json"]).ok();
    assert!(run.stderr.contains("; 0 events lost") && run.stderr.lines().count() == 1, "{}", run.stderr);
    let flows = lines(&run.stdout);
    let mut ports: Vec<u16> =
        flows.iter().map(|flow| serde_json::from_value(flow["source"]["port"].clone()).unwrap()).collect();
    let mut worst: f64 = 0.0;
    for (flow, port) in flows.iter().zip(&ports) {
        let Measured { kind, family, through_service, bytes } = &measured[port];
        let end = |address, port: u16, pod: &str, node: &str| json!({"address": address, "port": port, "namespace": "default", "pod": pod, "workload": pod, "labels": {"app": pod}, "node": node, "kind": "pod", "name": null});
        let mut server = end(bed.server(*family).ip(), PORT, "server", "n2");
        server["service"] = json!(through_service.then_some("default/api"));
        assert_eq!(
            [&flow["source"], &flow["destination"]],
            [&end(bed.client(*family), *port, "client", "n1"), &server]
        );
        assert_eq!(&json!([flow["verdict"], flow["policy"], flow["rule"], flow["path"]]), decision, "{flow}");
        assert_eq!(flow["protocol"], if *kind == Type::STREAM { "tcp" } else { "udp" });
        assert!(
            flow["end"].as_str() >= flow["start"].as_str() || *kind == Type::DGRAM && !is_forgotten,
            "{flow}"
        );
        for (field, counted) in ["bytes_sent", "bytes_received"].into_iter().zip(bytes) {
            let error = flow[field].as_u64().unwrap().abs_diff(*counted) as f64 / *counted as f64;
            assert!(error <= 0.01, "{field} is not {counted}: {flow}");
            worst = worst.max(error);
        }
    }
    ports.sort_unstable();
    assert!(ports.iter().eq(measured.keys()), "{} records of {} connections", ports.len(), measured.len());
    println!(
        "{} connections, whose bytes differ from the interface's by at most {:.2} %",
        ports.len(),
        worst * 100.0
    );
}

fn cached_bytes(bed: &Testbed) -> u64 {
    bed.lab.status("n1")["fast_path"]["bytes"].as_u64().unwrap()
}

fn assert_accurate(options: &str, each: usize, decision: &Value) -> Testbed {
    let (bed, mut measured) = (Testbed::new(options), BTreeMap::new());
    // With nftables guards, the flow cache is attached to a new pod after a delay, and attaching it can drop a packet.
    wait_until("both pods have the flow cache", TIMEOUT, || {
        let is_cached = |node| bed.lab.ask(node, &["explain", "client", "server:7000"])["fast_path"] == true;
        ["n1", "n2"].into_iter().all(is_cached) || decision[3] == "sleeve"
    });
    measure(&bed, each, &mut measured);
    let total: u64 = measured.values().flat_map(|connection| connection.bytes).sum();
    let cached = cached_bytes(&bed);
    assert!(
        cached > total / 2 || decision[3] == "sleeve",
        "the flow cache forwarded {cached} of {total} bytes"
    );
    set(&bed.lab, "fastPath", "off");
    measure(&bed, each, &mut measured);
    assert_recorded(&bed, &measured, decision, false);
    ["n1", "n2"].into_iter().for_each(|node| flush_conntrack(&bed.lab, node));
    assert_recorded(&bed, &measured, decision, true);
    let sums = flows(&bed.lab, &["--summary", "--port", &PORT.to_string()]);
    assert_eq!(
        sums.iter().map(|sum| sum["connections"].as_u64().unwrap()).sum::<u64>(),
        measured.len() as u64
    );
    bed
}

#[test]
fn ten_thousand_connections_are_recorded_once_with_their_bytes() {
    let bed = assert_accurate("--preset canal", 625, &json!(["allowed", "default/server", 1, "vxlan"]));
    assert_denials_are_recorded(&bed);
}

#[test]
fn connections_are_recorded_with_direct_routes_and_with_a_bridge() {
    let bed = assert_accurate("--preset calico", 5, &json!(["allowed", "default/server", 1, "direct"]));
    assert_denials_are_recorded(&bed);
    drop(bed);
    assert_accurate("--preset flannel --set policy=false", 5, &json!(["allowed", null, null, "vxlan"]));
}

#[test]
fn connections_are_recorded_in_a_mesh() {
    let bed = assert_accurate(
        "--preset weave --set paths=[sleeve]",
        5,
        &json!(["allowed", "default/server", 1, "sleeve"]),
    );
    assert_denials_are_recorded(&bed);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn connections_are_recorded_on_debian() {
    let outcome = test_on_each_release(
        "records::inside_debian",
        &[programs()],
        &["br_netfilter"],
        Duration::from_secs(1800),
    );
    outcome.unwrap_or_else(|error| panic!("{error:#}"));
}

#[test]
#[ignore = "started in a virtual machine by the test above"]
fn inside_debian() {
    assert_denials_are_recorded(&assert_accurate(
        "--preset canal",
        3,
        &json!(["allowed", "default/server", 1, "vxlan"]),
    ));
}

fn assert_denials_are_recorded(bed: &Testbed) {
    bed.in_client(|| {
        for number in 0..DENIED {
            let (family, kind) = (
                Family::ALL[usize::from(number % 2)],
                [Type::STREAM, Type::DGRAM][usize::from(number / 2 % 2)],
            );
            let socket = bound(kind, SocketAddr::new(bed.client(family), 5000 + number));
            socket.set_nonblocking(true).unwrap();
            let target = SocketAddr::new(bed.server(family).ip(), 22).into();
            // A nonblocking TCP socket fails with EINPROGRESS, which is ignored. The two UDP datagrams count as one connection.
            socket.connect(&target).and_then(|()| socket.send(b"one")).and_then(|_| socket.send(b"two")).ok();
        }
    });
    let denied = flows(&bed.lab, &["--port", "22"]);
    let mut ports: Vec<u64> = denied.iter().map(|flow| flow["source"]["port"].as_u64().unwrap()).collect();
    ports.sort_unstable();
    assert!(ports.iter().copied().eq((0..DENIED).map(|number| 5000 + u64::from(number))), "{ports:?}");
    for flow in &denied {
        let found = json!([
            flow["source"]["pod"],
            flow["destination"]["pod"],
            flow["verdict"],
            flow["policy"],
            flow["rule"]
        ]);
        assert_eq!(found, json!(["client", "server", "denied", "default/server", null]));
    }
}

#[test]
fn an_open_connection_is_listed_and_ends_when_a_policy_cuts_it() {
    let bed = Testbed::new("--preset canal");
    let (mut client, mut server) = bed.in_client(|| bed.connect(FIRST_PORT, service(Family::Ipv6)));
    let mut message = [0; 1000];
    (0..100).for_each(|_| client.write_all(&message).and_then(|()| server.read_exact(&mut message)).unwrap());
    let only = || <[Value; 1]>::try_from(flows(&bed.lab, &["--port", "7000", "--since", "1s"])).unwrap();
    let [open] = only();
    assert!(open["end"].is_null() && open["bytes_sent"].as_u64() > Some(100_000), "{open}");
    let spec = json!({"podSelector": {"matchLabels": {"app": "server"}}, "policyTypes": ["Ingress"]});
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "server"}, "spec": spec});
    apply(&bed.lab, &policy.to_string());
    client.write_all(&message).unwrap();
    let [cut] = only();
    assert_eq!(
        json!([cut["verdict"], cut["start"], cut["destination"]["service"]]),
        json!(["denied", open["start"], "default/api"])
    );
    assert!(cut["end"].is_string() && cut["bytes_sent"].as_u64() > Some(100_000), "{cut}");
}

#[test]
fn a_pod_that_takes_over_an_address_is_not_blamed_for_earlier_connections() {
    // Each node gets one small block.
    let pools = "pools=[{cidr: 10.7.0.0/28, blockSize: 29}]";
    let lab = Lab::up("t-flows-reuse", &["--preset", "canal", "--nodes", "2", "--pods", "0", "--set", pools]);
    lab.lab(&["pod", "add", "server", "--node", "n2"]).ok();
    let server = SocketAddr::new(lab.addresses("default/server")[0], 80);
    let call_as = |pod: &str| {
        lab.lab(&["pod", "add", pod, "--node", "n1"]).ok();
        wait_until("n2 knows the pod", TIMEOUT, || lab.ask("n2", &["pods"]).to_string().contains(pod));
        let call = || std::net::TcpStream::connect(server).unwrap().read_to_end(&mut Vec::new()).unwrap();
        tartan_scenarios::inside(&lab.netns(&format!("default_{pod}")), call);
        lab.addresses(&format!("default/{pod}"))
    };
    let address = call_as("first");
    let is_full = |number| lab.lab(&["pod", "add", &format!("filler{number}"), "--node", "n1"]).code != 0;
    assert!((0..8).any(is_full));
    lab.lab(&["pod", "rm", "first"]).ok();
    assert_eq!(call_as("second"), address);
    let clients =
        |args: &[&str]| flows(&lab, args).iter().map(|flow| flow["source"]["pod"].clone()).collect::<Value>();
    for args in [&[][..], &["--node", "n1"], &["--node", "n2"]] {
        assert_eq!(clients(args), json!(["first", "second"]), "{args:?}");
    }
    assert_eq!(clients(&["--pod", "second"]), json!(["second"]));
    lab.lab(&["pod", "rm", "filler0"]).ok();
    // A restarted agent finds only the second connection in conntrack, because the first was deleted with its pod.
    let restart = |node| {
        lab.lab(&["fault", "add", "kill", node]).ok();
        lab.lab(&["fault", "clear"]).ok();
        wait_until_active(&lab, node);
    };
    restart("n1");
    assert_eq!(clients(&["--node", "n1"]), json!(["second"]));
    assert_eq!(clients(&["--node", "n2"]), json!(["first", "second"]));
    wait_until("n2 has also deleted the first connection", TIMEOUT, || {
        lab.on_node("n2", &["conntrack", "-L", "-p", "tcp", "--dport", "80"]).lines().count() == 1
    });
    // The remote node also knows when the second pod received the address.
    restart("n2");
    assert_eq!(clients(&["--node", "n2"]), json!(["second"]));
    ["n1", "n2"].into_iter().for_each(|node| flush_conntrack(&lab, node));
    assert_eq!(clients(&["--pod", "second"]), json!(["second"]));
}

//! Tests that the metrics an agent serves match the reference, the dashboard and the alerts.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write;
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use tartan_scenarios::metrics::{exposed, get, reference};
use tartan_scenarios::{Container, Lab, inside, policies, wait_until};

use crate::{REPORT_TIMEOUT, fault, heal, lab, metrics, page, socket, sum, wait_until_all_peers_answer};

/// Duration of a packet flood that is long enough to overflow a stopped agent's log buffer.
const FLOOD_DURATION: Duration = Duration::from_secs(10);
/// A port that is otherwise unused in the pods.
const PORT: u16 = 9000;
/// A staged policy that would deny every connection that pods open.
const STAGED: &str = "
apiVersion: projectcalico.org/v3
kind: StagedNetworkPolicy
metadata: {name: later, namespace: default}
spec: {selector: all(), types: [Egress]}
";
/// A metric that the `segment` module tests, because two pods can share an address only if the network is one layer 2 segment.
const SEGMENT_METRIC: &str = "tartan_address_conflicts";
/// A metric that the `flows` suite tests, because events are lost only in a flood of connections.
const FLOOD_METRIC: &str = "tartan_flow_log_lost_events_total";
/// The metrics that exist only in Kubernetes, where the tests of the change feed read them.
const KUBERNETES_METRICS: [&str; 2] = ["tartan_change_feed_active", "tartan_remote_pod_events_total"];

/// Returns the metrics that every node exposes. It omits those of BGP, the sleeve, the mesh, the proxy authorizer and
/// Kubernetes.
fn common_metrics() -> BTreeMap<String, String> {
    let parts = ["tartan_bgp_", "tartan_sleeve_", "tartan_mesh_", "tartan_authorizer_"];
    // The metrics per workload pair need `flow_metrics`, and are tested by the `flows` suite.
    let is_of_pairs = |name: &str| {
        name.starts_with("tartan_flow_")
            && ["_connections_total", "_bytes_total"].iter().any(|end| name.ends_with(end))
    };
    let is_of_some = |name: &str| {
        parts.iter().any(|part| name.starts_with(part))
            || is_of_pairs(name)
            || KUBERNETES_METRICS.contains(&name)
    };
    reference().into_iter().filter(|(name, _)| !is_of_some(name)).collect()
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Reading all leases would be expensive: with thousands of nodes, they total a megabyte.
#[test]
fn pods_and_scrapes_do_not_read_the_leases_of_all_nodes() {
    let lab = lab(&["--nodes", "2", "--pods", "1", "--store", "etcd", "--set", "policy=true"]);
    wait_until_all_peers_answer(&lab);
    let is_read = |name: &str| name.contains("store_operations") && name.contains("\"leases\"");
    let reads = || metrics(&lab, "n1").into_iter().filter(|(name, _)| is_read(name)).collect::<Vec<_>>();
    let before = reads();
    let container = Container::make(&lab, "n1", 1);
    container.add();
    container.del();
    assert_eq!((page(&lab, "n1", "/readyz").0, reads()), (200, before));
}

#[test]
fn every_metric_of_the_reference_is_exposed_and_moves() {
    let lab = lab(&["--nodes", "2", "--pods", "1", "--family", "dual", "--set", "policy=true"]);
    wait_until_all_peers_answer(&lab);
    // These connections are counted at most once a minute, so open this one before the first scrape.
    let (_listener, mut connection) = connect_against_staged_policy(&lab);
    assert_eq!(exposed(&socket(&lab, "n1")), common_metrics());
    let open = get(&socket(&lab, "n1"), "/metrics", "application/openmetrics-text; version=1.0.0").1;
    assert!(open.ends_with("# EOF\n") && open.contains("# UNIT tartan_probe_rtt_seconds seconds"), "{open}");

    let before = metrics(&lab, "n1");
    lab.lab(&["pod", "add", "more", "--node", "n1", "-l", "run=more"]).ok();
    // Send a packet that a policy denies.
    close(&lab, "run: more");
    lab.lab(&[
        "exec",
        "p1",
        "--",
        "ping",
        "-c",
        "1",
        "-W",
        "1",
        &lab.addresses("default/more")[0].to_string(),
    ]);
    // Send packets with a source address that is not assigned to the pod.
    lab.in_pod("more", &["ip", "addr", "add", "10.99.0.1/32", "dev", "eth0"]);
    lab.lab(&["exec", "more", "--", "ping", "-c", "2", "-W", "1", "-I", "10.99.0.1", "10.244.1.1"]);
    // Delete a route and disable forwarding, as another program might, so that the agent repairs both.
    let route = lab
        .ask("n1", &["routes"])
        .as_array()
        .expect("a list")
        .iter()
        .find(|row| row["purpose"] == "peer n2")
        .expect("a route")["dst"]
        .clone();
    lab.on_node("n1", &["ip", "route", "del", route.as_str().expect("a destination")]);
    lab.on_node("n1", &["sh", "-c", "echo 0 > /proc/sys/net/ipv4/ip_forward"]);
    let repairs = |metrics: &BTreeMap<String, f64>| sum(metrics, "tartan_repairs_total");
    wait_until("both changes are repaired", REPORT_TIMEOUT, || {
        repairs(&metrics(&lab, "n1")) >= repairs(&before) + 2.0
    });
    let mut moved = BTreeMap::new();
    wait_until("the connection is cached", REPORT_TIMEOUT, || {
        connection.write_all(b"data").expect("to write");
        moved = metrics(&lab, "n1");
        moved["tartan_fast_path_hits_total"] > before["tartan_fast_path_hits_total"]
            && moved["tartan_fast_path_entries"] > 0.0
    });
    let grows = [
        "tartan_probe_rtt_seconds_count",
        "tartan_probes_total",
        "tartan_endpoints",
        "tartan_addresses_used",
        "tartan_cni_request_duration_seconds_count",
        "tartan_repairs_total",
        "tartan_kernel_notices_total",
        "tartan_event_loop_tick_duration_seconds_count",
        "tartan_store_operations_total",
        "tartan_denied_packets_total",
        "tartan_policy_denied_packets_total",
        "tartan_fast_path_hits_total",
        "tartan_fast_path_misses_total",
        "tartan_fast_path_bytes_total",
        "process_cpu_seconds_total",
    ];
    for name in grows {
        assert!(
            sum(&moved, name) > sum(&before, name),
            "{name}: {} then {}",
            sum(&before, name),
            sum(&moved, name)
        );
    }
    let positive = [
        "tartan_build_info",
        "tartan_healthy",
        "tartan_ready",
        "tartan_peers",
        "tartan_blocks",
        "tartan_addresses_capacity",
        "tartan_pool_blocks_free",
        "tartan_pool_blocks_capacity",
        "tartan_store_connected",
        "tartan_store_revision",
        "tartan_policy_staged_denied_connections",
        "tartan_fast_path_active",
        "tartan_flow_log_active",
        "tartan_fast_path_entries",
        "tartan_fast_path_capacity",
        "tartan_conntrack_entries",
        "tartan_conntrack_capacity",
        "process_resident_memory_bytes",
        "process_open_fds",
        "process_start_time_seconds",
    ];
    for name in positive {
        assert!(sum(&moved, name) > 0.0, "{name}");
    }
    assert_eq!(moved["tartan_peers{state=\"works\",path=\"vxlan\"}"], 1.0);

    // Give the tunnel device's name to a bridge, so that the kernel rejects the agent's changes. Later, overflow the
    // notification buffer of the stopped agent.
    while_agent_is_stopped(&lab, || {
        lab.on_node("n1", &["sh", "-c", "ip link del tartan.1; ip link add tartan.1 type bridge"]);
    });
    fault(&lab, "block-udp 8472");
    wait_until("the metrics show the errors", REPORT_TIMEOUT + REPORT_TIMEOUT, || {
        let now = metrics(&lab, "n1");
        sum(&now, "tartan_kernel_errors_total") > sum(&before, "tartan_kernel_errors_total")
            && sum(&now, "tartan_probes_lost_total") > sum(&before, "tartan_probes_lost_total")
            && now["tartan_healthy"] == 0.0
            && now["tartan_ready"] == 0.0
    });
    lab.on_node("n1", &["ip", "link", "del", "tartan.1"]);
    heal(&lab);
    overflow(&lab);
    assert!(sum(&metrics(&lab, "n1"), "tartan_kernel_notices_lost_total") > 0.0);
    let more = lab.addresses("default/more")[0];
    while_agent_is_stopped(&lab, || flood(&lab, more));
    assert!(sum(&metrics(&lab, "n1"), "tartan_policy_log_lost_total") > 0.0);

    let named: BTreeSet<String> =
        grows.iter().chain(&positive).map(|name| name.trim_end_matches("_count").into()).collect();
    let rest = [
        "tartan_kernel_errors_total",
        "tartan_kernel_notices_lost_total",
        "tartan_probes_lost_total",
        "tartan_policy_log_lost_total",
        SEGMENT_METRIC,
        FLOOD_METRIC,
        "tartan_flow_file_skipped_records_total",
        // The `services` suite tests these two metrics.
        "tartan_services",
        "tartan_announced_addresses",
        // The `lookups` suite tests these three metrics.
        "tartan_lookup_answers_total",
        "tartan_lookup_addresses",
        "tartan_lookup_missed_total",
        // The `flows` suite tests this metric.
        "tartan_policy_staged_denied_pairs",
    ];
    let tried: BTreeSet<String> = named.into_iter().chain(rest.map(Into::into)).collect();
    assert_eq!(
        tried,
        common_metrics().into_keys().collect::<BTreeSet<_>>(),
        "every metric must be covered by a test"
    );
}

/// Connects p1 to p2, and waits until the agent reports that a staged policy would deny the connection.
fn connect_against_staged_policy(lab: &Lab) -> (TcpListener, TcpStream) {
    let to = (lab.addresses("default/p2")[0], PORT);
    let listener = inside(&lab.netns("default_p2"), || TcpListener::bind(to)).expect("a listener");
    let client = inside(&lab.netns("default_p1"), || TcpStream::connect(to)).expect("a connection");
    policies::apply(lab, STAGED);
    wait_until("the connection is reported", REPORT_TIMEOUT, || {
        !lab.ask("n1", &["denied", "--staged"]).as_array().expect("a list").is_empty()
    });
    (listener, client)
}

/// Applies a policy that denies all ingress to the pods with this label in the namespace `default`.
fn close(lab: &Lab, label: &str) {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("closed.yaml");
    let text = format!(
        "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: closed}}, \
         spec: {{podSelector: {{matchLabels: {{{label}}}}}, policyTypes: [Ingress]}}}}"
    );
    fs::write(&file, text).expect("to write");
    let file = file.to_str().expect("text");
    assert_eq!(lab.verb("n1", &["apply", "--wait", "-f", file]).code, 0);
}

/// Sends enough denied packets to overflow a stopped agent's log buffer. The kernel logs a hundred of them per second.
fn flood(lab: &Lab, to: IpAddr) {
    inside(&lab.netns("default_p1"), || {
        let socket = UdpSocket::bind("0.0.0.0:0").expect("a socket");
        let start = Instant::now();
        while start.elapsed() < FLOOD_DURATION {
            socket.send_to(b"x", (to, 9)).ok();
            std::thread::sleep(Duration::from_millis(2));
        }
    });
}

/// Makes enough link changes to overflow the netlink socket buffer of the stopped agent.
fn overflow(lab: &Lab) {
    let folder = tempfile::tempdir().expect("a folder");
    let batch = folder.path().join("batch");
    let changes: String = (0..8000).map(|n| format!("link set f txqueuelen {}\n", n + 1)).collect();
    fs::write(&batch, changes).expect("to write");
    lab.on_node("n1", &["ip", "link", "add", "f", "type", "veth", "peer", "name", "g"]);
    while_agent_is_stopped(lab, || {
        lab.on_node("n1", &["ip", "-batch", batch.to_str().expect("text")]);
    });
    lab.on_node("n1", &["ip", "link", "delete", "f"]);
}

/// Calls `meanwhile` while the agent of n1 is stopped with SIGSTOP.
fn while_agent_is_stopped(lab: &Lab, meanwhile: impl FnOnce()) {
    let agent = Pid::from_raw(lab.agent("n1"));
    kill(agent, Signal::SIGSTOP).expect("the agent");
    meanwhile();
    kill(agent, Signal::SIGCONT).expect("the agent");
}

/// Returns the sample names of these metrics. A histogram has the suffixes `_bucket`, `_sum` and `_count`.
fn sample_names(reference: &BTreeMap<String, String>) -> BTreeSet<String> {
    let of = |(name, kind): (&String, &String)| {
        let endings: &[&str] = if kind == "histogram" { &["_bucket", "_sum", "_count"] } else { &[""] };
        endings.iter().map(move |ending| format!("{name}{ending}")).collect::<Vec<_>>()
    };
    reference.iter().flat_map(of).collect()
}

/// Returns the words in `text` that look like names of Tartan's metrics.
fn named(text: &str) -> BTreeSet<String> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("tartan_") || word.starts_with("process_")).map(Into::into).collect()
}

#[test]
fn the_dashboard_and_the_alerts_use_only_existing_metrics() {
    let names = sample_names(&reference());
    let text = fs::read_to_string(root().join("deploy/grafana/tartan.json")).expect("the dashboard");
    let dashboard: Value = serde_json::from_str(&text).expect("JSON");
    let panels = dashboard["panels"].as_array().expect("panels");
    let queries = panels.iter().flat_map(|panel| panel["targets"].as_array().cloned().unwrap_or_default());
    let used: BTreeSet<String> =
        queries.flat_map(|query| named(query["expr"].as_str().expect("a query"))).collect();
    assert!(used.len() >= 15, "{used:?}");
    assert_eq!(used.difference(&names).collect::<Vec<_>>(), Vec::<&String>::new());
    let page = fs::read_to_string(root().join("docs/operations/health.md")).expect("the page");
    let alerts = page.split("```yaml").nth(1).and_then(|rest| rest.split("```").next()).expect("alerts");
    let expressions: String = alerts.lines().filter(|line| line.contains("expr:")).collect();
    assert!(!named(&expressions).is_empty());
    assert_eq!(named(&expressions).difference(&names).collect::<Vec<_>>(), Vec::<&String>::new());
}

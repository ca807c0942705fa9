//! Tests what an agent reports about its own health and about the paths to its peers, and how quickly.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

mod apart;
mod bgp;
mod cluster;
mod discarded;
mod forecasts;
mod measurements;
mod metrics;
mod segment;
mod terminal;
mod verbs;

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;
use tartan_scenarios::metrics::{get, samples};
use tartan_scenarios::{CROWD_POOLS, Lab, Run, figures, holds_within, run_command, wait_until};

/// Maximum time for a fault or a recovery to be reported. The goal is 3 s, but the machine may be busy.
const REPORT_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum time for a fault to be reported when no other test runs on the machine.
const REPORT_TIMEOUT_WHEN_ALONE: Duration = Duration::from_secs(6);
/// Maximum time until every peer has answered a node's first probes.
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Brings up a lab whose agents serve metrics.
fn lab(args: &[&str]) -> Lab {
    let lab = Lab::up("t-health", args);
    for node in nodes(&lab) {
        watch(&lab, &node);
    }
    lab
}

/// Brings up a lab with these options.
#[track_caller]
fn up(options: &str) -> Lab {
    Lab::up("t-health", &options.split(' ').collect::<Vec<_>>())
}

/// Runs a `tartan` subcommand on `n1`.
fn on_n1(lab: &Lab, words: &str) -> Run {
    lab.verb("n1", &words.split(' ').collect::<Vec<_>>())
}

/// Runs a `tartan` subcommand on `n1`, and passes `objects` in a file with `-f`.
fn with_file(lab: &Lab, words: &str, objects: &str) -> Run {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), objects).unwrap();
    on_n1(lab, &format!("{words} -f {}", file.path().display()))
}

/// Returns true if a run has this exit code, and has printed all of these texts.
fn has(run: &Run, code: i32, texts: &[&str]) -> bool {
    run.code == code && texts.iter().all(|text| run.stdout.contains(text) || run.stderr.contains(text))
}

#[track_caller]
fn assert_has(run: &Run, code: i32, texts: &[&str]) {
    assert!(has(run, code, texts), "expected exit code {code} and {texts:?}:\n{}{}", run.stdout, run.stderr);
}

/// Repeats a `tartan` subcommand on `n1` until it has this exit code and prints all of these texts.
#[track_caller]
fn eventually(lab: &Lab, words: &str, code: i32, texts: &[&str]) -> Run {
    let mut run = on_n1(lab, words);
    holds_within(3 * REPORT_TIMEOUT, || {
        has(&run, code, texts) || {
            run = on_n1(lab, words);
            false
        }
    });
    assert_has(&run, code, texts);
    run
}

/// Waits until `n1` lists the nodes with these states. Other nodes publish their states with a delay.
#[track_caller]
fn wait_for_states<const N: usize>(lab: &Lab, expected: [&str; N]) {
    wait_for_states_on(lab, "n1", expected);
}

#[track_caller]
fn wait_for_states_on<const N: usize>(lab: &Lab, viewer: &str, expected: [&str; N]) {
    wait_until(&format!("{viewer} lists the nodes as {expected:?}"), 3 * REPORT_TIMEOUT, || {
        let nodes = lab.verb(viewer, &["nodes", "-o", "json"]).json();
        nodes.as_array().unwrap().iter().map(|node| node["state"].as_str().unwrap()).eq(expected)
    });
}

/// Waits until `n1` knows these pods of the namespace `default`.
#[track_caller]
fn wait_for_pods(lab: &Lab, pods: &[&str]) {
    for pod in pods {
        eventually(lab, "pods", 0, &[&format!("default/{pod}")]);
    }
}

fn log(lab: &Lab, node: &str) -> String {
    fs::read_to_string(lab.file(node, "tartand.log")).unwrap()
}

fn nodes(lab: &Lab) -> Vec<String> {
    let status = lab.lab(&["status", "-o", "json"]).ok().json();
    status["nodes"]
        .as_array()
        .expect("nodes")
        .iter()
        .map(|node| node["name"].as_str().unwrap().into())
        .collect()
}

/// Restarts a node's agent with a metrics socket.
fn watch(lab: &Lab, node: &str) {
    let config = lab.file(node, "tartand.toml");
    let text = fs::read_to_string(&config).expect("a configuration");
    let socket = socket(lab, node);
    fs::write(&config, format!("{text}metrics_listen = \"unix:{}\"\n", socket.display())).expect("to write");
    lab.lab(&["fault", "add", "stop", node]).ok();
    lab.lab(&["fault", "clear"]).ok();
    let mode = fs::metadata(socket).expect("the socket").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}

fn socket(lab: &Lab, node: &str) -> PathBuf {
    lab.file(node, "metrics.sock")
}

fn page(lab: &Lab, node: &str, path: &str) -> (u16, String) {
    get(&socket(lab, node), path, "*/*")
}

/// Returns all metric samples of a node, keyed by name and labels.
fn metrics(lab: &Lab, node: &str) -> BTreeMap<String, f64> {
    samples(&socket(lab, node))
}

/// Returns the sum of a metric over all its labels.
fn sum(metrics: &BTreeMap<String, f64>, name: &str) -> f64 {
    let of = |key: &&String| key.as_str() == name || key.starts_with(&format!("{name}{{"));
    metrics.iter().filter(|(key, _)| of(key)).map(|(_, value)| value).sum()
}

fn fault(lab: &Lab, fault: &str) {
    lab.lab(&[&["fault", "add"], fault.split(' ').collect::<Vec<_>>().as_slice()].concat()).ok();
}

/// Returns the row for `peer` in the output of `tartan peers` on `node`.
fn peer(lab: &Lab, node: &str, peer: &str) -> Value {
    let peers = lab.ask(node, &["peers"]);
    peers.as_array().expect("a list").iter().find(|row| row["node"] == peer).expect("the peer").clone()
}

fn is(lab: &Lab, node: &str, of: &str, health: &str) -> bool {
    peer(lab, node, of)["health"] == health
}

#[track_caller]
fn told(lab: &Lab, node: &str, of: &str, health: &str) {
    let told = holds_within(REPORT_TIMEOUT, || is(lab, node, of, health));
    assert!(told, "{node} should report {health}: {}", peer(lab, node, of));
}

fn wait_until_all_peers_answer(lab: &Lab) {
    wait_until("every peer answers", FIRST_ANSWER_TIMEOUT, || {
        nodes(lab).iter().all(|node| {
            let peers = lab.ask(node, &["peers"]);
            peers
                .as_array()
                .expect("a list")
                .iter()
                .all(|row| row["health"] == "works" && row["rtt_ms"].is_number())
        })
    });
}

fn heal(lab: &Lab) {
    lab.lab(&["fault", "clear"]).ok();
    wait_until("every peer answers again", REPORT_TIMEOUT, || {
        let all = nodes(lab);
        let pairs = all.iter().flat_map(|a| all.iter().map(move |b| (a, b)));
        pairs.filter(|(a, b)| a != b).all(|(a, b)| is(lab, a, b, "works"))
    });
}

#[test]
fn path_faults_are_explained_and_cleared_after_recovery() {
    for underlay in ["ipv4", "ipv6"] {
        let lab =
            Lab::up("t-health", &["--nodes", "3", "--pods", "1", "--family", "dual", "--underlay", underlay]);
        wait_until_all_peers_answer(&lab);

        fault(&lab, "partition n1 n2");
        told(&lab, "n1", "n2", "dead");
        told(&lab, "n2", "n1", "dead");
        let reason = peer(&lab, "n1", "n2")["reason"].to_string();
        assert!(reason.contains("no answer through vxlan for") && reason.contains("(last "), "{reason}");
        assert!(is(&lab, "n1", "n3", "works"));
        let status = lab.ask("n1", &["status"]);
        assert_eq!((&status["healthy"], &status["peers"]["up"]), (&true.into(), &1.into()), "{status}");
        // One address family is detected as dead slightly earlier. Until both are, each family has its own warning.
        wait_until("one warning covers both families", REPORT_TIMEOUT, || {
            lab.status("n1")["warnings"].to_string().contains("peer n2: no answer")
        });
        // The agent has removed nothing from the kernel, so the plan is empty.
        assert_eq!(lab.ask("n1", &["plan"])["steps"], serde_json::json!([]));
        heal(&lab);
        assert_eq!(lab.ask("n1", &["status"])["warnings"], serde_json::json!([]));

        fault(&lab, "one-way n1 n2");
        told(&lab, "n1", "n2", "one-way");
        told(&lab, "n2", "n1", "dead");
        let reason = peer(&lab, "n1", "n2")["reason"].to_string();
        assert!(reason.contains("its own probes arrive") && reason.contains("one way"), "{reason}");
        heal(&lab);

        // Packets that fit the overlay's MTU but exceed this limit are lost. Small packets pass.
        fault(&lab, "mtu n1 n2 1400");
        told(&lab, "n1", "n2", "large-packets-lost");
        told(&lab, "n2", "n1", "large-packets-lost");
        assert!(peer(&lab, "n1", "n2")["reason"].to_string().contains("large packets are lost"));
        assert_eq!(lab.ask("n1", &["status"])["peers"]["up"], 2);
        let check = lab.verb("n1", &["check", "connectivity", "n2"]);
        assert!(check.code == 1 && check.stdout.contains("large packets are lost"), "{check:?}");
        assert_eq!(lab.verb("n1", &["check", "connectivity", "n3"]).code, 0);
        heal(&lab);
    }
}

#[test]
fn a_peer_whose_agent_is_down_is_not_dead_while_its_path_works() {
    let lab = Lab::up("t-health", &["--nodes", "2", "--pods", "1"]);
    wait_until_all_peers_answer(&lab);
    fault(&lab, "kill n2");
    // Wait longer than it takes to detect a dead peer.
    let fell = holds_within(Duration::from_secs(4), || !is(&lab, "n1", "n2", "works"));
    assert!(!fell, "{}", peer(&lab, "n1", "n2"));
    assert_eq!(lab.ask("n1", &["status"])["peers"]["up"], 1);
    heal(&lab);
}

/// There is no pod traffic, and on a direct path the agent could not observe any. Only probes can detect a dead peer.
#[test]
fn on_a_direct_path_one_dead_peer_among_many_is_reported_in_time() {
    let lab = Lab::up("t-health", &["--nodes", "12", "--pods", "0", "--set", "paths=[direct]"]);
    wait_until_all_peers_answer(&lab);
    for last in ["n11", "n12"] {
        fault(&lab, &format!("partition n1 {last}"));
        let start = Instant::now();
        wait_until("the dead peer is reported", REPORT_TIMEOUT, || is(&lab, "n1", last, "dead"));
        figures::promised(
            "a dead peer of 11 on path direct is told",
            start.elapsed(),
            REPORT_TIMEOUT_WHEN_ALONE,
        );
    }
}

#[test]
fn readiness_follows_the_paths_and_the_store() {
    let lab = lab(&["--nodes", "2", "--pods", "1"]);
    wait_until_all_peers_answer(&lab);
    for (path, body) in [("/healthz", "ok\n"), ("/readyz", "ready\n")] {
        assert_eq!(page(&lab, "n1", path), (200, body.into()));
    }
    assert_eq!(page(&lab, "n1", "/secrets").0, 404);

    // No peer answers, so the node becomes unready.
    fault(&lab, "block-udp 8472");
    let unready = || page(&lab, "n1", "/readyz");
    wait_until("n1 is not ready", REPORT_TIMEOUT, || unready().0 == 503);
    assert!(unready().1.contains("no other node answers"), "{:?}", unready());
    assert_eq!(page(&lab, "n1", "/healthz").0, 200);
    assert!(lab.verb("n1", &["check"]).code == 1 && lab.verb("n1", &["check", "connectivity"]).code == 1);
    heal(&lab);
    // Only the packets that n1 sends are lost, so the message points to the other node's firewall.
    fault(&lab, "one-way n1 n2");
    wait_until("the message points to the other node's firewall", REPORT_TIMEOUT, || {
        unready().1.contains("but its own probes arrive (one way); check the firewall of the other node")
    });
    heal(&lab);
    wait_until("n1 is ready again", REPORT_TIMEOUT, || unready().0 == 200);
    assert!(lab.verb("n1", &["check"]).code == 0 && lab.verb("n1", &["check", "connectivity"]).code == 0);

    // A node that has lost its store is unready until the store returns.
    let store = lab.file("store", "tartan.db");
    let away = store.with_extension("away");
    fs::rename(&store, &away).expect("to move the store away");
    wait_until("the lost store is reported", Duration::from_secs(15), || unready().0 == 503);
    assert!(unready().1.contains("the store"), "{:?}", unready());
    fs::rename(&away, &store).expect("to restore the store");
    wait_until("n1 is ready again", Duration::from_secs(15), || unready().0 == 200);
}

#[test]
fn slow_http_clients_do_not_block_others() {
    let lab = lab(&["--nodes", "1", "--pods", "0"]);
    let socket = socket(&lab, "n1");
    let slow: Vec<UnixStream> = (0..12)
        .map(|_| {
            let mut stream = UnixStream::connect(&socket).expect("the socket");
            stream.write_all(b"GET /metrics HTTP/1.1\r\nX: ").expect("to write");
            stream
        })
        .collect();
    assert_eq!(get(&socket, "/healthz", "*/*").0, 200);
    // A request with oversized headers is rejected, and the rest of it is not read.
    let mut long = UnixStream::connect(&socket).expect("the socket");
    let _ = long.write_all(format!("GET /metrics HTTP/1.1\r\nX: {}\r\n\r\n", "x".repeat(100_000)).as_bytes());
    let mut answer = Vec::new();
    let _ = long.read_to_end(&mut answer);
    let answer = String::from_utf8_lossy(&answer);
    assert!(answer.is_empty() || answer.starts_with("HTTP/1.1 431"), "{answer}");
    // The server disconnects the slow clients.
    let start = Instant::now();
    for mut stream in slow {
        stream.set_read_timeout(Some(Duration::from_secs(15))).expect("to set a limit");
        stream.read_to_end(&mut Vec::new()).ok();
    }
    assert!(start.elapsed() < Duration::from_secs(12));
    assert_eq!(get(&socket, "/readyz", "*/*"), (200, "ready\n".into()));
}

#[test]
fn a_bundle_contains_diagnostics_and_no_secrets() {
    let lab = Lab::up("t-health", &["--nodes", "2", "--pods", "1"]);
    let folder = tempfile::tempdir().expect("a folder");
    let bundle = |name: &str| {
        let file = folder.path().join(name);
        let mut command = Command::new(tartan_scenarios::programs().join("tartan"));
        command.args(["--lab", lab.name(), "--node", "n1", "bundle"]).arg(&file);
        let run = run_command(command.env("TARTAN_ETCD_PASSWORD", "planted-env"));
        assert_eq!(fs::metadata(&file).map_or(0, |file| file.permissions().mode()) & 0o777, 0o600, "{run:?}");
        // `tar` prints the file names to standard error.
        let tar = Command::new("tar").arg("-xzvOf").arg(&file).output().expect("tar");
        (run, String::from_utf8([tar.stderr, tar.stdout].concat()).expect("text"))
    };
    let plant = |_: &str| {
        // Plant secrets in the configuration, and also in the log, where none are expected.
        let log = lab.file("n1", "tartand.log");
        let mut text = fs::read_to_string(&log).expect("a log");
        text += "cannot reach etcd://user:planted-url@host:2379 (planted-file, planted-env)\n";
        fs::write(&log, text).expect("to write");
        let password = folder.path().join("password");
        fs::write(&password, "planted-file\n").expect("to write");
        let config = lab.file("n1", "tartand.toml");
        let text = fs::read_to_string(&config).expect("a configuration");
        let keys = format!("password_file = {password:?}\netcd_password = \"planted-key\"\n");
        fs::write(&config, text.clone() + &keys).expect("to write");
        (config, text)
    };
    let (config, text) = plant("n1");
    let (run, content) = bundle("a.tar.gz");
    assert_eq!(run.code, 0, "{run:?}");
    assert!(content.contains("status.json") && content.contains("kernel/ours.json"), "{run:?}");
    assert!(
        !content.contains("planted"),
        "{}",
        content.lines().filter(|line| line.contains("planted")).collect::<String>()
    );
    for word in
        ["\"healthy\": true", "tartan.1", "10.244.", "node_name = \"n1\"", "is set; its value is omitted"]
    {
        assert!(content.contains(word), "{word}");
    }
    // An existing file is not overwritten.
    let again = lab.verb("n1", &["bundle", folder.path().join("a.tar.gz").to_str().expect("text")]);
    assert!(again.code == 1 && again.stderr.contains("a.tar.gz"), "{again:?}");
    // With the agent down, the bundle still contains the kernel state and the log.
    fs::write(&config, text).expect("to write");
    lab.lab(&["fault", "add", "kill", "n1"]).ok();
    let (run, content) = bundle("b.tar.gz");
    assert_eq!(run.code, 0, "{run:?}");
    assert!(content.contains("status.json.missing"), "{run:?}");
    assert!(
        content.contains("\"table\": \"route\"") && content.contains("cannot reach the agent"),
        "{content}"
    );
    lab.lab(&["fault", "clear"]).ok();
}

#[test]
fn probe_cost_is_bounded_with_thousands_of_peers() {
    const PEERS: usize = 5_000;
    let lab = lab(&["--nodes", "2", "--pods", "1", "--family", "dual", "--set", CROWD_POOLS]);
    wait_until_all_peers_answer(&lab);
    lab.add_crowd(0..PEERS);
    let programmed =
        || page(&lab, "n1", "/readyz").0 == 200 && sum(&metrics(&lab, "n1"), "tartan_peers") > PEERS as f64;
    wait_until("all peers are known and programmed", Duration::from_secs(60), programmed);
    std::thread::sleep(Duration::from_secs(3));
    let (agent, time) = (lab.agent("n1"), Duration::from_secs(5));
    let probes = || sum(&metrics(&lab, "n1"), "tartan_probes_total");
    let (sent, used) = (probes(), figures::cpu(agent));
    std::thread::sleep(time);
    let share = (figures::cpu(agent) - used).as_secs_f64() / time.as_secs_f64() * 100.0;
    let rate = (probes() - sent) / time.as_secs_f64();
    println!("{rate} probes a second, {share:.2} % of a core");
    // None of the simulated peers answers. The probe rate must stay limited even in this worst case.
    assert!(rate > 5.0 && rate < 500.0, "{rate} probes a second");
    // The CPU limit is loose, because only the probe rate is guaranteed. A machine that wakes slowly from idle needs ten times
    // as much CPU time for the same work.
    assert!(share < 10.0, "{share} % of a core");
    // The unreachable simulated peers do not make this node unready, because no agent runs on them. The real peer's health is
    // still reported.
    assert_eq!(page(&lab, "n1", "/readyz").0, 200);
    assert!(is(&lab, "n1", "n2", "works"));
    assert_missing_device_is_one_condition(&lab, PEERS);
}

/// Gives the tunnel device's name to another device, so that all entries that depend on the tunnel are missing too. The agent
/// must report this as one condition, and still answer liveness probes, because a restart would not help.
fn assert_missing_device_is_one_condition(lab: &Lab, peers: usize) {
    lab.on_node("n1", &["sh", "-c", "ip link del tartan.1; ip link add tartan.1 type bridge"]);
    let conditions = || {
        let status = lab.status("n1");
        let conditions = status["conditions"].as_array().expect("a list").clone();
        conditions.into_iter().filter(|condition| condition["code"] == "KernelOutOfSync").collect::<Vec<_>>()
    };
    let depends =
        |conditions: &[Value]| conditions.iter().filter_map(|one| one["count"].as_u64()).sum::<u64>();
    wait_until("all entries on the device are reported missing", REPORT_TIMEOUT + REPORT_TIMEOUT, || {
        depends(&conditions()) > 2 * peers as u64
    });
    let shown = conditions();
    assert!(shown.len() <= 3, "{shown:?}");
    for _ in 0..5 {
        assert_eq!(page(lab, "n1", "/readyz").0, 503);
        assert_eq!(page(lab, "n1", "/healthz").0, 200);
    }
    lab.on_node("n1", &["ip", "link", "del", "tartan.1"]);
    wait_until("the device is back", Duration::from_secs(60), || page(lab, "n1", "/readyz").0 == 200);
}

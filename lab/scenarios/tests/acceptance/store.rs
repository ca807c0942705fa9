//! Acceptance tests with etcd: outages, data loss, revoked leases and compaction.

use std::time::Duration;

use nix::sys::signal::Signal;
use tartan_scenarios::{Lab, Outcome, Probe, Run, wait_until};

use crate::stand::TestBed;

/// How long the store stays down.
const STORE_DOWNTIME: Duration = Duration::from_secs(3);
/// Maximum time for the agents and the store to recover.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs `happens` while the first pod probes the second in both families. Asserts that no probe is lost, and returns the number
/// sent.
fn under_probes(stand: &TestBed, happens: impl FnOnce()) -> u64 {
    let from = stand.lab.netns("default_p1");
    let to = stand.addresses("p2");
    let start = || to.iter().map(|to| Probe::start(&from, *to, Duration::from_millis(5))).collect::<Vec<_>>();
    let mut probes = start();
    happens();
    // A stream that lost packets waits for their answers before it ends. New streams show how long packets are still lost.
    probes.extend(start());
    let outcomes: Vec<Outcome> = probes.into_iter().map(Probe::finish).collect();
    let is_whole = outcomes.iter().all(|outcome| outcome.lost.is_empty());
    assert!(is_whole, "{outcomes:?}\n{}", describe_path(stand));
    outcomes.iter().map(|outcome| outcome.sent).sum()
}

/// Returns diagnostics from the kernels and agents between the first pod and the second, to explain lost packets.
fn describe_path(stand: &TestBed) -> String {
    const SHOW: [&str; 4] =
        ["--", "sh", "-c", "ip route; ip -6 route; ip neigh; ip netconf; ip -s link; nstat -as"];
    let places: [&[&str]; 4] =
        [&["exec", "p1"], &["node", "exec", "n1"], &["node", "exec", "n2"], &["exec", "p2"]];
    let kernels = places.map(|place| (place.join(" "), stand.lab.lab(&[place, &SHOW].concat())));
    let asked = [("n1", "plan"), ("n1", "denied"), ("n2", "plan"), ("n2", "denied")];
    let agents = asked.map(|(node, verb)| (format!("{verb} of {node}"), stand.lab.verb(node, &[verb])));
    let show = |(what, run): (String, Run)| format!("--- {what}:\n{}{}", run.stdout, run.stderr);
    kernels.into_iter().chain(agents).map(show).collect()
}

/// Waits until all three agents are healthy.
fn all_healthy(stand: &TestBed) {
    stand.lab.wait_until_healthy(&["n1", "n2", "n3"]);
}

fn store(stand: &TestBed, what: &str) {
    stand.lab.lab(&["store", what]).ok();
}

/// Starts as many nodes at once as the pool has blocks, and checks that each node gets one.
pub(crate) fn few_blocks(_: &TestBed) -> String {
    let pools = "pools=[{cidr: 10.9.0.0/22, blockSize: 24}]";
    let args = ["--store", "etcd", "--nodes", "4", "--pods", "1", "--set", pools];
    let lab = Lab::beside("t-accept11", &args);
    assert!(lab.full_within(RECOVERY_TIMEOUT).is_some(), "every node knows the blocks of the others");
    let rows = lab.ask("n1", &["ipam"]);
    let mut owners: Vec<&str> =
        rows.as_array().unwrap().iter().map(|row| row["node"].as_str().unwrap()).collect();
    owners.sort_unstable();
    assert_eq!(owners, ["n1", "n2", "n3", "n4"]);
    lab.assert_full(4, &[]);
    "4 of 4 have one".into()
}

pub(crate) fn outage(stand: &TestBed) -> String {
    let sent = under_probes(stand, || {
        store(stand, "stop");
        std::thread::sleep(STORE_DOWNTIME);
        store(stand, "start");
    });
    all_healthy(stand);
    format!("0 of {sent} lost")
}

/// Checks that an agent that starts while etcd is down is not ready until etcd is back.
pub(crate) fn outage_at_the_start(stand: &TestBed) -> String {
    store(stand, "stop");
    let sent = under_probes(stand, || {
        stand.lab.end_agent("n3", Signal::SIGKILL);
        stand.lab.start_agent("n3");
        std::thread::sleep(STORE_DOWNTIME);
        assert_eq!(stand.lab.verb("n3", &["status"]).code, 1);
        store(stand, "start");
        all_healthy(stand);
    });
    format!("not ready until then, 0 of {sent} lost")
}

pub(crate) fn wiped(stand: &TestBed) -> String {
    let blocks = ["n1", "n2", "n3"].map(|node| stand.blocks(node));
    let sent = under_probes(stand, || {
        store(stand, "wipe");
        wait_until("all keys are restored", RECOVERY_TIMEOUT, || {
            ["node/", "block/", "network/"].map(|kind| stand.lab.etcd_keys(kind).len()) == [3, 6, 1]
        });
    });
    all_healthy(stand);
    assert_eq!(["n1", "n2", "n3"].map(|node| stand.blocks(node)), blocks);
    format!("all put back, 0 of {sent} lost")
}

pub(crate) fn leases_revoked(stand: &TestBed) -> String {
    let agents = || ["n1", "n2", "n3"].map(|node| stand.lab.agent(node));
    let before = agents();
    let sent = under_probes(stand, || {
        let leases = stand.lab.etcdctl(&["lease", "list"]);
        for lease in leases.lines().skip(1) {
            stand.lab.etcdctl(&["lease", "revoke", lease]);
        }
        let names = || stand.lab.etcdctl(&["lease", "list"]).lines().skip(1).count();
        wait_until("all nodes have a lease again", RECOVERY_TIMEOUT, || names() == 3);
    });
    all_healthy(stand);
    assert_eq!(agents(), before);
    format!("taken again, 0 of {sent} lost")
}

/// Pauses an agent while etcd compacts its history, and checks that the agent catches up afterwards.
pub(crate) fn compacted(stand: &TestBed) -> String {
    let pid = nix::unistd::Pid::from_raw(stand.lab.agent("n2"));
    nix::sys::signal::kill(pid, Signal::SIGSTOP).unwrap();
    let text = stand.lab.etcdctl(&["put", "/somebody/else", "x", "-w", "json"]);
    let text: serde_json::Value = serde_json::from_str(&text).unwrap();
    stand.lab.etcdctl(&["compact", &text["header"]["revision"].to_string()]);
    nix::sys::signal::kill(pid, Signal::SIGCONT).unwrap();
    stand.lab.lab(&["node", "add", "n5"]).ok();
    let heard = || stand.lab.ask("n2", &["peers"]).to_string().contains("\"n5\"");
    let figure = stand.until("the paused agent learns of a new node", heard);
    stand.leave("n5");
    format!("caught up, {figure}")
}

/// Checks that two IPv6-only nodes get separate blocks, and that their pods reach each other.
pub(crate) fn ipv6_only(_: &TestBed) -> String {
    let args = ["--store", "etcd", "--nodes", "2", "--pods", "1", "--family", "ipv6", "--underlay", "ipv6"];
    let lab = Lab::beside("t-accept18", &args);
    assert!(lab.full_within(RECOVERY_TIMEOUT).is_some(), "every node knows the blocks of the others");
    let rows = lab.ask("n1", &["ipam"]);
    let blocks: Vec<&str> =
        rows.as_array().unwrap().iter().map(|row| row["block"].as_str().unwrap()).collect();
    assert_eq!(blocks.len(), 2);
    lab.assert_full(2, &[]);
    "two blocks, all reach all".into()
}

//! Tests that agents can open the state written by commit 54023dff, with every preset and every store except Kubernetes.
//!
//! Each directory in `stored-54023dff` holds what two agents left after SIGKILL, and what they answered just before. The keys
//! and the password in it belong to a lab that no longer exists. To record another build, run `record` with the clock set
//! back by a month, so that the tests do not change when the mesh's retention periods end:
//!
//! ```sh
//! TARTAN_RECORD_PROGRAMS=DIR TARTAN_RECORD_TO=DIR FAKETIME=-30d FAKETIME_DONT_FAKE_MONOTONIC=1 \
//!     LD_PRELOAD=/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1 TEST_PROGRAM --ignored stored::record
//! ```

use std::fs;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Map, Value};
use tartan_kernel::netns;
use tartan_scenarios::policies::add_pods;
use tartan_scenarios::{Lab, Place, holds_within, programs, wait_until};

use crate::recording::Recording;

const NODES: [&str; 2] = ["n1", "n2"];
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

/// A recorded combination of preset and store.
struct Setup {
    preset: &'static str,
    store: &'static str,
    /// The files in `stored-objects` that were applied.
    objects: &'static [&'static str],
}

const FLANNEL_SQLITE: Setup = Setup { preset: "flannel", store: "sqlite", objects: &["workloads"] };
const CANAL_ETCD: Setup = Setup { preset: "canal", store: "etcd", objects: &["workloads", "policies"] };
const CALICO_SQLITE: Setup =
    Setup { preset: "calico", store: "sqlite", objects: &["workloads", "policies", "routing"] };
const CALICO_ETCD: Setup = Setup { store: "etcd", ..CALICO_SQLITE };
const WEAVE_GOSSIP: Setup = Setup { preset: "weave", store: "gossip", objects: &["workloads", "policies"] };

impl Setup {
    fn name(&self) -> String {
        format!("{}-{}", self.preset, self.store)
    }

    fn uses_etcd(&self) -> bool {
        self.store == "etcd"
    }

    fn object_files(&self) -> impl Iterator<Item = PathBuf> {
        self.objects.iter().map(|name| test_directory().join(format!("stored-objects/{name}.yaml")))
    }

    /// Starts the lab for this setup. Its name is always the same, because the nodes derive their machine IDs from it.
    fn lab(&self, programs: &Path) -> Lab {
        let options = ["--preset", self.preset, "--store", self.store, "--family", "dual"];
        let options = [options.as_slice(), &["--nodes", "2", "--pods", "0"]].concat();
        Lab::named(programs, &format!("t-stored-{}", self.name()), &options)
    }

    /// Returns the node and the arguments of each query whose answer is recorded.
    fn queries(&self) -> Vec<String> {
        let mut queries = vec!["n2 get clusternetwork".to_owned()];
        for node in NODES {
            queries.extend(["nodes", "ipam", "endpoints"].map(|verb| format!("{node} {verb}")));
        }
        for file in self.object_files() {
            let text = fs::read_to_string(file).unwrap();
            for object in serde_saphyr::from_multiple::<Value>(&text).unwrap() {
                let kind = object["kind"].as_str().unwrap();
                let group = object["apiVersion"].as_str().unwrap().split_once('/');
                let group = group.map(|(group, _)| format!(".{group}")).unwrap_or_default();
                queries.push(format!("n2 get {kind}{group}"));
            }
        }
        queries
    }
}

fn test_directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/life")
}

fn answer(lab: &Lab, query: &str) -> Value {
    let words: Vec<&str> = query.split(' ').collect();
    lab.ask(words[0], &words[1..])
}

/// Returns true if `now` has every field of `recorded` with the same value. Later releases may add fields.
fn includes(now: &Value, recorded: &Value) -> bool {
    match (now, recorded) {
        (Value::Object(now), Value::Object(recorded)) => recorded
            .iter()
            // Skip `knows`, the level of object kinds that an agent supports, because it increases with releases.
            .filter(|(key, _)| *key != "knows")
            .all(|(key, value)| now.get(key).is_some_and(|now| includes(now, value))),
        (Value::Array(now), Value::Array(recorded)) => {
            now.len() == recorded.len() && now.iter().zip(recorded).all(|(now, value)| includes(now, value))
        }
        _ => now == recorded,
    }
}

#[test]
#[ignore = "writes recordings; see the module's documentation"]
fn record() {
    let directory = |variable: &str| PathBuf::from(std::env::var_os(variable).expect(variable));
    let _lock = tartan_scenarios::lock();
    for setup in [FLANNEL_SQLITE, CANAL_ETCD, CALICO_SQLITE, CALICO_ETCD, WEAVE_GOSSIP] {
        let lab = setup.lab(&directory("TARTAN_RECORD_PROGRAMS"));
        for file in setup.object_files() {
            // Objects record the file that they came from, which must not be a path of the checkout.
            let copy = lab.file("n1", file.file_name().unwrap().to_str().unwrap());
            fs::copy(&file, &copy).unwrap();
            lab.verb("n1", &["apply", "--wait", "-f", copy.to_str().unwrap()]).ok();
        }
        add_pods(&lab, &["gone@n1", "web@n1", "db@n2"]);
        lab.lab(&["pod", "rm", "gone"]).ok();
        lab.verb("n1", &["delete", "namespace", "deleted"]).ok();
        lab.wait_until_healthy(&NODES);
        // Lets the deletions reach the other node and its disk.
        std::thread::sleep(Duration::from_secs(3));
        let answers: Map<String, Value> =
            setup.queries().into_iter().map(|query| (query.clone(), answer(&lab, &query))).collect();
        for node in NODES {
            lab.end_agent(node, Signal::SIGKILL);
        }
        let recording = Recording(directory("TARTAN_RECORD_TO").join(setup.name()));
        recording.save(&lab, setup.uses_etcd());
        recording.write_json("answers.json", &answers.into());
    }
}

/// Creates the network namespace and the links of a recorded pod, which would outlive an upgrade.
fn recreate_pod(lab: &Lab, node: &str, pod: &Value) {
    let [name, link, mac] = ["pod", "link", "mac"].map(|field| pod[field].as_str().unwrap());
    let netns_name = lab.netns_name(&name.replace('/', "_"));
    let (device, inode) = netns::id(netns::create(&netns_name).unwrap().as_fd()).unwrap();
    let veth = format!("ip link add {link} type veth peer name eth0 address {mac} netns {netns_name}");
    lab.on_node(node, &veth.split(' ').collect::<Vec<_>>());
    lab.on_node(node, &["ip", "link", "set", link, "alias", &format!("tartan pod {name}"), "up"]);
    // The kernel chooses a namespace's inode, so this is the one recorded value that has to be replaced.
    let sql = format!(
        "UPDATE entry SET value = CAST(json_set(CAST(value AS TEXT), '$.netns.device', {device}, '$.netns.inode', {inode}) AS BLOB)
         WHERE key LIKE 'endpoint/%'"
    );
    let records = rusqlite::Connection::open(lab.file(node, "state/records.db")).unwrap();
    assert_eq!(records.execute(&sql, []).unwrap(), 1);
}

/// Starts the current agents on a recording. They must return the recorded answers, and apply the recorded policies to new
/// pods.
fn assert_opens(setup: &Setup) {
    let _lock = tartan_scenarios::lock();
    let recording = Recording(test_directory().join("stored-54023dff").join(setup.name()));
    let answers = recording.read_json("answers.json");
    let lab = setup.lab(&programs());
    for node in NODES {
        lab.end_agent(node, Signal::SIGKILL);
    }
    recording.restore(&lab, setup.uses_etcd());
    let mut recorded_addresses: Vec<Value> = Vec::new();
    for node in NODES {
        let pod = &answers[format!("{node} endpoints")][0];
        recreate_pod(&lab, node, pod);
        recorded_addresses.extend(pod["addresses"].as_array().unwrap().iter().cloned());
        lab.start_agent(node);
    }
    lab.wait_until_healthy(&NODES);
    for (query, recorded) in answers.as_object().unwrap() {
        assert_ne!(recorded.as_array().map(Vec::len), Some(0), "{query} was recorded without an answer");
        let is_equal = holds_within(SETTLE_TIMEOUT, || includes(&answer(&lab, query), recorded));
        assert!(is_equal, "{query}\nnow:      {}\nrecorded: {recorded}", answer(&lab, query));
    }

    add_pods(&lab, &["client@n1", "stranger@n1", "server@n2"]);
    for pod in ["client", "stranger", "server"] {
        for address in lab.addresses(&format!("default/{pod}")) {
            assert!(!recorded_addresses.contains(&address.to_string().into()), "{address} is used twice");
        }
    }
    let [client, stranger, server] = ["client", "stranger", "server"].map(|pod| Place::pod(&lab, pod));
    wait_until("the client reaches the server", SETTLE_TIMEOUT, || client.reaches(&server, 9000));
    assert_eq!(stranger.reaches(&server, 9001), !setup.objects.contains(&"policies"));
}

#[test]
fn flannel_state_in_sqlite_opens() {
    assert_opens(&FLANNEL_SQLITE);
}

#[test]
fn canal_state_in_etcd_opens() {
    assert_opens(&CANAL_ETCD);
}

#[test]
fn calico_state_in_sqlite_opens() {
    assert_opens(&CALICO_SQLITE);
}

#[test]
fn calico_state_in_etcd_opens() {
    assert_opens(&CALICO_ETCD);
}

#[test]
fn weave_state_in_the_mesh_opens() {
    assert_opens(&WEAVE_GOSSIP);
}

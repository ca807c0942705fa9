//! The stored state of a lab as text files: each node's state directory, the store, and what the agents answered.
//!
//! A database is recorded as `NAME.sql`, a binary file as `NAME.hex`, and etcd's keys as `etcd.json`. The keys and passwords in
//! a recording belong to a lab that no longer exists.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs::{self, File, Permissions};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::Signal;
use rusqlite::Connection;
use rusqlite::types::ValueRef;
use serde_json::{Map, Value};
use tartan_kernel::netns;

use crate::settings::{RETIRED_KEYS, with_absent_keys};
use crate::{Lab, holds_within, previous_release};

/// The nodes of every recording.
pub const NODES: [&str; 2] = ["n1", "n2"];
const ETCD_PREFIX: &str = "/tartan/";
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Where a recorded cluster keeps its objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Store {
    Sqlite,
    Etcd,
    Gossip,
    /// The caller records and restores the objects.
    Kubernetes,
}

/// A directory with the recorded state of a lab of two nodes, each with one pod.
#[derive(Debug)]
pub struct Recording {
    directory: PathBuf,
    store: Store,
}

impl Recording {
    /// Returns the recording `name` of the release that `TARTAN_RECORD` names, below the directory `all`.
    pub fn of_recorded_release(all: &Path, name: &str, store: Store) -> Recording {
        Recording { directory: all.join(recorded_release()).join(name), store }
    }

    /// Returns the recording `name` of each release below the directory `all`. The previous release must have one.
    pub fn of_each_release(all: &Path, name: &str, store: Store) -> Vec<Recording> {
        let newest = all.join(previous_release::VERSION).join(name);
        assert!(newest.is_dir(), "{} is missing; see \"Releases\" in CONTRIBUTING.md", newest.display());
        let directories = files(all).into_iter().map(|release| release.join(name));
        directories.filter(|it| it.is_dir()).map(|directory| Recording { directory, store }).collect()
    }

    /// Records the answer to each query, which is a node and the arguments of `tartan`. Then kills the agents, and records what
    /// they have stored.
    pub fn save(&self, lab: &Lab, object_queries: &[String]) {
        let mut queries = vec!["n2 get clusternetwork".to_owned()];
        for node in NODES {
            queries.extend(["nodes", "ipam", "endpoints"].map(|verb| format!("{node} {verb}")));
        }
        queries.extend_from_slice(object_queries);
        lab.wait_until_healthy(&NODES);
        // Lets the last changes reach the other node and its disk.
        std::thread::sleep(Duration::from_secs(3));
        let answers: Map<String, Value> = queries.iter().map(|it| (it.clone(), answer(lab, it))).collect();
        kill_agents(lab);
        for (name, source) in self.directories(lab) {
            fs::create_dir_all(self.directory.join(name)).unwrap();
            for file in files(&source) {
                let file_name = file.file_name().unwrap().to_str().unwrap();
                let (ending, text) = match file.extension().and_then(|ending| ending.to_str()) {
                    Some("db-wal" | "db-shm" | "lock" | "watch") => continue,
                    Some("db") => (".sql", dump(&file)),
                    Some("key") => (".hex", hex(&fs::read(&file).unwrap())),
                    _ => ("", fs::read_to_string(&file).unwrap()),
                };
                fs::write(self.directory.join(name).join(format!("{file_name}{ending}")), text).unwrap();
            }
        }
        if self.store == Store::Etcd {
            self.write_json("etcd.json", &serde_json::to_value(etcd_entries(lab)).unwrap());
        }
        self.write_json("answers.json", &answers.into());
    }

    /// Kills a lab's agents, and replaces their state with this recording.
    pub fn restore(&self, lab: &Lab) {
        println!("opening {}", self.directory.display());
        kill_agents(lab);
        for (name, target) in self.directories(lab) {
            fs::remove_dir_all(&target).unwrap();
            fs::create_dir(&target).unwrap();
            for file in files(&self.directory.join(name)) {
                let text = fs::read_to_string(&file).unwrap();
                let mut path = target.join(file.file_stem().unwrap());
                match file.extension().and_then(|ending| ending.to_str()) {
                    Some("sql") => Connection::open(&path).unwrap().execute_batch(&text).unwrap(),
                    Some("hex") => fs::write(&path, unhex(&text)).unwrap(),
                    _ => {
                        path = target.join(file.file_name().unwrap());
                        fs::write(&path, text).unwrap();
                    }
                }
                fs::set_permissions(path, Permissions::from_mode(0o600)).unwrap();
            }
        }
        if self.store == Store::Etcd {
            lab.etcdctl(&["del", ETCD_PREFIX, "--prefix"]);
            for (key, value) in self.read_json("etcd.json").as_object().unwrap() {
                lab.etcdctl(&["put", key, value.as_str().unwrap()]);
            }
        }
    }

    /// Starts the agents of a restored lab. Asserts that they give the recorded answers, and that the network's effective
    /// settings differ only as the changelog says. Returns the addresses of the recorded pods.
    pub fn assert_opens(&self, lab: &Lab) -> Vec<String> {
        let mut answers = self.read_json("answers.json");
        let stored = answers["n2 get clusternetwork"][0]["spec"].clone();
        let expected = with_absent_keys(&stored, self.store == Store::Kubernetes);
        if stored["nodeSourceAddress"].is_null() && expected["nodeSourceAddress"] == "uplink" {
            // The changelog says that these nodes now connect to pods from another address.
            for node in NODES {
                for row in answers[format!("{node} nodes")].as_array_mut().unwrap() {
                    row.as_object_mut().unwrap().remove("calls_pods_from");
                }
            }
        }
        // Release 0.4.0 ignored the beacons of the recorded gateway node, because of its ID.
        for node in NODES {
            for row in answers[format!("{node} nodes")].as_array_mut().unwrap() {
                if row.pointer("/conditions/0/code").is_some_and(|code| code == "EgressGatewayUnavailable") {
                    row["conditions"] = Value::Array(Vec::new());
                    row["state"] = "healthy".into();
                }
            }
        }
        let mut addresses = Vec::new();
        for node in NODES {
            let pod = &answers[format!("{node} endpoints")][0];
            recreate_pod(lab, node, pod);
            addresses
                .extend(pod["addresses"].as_array().unwrap().iter().map(|it| it.as_str().unwrap().into()));
            lab.start_agent(node);
        }
        lab.wait_until_healthy(&NODES);
        for (query, recorded) in answers.as_object().unwrap() {
            assert_ne!(recorded.as_array().map(Vec::len), Some(0), "{query} was recorded without an answer");
            let is_equal = holds_within(SETTLE_TIMEOUT, || includes(&answer(lab, query), recorded));
            assert!(is_equal, "{query}\nnow:      {}\nrecorded: {recorded}", answer(lab, query));
        }
        for node in NODES {
            lab.assert_settings(node, &expected);
        }
        addresses
    }

    /// Returns the directories to record, each with its name in the recording.
    fn directories(&self, lab: &Lab) -> Vec<(&'static str, PathBuf)> {
        let mut directories = Vec::from(NODES.map(|node| (node, lab.file(node, "state"))));
        if matches!(self.store, Store::Sqlite | Store::Gossip) {
            directories.push(("store", lab.file("store", "")));
        }
        directories
    }

    /// Returns true if the recording has an answer to a query that begins with these words.
    pub fn has_answer(&self, words: &str) -> bool {
        self.read_json("answers.json").as_object().unwrap().keys().any(|query| query.starts_with(words))
    }

    /// Writes a JSON object to a file of the recording.
    pub fn write_json(&self, name: &str, value: &Value) {
        // One line for each top-level key keeps the files short and their diffs readable.
        let lines: Vec<String> =
            value.as_object().unwrap().iter().map(|(key, value)| format!("{key:?}: {value}")).collect();
        fs::write(self.directory.join(name), format!("{{\n{}\n}}\n", lines.join(",\n"))).unwrap();
    }

    /// Reads a JSON file of the recording.
    pub fn read_json(&self, name: &str) -> Value {
        serde_json::from_slice(&fs::read(self.directory.join(name)).unwrap()).unwrap()
    }
}

/// Waits until no other test uses the lab with this name, and keeps others out until the file is dropped. A recording's lab
/// always has the same name, because the nodes derive their machine IDs from it.
pub fn reserve_lab(name: &str) -> File {
    let file = File::create(std::env::temp_dir().join(format!("tartan-{name}.lock"))).unwrap();
    file.lock().unwrap();
    file
}

/// Returns the version of the programs that are being recorded.
pub fn recorded_release() -> String {
    std::env::var("TARTAN_RECORD").expect("TARTAN_RECORD names the release")
}

fn kill_agents(lab: &Lab) {
    for node in NODES {
        lab.end_agent(node, Signal::SIGKILL);
    }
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
            .filter(|(key, _)| *key != "knows" && !RETIRED_KEYS.contains(&key.as_str()))
            .all(|(key, value)| now.get(key).is_some_and(|now| includes(now, value))),
        (Value::Array(now), Value::Array(recorded)) => {
            now.len() == recorded.len() && now.iter().zip(recorded).all(|(now, value)| includes(now, value))
        }
        _ => now == recorded,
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
    let records = Connection::open(lab.file(node, "state/records.db")).unwrap();
    assert_eq!(records.execute(&sql, []).unwrap(), 1);
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> =
        fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files
}

/// Returns the etcd keys that have no lease, and so outlive the agents, with their values.
fn etcd_entries(lab: &Lab) -> BTreeMap<String, String> {
    let keys = lab.etcdctl(&["get", ETCD_PREFIX, "--prefix", "--keys-only"]);
    let has_no_lease = |key: &&str| lab.etcdctl(&["get", key, "-w", "fields"]).contains("\"Lease\" : 0\n");
    let entry = |key: &str| (key.into(), lab.etcdctl(&["get", key, "--print-value-only"]).trim_end().into());
    keys.split_whitespace().filter(has_no_lease).map(entry).collect()
}

/// Returns SQL that recreates the database.
fn dump(file: &Path) -> String {
    let database = Connection::open(file).unwrap();
    let mut sql = String::from("BEGIN TRANSACTION;\n");
    let mut schema =
        database.prepare("SELECT type, name, sql FROM sqlite_schema WHERE sql NOT NULL").unwrap();
    let items = schema.query_map([], |row| <(String, String, String)>::try_from(row)).unwrap();
    for (kind, name, definition) in items.map(Result::unwrap) {
        writeln!(sql, "{definition};").unwrap();
        if kind != "table" {
            continue;
        }
        let mut select = database.prepare(&format!("SELECT * FROM {name}")).unwrap();
        let columns = select.column_count();
        let mut rows = select.query([]).unwrap();
        while let Some(row) = rows.next().unwrap() {
            let values: Vec<String> =
                (0..columns).map(|column| literal(row.get_ref_unwrap(column))).collect();
            writeln!(sql, "INSERT INTO {name} VALUES({});", values.join(",")).unwrap();
        }
    }
    for pragma in ["application_id", "user_version"] {
        let value: i64 = database.pragma_query_value(None, pragma, |row| row.get(0)).unwrap();
        writeln!(sql, "PRAGMA {pragma} = {value};").unwrap();
    }
    sql + "COMMIT;\n"
}

fn literal(value: ValueRef<'_>) -> String {
    let quoted = |bytes: &[u8]| format!("'{}'", String::from_utf8_lossy(bytes).replace('\'', "''"));
    match value {
        ValueRef::Null => "NULL".into(),
        ValueRef::Integer(number) => number.to_string(),
        ValueRef::Real(number) => number.to_string(),
        ValueRef::Text(text) => quoted(text),
        ValueRef::Blob(bytes) if bytes.iter().all(|byte| matches!(byte, b' '..=b'~')) => {
            format!("CAST({} AS BLOB)", quoted(bytes))
        }
        ValueRef::Blob(bytes) => format!("X'{}'", hex(bytes)),
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn unhex(text: &str) -> Vec<u8> {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
}

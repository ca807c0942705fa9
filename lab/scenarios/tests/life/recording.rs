//! The stored state of a lab as text files: each node's state directory, and the SQLite or etcd store.
//!
//! A database is recorded as `NAME.sql`, a binary file as `NAME.hex`, and etcd's keys as `etcd.json`.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use rusqlite::Connection;
use rusqlite::types::ValueRef;
use serde_json::Value;
use tartan_scenarios::Lab;

/// The recorded directories, as pairs of the name in a recording and the path in a lab.
const DIRECTORIES: [(&str, &str); 3] = [("n1", "n1/state"), ("n2", "n2/state"), ("store", "store")];
const ETCD_PREFIX: &str = "/tartan/";

/// A directory with the recorded state of a lab of two nodes.
pub(crate) struct Recording(pub(crate) PathBuf);

impl Recording {
    /// Records the state of a lab whose agents are not running.
    pub(crate) fn save(&self, lab: &Lab, uses_etcd: bool) {
        for (name, source) in directories(lab, uses_etcd) {
            fs::create_dir_all(self.0.join(name)).unwrap();
            for file in files(&source) {
                let file_name = file.file_name().unwrap().to_str().unwrap();
                let (ending, text) = match file.extension().and_then(|ending| ending.to_str()) {
                    Some("db-wal" | "db-shm" | "lock" | "watch") => continue,
                    Some("db") => (".sql", dump(&file)),
                    Some("key") => (".hex", hex(&fs::read(&file).unwrap())),
                    _ => ("", fs::read_to_string(&file).unwrap()),
                };
                fs::write(self.0.join(name).join(format!("{file_name}{ending}")), text).unwrap();
            }
        }
        if uses_etcd {
            self.write_json("etcd.json", &serde_json::to_value(etcd_entries(lab)).unwrap());
        }
    }

    /// Replaces the state of a lab with this recording. The lab's agents must not be running.
    pub(crate) fn restore(&self, lab: &Lab, uses_etcd: bool) {
        for (name, target) in directories(lab, uses_etcd) {
            fs::remove_dir_all(&target).unwrap();
            fs::create_dir(&target).unwrap();
            for file in files(&self.0.join(name)) {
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
        if uses_etcd {
            lab.etcdctl(&["del", ETCD_PREFIX, "--prefix"]);
            for (key, value) in self.read_json("etcd.json").as_object().unwrap() {
                lab.etcdctl(&["put", key, value.as_str().unwrap()]);
            }
        }
    }

    pub(crate) fn write_json(&self, name: &str, value: &Value) {
        // One line for each top-level key keeps the files short and their diffs readable.
        let lines: Vec<String> =
            value.as_object().unwrap().iter().map(|(key, value)| format!("{key:?}: {value}")).collect();
        fs::write(self.0.join(name), format!("{{\n{}\n}}\n", lines.join(",\n"))).unwrap();
    }

    pub(crate) fn read_json(&self, name: &str) -> Value {
        serde_json::from_slice(&fs::read(self.0.join(name)).unwrap()).unwrap()
    }
}

/// Returns the names and paths of the directories to record. With etcd, `store` is skipped, because it belongs to the running
/// server.
fn directories(lab: &Lab, uses_etcd: bool) -> impl Iterator<Item = (&'static str, PathBuf)> {
    let recorded = DIRECTORIES.into_iter().filter(move |(name, _)| !uses_etcd || *name != "store");
    recorded.map(|(name, path)| (name, lab.file(path, "")))
}

fn files(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect()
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

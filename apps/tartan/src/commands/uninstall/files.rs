//! Finds and removes Tartan's files: files with known names in Tartan's directories, and runtime configurations that use
//! Tartan's plugin.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::Value;
use tartan_api::conflist::{LOOPBACK, PLUGIN, is_plugin};
use tartan_api::docker;
use tartan_api::netavark::DRIVER;
use tartan_api::verb::Uninstalled;
use tartan_rpc::DelQueue;

use super::places::{AgentPaths, DEFAULT_DATABASE};
use super::store;

/// Path of the CNI plugin in the Debian package. Uninstall keeps this file and symlinks to it, like the package's other
/// executables.
const PACKAGED: &str = "/usr/lib/cni/tartan-cni";
/// Maximum size in bytes of a runtime configuration file to inspect.
const MAX_CONFIG: u64 = 1 << 20;
/// Maximum number of attempts to remove a directory that other processes are still writing to.
const TRIES: usize = 10;
/// Files in the agent's state directory, other than databases.
const STATE: [&str; 36] = [
    "name.json",
    "name.json.new",
    "docker-networks.json",
    "docker-networks.json.new",
    "docker-resolvers",
    "docker-resolvers.new",
    "node.json",
    "node.json.new",
    "node.new",
    "machine.json",
    "machine.json.new",
    "machine.new",
    "sysctls.json",
    "sysctls.json.new",
    "sysctls.new",
    "kubernetes",
    "needs-checksums",
    "busy-ports.json",
    "busy-ports.json.new",
    "api-servers",
    "api-servers.new",
    "api-server-of-kubelet",
    "api-server-of-kubelet.new",
    "sleeve.key",
    "sleeve.key.new",
    "wireguard.key",
    "wireguard.key.new",
    "sleeve.json",
    "sleeve.json.new",
    "sleeve.new",
    "mesh.key",
    "mesh.key.new",
    "mesh.new",
    "tartand.lock",
    "flows.json",
    "flows.json.new",
];
/// The agent's databases: the records of its pods, and its copies of a mesh's state and of a store.
const RECORDS: [&str; 3] = ["records.db", "mesh.db", "store.db"];
/// Files in the agent's run directory, other than sockets.
const RUN: [&str; 16] = [
    "backup",
    "gateway-pods.json",
    "gateway-pods.json.new",
    "gateways.json",
    "gateways.json.new",
    "mesh",
    "mesh.new",
    "unsaved",
    "unsaved.new",
    "forwarding",
    "forwarding.new",
    "swept",
    "swept.new",
    "lookups.json",
    "lookups.json.new",
    docker::RESTART_MARKER,
];
/// Suffixes of a database's files: the database itself, SQLite's auxiliary files, and the file that the store's watchers use.
const DATABASE_SUFFIXES: [&str; 4] = ["", "-wal", "-shm", ".watch"];

/// Tartan's files on this node: those to remove (`ours`), and those to keep, each with the reason (`kept`).
pub(crate) struct Files {
    pub(crate) ours: Vec<PathBuf>,
    pub(crate) kept: Vec<String>,
}

impl Files {
    pub(crate) fn find(places: &AgentPaths) -> Files {
        let mut files = Files { ours: of_runtime(places), kept: Vec::new() };
        files.ours.extend(sockets(places));
        let dels = DelQueue::beside(&places.socket());
        files.ours.extend(Some(dels.folder()).filter(|path| is_there(path)).map(Path::to_owned));
        files.ours.extend(RECORDS.iter().flat_map(|name| database(&places.state.join(name))));
        files.ours.extend(RUN.iter().map(|name| places.run.join(name)).filter(|path| is_there(path)));
        files.take_database(places);
        files.take_unused_database(places);
        files.ours.extend(STATE.iter().map(|name| places.state.join(name)).filter(|path| is_there(path)));
        if !places.keep_store {
            files.ours.extend(Some(places.state.join(store::SAVED_OBJECTS)).filter(|path| is_there(path)));
        }
        files.keep_mesh_copy(places);
        let config = places.config.iter().map(|path| {
            format!("{}: the configuration, which is removed only when the package is purged", path.display())
        });
        files.kept.extend(config);
        files
    }

    /// Returns only the files that the container runtime uses: the plugin, and the configurations that call it.
    pub(crate) fn of_runtime(&self, places: &AgentPaths) -> Vec<PathBuf> {
        let dirs = [places.cni_config.clone(), places.cni_plugins.clone()].into_iter();
        let dirs: Vec<PathBuf> = dirs.chain(places.podman_networks()).collect();
        self.ours.iter().filter(|path| dirs.iter().any(|dir| path.starts_with(dir))).cloned().collect()
    }

    /// Excludes the saved sysctl values and the node's ID from removal, because the next attempt needs them.
    pub(crate) fn keep_retry_state(&mut self, places: &AgentPaths) {
        let memory = [places.saved_settings(), places.id()];
        self.ours.retain(|path| !memory.contains(path));
    }

    /// Marks the cluster's SQLite store for removal if it is in this node's state directory and no other node uses it.
    /// Otherwise records why it is kept.
    fn take_database(&mut self, places: &AgentPaths) {
        let Some(path) = places.database().filter(|path| is_there(path)) else { return };
        let mut keep = |why: &str| self.kept.push(format!("{}: {why}", path.display()));
        if path.parent() != Some(places.state.as_path()) {
            return keep("the cluster's store, which is outside this node's state directory");
        }
        if places.keep_store {
            return keep("the cluster's store, which is removed only when the package is purged");
        }
        match store::others(places) {
            Some(0) => self.ours.extend(database(&path)),
            Some(_) => keep("the cluster's store, which other nodes still use"),
            None => keep("the cluster's store, which cannot be read"),
        }
    }

    /// Keeps the mesh's database and the keys that open it, unless an agent has left the mesh and deleted its key.
    fn keep_mesh_copy(&mut self, places: &AgentPaths) {
        let key = places.state.join("mesh.key");
        if !store::keeps_mesh_objects(places) || !is_there(&key) {
            return;
        }
        let copy = places.state.join("mesh.db");
        let needed = [database(&copy), vec![key, places.id(), places.state.join("sleeve.key")]].concat();
        self.ours.retain(|path| !needed.contains(path));
        self.kept.push(format!(
            "{}: this node's copy of the mesh's objects, if the node cannot leave the mesh",
            copy.display()
        ));
    }

    /// Handles the default SQLite store, which an agent creates at its first start, if the node now uses another store.
    fn take_unused_database(&mut self, places: &AgentPaths) {
        let path = places.state.join(DEFAULT_DATABASE);
        if !is_there(&path) || places.database().as_ref() == Some(&path) {
            return;
        }
        if store::has_no_objects(&path) {
            self.ours.extend(database(&path));
        } else {
            self.kept.push(format!("{}: a store that this node used earlier", path.display()));
        }
    }
}

fn is_there(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

fn database(path: &Path) -> Vec<PathBuf> {
    let beside = |end: &&str| {
        let mut name = path.as_os_str().to_owned();
        name.push(end);
        PathBuf::from(name)
    };
    DATABASE_SUFFIXES.iter().map(beside).filter(|path| is_there(path)).collect()
}

/// Returns the agent's sockets. They are matched by name, because other programs may have sockets in the same directory. Also
/// returns the temporary directories that remain if an agent was stopped while it created a socket.
fn sockets(places: &AgentPaths) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let of_docker = places.run.join(docker::SOCKET);
    for socket in [places.socket(), of_docker].into_iter().chain(places.metrics.clone()) {
        let kind = |path: &Path| path.symlink_metadata().ok().map(|file| file.file_type());
        found.extend(staging_directory(&socket).filter(|path| kind(path).is_some_and(|kind| kind.is_dir())));
        found.extend(Some(socket).filter(|path| kind(path).is_some_and(|kind| kind.is_socket())));
    }
    found
}

/// Returns the temporary directory in which the agent creates a socket before moving it to its final path.
fn staging_directory(socket: &Path) -> Option<PathBuf> {
    let mut name = OsString::from(".");
    name.push(socket.file_name()?);
    Some(socket.with_file_name(name))
}

/// Returns the runtime configurations that call Tartan's plugin, the plugin itself, and its copy named `loopback`.
fn of_runtime(places: &AgentPaths) -> Vec<PathBuf> {
    let folders = [places.cni_config.clone()].into_iter().chain(places.podman_networks());
    let entries = folders.flat_map(fs::read_dir).flatten().flatten();
    let mut found: Vec<PathBuf> =
        entries.map(|entry| entry.path()).filter(|path| calls_tartan_plugin(path)).collect();
    found.sort();
    let packaged = Path::new(PACKAGED);
    let is_of_package =
        |path: &PathBuf| path == packaged || fs::read_link(path).is_ok_and(|to| to == packaged);
    let plugin = Some(places.cni_plugins.join(PLUGIN));
    found.extend(plugin.filter(|path| is_there(path) && !is_of_package(path)));
    let is_copy =
        |path: &PathBuf| !path.is_symlink() && fs::read(path).is_ok_and(|program| is_plugin(&program));
    found.extend(Some(places.cni_plugins.join(LOOPBACK)).filter(is_copy));
    found
}

/// Replaces the symlink to the package's plugin with a copy of the plugin, so that it still works after the package is removed.
///
/// # Errors
/// Fails if the plugin cannot be read or written.
pub(crate) fn keep_plugin(places: &AgentPaths) -> Result<()> {
    let path = places.cni_plugins.join(PLUGIN);
    if !fs::read_link(&path).is_ok_and(|to| to == Path::new(PACKAGED)) {
        return Ok(());
    }
    let program = fs::read(PACKAGED).with_context(|| format!("cannot read {PACKAGED}"))?;
    tartan_files::replace(&path, &program, 0o755).with_context(|| format!("cannot write {}", path.display()))
}

fn calls_tartan_plugin(path: &Path) -> bool {
    let known = path.extension().is_some_and(|end| end == "conflist" || end == "conf" || end == "json");
    let is_file = path.symlink_metadata().is_ok_and(|file| file.is_file() && file.len() <= MAX_CONFIG);
    if !known || !is_file {
        return false;
    }
    let mut text = Vec::new();
    let read = File::open(path).and_then(|file| file.take(MAX_CONFIG).read_to_end(&mut text));
    let Ok(Value::Object(config)) =
        read.map_err(drop).and_then(|_| serde_json::from_slice(&text).map_err(drop))
    else {
        return false;
    };
    let is_ours = |config: &Value| config.get("type").and_then(Value::as_str) == Some(PLUGIN);
    let plugins = config.get("plugins").and_then(Value::as_array);
    config.get("type").and_then(Value::as_str) == Some(PLUGIN)
        || config.get("driver").and_then(Value::as_str) == Some(DRIVER)
        || plugins.is_some_and(|plugins| plugins.iter().any(is_ours))
}

/// Removes files and directories, and records the results in `outcome`. A path that no longer exists is not a failure.
pub(crate) fn remove_all(paths: &[PathBuf], outcome: &mut Uninstalled) {
    for path in paths {
        let is_folder = path.symlink_metadata().is_ok_and(|file| file.is_dir());
        let gone = if is_folder { remove_tree(path) } else { fs::remove_file(path) };
        match gone {
            Ok(()) => outcome.removed.push(format!("file {}", path.display())),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => outcome.failed.push(format!("file {}: {error}", path.display())),
        }
    }
}

/// Removes a directory recursively, with retries. Each plugin process that is still running may add one file to the DEL queue
/// directory during the removal.
fn remove_tree(path: &Path) -> io::Result<()> {
    for _ in 1..TRIES {
        match fs::remove_dir_all(path) {
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {}
            gone => return gone,
        }
    }
    fs::remove_dir_all(path)
}

/// Removes Tartan's directories if they are empty.
pub(crate) fn remove_folders(places: &AgentPaths, outcome: &mut Uninstalled) {
    // podman recreates its networks directory when it needs it.
    places.podman_networks().into_iter().for_each(|folder| drop(fs::remove_dir(folder)));
    for folder in [&places.run, &places.state] {
        match fs::remove_dir(folder) {
            Ok(()) => outcome.removed.push(format!("directory {}", folder.display())),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => match reason_to_stay(folder, error.kind()) {
                Some(reason) => outcome.kept.push(format!("{}: {reason}", folder.display())),
                None => outcome.failed.push(format!("directory {}: {error}", folder.display())),
            },
        }
    }
}

/// Returns the reason to keep a directory that could not be removed, or `None` if the error is a real failure. In a container,
/// the directory is a mount point: rmdir(2) fails with EBUSY, or with EROFS if the root file system is read-only.
fn reason_to_stay(folder: &Path, refused: ErrorKind) -> Option<&'static str> {
    let is_used = || fs::read_dir(folder).is_ok_and(|mut entries| entries.next().is_some());
    match refused {
        ErrorKind::DirectoryNotEmpty => Some("it contains files that are not Tartan's"),
        ErrorKind::ResourceBusy | ErrorKind::ReadOnlyFilesystem if is_used() => {
            Some("it contains files that are not Tartan's")
        }
        ErrorKind::ResourceBusy | ErrorKind::ReadOnlyFilesystem => Some("it is an empty mount point"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_documented_file_is_removed() {
        let page = include_str!("../../../../../docs/reference/internals.md");
        let tables = page.split_once("| in the state directory").unwrap().1.split_once("\n## ").unwrap().0;
        let (state, run) = tables.split_once("| in the run directory").unwrap();
        for (table, known) in [
            (state, [&STATE[..], &RECORDS].concat()),
            (run, [&RUN[..], &["deleted/", docker::SOCKET]].concat()),
        ] {
            let cells = table.lines().filter_map(|row| row.split('|').nth(1));
            let names = Vec::from_iter(cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)));
            assert!(names.len() > 5, "{names:?}");
            assert_eq!(names.into_iter().find(|name| !known.contains(name)), None);
        }
    }
}

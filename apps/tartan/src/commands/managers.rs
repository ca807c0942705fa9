//! Finds network managers that may configure Tartan's links.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

/// Describes a network manager: the files that show that it runs, and its settings.
struct Manager {
    name: &'static str,
    running: &'static [&'static str],
    /// Files, or folders of them, in the order in which it reads them. A file replaces those of its name in the folders before.
    settings: &'static [&'static str],
    /// Whether a line of its settings excludes Tartan's links, or includes them again. None if it does neither.
    excludes: fn(&str) -> Option<bool>,
    remedy: &'static str,
}

const MANAGERS: [Manager; 3] = [
    Manager {
        name: "NetworkManager",
        running: &["run/NetworkManager/devices"],
        settings: &[
            "usr/lib/NetworkManager/conf.d",
            "run/NetworkManager/conf.d",
            "etc/NetworkManager/NetworkManager.conf",
            "etc/NetworkManager/conf.d",
        ],
        excludes: unmanaged_devices,
        remedy: "put `unmanaged-devices+=interface-name:tartan*;interface-name:tart6*;interface-name:tt*;interface-name:td*` \
                 below [keyfile] into /etc/NetworkManager/conf.d/tartan.conf",
    },
    Manager {
        name: "systemd-networkd",
        running: &["run/systemd/netif/state"],
        settings: &["usr/lib/systemd/network", "run/systemd/network", "etc/systemd/network"],
        excludes: |line| (line.starts_with("Name") && line.contains("tartan")).then_some(true),
        remedy: "put `Name=tartan* tart6* tt* td*` below [Match] and `Unmanaged=yes` below [Link] into \
                 /etc/systemd/network/05-tartan.network",
    },
    Manager {
        name: "dhcpcd",
        running: &["run/dhcpcd.pid", "run/dhcpcd/pid"],
        settings: &["etc/dhcpcd.conf"],
        excludes: |line| {
            let is_denied = line.starts_with("denyinterfaces") && line.contains("tartan");
            (is_denied || line.starts_with("allowinterfaces")).then_some(true)
        },
        remedy: "put `denyinterfaces tartan* tart6* tt* td*` into /etc/dhcpcd.conf",
    },
];

/// How a line of NetworkManager's changes its list of devices (NetworkManager.conf(5)).
fn unmanaged_devices(line: &str) -> Option<bool> {
    let (key, value) = line.split_once('=')?;
    let has_ours = value.contains("tartan") || value.split([',', ';']).any(|device| device.trim() == "*");
    match key.trim_end() {
        // The lists of files that were read before do not count any more.
        "unmanaged-devices" => Some(has_ours),
        "unmanaged-devices+" => has_ours.then_some(true),
        "unmanaged-devices-" => has_ours.then_some(false),
        _ => None,
    }
}

/// Returns a warning for each manager that runs and has no setting that excludes Tartan's links.
pub(crate) fn warnings(root: &Path) -> Vec<String> {
    let is_eager = |manager: &&Manager| {
        let runs = manager.running.iter().any(|path| root.join(path).exists());
        runs && !is_kept_away(root, manager)
    };
    let eager = MANAGERS.iter().filter(is_eager);
    eager
        .map(|Manager { name, remedy, .. }| {
            format!("{name} runs here and may reconfigure Tartan's interfaces; {remedy}, and restart it")
        })
        .collect()
}

/// Whether a manager's settings exclude Tartan's links: the last line that says something about them counts.
fn is_kept_away(root: &Path, manager: &Manager) -> bool {
    let mut is_excluded = false;
    for file in files(root, manager.settings) {
        // Unreadable files have no lines.
        let text = fs::read_to_string(file).unwrap_or_default();
        for line in text.lines() {
            is_excluded = (manager.excludes)(line.trim_start()).unwrap_or(is_excluded);
        }
    }
    is_excluded
}

/// The files at these paths, and in folders there, in the order in which they are read.
fn files(root: &Path, settings: &[&str]) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for (position, path) in settings.iter().enumerate() {
        let path = root.join(path);
        let Ok(entries) = fs::read_dir(&path) else {
            files.push(path);
            continue;
        };
        let is_read = |name: &OsString| {
            let extension = Path::new(name).extension();
            let mut later = settings.iter().skip(position + 1);
            extension.is_some_and(|it| it == "conf" || it == "network")
                && !later.any(|folder| root.join(folder).join(name).exists())
        };
        let names = entries.filter_map(Result::ok).map(|entry| entry.file_name());
        let mut names: Vec<OsString> = names.filter(is_read).collect();
        names.sort();
        files.extend(names.iter().map(|name| path.join(name)).filter(|file| file.is_file()));
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_package_keeps_what_others_tell_networkmanager() {
        let file = include_str!("../../../../deploy/network/NetworkManager.conf");
        let line = file.lines().find(|line| line.starts_with("unmanaged-devices")).unwrap();
        assert!(line.starts_with("unmanaged-devices+="), "{line}");
        assert!(MANAGERS[0].remedy.contains(line) && (MANAGERS[0].excludes)(line) == Some(true), "{line}");
    }

    #[test]
    fn a_list_of_networkmanager_replaces_those_before_it() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        let is_named = || !warnings(root.path()).is_empty();
        write("run/NetworkManager/devices/2", "");
        let package = include_str!("../../../../deploy/network/NetworkManager.conf");
        write("usr/lib/NetworkManager/conf.d/tartan.conf", package);
        write("usr/lib/NetworkManager/conf.d/10-all.conf", "[keyfile]\nunmanaged-devices=type:wifi\n");
        assert!(!is_named());
        write("etc/NetworkManager/NetworkManager.conf", "[keyfile]\nunmanaged-devices = type:gsm\n");
        assert!(is_named());
        write("etc/NetworkManager/conf.d/tartan.conf", package);
        write("etc/NetworkManager/conf.d/zz.conf.old", "unmanaged-devices=\n");
        assert!(!is_named());
        write("etc/NetworkManager/conf.d/zz.conf", "[keyfile]\nunmanaged-devices=*,except:type:wifi\n");
        assert!(!is_named());
        // It also replaces the package's file.
        fs::remove_file(root.path().join("etc/NetworkManager/NetworkManager.conf")).unwrap();
        fs::remove_file(root.path().join("etc/NetworkManager/conf.d/zz.conf")).unwrap();
        write("etc/NetworkManager/conf.d/tartan.conf", "");
        assert!(is_named());
    }

    #[test]
    fn programs_that_run_are_named_until_they_are_kept_away() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        assert_eq!(warnings(root.path()), [] as [String; 0]);
        write("run/systemd/netif/state", "");
        write("run/dhcpcd.pid", "1\n");
        write("etc/dhcpcd.conf", "# denyinterfaces tartan*\nhostname\n");
        let named = warnings(root.path());
        assert!(named.len() == 2 && named[0].starts_with("systemd-networkd runs"), "{named:?}");
        write("etc/dhcpcd.conf", "denyinterfaces tartan* tart6* tt* td*\n");
        write(
            "etc/systemd/network/05-tartan.network",
            "[Match]\nName=tartan* tart6* tt* td*\n[Link]\nUnmanaged=yes\n",
        );
        assert_eq!(warnings(root.path()), [] as [String; 0]);
    }
}

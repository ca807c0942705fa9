//! Detects network managers (NetworkManager, systemd-networkd, dhcpcd) that might reconfigure Tartan's interfaces.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

/// A network manager: the files whose presence shows that it is running, and its configuration.
struct Manager {
    name: &'static str,
    running: &'static [&'static str],
    /// Configuration files and directories, in the order in which the manager reads them. A file overrides files with the same
    /// name in earlier directories.
    settings: &'static [&'static str],
    /// Classifies a configuration line: `Some(true)` if it excludes Tartan's interfaces from management, `Some(false)` if it
    /// includes them again, and `None` if it does neither.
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
        remedy: "put `unmanaged-devices+=interface-name:tartan*;interface-name:tart6*;interface-name:tt????????????;interface-name:td?????????????` \
                 below [keyfile] into /etc/NetworkManager/conf.d/tartan.conf",
    },
    Manager {
        name: "systemd-networkd",
        running: &["run/systemd/netif/state"],
        settings: &["usr/lib/systemd/network", "run/systemd/network", "etc/systemd/network"],
        excludes: |line| (line.starts_with("Name") && line.contains("tartan")).then_some(true),
        remedy: "put `Name=tartan* tart6* tt???????????? td?????????????` below [Match] and `Unmanaged=yes` below [Link] into \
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
        remedy: "put `denyinterfaces tartan* tart6* tt???????????? td?????????????` into /etc/dhcpcd.conf",
    },
];

/// Returns whether a NetworkManager configuration line adds Tartan's interfaces to `unmanaged-devices` or removes them, or
/// `None` if the line has no effect on them (NetworkManager.conf(5)).
fn unmanaged_devices(line: &str) -> Option<bool> {
    let (key, value) = line.split_once('=')?;
    let has_ours = value.contains("tartan") || value.split([',', ';']).any(|device| device.trim() == "*");
    match key.trim_end() {
        // A plain `=` replaces the lists from all files that were read earlier.
        "unmanaged-devices" => Some(has_ours),
        "unmanaged-devices+" => has_ours.then_some(true),
        "unmanaged-devices-" => has_ours.then_some(false),
        _ => None,
    }
}

/// Returns a warning for each running network manager whose configuration does not exclude Tartan's interfaces.
pub(crate) fn warnings(root: &Path) -> Vec<String> {
    let is_eager = |manager: &&Manager| {
        let runs = manager.running.iter().any(|path| root.join(path).exists());
        runs && !excludes_tartan_interfaces(root, manager)
    };
    let eager = MANAGERS.iter().filter(is_eager);
    eager
        .map(|Manager { name, remedy, .. }| {
            format!("{name} runs here and may reconfigure Tartan's interfaces; {remedy}, and restart it")
        })
        .collect()
}

/// Returns true if a manager's configuration excludes Tartan's interfaces. The last line that affects them wins.
fn excludes_tartan_interfaces(root: &Path, manager: &Manager) -> bool {
    let mut is_excluded = false;
    for file in files(root, manager.settings) {
        // Treat an unreadable file as empty.
        let text = fs::read_to_string(file).unwrap_or_default();
        for line in text.lines() {
            is_excluded = (manager.excludes)(line.trim_start()).unwrap_or(is_excluded);
        }
    }
    is_excluded
}

/// Expands the paths in `settings` into a list of configuration files, in the order in which the manager reads them.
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
    fn packaged_config_appends_to_unmanaged_devices() {
        let file = include_str!("../../../../deploy/network/NetworkManager.conf");
        let line = file.lines().find(|line| line.starts_with("unmanaged-devices")).unwrap();
        assert!(line.starts_with("unmanaged-devices+="), "{line}");
        assert!(MANAGERS[0].remedy.contains(line) && (MANAGERS[0].excludes)(line) == Some(true), "{line}");
    }

    #[test]
    fn later_unmanaged_devices_list_replaces_earlier_ones() {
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
        // A file in /etc also overrides the package's file of the same name in /usr/lib.
        fs::remove_file(root.path().join("etc/NetworkManager/NetworkManager.conf")).unwrap();
        fs::remove_file(root.path().join("etc/NetworkManager/conf.d/zz.conf")).unwrap();
        write("etc/NetworkManager/conf.d/tartan.conf", "");
        assert!(is_named());
    }

    #[test]
    fn running_managers_cause_warnings_until_they_exclude_tartan() {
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
        write("etc/dhcpcd.conf", "denyinterfaces tartan* tart6* tt???????????? td?????????????\n");
        write(
            "etc/systemd/network/05-tartan.network",
            "[Match]\nName=tartan* tart6* tt???????????? td?????????????\n[Link]\nUnmanaged=yes\n",
        );
        assert_eq!(warnings(root.path()), [] as [String; 0]);
    }
}

//! The name servers that users have chosen for containers in Docker or podman. Tartan's name server takes their place
//! in the containers, and so must forward to them.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use tartan_api::container::NAME_SERVERS;
use tartan_model::ContainerId;
use tracing::warn;

use crate::containers::DaemonSettings;

/// podman's configuration files. The last file that sets a key wins, and the files in [`PODMAN_DIRECTORY`] are read
/// last (containers.conf(5)).
const PODMAN_CONFIGS: [&str; 2] = ["usr/share/containers/containers.conf", "etc/containers/containers.conf"];
const PODMAN_DIRECTORY: &str = "etc/containers/containers.conf.d";

/// The chosen name servers. Each list is empty if the user has chosen none. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct ChosenResolvers(Arc<RwLock<Lists>>);

#[derive(Debug, Default)]
struct Lists {
    docker: Vec<IpAddr>,
    podman: Vec<IpAddr>,
    /// The servers of podman's containers that were started with `--dns`. Docker handles that option itself.
    containers: BTreeMap<ContainerId, Vec<IpAddr>>,
}

impl ChosenResolvers {
    pub(crate) fn of_docker(&self) -> Vec<IpAddr> {
        self.read().docker.clone()
    }

    pub(crate) fn of_podman(&self, container: Option<&ContainerId>) -> Vec<IpAddr> {
        let lists = self.read();
        container.and_then(|id| lists.containers.get(id)).unwrap_or(&lists.podman).clone()
    }

    pub(super) fn set_container(&self, container: ContainerId, servers: Vec<IpAddr>) {
        let servers = without_own(servers);
        if !servers.is_empty() {
            self.write().containers.insert(container, servers);
        }
    }

    /// Rereads the runtimes' configuration files, and forgets containers that no longer exist. `record` is the file
    /// that remembers which of Docker's servers were copied from the host.
    pub(crate) fn refresh(
        &self,
        root: &Path,
        host: &[IpAddr],
        record: &Path,
        exists: impl Fn(&ContainerId) -> bool,
    ) {
        let docker = without_own(DaemonSettings::read(root).name_servers());
        let docker = if is_copy_of_host(&docker, host, record) { Vec::new() } else { docker };
        let podman = without_own(podman_servers(root));
        let mut lists = self.write();
        (lists.docker, lists.podman) = (docker, podman);
        lists.containers.retain(|id, _| exists(id));
    }

    fn read(&self) -> RwLockReadGuard<'_, Lists> {
        self.0.read()
    }

    fn write(&self) -> RwLockWriteGuard<'_, Lists> {
        self.0.write()
    }
}

fn without_own(mut servers: Vec<IpAddr>) -> Vec<IpAddr> {
    servers.retain(|server| !NAME_SERVERS.contains(server));
    servers
}

/// Returns true if `tartan init` copied Docker's servers from the host. Containers must then follow later changes of
/// the host's resolvers. To recognize the copy after such a change, the list is saved in `record` while it still
/// matches the host's.
fn is_copy_of_host(servers: &[IpAddr], host: &[IpAddr], record: &Path) -> bool {
    let text: String = servers.iter().map(|server| format!("{server}\n")).collect();
    if servers.is_empty() || fs::read_to_string(record).is_ok_and(|recorded| recorded == text) {
        return true;
    }
    if host.starts_with(servers)
        && let Err(error) = tartan_files::replace(record, text.as_bytes(), 0o644)
    {
        warn!("cannot write {}: {error}", record.display());
    }
    host.starts_with(servers)
}

fn podman_servers(root: &Path) -> Vec<IpAddr> {
    let more =
        fs::read_dir(root.join(PODMAN_DIRECTORY)).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut more: Vec<PathBuf> =
        more.filter(|path| path.extension().is_some_and(|it| it == "conf")).collect();
    more.sort();
    let servers = |file: PathBuf| {
        let table: toml::Table = fs::read_to_string(file).ok()?.parse().ok()?;
        let listed = table.get("containers")?.get("dns_servers")?.as_array()?.iter();
        Some(listed.filter_map(|server| server.as_str()?.parse().ok()).collect())
    };
    PODMAN_CONFIGS
        .map(|file| root.join(file))
        .into_iter()
        .chain(more)
        .rev()
        .find_map(servers)
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use tartan_api::docker::DAEMON_CONFIG;

    use super::*;

    fn write(root: &Path, file: &str, text: &str) {
        let path = root.join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn list(address: &str) -> Vec<IpAddr> {
        vec![address.parse().unwrap()]
    }

    #[test]
    fn dockers_servers_count_unless_they_were_copied_from_the_host() {
        let (root, chosen) = (tempfile::tempdir().unwrap(), ChosenResolvers::default());
        let of_docker = |server: &str, host: &str| {
            write(root.path(), DAEMON_CONFIG, &format!(r#"{{"dns": ["169.254.1.53", "{server}"]}}"#));
            chosen.refresh(root.path(), &list(host), &root.path().join("record"), |_| true);
            chosen.of_docker()
        };
        assert_eq!(of_docker("198.51.100.53", "192.0.2.1"), list("198.51.100.53"));
        assert!(of_docker("192.0.2.1", "192.0.2.1").is_empty());
        assert!(of_docker("192.0.2.1", "192.0.2.2").is_empty(), "the host has another resolver now");
        assert_eq!(of_docker("198.51.100.53", "192.0.2.2"), list("198.51.100.53"));
    }

    #[test]
    fn a_containers_servers_win_over_podmans_last_file() {
        let (root, chosen, id) =
            (tempfile::tempdir().unwrap(), ChosenResolvers::default(), "a".parse().unwrap());
        write(root.path(), PODMAN_CONFIGS[1], "[containers]\ndns_servers = ['192.0.2.1']");
        write(
            root.path(),
            "etc/containers/containers.conf.d/a.conf",
            "[containers]\ndns_servers = ['192.0.2.2']",
        );
        chosen.set_container("a".parse().unwrap(), list("192.0.2.3"));
        let refresh = |exists| chosen.refresh(root.path(), &[], &root.path().join("record"), |_| exists);
        refresh(true);
        assert_eq!(
            [chosen.of_podman(None), chosen.of_podman(Some(&id))],
            [list("192.0.2.2"), list("192.0.2.3")]
        );
        refresh(false);
        assert_eq!(chosen.of_podman(Some(&id)), list("192.0.2.2"));
    }
}

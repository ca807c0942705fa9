//! Control groups (cgroups) for nodes. Each node has its own, so that the kubelets do not share the group `/kubepods`.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use tartan_netlab::process::wait_until;

/// The mount point of all hierarchies (cgroups(7)).
const HIERARCHIES: &str = "/sys/fs/cgroup";
/// The file in a node's directory that lists its groups.
const LIST: &str = "groups";
/// Maximum time to wait for the killed processes of a cgroup to exit.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(20);

/// Creates the cgroups for the node whose directory is `node`, and returns their paths.
pub(crate) fn create(node: &Path, name: &str) -> Result<Vec<PathBuf>> {
    let own = fs::read_to_string("/proc/self/cgroup").context("cannot read /proc/self/cgroup")?;
    let groups: Vec<PathBuf> = parents(&own).iter().map(|parent| parent.join(name)).collect();
    fs::write(
        node.join(LIST),
        groups.iter().map(|group| format!("{}\n", group.display())).collect::<String>(),
    )?;
    for group in &groups {
        fs::create_dir_all(group).with_context(|| format!("cannot create {}", group.display()))?;
        // A process cannot join a cpuset that has no CPUs or memory nodes, so copy them from the parent (cpuset(7)).
        for file in ["cpuset.cpus", "cpuset.mems"] {
            if let Ok(all) = fs::read(group.with_file_name(file)) {
                fs::write(group.join(file), all)?;
            }
        }
    }
    Ok(groups)
}

/// Returns the parent cgroups for nodes. With cgroup v1 these are the caller's own cgroups, so that their limits apply. With
/// cgroup v2 the parent is the root, because a cgroup with processes cannot delegate controllers.
fn parents(own: &str) -> Vec<PathBuf> {
    let parent = |line: &str| {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        let has_controllers = !controllers.is_empty() && !controllers.starts_with("name=");
        has_controllers.then(|| Path::new(HIERARCHIES).join(controllers).join(path))
    };
    let parents: Vec<PathBuf> = own.lines().filter_map(parent).collect();
    if parents.is_empty() { vec![HIERARCHIES.into()] } else { parents }
}

/// Returns the cgroups of the node whose directory is `node`.
pub(crate) fn of_node(node: &Path) -> Vec<PathBuf> {
    fs::read_to_string(node.join(LIST)).unwrap_or_default().lines().map(PathBuf::from).collect()
}

/// Removes cgroups, retrying until their killed processes have exited.
pub(crate) fn remove(groups: &[PathBuf]) -> Result<()> {
    let mut result = Ok(());
    wait_until(REMOVE_TIMEOUT, || {
        result = groups.iter().try_for_each(|group| match remove_tree(group) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            other => other.with_context(|| format!("cannot remove the control group {}", group.display())),
        });
        result.is_ok()
    });
    result
}

/// Removes a cgroup and its descendants. Only directories are removed, because a cgroup's files cannot be deleted individually.
fn remove_tree(group: &Path) -> io::Result<()> {
    for entry in fs::read_dir(group)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            remove_tree(&entry.path())?;
        }
    }
    fs::remove_dir(group)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_stay_below_the_callers_groups_in_version_1() {
        let own = "3:name=systemd:/a\n2:memory:/job\n1:cpu,cpuacct:/\n0::/a\n";
        let expected = ["/sys/fs/cgroup/memory/job", "/sys/fs/cgroup/cpu,cpuacct"].map(PathBuf::from);
        assert_eq!(parents(own), expected);
        assert_eq!(parents("0::/user.slice\n"), [PathBuf::from(HIERARCHIES)]);
    }

    #[test]
    fn only_the_listed_groups_are_removed() {
        let folder = tempfile::tempdir().unwrap();
        let [node, other, gone] = ["node", "other", "gone"].map(|name| folder.path().join(name));
        for group in [node.join("kubepods/pod"), other.clone()] {
            fs::create_dir_all(group).unwrap();
        }
        remove(&[gone, node.clone()]).unwrap();
        assert!(other.exists() && !node.exists());
    }
}

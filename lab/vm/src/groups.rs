//! Separate cgroups for a test machine.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};
use std::{fs, io, process};

use anyhow::{Context, Result};

/// Prefix of the cgroup names. The ID of this process follows.
const PREFIX: &str = "tartan-machine-";
/// Maximum time to wait for the processes in the cgroups to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// One cgroup in each hierarchy. Dropping this value removes the cgroups and their descendants.
#[derive(Debug, Default)]
pub(crate) struct Groups(Vec<PathBuf>);

impl Groups {
    /// Creates the cgroups. Creates none if the system has only cgroup v2.
    ///
    /// # Errors
    /// Fails if a cgroup cannot be created. Needs root.
    pub(crate) fn make() -> Result<Groups> {
        Groups::make_in(hierarchies("cgroup")?)
    }

    /// Creates one cgroup in the v2 hierarchy, for systemd.
    pub(crate) fn make_unified() -> Result<Groups> {
        let unified = hierarchies("cgroup2")?.into_iter().next().context("cgroup v2 is not mounted")?;
        Groups::make_in(vec![unified])
    }

    fn make_in(hierarchies: Vec<PathBuf>) -> Result<Groups> {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let name = format!("{PREFIX}{}-{}", process::id(), NUMBER.fetch_add(1, Ordering::Relaxed));
        let mut groups = Groups::default();
        for hierarchy in hierarchies {
            remove_abandoned(&hierarchy);
            let group = hierarchy.join(&name);
            fs::create_dir(&group).with_context(|| format!("cannot create {}", group.display()))?;
            groups.0.push(group.clone());
            // Processes cannot join a cpuset that has no CPUs or memory nodes (cpuset(7)).
            for file in ["cpuset.cpus", "cpuset.mems"] {
                if let Ok(all) = fs::read(hierarchy.join(file)) {
                    fs::write(group.join(file), all)?;
                }
            }
        }
        Ok(groups)
    }

    /// Returns the paths of the cgroups, separated by spaces.
    pub(crate) fn words(&self) -> String {
        self.0.iter().map(|group| group.display().to_string()).collect::<Vec<_>>().join(" ")
    }
}

impl Drop for Groups {
    fn drop(&mut self) {
        let begin = Instant::now();
        for group in &self.0 {
            while remove(group).is_err() && begin.elapsed() < EXIT_TIMEOUT {
                sleep(Duration::from_millis(10));
            }
        }
    }
}

/// Returns the mount points of the cgroup hierarchies with this file system type (proc_mounts(5)).
fn hierarchies(wanted: &str) -> Result<Vec<PathBuf>> {
    let mounts = fs::read_to_string("/proc/self/mounts").context("cannot read /proc/self/mounts")?;
    let mut found = Vec::new();
    for line in mounts.lines() {
        if let [_, place, kind, ..] = line.split(' ').collect::<Vec<_>>().as_slice()
            && *kind == wanted
        {
            found.push(PathBuf::from(place));
        }
    }
    Ok(found)
}

/// Removes the cgroups that killed test processes have left behind.
fn remove_abandoned(hierarchy: &Path) {
    for entry in fs::read_dir(hierarchy).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let owner = name.strip_prefix(PREFIX).and_then(|rest| rest.split('-').next());
        if owner.is_some_and(|owner| !Path::new("/proc").join(owner).exists()) {
            let _ = remove(&entry.path());
        }
    }
}

/// Removes a cgroup and its descendants, which must contain no processes.
fn remove(group: &Path) -> io::Result<()> {
    for entry in fs::read_dir(group)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            remove(&entry.path())?;
        }
    }
    fs::remove_dir(group)
}

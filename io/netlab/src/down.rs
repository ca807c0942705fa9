//! Tears down a lab. Its namespaces are found by name and its processes by namespace, so teardown never depends on the lab's
//! files.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::os::fd::AsFd;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use tartan_kernel::netns::{self, NetnsId};

use crate::error::gather;
use crate::names::{DIRECTORY, LabName};
use crate::{process, shared, wire};

/// How long to wait for processes to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// Tears down a lab. Returns false if the lab did not exist.
///
/// # Errors
/// Fails with a list of everything that could not be removed. Everything else is still removed.
pub fn down(lab: &LabName) -> Result<bool> {
    let names = namespaces(lab)?;
    let had_files = lab.directory().exists();
    let mut results = vec![end_processes(&names)];
    results.extend(names.iter().map(|name| Ok(netns::remove(name).map(drop)?)));
    results.push(remove_folder(&lab.directory()));
    results.push(shared::leave());
    gather(&format!("lab {lab} is not completely down; try again"), results)?;
    Ok(had_files || !names.is_empty())
}

/// Returns the labs that are up, or that have leftover namespaces or files.
///
/// # Errors
/// Fails if the directory of labs or of namespaces cannot be read.
pub fn labs() -> Result<BTreeSet<LabName>> {
    let by_namespace = netns::list()?.into_iter().filter_map(|name| LabName::of_netns(&name));
    let mut labs: BTreeSet<LabName> = by_namespace.collect();
    match fs::read_dir(DIRECTORY) {
        Ok(entries) => {
            labs.extend(entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()));
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error).with_context(|| format!("cannot read {DIRECTORY}")),
    }
    Ok(labs)
}

/// Returns the names of a lab's network namespaces.
///
/// # Errors
/// Fails if the directory of namespaces cannot be read.
pub fn namespaces(lab: &LabName) -> Result<Vec<String>> {
    Ok(netns::list()?.into_iter().filter(|name| lab.place(name).is_some()).collect())
}

/// Terminates all processes in these network namespaces.
pub(crate) fn end_processes(names: &[String]) -> Result<()> {
    // Skip namespaces that cannot be opened. An interrupted command left only their names, so they have no processes.
    let identity = |name: &String| -> Option<NetnsId> { netns::id(wire::open(name).ok()?.as_fd()).ok() };
    let ids: Vec<NetnsId> = names.iter().filter_map(identity).collect();
    if ids.is_empty() {
        return Ok(());
    }
    match process::end_all(&ids, STOP_TIMEOUT).as_slice() {
        [] => Ok(()),
        left => bail!("processes {left:?} did not exit, even after SIGKILL"),
    }
}

/// Unmounts everything under `path`, such as the BPF file systems that agents mount. For the format, see proc_pid_mountinfo(5).
fn unmount_below(path: &Path) -> Result<()> {
    let mounts = fs::read_to_string("/proc/self/mountinfo").context("cannot read the mount table")?;
    let places = mounts.lines().filter_map(|line| line.split(' ').nth(4).map(Path::new));
    for place in places.filter(|place| place.starts_with(path)) {
        match umount2(place, MntFlags::MNT_DETACH) {
            // The table also lists the mounts of root's labs, which a user's private /run covers.
            Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => {}
            Err(errno) => return Err(errno).with_context(|| format!("cannot unmount {}", place.display())),
        }
    }
    Ok(())
}

/// Removes a directory recursively if it exists, after unmounting everything in it.
///
/// # Errors
/// Fails if something in the directory cannot be unmounted or removed.
pub fn remove_folder(path: &Path) -> Result<()> {
    unmount_below(path)?;
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", path.display()))
        }
        _ => Ok(()),
    }
}

//! The two directories that all labs share: `/run/tartan-lab`, and `/run/netns`, which must be a shared mount point (ip-netns(8)).
//!
//! If `/run/netns` is not a mount point yet, the first lab mounts a small file system there, and the last lab removes it. The
//! source of that mount marks it as the lab's, so it is recognized even when no other file is left.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use nix::mount::{MsFlags, mount, umount};
use nix::sys::stat::{major, minor};
use tartan_kernel::netns;

use crate::names::{DIRECTORY, LabName};

/// The parent of both directories. It is locked instead of a lock file, which would be left behind.
const PARENT: &str = "/run";
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// Mount source name that marks a lab's mount on a directory that already existed.
const MARK: &str = "tartan-lab";
/// Mount source name that marks a lab's mount on a directory that the lab created, and must remove.
const MARK_WITH_FOLDER: &str = "tartan-lab-folder";
/// Options of the tmpfs mount. It can be small, because the files that name namespaces need only inodes.
const OPTIONS: &str = "size=1m,mode=755";

/// Creates a lab's directory, which keeps other labs from removing the shared ones. Returns false if it already exists.
///
/// # Errors
/// Fails if a directory cannot be created or mounted.
pub(crate) fn join(lab: &LabName) -> Result<bool> {
    let _lock = lock()?;
    fs::create_dir_all(DIRECTORY).with_context(|| format!("cannot create {DIRECTORY}"))?;
    match fs::create_dir(lab.directory()) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
        created => {
            created.map(|()| true).with_context(|| format!("cannot create {}", lab.directory().display()))
        }
    }
}

/// Removes the shared directories if no lab is left.
///
/// # Errors
/// Fails if one of them cannot be read, unmounted or removed.
pub(crate) fn leave() -> Result<()> {
    let _lock = lock()?;
    match fs::remove_dir(DIRECTORY) {
        Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => Ok(()),
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {DIRECTORY}"))
        }
        _ => unshare_namespaces(),
    }
}

/// Serializes changes to the shared directories. Each change inspects them first, and another lab must not act in between.
pub(crate) fn lock() -> Result<Flock<File>> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        let parent = File::open(PARENT).with_context(|| format!("cannot open {PARENT}"))?;
        match Flock::lock(parent, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => return Ok(lock),
            Err((_, Errno::EWOULDBLOCK)) if Instant::now() < deadline => sleep(LOCK_RETRY_INTERVAL),
            Err((_, Errno::EWOULDBLOCK)) => {
                bail!("another process holds a lock on {PARENT}; find it with `lslocks`")
            }
            Err((_, errno)) => return Err(errno).with_context(|| format!("cannot lock {PARENT}")),
        }
    }
}

/// Mounts a file system at `/run/netns`, unless it is a mount point already or contains anything.
///
/// # Errors
/// Fails if the directory cannot be created, read or mounted.
pub(crate) fn share_namespaces() -> Result<()> {
    let _lock = lock()?;
    let folder = Path::new(netns::DIRECTORY);
    if mount_source(folder)?.is_some() {
        return Ok(());
    }
    let mark = match fs::create_dir(folder) {
        Ok(()) => MARK_WITH_FOLDER,
        Err(error) if error.kind() == ErrorKind::AlreadyExists => MARK,
        Err(error) => return Err(error).with_context(|| format!("cannot create {}", folder.display())),
    };
    if !is_empty(folder)? {
        return Ok(());
    }
    mount(Some(mark), folder, Some("tmpfs"), MsFlags::MS_NOSUID | MsFlags::MS_NODEV, Some(OPTIONS))
        .with_context(|| format!("cannot mount a file system at {}", folder.display()))
}

/// Undoes [`share_namespaces`] if no namespace is left.
fn unshare_namespaces() -> Result<()> {
    let folder = Path::new(netns::DIRECTORY);
    let source = mount_source(folder)?;
    let Some(mark) = source.filter(|source| [MARK, MARK_WITH_FOLDER].contains(&source.as_str())) else {
        return Ok(());
    };
    if !is_empty(folder)? {
        return Ok(());
    }
    match umount(folder) {
        Ok(()) => {}
        // Another program is creating a namespace there.
        Err(Errno::EBUSY) => return Ok(()),
        Err(errno) => return Err(errno).with_context(|| format!("cannot unmount {}", folder.display())),
    }
    if mark == MARK_WITH_FOLDER {
        fs::remove_dir(folder).with_context(|| format!("cannot remove {}", folder.display()))?;
    }
    Ok(())
}

fn is_empty(folder: &Path) -> Result<bool> {
    Ok(fs::read_dir(folder).with_context(|| format!("cannot read {}", folder.display()))?.next().is_none())
}

/// Returns the source of the topmost mount at `path`, or `None` if `path` is not a mount point. The kernel also lists mounts
/// that a later mount on a parent directory hides, so the device must match too.
fn mount_source(path: &Path) -> Result<Option<String>> {
    let device = match fs::metadata(path) {
        Ok(found) => format!("{}:{}", major(found.dev()), minor(found.dev())),
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
    };
    let mounts = fs::read_to_string("/proc/self/mountinfo").context("cannot read /proc/self/mountinfo")?;
    Ok(mounts.lines().filter_map(|line| source_at(line, &device, path)).next_back())
}

/// Returns the mount source from a mountinfo line that mounts `device` at `path`. These are the third and the fifth field, and
/// the source is the second field after the " - " separator (proc_pid_mountinfo(5)).
fn source_at(line: &str, device: &str, path: &Path) -> Option<String> {
    let (mount, file_system) = line.split_once(" - ")?;
    let fields: Vec<&str> = mount.split(' ').collect();
    let source = file_system.split(' ').nth(1)?;
    (*fields.get(2)? == device && Path::new(fields.get(4)?) == path).then(|| source.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_source_requires_exact_mount_point_and_device() {
        let line = "58 22 0:41 / /run/netns rw,nosuid shared:7 - tmpfs tartan-lab rw,size=1024k";
        assert_eq!(source_at(line, "0:41", Path::new("/run/netns")).as_deref(), Some("tartan-lab"));
        assert_eq!(source_at(line, "0:52", Path::new("/run/netns")), None);
        assert_eq!(source_at(line, "0:41", Path::new("/run")), None);
        assert_eq!(source_at("garbage", "0:41", Path::new("/run")), None);
    }
}

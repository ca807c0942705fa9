//! Labs without root. All labs of a user share one user namespace, and one mount namespace with a private `/run`. Inside them,
//! everything works as it does for root. docs/decisions/0044-labs-without-root.md gives the reasons.
//!
//! No file outside refers to these namespaces. A command finds them through any process that is in them, and they end with the
//! last such process.

use std::fs::{self, File};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{MetadataExt, symlink};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns};
use nix::unistd::{Gid, fchdir, geteuid, setgid};
use tartan_privileges::{
    NEEDS_ROOT, enter_user_namespace, is_privileged, try_namespaces, user_namespace_remedy,
};

use crate::error::Usage;
use crate::names::{LabName, OUTSIDE};
use crate::programs::{Programs, spawn_in};
use crate::{shared, wire};

/// A symbolic link whose target is the inode number of the mount namespace. The number tells the namespace from its copies,
/// which `tartan lab exec` makes.
const MARK: &str = "run/tartan-rootless";
/// The entries of the host's `/run` that a lab must not see.
const PRIVATE: [&str; 5] = ["netns", "tartan", "tartan-lab", "tartan-rootless", "xtables.lock"];

/// The namespaces of this user's labs.
struct Namespaces {
    user: File,
    mount: File,
}

/// Returns true if this process is in the namespaces of a user's labs.
pub fn is_inside() -> bool {
    Path::new("/").join(MARK).is_symlink()
}

/// Moves this process to the user's labs. Does nothing for root, or if there are none. The process must have only one thread.
///
/// # Errors
/// Fails if the namespaces cannot be entered.
pub fn enter() -> Result<()> {
    if (is_inside() || !is_privileged())
        && let Some(namespaces) = Namespaces::find()?
    {
        namespaces.enter()?;
    }
    Ok(())
}

/// Gives this process the right to create a lab. The process must have only one thread.
///
/// # Errors
/// Returns [`Usage`] with the remedy if the system allows no lab.
pub fn enter_or_create() -> Result<()> {
    if is_privileged() {
        enter()?;
        if let Err(denied) = try_namespaces() {
            bail!(Usage(format!("{denied}; {NEEDS_ROOT}")));
        }
        return Ok(());
    }
    // Without the lock, two commands could each create namespaces, and later commands would find only one of the labs.
    let _lock = shared::lock()?;
    if let Some(namespaces) = Namespaces::find()? {
        return namespaces.enter();
    }
    let remedy = user_namespace_remedy();
    if let Err(denied) = enter_user_namespace() {
        bail!(Usage(format!("{denied}; {remedy}")));
    }
    mount_private_run().context("cannot give the lab its own /run")
}

/// Starts a process that keeps the namespaces while all agents are stopped. It ends with the lab's other processes.
pub(crate) fn start_holder(lab: &LabName, programs: &Programs) -> Result<()> {
    let mut command = Command::new(programs.tartan());
    command.args(["lab", "hold"]).current_dir("/").process_group(0);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    spawn_in(wire::open(&lab.netns(OUTSIDE))?.as_fd(), &mut command).map(drop)
}

impl Namespaces {
    fn find() -> Result<Option<Namespaces>> {
        let processes = fs::read_dir("/proc").context("cannot read /proc")?;
        Ok(processes.flatten().find_map(|process| Namespaces::of(&process.path())))
    }

    /// Opens the namespaces of the process with this directory in `/proc`, if it belongs to one of this user's labs.
    fn of(process: &Path) -> Option<Namespaces> {
        if fs::metadata(process).ok()?.uid() != geteuid().as_raw() {
            return None;
        }
        // A process in one of the user's containers could forge the mark, but it has another root directory.
        let root = process.join("root");
        if file_id(&root)? != file_id(Path::new("/"))? {
            return None;
        }
        let marked = fs::read_link(root.join(MARK)).ok()?;
        let user = File::open(process.join("ns/user")).ok()?;
        let mount = File::open(process.join("ns/mnt")).ok()?;
        if marked.to_str()? != mount.metadata().ok()?.ino().to_string() {
            return None;
        }
        Some(Namespaces { user, mount })
    }

    fn enter(self) -> Result<()> {
        // Entering a mount namespace resets the working directory (`mntns_install`, fs/namespace.c).
        let path = std::env::current_dir();
        let directory = File::open(".");
        // A command under `tartan lab exec` needs only the mount namespace. Other commands would not see what it mounts in its copy.
        if !is_inside() {
            setns(self.user, CloneFlags::CLONE_NEWUSER)
                .context("cannot enter the user namespace of your labs")?;
            // Only the group that created the namespace is mapped, and the user may have changed groups since.
            setgid(Gid::from_raw(0)).context("cannot take the group of your labs")?;
        }
        // If the previous namespace ended, /proc/self/exe would lose the path of its mount. Keep it until this process exits.
        std::mem::forget(File::open("/proc/self/ns/mnt").context("cannot open the current mount namespace")?);
        setns(self.mount, CloneFlags::CLONE_NEWNS)
            .context("cannot enter the mount namespace of your labs")?;
        if path.and_then(std::env::set_current_dir).is_ok() {
            return Ok(());
        }
        match directory {
            Ok(directory) => fchdir(directory).context("cannot return to the working directory")?,
            Err(error) => eprintln!("warning: cannot open the working directory: {error}; using / instead"),
        }
        Ok(())
    }
}

fn file_id(path: &Path) -> Option<(u64, u64)> {
    let file = fs::metadata(path).ok()?;
    Some((file.dev(), file.ino()))
}

/// Mounts a writable `/run` that still has the host's entries. Users keep files there, and `/etc/resolv.conf` often links to it.
fn mount_private_run() -> Result<()> {
    let host = File::open("/run")?;
    mount(Some("tmpfs"), "/run", Some("tmpfs"), MsFlags::MS_NOSUID | MsFlags::MS_NODEV, Some("mode=755"))?;
    for entry in fs::read_dir(format!("/proc/self/fd/{}", host.as_raw_fd()))? {
        let entry = entry?;
        if PRIVATE.iter().any(|name| entry.file_name() == *name) {
            continue;
        }
        let place = Path::new("/run").join(entry.file_name());
        if let Ok(target) = fs::read_link(entry.path()) {
            symlink(target, place)?;
            continue;
        }
        if entry.path().is_dir() {
            fs::create_dir(&place)?;
        } else {
            File::create(&place)?;
        }
        // The entry may have just been removed, and the lab itself does not need it.
        let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
        mount(Some(&entry.path()), &place, None::<&str>, flags, None::<&str>).ok();
    }
    let number = fs::metadata("/proc/self/ns/mnt")?.ino();
    Ok(symlink(number.to_string(), Path::new("/").join(MARK))?)
}

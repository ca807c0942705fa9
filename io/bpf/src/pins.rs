//! Manages pins on a BPF file system. The pins keep programs attached to the netfilter hook while no agent runs.

use std::ffi::OsStr;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::statfs::{FsType, statfs};

use crate::maps::DENIED;
use crate::{AT_INPUT, BpfError};

/// The default directory for pins, relative to the agent's run directory.
pub const FOLDER: &str = "bpf";

/// The directory that holds an agent's BPF pins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pins {
    folder: PathBuf,
    /// The default directory inside the run directory, where the agent mounts a BPF file system itself. Even if another
    /// directory is configured, previous agents may have left pins here.
    own: PathBuf,
}

impl Pins {
    /// Returns the pins of an agent with the run directory `run`. `given` is the configured directory, if any, which must be on
    /// a BPF file system that is already mounted.
    pub fn new(run: &Path, given: Option<PathBuf>) -> Pins {
        let own = run.join(FOLDER);
        Pins { folder: given.unwrap_or_else(|| own.clone()), own }
    }

    /// Returns true if a file system for pins that this process mounts outlives it. It does not in a container, under
    /// `ip netns exec`, or in a service with private mounts, although the node's network remains. Compares mount IDs with those
    /// of PID 1, because mount IDs are unique across namespaces (proc_pid_mountinfo(5)).
    pub fn can_mount() -> bool {
        let first_mount = |process: &str| {
            let mounts = fs::read_to_string(format!("/proc/{process}/mountinfo")).ok()?;
            mounts.split(' ').next().map(str::to_owned)
        };
        let ours = first_mount("self");
        !is_in_container() && ours.is_some() && ours == first_mount("1")
    }

    /// Returns the directory that holds the pins.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Returns true if [`Pins::remove`] has anything to remove.
    pub fn is_kept(&self) -> bool {
        self.folders().any(|folder| pins_in(folder).next().is_some())
            || self.own.is_dir() && !self.is_mounted_from_host()
    }

    /// Removes all pins, which detaches the programs from the netfilter hook, and removes the directories and mounts that
    /// agents created for the pins. Programs on pod links remain until the links are deleted. A directory is kept if something
    /// else mounted it, or if it holds other programs' pins.
    ///
    /// # Errors
    /// Fails if the agent's own directory cannot be unmounted or removed.
    pub fn remove(&self) -> io::Result<()> {
        self.retain(&[]);
        if self.folder != self.own && is_bpf(&self.folder) {
            let _ = fs::remove_dir(&self.folder);
        }
        if self.is_mounted_from_host() {
            return Ok(());
        }
        if is_bpf(&self.own) {
            umount2(&self.own, MntFlags::MNT_DETACH)?;
        }
        match fs::remove_dir(&self.own) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        }
    }

    /// Removes the pins of this agent and of previous agents, except those in `kept`.
    pub(crate) fn retain(&self, kept: &[PathBuf]) {
        for pin in self.folders().flat_map(pins_in).filter(|pin| !kept.contains(pin)) {
            let _ = fs::remove_file(pin);
        }
    }

    /// Creates the directory for pins. Mounts a BPF file system only on the default directory, and only if none is there yet
    /// (from a previous agent or, in a container, from the host).
    pub(crate) fn prepare(&self) -> Result<(), BpfError> {
        let refused = |source| BpfError::Folder { folder: self.folder.clone(), source };
        if is_bpf(&self.folder) {
            return Ok(());
        }
        if self.folder != self.own {
            if !self.folder.parent().is_some_and(is_bpf) {
                return Err(BpfError::NotMounted { folder: self.folder.clone() });
            }
            return fs::DirBuilder::new().mode(0o700).create(&self.folder).map_err(refused);
        }
        if !Pins::can_mount() {
            return Err(BpfError::Private);
        }
        fs::create_dir_all(&self.folder).map_err(refused)?;
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        mount(Some("bpf"), &self.folder, Some("bpf"), flags, Some("mode=700"))
            .map_err(|errno| refused(errno.into()))
    }

    /// Returns true if the default directory is a BPF file system that was mounted into this container from the host.
    fn is_mounted_from_host(&self) -> bool {
        is_bpf(&self.own) && is_in_container()
    }

    fn folders(&self) -> impl Iterator<Item = &Path> {
        let former = Some(&self.own).filter(|own| **own != self.folder);
        [&self.folder].into_iter().chain(former).map(PathBuf::as_path)
    }
}

/// Returns the paths of Tartan's pins in a directory. Other programs may have pins in the same file system.
fn pins_in(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.filter(|entry| is_ours(&entry.file_name())).map(|entry| entry.path())
}

/// Returns true if this release or an earlier one uses this name for a pin.
fn is_ours(name: &OsStr) -> bool {
    let name = name.to_string_lossy();
    let is_program = |(program, id): (&str, &str)| {
        AT_INPUT.iter().any(|(name, _)| *name == program) && id.parse::<u32>().is_ok()
    };
    name == DENIED || name.rsplit_once('-').is_some_and(is_program)
}

fn is_in_container() -> bool {
    /// The inode number of the initial PID namespace (`PROC_PID_INIT_INO` in Linux).
    const FIRST_PID_NAMESPACE: u64 = 0xefff_fffc;
    fs::metadata("/proc/self/ns/pid").map_or(true, |found| found.ino() != FIRST_PID_NAMESPACE)
}

fn is_bpf(folder: &Path) -> bool {
    const BPF_FS_MAGIC: u32 = 0xcafe_4a11;
    statfs(folder).is_ok_and(|found| found.filesystem_type() == FsType(BPF_FS_MAGIC.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_pin_names_are_recognized() {
        let is = |name: &str| is_ours(OsStr::new(name));
        assert!(is("node_ipv4-17") && is("node_ipv6-4294967295") && is("denied"));
        assert!(!is("node_ipv4") && !is("cilium_host-1") && !is("node_ipv4-x") && !is("tc"));
    }
}

//! Disks that can be filled.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};

/// A small file system over a folder, seen by this thread and what it starts only.
pub struct Small(PathBuf);

impl Small {
    /// Mounts it; what was in the folder is moved into it.
    pub fn over(folder: &Path, size: &str) -> Small {
        unshare(CloneFlags::CLONE_NEWNS).expect("root may make a mount namespace");
        let private = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
        mount(None::<&str>, "/", None::<&str>, private, None::<&str>).expect("a mount namespace of our own");
        let files: Vec<(PathBuf, Vec<u8>)> = fs::read_dir(folder)
            .expect("a folder")
            .map(|entry| entry.expect("an entry").path())
            .filter(|path| path.is_file())
            .map(|path| (path.clone(), fs::read(path).expect("a file")))
            .collect();
        let size = format!("size={size}");
        mount(Some("tmpfs"), folder, Some("tmpfs"), MsFlags::empty(), Some(size.as_str())).expect("a tmpfs");
        for (path, bytes) in files {
            fs::write(path, bytes).expect("room");
        }
        Small(folder.into())
    }

    /// The folder.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Takes all the room there is.
    pub fn fill(&self) -> PathBuf {
        let path = self.0.join("full");
        let mut size = 1 << 20;
        let mut file = File::create(&path).expect("a file");
        while size > 0 {
            // Smaller and smaller pieces, down to single bytes.
            if file.write(&vec![0; size]).is_err() {
                size /= 2;
            }
        }
        path
    }

    /// Forbids or allows writing.
    pub fn read_only(&self, yes: bool) {
        let flags = MsFlags::MS_REMOUNT | if yes { MsFlags::MS_RDONLY } else { MsFlags::empty() };
        mount(None::<&str>, &self.0, None::<&str>, flags, None::<&str>)
            .expect("a file system that nobody writes to");
    }
}

impl Drop for Small {
    fn drop(&mut self) {
        // A lab that could not be taken down still has files there; the mount goes with this thread then.
        let _ = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

//! Small file systems for tests of a full or read-only disk.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};

/// A small tmpfs mounted over a directory. Only this thread, and the threads and processes that it starts, see the mount.
pub struct Small(PathBuf);

impl Small {
    /// Mounts a tmpfs of `size` over `folder`, and copies the folder's regular files into it.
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
            fs::write(path, bytes).expect("free space");
        }
        Small(folder.into())
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Writes a file that uses all free space, and returns its path.
    pub fn fill(&self) -> PathBuf {
        let path = self.0.join("full");
        let mut size = 1 << 20;
        let mut file = File::create(&path).expect("a file");
        while size > 0 {
            // Halve the write size after each failure, until not even one byte fits.
            if file.write(&vec![0; size]).is_err() {
                size /= 2;
            }
        }
        path
    }

    /// Remounts the file system read-only if `yes` is true, and read-write otherwise.
    pub fn read_only(&self, yes: bool) {
        let flags = MsFlags::MS_REMOUNT | if yes { MsFlags::MS_RDONLY } else { MsFlags::empty() };
        mount(None::<&str>, &self.0, None::<&str>, flags, None::<&str>).expect("no file is open for writing");
    }
}

impl Drop for Small {
    fn drop(&mut self) {
        // If the lab's teardown failed, files here may still be open. The mount then disappears when this thread exits.
        let _ = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

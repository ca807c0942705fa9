//! Runs another project's daemon in a network namespace.

use std::path::Path;
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

/// A daemon in the foreground, which is stopped when this is dropped.
pub struct Daemon {
    child: Child,
    _folder: TempDir,
}

impl Daemon {
    /// Runs a command in a new directory that has the file `config`. `DIR` in the command stands for that directory.
    pub fn start(netns: &Path, command: &str, config: &str) -> Daemon {
        let folder = tempfile::tempdir().expect("a directory");
        std::fs::write(folder.path().join("config"), config).expect("to write");
        let mut nsenter = Command::new("nsenter");
        nsenter.arg(format!("--net={}", netns.display()));
        nsenter
            .args(command.split(' ').map(|word| word.replace("DIR", &folder.path().display().to_string())));
        Daemon { child: nsenter.stdin(Stdio::null()).spawn().expect("nsenter should start"), _folder: folder }
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // The daemon may have exited already.
        kill(Pid::from_raw(self.child.id().cast_signed()), Signal::SIGTERM).ok();
        self.child.wait().ok();
    }
}

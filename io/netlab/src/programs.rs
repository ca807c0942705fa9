//! Finds the executables that a lab runs, and starts them in network namespaces.

use std::io;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use anyhow::{Context, Result};
use tartan_kernel::netns;

use crate::error::Usage;
use crate::sys;

/// Environment variable for the directory of the executables. The default is the running executable's directory.
pub const DIRECTORY_VARIABLE: &str = "TARTAN_BIN_DIR";

/// Each executable's name, and the directory where packages install it, relative to the directory of `tartan`.
const PROGRAMS: [(&str, &str); 3] = [("tartan", "."), ("tartand", "../sbin"), ("tartan-cni", "../lib/cni")];

/// Paths of the executables that a lab runs.
#[derive(Debug, Clone)]
pub struct Programs {
    tartan: PathBuf,
    tartand: PathBuf,
    plugin: PathBuf,
}

impl Programs {
    /// Finds the executables, starting from the directory in [`DIRECTORY_VARIABLE`] or, if it is unset, from the running
    /// executable's directory. See [`Programs::within`].
    ///
    /// # Errors
    /// Fails if an executable is missing. The error explains how to build it.
    pub fn find() -> Result<Programs> {
        let directory = match std::env::var_os(DIRECTORY_VARIABLE) {
            // The programs start in another working directory.
            Some(directory) => std::path::absolute(directory)
                .with_context(|| Usage(format!("{DIRECTORY_VARIABLE} is not a directory")))?,
            None => {
                let program =
                    std::env::current_exe().context("cannot determine the path of this executable")?;
                program.parent().context("the path of this executable has no parent directory")?.to_path_buf()
            }
        };
        Programs::within(&directory)
    }

    /// Finds each executable in `directory`, or where a package that has `tartan` in `directory` would install it.
    ///
    /// # Errors
    /// Fails if an executable is missing. The error explains how to build it.
    pub fn within(directory: &Path) -> Result<Programs> {
        let find = |(program, installed): (&str, &str)| {
            let places = [directory.join(program), directory.join(installed).join(program)];
            let found = places.into_iter().find(|path| path.is_file());
            found.with_context(|| {
                Usage(format!(
                    "{program} was not found in {} or in the package's install directory; in a checkout, build it: \
                     cargo build --release --workspace --bins",
                    directory.display()
                ))
            })
        };
        let [tartan, tartand, plugin] = PROGRAMS.map(find);
        Ok(Programs { tartan: tartan?, tartand: tartand?, plugin: plugin? })
    }

    /// Returns the path of the command-line tool.
    pub fn tartan(&self) -> PathBuf {
        self.tartan.clone()
    }

    /// Returns the path of the agent.
    pub fn tartand(&self) -> PathBuf {
        self.tartand.clone()
    }

    /// Returns the path of the CNI plugin.
    pub fn plugin(&self) -> PathBuf {
        self.plugin.clone()
    }
}

/// Starts a program inside a network namespace. It inherits only standard input, output and error.
///
/// # Errors
/// Fails if the namespace cannot be entered or the program cannot be started.
pub fn spawn_in(netns: BorrowedFd<'_>, command: &mut Command) -> Result<Child> {
    // The lab's processes outlive this command. They must not keep a lock or a pipe of the script that called it.
    sys::close_descriptors_on_exec().context("cannot list the open files of this process")?;
    // A child process inherits the network namespace of the thread that spawns it.
    let started: io::Result<Child> = netns::run_in(netns, || command.spawn())?;
    started.with_context(|| format!("cannot start {}", Path::new(command.get_program()).display()))
}

//! `tartan install-cni`: copies the CNI plugin into the container runtime's plugin directory.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use tartan_api::conflist::{LOOPBACK, PLUGIN, is_plugin};

use crate::output::say;

/// Arguments of `tartan install-cni`.
#[derive(Debug, Args)]
pub(crate) struct InstallCni {
    /// The directory of the container runtime's plugins
    #[arg(value_name = "DIR", default_value = "/opt/cni/bin")]
    folder: PathBuf,
}

/// Installs the CNI plugin from the directory of this executable, unless an identical file is already installed. Also installs
/// it under the name `loopback`, unless the node has another vendor's `loopback` plugin.
///
/// # Errors
/// Fails if the plugin cannot be read or written.
pub(crate) fn install_cni(args: &InstallCni) -> Result<()> {
    install_plugin(&args.folder)
}

/// Installs the plugin in a directory, as [`install_cni`] does.
pub(crate) fn install_plugin(folder: &Path) -> Result<()> {
    let own = env::current_exe().context("cannot find the path of this executable")?;
    install(&own.with_file_name(PLUGIN), folder)
}

fn install(plugin: &Path, folder: &Path) -> Result<()> {
    let program = fs::read(plugin).with_context(|| format!("cannot read {}", plugin.display()))?;
    copy(&program, &folder.join(PLUGIN))?;
    // Install `loopback` as a copy. A symlink would break after a downgrade, and another installer that writes through the
    // symlink would overwrite Tartan's plugin.
    let loopback = folder.join(LOOPBACK);
    let is_foreign = match loopback.symlink_metadata() {
        // Treat any symlink as another vendor's plugin: its target may be in a directory that this container cannot see.
        Ok(file) => !file.is_file() || !fs::read(&loopback).is_ok_and(|there| is_plugin(&there)),
        Err(_) => false,
    };
    if is_foreign { Ok(()) } else { copy(&program, &loopback) }
}

fn copy(program: &[u8], path: &Path) -> Result<()> {
    if fs::read(path).is_ok_and(|there| there == program) {
        say(format_args!("{} is up to date", path.display()));
        return Ok(());
    }
    // Replace the file atomically. The runtime may start the old plugin at any moment, and the kernel refuses writes to a
    // running executable (ETXTBSY).
    tartan_files::replace(path, program, 0o755)
        .with_context(|| format!("cannot write {}", path.display()))?;
    say(format_args!("installed {}", path.display()));
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::{MetadataExt, PermissionsExt};

    use super::*;

    #[test]
    fn loopback_is_added_and_upgraded_but_another_vendors_stays() {
        let folder = tempfile::tempdir().unwrap();
        let (source, loopback) = (folder.path().join("new"), folder.path().join(LOOPBACK));
        let install_release = |release: u8| {
            let program = format!("{release} {}", tartan_api::conflist::SIGNATURE);
            fs::write(&source, &program).unwrap();
            install(&source, folder.path()).unwrap();
            fs::read_to_string(&loopback).is_ok_and(|there| there == program)
        };
        assert!(install_release(1) && install_release(2));
        fs::write(&loopback, "reference").unwrap();
        assert!(!install_release(3));
        fs::remove_file(&loopback).unwrap();
        std::os::unix::fs::symlink("/elsewhere/cni", &loopback).unwrap();
        assert!(!install_release(4) && loopback.is_symlink());
    }

    #[test]
    fn plugin_is_replaced_atomically_and_only_if_it_differs() {
        let folder = tempfile::tempdir().unwrap();
        let (source, target) = (folder.path().join("new"), folder.path().join("bin"));
        fs::create_dir(&target).unwrap();
        let (plugin, inode) = (target.join(PLUGIN), || fs::metadata(target.join(PLUGIN)).unwrap().ino());
        fs::write(&plugin, "old").unwrap();
        fs::write(target.join("tartan-cni.new"), "half").unwrap();
        fs::write(&source, "new").unwrap();
        let running = File::open(&plugin).unwrap();
        install(&source, &target).unwrap();
        assert_eq!(fs::read_to_string(&plugin).unwrap(), "new");
        assert_eq!(fs::metadata(&plugin).unwrap().permissions().mode() & 0o777, 0o755);
        assert_ne!(running.metadata().unwrap().ino(), inode(), "the old file is untouched");
        let before = inode();
        install(&source, &target).unwrap();
        assert_eq!(inode(), before);
        assert_eq!(fs::read_dir(&target).unwrap().count(), 2);
        assert!(install(&folder.path().join("missing"), &target).is_err());
    }
}

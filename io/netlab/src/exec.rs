//! Executes a command in a namespace of the lab. The command replaces this process, so it keeps the terminal and sets the exit
//! code.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use tartan_kernel::netns;
use tartan_model::PodName;

use crate::error::{Usage, require_root};
use crate::names::{LabName, OUTSIDE, WIRE};
use crate::{rootless, wire};

/// The exit codes that a shell uses for a command that is not found, and for one that cannot be executed.
const NOT_FOUND: u8 = 127;
const NOT_EXECUTABLE: u8 = 126;

/// The failure to execute a command.
#[derive(Debug)]
pub struct NotStarted {
    /// The exit code that a shell would return.
    pub exit_code: u8,
    /// The error message for the user.
    pub message: String,
}

/// Replaces this process with `command`, run in a pod's namespace. Returns only on failure.
///
/// # Errors
/// Fails if the pod does not exist, or its namespace cannot be entered.
pub fn in_pod(lab: &LabName, pod: &PodName, command: &[OsString]) -> Result<NotStarted> {
    let missing = format!("lab {lab}: there is no pod {pod}; `tartan lab status --lab {lab}` lists the pods");
    exec_in(&lab.pod_netns(pod), missing, Some(lab.resolv_conf()).filter(|file| file.exists()), command)
}

/// Replaces this process with `command`, run in a node's namespace. `node` can also be `wire` (the lab's router) or `outside`
/// (the host beyond the router). Returns only on failure.
///
/// # Errors
/// Fails if the node does not exist, or its namespace cannot be entered.
pub fn on_node(lab: &LabName, node: &str, command: &[OsString]) -> Result<NotStarted> {
    let missing = format!(
        "lab {lab}: there is no node {node}; `tartan lab status --lab {lab}` lists the nodes, \
         and every lab has {OUTSIDE} and {WIRE}"
    );
    exec_in(&lab.netns(node), missing, None, command)
}

fn exec_in(
    netns_name: &str,
    missing: String,
    resolv_conf: Option<PathBuf>,
    command: &[OsString],
) -> Result<NotStarted> {
    require_root()?;
    if !Path::new(netns::DIRECTORY).join(netns_name).exists() {
        bail!(Usage(missing));
    }
    let Some((program, arguments)) = command.split_first() else {
        bail!(Usage("no command given; put it after --, as in -- ip address".into()));
    };
    netns::enter(wire::open(netns_name)?.as_fd())?;
    // Ignore failure: /sys then shows the links of another namespace, but the command still runs.
    remount_sysfs().ok();
    if let Some(file) = resolv_conf {
        let bind = |()| mount(Some(&file), "/etc/resolv.conf", None::<&str>, MsFlags::MS_BIND, None::<&str>);
        make_mounts_private().and_then(bind).context("cannot give the pod its own /etc/resolv.conf")?;
    }
    let mut command = Command::new(program);
    if rootless::is_inside()
        && let Some(mut path) = std::env::var_os("PATH")
    {
        // An ordinary user's PATH lacks programs such as nft.
        path.push(":/usr/sbin:/sbin");
        command.env("PATH", path);
    }
    let error = command.args(arguments).exec();
    let exit_code = if error.kind() == ErrorKind::NotFound { NOT_FOUND } else { NOT_EXECUTABLE };
    Ok(NotStarted { exit_code, message: format!("cannot run {}: {error}", program.to_string_lossy()) })
}

/// Mounts a private /sys that shows the links of the process's network namespace, as `ip netns exec` does (ip-netns(8)).
fn remount_sysfs() -> nix::Result<()> {
    make_mounts_private()?;
    // In a user namespace, the host's mount is locked, and the new one covers it (mount_namespaces(7)).
    umount2("/sys", MntFlags::MNT_DETACH).ok();
    mount(Some("sysfs"), "/sys", Some("sysfs"), MsFlags::empty(), None::<&str>)
}

/// Enters a new mount namespace, whose changes do not reach the machine.
fn make_mounts_private() -> nix::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_SLAVE | MsFlags::MS_REC, None::<&str>)
}

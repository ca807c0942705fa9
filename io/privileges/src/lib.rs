//! Finds out whether this process may create network namespaces, and gets that right from a user namespace.
//!
//! `cargo xtask` uses this crate before it builds anything else, so the crate must stay small.

use std::path::Path;
use std::{fs, io, thread};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::{AccessFlags, access, getegid, geteuid};
use thiserror::Error;

/// The bits of `CAP_NET_ADMIN` and `CAP_SYS_ADMIN` (linux/capability.h).
const NEEDED_CAPABILITIES: u64 = 1 << 12 | 1 << 21;
/// The initial user namespace has a fixed inode number (`PROC_USER_INIT_INO`, linux/proc_ns.h).
const INITIAL_USER_NAMESPACE: &str = "user:[4026531837]";
/// The files by which Docker and podman mark a container.
const CONTAINER_MARKS: [&str; 2] = ["/.dockerenv", "/run/.containerenv"];

/// The remedy for a process that cannot use a user namespace.
pub const NEEDS_ROOT: &str = "run the command as root, with the capabilities CAP_SYS_ADMIN and CAP_NET_ADMIN (in a container: --privileged)";

/// The kernel has refused a step that every lab needs.
#[derive(Debug, Error)]
#[error("cannot {action}: {cause}")]
pub struct Denied {
    action: &'static str,
    cause: io::Error,
}

/// Returns true if this process is root with the rights that a lab needs. Root in a default container lacks them.
pub fn is_privileged() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let digits = status.lines().find_map(|line| line.strip_prefix("CapEff:")).unwrap_or_default();
    let capabilities = u64::from_str_radix(digits.trim(), 16).unwrap_or(0);
    geteuid().is_root()
        && capabilities & NEEDED_CAPABILITIES == NEEDED_CAPABILITIES
        && access("/run", AccessFlags::W_OK).is_ok()
}

/// Returns true if this process's capabilities are limited to a user namespace. It then cannot load BPF programs.
pub fn is_in_user_namespace() -> bool {
    fs::read_link("/proc/self/ns/user").is_ok_and(|name| name != Path::new(INITIAL_USER_NAMESPACE))
}

/// Creates and configures namespaces as a lab does, on a thread with which they end.
///
/// # Errors
/// Fails with the first step that the kernel refuses.
pub fn try_namespaces() -> Result<(), Denied> {
    let steps = || {
        step("create a network namespace", unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS))?;
        // Changing the propagation of /proc needs the same rights as a new mount, and cannot affect the host's mounts.
        step("change mounts", mount(None::<&str>, "/proc", None::<&str>, MsFlags::MS_PRIVATE, None::<&str>))?;
        step("write to /proc/sys/net", fs::write("/proc/sys/net/ipv4/ip_forward", "1"))
    };
    let thread = step("start a thread", thread::Builder::new().spawn(steps))?;
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Checks that this process can create a lab without the help of a user namespace.
///
/// # Errors
/// Fails if it cannot. [`NEEDS_ROOT`] is the remedy.
pub fn try_as_root() -> Result<(), Denied> {
    try_namespaces()?;
    if !is_privileged() {
        return step("configure network namespaces", Err(io::ErrorKind::PermissionDenied));
    }
    Ok(())
}

/// Makes this process root in new user and mount namespaces. It must have only one thread (user_namespaces(7)).
///
/// # Errors
/// Fails if the system forbids that, or if no lab could run there. See [`user_namespace_remedy`].
pub fn enter_user_namespace() -> Result<(), Denied> {
    let maps = [
        ("setgroups", "deny".to_owned()),
        ("uid_map", format!("0 {} 1", geteuid())),
        ("gid_map", format!("0 {} 1", getegid())),
    ];
    step("create a user namespace", unshare(CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNS))?;
    for (file, text) in maps {
        step("become root in a user namespace", fs::write(Path::new("/proc/self").join(file), text))?;
    }
    try_namespaces()
}

/// Returns what the user can do if [`enter_user_namespace`] fails. Call this first, because the limits differ inside.
pub fn user_namespace_remedy() -> String {
    remedy(|path| fs::read_to_string(path).ok())
}

fn remedy(read: impl Fn(&str) -> Option<String>) -> String {
    // A container shows the host's sysctls, but its own restrictions apply first.
    if CONTAINER_MARKS.iter().any(|file| read(file).is_some()) {
        return NEEDS_ROOT.into();
    }
    for (who, key, forbidding, allowing) in [
        ("AppArmor", "kernel.apparmor_restrict_unprivileged_userns", "1", "0"),
        ("this system", "kernel.unprivileged_userns_clone", "0", "1"),
        ("this system", "user.max_user_namespaces", "0", "10000"),
    ] {
        let value = read(&format!("/proc/sys/{}", key.replace('.', "/"))).unwrap_or_default();
        if value.trim() == forbidding {
            return format!(
                "{who} restricts user namespaces: run the command as root, or allow them for all programs until the next boot: sudo sysctl {key}={allowing}"
            );
        }
    }
    NEEDS_ROOT.into()
}

fn step<T>(action: &'static str, result: Result<T, impl Into<io::Error>>) -> Result<T, Denied> {
    result.map_err(|cause| Denied { action, cause: cause.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remedy_with(files: &[(&str, &str)]) -> String {
        remedy(|path| files.iter().find(|(name, _)| *name == path).map(|(_, text)| format!("{text}\n")))
    }

    #[test]
    fn the_remedy_names_the_restriction_that_applies() {
        let apparmor = "/proc/sys/kernel/apparmor_restrict_unprivileged_userns";
        assert!(remedy_with(&[(apparmor, "1")]).ends_with("kernel.apparmor_restrict_unprivileged_userns=0"));
        assert!(remedy_with(&[("/proc/sys/user/max_user_namespaces", "0")]).ends_with("namespaces=10000"));
        assert_eq!(remedy_with(&[(apparmor, "0")]), NEEDS_ROOT);
        assert_eq!(remedy_with(&[(apparmor, "1"), ("/.dockerenv", "")]), NEEDS_ROOT);
    }
}

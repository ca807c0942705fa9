//! Tests writing sysctls from a container, whose own /proc/sys is read-only.

use std::fs;
use std::path::Path;
use std::thread;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use tartan_dataplane::{Row, StepError, Sysctl, SysctlKey};

use crate::common::*;

const FORWARD: &str = "/proc/sys/net/ipv4/ip_forward";

/// Moves the calling thread into a container-like mount namespace, with a read-only /proc/sys and the host's
/// /proc/sys/net mounted at `net`.
fn enter_container(net: &Path) {
    let bind = |from: &Path, to: &Path, flags| {
        mount(Some(from), to, None::<&str>, MsFlags::MS_BIND | flags, None::<&str>)
    };
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    let private = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
    mount(None::<&str>, "/", None::<&str>, private, None::<&str>).unwrap();
    bind(Path::new("/proc/sys/net"), net, MsFlags::empty()).unwrap();
    let settings = Path::new("/proc/sys");
    bind(settings, settings, MsFlags::empty()).unwrap();
    bind(settings, settings, MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY).unwrap();
}

#[test]
fn sysctls_are_written_through_a_host_mount() {
    let (node, folder) = (Scratch::new(), tempfile::tempdir().unwrap());
    let net = folder.path().join("net");
    fs::create_dir(&net).unwrap();
    let before = fs::read_to_string(FORWARD).unwrap();
    let in_container = || {
        enter_container(&net);
        let mut kernel = node.kernel();
        let row = Row::Sysctl(Sysctl { key: SysctlKey::Ipv4Forward, value: 1 });
        let refused = kernel.apply(&[create(row.clone())]);
        let is_read_only = matches!(refused.as_slice(), [Err(StepError::Kernel { errno: libc::EROFS, .. })]);
        assert!(is_read_only, "{refused:?}");
        kernel.use_sysctls_below(folder.path().to_owned());
        apply_ok(&mut kernel, &[create(row.clone())]);
        assert_eq!(kernel.read_sysctl(&SysctlKey::Ipv4Forward), Some(row));
    };
    thread::scope(|scope| scope.spawn(in_container).join().unwrap());
    assert_eq!(run_in_netns(&node, &["cat", FORWARD]), "1\n");
    assert_eq!(fs::read_to_string(FORWARD).unwrap(), before, "the test's own namespace is unchanged");
}

//! Tests an agent in a container, which pins its programs on a BPF file system mounted by the host.

use std::fs;
use std::path::{Path, PathBuf};

use nix::mount::{MsFlags, mount, umount};
use nix::sched::{CloneFlags, unshare};
use tartan_kernel::{BpfError, PROGRAMS, Pins};

use super::harness::{RunDir, classifier, in_node_namespace, ruleset, start_guarded_pod, switch_to_nftables};
use crate::common::{Scratch, create, run_in_netns};

/// Runs a test with a BPF file system that is mounted only for the test's thread.
fn with_mount(run: impl FnOnce(&Scratch, &RunDir, &Path) + Send) {
    in_node_namespace(|scratch, folder| {
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        let private = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
        mount(None::<&str>, "/", None::<&str>, private, None::<&str>).unwrap();
        let host = folder.0.path().join("host");
        fs::create_dir(&host).unwrap();
        mount(Some("bpf"), &host, Some("bpf"), MsFlags::empty(), None::<&str>).unwrap();
        run(scratch, folder, &host);
        umount(&host).unwrap();
    });
}

/// Files that the kernel itself creates in every new BPF file system (`CONFIG_BPF_PRELOAD`).
const PRELOADED_PINS: [&str; 2] = ["maps.debug", "progs.debug"];

/// Returns the sorted names of the pins in a directory, without their program ID suffix.
fn names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name());
    let names = entries.map(|name| name.into_string().unwrap());
    let names = names.filter(|name| !PRELOADED_PINS.contains(&name.as_str()));
    let mut names: Vec<String> = names.map(|name| name.split('-').next().unwrap().to_owned()).collect();
    names.sort();
    names
}

#[test]
fn pins_on_a_host_mount_are_removed_without_unmounting_it() {
    with_mount(|scratch, folder, host| {
        let pins = || Pins::new(folder.0.path(), Some(host.join("tartan")));
        // Simulate a previous agent that pinned its programs in its run directory.
        let (kernel, _pod) = start_guarded_pod(scratch, folder);
        drop(kernel);
        assert_eq!(folder.pins().len(), 2);
        folder.map("nodes").pin(host.join("others")).unwrap();
        let mut next = scratch.kernel();
        next.use_programs(pins()).unwrap();
        next.read(&[]).unwrap();
        assert_eq!(names(&host.join("tartan")), ["denied", "node_ipv4", "node_ipv6"]);
        assert_eq!(folder.pins(), [""; 0]);
        assert!(classifier(scratch).is_some() && pins().is_kept());
        drop(next);
        switch_to_nftables(scratch, pins(), || ());
        assert_eq!(classifier(scratch), None);
        assert_eq!(names(host), ["others"]);
        assert!(!pins().is_kept() && !folder.0.path().join(PROGRAMS).exists());
    });
}

/// The pin directory may be the mount point itself. The mount point and other programs' files in it must be kept.
#[test]
fn foreign_pins_in_the_same_directory_are_kept() {
    with_mount(|scratch, folder, host| {
        let pins = || Pins::new(folder.0.path(), Some(host.to_owned()));
        let mut kernel = scratch.kernel();
        kernel.use_programs(pins()).unwrap();
        kernel.read(&[]).unwrap();
        assert_eq!(kernel.apply(&[create(ruleset())]), [Ok(())]);
        assert_eq!(names(host), ["denied", "node_ipv4", "node_ipv6"]);
        fs::create_dir(host.join("others")).unwrap();
        drop(kernel);
        switch_to_nftables(scratch, pins(), || ());
        assert_eq!(names(host), ["others"]);
        assert!(!pins().is_kept());
    });
}

#[test]
fn configured_pin_directory_is_never_mounted() {
    in_node_namespace(|scratch, folder| {
        let named: PathBuf = folder.0.path().join("host/tartan");
        fs::create_dir_all(named.parent().unwrap()).unwrap();
        let pins = Pins::new(folder.0.path(), Some(named.clone()));
        let mut kernel = scratch.kernel();
        let refused = kernel.use_programs(pins.clone()).unwrap_err();
        assert!(matches!(refused, BpfError::NotMounted { .. }), "{refused}");
        assert!(!named.exists() && !folder.0.path().join(PROGRAMS).exists());
        kernel.use_rules(pins);
        kernel.read(&[]).unwrap();
        assert_eq!(kernel.apply(&[create(ruleset())]), [Ok(())]);
        assert!(
            run_in_netns(scratch, &["nft", "list", "table", "inet", "tartan"]).contains("hook prerouting")
        );
    });
}

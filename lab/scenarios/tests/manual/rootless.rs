//! Tests labs without root. Each test has its own PID namespace, so it sees no other labs of the user `nobody`.

use std::path::Path;
use std::process::Output;

use tartan_docs::{Transcript, root};
use tartan_scenarios::{Lock, Run, lock, programs};

use crate::sandbox::Sandbox;

const AS_NOBODY: &str = "setpriv --reuid 65534 --regid 65534 --clear-groups";

struct Machine {
    sandbox: Sandbox,
    _lock: Lock,
}

impl Machine {
    /// Returns `None`, and reports a skip, if ordinary users get no user namespaces.
    fn start() -> Option<Machine> {
        let machine = Machine { _lock: lock(), sandbox: Sandbox::start() };
        // The checkout may be below a directory that only root can read. udev opens /dev/net/tun to all users.
        let setup = format!(
            "mkdir /run/bin; install '{0}/tartan' '{0}/tartand' '{0}/tartan-cni' /run/bin
            rm docs; mkdir docs; cp -r '{1}/docs/examples' docs; chown -R 65534 .; chmod 755 /run /run/bin
            mount -t tmpfs tmpfs /dev/net; mknod -m 666 /dev/net/tun c 10 200",
            programs().display(),
            root().display()
        );
        machine.as_root(&setup).ok();
        if !Path::new("/proc/self/ns/user").exists() {
            println!("SKIPPED: this kernel has no user namespaces");
            return None;
        }
        if machine.as_user("unshare -Urnm true").code != 0 {
            println!(
                "SKIPPED: a setting of this host denies user namespaces to ordinary users; see docs/guides/lab.md"
            );
            return None;
        }
        Some(machine)
    }

    fn as_root(&self, script: &str) -> Run {
        self.sandbox.run("", script).into()
    }

    fn as_user(&self, script: &str) -> Run {
        self.output(script).into()
    }

    fn output(&self, script: &str) -> Output {
        let quoted = script.replace('\'', r"'\''");
        self.sandbox.run("", &format!("{AS_NOBODY} env PATH=/run/bin:/usr/bin:/bin sh -euc '{quoted}'"))
    }

    #[track_caller]
    fn assert_nothing_is_left(&self) {
        // A process has no network namespace as soon as it exits.
        let script = r#"for p in $(pgrep -u 65534); do [ ! -e /proc/$p/ns/net ] || ps -f $p; done; ls /run | sed -n /tartan/p"#;
        assert_eq!(self.as_root(script).ok().stdout, "");
    }
}

#[test]
fn the_readme_works_for_an_ordinary_user() {
    let Some(machine) = Machine::start() else { return };
    Transcript::read("README.md").check(|_, script| machine.output(script));
    let status = machine.as_user("tartan --lab shop --node n1 status -o json").ok().json();
    assert!(status.pointer("/fast_path/reason").unwrap().to_string().contains("user namespace"), "{status}");
    machine.as_user("tartan lab down --all").ok();
    machine.assert_nothing_is_left();
}

#[test]
fn labs_of_all_presets_start_at_once_and_end_separately() {
    let Some(machine) = Machine::start() else { return };
    let script = r#"all="flannel canal calico weave"
        for p in $all; do tartan lab up --lab $p --preset $p --family dual --nodes 2 --pods 1 & done; wait
        for p in $all; do tartan lab matrix --lab $p; tartan lab down --lab $p; done"#;
    machine.as_user(script).ok();
    machine.assert_nothing_is_left();
}

#[test]
fn a_lab_outlives_its_agents_and_stays_apart_from_roots_lab() {
    let Some(machine) = Machine::start() else { return };
    machine.as_user("tartan lab down").ok();
    machine.as_root("tartan lab up --nodes 1 --pods 1").ok();
    // An agent on the host mounts its BPF file system there.
    machine.as_root("cd /run/tartan-lab/lab/n1; mkdir -p bpf; mount -t tmpfs tmpfs bpf").ok();
    assert_eq!(machine.as_user("tartan lab down").code, 2);
    machine
        .as_user("tartan lab up --nodes 1 --pods 0; tartan lab fault add kill n1; tartan lab fault clear")
        .ok();
    machine.as_user("tartan lab node exec n1 -- nft list table inet tartan; tartan lab down").ok();
    machine.as_root("tartan lab matrix; tartan lab down").ok();
    machine.assert_nothing_is_left();
}

#[test]
fn pods_can_be_added_from_a_nodes_shell_and_with_another_group() {
    let Some(machine) = Machine::start() else { return };
    machine.as_root("echo seen >/run/resolv.conf; chmod 644 /run/resolv.conf").ok();
    machine
        .as_user(
            "tartan lab up --nodes 1 --pods 0; tartan lab node exec n1 -- tartan lab pod add a --node n1",
        )
        .ok();
    machine
        .as_root("setpriv --reuid 65534 --regid 100 --clear-groups /run/bin/tartan lab pod add b --node n1")
        .ok();
    machine
        .as_user("tartan lab matrix; tartan lab exec a -- grep seen /run/resolv.conf; tartan lab down")
        .ok();
    machine.assert_nothing_is_left();
}

#[test]
fn a_lab_works_from_any_directory_and_keeps_no_lock_of_its_caller() {
    let Some(machine) = Machine::start() else { return };
    let script = "here=$PWD; cd /run
        TARTAN_BIN_DIR=bin flock $here/lock tartan lab up --nodes 1 --pods 1 --store etcd
        flock --nonblock $here/lock true";
    machine.as_user(script).ok();
    let in_closed = format!("mkdir -m 700 closed; cd closed; {AS_NOBODY} /run/bin/tartan lab exec p1 -- pwd");
    let lost = machine.as_root(&in_closed).ok();
    assert!(lost.stdout == "/\n" && lost.stderr.contains("working directory"), "{lost:?}");
    machine.as_user("tartan lab down").ok();
    machine.as_root(&format!("rm lock; {script}; tartan lab down")).ok();
    machine.assert_nothing_is_left();
}

#[test]
fn the_page_is_served_and_opened_outside_the_lab() {
    let Some(machine) = Machine::start() else { return };
    let browser = r#"printf '#!/bin/sh\nid -u >opened\n' >/run/bin/xdg-open; chmod 755 /run/bin/xdg-open"#;
    machine.as_root(browser).ok();
    let script = r#"tartan lab up --nodes 1 --pods 0 >&2
        DISPLAY=:9 tartan --lab lab ui >url 2>errors & trap "kill $!" EXIT
        timeout 30 sh -c 'until [ -s opened ]; do sleep 0.1; done'
        cat opened; curl -fsSL -b '' "$(cat url)""#;
    let output = machine.as_user(script).ok().stdout;
    assert!(output.starts_with("65534\n") && output.contains("<title>Tartan</title>"), "{output}");
}

#[test]
fn without_any_namespace_the_error_names_the_remedy() {
    let Some(machine) = Machine::start() else { return };
    let confined = "echo 0 >/proc/sys/user/max_user_namespaces; setpriv --bounding-set -sys_admin tartan";
    let up = machine.as_user(&format!("unshare -Ur sh -c '{confined} lab up'"));
    assert!(up.code == 2 && up.stderr.contains("as root"), "{up:?}");
    let check = machine.as_user(&format!("unshare -Ur sh -c '{confined} check kernel'"));
    assert!(check.stderr.contains("CAP_SYS_ADMIN"), "{check:?}");
    machine.assert_nothing_is_left();
}

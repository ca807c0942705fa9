//! Tests of the Debian package on fresh machines, including every step of `docs/getting-started.md`.
//!
//! The machines are built from a cache that `cargo xtask kernels` fills. Without the cache, these tests are skipped.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that cannot go on stops"
)]

mod more_machines;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use tartan_docs::{Block, blocks};
use tartan_scenarios::package::{PACKAGE, pack};
use tartan_scenarios::{IN_ANOTHER_ROOT, lock, previous_release, programs};
use tartan_vm::{Cache, Guest, Machine, Release};

const SYSTEMD: &str = include_str!("systemd.sh");
/// The steps that run in a virtual machine, each with its timeout. The machine is emulated, so it slows down with the host's
/// load.
const STEPS: [(&str, Duration); 2] =
    [("install", Duration::from_secs(900)), ("after_reboot", Duration::from_secs(400))];

/// Headings of the single-machine steps in `docs/getting-started.md`.
const INSTALL: &str = "1. Install";
const NETWORK: &str = "2. Create the network";
const CONTAINERS: &str = "3. Run containers";
/// This step needs podman 5, so only the test `manual` runs it.
const TEST: &str = "4. Test the network";

/// Replacements for commands on the page. The test machines have no package repository, service manager or image registry.
const BUILD: (&str, &str) = ("cargo xtask dist", ":");
const AGENT: (&str, &str) = (
    "apt-get install --no-install-recommends ./target/dist/tartan_*.deb podman nftables",
    "dpkg -i /root/tartan.deb; cd /root; nohup tartand >nohup.out 2>&1 & until tartan version && [ -S /run/tartan/tartand.sock ]; do sleep 0.05; done",
);
const IMAGE: (&str, &str) = ("busybox httpd -f -h /etc", "--rootfs /image httpd -f");

/// Script that configures podman to run inside a container, as described in docs/guides/podman.md.
const PODMAN: &str = "\
printf '[engine]\\ncgroup_manager = \"cgroupfs\"\\nevents_logger = \"none\"\\n[containers]\\ncgroups = \"disabled\"\\n\
default_ulimits = [\"nofile=1024:1024\", \"nproc=1024:1024\"]\\n' >/etc/containers/containers.conf
printf '[storage]\\ndriver = \"vfs\"\\ngraphroot = \"/var/lib/containers/storage\"\\nrunroot = \"/run/containers\"\\n' \
  >/etc/containers/storage.conf
";

/// Returns the cache, or `None` if it lacks a Debian release that these tests need.
fn cache() -> Option<Cache> {
    let cache = Cache::of_user().unwrap();
    let missing = Release::ALL.into_iter().find(|release| !cache.has(*release));
    if let Some(release) = missing {
        println!("SKIPPED: Debian {release} is not in ~/.cache/tartan-vm: run cargo xtask kernels");
        return None;
    }
    Some(cache)
}

/// A machine that has the package file (not yet installed) and a root file system for containers.
struct FreshMachine(Machine);

impl FreshMachine {
    fn start(cache: &Cache, release: Release, name: &str, package: &Path) -> FreshMachine {
        let machine = Machine::start(cache, release, name).unwrap();
        fs::copy(package.join(PACKAGE), machine.path("/root").join(PACKAGE)).unwrap();
        let bare = FreshMachine(machine);
        bare.run(
            "mkdir -p /image/bin /image/etc /image/proc /image/sys /image/dev /image/run /image/tmp
             cp /bin/busybox /image/bin
             for applet in httpd wget ping sh; do ln -s busybox /image/bin/$applet; done
             hostname >/image/index.html",
        );
        bare
    }

    #[track_caller]
    fn run(&self, script: &str) -> String {
        let output = self.0.run(script).unwrap();
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{}: {script}\n{text}{errors}\n{}", output.status, self.log());
        text
    }

    fn log(&self) -> String {
        fs::read_to_string(self.0.path("/root/nohup.out")).unwrap_or_default()
    }

    /// Lists the files, tables, links, rules and sysctls that the package or the agent could leave behind. The runtimes' own
    /// files and rules are ignored. The CNI configuration directory may remain, because containerd does not notice when it is
    /// recreated.
    fn traces(&self) -> BTreeSet<String> {
        let text = self.run(
            "find / -xdev \\( -path /proc -o -path /sys -o -path /dev -o -path /image -o -path /root -o -path /tmp \
                -o -path '/var/lib/dpkg/*' -o -path '/var/lib/containe*' -o -path '/var/log/*' -o -path '/var/cache/*' \
                -o -path /var/lib/cni -o -path /etc/cni -o -path '/run/*' \\) -prune -o -print
             find /etc/cni /run | grep tartan || :
             nft list tables | grep tartan || :
             ip -o link | sed 's/^[0-9]*: //' | grep -v '^lo:' || :
             ip rule; ip -6 rule
             sysctl -a 2>/dev/null | grep -E 'forward|accept_ra |rp_filter' | grep -E '\\.(all|default|lo)\\.|ip_forward'",
        );
        text.lines().map(str::to_owned).collect()
    }

    /// Asserts that the machine's state equals `before`, with nothing left over and nothing missing.
    #[track_caller]
    fn assert_unchanged_since(&self, before: &BTreeSet<String>) {
        let now = self.traces();
        let differences: Vec<&String> = now.symmetric_difference(before).collect();
        assert!(differences.is_empty(), "{differences:#?}");
    }

    /// Returns the first address of the container `name`.
    #[track_caller]
    fn address_of(&self, name: &str) -> String {
        let rows: Value = serde_json::from_str(&self.run("tartan endpoints -o json")).unwrap();
        let is_it = |row: &&Value| row["pod"].as_str().unwrap().contains(name);
        let row = rows.as_array().unwrap().iter().find(is_it).unwrap_or_else(|| panic!("{rows}"));
        row["addresses"][0].as_str().unwrap().to_owned()
    }
}

/// Returns the blocks of `docs/getting-started.md` that run on Debian 12, without their output.
fn page() -> impl Iterator<Item = Block> {
    blocks()
        .into_iter()
        .filter(|block| block.place.starts_with("docs/getting-started.md:"))
        .filter(|block| block.language != "text" && block.section != TEST)
}

/// Runs the page's commands under the headings `steps`, after applying the text replacements in `replaced`.
#[track_caller]
fn get_started(machine: &FreshMachine, steps: &[&str], replaced: &[(&str, &str)]) {
    let mut left: Vec<&(&str, &str)> = replaced.iter().collect();
    for block in page().filter(|block| steps.contains(&block.section.as_str())) {
        for line in block.text.lines() {
            let mut line = line.to_owned();
            left.retain(|(from, _)| !line.contains(from));
            for (from, to) in replaced {
                line = line.replace(from, to);
            }
            machine.run(&line);
        }
    }
    assert!(left.is_empty(), "the page no longer has these commands: {left:?}");
}

#[test]
fn podman_on_debian_12() {
    let Some(cache) = cache() else { return };
    let _lock = lock();
    let machine = FreshMachine::start(&cache, Release::Bookworm, "n1", pack(&programs()).path());
    machine.run(PODMAN);
    machine.run(
        "ip link add eth0 type veth peer name wire; ip address add 192.0.2.2/24 dev eth0
         ip link set eth0 up; ip link set wire up; ip route add default via 192.0.2.1",
    );
    let before = machine.traces();
    get_started(&machine, &[INSTALL, NETWORK, CONTAINERS], &[BUILD, AGENT, IMAGE]);
    let page = machine.run(&format!("podman exec db wget -qO- http://{}", machine.address_of("web")));
    assert_eq!(page, "n1\n");
    machine.run("tartan status && podman rm -f -t 0 web db && dpkg --purge tartan");
    // The page tells users to create this file, so the package does not remove it.
    machine.run("cd /etc/containers; rm containers.conf.d/tartan.conf; rmdir containers.conf.d");
    machine.assert_unchanged_since(&before);
}

/// The machine has no uplink, like an offline laptop.
#[test]
fn containerd_on_debian_13() {
    let Some(cache) = cache() else { return };
    let _lock = lock();
    let machine = FreshMachine::start(&cache, Release::Trixie, "n1", pack(&programs()).path());
    let before = machine.traces();
    machine.run(
        "dpkg -i /root/tartan.deb
         cd /root
         nohup tartand >nohup.out 2>&1 &
         until [ -S /run/tartan/tartand.sock ]; do sleep 0.05; done
         tartan init
         ln -s /usr/lib/cni/* /opt/cni/bin/ 2>/dev/null || :
         containerd >/root/containerd.log 2>&1 &
         until ctr version >/dev/null 2>&1; do sleep 0.05; done",
    );
    for name in ["web", "db"] {
        // The machine's control groups have no controllers.
        machine.run(&format!("ctr run -d --cni --cpu-shares 0 --rootfs /image {name} /bin/httpd -f"));
    }
    let page = machine
        .run(&format!("ctr task exec --exec-id get db /bin/wget -qO- http://{}", machine.address_of("web")));
    assert_eq!(page, "n1\n");
    machine.run(
        "for each in web db; do ctr task kill -s KILL $each; done
         until ! ctr task ls | grep RUNNING; do sleep 0.05; done
         ctr task rm web db; ctr container rm web db
         pkill -x containerd; while pgrep -x containerd; do sleep 0.05; done
         dpkg --purge tartan; find /opt/cni -type l -delete; rmdir /opt/cni/bin /opt/cni /sys/fs/cgroup/default",
    );
    machine.assert_unchanged_since(&before);
}

/// dpkg passes the same arguments to postinst for an upgrade and for an installation after a removal.
#[test]
fn an_upgrade_leaves_a_stopped_agent_alone_and_an_installation_after_a_removal_starts_it() {
    let Some(cache) = cache() else { return };
    let _lock = lock();
    let machine = FreshMachine::start(&cache, Release::Bookworm, "n1", pack(&programs()).path());
    // There is no service manager, so a script records the command that it would receive.
    machine.run(
        "mkdir -p /run/systemd/system
         printf '#!/bin/sh\\necho \"$*\" >/root/asked\\n' >/usr/local/bin/deb-systemd-invoke
         chmod +x /usr/local/bin/deb-systemd-invoke",
    );
    let install = "dpkg -i /root/tartan.deb >&2; cat /root/asked";
    assert_eq!(machine.run(install), "restart tartand.service\n");
    let settings = "/etc/containers/containers.conf.d/50-tartan.conf";
    machine.run(&format!("echo '# ours' >>{settings}"));
    assert_eq!(machine.run(install), "try-restart tartand.service\n");
    machine.run("dpkg -r tartan");
    assert_eq!(machine.run(install), "restart tartand.service\n");
    machine.run(&format!("grep -x '# ours' {settings}"));
}

#[test]
fn policies_survive_a_removal_but_not_a_purge() {
    let Some(cache) = cache() else { return };
    let _lock = lock();
    let machine = FreshMachine::start(&cache, Release::Bookworm, "n1", pack(&programs()).path());
    let policy = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny}, spec: {podSelector: {}}}";
    machine.run(AGENT.1);
    machine.run(&format!("echo '{policy}' | tartan apply -f - && dpkg -r tartan"));
    machine.run(AGENT.1);
    machine.run("tartan get netpol deny && dpkg --purge tartan && test ! -e /var/lib/tartan");
}

#[test]
fn the_last_member_of_a_mesh_keeps_its_objects_after_a_removal() {
    let Some(cache) = cache() else { return };
    let _lock = lock();
    let machine = FreshMachine::start(&cache, Release::Bookworm, "n1", pack(&programs()).path());
    let policy = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny}, spec: {podSelector: {}}}";
    machine.run(AGENT.1);
    machine.run(&format!("tartan init --preset weave && echo '{policy}' | tartan apply -f -"));
    // An agent that is down cannot leave, so it resumes with its copy.
    machine.run("kill $(pidof tartand); while pidof tartand; do sleep 0.05; done; dpkg -r tartan");
    machine.run(AGENT.1);
    machine.run("timeout 20 sh -c 'until tartan get netpol deny; do sleep 0.1; done'");
    let removed = machine.run("dpkg -r tartan 2>&1");
    assert!(removed.contains("/var/lib/tartan/objects.yaml"), "{removed}");
    machine.run(AGENT.1);
    machine.run("tartan init --preset weave && tartan apply -f /var/lib/tartan/objects.yaml && tartan get netpol deny");
    machine.run("dpkg --purge tartan && test ! -e /var/lib/tartan");
}

/// Simulates a Kubernetes node, where the agent has its own root file system but shares the node's `/run` and `/var/lib`.
#[test]
fn the_agent_of_a_container_outlives_the_package() {
    let Some(cache) = cache() else { return };
    let _lock = lock();
    let machine = FreshMachine::start(&cache, Release::Bookworm, "n1", pack(&programs()).path());
    machine.run(&format!(
        "dpkg -i /root/tartan.deb
         cd /root
         nohup unshare --mount sh -c '{IN_ANOTHER_ROOT}' sh tartand >nohup.out 2>&1 &
         until [ -S /run/tartan/tartand.sock ]; do sleep 0.05; done"
    ));
    let purged = machine.run("dpkg --purge tartan 2>&1");
    assert!(purged.contains("does not belong to this package"), "{purged}");
    assert!(purged.contains("/var/lib/tartan and /run/tartan stay"), "{purged}");
    machine.run(
        "pgrep -x tartand; test -S /run/tartan/tartand.sock; test -e /var/lib/tartan/tartand.lock
         test -f /opt/cni/bin/tartan-cni; test ! -e /etc/tartan",
    );
}

/// Includes an upgrade from the package of the previous release.
#[test]
fn the_service_works_under_systemd() {
    run_under_systemd(Release::Bookworm, &STEPS);
}

#[test]
fn policies_survive_a_firewall_reload_while_the_service_is_stopped() {
    run_under_systemd(Release::Trixie, &[("reload_firewall", Duration::from_secs(900))]);
}

#[test]
fn removal_spares_a_kubernetes_node_whose_agent_is_down() {
    let Some(cache) = cache() else { return };
    let (_lock, package) = (lock(), pack(&programs()));
    FreshMachine::start(&cache, Release::Bookworm, "n1", package.path()).run(
        "dpkg -i /root/tartan.deb; mkdir -p /var/lib/tartan; touch /var/lib/tartan/kubernetes /var/lib/tartan/node.json
         ip link add tartan0 type bridge; ip link set tartan0 alias 'tartan network default'
         dpkg --purge tartan
         ip link show tartan0; test -e /var/lib/tartan/node.json",
    );
}

fn run_under_systemd(release: Release, steps: &[(&str, Duration)]) {
    let Some(cache) = cache() else { return };
    let Some(old) = previous_release::programs() else { return };
    let package = pack(&programs());
    let place = tempfile::tempdir().unwrap();
    let disk = place.path().join("disk");
    cache.copy_root(release, &disk).unwrap();
    let guest = |limit| Guest {
        release,
        folders: vec![package.path().into(), old.clone()],
        disk: Some(disk.clone()),
        card: None,
        modules: Vec::new(),
        own_time: false,
        limit,
    };
    for &(step, limit) in steps {
        let (package, old) = (package.path().display().to_string(), old.display().to_string());
        let command = ["sh", "-euc", SYSTEMD, "sh", step, &package, &old].map(String::from);
        let code = guest(limit).run(&cache, &command).unwrap_or_else(|error| panic!("{step}: {error:#}"));
        assert_eq!(code, 0, "{step}");
    }
}

//! Debian 13 hosts on one switch that boot with systemd, and have the package and Docker.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use tartan_vm::{Cache, Machine, Release};
use tempfile::TempDir;

use crate::package::{PACKAGE, pack};
use crate::{Lock, Run, holds_within, lock, programs, run_command, wait_until};

/// The script that sets up a host before its first boot. It needs the variables `NUMBER` and `SERVICES`.
const PREPARE: &str = include_str!("booted_hosts/prepare.sh");
const IMAGES: &str = include_str!("installed_hosts/images.sh");
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The hosts `n1`, `n2` and so on, at 192.0.2.1 and the following addresses. The switch has 192.0.2.254.
pub struct BootedHosts {
    running: BTreeMap<String, Machine>,
    switch: Machine,
    cache: Cache,
    disks: TempDir,
    /// The directory that every host sees as `/site`.
    shared: TempDir,
    _lock: Lock,
}

impl BootedHosts {
    /// Boots one host for each list of services that it enables, such as `NetworkManager firewalld`, and installs the package.
    pub fn install(services: &[&str]) -> BootedHosts {
        let cache = Cache::of_user().unwrap();
        cache.fill(Release::TrixieBooted).unwrap();
        let _lock = lock();
        let switch = Machine::start(&cache, Release::TrixieBooted, "switch").unwrap();
        run_ok(
            &switch,
            "ip link add br0 address 02:00:00:00:00:fe up type bridge; ip address add 192.0.2.254/24 dev br0",
        );
        let (disks, shared) = (tempfile::tempdir().unwrap(), pack(&programs()));
        let mut hosts = BootedHosts { running: BTreeMap::new(), switch, cache, disks, shared, _lock };
        let names = Vec::from_iter((1..=services.len()).map(|number| format!("n{number}")));
        for (name, services) in names.iter().zip(services) {
            hosts.start(name, &format!("NUMBER={} SERVICES='{services}'\n{PREPARE}", &name[1..]));
        }
        for name in &names {
            hosts.wait_for(name, "systemctl is-active docker && ping -c1 -W1 192.0.2.254");
            hosts.run(name, &format!("dpkg -i /site/{PACKAGE}; ENGINE=docker\n{IMAGES}"));
        }
        hosts
    }

    pub fn boot(&mut self, name: &str) {
        self.start(name, "");
    }

    fn start(&mut self, name: &str, before_boot: &str) {
        let disk = self.disks.path().join(name);
        fs::create_dir_all(&disk).unwrap();
        let host = Machine::with_systemd(&self.cache, name, &disk, self.shared.path()).unwrap();
        self.switch.connect(&host).unwrap();
        run_ok(&self.switch, &format!("ip link set eth0 down; ip link set eth0 name {name} master br0 up"));
        run_ok(&host, &format!("ip link set eth0 address 02:00:00:00:00:0{}\n{before_boot}", &name[1..]));
        host.power_on().unwrap();
        wait_until("systemd runs", WAIT_TIMEOUT, || host.path("/run/systemd/private").exists());
        self.running.insert(name.into(), host);
    }

    /// Stops a host at once. It sends nothing more, and no program gets to clean up.
    pub fn cut_power(&mut self, name: &str) {
        run_ok(&self.switch, &format!("ip link delete {name}"));
        self.running.remove(name);
    }

    /// Returns the network namespace of the switch, for a client outside the cluster.
    pub fn lan(&self) -> PathBuf {
        self.switch.netns()
    }

    /// Gives a host the further interface `ethNUMBER`, on the switch's bridge `brNUMBER`.
    pub fn add_link(&self, name: &str, number: u8) {
        let [host, switch] = [&self.running[name], &self.switch].map(|it| it.netns().display().to_string());
        let (port, mac) = (format!("{name}-{number}"), format!("02:00:00:00:0{number}:0{}", &name[1..]));
        let words = format!(
            "link add eth{number} address {mac} netns {host} type veth peer name {port} netns {switch}"
        );
        run_command(Command::new("ip").args(words.split(' '))).ok();
        let script = format!(
            "ip link show br{number} || ip link add br{number} up type bridge mcast_snooping 0; ip link set {port} master br{number} up"
        );
        run_ok(&self.switch, &script);
    }

    pub fn attempt(&self, name: &str, script: &str) -> Run {
        self.running[name].run(&format!("cd /root\n{script}")).unwrap().into()
    }

    /// Runs a script that must succeed, and returns its output.
    #[track_caller]
    pub fn run(&self, name: &str, script: &str) -> String {
        let run = self.attempt(name, script);
        let report =
            "tartan status || true; docker ps -a; systemctl --failed; journalctl -b -n 25 -u 'tartand*'";
        assert_eq!(
            run.code,
            0,
            "{name}: {script}\n{}{}\n{}",
            run.stdout,
            run.stderr,
            self.attempt(name, report).stdout
        );
        run.stdout
    }

    /// Repeats a script until it succeeds.
    #[track_caller]
    pub fn wait_for(&self, name: &str, script: &str) {
        if !holds_within(WAIT_TIMEOUT, || self.attempt(name, script).code == 0) {
            self.run(name, script);
        }
    }
}

#[track_caller]
fn run_ok(machine: &Machine, script: &str) {
    let ran = machine.run(script).unwrap();
    assert!(ran.status.success(), "{script}\n{ran:?}");
}

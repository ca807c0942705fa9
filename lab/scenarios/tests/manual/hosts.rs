//! Debian 13 hosts on one switch, on which the package and a container engine have just been installed.

use std::collections::BTreeMap;
use std::process::Output;

use tartan_scenarios::package::{PACKAGE, pack};
use tartan_scenarios::programs;
use tartan_scenarios::runtime_hosts::Engine;
use tartan_vm::{Cache, Machine, Release};
use tempfile::TempDir;

/// The script that prepares a host. It needs the variables `NUMBER`, `ENGINE` and `PACKAGE`.
const PREPARE: &str = include_str!("host.sh");

/// The hosts `n1`, `n2` and so on, at 192.0.2.1 and the following addresses. Each starts when a step first names it.
pub(crate) struct Hosts {
    hosts: BTreeMap<String, Machine>,
    switch: Machine,
    engine: Engine,
    cache: Cache,
    /// The directory that every host sees as `/site`.
    shared: TempDir,
}

impl Hosts {
    /// Starts the switch. Returns `None` if Debian 13 is not in the cache, in which case the test is skipped.
    pub(crate) fn prepare(engine: Engine) -> Option<Hosts> {
        let cache = Cache::of_user().unwrap();
        if !cache.has(Release::Trixie) {
            println!("SKIPPED: Debian 13 is not in ~/.cache/tartan-vm: run cargo xtask kernels");
            return None;
        }
        let switch = Machine::start(&cache, Release::Trixie, "switch").unwrap();
        run_ok(&switch, "ip link add br0 up type bridge; ip address add 192.0.2.254/24 dev br0");
        Some(Hosts { hosts: BTreeMap::new(), switch, engine, cache, shared: pack(&programs()) })
    }

    /// Runs a script in `/root` on the host `name`. An empty name means `n1`.
    pub(crate) fn run(&mut self, name: &str, script: &str) -> Output {
        let name = if name.is_empty() { "n1" } else { name };
        if !self.hosts.contains_key(name) {
            self.hosts.insert(name.into(), self.start(name));
        }
        self.hosts.get(name).unwrap().run(&format!("cd /root\n{script}")).unwrap()
    }

    fn start(&self, name: &str) -> Machine {
        let host = Machine::start_in_site(&self.cache, Release::Trixie, name, self.shared.path()).unwrap();
        self.switch.connect(&host).unwrap();
        // Rename the switch port, because the port for the next host will also be called eth0.
        run_ok(&self.switch, &format!("ip link set eth0 down; ip link set eth0 name {name} master br0 up"));
        let number = name.trim_start_matches('n');
        run_ok(&host, &format!("NUMBER={number} ENGINE={} PACKAGE=/site/{PACKAGE}\n{PREPARE}", self.engine));
        host
    }
}

#[track_caller]
fn run_ok(machine: &Machine, script: &str) {
    let ran = machine.run(script).unwrap();
    assert!(ran.status.success(), "{script}\n{ran:?}");
}

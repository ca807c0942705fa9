//! Tests the section "More machines" of `docs/getting-started.md`: a machine with running containers and two new machines share
//! an etcd.

use std::fs;
use std::time::Duration;

use serde_json::Value;
use tartan_docs::Block;
use tartan_scenarios::package::pack;
use tartan_scenarios::{holds_within, lock, programs, wait_until};
use tartan_vm::{Cache, Machine, Release};

use super::{
    AGENT, BUILD, CONTAINERS, FreshMachine, IMAGE, INSTALL, NETWORK, PODMAN, cache, get_started, page,
};

/// Heading of the section that follows the single-machine steps.
const MORE: &str = "More machines";
/// The etcd binary from Debian's package `etcd-server`, which the page also uses.
const ETCD: &str = "/usr/bin/etcd";
/// Timeout for etcd to start, and for the machines to find each other.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn three_machines_share_an_etcd() {
    let Some(cache) = cache() else { return };
    let _lock = lock();
    let mut steps: Vec<String> = page().map(|block| block.section).collect();
    steps.dedup();
    assert_eq!(steps, [INSTALL, NETWORK, CONTAINERS, MORE], "these tests run every step of the page");
    let blocks: Vec<Block> = page().filter(|block| block.section == MORE).collect();
    let [settings, first, look] = blocks.as_slice() else {
        panic!("the page's steps have changed: {blocks:#?}")
    };

    let package = pack(&programs());
    let machines =
        ["n1", "n2", "n3"].map(|name| FreshMachine::start(&cache, Release::Bookworm, name, package.path()));
    let _switch = connect(&cache, &machines);
    let [n1, n2, n3] = &machines;
    get_started(n1, &[INSTALL, NETWORK, CONTAINERS], &[BUILD, AGENT, IMAGE]);
    for machine in [n2, n3] {
        get_started(machine, &[INSTALL], &[BUILD, AGENT]);
    }

    start_etcd(n1, &settings.text);
    let shown: Vec<String> = first.text.lines().map(|line| n1.run(line)).collect();
    let join = shown.last().expect("the join command");
    for machine in [n2, n3] {
        machine.run(join);
    }
    let is_connected = |status: &Value| status["healthy"] == true && status["peers"]["up"] == 2;
    let are_connected =
        holds_within(WAIT_TIMEOUT, || machines.iter().map(status).all(|it| is_connected(&it)));
    assert!(are_connected, "{:#?}", machines.each_ref().map(status));
    for line in look.text.lines() {
        let shown = n1.run(line);
        assert!(shown.contains("n2") && shown.contains("n3"), "{line}\n{shown}");
    }

    get_started(n3, &[CONTAINERS], &[IMAGE]);
    for (from, to, name) in [(n3, n1, "n1\n"), (n1, n3, "n3\n")] {
        let get = format!("podman exec db busybox timeout 3 wget -qO- http://{}", to.address_of("web"));
        wait_until("containers reach each other", WAIT_TIMEOUT, || {
            from.0.run(&get).unwrap().stdout == name.as_bytes()
        });
    }
}

/// Connects the machines to a switch, and returns the switch. The links exist until it is dropped. Each machine gets an
/// address, a default route, and the settings that podman needs when several machines share one kernel.
fn connect(cache: &Cache, machines: &[FreshMachine]) -> FreshMachine {
    let switch = FreshMachine(Machine::start(cache, Release::Bookworm, "switch").unwrap());
    switch.0.switch(machines.iter().map(|machine| &machine.0)).unwrap();
    for (number, machine) in (1..).zip(machines) {
        machine.run(&format!(
            "ip address add 10.0.0.{number}/24 dev eth0; ip route add default via 10.0.0.254
             printf '%032x\\n' {number} >/etc/machine-id
             mount -t tmpfs tmpfs /dev/shm"
        ));
        machine.run(PODMAN);
    }
    switch
}

/// Starts etcd with `settings` as the environment file of its service.
fn start_etcd(machine: &FreshMachine, settings: &str) {
    fs::copy(ETCD, machine.0.path("/usr/local/bin/etcd")).unwrap();
    fs::write(machine.0.path("/etc/default/etcd"), settings).unwrap();
    machine.run("set -a; . /etc/default/etcd; cd /root; nohup etcd >etcd.log 2>&1 &");
    let health = "busybox timeout 3 wget -qO- http://10.0.0.1:2379/health";
    wait_until("etcd answers", WAIT_TIMEOUT, || machine.0.run(health).unwrap().status.success());
}

/// Returns the output of `tartan status`, even if the node is unhealthy.
fn status(machine: &FreshMachine) -> Value {
    let output = machine.0.run("tartan status -o json").unwrap();
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

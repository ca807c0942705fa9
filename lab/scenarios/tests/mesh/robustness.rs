//! Tests of mesh members that are cloned, start with a full disk, get send errors, or run in an unprivileged container.

use std::fs;
use std::io::{self, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::Value;
use tartan_scenarios::{Lab, Small, inside, programs, run_command, wait_until};

use crate::mesh;

const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn a_clone_gets_a_new_id_and_the_original_keeps_its_blocks() {
    let lab = mesh(2, &["--pods", "1"]);
    let (id, blocks) = (lab.status("n2")["id"].clone(), lab.blocks("n2", "n2"));
    lab.lab(&["node", "add", "n3"]).ok();
    make_clone(&lab);
    lab.start_healthy("n3");
    assert_ne!(lab.status("n3")["id"], id);
    lab.lab(&["pod", "add", "p3", "--node", "n3"]).ok();
    assert!(lab.full_within(TIMEOUT).is_some());

    // A clone that also has the original's name is refused until it is renamed.
    lab.lab(&["pod", "rm", "p3"]).ok();
    make_clone(&lab);
    let config = lab.file("n3", "tartand.toml");
    fs::write(&config, fs::read_to_string(&config).unwrap().replace("\"n3\"", "\"n2\"")).unwrap();
    lab.start_agent("n3");
    wait_until("the clone is refused", TIMEOUT, || {
        lab.verb("n3", &["status"]).stdout.contains("another running machine")
    });
    assert_ne!(lab.verb("n3", &["status", "-o", "json"]).json()["id"], id);
    assert_eq!((lab.status("n2")["id"].clone(), lab.blocks("n1", "n2")), (id, blocks));
    lab.assert_full(2, &[]);
}

/// Copies the state of `n2` to `n3`, as if the two machines differed in only one of their IDs.
fn make_clone(lab: &Lab) {
    lab.verb("n3", &["node", "leave"]).ok();
    lab.end_agent("n3", Signal::SIGTERM);
    let file = lab.file("n3", "state/machine.json");
    let read = || -> Value { serde_json::from_slice(&fs::read(&file).unwrap()).unwrap() };
    let own = read();
    fs::remove_dir_all(lab.file("n3", "state")).unwrap();
    run_command(Command::new("cp").arg("-a").args([lab.file("n2", "state"), lab.file("n3", "state")])).ok();
    let mut copied = read();
    copied["machine"]["system"] = own["machine"]["system"].clone();
    fs::write(&file, copied.to_string()).unwrap();
}

#[test]
fn an_agent_starts_and_carries_packets_with_a_full_disk() {
    let lab = mesh(2, &["--pods", "1", "--set", "paths=[sleeve]"]);
    lab.lab(&["fault", "add", "stop", "n2"]).ok();
    let disk = Small::over(&lab.file("n2", "state"), "8m");
    let filler = disk.fill();
    lab.lab(&["fault", "rm", "stop", "n2"]).ok();
    assert!(lab.full_within(TIMEOUT).is_some(), "{}", lab.verb("n2", &["status"]).stdout);
    let refused = lab.lab(&["pod", "add", "p3", "--node", "n2"]);
    assert!(refused.code != 0 && refused.stderr.contains("disk"), "{refused:?}");
    fs::remove_file(filler).unwrap();
    lab.wait_until_healthy(&["n2"]);
    lab.lab(&["pod", "add", "p3", "--node", "n2"]).ok();
    assert!(lab.full_within(TIMEOUT).is_some());
}

#[test]
fn the_sleeve_keeps_segmentation_offload_after_a_send_error() {
    let lab = mesh(2, &["--pods", "1", "--set", "paths=[sleeve]"]);
    assert!(lab.full_within(TIMEOUT).is_some());
    let before = sends_for_a_stream(&lab);
    lab.on_node("n1", &["ip", "route", "add", "blackhole", "172.30.0.2"]);
    wait_until("n1 has sent into the blackhole", TIMEOUT, || lab.verb("n1", &["status"]).code != 0);
    lab.on_node("n1", &["ip", "route", "del", "blackhole", "172.30.0.2"]);
    assert!(lab.full_within(TIMEOUT).is_some());
    let after = sends_for_a_stream(&lab);
    // Without offload, the stream needs more than 7,000 sends.
    assert!(before < 3500 && after < 3500, "{before} sends before, {after} after");
}

/// Sends 10 MB from `p1` to `p2`, and returns how many packets the uplink of `n1` counts.
fn sends_for_a_stream(lab: &Lab) -> u64 {
    let count = || -> u64 {
        let link: Value =
            serde_json::from_str(&lab.on_node("n1", &["ip", "-s", "-j", "link", "show", "eth0"])).unwrap();
        link[0]["stats64"]["tx"]["packets"].as_u64().unwrap()
    };
    let address = lab.addresses("default/p2")[0];
    let listener = inside(&lab.netns("default_p2"), || TcpListener::bind((address, 0))).unwrap();
    let (server, before) = (listener.local_addr().unwrap(), count());
    let mut client = inside(&lab.netns("default_p1"), || TcpStream::connect(server)).unwrap();
    thread::scope(|scope| {
        scope.spawn(move || client.write_all(&vec![0; 10_000_000]).unwrap());
        assert_eq!(io::copy(&mut listener.accept().unwrap().0, &mut io::sink()).unwrap(), 10_000_000);
    });
    count() - before
}

#[test]
fn an_agent_runs_in_an_unprivileged_container() {
    let folder = tempfile::tempdir().unwrap();
    let script = r#"
        mount -t tmpfs tmpfs /run
        ip link set lo up
        ip link add eth0 type veth peer name other
        ip address add 192.0.2.1/24 dev eth0
        ip link set eth0 up; ip link set other up
        ip route add default via 192.0.2.254
        tartan encryption password password
        printf 'store = "gossip"\nstate_dir = "%s"\npassword_file = "%s"\n' $PWD/state $PWD/password >tartand.toml
        tartand --config tartand.toml 2>log &
        trap "kill $!; cat log" EXIT
        echo '{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {name: default}, spec: {preset: weave}}' >network.yaml
        for attempt in $(seq 100); do
            tartan apply -f network.yaml >/dev/null 2>&1 && tartan status >/dev/null && break
            sleep 0.2
        done
        tartan status
        ip link show tartan-sl
    "#;
    let path = format!("{}:{}", programs().display(), std::env::var("PATH").unwrap());
    let mut unshare = Command::new("unshare");
    unshare.args(["-Urnm", "sh", "-ec", script]).env("PATH", path).current_dir(&folder).stdin(Stdio::null());
    run_command(&mut unshare).ok();
}

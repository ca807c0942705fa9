//! Tests that jumps of the wall clock do not affect an agent's decisions.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use tartan_scenarios::{Container, Lab, Probe, programs, run_command};

use crate::harness::{kernel, reasons};

/// Duration of an agent's lease on its node name. The agent renews it every 5 s, or later if the machine is busy.
const LEASE: Duration = Duration::from_secs(15);

/// Returns the path of Debian's `libfaketime`, which fakes the wall clock for a program. Its directory depends on the
/// architecture.
fn library() -> PathBuf {
    let folders = fs::read_dir("/usr/lib").expect("a folder").flatten();
    let mut libraries = folders.map(|folder| folder.path().join("faketime/libfaketimeMT.so.1"));
    libraries.find(|path| path.is_file()).expect("Debian's libfaketime")
}

/// Restarts the agents that were stopped by faults, with a wall clock whose offset is read from `file`.
fn start_with_clock(lab: &Lab, file: &Path) {
    let mut command = Command::new(programs().join("tartan"));
    command.args(["lab", "--name", lab.name(), "fault", "clear"]);
    command.env("LD_PRELOAD", library()).env("FAKETIME_TIMESTAMP_FILE", file);
    // Fake only the wall clock, and reread the file on every call.
    command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1").env("FAKETIME_NO_CACHE", "1");
    run_command(&mut command).ok();
}

/// Returns the expiry times of the leases, in milliseconds of the machine's boot clock.
fn ends(lab: &Lab) -> Vec<i64> {
    let store = rusqlite::Connection::open(lab.file("store", "tartan.db")).expect("the store");
    let mut leases = store.prepare("SELECT expires_ms FROM lease ORDER BY name").expect("leases");
    let ends = leases.query_map([], |row| row.get(0)).expect("leases");
    ends.collect::<Result<_, _>>().expect("numbers")
}

#[test]
fn a_wall_clock_that_jumps_by_hours_changes_nothing() {
    let lab = Lab::up("t-clock", &["--nodes", "2", "--pods", "1", "--family", "dual"]);
    let folder = tempfile::tempdir().expect("a folder");
    let files = ["n1", "n2"].map(|node| folder.path().join(node));
    for (node, file) in ["n1", "n2"].into_iter().zip(&files) {
        fs::write(file, "+7200\n").expect("a file");
        lab.end_agent(node, Signal::SIGTERM);
        lab.lab(&["fault", "add", "stop", node]).ok();
        start_with_clock(&lab, file);
        // The time that the agent shows to users is two hours ahead.
        let since = lab.ask(node, &["status"])["since"].as_str().expect("text").to_string();
        let ahead = run_command(Command::new("date").args(["-u", "-d", "+2 hours", "+%FT%H"])).ok().stdout;
        let later =
            run_command(Command::new("date").args(["-u", "-d", "+2 hours -1 minute", "+%FT%H"])).ok().stdout;
        assert!(since.starts_with(ahead.trim()) || since.starts_with(later.trim()), "{since}");
    }
    let before = ["n1", "n2"].map(|node| kernel(&lab, node));
    let (start, leases) = (Instant::now(), ends(&lab));
    let probe =
        Probe::start(&lab.netns("default_p1"), lab.addresses("default/p2")[0], Duration::from_millis(5));
    // Move n1's clock back by an hour, and n2's clock forward by an hour.
    fs::write(&files[0], "+3600\n").expect("a file");
    fs::write(&files[1], "+10800\n").expect("a file");
    let container = Container::make(&lab, "n1", 1);
    container.add();
    container.del();
    let deadline = Instant::now() + LEASE;
    while ends(&lab).iter().zip(&leases).any(|(now, then)| now <= then) {
        for node in ["n1", "n2"] {
            assert_eq!(reasons(&lab, node), Vec::<String>::new());
            assert_eq!(lab.ask(node, &["status"])["peers"]["up"], 1);
        }
        assert!(Instant::now() < deadline, "leases are not renewed: {leases:?}, {:?}", ends(&lab));
        std::thread::sleep(Duration::from_millis(100));
    }
    // Each renewal still extends the lease to 15 s, regardless of the wall clock.
    let renewed = ends(&lab);
    let most = i64::try_from((start.elapsed() + LEASE).as_millis()).expect("a short time");
    assert!(renewed.iter().zip(&leases).all(|(now, then)| now - then < most), "{leases:?}, {renewed:?}");
    assert_eq!(["n1", "n2"].map(|node| kernel(&lab, node)), before);
    lab.assert_full(2, &[]);
    let outcome = probe.finish();
    assert!(outcome.lost.is_empty(), "{outcome:?}");
}

//! Tests that an agent keeps running when its log cannot be written.

use std::fs::File;
use std::process::Stdio;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tartan_scenarios::{Host, Lab};

#[test]
fn an_agent_survives_an_unwritable_log() {
    let lab = Lab::up("t-hosts", &["--nodes", "1", "--pods", "0"]);
    let mut host = Host::new(&lab);
    // Simulate a full disk, and a terminal or journal that has closed its end.
    let full = || Stdio::from(File::options().write(true).open("/dev/full").expect("/dev/full exists"));
    let gone = || {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        Stdio::from(writer)
    };
    for log in [full(), gone()] {
        host.start_with(log);
        // Both the request and the signal make the agent write a log line.
        host.verb(&["delete", "clusternetwork", "none"]);
        let agent = Pid::from_raw(host.pid());
        kill(agent, Signal::SIGTERM).expect("the agent is running");
        assert_eq!(host.ended(), Some(0));
    }
}

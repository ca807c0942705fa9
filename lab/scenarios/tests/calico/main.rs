//! Tests of typical Calico deployments: racks, multihop BGP peers, borrowed addresses, and Calico's API objects.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

mod borrowing;
mod objects;
mod peers;
mod racks;

use std::io::Read;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use tartan_scenarios::{Lab, inside, policies, run_command};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts a lab with the preset `calico` and the given space-separated options.
#[track_caller]
fn up(options: &str) -> Lab {
    Lab::up("t-calico", &["--preset", "calico"].into_iter().chain(options.split(' ')).collect::<Vec<_>>())
}

/// Applies an object of the API `projectcalico.org/v3`.
#[track_caller]
fn put(lab: &Lab, kind: &str, name: &str, spec: &str) {
    policies::apply(
        lab,
        &format!(
            "{{apiVersion: projectcalico.org/v3, kind: {kind}, metadata: {{name: {name}}}, spec: {spec}}}"
        ),
    );
}

/// Connects from the namespace `from` to the pod at `to`, and returns the source address that the pod sees. Returns `None` if
/// the pod does not answer.
fn caller(lab: &Lab, from: &str, to: IpAddr) -> Option<String> {
    inside(&lab.netns(from), || {
        let mut stream =
            TcpStream::connect_timeout(&SocketAddr::new(to, 80), Duration::from_millis(500)).ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).ok()?;
        answer.split_whitespace().nth(1).map(Into::into)
    })
}

/// Starts BIRD in one of the lab's namespaces. BIRD stops when the lab is removed.
#[track_caller]
fn start_bird(lab: &Lab, place: &str, config: &str) {
    let [file, socket] = ["conf", "ctl"].map(|end| lab.file("n1", &format!("{place}.{end}")));
    std::fs::write(&file, config).unwrap();
    let mut command = Command::new("ip");
    run_command(
        command.args(["netns", "exec", &lab.netns_name(place), "bird", "-c"]).arg(file).arg("-s").arg(socket),
    )
    .ok();
}

/// Runs a shell command in one of the lab's namespaces, and returns its output.
#[track_caller]
fn shell(lab: &Lab, place: &str, script: &str) -> String {
    run_command(Command::new("ip").args(["netns", "exec", &lab.netns_name(place), "sh", "-c", script]))
        .ok()
        .stdout
}

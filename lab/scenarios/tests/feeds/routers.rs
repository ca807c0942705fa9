//! The two routers under test: BIRD, and Tartan's BGP speaker running without an agent.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Write, stdin};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use tartan_bgp::{PeerConfig, SpeakerConfig};
use tartan_io_bgp::{Desired, PORT, Server};
use tartan_model::Family;
use tempfile::TempDir;

use crate::feed::{Link, PEERS, ROUTER, ROUTER_AS, source};

/// Environment variable that tells the child process to run the speaker.
const SPEAKER: &str = "TARTAN_FEEDS_SPEAKER";

/// A router that runs in a separate process, which is killed on drop.
pub(crate) trait Router {
    fn pid(&self) -> i32;
    /// Returns the number of routes that the router has received.
    fn count(&mut self) -> usize;
}

pub(crate) struct Bird {
    process: Process,
    folder: TempDir,
}

pub(crate) struct Speaker {
    process: Process,
    questions: ChildStdin,
    answers: BufReader<ChildStdout>,
}

struct Process(Child);

impl Bird {
    pub(crate) fn start(link: &Link) -> Bird {
        let folder = tempfile::tempdir().unwrap();
        let [config, control] = ["bird.conf", "bird.ctl"].map(|name| folder.path().join(name));
        let text = format!(
            "router id {ROUTER};\nprotocol device {{}}\nprotocol bgp feed {{ local as {ROUTER_AS}; \
             neighbor range 10.9.0.192/27 external; passive on; ipv4 {{ import all; export none; }}; }}\n"
        );
        fs::write(&config, text).unwrap();
        let (config, control) = (config.display().to_string(), control.display().to_string());
        let mut command = link.command(&["bird", "-f", "-c", &config, "-s", &control]);
        Bird { process: Process(command.spawn().unwrap()), folder }
    }
}

impl Router for Bird {
    fn pid(&self) -> i32 {
        self.process.pid()
    }

    fn count(&mut self) -> usize {
        let control = self.folder.path().join("bird.ctl");
        let output = Command::new("birdc").arg("-s").arg(control).args(["show", "protocols", "all"]).output();
        let text = String::from_utf8_lossy(&output.unwrap().stdout).into_owned();
        let updates = text.lines().filter_map(|line| line.trim().strip_prefix("Import updates:"));
        updates.filter_map(|numbers| numbers.split_whitespace().next()?.parse::<usize>().ok()).sum()
    }
}

impl Speaker {
    /// Runs the speaker in a new process of this test binary, so that only the speaker is measured.
    pub(crate) fn start(link: &Link) -> Speaker {
        let program = std::env::current_exe().unwrap().display().to_string();
        let mut command = link.command(&[&program, "--exact", "speaker", "--ignored", "--nocapture"]);
        let mut child =
            command.env(SPEAKER, "1").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (questions, answers) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        Speaker { process: Process(child), questions, answers: BufReader::new(answers) }
    }
}

impl Router for Speaker {
    fn pid(&self) -> i32 {
        self.process.pid()
    }

    fn count(&mut self) -> usize {
        self.questions.write_all(b"\n").unwrap();
        loop {
            let mut line = String::new();
            assert!(self.answers.read_line(&mut line).unwrap() > 0, "the speaker has ended");
            // The test harness prints its own lines, and also text in front of the first answer.
            if let Some(count) = line.split_whitespace().last().and_then(|word| word.parse().ok()) {
                return count;
            }
        }
    }
}

impl Process {
    fn pid(&self) -> i32 {
        self.0.id().try_into().unwrap()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs the speaker if the [`SPEAKER`] variable is set. For each line on standard input, prints the number of received routes.
pub(crate) fn speak_if_asked() {
    if std::env::var_os(SPEAKER).is_none() {
        return;
    }
    let router_id = Ipv4Addr::new(10, 9, 0, 1);
    let config = SpeakerConfig {
        asn: ROUTER_AS,
        router_id,
        cluster_id: router_id,
        addresses: BTreeSet::from([ROUTER]),
        hold_time: 240,
        restart_time: 0,
    };
    let peers = (0..PEERS).map(|peer| {
        let (address, asn) = source(peer);
        let families = BTreeSet::from([Family::Ipv4]);
        (IpAddr::from(address), PeerConfig { is_passive: true, families, ..PeerConfig::new(asn, usize::MAX) })
    });
    let listen = [SocketAddr::new(ROUTER, PORT)];
    let server = Server::start(config, false, &listen, 1, |_| ()).unwrap();
    server.set(Desired { peers: peers.collect(), ..Desired::default() });
    for _ in stdin().lines() {
        println!("{}", server.peers().unwrap().iter().map(|peer| peer.received).sum::<usize>());
    }
}

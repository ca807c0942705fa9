//! Measures an agent's memory in a mesh of a thousand nodes.
//!
//! This process simulates the other nodes with the agent's own protocol engines. They have joined through the agent's node,
//! answer its gossip, and exchange keys with it. Their pods are not simulated.

use std::fs;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tartan_gossip::{Own, Sealer};
use tartan_handshake::{Ciphers, ClusterId, Config, Identity, PasswordFile, PasswordKeys};
use tartan_model::PublicKey;
use tartan_scenarios::figures::{megabytes, memory, resident_kib, row, table};
use tartan_scenarios::metrics::samples;
use tartan_scenarios::{CROWD_POOLS, Lab, Place, entries_of_peer, inside, outside_address, wait_until};
use tartan_store::{Sqlite, Store};

use crate::handshakes::{self, Handshakes};
use crate::members::{self, Entry, Host, Members};

/// Number of simulated nodes.
const MEMBERS: u32 = 1000;
/// Maximum time for the agent to see all members as alive, or to exchange keys with all of them.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(90);
/// Interval between samples of the agent's metrics or memory. `MEMORY_SAMPLES` is the number of memory samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const MEMORY_SAMPLES: usize = 10;
/// How long the simulated nodes wait for datagrams before they run their timers.
const POLL_TIMEOUT: Duration = Duration::from_millis(10);
/// Number of store entries written in one batch.
const WRITE_BATCH_SIZE: usize = 500;
/// The agent's metrics for live members (including itself) and for completed handshakes.
const ALIVE_MEMBERS_METRIC: &str = r#"tartan_mesh_members{state="alive"}"#;
const COMPLETED_HANDSHAKES_METRIC: &str = r#"tartan_sleeve_handshakes_total{outcome="completed"}"#;

/// The threads that simulate the other nodes. They run until this value is dropped.
struct Crowd {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn agent_in_a_large_mesh() {
    let mesh = ["--preset", "weave", "--store", "gossip", "--nodes", "1", "--pods", "0", "--family", "dual"];
    let lab = Lab::up("bench", &[&mesh[..], &["--set", CROWD_POOLS]].concat());
    let socket = lab.file("n1", "metrics.sock");
    lab.configure("n1", &format!("metrics_listen = \"unix:{}\"", socket.display()));
    lab.wait_until_healthy(&["n1"]);
    let alone = resident(&lab);

    lab.end_agent("n1", Signal::SIGTERM);
    let _crowd = Crowd::join(&lab);
    lab.start_agent("n1");
    for (what, sample, least) in [
        ("the agent sees all members as alive", ALIVE_MEMBERS_METRIC, MEMBERS + 1),
        ("the agent has keys with all others", COMPLETED_HANDSHAKES_METRIC, MEMBERS),
    ] {
        wait_until(what, CONVERGENCE_TIMEOUT, || {
            // Poll slowly, because each request for metrics adds load to the agent.
            thread::sleep(SAMPLE_INTERVAL);
            samples(&socket).get(sample).is_some_and(|count| *count >= f64::from(least))
        });
    }
    let among_all = resident(&lab);
    table(
        "A large mesh",
        "Preset `weave`, dual stack, with larger pools. The other members are simulated, and exchange keys with the agent.",
    );
    row("Resident memory of an agent that is alone", &megabytes(alone), "");
    memory(&format!("Resident memory with {MEMBERS} other members"), among_all, 40.0);
    println!("BENCH-END");
}

/// Samples the idle agent for some seconds, and returns its highest resident memory in KiB.
fn resident(lab: &Lab) -> u64 {
    let agent = lab.agent("n1");
    let looks = (0..MEMORY_SAMPLES).map(|_| {
        thread::sleep(SAMPLE_INTERVAL);
        resident_kib(agent)
    });
    looks.max().unwrap()
}

impl Crowd {
    /// Joins all simulated nodes while the agent is stopped, and writes the resulting entries into the agent's mesh database.
    fn join(lab: &Lab) -> Crowd {
        let state = lab.file("n1", "state");
        let database = Sqlite::open(&state.join("mesh.db")).unwrap();
        let saved = database.list("").unwrap().entries.into_iter().map(|entry| (entry.key, entry.value));
        let address = SocketAddr::new(Place::node(lab, "n1").address, members::PORT);
        let mut host = Host::new(saved.collect(), address);
        let cluster: ClusterId = host.start().charter().id.to_string().parse().unwrap();
        let password = PasswordFile::parse(&fs::read(lab.file("store", "password")).unwrap()).unwrap();
        let passwords = PasswordKeys::derive(&password, &cluster).unwrap();
        let secret: [u8; 32] = fs::read(state.join("mesh.key")).unwrap().try_into().unwrap();
        let sealer = Sealer::new(passwords.mesh_keys(&secret), [1; 32]);

        let (mut all, mut engines) = (Vec::new(), Vec::new());
        for number in 0..MEMBERS {
            let seed = seed(number);
            let identity = Identity::new(seed);
            let entries = entries(number, identity.public());
            let node = entries[0].0.strip_prefix("node/").unwrap().parse().unwrap();
            let own = Own { node, name: format!("peer-{number}").parse().unwrap(), machine: number.into() };
            let address = SocketAddr::new(outside_address(number).into(), members::PORT);
            all.push(host.admit(own, address, entries, seed));
            let config = Config {
                node,
                identity,
                cluster: cluster.clone(),
                passwords: passwords.clone(),
                ciphers: Ciphers::automatic(true),
                has_esp: false,
                accepts_unknown_addresses: true,
            };
            engines.push(handshakes::engine(config, host.node(), seed));
        }
        let learned: Vec<Entry> = host.into_learned();
        learned.chunks(WRITE_BATCH_SIZE).for_each(|some| database.write_all(some).unwrap());

        lab.add_outside_addresses();
        allow_many_files();
        let [gossip, calls] = [members::PORT, handshakes::PORT].map(|port| sockets(lab, port));
        let members = Members::new(all, gossip, sealer);
        let handshakes = Handshakes::new(engines, calls);
        let stop = Arc::new(AtomicBool::new(false));
        let [first, second] = [stop.clone(), stop.clone()];
        let threads =
            vec![thread::spawn(move || members.run(&first)), thread::spawn(move || handshakes.run(&second))];
        Crowd { stop, threads }
    }
}

impl Drop for Crowd {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// Returns the entries that a simulated node publishes: its node record with address and key, and its blocks.
fn entries(number: u32, key: PublicKey) -> Vec<Entry> {
    let mut entries = entries_of_peer(number as usize);
    let node = &mut entries[0].1;
    let mut published: Value = serde_json::from_slice(node.as_deref().unwrap()).unwrap();
    published["addresses"] = json!([format!("{}/16", outside_address(number))]);
    published["sleeve"] = json!({"port": handshakes::PORT, "key": key});
    *node = Some(published.to_string().into_bytes());
    entries
}

/// Returns a distinct random seed for each simulated node.
fn seed(number: u32) -> [u8; 32] {
    let mut seed = [0; 32];
    seed[..4].copy_from_slice(&(number + 1).to_be_bytes());
    seed
}

/// Raises the soft limit on open files, usually 1024, to the hard limit (getrlimit(2)).
fn allow_many_files() {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, most, most).unwrap();
}

/// Binds a socket to `port` on the address of each simulated node.
fn sockets(lab: &Lab, port: u16) -> Vec<UdpSocket> {
    let open = |number| {
        let socket = UdpSocket::bind((outside_address(number), port)).unwrap();
        socket.set_nonblocking(true).unwrap();
        socket
    };
    inside(&lab.netns("outside"), || (0..MEMBERS).map(open).collect())
}

/// Waits briefly for datagrams, and returns the indexes of the readable sockets.
pub(crate) fn ready(sockets: &[UdpSocket]) -> Vec<usize> {
    let mut fds: Vec<PollFd<'_>> =
        sockets.iter().map(|socket| PollFd::new(socket.as_fd(), PollFlags::POLLIN)).collect();
    poll(&mut fds, PollTimeout::try_from(POLL_TIMEOUT).unwrap()).unwrap();
    let ready = fds.iter().enumerate().filter(|(_, fd)| fd.any() == Some(true));
    ready.map(|(place, _)| place).collect()
}

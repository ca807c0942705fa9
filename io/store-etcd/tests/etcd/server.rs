//! Starts a separate etcd cluster for each test, with one or three members on free ports.

use std::fs::{self, File};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tartan_store::Store;
use tartan_store_etcd::{Etcd, EtcdFiles, EtcdUrl};
use tartan_testkit::store_suite::Shared;
use tartan_testkit::store_suite::WAIT_TIMEOUT;
use tartan_testkit::wait_until;

/// A local etcd cluster for one test.
pub(crate) struct Cluster {
    pub(crate) folder: tempfile::TempDir,
    pub(crate) members: Vec<Member>,
    /// Extra command-line flags for every member.
    flags: Vec<String>,
    tls: bool,
}

/// One etcd server of the cluster.
pub(crate) struct Member {
    name: String,
    pub(crate) port: u16,
    peer: u16,
    _claim: UdpSocket,
    child: Option<Child>,
}

impl Cluster {
    /// Starts a cluster without TLS or authentication, and waits until it serves requests.
    pub(crate) fn start(members: usize) -> Cluster {
        let mut cluster = Cluster::new(members, &[], false);
        cluster.start_all();
        // etcd accepts connections before it has elected a leader.
        let store = cluster.open();
        wait_until("etcd serves", WAIT_TIMEOUT, || store.list("").is_ok());
        cluster
    }

    /// Configures a cluster with extra flags, without starting it.
    pub(crate) fn new(members: usize, flags: &[String], tls: bool) -> Cluster {
        let member = |number: usize| {
            let (port, peer, claim) = claim_ports();
            Member { name: format!("m{number}"), port, peer, _claim: claim, child: None }
        };
        Cluster {
            folder: tempfile::tempdir().unwrap(),
            members: (0..members).map(member).collect(),
            flags: flags.to_vec(),
            tls,
        }
    }

    pub(crate) fn start_all(&mut self) {
        for number in 0..self.members.len() {
            self.start_one(number);
        }
        for member in &self.members {
            wait_until("etcd listens", WAIT_TIMEOUT, || {
                TcpStream::connect(("127.0.0.1", member.port)).is_ok()
            });
        }
    }

    pub(crate) fn start_one(&mut self, number: usize) {
        let peers: Vec<String> = self.members.iter().map(Member::peer_url).collect();
        let scheme = if self.tls { "https" } else { "http" };
        let data = self.data(number);
        let log = File::options().create(true).append(true).open(data.with_extension("log")).unwrap();
        let member = &mut self.members[number];
        let client = format!("{scheme}://127.0.0.1:{}", member.port);
        let peer = format!("http://127.0.0.1:{}", member.peer);
        // `--pdeathsig` kills the server when the test exits, however it exits.
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "etcd", "--name", &member.name, "--data-dir"]).arg(&data);
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        command.args(["--initial-cluster", &peers.join(",")]);
        command.args(["--unsafe-no-fsync", "--heartbeat-interval", "50", "--election-timeout", "500"]);
        command.args(&self.flags).stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        command.process_group(0);
        member.child = Some(command.spawn().expect("etcd is installed (Debian: etcd-server)"));
    }

    /// Returns a member's data directory.
    pub(crate) fn data(&self, number: usize) -> PathBuf {
        self.folder.path().join(&self.members[number].name)
    }

    pub(crate) fn signal(&self, number: usize, signal: Signal) {
        let child = self.members[number].child.as_ref().unwrap();
        kill(Pid::from_raw(child.id() as i32), signal).unwrap();
        // The signal reaches the threads one by one, so wait until it has reached all.
        std::thread::sleep(Duration::from_millis(50));
    }

    /// Kills a member if it is running.
    pub(crate) fn stop(&mut self, number: usize) {
        if let Some(mut child) = self.members[number].child.take() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    /// Kills all members and deletes their data.
    pub(crate) fn wipe(&mut self) {
        for number in 0..self.members.len() {
            self.stop(number);
            fs::remove_dir_all(self.data(number)).unwrap();
        }
    }

    /// Restores a snapshot into the first member's data directory.
    pub(crate) fn restore(&self, snapshot: &Path) {
        let member = &self.members[0];
        let (data, peer) = (self.data(0), format!("http://127.0.0.1:{}", member.peer));
        let (snapshot, data) = (snapshot.to_str().unwrap(), data.to_str().unwrap());
        let cluster = format!("{}={peer}", member.name);
        let place = ["--name", &member.name, "--data-dir", data, "--initial-cluster", &cluster];
        let args =
            [&["snapshot", "restore", snapshot][..], &place, &["--initial-advertise-peer-urls", &peer]];
        self.ctl(&args.concat());
    }

    pub(crate) fn url(&self) -> EtcdUrl {
        let hosts: Vec<String> =
            self.members.iter().map(|member| format!("127.0.0.1:{}", member.port)).collect();
        format!("etcd://{}", hosts.join(",")).parse().unwrap()
    }

    /// Opens a new client, as another agent would.
    pub(crate) fn open(&self) -> Etcd {
        self.open_by(&EtcdFiles::default())
    }

    pub(crate) fn open_by(&self, files: &EtcdFiles) -> Etcd {
        Etcd::open(self.url(), files).unwrap()
    }

    /// Runs etcdctl and returns its output. Panics if it fails.
    pub(crate) fn ctl(&self, args: &[&str]) -> String {
        etcdctl(&format!("http://127.0.0.1:{}", self.members[0].port), args)
    }
}

impl Shared for Cluster {
    fn instance(&self) -> Box<dyn Store> {
        Box::new(self.open())
    }

    /// Returns the shortest lease TTL. etcd counts TTLs in whole seconds, with a minimum of two.
    fn brief(&self) -> Duration {
        Duration::from_secs(2)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for number in 0..self.members.len() {
            self.stop(number);
        }
    }
}

impl Member {
    fn peer_url(&self) -> String {
        format!("{}=http://127.0.0.1:{}", self.name, self.peer)
    }
}

pub(crate) fn etcdctl(endpoint: &str, args: &[&str]) -> String {
    let output =
        Command::new("etcdctl").env("ETCDCTL_API", "3").args(["--endpoints", endpoint]).args(args).output();
    let output = output.expect("etcdctl is installed (Debian: etcd-client)");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Reserves two free ports, one for clients and one for peers. A UDP socket on the first port marks the pair as taken, so other
/// tests skip it while the socket is open. Outgoing connections cannot take them either, because they are below the ephemeral
/// range (32768 and up, `ip_local_port_range`).
fn claim_ports() -> (u16, u16, UdpSocket) {
    let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    (12_000..32_000)
        .step_by(2)
        .find_map(|port| {
            let claim = UdpSocket::bind(("127.0.0.1", port)).ok()?;
            (is_free(port) && is_free(port + 1)).then_some((port, port + 1, claim))
        })
        .expect("two free ports")
}

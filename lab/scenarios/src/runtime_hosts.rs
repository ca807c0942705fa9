//! Test machines that run Docker or podman. Each machine is a set of namespaces on a Debian root file system, with the Tartan
//! package installed. The machines share a link and a store.

mod resolver;

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::Value;
use tartan_model::Family;
use tartan_vm::{Cache, Machine, Release};
use tempfile::TempDir;

use crate::package::{PACKAGE, pack};
use crate::{Lock, Run, holds_within, lock, programs};

/// Maximum time for a program to start, or for the agent to notice a change.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time for Docker to start. It is long because Docker waits for plugins that are down.
const DOCKER_START_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval between checks while waiting for a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The environment variable that names a directory with the programs of another Docker release, such as `dockerd` and `runc`.
const OTHER_DOCKER: &str = "TARTAN_TEST_DOCKER";
/// The environment variable with options for the first start of `dockerd`.
const DOCKER_OPTIONS: &str = "TARTAN_TEST_DOCKER_OPTIONS";

/// The ClusterNetwork manifest, as a user would apply it.
const NETWORK: &str = "\
apiVersion: tartan.dev/v1alpha1
kind: ClusterNetwork
metadata: {name: default}
spec:
  preset: canal
  pools: [{cidr: 10.244.0.0/16}, {cidr: \"fd00:10:244::/56\"}]
";
/// Script that prepares a machine: it builds the files of a busybox image, so that no registry is needed, and installs the
/// package. It configures no upstream DNS server, so only Tartan's names resolve.
const PREPARE: &str = "\
echo 'nameserver 127.0.0.1' >/etc/resolv.conf
mkdir -p /image/bin /image/dev /image/etc /image/proc /image/run /image/sys /image/tmp
cp /bin/busybox /image/bin
for each in cat httpd ip nc nslookup ping sh sleep timeout true wget; do ln -s busybox /image/bin/$each; done
dpkg -i /site/PACKAGE
echo 'interface = \"eth0\"' >/etc/tartan/tartand.toml
";
/// Script that starts podman's API service without systemd. It sets low ulimits, because podman cannot raise them here.
const PODMAN: &str = "\
printf '[containers]\\ndefault_ulimits = [\"nofile=1024:1024\", \"nproc=1024:1024\"]\\n[engine]\\ncgroup_manager = \"cgroupfs\"\\n\
events_logger = \"file\"\\n' >/etc/containers/containers.conf.d/lab.conf
mkdir -p /run/podman
cd /root
nohup podman system service --time=0 unix:///run/podman/podman.sock >podman.log 2>&1 &
";

/// A container engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Engine {
    /// Docker, with its daemon.
    Docker,
    /// podman, with its API service.
    Podman,
}

/// Two or three machines, named `n1`, `n2` and `n3`. Each has the container network `tartan`.
pub struct Site<const N: usize = 2> {
    pub hosts: [Host; N],
    _switch: Option<Machine>,
    _folder: TempDir,
    _lock: Lock,
}

/// One machine of a [`Site`].
pub struct Host {
    pub name: &'static str,
    /// The container engine that the machine runs.
    pub engine: Engine,
    machine: Machine,
}

impl fmt::Display for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Engine::Docker => "docker",
            Engine::Podman => "podman",
        })
    }
}

impl Site {
    /// Sets up the machines as the documentation describes. Returns `None` if the Debian release is not in the cache; the test
    /// then counts as skipped.
    #[track_caller]
    pub fn set_up(release: Release, engine: Engine, attachment: &str) -> Option<Site> {
        let site = Site::install(release, engine)?;
        for host in &site.hosts {
            host.run("echo 'store = \"sqlite:///site/tartan.db\"' >>/etc/tartan/tartand.toml");
            host.start_agent();
        }
        site.hosts[0]
            .wait_for(&format!("tartan apply -f - <<'END'\n{NETWORK}  attachment: {attachment}\nEND"));
        for host in &site.hosts {
            // Wait for the network first: otherwise `tartan init` would create a new one.
            host.wait_for("tartan get clusternetwork default");
            host.run("tartan init");
            host.start_with_image();
        }
        Some(site)
    }
}

impl<const N: usize> Site<N> {
    /// Sets up the machines as a dual-stack mesh with the preset `weave`. Their upstream DNS resolver runs on `n2` and resolves
    /// the name `outside.example`.
    #[track_caller]
    pub fn set_up_mesh(release: Release, engine: Engine) -> Option<Site<N>> {
        let site = Site::install(release, engine)?;
        let (n1, others) = site.hosts.split_first().expect("a machine");
        for host in &site.hosts {
            host.run("printf 'search corp.example\\nnameserver 192.0.2.2\\n' >/etc/resolv.conf");
            host.start_agent();
        }
        n1.run("tartan init --preset weave --pool 10.32.0.0/12 --pool fd00:32::/56; cp -p /etc/tartan/secrets/encryption/password /site/password");
        let join = n1.run("tartan join");
        for host in others {
            host.run(&format!(
                "install -D -m 600 /site/password /etc/tartan/secrets/encryption/password; {join}"
            ));
        }
        site.hosts.iter().for_each(Host::start_with_image);
        resolver::start(&others[0].machine);
        Some(site)
    }

    /// Starts the machines, connects them, and installs the package.
    #[track_caller]
    fn install(release: Release, engine: Engine) -> Option<Site<N>> {
        let cache = Cache::of_user().expect("a home");
        if !cache.has(release) {
            println!("SKIPPED: nothing of Debian {release} in ~/.cache/tartan-vm: cargo xtask kernels");
            return None;
        }
        let lock = lock();
        let folder = pack(&programs());
        let hosts: [Host; N] = std::array::from_fn(|index| {
            let name = ["n1", "n2", "n3"][index];
            let machine = Machine::start_in_site(&cache, release, name, folder.path()).expect("a machine");
            Host { name, engine, machine }
        });
        let switch = (N > 2).then(|| Machine::start(&cache, release, "switch").expect("a machine"));
        match &switch {
            Some(switch) => switch.switch(hosts.iter().map(|host| &host.machine)).expect("a switch"),
            None => hosts[0].machine.connect(&hosts[1].machine).expect("a wire"),
        }
        for host in &hosts {
            let (ipv4, ipv6) = (host.address(Family::Ipv4), host.address(Family::Ipv6));
            host.run(&format!("ip address add {ipv4}/24 dev eth0; ip address add {ipv6}/64 dev eth0 nodad"));
            host.run(&PREPARE.replace("PACKAGE", PACKAGE));
            for program in
                std::env::var_os(OTHER_DOCKER).into_iter().flat_map(std::fs::read_dir).flatten().flatten()
            {
                std::fs::copy(program.path(), host.machine.path("/usr/sbin").join(program.file_name()))
                    .expect("a copy");
            }
        }
        Some(Site { hosts, _switch: switch, _folder: folder, _lock: lock })
    }

    /// Waits until every agent is healthy.
    #[track_caller]
    pub fn wait_until_healthy(&self) {
        self.hosts.iter().for_each(|host| host.wait_for("tartan status"));
    }
}

impl Host {
    /// Returns the host's address on the link between the machines.
    pub fn address(&self, family: Family) -> IpAddr {
        let last: u8 = self.name[1..].parse().expect("a number");
        match family {
            Family::Ipv4 => [192, 0, 2, last].into(),
            Family::Ipv6 => [0x2001, 0xdb8, 0, 0, 0, 0, 0, u16::from(last)].into(),
        }
    }

    /// Runs a shell script as root.
    pub fn attempt(&self, script: &str) -> Run {
        self.machine.run(script).expect("nsenter").into()
    }

    /// Runs a script that must succeed. Returns its output.
    #[track_caller]
    pub fn run(&self, script: &str) -> String {
        let run = self.attempt(script);
        assert_eq!(run.code, 0, "{}: {script}\n{}{}\n{}", self.name, run.stdout, run.stderr, self.logs());
        run.stdout
    }

    /// Runs a `tartan` command and returns its JSON output, ignoring the exit code.
    #[track_caller]
    pub fn ask(&self, words: &str) -> Value {
        self.attempt(&format!("tartan {words} -o json")).json()
    }

    /// Repeats a script until it succeeds. Panics if the default timeout expires.
    #[track_caller]
    pub fn wait_for(&self, script: &str) {
        self.wait_within(WAIT_TIMEOUT, script);
    }

    /// Repeats a script until it succeeds. Panics if the given timeout expires.
    #[track_caller]
    pub fn wait_within(&self, patience: Duration, script: &str) {
        let begin = Instant::now();
        loop {
            let run = self.attempt(script);
            if run.code == 0 {
                return;
            }
            assert!(begin.elapsed() < patience, "{}: {script}: {run:?}\n{}", self.name, self.logs());
            sleep(POLL_INTERVAL);
        }
    }

    /// Returns the last 30 lines of each daemon's log.
    pub fn logs(&self) -> String {
        self.attempt("cd /root; for each in *.log; do echo \"--- $each\"; tail -n 30 $each; done").stdout
    }

    /// Starts the agent, and waits until it answers.
    #[track_caller]
    pub fn start_agent(&self) {
        self.run("cd /root; nohup tartand >>tartand.log 2>&1 & echo $! >/run/agent.pid");
        self.wait_for("tartan get clusternetwork");
    }

    /// Sends a signal to the agent, and waits until the agent exits.
    #[track_caller]
    pub fn end_agent(&self, signal: &str) {
        self.end("/run/agent.pid", signal);
    }

    /// Starts the Docker daemon with `options`, or podman's API service, and waits until it answers.
    #[track_caller]
    pub fn start_engine(&self, options: &str) {
        match self.engine {
            Engine::Docker => self.run(&format!("cd /root; nohup dockerd {options} >>docker.log 2>&1 &")),
            Engine::Podman => self.run(PODMAN),
        };
        self.wait_within(DOCKER_START_TIMEOUT, &format!("{} version", self.engine));
    }

    /// Starts the engine, waits for the network `tartan`, and imports the image `bb`.
    #[track_caller]
    fn start_with_image(&self) {
        self.start_engine(&std::env::var(DOCKER_OPTIONS).unwrap_or_default());
        self.wait_for(&format!("{} network inspect tartan", self.engine));
        self.run(&format!("tar -C /image -c . | {} import - bb", self.engine));
    }

    /// Returns the path of the host's network namespace.
    pub fn netns(&self) -> std::path::PathBuf {
        self.machine.path("/proc/1/ns/net")
    }

    /// Sends a signal to the Docker daemon, and waits until the daemon exits.
    #[track_caller]
    pub fn end_docker(&self, signal: &str) {
        self.end("/run/docker.pid", signal);
        self.run("rm -f /run/docker.pid");
    }

    #[track_caller]
    fn end(&self, file: &str, signal: &str) {
        self.run(&format!(
            "pid=$(cat {file}); kill -s {signal} $pid; while [ -d /proc/$pid ]; do sleep 0.02; done"
        ));
    }

    /// Starts a container in the network `tartan`, with the label `app=NAME`. The container serves its name over HTTP.
    #[track_caller]
    pub fn start(&self, name: &str, options: &str) {
        self.run(&self.command(name, options));
    }

    /// Returns the shell command that [`Host::start`] runs to start a container.
    pub fn command(&self, name: &str, options: &str) -> String {
        let server = format!("echo {name} >/index.html; exec httpd -f -h /");
        // The server runs as PID 1 and therefore ignores SIGTERM, so keep the stop timeout short.
        let usual = format!("--stop-timeout 1 --name {name} -l app={name} --network tartan");
        format!("{} run -d {usual} {options} bb sh -c '{server}'", self.engine)
    }

    /// Waits until the agent reports the named container as ready, and returns the container's addresses.
    #[track_caller]
    pub fn addresses(&self, name: &str) -> Vec<IpAddr> {
        let (begin, pod) = (Instant::now(), format!("default/{name}"));
        loop {
            let rows = self.ask("endpoints");
            let all = rows.as_array().expect("a list");
            if let Some(row) = all.iter().find(|row| row["pod"] == *pod && row["ready"] == true) {
                return addresses(row);
            }
            assert!(begin.elapsed() < WAIT_TIMEOUT, "no {name} on {}: {rows}\n{}", self.name, self.logs());
            sleep(POLL_INTERVAL);
        }
    }

    /// Returns the names and addresses of all containers that the agent manages.
    #[track_caller]
    pub fn endpoints(&self) -> Vec<(String, Vec<IpAddr>)> {
        let rows = self.ask("endpoints");
        let name = |row: &Value| row["pod"].as_str().expect("text").trim_start_matches("default/").to_owned();
        rows.as_array().expect("a list").iter().map(|row| (name(row), addresses(row))).collect()
    }

    /// Returns the names of all running containers.
    #[track_caller]
    pub fn running(&self) -> BTreeSet<String> {
        let names = self.run(&format!("{} ps --format '{{{{.Names}}}}'", self.engine));
        names.lines().map(str::to_owned).collect()
    }

    /// Fetches the server's index page from the container `from`, or from the host if `from` is `None`. Returns `None` if the
    /// request fails.
    pub fn page(&self, from: Option<&str>, server: SocketAddr) -> Option<String> {
        let get = format!("wget -qO- http://{server}/");
        let run = match from {
            Some(name) => self.attempt(&format!("{} exec {name} timeout 3 {get}", self.engine)),
            None => self.attempt(&format!("timeout 3 busybox {get}")),
        };
        (run.code == 0).then(|| run.stdout.trim().to_owned())
    }

    /// Waits until an HTTP request to `server` returns `name`, and panics on timeout. The client is the container `from`, or
    /// the host if `from` is `None`.
    #[track_caller]
    pub fn assert_reaches(&self, from: Option<&str>, server: SocketAddr, name: &str) {
        let is_reached = holds_within(WAIT_TIMEOUT, || self.page(from, server).as_deref() == Some(name));
        assert!(is_reached, "{from:?} on {} does not reach {name} at {server}\n{}", self.name, self.logs());
    }

    /// Waits until `name` resolves to all of `addresses` in the container `from`. Panics on timeout.
    #[track_caller]
    pub fn assert_finds(&self, from: &str, name: &str, addresses: &[IpAddr]) {
        let mut told = String::new();
        let is_found = holds_within(WAIT_TIMEOUT, || {
            told = self.attempt(&format!("{} exec {from} timeout 5 nslookup {name}", self.engine)).stdout;
            addresses.iter().all(|address| told.lines().any(|line| line.ends_with(&format!(" {address}"))))
        });
        assert!(is_found, "{from} on {} got this answer for {name}: {told}\n{}", self.name, self.logs());
    }
}

fn addresses(row: &Value) -> Vec<IpAddr> {
    let texts = row["addresses"].as_array().expect("a list").iter();
    texts.map(|text| text.as_str().expect("text").parse().expect("an address")).collect()
}

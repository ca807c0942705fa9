//! Tests that Docker and podman containers survive restarts of the Docker daemon, the agent and the machine.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::thread::sleep;
use std::time::{Duration, Instant};

use tartan_scenarios::package::pack;
use tartan_scenarios::runtime_hosts::{Engine, Host, Site};
use tartan_scenarios::{SeededRng, programs};
use tartan_vm::{Cache, Guest, Release};

use super::row;

const SEED: u64 = 1;
/// Time limit for the agent's endpoints to match the engine's containers. The agent compares them once a minute, and released
/// addresses are not freed immediately.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(100);
/// Name prefix of the containers that run with `--restart always`.
const RESTART_ALWAYS_PREFIX: &str = "always-";

const SERVICES: &str = "\
services:
  web: {image: bb, pull_policy: never, command: [sh, -c, \"echo web >/index.html; exec httpd -f -h /\"]}
  client: {image: bb, pull_policy: never, command: [sleep, \"1000\"]}
networks:
  default: {name: tartan, external: true}
";

const REBOOT: &str = include_str!("reboot.sh");
/// Time limit for one boot of a virtual machine with an emulated CPU.
const BOOT_TIMEOUT: Duration = Duration::from_secs(900);

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn compose() {
    let start = Instant::now();
    let Some(site) = Site::set_up(Release::Trixie, Engine::Docker, "routed") else { return };
    let [n1, n2] = &site.hosts;
    n1.run(&format!("cat >/root/compose.yaml <<'END'\n{SERVICES}END"));
    n1.run("cd /root; docker-compose -p app up -d");
    n2.start("far", "");
    let web = n1.addresses("app-web-1");
    for (host, from, name) in
        [(n1, "app-client-1", "web"), (n1, "app-client-1", "web.tartan"), (n2, "far", "web.tartan")]
    {
        host.assert_finds(from, name, &web);
        for address in &web {
            host.assert_reaches(Some(from), SocketAddr::new(*address, 80), "web");
        }
    }
    n1.run("cd /root; docker-compose -p app down -t 0");
    assert_settled(&site);
    // `tartan uninstall` must also remove a network that the user created, because it is useless without the agent. Create one
    // that differs from the agent's configuration.
    n1.run("docker network rm tartan; docker network create -d tartan --ipam-driver tartan --subnet 10.244.0.0/16 tartan");
    restart_docker(n1, "TERM");
    n1.wait_for("tartan status -o json | grep DockerNetworkDiffers");
    n1.run("tartan uninstall --yes");
    assert_eq!(n1.run("docker network ls -q --filter driver=tartan"), "");
    row(
        "two services of docker-compose on one machine, and a container on another",
        "each finds the service by its name, by both families",
        "all",
        start,
    );
}

/// A fault that the test injects on a machine.
#[derive(Debug, Clone, Copy)]
enum InjectedFault {
    AgentKilled,
    /// The engine removes a container while the agent is down, so the agent is not notified.
    ContainerRemovedWithoutAgent,
    ContainerStartedWithoutAgent,
    /// A container starts while the agent is down, and the agent returns before the engine times out.
    ContainerStartedBeforeAgent,
    DockerKilled,
    DockerStopped,
    BothKilled,
    /// Docker restarts while the agent is down, so it fails to restart its containers.
    DockerKilledWithoutAgent,
}

impl InjectedFault {
    /// Returns all faults that apply to the engine. podman has no daemon to kill.
    fn all(engine: Engine) -> Vec<InjectedFault> {
        let to_agent = [
            InjectedFault::AgentKilled,
            InjectedFault::ContainerRemovedWithoutAgent,
            InjectedFault::ContainerStartedWithoutAgent,
            InjectedFault::ContainerStartedBeforeAgent,
        ];
        let to_docker = [
            InjectedFault::DockerKilled,
            InjectedFault::DockerStopped,
            InjectedFault::BothKilled,
            InjectedFault::DockerKilledWithoutAgent,
        ];
        let to_docker = to_docker.into_iter().filter(|_| engine == Engine::Docker);
        to_agent.into_iter().chain(to_docker).collect()
    }

    /// Returns true if this fault stops the host's containers, so that only those with `--restart always` come back.
    fn ends_containers(self, host: &Host) -> bool {
        use InjectedFault::{BothKilled, DockerKilled, DockerKilledWithoutAgent, DockerStopped};
        let ends_docker =
            matches!(self, DockerKilled | DockerStopped | BothKilled | DockerKilledWithoutAgent);
        ends_docker && options(host).is_empty()
    }

    fn inject(self, host: &Host, containers: &mut Containers) {
        match self {
            InjectedFault::AgentKilled => {
                host.end_agent("KILL");
                host.start_agent();
            }
            InjectedFault::ContainerRemovedWithoutAgent => {
                host.end_agent("KILL");
                containers.remove_one(host);
                host.start_agent();
            }
            InjectedFault::ContainerStartedWithoutAgent => {
                host.end_agent("KILL");
                let (name, how) = containers.one_more();
                let run = host.attempt(&host.command(&name, how));
                assert_ne!(run.code, 0, "{name} must not start without the agent");
                host.run(&format!("{} rm -f {name}", host.engine));
                host.start_agent();
            }
            InjectedFault::ContainerStartedBeforeAgent => {
                host.end_agent("KILL");
                let (name, how) = containers.one_more();
                host.run(&format!("nohup {} >/root/started.log 2>&1 &", host.command(&name, how)));
                host.start_agent();
                host.wait_for(&format!("{} ps --format '{{{{.Names}}}}' | grep -x {name}", host.engine));
            }
            InjectedFault::DockerKilled => restart_docker(host, "KILL"),
            InjectedFault::DockerStopped => restart_docker(host, "TERM"),
            InjectedFault::BothKilled => {
                host.end_docker("KILL");
                host.end_agent("KILL");
                host.start_agent();
                host.start_engine(options(host));
            }
            InjectedFault::DockerKilledWithoutAgent => {
                host.end_agent("KILL");
                restart_docker(host, "KILL");
                host.start_agent();
            }
        }
    }
}

/// Returns the host's `dockerd` options. Only on `n1` do containers keep running while the daemon is down.
fn options(host: &Host) -> &'static str {
    if host.name == "n1" { "--live-restore" } else { "" }
}

fn restart_docker(host: &Host, signal: &str) {
    host.end_docker(signal);
    host.start_engine(options(host));
}

/// Creates and removes containers at random.
struct Containers {
    chance: SeededRng,
    made: usize,
}

impl Containers {
    /// Returns the name and the `run` options for a new container.
    fn one_more(&mut self) -> (String, &'static str) {
        self.made += 1;
        match self.chance.below(2) {
            0 => (format!("{RESTART_ALWAYS_PREFIX}{}", self.made), "--restart always"),
            _ => (format!("once-{}", self.made), ""),
        }
    }

    fn remove_one(&mut self, host: &Host) {
        let running: Vec<String> = host.running().into_iter().collect();
        if !running.is_empty() {
            let name = &running[self.chance.below(running.len() as u64) as usize];
            host.run(&format!("{} rm -f {name}", host.engine));
        }
    }
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn storm() {
    survive_storm(Engine::Docker);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn podman_storm() {
    survive_storm(Engine::Podman);
}

fn survive_storm(engine: Engine) {
    let start = Instant::now();
    let Some(site) = Site::set_up(Release::Trixie, engine, "routed") else { return };
    if engine == Engine::Docker {
        site.hosts.iter().for_each(|host| restart_docker(host, "TERM"));
    }
    let happenings = InjectedFault::all(engine);
    let count = site.hosts.len() * happenings.len();
    let mut containers = Containers { chance: SeededRng::new(SEED), made: 0 };
    let (mut stayed_down, mut most) = (0, 0);
    let on_each_host = |happening| site.hosts.iter().map(move |host| (happening, host));
    for (happening, host) in happenings.into_iter().flat_map(on_each_host) {
        for _ in 0..=containers.chance.below(2) {
            let (name, how) = containers.one_more();
            host.start(&name, how);
        }
        if host.running().len() > 4 {
            containers.remove_one(host);
        }
        println!("{:>5.0} s: {happening:?} on {}", start.elapsed().as_secs_f64(), host.name);
        let before = host.running();
        happening.inject(host, &mut containers);
        stayed_down += assert_settled(&site);
        let (now, all) = (host.running(), host.run(&format!("{engine} ps -a --format '{{{{.Names}}}}'")));
        let must_run =
            |name: &&String| name.starts_with(RESTART_ALWAYS_PREFIX) || !happening.ends_containers(host);
        let is_down = |name: &&String| !now.contains(*name) && all.lines().any(|line| line == *name);
        let down: Vec<&String> = before.iter().filter(must_run).filter(is_down).collect();
        assert!(down.is_empty(), "{happening:?} on {} stopped {down:?}", host.name);
        let running: usize = site.hosts.iter().map(|host| host.running().len()).sum();
        most = most.max(running);
    }
    let what = match engine {
        Engine::Docker => "Docker, with and without live-restore, or the agent is",
        Engine::Podman => "the agent of podman's containers is",
    };
    row(
        &format!(
            "{count} times {what} killed, stopped or away while containers come and go, on two machines"
        ),
        &format!(
            "each time all containers answer, up to {most}, and no address is leaked or given twice; `status` named {stayed_down} that were given up"
        ),
        "the same containers, none leaked",
        start,
    );
}

/// Waits until each agent's endpoints match its engine's running containers, and asserts that all containers respond.
///
/// Containers that Docker failed to restart are started as soon as `tartan status` lists them. Returns their number.
#[track_caller]
fn assert_settled(site: &Site) -> usize {
    let mut started = 0;
    for host in &site.hosts {
        let begin = Instant::now();
        while let Some(difference) = difference(host, &mut started) {
            assert!(begin.elapsed() < SETTLE_TIMEOUT, "{}: {difference}\n{}", host.name, host.logs());
            sleep(Duration::from_millis(500));
        }
    }
    let [n1, n2] = &site.hosts;
    let mut addresses = BTreeSet::new();
    for (host, other) in [(n1, n2), (n2, n1)] {
        for (name, own) in host.endpoints() {
            for address in own {
                assert!(addresses.insert(address), "{address} of {name} on {} is assigned twice", host.name);
                other.assert_reaches(None, SocketAddr::new(address, 80), &name);
            }
        }
    }
    started
}

/// Describes a difference between the agent's endpoints and the engine's containers, or returns `None` if they match.
fn difference(host: &Host, started: &mut usize) -> Option<String> {
    let (engine, running) = (host.engine, host.running());
    let all = host.run(&format!("{engine} ps -a --format '{{{{.Names}}}}'"));
    let down: Vec<&str> = all
        .lines()
        .filter(|name| name.starts_with(RESTART_ALWAYS_PREFIX) && !running.contains(*name))
        .collect();
    if !down.is_empty() {
        let status = host.attempt("tartan status").stdout;
        if down.iter().all(|name| status.contains(name)) {
            host.run(&format!("{engine} start {}", down.join(" ")));
            *started += down.len();
        }
        return Some(format!("{down:?} are down; {status}"));
    }
    let known = host.endpoints();
    let names: BTreeSet<String> = known.iter().map(|(name, _)| name.clone()).collect();
    if names != running {
        return Some(format!("the agent has {names:?}, {engine} has {running:?}"));
    }
    let blocks = host.ask("ipam");
    let used = blocks.as_array().into_iter().flatten().filter_map(|row| row["used"].as_u64()).max();
    (used > Some(known.len() as u64))
        .then(|| format!("there are {} interfaces, and more addresses are used: {blocks}", known.len()))
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn reboot() {
    survive_reboot(Release::Bookworm, &[Engine::Docker]);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn debian_13_reboot() {
    survive_reboot(Release::Trixie, &[Engine::Docker, Engine::Podman]);
}

fn survive_reboot(release: Release, engines: &[Engine]) {
    let start = Instant::now();
    let cache = Cache::of_user().unwrap();
    if !cache.has(release) {
        println!("SKIPPED: nothing of Debian {release} in ~/.cache/tartan-vm: cargo xtask kernels");
        return;
    }
    let (package, place) = (pack(&programs()), tempfile::tempdir().unwrap());
    let disk = place.path().join("disk");
    cache.copy_root_with_runtimes(release, &disk).unwrap();
    let engines: Vec<String> = engines.iter().map(ToString::to_string).collect();
    for step in ["install", "after_reboot"] {
        let guest = Guest {
            release,
            folders: vec![package.path().into()],
            disk: Some(disk.clone()),
            card: None,
            modules: Vec::new(),
            own_time: false,
            limit: BOOT_TIMEOUT,
        };
        let folder = package.path().display().to_string();
        let words = ["sh", "-euc", REBOOT, "sh", step, &folder].map(String::from);
        let command: Vec<String> = words.into_iter().chain(engines.iter().cloned()).collect();
        let code = guest.run(&cache, &command).unwrap_or_else(|error| panic!("{step}: {error:#}"));
        assert_eq!(code, 0, "{step}");
    }
    row(
        &format!("Debian {release} is rebooted, with containers of {}", engines.join(" and ")),
        "those of `--restart always` are up, or Docker's are named by `status`, and answer",
        "all",
        start,
    );
}

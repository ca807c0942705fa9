//! Helpers that run BIRD and FRR in a network namespace.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tartan_bgp::{AnyCommunity, Community, LargeCommunity};
use tartan_model::Family;
use tartan_testkit::wait_until;

use crate::kind::Kind;
use crate::lan::{Lan, addresses, prefixes};

/// The timeout for events that usually take seconds. It is generous because other tests may load the machine.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The communities of the routers' own prefixes.
pub(crate) const ROUTER_TAGS: [AnyCommunity; 2] = [
    AnyCommunity::Plain(Community((65000 << 16) | 7)),
    AnyCommunity::Large(LargeCommunity([4_200_000_000, 1, 2])),
];

/// A daemon process that is killed on drop.
pub(crate) struct Daemon(Child);

impl Daemon {
    pub(crate) fn start(command: &mut Command) -> Daemon {
        Daemon(command.spawn().unwrap())
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.0.id().try_into().unwrap()), signal).unwrap();
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A running BIRD.
pub(crate) struct Bird {
    pub(crate) daemon: Daemon,
    control: String,
}

impl Bird {
    /// Starts BIRD in namespace 2.
    pub(crate) fn start(lan: &Lan, folder: &Path, config: &str) -> Bird {
        Bird::start_with(lan, folder, config, &[])
    }

    /// Starts BIRD in namespace 2 with additional command-line options.
    pub(crate) fn start_with(lan: &Lan, folder: &Path, config: &str, options: &[&str]) -> Bird {
        let path = |name: &str| folder.join(name).display().to_string();
        fs::write(path("bird.conf"), config).unwrap();
        let (configuration, control) = (path("bird.conf"), path("bird.ctl"));
        let mut bird = lan.command(2, &["bird", "-f", "-c", &configuration, "-s", &control]);
        Bird { daemon: Daemon::start(bird.args(options)), control }
    }

    /// Returns BIRD's routes with their attributes.
    pub(crate) fn routes(&self) -> String {
        self.ask(&["show", "route", "all"])
    }

    /// Runs a `birdc` command and returns its output.
    pub(crate) fn ask(&self, words: &[&str]) -> String {
        ask(&[&["birdc", "-s", &self.control][..], words].concat())
    }
}

/// Returns a configuration for BIRD in namespace 2, with one session per address family and peer. `options` is added to each
/// session, and `channel` to each channel. The error wait time is short, because BIRD would otherwise refuse a speaker for a
/// minute after each failure.
pub(crate) fn bird_config(kind: Kind, peers: &[u8], options: &str, channel: &str) -> String {
    let Kind { own_as, router_as } = kind;
    let [ipv4, ipv6] = prefixes(2);
    let tags = "bgp_community.add((65000, 7)); bgp_large_community.add((4200000000, 1, 2));";
    let mut config = format!(
        "router id 10.9.0.2;\nprotocol device {{}}\n\
         protocol bfd {{ interface \"eth0\" {{ interval 100 ms; multiplier 3; }}; }}\n\
         protocol static {{ ipv4; route {ipv4} blackhole {{ {tags} }}; }}\n\
         protocol static {{ ipv6; route {ipv6} blackhole {{ {tags} }}; }}\n\
         template bgp t {{ local as {router_as}; direct; hold time 9; connect delay time 1; \
         error wait time 1, 3; {options} }}\n"
    );
    for peer in peers {
        for (family, address) in Family::ALL.into_iter().zip(addresses(*peer)) {
            config += &format!(
                "protocol bgp {family}_{peer} from t {{ neighbor {address} as {own_as}; {family} {{ {channel} }}; }}\n"
            );
        }
    }
    config
}

/// Starts an FRR daemon in a namespace, and waits until it is ready.
pub(crate) fn start_frr(
    lan: &Lan,
    number: u8,
    folder: &Path,
    name: &str,
    config: &str,
    options: &[&str],
) -> Daemon {
    let path = |name: &str| folder.join(name).display().to_string();
    let [conf, pid, socket] = ["conf", "pid", "vty"].map(|end| path(&format!("{name}.{end}")));
    let (program, zebra) = (format!("/usr/lib/frr/{name}"), path("zserv.api"));
    let place = folder.display().to_string();
    fs::write(&conf, config).unwrap();
    // FRR drops root privileges before it opens its files.
    assert!(Command::new("chown").args(["-R", "frr:frr", &place]).status().unwrap().success());
    let words = [program.as_str(), "-f", &conf, "-i", &pid, "-z", &zebra, "--vty_socket", &place];
    let mut command = lan.command(number, &words);
    command.args(["-A", "127.0.0.1"]).args(options).stderr(Stdio::null());
    // Remove a stale socket from a daemon that was killed.
    let _ = fs::remove_file(&socket);
    let daemon = Daemon::start(&mut command);
    wait_until(&format!("{name} is ready"), WAIT_TIMEOUT, || Path::new(&socket).exists());
    daemon
}

/// Returns a configuration for FRR's bgpd in a namespace, with one session per address family and peer. `settings` apply to
/// every neighbor. `coalesce-time` is short, because by default FRR collects changes for a second before it announces them.
pub(crate) fn frr_config(
    number: u8,
    kind: Kind,
    peers: &[u8],
    settings: &[&str],
    is_reflector: bool,
) -> String {
    let Kind { own_as, router_as } = kind;
    let [router_id, _] = addresses(number);
    let neighbors = || peers.iter().flat_map(|peer| addresses(*peer));
    // The route map must come first. Otherwise FRR finishes its initial announcement without the prefixes, and adds them 5 s
    // later.
    let tags = "route-map TAGS permit 10\n set community 65000:7\n set large-community 4200000000:1:2\n";
    let mut config = format!(
        "{tags}router bgp {router_as}\n bgp router-id {router_id}\n coalesce-time 10\n \
         no bgp ebgp-requires-policy\n no bgp network import-check\n"
    );
    for neighbor in neighbors() {
        config += &format!(" neighbor {neighbor} remote-as {own_as}\n");
        for setting in [&["timers 3 9", "timers connect 1"][..], settings].concat() {
            config += &format!(" neighbor {neighbor} {setting}\n");
        }
    }
    for (family, prefix) in Family::ALL.into_iter().zip(prefixes(number)) {
        config += &format!(" address-family {family} unicast\n  network {prefix} route-map TAGS\n");
        for neighbor in neighbors() {
            let is_used = Family::of(neighbor) == family;
            config += &format!("  {}neighbor {neighbor} activate\n", if is_used { "" } else { "no " });
            if is_used && is_reflector {
                config += &format!("  neighbor {neighbor} route-reflector-client\n");
            }
        }
        config += " exit-address-family\n";
    }
    config
}

/// Returns the routes of the bgpd that runs in `folder`.
pub(crate) fn frr_routes(folder: &Path) -> String {
    Family::ALL.map(|family| ask_frr(folder, &[&format!("show bgp {family} unicast")])).concat()
}

/// Runs `vtysh` commands in order against the bgpd that runs in `folder`, and returns their output.
pub(crate) fn ask_frr(folder: &Path, commands: &[&str]) -> String {
    let place = folder.display().to_string();
    let commands = commands.iter().flat_map(|command| ["-c", *command]);
    ask(&["vtysh", "--vty_socket", &place].into_iter().chain(commands).collect::<Vec<_>>())
}

/// Runs a command and returns its standard output.
pub(crate) fn ask(words: &[&str]) -> String {
    let output = Command::new(words[0]).args(&words[1..]).output().unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned()
}

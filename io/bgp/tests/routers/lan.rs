//! A test LAN of network namespaces on one link, and helpers that run speakers in them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, channel};

use tartan_bgp::{AnyCommunity, Community, LargeCommunity, PeerConfig, SpeakerConfig};
use tartan_io_bgp::{Desired, PORT, Report, Routes, Server};
use tartan_kernel::netns;
use tartan_model::{Cidr, Family};

/// The default AS number of the speakers.
pub(crate) const OWN_AS: u32 = 65001;
/// The communities of the speakers' own prefixes.
pub(crate) const OWN_TAGS: [AnyCommunity; 2] = [
    AnyCommunity::Plain(Community((OWN_AS << 16) | 7)),
    AnyCommunity::Large(LargeCommunity([4_200_000_001, 1, 2])),
];

/// Network namespaces, numbered from 1. They are deleted on drop.
pub(crate) struct Lan(Vec<String>);

/// A running speaker.
pub(crate) struct Speaker {
    pub(crate) server: Server,
    routes: Receiver<Routes>,
    /// The next hops of each prefix that the speaker has learned.
    known: BTreeMap<Cidr, BTreeSet<IpAddr>>,
    /// The number of times that each prefix was reported.
    reported: BTreeMap<Cidr, usize>,
    /// The prefixes that were reported without a next hop at some point.
    lost: BTreeSet<Cidr>,
}

/// Returns the IPv4 and the IPv6 address of a namespace.
pub(crate) fn addresses(number: u8) -> [IpAddr; 2] {
    [format!("10.9.0.{number}"), format!("fd09::{number}")].map(|address| address.parse().unwrap())
}

/// Returns the prefixes that a namespace announces, such as 10.2.0.0/24 and fd02::/64 for namespace 2.
pub(crate) fn prefixes(number: u8) -> [Cidr; 2] {
    [format!("10.{number}.0.0/24"), format!("fd{number:02}::/64")].map(|prefix| prefix.parse().unwrap())
}

/// Returns the default configuration of the speaker in a namespace.
pub(crate) fn config(number: u8) -> SpeakerConfig {
    let router_id = Ipv4Addr::new(10, 9, 0, number);
    SpeakerConfig {
        asn: OWN_AS,
        router_id,
        cluster_id: router_id,
        addresses: addresses(number).into(),
        hold_time: 9,
        restart_time: 0,
    }
}

/// Returns the configuration of one session per address family with the peer in namespace `number`.
pub(crate) fn sessions(number: u8, peer: &PeerConfig) -> BTreeMap<IpAddr, PeerConfig> {
    let session = |(address, family): (IpAddr, Family)| {
        (address, PeerConfig { families: BTreeSet::from([family]), ..peer.clone() })
    };
    addresses(number).into_iter().zip(Family::ALL).map(session).collect()
}

impl Lan {
    pub(crate) fn new(name: &str, size: u8) -> Lan {
        let lan = Lan((1..=size).map(|number| namespace_name(name, number)).collect());
        lan.0.iter().for_each(|name| drop(netns::create(name).unwrap()));
        let first = lan.name(1);
        for number in 1..=size {
            let name = lan.name(number);
            if number == 1 {
                ip(&format!("-n {first} link add eth0 type bridge mcast_snooping 0"));
            } else {
                ip(&format!("-n {name} link add eth0 type veth peer name port{number} netns {first}"));
                ip(&format!("-n {first} link set port{number} master eth0 up"));
            }
            let [ipv4, ipv6] = addresses(number);
            ip(&format!("-n {name} address add {ipv4}/24 dev eth0"));
            ip(&format!("-n {name} address add {ipv6}/64 dev eth0 nodad"));
            ip(&format!("-n {name} link set eth0 up"));
            ip(&format!("-n {name} link set lo up"));
        }
        lan
    }

    /// Creates a single namespace that has the addresses of all `size` nodes. Separate namespaces would need too many neighbor
    /// entries, which the kernel limits to about a thousand.
    pub(crate) fn in_one(name: &str, size: u8) -> Lan {
        let name = namespace_name(name, 1);
        drop(netns::create(&name).unwrap());
        for address in (1..=size).flat_map(addresses) {
            ip(&format!("-n {name} address add {address} dev lo"));
        }
        ip(&format!("-n {name} link set lo up"));
        Lan(vec![name; size.into()])
    }

    fn name(&self, number: u8) -> &str {
        &self.0[usize::from(number) - 1]
    }

    /// Prepares a command that runs in a namespace.
    pub(crate) fn command(&self, number: u8, words: &[&str]) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", self.name(number)]).args(words).stdin(Stdio::null());
        command
    }

    pub(crate) fn namespace(&self, number: u8) -> OwnedFd {
        netns::open(&Path::new(netns::DIRECTORY).join(self.name(number))).unwrap()
    }

    /// Starts a speaker in a namespace.
    pub(crate) fn speak(&self, number: u8, desired: Desired) -> Speaker {
        self.start(number, config(number), false, desired)
    }

    /// Starts a speaker with a custom configuration. `is_restarted` is true if the routes of a previous speaker are still in
    /// the kernel.
    pub(crate) fn start(
        &self,
        number: u8,
        config: SpeakerConfig,
        is_restarted: bool,
        desired: Desired,
    ) -> Speaker {
        let (sender, routes) = channel();
        let listen = addresses(number).map(|address| SocketAddr::new(address, PORT));
        let report = move |report| {
            if let Report::Routes(changed) = report {
                let _ = sender.send(changed);
            }
        };
        let start = || Server::start(config, is_restarted, &listen, number.into(), report).unwrap();
        let server = netns::run_in(self.namespace(number).as_fd(), start).unwrap();
        server.set(desired);
        Speaker { server, routes, known: BTreeMap::new(), reported: BTreeMap::new(), lost: BTreeSet::new() }
    }
}

impl Drop for Lan {
    fn drop(&mut self) {
        self.0.iter().for_each(|name| drop(netns::remove(name)));
    }
}

impl Speaker {
    /// Returns how many of a namespace's prefixes the speaker has learned with that namespace as a next hop.
    pub(crate) fn count_known(&mut self, number: u8) -> usize {
        let routes = prefixes(number).into_iter().zip(addresses(number));
        routes.filter(|(prefix, next_hop)| self.next_hops(prefix).contains(next_hop)).count()
    }

    /// Returns the current next hops of a prefix.
    pub(crate) fn next_hops(&mut self, prefix: &Cidr) -> BTreeSet<IpAddr> {
        self.receive_reports();
        self.known.get(prefix).cloned().unwrap_or_default()
    }

    /// Returns how many times each prefix of a namespace has been reported so far.
    pub(crate) fn reported(&mut self, number: u8) -> [usize; 2] {
        self.receive_reports();
        prefixes(number).map(|prefix| self.reported.get(&prefix).copied().unwrap_or(0))
    }

    /// Returns the prefixes that were reported without a next hop since the last call.
    pub(crate) fn take_lost(&mut self) -> BTreeSet<Cidr> {
        self.receive_reports();
        std::mem::take(&mut self.lost)
    }

    fn receive_reports(&mut self) {
        for (prefix, route) in self.routes.try_iter().flatten() {
            *self.reported.entry(prefix).or_default() += 1;
            if route.next_hops.is_empty() {
                self.lost.insert(prefix);
            }
            self.known.insert(prefix, route.next_hops.into_iter().map(|(_, next_hop)| next_hop).collect());
        }
    }
}

/// Returns a name by which `cargo xtask test` can find the namespace if the test is killed.
fn namespace_name(name: &str, number: u8) -> String {
    format!("tartan-test-bgp-{name}-{}-{number}", std::process::id())
}

fn ip(words: &str) {
    let done = Command::new("ip").args(words.split(' ')).output().unwrap();
    assert!(done.status.success(), "ip {words}: {}", String::from_utf8_lossy(&done.stderr));
}

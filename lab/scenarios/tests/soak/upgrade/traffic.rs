//! The probes of the upgrade test: between pods, through a Service and its LoadBalancer addresses, and under a rule by DNS name.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tartan_model::{Family, Protocol};
use tartan_netlab::respond::Responder;
use tartan_scenarios::calls::{Load, answers, is_echoed};
use tartan_scenarios::lookups::{self, ALLOWED_TIMEOUT, DENIED_TIMEOUT, Stub, server_address};
use tartan_scenarios::{Echo, Probe, inside, wait_until};

use super::Site;

/// The outside host's address, at which it runs the mock DNS server.
pub(super) const RESOLVER: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 254));
const HOSTS: [&str; 2] = ["n1", "n2"];
const PORT: u16 = 80;
/// The servers' port that the policy opens to all clients.
const OPEN_PORT: u16 = 81;
const FAMILIES: [Family; 2] = [Family::Ipv4, Family::Ipv6];
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
/// The minimum number of packets in each established or denied flow.
const MIN_PACKETS: u64 = 1500;
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The numbers of two outside servers: one that the callers look up before the upgrade, and one that they never look up.
const KNOWN_SERVER: u32 = 1;
const DENIED_SERVER: u32 = 2;

/// Running probes. Each allowed target gets one established flow, and a new flow every 10 ms.
pub(super) struct Traffic {
    start: Instant,
    established: Vec<Probe>,
    new: Vec<Load>,
    denied: Vec<Probe>,
    /// The namespaces of the pods that may reach only the names in their policy.
    callers: Vec<PathBuf>,
    /// The outside servers, two for each name.
    servers: Vec<Echo>,
    /// The number of the last server that was looked up.
    last_server: u32,
}

impl Traffic {
    /// Adds the pods `client` and `server` to each host, and probes every server from every client.
    pub(super) fn between_pods(site: &Site) -> Traffic {
        site.on_both("add_pod client; add_pod server");
        site.on_both("reach_servers client");
        for (name, host) in HOSTS.iter().zip(&site.hosts) {
            let pod = format!("default/{name}").parse().unwrap();
            let responder = inside(&host.path("/run/netns/server"), || Responder::bind(pod)).unwrap();
            thread::spawn(move || responder.serve());
        }
        let mut traffic = Traffic {
            start: Instant::now(),
            established: Vec::new(),
            new: Vec::new(),
            denied: Vec::new(),
            callers: Vec::new(),
            servers: Vec::new(),
            last_server: DENIED_SERVER,
        };
        for host in &site.hosts {
            for to in server_pods(site) {
                traffic.probe(&host.path("/run/netns/client"), to);
            }
        }
        traffic
    }

    /// Returns the time since the first probes started.
    pub(super) fn age(&self) -> Duration {
        self.start.elapsed()
    }

    /// Isolates the pods, and probes the servers from pods that the policy denies, because they are in another namespace.
    pub(super) fn add_policy(&mut self, site: &Site) {
        super::run(&site.hosts[0], "create_policy");
        site.on_both("add_pod stranger other");
        for host in &site.hosts {
            let stranger = host.path("/run/netns/stranger");
            for to in server_pods(site) {
                wait_until("the stranger reaches the open port", WAIT_TIMEOUT, || {
                    inside(&stranger, || is_echoed(SocketAddr::new(to, OPEN_PORT), DENIED_TIMEOUT))
                });
                self.denied.push(Probe::start(&stranger, to, PROBE_INTERVAL));
            }
        }
    }

    /// Creates a LoadBalancer Service for the pods `server`. Probes its cluster IPs from the pods `client`, and its external
    /// addresses from the outside host.
    pub(super) fn add_service(&mut self, site: &Site) {
        super::run(&site.hosts[0], "create_service");
        let services: Value =
            serde_json::from_str(&super::run(&site.hosts[0], "tartan services -o json")).unwrap();
        let addresses = |key: &str| serde_json::from_value::<[IpAddr; 2]>(services[0][key].clone()).unwrap();
        let mut routes = Vec::new();
        for host in &site.hosts {
            routes.extend(addresses("addresses").map(|to| (host.path("/run/netns/client"), to)));
        }
        routes.extend(addresses("external_addresses").map(|to| (site.outside_netns(), to)));
        for (from, to) in &routes {
            wait_until("both servers answer", WAIT_TIMEOUT, || {
                let answers = answers(from, Protocol::Tcp, SocketAddr::new(*to, PORT), 32);
                HOSTS.iter().all(|name| answers.iter().any(|answer| answer.pod() == Some(name)))
            });
        }
        for (from, to) in routes {
            self.probe(&from, to);
            self.new.push(Load::start(&from, SocketAddr::new(to, PORT)));
        }
    }

    /// Adds a pod to each host that may reach only `*.allowed.test`, and probes an allowed and a denied server from it.
    pub(super) fn add_rule_by_name(&mut self, site: &Site) {
        lookups::serve_names(&site.outside_netns(), SocketAddr::new(RESOLVER, 53));
        let mut policy = lookups::only_names("caller", &["*.allowed.test"]);
        policy["metadata"]["namespace"] = json!("default");
        super::run(&site.hosts[0], &format!("tartan apply --wait -f - <<'END'\n{policy}\nEND"));
        site.on_both("add_pod caller");
        self.callers = site.hosts.iter().map(|host| host.path("/run/netns/caller")).collect();
        self.look_up(site, KNOWN_SERVER);
        self.serve(site, DENIED_SERVER);
        for caller in self.callers.clone() {
            for family in FAMILIES {
                self.probe(&caller, server_address(family, KNOWN_SERVER));
                self.denied.push(Probe::start(
                    &caller,
                    server_address(family, DENIED_SERVER),
                    PROBE_INTERVAL,
                ));
            }
        }
    }

    /// Asserts that the running agents learn the addresses of a new name. Does nothing without a rule by name.
    pub(super) fn look_up_new_name(&mut self, site: &Site) {
        self.last_server += 1;
        self.look_up(site, self.last_server);
    }

    /// Stops the probes, and asserts that no allowed packet was lost and no denied one was answered. Returns the number of
    /// allowed packets and new flows.
    pub(super) fn assert_none_lost(self) -> u64 {
        let mut sent = Load::assert_none_failed(self.new);
        for probe in self.established {
            let outcome = probe.finish_after(MIN_PACKETS);
            assert!(outcome.lost.is_empty(), "{outcome:?}");
            sent += outcome.sent;
        }
        for probe in self.denied {
            let outcome = probe.finish_after(MIN_PACKETS);
            assert_eq!(outcome.lost.len() as u64, outcome.sent, "a denied probe got a reply");
        }
        sent
    }

    fn probe(&mut self, from: &Path, to: IpAddr) {
        self.established.push(Probe::start(from, to, PROBE_INTERVAL));
        self.new.push(Load::udp(from, SocketAddr::new(to, PORT)));
    }

    fn serve(&mut self, site: &Site, number: u32) {
        for family in FAMILIES {
            self.servers.push(Echo::start(&site.outside_netns(), server_address(family, number)));
        }
    }

    /// Starts a server, and asserts that each caller reaches it only after a lookup.
    fn look_up(&mut self, site: &Site, number: u32) {
        self.serve(site, number);
        for caller in &self.callers {
            inside(caller, || {
                for family in FAMILIES {
                    let server = SocketAddr::new(server_address(family, number), PORT);
                    assert!(!is_echoed(server, DENIED_TIMEOUT), "{server} answers before the lookup");
                    let mut stub = Stub::udp(RESOLVER, ALLOWED_TIMEOUT);
                    let found = stub.resolve(&format!("h{number}.allowed.test"), family).unwrap();
                    assert_eq!(found, [server.ip()]);
                    assert!(is_echoed(server, ALLOWED_TIMEOUT), "{server} is silent after the lookup");
                }
            });
        }
    }
}

/// Returns the addresses of both pods `server`, in both families.
fn server_pods(site: &Site) -> Vec<IpAddr> {
    let lines =
        HOSTS.map(|host| fs::read_to_string(site.shared.path().join(format!("server-{host}"))).unwrap());
    let addresses: Vec<IpAddr> = lines.concat().lines().map(|line| line.parse().unwrap()).collect();
    assert_eq!(addresses.len(), HOSTS.len() * FAMILIES.len());
    addresses
}

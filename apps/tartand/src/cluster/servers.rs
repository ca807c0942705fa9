//! Tracks the addresses of the store's servers, and of the DNS resolvers needed to find them. Host policies always
//! allow traffic to these addresses. Otherwise a wrong policy could cut a node off from the store, and the node would
//! never receive the fix.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use tartan_decide::Update;

use crate::cluster::{ClusterEvent, EventSink};

const LOOKUP_INTERVAL: Duration = Duration::from_secs(60);
/// Delay between a store failure and the next lookup. Further failures during the delay cause no extra lookups.
const RETRY_DELAY: Duration = Duration::from_secs(2);
const DNS_PORT: u16 = 53;
/// The key under which [`Addresses`] stores the DNS resolvers.
const RESOLVERS: &str = "resolvers";

/// The state that [`observe`] collects from a backend's events for [`follow`].
pub(super) struct Observed {
    reporter: Arc<Reporter>,
    /// Receives a message each time that the backend reports the store as unreachable.
    failures: Receiver<()>,
}

/// Reports the configured and the discovered servers to the agent as one set.
struct Reporter {
    events: EventSink,
    known: Mutex<Known>,
}

/// The addresses of the store's servers, by source.
#[derive(Default)]
struct Known {
    /// The addresses of the servers in the configuration.
    configured: BTreeSet<SocketAddr>,
    /// The addresses that the backend has discovered, such as the API servers behind a Kubernetes Service.
    discovered: BTreeSet<SocketAddr>,
}

impl Reporter {
    /// Applies `change` and reports the resulting set. Returns false if the agent has stopped.
    fn report(&self, change: impl FnOnce(&mut Known)) -> bool {
        // Hold the lock while sending, so that the last report is always the newest set.
        let mut known = self.known.lock();
        change(&mut known);
        let all = &known.configured | &known.discovered;
        self.events.put(ClusterEvent::Update(Update::StoreServers(all)))
    }
}

/// Wraps the agent's event sink to intercept discovered servers and store failures. Returns the sink for the backend,
/// and the argument for [`follow`].
pub(super) fn observe(events: EventSink) -> (EventSink, Observed) {
    let (failed, failures) = channel();
    let reporter = Arc::new(Reporter { events: events.clone(), known: Mutex::default() });
    let observed = Observed { reporter: Arc::clone(&reporter), failures };
    let pass_on = move |event| {
        if let ClusterEvent::Update(Update::StoreServers(found)) = event {
            return reporter.report(|known| known.discovered = found);
        }
        if matches!(event, ClusterEvent::Unavailable(_)) {
            // Sending fails if there are no servers to look up, because then no thread receives.
            let _ = failed.send(());
        }
        events.put(event)
    };
    (EventSink::new(pass_on), observed)
}

/// Reports the addresses of `servers`, each given as `HOST:PORT`, and starts a thread that reports when they change.
///
/// # Errors
/// Fails if the thread cannot be started.
pub(super) fn follow(servers: Vec<String>, observed: Observed) -> io::Result<()> {
    if servers.is_empty() {
        return Ok(());
    }
    let Observed { reporter, failures } = observed;
    let mut addresses = Addresses::new(tartan_dns::host_resolvers);
    let report = move |found: Option<BTreeSet<SocketAddr>>| {
        found.is_none_or(|found| reporter.report(|known| known.configured = found))
    };
    // Report literal addresses and the resolvers now, before the agent first computes its rules. Host names are
    // resolved in the thread, because that can be slow and needs traffic to the resolvers to be allowed.
    report(addresses.look_up(&servers, literal_address));
    let run = move || {
        while report(addresses.look_up(&servers, resolved)) {
            match failures.recv_timeout(LOOKUP_INTERVAL) {
                Ok(()) => {
                    thread::sleep(RETRY_DELAY);
                    failures.try_iter().for_each(drop);
                }
                Err(RecvTimeoutError::Timeout) => {}
                // The backend has stopped.
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    };
    thread::Builder::new().name("store-servers".into()).spawn(run).map(drop)
}

/// Returns the server's address if it is given as an IP address, and an empty set if it is a host name.
fn literal_address(server: &str) -> BTreeSet<SocketAddr> {
    server.parse::<SocketAddr>().into_iter().collect()
}

/// Resolves a server to its current addresses.
fn resolved(server: &str) -> BTreeSet<SocketAddr> {
    server.to_socket_addrs().into_iter().flatten().collect()
}

/// The last known addresses of each server.
struct Addresses {
    known: BTreeMap<String, BTreeSet<SocketAddr>>,
    reported: BTreeSet<SocketAddr>,
    /// Returns the addresses of this node's DNS resolvers.
    resolvers: fn() -> Vec<IpAddr>,
}

impl Addresses {
    fn new(resolvers: fn() -> Vec<IpAddr>) -> Addresses {
        Addresses { known: BTreeMap::new(), reported: BTreeSet::new(), resolvers }
    }

    /// Looks up all servers with `find`, and returns their addresses if they have changed. The result includes the DNS
    /// resolvers if any server is given by host name.
    fn look_up(
        &mut self,
        servers: &[String],
        find: fn(&str) -> BTreeSet<SocketAddr>,
    ) -> Option<BTreeSet<SocketAddr>> {
        for server in servers {
            self.note(server, find(server));
        }
        if servers.iter().any(|server| literal_address(server).is_empty()) {
            let resolvers = (self.resolvers)().into_iter().map(|address| SocketAddr::new(address, DNS_PORT));
            self.note(RESOLVERS, resolvers.collect());
        }
        let all: BTreeSet<SocketAddr> = self.known.values().flatten().copied().collect();
        let is_new = all != self.reported;
        self.reported.clone_from(&all);
        is_new.then_some(all)
    }

    /// Records the result of a lookup. If the result is empty, the previous addresses are kept.
    fn note(&mut self, server: &str, found: BTreeSet<SocketAddr>) {
        if !found.is_empty() {
            self.known.insert(server.into(), found);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVERS: [&str; 2] = ["192.0.2.1:2379", "[2001:db8::1]:2379"];
    const RESOLVER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 53));

    fn set(addresses: &[&str]) -> BTreeSet<SocketAddr> {
        addresses.iter().map(|address| address.parse().unwrap()).collect()
    }

    #[test]
    fn addresses_are_reported_once_and_not_forgotten() {
        let mut addresses = Addresses::new(|| vec![RESOLVER]);
        let servers = SERVERS.map(String::from);
        assert_eq!(addresses.look_up(&servers, resolved), Some(set(&SERVERS)));
        assert_eq!(addresses.look_up(&servers, resolved), None);
        assert_eq!(addresses.look_up(&servers, |_| BTreeSet::new()), None, "the last ones hold");
    }

    #[test]
    fn resolvers_are_included_if_a_server_has_a_host_name() {
        let mut addresses = Addresses::new(|| vec![RESOLVER]);
        let servers = ["etcd.example.org:2379".to_owned()];
        assert_eq!(addresses.look_up(&servers, literal_address), Some(set(&["192.0.2.53:53"])));
        let found = addresses.look_up(&servers, |_| literal_address("192.0.2.1:2379"));
        assert_eq!(found, Some(set(&["192.0.2.1:2379", "192.0.2.53:53"])));
    }

    #[test]
    fn servers_that_the_backend_finds_are_reported_with_the_others() {
        let (report, reported) = channel();
        let (events, observed) = observe(EventSink::new(move |event| report.send(event).is_ok()));
        let put = |addresses| events.put(ClusterEvent::Update(Update::StoreServers(set(addresses))));
        assert!(put(&["192.0.2.7:6443"]));
        follow(vec![SERVERS[0].into()], observed).unwrap();
        assert!(put(&["192.0.2.8:6443"]));
        let sets: Vec<_> = reported.try_iter().map(|event| format!("{event:?}")).collect();
        let expected: [&[&str]; 3] =
            [&["192.0.2.7:6443"], &["192.0.2.7:6443", SERVERS[0]], &["192.0.2.8:6443", SERVERS[0]]];
        let event = |addresses| ClusterEvent::Update(Update::StoreServers(set(addresses)));
        assert_eq!(sets, expected.map(|addresses| format!("{:?}", event(addresses))));
    }

    #[test]
    fn store_failures_reach_the_lookup_thread() {
        let (report, reported) = channel();
        let (events, observed) = observe(EventSink::new(move |event| report.send(event).is_ok()));
        assert!(events.put(ClusterEvent::Available) && events.put(ClusterEvent::Unavailable("away".into())));
        assert_eq!((reported.try_iter().count(), observed.failures.try_iter().count()), (2, 1));
        drop(observed);
        assert!(events.put(ClusterEvent::Unavailable("away".into())), "it is passed on all the same");
    }
}

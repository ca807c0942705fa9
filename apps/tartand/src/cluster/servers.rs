//! The addresses of the servers that have the cluster's state, and of the resolvers that know them by name. Policies for nodes leave
//! the way there open: without it no node would ever learn that a policy was wrong.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use tartan_decide::Update;

use crate::cluster::{ClusterEvent, EventSink};

/// How often names are looked up.
const TERM: Duration = Duration::from_secs(60);
/// How long to wait after a failure before they are looked up again, however many follow.
const PAUSE: Duration = Duration::from_secs(2);
/// The port of resolvers.
const DNS: u16 = 53;
/// Stands for all resolvers in [`Addresses`].
const RESOLVERS: &str = "resolvers";

/// What a backend has reported that matters here.
pub(super) struct Observed {
    reporter: Arc<Reporter>,
    /// A word for each time that the cluster's state could not be reached.
    failures: Receiver<()>,
}

/// Reports all servers together, whoever has found them.
struct Reporter {
    events: EventSink,
    known: Mutex<Known>,
}

/// Servers by who has found them.
#[derive(Default)]
struct Known {
    /// Those that the configuration names.
    configured: BTreeSet<SocketAddr>,
    /// Those that the backend has found behind them.
    behind: BTreeSet<SocketAddr>,
}

impl Reporter {
    /// Changes what is known and reports it; returns whether the agent still listens.
    fn report(&self, change: impl FnOnce(&mut Known)) -> bool {
        // Locked until the report is out, as the last one counts.
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut known);
        let all = &known.configured | &known.behind;
        self.events.put(ClusterEvent::Update(Update::StoreServers(all)))
    }
}

/// Returns a sink for a backend that passes its events on, and what is observed of them.
pub(super) fn observe(events: EventSink) -> (EventSink, Observed) {
    let (failed, failures) = channel();
    let reporter = Arc::new(Reporter { events: events.clone(), known: Mutex::default() });
    let observed = Observed { reporter: Arc::clone(&reporter), failures };
    let pass_on = move |event| {
        if let ClusterEvent::Update(Update::StoreServers(found)) = event {
            return reporter.report(|known| known.behind = found);
        }
        if matches!(event, ClusterEvent::Unavailable(_)) {
            // Nobody receives it if there are no servers to look up.
            let _ = failed.send(());
        }
        events.put(event)
    };
    (EventSink::new(pass_on), observed)
}

/// Reports the addresses of servers, each `HOST:PORT`, and starts a thread that reports every change of them.
///
/// # Errors
/// When there is no thread to be had.
pub(super) fn follow(servers: Vec<String>, observed: Observed) -> io::Result<()> {
    if servers.is_empty() {
        return Ok(());
    }
    let Observed { reporter, failures } = observed;
    let mut addresses = Addresses::new(tartan_dns::host_resolvers);
    let report = move |found: Option<BTreeSet<SocketAddr>>| {
        found.is_none_or(|found| reporter.report(|known| known.configured = found))
    };
    // The agent has these before its first decision. Names may take a while, and need the way to the resolvers.
    report(addresses.look_up(&servers, written));
    let run = move || {
        while report(addresses.look_up(&servers, resolved)) {
            match failures.recv_timeout(TERM) {
                Ok(()) => {
                    thread::sleep(PAUSE);
                    failures.try_iter().for_each(drop);
                }
                Err(RecvTimeoutError::Timeout) => {}
                // The backend has ended.
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    };
    thread::Builder::new().name("store-servers".into()).spawn(run).map(drop)
}

/// The address that a server is written as; none if it has a name.
fn written(server: &str) -> BTreeSet<SocketAddr> {
    server.parse::<SocketAddr>().into_iter().collect()
}

/// The addresses that a server has now.
fn resolved(server: &str) -> BTreeSet<SocketAddr> {
    server.to_socket_addrs().into_iter().flatten().collect()
}

/// The addresses of each server as they were found last.
struct Addresses {
    known: BTreeMap<String, BTreeSet<SocketAddr>>,
    reported: BTreeSet<SocketAddr>,
    /// Returns whom this node asks for names.
    resolvers: fn() -> Vec<IpAddr>,
}

impl Addresses {
    fn new(resolvers: fn() -> Vec<IpAddr>) -> Addresses {
        Addresses { known: BTreeMap::new(), reported: BTreeSet::new(), resolvers }
    }

    /// Returns the addresses of all servers if they have changed, and those of resolvers if a server has a name.
    fn look_up(
        &mut self,
        servers: &[String],
        find: fn(&str) -> BTreeSet<SocketAddr>,
    ) -> Option<BTreeSet<SocketAddr>> {
        for server in servers {
            self.note(server, find(server));
        }
        if servers.iter().any(|server| written(server).is_empty()) {
            let resolvers = (self.resolvers)().into_iter().map(|address| SocketAddr::new(address, DNS));
            self.note(RESOLVERS, resolvers.collect());
        }
        let all: BTreeSet<SocketAddr> = self.known.values().flatten().copied().collect();
        let is_new = all != self.reported;
        self.reported.clone_from(&all);
        is_new.then_some(all)
    }

    /// Notes what was found. If that is nothing just now, the last addresses hold.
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
    fn a_server_with_a_name_is_found_by_the_resolvers() {
        let mut addresses = Addresses::new(|| vec![RESOLVER]);
        let servers = ["etcd.example.org:2379".to_owned()];
        assert_eq!(addresses.look_up(&servers, written), Some(set(&["192.0.2.53:53"])));
        let found = addresses.look_up(&servers, |_| written("192.0.2.1:2379"));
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
    fn whoever_looks_servers_up_learns_of_failures() {
        let (report, reported) = channel();
        let (events, observed) = observe(EventSink::new(move |event| report.send(event).is_ok()));
        assert!(events.put(ClusterEvent::Available) && events.put(ClusterEvent::Unavailable("away".into())));
        assert_eq!((reported.try_iter().count(), observed.failures.try_iter().count()), (2, 1));
        drop(observed);
        assert!(events.put(ClusterEvent::Unavailable("away".into())), "it is passed on all the same");
    }
}

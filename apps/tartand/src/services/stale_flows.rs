//! Deletes the conntrack entries that lead to no endpoint of their Service. A UDP flow would otherwise keep its entry for as
//! long as the client sends, and so would a repeated SYN.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use nix::ifaddrs::getifaddrs;
use nix::sys::eventfd::{EfdFlags, EventFd};
use tartan_dataplane::services::{Balancer, Frontend, Host};
use tartan_decide::World;
use tartan_kernel::{Flow, Kernel, forget_flows};
use tartan_model::{Family, Node, ObjectName, Protocol};

use crate::poll::PollSet;
use crate::reply::error_chain;

/// Passes over the conntrack table use at most 1/`TIME_SHARE` of a CPU core, unless a UDP flow would wait too long.
const TIME_SHARE: u32 = 20;
const MAX_UDP_PAUSE: Duration = Duration::from_millis(400);
const MIN_TCP_PAUSE: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The endpoints of frontends, in ascending order. `None` stands for a frontend that no longer exists.
type Job = BTreeMap<Frontend, Option<Arc<[SocketAddr]>>>;
/// A frontend with its endpoints.
type Served = (Frontend, Arc<[SocketAddr]>);
/// The servers of the deleted entries.
type Outcome = Result<BTreeSet<IpAddr>, String>;

pub(super) struct StaleFlows {
    known: BTreeMap<ObjectName, Vec<Served>>,
    next: Job,
    has_udp: bool,
    running: Option<(Job, Instant, Receiver<Outcome>)>,
    /// When the last pass ended, and the pause that it has earned.
    ended: (Instant, Duration),
    finished: Arc<EventFd>,
    failure: Option<String>,
}

impl StaleFlows {
    pub(super) fn new(now: Instant) -> anyhow::Result<StaleFlows> {
        let finished = EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)
            .context("cannot create an eventfd")?;
        let (known, next, ended) = (BTreeMap::new(), Job::new(), (now, Duration::ZERO));
        Ok(StaleFlows {
            known,
            next,
            has_udp: false,
            running: None,
            ended,
            finished: Arc::new(finished),
            failure: None,
        })
    }

    pub(super) fn register<'a>(&'a self, polls: &mut PollSet<'a>) {
        polls.tick_on(self.finished.as_fd());
        polls.tick_at(self.due());
    }

    fn due(&self) -> Option<Instant> {
        let (at, pause) = self.ended;
        let pause = if self.has_udp && self.failure.is_none() {
            pause.min(MAX_UDP_PAUSE)
        } else {
            pause.max(MIN_TCP_PAUSE)
        };
        (self.running.is_none() && !self.next.is_empty()).then(|| at + pause)
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.failure
            .as_ref()
            .map(|error| format!("cannot delete the conntrack entries of former endpoints: {error}"))
    }

    pub(super) fn note(&mut self, name: &ObjectName, balancers: &[Balancer]) {
        let mut old = BTreeMap::from_iter(self.known.remove(name).unwrap_or_default());
        let new: Vec<Served> =
            balancers.iter().map(|it| (it.frontend, it.serving.as_slice().into())).collect();
        for (frontend, serving) in &new {
            let has_lost = |old: Arc<[SocketAddr]>| old.iter().any(|it| serving.binary_search(it).is_err());
            if old.remove(frontend).is_none_or(has_lost) || self.next.contains_key(frontend) {
                self.has_udp |= frontend.protocol == Protocol::Udp;
                self.next.insert(*frontend, Some(serving.clone()));
            }
        }
        for frontend in old.into_keys() {
            self.has_udp |= frontend.protocol == Protocol::Udp;
            self.next.insert(frontend, None);
        }
        self.known.extend((!new.is_empty()).then(|| (name.clone(), new)));
    }

    pub(super) fn settle(&mut self, kernel: &mut Kernel, world: &World, now: Instant) {
        // The thread signals the eventfd after sending its result.
        if let Some((job, started, receiver)) = self.running.take_if(|_| self.finished.read().is_ok()) {
            let outcome = receiver.try_recv().unwrap_or_else(|error| Err(error.to_string()));
            outcome.iter().for_each(|servers| kernel.invalidate_flows(servers));
            self.end(job, outcome.err(), (now, now.saturating_duration_since(started) * TIME_SHARE));
        }
        if self.due().is_none_or(|at| now < at) {
            return;
        }
        let (job, finished, (sender, receiver)) =
            (std::mem::take(&mut self.next), self.finished.clone(), channel());
        self.has_udp = false;
        let has_node_ports = job.keys().any(|frontend| frontend.host.address().is_none());
        let peers = world.peers.iter().take_while(|_| has_node_ports).flat_map(Node::all_addresses).collect();
        let copy = job.clone();
        let run = move || {
            // The send and the write fail only if the agent is stopping.
            sender.send(delete(&copy, &peers)).ok();
            finished.write(1).ok();
        };
        match thread::Builder::new().name("service-flows".into()).spawn(run) {
            Ok(_) => self.running = Some((job, now, receiver)),
            Err(error) => self.end(job, Some(error.to_string()), (now, Duration::ZERO)),
        }
    }

    fn end(&mut self, mut job: Job, failure: Option<String>, (at, pause): (Instant, Duration)) {
        self.ended = (at, if failure.is_some() { RETRY_INTERVAL } else { pause });
        if failure.is_some() {
            job.append(&mut self.next);
            self.next = job;
        }
        self.failure = failure;
    }
}

fn delete(job: &Job, peers: &BTreeSet<IpAddr>) -> Outcome {
    let own = getifaddrs().map_err(|error| error.to_string())?.filter_map(|it| it.address);
    let own = own.filter_map(|it| {
        it.as_sockaddr_in().map(|it| it.ip().into()).or_else(|| Some(it.as_sockaddr_in6()?.ip().into()))
    });
    let (own, servers): (BTreeSet<IpAddr>, _) = (own.collect(), RefCell::new(BTreeSet::new()));
    let is_stale = |Flow { protocol, to, server, has_reply }: Flow| {
        let protocol = Protocol::ALL
            .into_iter()
            .find(|it| it.number() == protocol && (*it == Protocol::Udp || !has_reply));
        let is_node =
            own.contains(&to.ip()) || to.ip().is_loopback() || server != to && peers.contains(&to.ip());
        let hosts = [Some(Host::Address(to.ip())), is_node.then(|| Host::Node(Family::of(to.ip())))];
        let serving = hosts
            .into_iter()
            .flatten()
            .find_map(|host| job.get(&Frontend { host, protocol: protocol?, port: to.port() }));
        let is_stale = serving.is_some_and(|serving| {
            serving.as_ref().map_or(server != to, |it| it.binary_search(&server).is_err())
        });
        servers.borrow_mut().extend(is_stale.then(|| server.ip()));
        is_stale
    };
    forget_flows(&is_stale).map_err(|error| error_chain(&error))?;
    Ok(servers.into_inner())
}

//! Runs the elections for LoadBalancer or egress addresses in a thread, so that a busy event loop does not delay a failover.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::ControlFlow;
use std::thread;
use std::time::{Duration, Instant};

use tartan_decide::query::LinkAddress;
use tartan_kernel::{AddressProxy, Heard, KernelError, NeighborSockets};
use tartan_model::{Family, IfName, NodeId};
use tartan_services::election::{Beacon, Cluster, Election, Message, Outcome, RateLimit, TICK};
use tartan_threads::{Mailbox, Signal, Worker};
use tracing::info;

use crate::reply::error_chain;

/// The interval at which the kernel's entries are checked, and at which a failure is retried.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Inputs {
    pub(super) cluster: Cluster,
    pub(super) addresses: BTreeMap<IpAddr, LinkAddress>,
    /// The other nodes, by their addresses.
    pub(super) nodes: BTreeMap<IpAddr, NodeId>,
}

#[derive(Clone, Default, PartialEq)]
pub(super) struct Results {
    pub(super) outcomes: BTreeMap<IpAddr, Outcome>,
    pub(super) failures: Vec<String>,
}

/// Starts the thread, which raises `signal` when its results change. When it ends, it leaves the kernel's entries in place.
pub(super) fn start(limit: RateLimit, signal: Signal) -> anyhow::Result<Worker<Inputs, Results>> {
    let elections = Elections {
        proxy: AddressProxy::open()?,
        links: BTreeMap::new(),
        limit,
        held: BTreeSet::new(),
        failures: Vec::new(),
        start: Instant::now(),
        refresh_at: Duration::ZERO,
    };
    Ok(Worker::start("announcer", Results::default(), signal, move |mailbox| elections.run(mailbox))?)
}

/// The state of the thread.
struct Elections {
    proxy: AddressProxy,
    links: BTreeMap<IfName, Link>,
    limit: RateLimit,
    /// The addresses for which the kernel answers, each with the index of its link.
    held: BTreeSet<(u32, IpAddr)>,
    /// The errors since the last refresh.
    failures: Vec<String>,
    start: Instant,
    refresh_at: Duration,
}

impl Elections {
    fn run(mut self, mailbox: &Mailbox<Inputs, Results>) {
        let mut inputs = None;
        loop {
            let now = self.start.elapsed();
            let outcomes = self.links.values().flat_map(|link| link.election.outcomes(now)).collect();
            let results = Results { outcomes, failures: self.failures.clone() };
            let ControlFlow::Continue(new_inputs) = mailbox.exchange(results) else { return };
            if new_inputs.is_some() {
                inputs = new_inputs;
                self.refresh_at = now;
            }
            let Some(inputs) = &inputs else {
                thread::sleep(TICK / 10);
                continue;
            };
            self.step(inputs, now);
            self.receive(inputs, now + TICK);
        }
    }

    fn step(&mut self, inputs: &Inputs, now: Duration) {
        let is_refresh = now >= self.refresh_at;
        if is_refresh {
            self.refresh_at = now + REFRESH_INTERVAL;
            self.failures.clear();
            let names: BTreeSet<&IfName> = inputs.addresses.values().map(|it| &it.link).collect();
            self.links.retain(|name, _| names.contains(name));
            for name in names {
                let outcome = self.update_link(name, inputs, now);
                self.record("cannot answer for LoadBalancer or egress addresses", outcome);
            }
        }
        let mut held = BTreeSet::new();
        let mut messages = Vec::new();
        self.links.retain(|_, Link { sockets, election, .. }| {
            // A link that has been replaced is opened again at the next refresh.
            let Some(has_carrier) = sockets.has_carrier() else { return false };
            election.set_mac(sockets.mac(), now);
            messages.push(election.poll(has_carrier, &mut self.limit, now));
            held.extend(election.held().into_iter().map(|address| (sockets.index(), address)));
            true
        });
        let must_write = is_refresh || held != self.held;
        if must_write {
            self.set_held(held);
        }
        for (link, messages) in self.links.values().zip(messages) {
            messages.into_iter().for_each(|message| link.send(message, inputs));
        }
        if must_write {
            let outcome = self.proxy.allow_evictions(&self.held);
            self.record(
                "if this agent stops, the node keeps answering for LoadBalancer or egress addresses that have moved",
                outcome,
            );
        }
    }

    fn record(&mut self, consequence: &str, outcome: Result<(), KernelError>) {
        let Err(error) = outcome else { return };
        let message = format!("{consequence}: {}", error_chain(&error));
        if !self.failures.contains(&message) {
            self.failures.push(message);
        }
    }

    /// Passes the inputs to a link's election, which it starts if necessary.
    fn update_link(&mut self, name: &IfName, inputs: &Inputs, now: Duration) -> Result<(), KernelError> {
        let mut inherited = BTreeSet::new();
        let mut link = if let Some(link) = self.links.remove(name) {
            link
        } else {
            let sockets = NeighborSockets::open(name)?;
            inherited = self.proxy.addresses(sockets.index())?;
            Link {
                election: Election::new(inputs.cluster.clone(), sockets.mac(), now),
                sockets,
                identify_at: now,
            }
        };
        let mut ballots = BTreeMap::new();
        let mut obstacles = BTreeMap::new();
        for LinkAddress { address, has_address, ballot, .. } in
            inputs.addresses.values().filter(|it| it.link == *name)
        {
            let family = Family::of(*address);
            let obstacle =
                obstacles.entry(family).or_insert_with(|| link.sockets.obstacle(family, *has_address));
            let mut ballot = ballot.clone();
            ballot.is_cut_off |= obstacle.is_some();
            ballots.insert(*address, ballot);
        }
        for obstacle in obstacles.into_values().flatten() {
            self.failures.push(format!(
                "cannot answer for LoadBalancer or egress addresses on {name}, because {obstacle}"
            ));
        }
        link.election.set_cluster(inputs.cluster.clone());
        link.election.set_ballots(ballots, &inherited, now);
        self.links.insert(name.clone(), link);
        Ok(())
    }

    fn set_held(&mut self, held: BTreeSet<(u32, IpAddr)>) {
        for (_, address) in held.difference(&self.held) {
            info!("this node answers for the address {address}");
        }
        for (_, address) in self.held.difference(&held) {
            info!("this node no longer answers for the address {address}");
        }
        let outcome = self.proxy.set(&held);
        self.record("cannot answer for LoadBalancer or egress addresses", outcome);
        self.held = held;
    }

    fn receive(&mut self, inputs: &Inputs, until: Duration) {
        loop {
            let left = until.saturating_sub(self.start.elapsed());
            NeighborSockets::wait(
                self.links.values().map(|link| &link.sockets),
                left + Duration::from_millis(1),
            );
            let now = self.start.elapsed();
            for link in self.links.values_mut() {
                for heard in link.sockets.receive() {
                    // While the agent runs, only the election decides, so a refresh must undo the eviction.
                    if matches!(heard, Heard::Question { is_eviction: true, .. }) {
                        self.refresh_at = now;
                    }
                    link.take(heard, inputs, now);
                }
            }
            if now >= until {
                return;
            }
        }
    }
}

struct Link {
    sockets: NeighborSockets,
    election: Election,
    /// The earliest time at which the kernel's neighbor table is searched again for an unknown holder.
    identify_at: Duration,
}

impl Link {
    fn send(&self, message: Message, inputs: &Inputs) {
        let (address, host, is_eviction) = match message {
            Message::Beacon(beacon) => return self.sockets.send_beacon(&beacon.encode()),
            Message::Announce(address) => return self.sockets.announce(address),
            Message::Reply(address, host) => return self.sockets.answer_probe(address, host),
            Message::Ask(address, host) => (address, host, false),
            Message::Evict(address, host) => (address, Some(host), true),
        };
        if let Some(LinkAddress { own, .. }) = inputs.addresses.get(&address) {
            self.sockets.ask(address, *own, host, is_eviction);
        }
    }

    fn take(&mut self, heard: Heard, inputs: &Inputs, now: Duration) {
        match heard {
            Heard::Beacon { payload, mac } => {
                if let Some(beacon) = Beacon::decode(&payload) {
                    self.election.receive_beacon(mac, &beacon, now);
                }
            }
            Heard::Question { address, sender, mac, .. } => {
                self.election.receive_question(address, sender, mac, inputs.nodes.get(&sender).copied(), now);
            }
            Heard::Answer { address, mac } => {
                if self.election.is_stranger(address, mac) && now >= self.identify_at {
                    self.identify_at = now + REFRESH_INTERVAL;
                    self.identify_nodes(inputs);
                }
                self.election.receive_answer(address, mac, now);
            }
        }
    }

    fn identify_nodes(&mut self, inputs: &Inputs) {
        for (address, mac) in self.sockets.neighbors() {
            if let Some(node) = inputs.nodes.get(&address) {
                self.election.identify(mac, *node);
            }
        }
    }
}

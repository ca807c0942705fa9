//! A link with nodes, a switch, and two clients whose caches never expire.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::time::Duration;

use tartan_dataplane::services::stable_hash;
use tartan_model::{Mac, NodeId};
use tartan_services::election::{Ballot, Beacon, Cluster, Election, Message, RateLimit, TICK};

pub(crate) const FOREIGN: Mac = Mac::from_bytes([2, 1, 0, 0, 0, 1]);
const CLIENT: Mac = Mac::from_bytes([2, 1, 0, 0, 0, 2]);
/// The intervals, in ticks, at which an agent learns of changes in the store and of the results of probes.
const STORE_TICKS: usize = 10;
const PROBE_TICKS: usize = 60;

/// The switch's treatment of a request for an address that is in its cache. Only announcements change that cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Switch {
    Floods,
    AlsoAnswers,
    OnlyAnswers,
}

/// An agent's copy of the store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct View {
    members: BTreeSet<usize>,
    candidates: BTreeSet<usize>,
    revision: u32,
    is_current: bool,
    silent: BTreeSet<usize>,
    is_cut_off: bool,
}

#[derive(Debug, Default)]
#[allow(clippy::struct_excessive_bools, reason = "the faults are independent")]
pub(crate) struct Node {
    pub(crate) has_carrier: bool,
    /// The node's part of a partitioned link. The clients are on side 0.
    pub(crate) side: u8,
    /// True if the node's tunnels are blocked.
    pub(crate) is_cut_off: bool,
    /// True if the node cannot reach the store.
    pub(crate) is_detached: bool,
    pub(crate) is_excluded: bool,
    pub(crate) ignores_evictions: bool,
    is_removed: bool,
    mac_changes: u8,
    view: View,
    /// The addresses for which the kernel answers.
    held: BTreeSet<IpAddr>,
}

pub(crate) struct Link {
    pub(crate) nodes: Vec<Node>,
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) clients: [BTreeMap<IpAddr, Mac>; 2],
    pub(crate) switch: Switch,
    pub(crate) revision: u32,
    pub(crate) loss_percent: usize,
    pub(crate) has_lost_announcements: bool,
    pub(crate) drops_beacons: bool,
    pub(crate) has_foreign_host: bool,
    pub(crate) rate_limit: Option<NonZeroU16>,
    pub(crate) now: Duration,
    agents: Vec<Option<(Election, RateLimit)>>,
    switch_cache: BTreeMap<IpAddr, Mac>,
    /// The times of each node's ARP and NDP frames, including its kernel's answers.
    sent: Vec<Vec<Duration>>,
    ticks: usize,
    random: u64,
}

fn id(node: usize) -> NodeId {
    NodeId::from_bytes([node as u8; 16])
}

impl Link {
    pub(crate) fn new(nodes: usize, addresses: u16, seed: u64) -> Link {
        let address = |n: u16| match n.to_be_bytes() {
            [high, low] if n.is_multiple_of(2) => IpAddr::from([10, seed as u8, high, low]),
            _ => IpAddr::from([0xfd00, seed as u16, 0, 0, 0, 0, 0, n]),
        };
        let mut link = Link {
            nodes: (0..nodes).map(|_| Node { has_carrier: true, ..Node::default() }).collect(),
            addresses: (0..addresses).map(address).collect(),
            clients: Default::default(),
            switch: Switch::Floods,
            revision: 0,
            loss_percent: 0,
            has_lost_announcements: false,
            drops_beacons: false,
            has_foreign_host: false,
            rate_limit: None,
            now: Duration::ZERO,
            agents: vec![None; nodes],
            switch_cache: BTreeMap::new(),
            sent: vec![Vec::new(); nodes],
            ticks: 0,
            random: seed,
        };
        (0..nodes).for_each(|node| link.start(node));
        link
    }

    pub(crate) fn random(&mut self, limit: usize) -> usize {
        self.random = stable_hash(&[&self.random.to_be_bytes()]);
        (self.random >> 20) as usize % limit
    }

    fn mac(&self, node: usize) -> Mac {
        Mac::from_bytes([2, 0, 0, 0, self.nodes[node].mac_changes, node as u8])
    }

    pub(crate) fn stop(&mut self, node: usize) {
        self.agents[node] = None;
    }

    /// Starts or restarts a node's agent. An agent without the store takes no part in the election.
    pub(crate) fn start(&mut self, node: usize) {
        self.stop(node);
        if self.nodes[node].is_detached || self.nodes[node].is_removed {
            return;
        }
        self.nodes[node].view = View::default();
        let mut election = Election::new(self.cluster(node), self.mac(node), self.now);
        // The kernel's neighbor table has the current members.
        for other in (0..self.nodes.len()).filter(|it| *it != node && !self.nodes[*it].is_removed) {
            election.identify(self.mac(other), id(other));
        }
        self.agents[node] = Some((election, RateLimit::new(self.rate_limit)));
        self.update_view(node, false);
    }

    pub(crate) fn remove(&mut self, node: usize) {
        self.nodes[node].is_removed = true;
    }

    /// Changes the MAC address of a node whose agent can announce that.
    pub(crate) fn change_mac(&mut self, node: usize) {
        if self.agents[node].is_some() {
            self.nodes[node].mac_changes += 1;
        }
    }

    pub(crate) fn repair(&mut self, node: usize) {
        let Node { mac_changes, view, held, .. } = std::mem::take(&mut self.nodes[node]);
        self.nodes[node] = Node { has_carrier: true, mac_changes, view, held, ..Node::default() };
        if self.agents[node].is_none() {
            self.start(node);
        }
    }

    /// Returns true if the switch may answer with a MAC address that a node's agent has never seen. To
    /// that agent, another host has the address.
    pub(crate) fn has_phantom_host(&self, node: usize) -> bool {
        let (election, _) = self.agents[node].as_ref().unwrap();
        let is_phantom =
            |(address, mac): (&IpAddr, &Mac)| *mac != self.mac(node) && election.is_stranger(*address, *mac);
        self.switch != Switch::Floods && self.switch_cache.iter().any(is_phantom)
    }

    fn is_on_side(&self, node: usize, side: u8) -> bool {
        self.nodes[node].has_carrier && self.nodes[node].side == side
    }

    fn has_tunnels(&self, node: usize) -> bool {
        self.is_on_side(node, 0) && !self.nodes[node].is_cut_off && !self.nodes[node].is_removed
    }

    fn cluster(&self, node: usize) -> Cluster {
        let view = &self.nodes[node].view;
        let ids = |nodes: &BTreeSet<usize>| nodes.iter().copied().map(id).collect();
        Cluster {
            own: id(node),
            members: ids(&view.members),
            silent: ids(&view.silent),
            is_current: view.is_current,
        }
    }

    fn update_view(&mut self, node: usize, has_probed: bool) {
        let all = 0..self.nodes.len();
        let mut view = self.nodes[node].view.clone();
        view.is_current = !self.nodes[node].is_detached && !self.nodes[node].is_removed;
        if view.is_current {
            view.members = all.clone().filter(|it| !self.nodes[*it].is_removed).collect();
            view.candidates =
                view.members.iter().copied().filter(|it| !self.nodes[*it].is_excluded).collect();
            view.revision = self.revision;
        }
        if has_probed {
            view.is_cut_off = !self.has_tunnels(node);
            view.silent =
                all.filter(|it| *it != node && (view.is_cut_off || !self.has_tunnels(*it))).collect();
        }
        if view == self.nodes[node].view {
            return;
        }
        let names: Vec<(NodeId, String)> =
            view.candidates.iter().map(|it| (id(*it), format!("n{it}"))).collect();
        let mut ballots = BTreeMap::new();
        for address in &self.addresses {
            let candidates = names.iter().map(|(id, name)| (*id, name.as_str())).collect();
            let mut ballot = Ballot::new(*address, id(node), candidates);
            ballot.revision = view.revision;
            ballot.is_cut_off = view.is_cut_off;
            ballots.insert(*address, ballot);
        }
        self.nodes[node].view = view;
        let cluster = self.cluster(node);
        let (election, _) = self.agents[node].as_mut().unwrap();
        election.set_cluster(cluster);
        election.set_ballots(ballots, &self.nodes[node].held, self.now);
    }

    fn is_lost(&mut self) -> bool {
        self.loss_percent > 0 && self.random(100) < self.loss_percent
    }

    /// Returns the nodes that receive a frame from a node or, with `None`, from a client.
    fn receivers(&mut self, sender: Option<usize>) -> Vec<usize> {
        let side = sender.map_or(0, |node| self.nodes[node].side);
        (0..self.nodes.len())
            .filter(|it| Some(*it) != sender && self.is_on_side(*it, side) && !self.is_lost())
            .collect()
    }

    /// Delivers a request, and returns the answers.
    fn ask(&mut self, sender: Option<usize>, address: IpAddr, to: Option<Mac>, evicts: bool) -> Vec<Mac> {
        let mut answers = Vec::new();
        let mut receivers = self.receivers(sender);
        if self.switch != Switch::Floods
            && sender.is_none_or(|node| self.is_on_side(node, 0))
            && let Some(mac) = self.switch_cache.get(&address)
        {
            answers.push(*mac);
            if self.switch == Switch::OnlyAnswers {
                receivers.clear();
            }
        }
        let from = sender.map_or(CLIENT, |node| self.mac(node));
        receivers.retain(|node| to.is_none_or(|mac| mac == self.mac(*node)));
        for node in receivers {
            if let Some((election, _)) = &mut self.agents[node] {
                let known = sender.filter(|it| self.nodes[node].view.members.contains(it));
                election.receive_question(address, [192, 0, 2, 1].into(), from, known.map(id), self.now);
            }
            if evicts && !self.nodes[node].ignores_evictions {
                self.nodes[node].held.remove(&address);
            }
            if self.nodes[node].held.contains(&address) {
                self.sent[node].push(self.now);
                answers.push(self.mac(node));
            }
        }
        if self.has_foreign_host && to.is_none_or(|mac| mac == FOREIGN) {
            answers.push(FOREIGN);
        }
        answers.retain(|mac| *mac != from && !self.is_lost());
        answers
    }

    fn announce(&mut self, sender: usize, address: IpAddr) {
        let mac = self.mac(sender);
        for node in self.receivers(Some(sender)) {
            if let Some((election, _)) = &mut self.agents[node] {
                election.receive_answer(address, mac, self.now);
            }
        }
        self.has_lost_announcements |= self.loss_percent > 0 || !self.is_on_side(sender, 0);
        if !self.is_on_side(sender, 0) {
            return;
        }
        self.switch_cache.insert(address, mac);
        for client in 0..self.clients.len() {
            if !self.is_lost() {
                self.clients[client].entry(address).and_modify(|cached| *cached = mac);
            }
        }
    }

    fn send(&mut self, sender: usize, message: Message) {
        let mac = self.mac(sender);
        if !matches!(message, Message::Beacon(_)) {
            self.sent[sender].push(self.now);
        }
        let (address, answers) = match message {
            Message::Beacon(beacon) if !self.drops_beacons => {
                let bytes = beacon.encode();
                assert!(bytes.len() <= 1280 && Beacon::decode(&bytes).as_ref() == Some(&beacon));
                for node in self.receivers(Some(sender)) {
                    if let Some((election, _)) = &mut self.agents[node] {
                        election.receive_beacon(mac, &beacon, self.now);
                    }
                }
                return;
            }
            Message::Beacon(_) | Message::Reply(..) => return,
            Message::Announce(address) => return self.announce(sender, address),
            Message::Ask(address, to) => (address, self.ask(Some(sender), address, to, false)),
            Message::Evict(address, to) => (address, self.ask(Some(sender), address, Some(to), true)),
        };
        for answer in answers {
            self.agents[sender].as_mut().unwrap().0.receive_answer(address, answer, self.now);
        }
    }

    /// Lets all agents decide before any frame arrives, so that their claims can cross.
    fn tick(&mut self) {
        self.ticks += 1;
        self.now += TICK;
        let mut frames = Vec::new();
        for node in 0..self.nodes.len() {
            let phase = self.ticks + node * 17;
            if self.agents[node].is_some() && phase.is_multiple_of(STORE_TICKS) {
                self.update_view(node, phase.is_multiple_of(PROBE_TICKS));
            }
            let mac = self.mac(node);
            let Some((election, limit)) = &mut self.agents[node] else { continue };
            election.set_mac(mac, self.now);
            frames.extend(
                election.poll(self.nodes[node].has_carrier, limit, self.now).into_iter().map(|it| (node, it)),
            );
            self.nodes[node].held = election.held();
        }
        for (node, message) in frames {
            self.send(node, message);
        }
        for client in 0..self.clients.len() {
            if self.clients[client].len() < self.addresses.len() {
                self.resolve(client);
            }
        }
    }

    /// Fills a client's cache. If several hosts answer, any of them may win.
    fn resolve(&mut self, client: usize) {
        for address in self.addresses.clone() {
            if self.clients[client].contains_key(&address) {
                continue;
            }
            let answers = self.ask(None, address, None, false);
            if !answers.is_empty() {
                let chosen = answers[self.random(answers.len())];
                self.clients[client].insert(address, chosen);
            }
        }
    }

    pub(crate) fn run(&mut self, seconds: f64) {
        self.time_until_lasting(seconds, |_| true);
    }

    /// Runs for some seconds, and returns the last of them at which the condition was false, or 0.
    pub(crate) fn time_until_lasting(&mut self, seconds: f64, condition: impl Fn(&Link) -> bool) -> f64 {
        let start = self.now;
        let mut failed_at = start;
        while self.now < start + Duration::from_secs_f64(seconds) {
            self.tick();
            if !condition(self) {
                failed_at = self.now;
            }
        }
        failed_at.saturating_sub(start).as_secs_f64()
    }

    /// Runs for some seconds, and returns the most ARP and NDP frames that a node has sent in one second.
    pub(crate) fn peak_rate(&mut self, seconds: f64) -> usize {
        self.sent.iter_mut().for_each(Vec::clear);
        self.run(seconds);
        let mut peak = 0;
        for times in &self.sent {
            for (index, start) in times.iter().enumerate() {
                peak = peak.max(times[index..].partition_point(|at| *at < *start + Duration::from_secs(1)));
            }
        }
        peak
    }

    /// Returns the nodes whose answers reach the clients.
    pub(crate) fn holders(&self, address: IpAddr) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|it| self.is_on_side(*it, 0) && self.nodes[*it].held.contains(&address))
            .collect()
    }

    fn all_entries(&self, is_right: impl Fn(IpAddr, usize) -> bool) -> bool {
        let names_right_node = |(address, mac): (&IpAddr, &Mac)| {
            let node = usize::from(mac.bytes()[5]);
            self.mac(node) == *mac && is_right(*address, node)
        };
        self.clients
            .iter()
            .all(|cache| cache.len() == self.addresses.len() && cache.iter().all(names_right_node))
    }

    pub(crate) fn clients_are_served(&self) -> bool {
        self.all_entries(|_, node| {
            self.has_tunnels(node)
                && !self.nodes[node].is_excluded
                && self.nodes[node].view.revision == self.revision
        })
    }

    /// Returns true if the clients' caches name the only holders. Evictions do not pass a switch that forwards no requests,
    /// but neither do the clients' requests.
    pub(crate) fn clients_know_the_holders(&self) -> bool {
        self.all_entries(|address, node| {
            let mut holders = self.holders(address);
            holders
                .retain(|it| *it == node || self.agents[*it].is_some() || self.switch != Switch::OnlyAnswers);
            holders == [node]
        })
    }
}

impl fmt::Display for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{:?} {:?}, revision {}, clients {:?}",
            self.switch, self.switch_cache, self.revision, self.clients
        )?;
        for (node, agent) in self.nodes.iter().zip(&self.agents) {
            let outcomes: Option<Vec<_>> =
                agent.as_ref().map(|(election, _)| election.outcomes(self.now).collect());
            writeln!(f, "{node:?}\n    {outcomes:?}")?;
        }
        Ok(())
    }
}

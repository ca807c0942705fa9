//! A simulated network of speakers and their connections.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use tartan_bgp::{
    Attributes, ConnectionId, Export, LearnedRoute, Output, PeerConfig, SessionInput, Speaker, SpeakerConfig,
    State,
};
use tartan_model::Cidr;

/// Speakers by their addresses, and the connections between them.
pub(crate) struct Net {
    pub(crate) speakers: BTreeMap<IpAddr, Speaker>,
    /// The connection ends by ID, each with its owner's address, the remote address and the ID of the remote end.
    pub(crate) ends: BTreeMap<ConnectionId, (IpAddr, IpAddr, ConnectionId)>,
    pub(crate) next: u64,
    pub(crate) now: Duration,
    /// Each speaker's peer configuration.
    peers: BTreeMap<IpAddr, BTreeMap<IpAddr, PeerConfig>>,
    pub(crate) routes: BTreeMap<IpAddr, BTreeMap<Cidr, BTreeSet<IpAddr>>>,
    /// The speakers and prefixes for which a route was removed at some point, even briefly.
    pub(crate) lost: BTreeSet<(IpAddr, Cidr)>,
    /// The time at which each speaker reported initial convergence.
    pub(crate) settled: BTreeMap<IpAddr, Duration>,
    /// Pairs of addresses between which all traffic is dropped.
    pub(crate) cut: BTreeSet<(IpAddr, IpAddr)>,
}

pub(crate) fn address(number: u8) -> IpAddr {
    Ipv4Addr::new(10, 9, 0, number).into()
}

pub(crate) fn ipv6(number: u8) -> IpAddr {
    IpAddr::from([0xfd09, 0, 0, 0, 0, 0, 0, u16::from(number)])
}

pub(crate) fn cidr(text: &str) -> Cidr {
    text.parse().unwrap()
}

pub(crate) fn config(asn: u32, number: u8) -> SpeakerConfig {
    SpeakerConfig {
        asn,
        router_id: Ipv4Addr::new(10, 9, 0, number),
        cluster_id: Ipv4Addr::new(10, 9, 0, number),
        addresses: BTreeSet::from([address(number), ipv6(number)]),
        hold_time: 9,
        restart_time: 120,
    }
}

pub(crate) fn peer(asn: u32) -> PeerConfig {
    PeerConfig { advertise: Export::All, ..PeerConfig::new(asn, 100) }
}

impl Net {
    /// Creates speakers 1, 2, 3 … with the given AS numbers. Each pair in `links` is configured as peers.
    pub(crate) fn new(asns: &[u32], links: &[(u8, u8)]) -> Net {
        let mut net = Net {
            speakers: BTreeMap::new(),
            ends: BTreeMap::new(),
            next: 0,
            now: Duration::from_secs(1),
            peers: BTreeMap::new(),
            routes: BTreeMap::new(),
            lost: BTreeSet::new(),
            settled: BTreeMap::new(),
            cut: BTreeSet::new(),
        };
        for (number, asn) in (1..).zip(asns) {
            let speaker = Speaker::new(config(*asn, number), false, number.into());
            net.speakers.insert(address(number), speaker);
        }
        for number in 1..=u8::try_from(asns.len()).unwrap() {
            let others = links.iter().filter_map(|(a, b)| match number {
                _ if *a == number => Some(*b),
                _ if *b == number => Some(*a),
                _ => None,
            });
            let peers = others.map(|other| (address(other), peer(asns[usize::from(other) - 1]))).collect();
            let now = net.now;
            net.speaker(number).set_peers(&peers, now);
            net.peers.insert(address(number), peers);
        }
        net.run(Duration::ZERO);
        net
    }

    /// Restarts speakers as after a crash that left their routes in the kernel. The new speakers have no prefixes of their own.
    pub(crate) fn restart(&mut self, speakers: &[(u8, SpeakerConfig)]) {
        let now = self.now;
        for (number, _) in speakers {
            self.speaker(*number).stop(true, now);
        }
        self.exchange();
        for (number, config) in speakers {
            let mut speaker = Speaker::new(config.clone(), true, (*number).into());
            speaker.set_peers(&self.peers[&address(*number)], now);
            self.speakers.insert(address(*number), speaker);
        }
        self.run(Duration::ZERO);
    }

    /// Changes the settings that speaker `number` has for its peer `other`.
    pub(crate) fn configure(&mut self, number: u8, other: u8, change: impl FnOnce(&mut PeerConfig)) {
        let peers = self.peers.get_mut(&address(number)).unwrap();
        change(peers.get_mut(&address(other)).unwrap());
        self.speakers.get_mut(&address(number)).unwrap().set_peers(peers, self.now);
        self.run(Duration::ZERO);
    }

    pub(crate) fn speaker(&mut self, number: u8) -> &mut Speaker {
        self.speakers.get_mut(&address(number)).unwrap()
    }

    pub(crate) fn announce(&mut self, number: u8, prefixes: &[&str]) {
        self.speaker(number).set_own(prefixes.iter().map(|prefix| (cidr(prefix), Vec::new())).collect());
        self.run(Duration::ZERO);
    }

    /// Runs the simulation for the given duration.
    pub(crate) fn run(&mut self, time: Duration) {
        let until = self.now + time;
        loop {
            self.exchange();
            let next = self.speakers.values().filter_map(Speaker::deadline).min();
            let Some(next) = next.filter(|next| *next <= until) else { break };
            self.now = self.now.max(next);
            for speaker in self.speakers.values_mut() {
                speaker.tick(self.now);
            }
        }
        self.now = until;
    }

    fn exchange(&mut self) {
        let mut queue: VecDeque<(IpAddr, Output)> = VecDeque::new();
        loop {
            for (address, speaker) in &mut self.speakers {
                queue.extend(speaker.take_outputs().into_iter().map(|output| (*address, output)));
            }
            let Some((from, output)) = queue.pop_front() else { return };
            let now = self.now;
            match output {
                Output::Connect(to) => {
                    let is_cut = self.cut.contains(&(from, to)) || self.cut.contains(&(to, from));
                    if is_cut || !self.speakers.contains_key(&to) {
                        let refused = SessionInput::NotConnected("the peer is unreachable");
                        self.speakers.get_mut(&from).unwrap().handle(to, refused, now);
                        continue;
                    }
                    let (ours, theirs) = (ConnectionId(self.next), ConnectionId(self.next + 1));
                    self.next += 2;
                    self.ends.insert(ours, (from, to, theirs));
                    self.ends.insert(theirs, (to, from, ours));
                    self.speakers.get_mut(&from).unwrap().handle(to, SessionInput::Connected(ours), now);
                    self.speakers.get_mut(&to).unwrap().handle(from, SessionInput::Accepted(theirs), now);
                }
                Output::Send(id, bytes) => {
                    let Some((_, to, theirs)) = self.ends.get(&id).copied() else { continue };
                    if self.cut.contains(&(from, to)) || self.cut.contains(&(to, from)) {
                        continue;
                    }
                    if let Some(speaker) = self.speakers.get_mut(&to) {
                        speaker.handle(from, SessionInput::Received(theirs, &bytes), now);
                    }
                }
                Output::Close(id) => {
                    let Some((_, to, theirs)) = self.ends.remove(&id) else { continue };
                    if self.ends.remove(&theirs).is_some()
                        && let Some(speaker) = self.speakers.get_mut(&to)
                    {
                        speaker.handle(from, SessionInput::Closed(theirs), now);
                    }
                }
                Output::Route(prefix, LearnedRoute { next_hops, .. }) => {
                    let routes = self.routes.entry(from).or_default();
                    if next_hops.is_empty() {
                        routes.remove(&prefix);
                        self.lost.insert((from, prefix));
                    } else {
                        routes.insert(prefix, next_hops.into_iter().map(|(_, next_hop)| next_hop).collect());
                    }
                }
                Output::Settled => {
                    self.settled.insert(from, now);
                }
            }
        }
    }

    pub(crate) fn states(&self) -> BTreeSet<State> {
        self.speakers.values().flat_map(Speaker::peers).map(|peer| peer.state).collect()
    }

    /// Returns the attributes with which a speaker has learned a prefix from another one.
    pub(crate) fn attributes(&self, number: u8, from: u8, prefix: &str) -> Option<Attributes> {
        let mut paths = self.speakers[&address(number)].table().report(Some(cidr(prefix)));
        let path = paths.find(|path| path.peer == address(from))?;
        Some((*path.attributes).clone())
    }

    pub(crate) fn next_hops(&self, number: u8, prefix: &str) -> Vec<IpAddr> {
        let routes = self.routes.get(&address(number)).and_then(|routes| routes.get(&cidr(prefix)));
        routes.into_iter().flatten().copied().collect()
    }
}

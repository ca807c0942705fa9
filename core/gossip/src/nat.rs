//! Recognizes members behind NAT, and chooses the members through which they are reached.
//!
//! A member is *hidden* if its NAT router forwards no port to it. A hidden member sends keepalives to the *anchors*, which are
//! the first two members that are not hidden. Every member computes the same anchors, and reaches a hidden member through one
//! of them.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use tartan_model::{Family, Node};

use crate::Moment;
use crate::life::{Life, Peer};
use crate::members::FRESH;

const ANCHORS: usize = 2;
/// Interval at which a member behind NAT sends keepalives to the anchors (the members that forward messages to it).
const KEEPALIVE: Moment = Moment::from_secs(2);
/// Interval at which a dual-stack member sends to the anchors over both IPv4 and IPv6, to detect NAT in either family.
const SURVEY: Moment = Moment::from_secs(30);
/// The initial and the maximum interval between reports of a member's observed address.
const FIRST_REPORT: Moment = Moment::from_secs(1);
const CONFIRMATION: Moment = Moment::from_secs(60);

/// Returns the addresses that a node publishes in the mesh, for [`Input::Addresses`](crate::Input::Addresses).
pub fn published_addresses(node: &Node, port: u16) -> Vec<SocketAddr> {
    let hidden = || node.nat.iter().filter(|nat| !nat.is_forwarded).map(|nat| nat.address);
    let outer = Family::ALL.into_iter().filter_map(|family| node.translated_address(family));
    let own = Family::ALL.into_iter().filter_map(|family| node.address(family));
    let mut open: Vec<IpAddr> = outer.filter(|address| hidden().all(|other| other != *address)).collect();
    open.extend(own.filter(|own| !node.public_addresses.contains(own)));
    open.sort_by_key(IpAddr::is_ipv6);
    let open = open.into_iter().map(|address| SocketAddr::new(address, port));
    open.chain(hidden().map(|address| SocketAddr::new(address, 0))).collect()
}

/// Selects the anchors: the live members that forward messages to members behind NAT. Members with a public address are
/// preferred.
pub(crate) fn anchors<'a>(living: impl Iterator<Item = &'a Life>) -> Vec<Peer> {
    let is_private = |address: &SocketAddr| match address.ip() {
        IpAddr::V4(address) => address.is_private(),
        IpAddr::V6(address) => address.is_unique_local(),
    };
    let open = living.filter(|life| life.hidden_behind().is_none() && !life.addresses.is_empty());
    let mut open: Vec<(bool, Peer)> =
        open.map(|life| (life.addresses.iter().all(is_private), life.peer())).collect();
    open.sort_unstable();
    open.into_iter().take(ANCHORS).map(|(_, peer)| peer).collect()
}

/// What this node has observed of NAT in front of other members.
#[derive(Debug, Default)]
pub(crate) struct Nat {
    observed: BTreeMap<(Peer, Family), Observation>,
    /// The member that delivered the latest forwarded message of each sender, and when.
    last_hops: BTreeMap<Peer, (Peer, Moment)>,
    keepalive_at: Option<Moment>,
    survey_at: Moment,
}

#[derive(Debug)]
struct Observation {
    address: IpAddr,
    before: Option<IpAddr>,
    reported_at: Option<Moment>,
    pause: Moment,
}

impl Nat {
    /// Records the source address of a member's datagram. Returns `Some` if the address should be reported to the member now.
    /// The inner value is the member's previous source address, if it has changed.
    pub(crate) fn observe(&mut self, life: &Life, address: IpAddr, now: Moment) -> Option<Option<IpAddr>> {
        let is_known = life.has_address(address);
        let (family, is_own) = (Family::of(address), life.own_address(&address) == Some(address));
        let has_nat = life.addresses.iter().filter(|known| Family::of(known.ip()) == family).count() > 1;
        if life.addresses.is_empty() || is_own && !has_nat {
            self.observed.remove(&(life.peer(), family));
            return None;
        }
        let new = |before| Observation { address, before, reported_at: None, pause: FIRST_REPORT };
        let observed = self.observed.entry((life.peer(), family)).or_insert_with(|| new(None));
        if observed.address != address {
            *observed = new(Some(observed.address));
        }
        if is_known {
            (observed.before, observed.pause) = (None, FIRST_REPORT);
        }
        let pause = if is_known { CONFIRMATION } else { observed.pause };
        if observed.reported_at.is_some_and(|at| now < at + pause) {
            return None;
        }
        if observed.reported_at.replace(now).is_some() {
            observed.pause = (pause * 2).min(CONFIRMATION);
        }
        Some(observed.before)
    }

    pub(crate) fn note_last_hop(&mut self, sender: Peer, hop: Peer, now: Moment) {
        self.last_hops.insert(sender, (hop, now));
    }

    /// Returns the member that recently forwarded a message from this sender.
    pub(crate) fn last_hop(&self, sender: Peer, now: Moment) -> Option<Peer> {
        self.last_hops.get(&sender).filter(|(_, at)| now < *at + FRESH).map(|(hop, _)| *hop)
    }

    /// Returns true if this node should send a NAT keepalive to the anchors now.
    pub(crate) fn is_keepalive_due(&mut self, is_hidden: bool, now: Moment) -> bool {
        let is_due = is_hidden && self.keepalive_at.is_none_or(|at| at <= now);
        if is_due || !is_hidden {
            self.keepalive_at = is_due.then_some(now + KEEPALIVE);
        }
        is_due
    }

    /// Returns true if this node should now send to the anchors over both IPv4 and IPv6, to detect NAT.
    pub(crate) fn is_survey_due(&mut self, now: Moment) -> bool {
        let is_due = self.survey_at <= now;
        if is_due {
            self.survey_at = now + SURVEY;
        }
        is_due
    }

    /// Schedules the next NAT detection soon, because a new member may have become an anchor.
    pub(crate) fn repeat_survey(&mut self, now: Moment) {
        self.survey_at = self.survey_at.min(now + FIRST_REPORT);
    }

    pub(crate) fn deadline(&self) -> Option<Moment> {
        self.keepalive_at
    }

    /// Forgets nodes that are no longer members.
    pub(crate) fn clean(&mut self, is_member: impl Fn(&Peer) -> bool) {
        self.observed.retain(|(peer, _), _| is_member(peer));
        self.last_hops.retain(|peer, _| is_member(peer));
    }
}

//! Push gossip: a node sends each change that it makes or receives once to a few other members.
//!
//! A change reaches almost all members within a few rounds, usually from several senders. The remaining members get it when
//! they compare their state: see [`crate::compare`].

use std::collections::BTreeSet;
use std::mem;

use crate::Moment;
use crate::life::Peer;

/// Number of members to which each change is sent.
pub(crate) const GOSSIP_FANOUT: usize = 4;
/// How long changes are collected before they are sent in one message.
const BATCH_DELAY: Moment = Moment::from_millis(20);
/// Delay before a node gossips the results of a recount. All nodes have mostly the same changes then, and the node that ran the
/// recount sends them too.
const RECOUNT_GOSSIP_DELAY: Moment = Moment::from_secs(2);

/// When a change is gossiped to other members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Spread {
    Now,
    /// After a delay, because the members probably receive the change from another node: see [`RECOUNT_GOSSIP_DELAY`].
    Later,
}

/// The keys of the nodes, block numbers and records whose changes must be gossiped.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct News {
    pub(crate) peers: BTreeSet<Peer>,
    pub(crate) numbers: BTreeSet<u16>,
    pub(crate) keys: BTreeSet<String>,
    /// The member that sent all of these changes, if there is one. They are not sent back to it.
    pub(crate) source: Option<Peer>,
}

/// The queue of changes that are waiting to be gossiped.
#[derive(Debug, Default)]
pub(crate) struct Rumors {
    /// The sender of the message that is being handled.
    pub(crate) source: Option<Peer>,
    /// True during a full synchronization. Received changes are then not gossiped, because all other members already have them.
    pub(crate) is_quiet: bool,
    news: News,
    due: Option<Moment>,
    later: BTreeSet<u16>,
    later_due: Option<Moment>,
}

impl Rumors {
    pub(crate) fn add_peer(&mut self, peer: Peer, now: Moment) {
        if self.begin(now) {
            self.news.peers.insert(peer);
        }
    }

    /// Queues a change to this node's own description. It counts as a local change, even if a received message caused it.
    pub(crate) fn add_own(&mut self, peer: Peer, now: Moment) {
        let source = self.source.take();
        self.add_peer(peer, now);
        self.source = source;
    }

    pub(crate) fn add_key(&mut self, key: &str, now: Moment) {
        if self.begin(now) {
            self.news.keys.insert(key.into());
        }
    }

    /// Queues a record that this node wrote. It counts as a local change, even if a received message caused it.
    pub(crate) fn add_own_key(&mut self, key: &str, now: Moment) {
        let source = self.source.take();
        self.add_key(key, now);
        self.source = source;
    }

    pub(crate) fn add_number(&mut self, number: u16, spread: Spread, now: Moment) {
        match spread {
            Spread::Now => {
                if self.begin(now) {
                    self.later.remove(&number);
                    self.news.numbers.insert(number);
                }
            }
            Spread::Later => {
                self.later.insert(number);
                self.later_due.get_or_insert(now + RECOUNT_GOSSIP_DELAY);
            }
        }
    }

    /// Cancels the delayed gossip about a block number, because other nodes are already spreading it.
    pub(crate) fn drop_number(&mut self, number: u16) {
        self.later.remove(&number);
    }

    /// Starts or extends the current batch of changes. Returns false if the change should not be gossiped.
    fn begin(&mut self, now: Moment) -> bool {
        if self.is_quiet && self.source.is_some() {
            return false;
        }
        match self.due {
            None => {
                self.due = Some(now + BATCH_DELAY);
                self.news.source = self.source;
            }
            Some(_) if self.news.source != self.source => self.news.source = None,
            Some(_) => {}
        }
        true
    }

    /// Takes the changes that are due to be sent.
    pub(crate) fn take_due(&mut self, now: Moment) -> Option<News> {
        if self.later_due.is_some_and(|due| due <= now) {
            self.later_due = None;
            let later = mem::take(&mut self.later);
            if !later.is_empty() {
                self.due.get_or_insert(now);
                self.news.source = None;
                self.news.numbers.extend(later);
            }
        }
        self.due.filter(|due| *due <= now)?;
        self.due = None;
        Some(mem::take(&mut self.news))
    }

    /// Makes the current batch due immediately. Changes queued with [`Spread::Later`] keep their delay.
    pub(crate) fn hurry(&mut self, now: Moment) {
        self.due = self.due.map(|due| due.min(now));
    }

    pub(crate) fn deadline(&self) -> Option<Moment> {
        self.due.into_iter().chain(self.later_due).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Moment = Moment::from_secs(1);

    #[test]
    fn changes_are_batched_and_not_sent_back_to_their_only_source() {
        let [one, other] = ["n1", "n2"].map(|name| Peer::of(&name.parse().unwrap()));
        let mut rumors = Rumors { source: Some(one), ..Rumors::default() };
        rumors.add_key("a", SECOND);
        rumors.add_number(7, Spread::Now, SECOND);
        assert_eq!(rumors.take_due(SECOND), None);
        let news = rumors.take_due(rumors.deadline().unwrap()).unwrap();
        assert_eq!((news.keys.len(), news.numbers.len(), news.source), (1, 1, Some(one)));
        rumors.add_key("a", SECOND);
        rumors.source = Some(other);
        rumors.add_key("b", SECOND);
        rumors.hurry(SECOND);
        assert_eq!(rumors.take_due(SECOND).unwrap().source, None);
        rumors.is_quiet = true;
        rumors.add_key("c", SECOND);
        assert_eq!(rumors.deadline(), None);
        rumors.source = None;
        rumors.add_key("c", SECOND);
        assert!(rumors.take_due(2 * SECOND).is_some(), "local changes are still gossiped");
        rumors.source = Some(one);
        rumors.add_own(other, SECOND);
        assert!(rumors.deadline().is_some());
    }

    #[test]
    fn delayed_change_is_dropped_once_another_node_gossips_it() {
        let mut rumors = Rumors::default();
        [7, 8].into_iter().for_each(|number| rumors.add_number(number, Spread::Later, SECOND));
        rumors.drop_number(7);
        let due = rumors.deadline().unwrap();
        assert_eq!(rumors.take_due(due).unwrap().numbers, [8].into());
        assert_eq!(rumors.deadline(), None);
    }
}

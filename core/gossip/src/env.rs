//! The context that all parts of the mesh share: the current time, random numbers, and the queue of outgoing messages and
//! reports.

use std::mem;
use std::net::SocketAddr;

use chacha20::ChaCha20Rng;
use chacha20::rand_core::{Rng, SeedableRng};

use crate::life::Peer;
use crate::ring::message::RingMessage;
use crate::rumor::Rumors;
use crate::wire::Message;
use crate::{Drops, Moment, Now, Output};

/// The shortest and the longest interval before a request is retried.
const MIN_RETRY_INTERVAL: Moment = Moment::from_millis(200);
const MAX_RETRY_INTERVAL: Moment = Moment::from_secs(2);

/// Returns how long to wait for a reply, given the number of previous attempts (exponential backoff).
pub(crate) fn pause(tries: u32) -> Moment {
    (MIN_RETRY_INTERVAL * 2_u32.pow(tries.min(8))).min(MAX_RETRY_INTERVAL)
}

/// A seeded random number generator.
pub(crate) struct Random(ChaCha20Rng);

impl Random {
    pub(crate) fn new(seed: [u8; 32]) -> Random {
        Random(ChaCha20Rng::from_seed(seed))
    }

    pub(crate) fn bytes<const N: usize>(&mut self) -> [u8; N] {
        let mut bytes = [0; N];
        self.0.fill_bytes(&mut bytes);
        bytes
    }

    pub(crate) fn number(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a random duration that is shorter than `most`.
    pub(crate) fn time(&mut self, most: Moment) -> Moment {
        let millis = u64::try_from(most.as_millis()).unwrap_or(u64::MAX);
        Moment::from_millis(self.number() % millis.max(1))
    }

    /// Returns up to `most` items, chosen uniformly at random (reservoir sampling).
    pub(crate) fn choose<T>(&mut self, most: usize, items: impl IntoIterator<Item = T>) -> Vec<T> {
        let mut chosen: Vec<T> = Vec::new();
        for (before, item) in (0_u64..).zip(items) {
            if chosen.len() < most {
                chosen.push(item);
                continue;
            }
            let place = usize::try_from(self.number() % (before + 1)).unwrap_or(usize::MAX);
            if let Some(chosen) = chosen.get_mut(place) {
                *chosen = item;
            }
        }
        chosen
    }
}

/// How pending changes must be saved before the node sends its queued messages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Writes {
    /// Nothing needs to be saved first. Changes may be written later, in a batch.
    #[default]
    Later,
    /// All changes must be written first, but they need not survive a power failure.
    Now,
    /// All changes must be written first, and must survive a power failure.
    Durable,
}

/// The sender of a received message.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sender {
    pub(crate) peer: Peer,
    /// True if the message was relayed by other members, in which case the reply is relayed too.
    pub(crate) is_relayed: bool,
}

/// A queued action. Actions are carried out in order.
#[derive(Debug)]
pub(crate) enum Step {
    /// Sends a message to the given members. If `is_relayed` is set, it is also sent through other members.
    SendToMembers {
        to: Vec<Peer>,
        message: Message,
        is_relayed: bool,
    },
    /// Sends a message to an address, whichever node is there.
    Call(SocketAddr, Message),
    Report(Output),
}

/// The current time, the random number generator, and the queued actions.
pub(crate) struct Env {
    pub(crate) now: Now,
    pub(crate) random: Random,
    pub(crate) rumors: Rumors,
    pub(crate) drops: Drops,
    writes: Writes,
    steps: Vec<Step>,
}

impl Env {
    pub(crate) fn new(seed: [u8; 32], now: Now) -> Env {
        Env {
            now,
            random: Random::new(seed),
            rumors: Rumors::default(),
            drops: Drops::default(),
            writes: Writes::Later,
            steps: Vec::new(),
        }
    }

    /// Requires pending changes to be saved at least as strictly as `writes` before the queued actions are carried out.
    pub(crate) fn write(&mut self, writes: Writes) {
        self.writes = self.writes.max(writes);
    }

    /// Queues an output for the agent.
    pub(crate) fn report(&mut self, output: Output) {
        self.steps.push(Step::Report(output));
    }

    /// Sends a message directly to the given members.
    pub(crate) fn tell(&mut self, to: Vec<Peer>, message: Message) {
        self.steps.push(Step::SendToMembers { to, message, is_relayed: false });
    }

    /// Replies to a sender, through relays if its message was relayed.
    pub(crate) fn reply(&mut self, Sender { peer, is_relayed }: Sender, message: Message) {
        self.steps.push(Step::SendToMembers { to: vec![peer], message, is_relayed });
    }

    /// Sends a message to an address.
    pub(crate) fn call(&mut self, to: SocketAddr, message: Message) {
        self.steps.push(Step::Call(to, message));
    }

    /// Sends a ring request to a member. Retries are also relayed through other members, in case the member is not directly
    /// reachable.
    pub(crate) fn ask(&mut self, to: Peer, message: RingMessage, tries: u32) {
        self.answer(Sender { peer: to, is_relayed: tries > 0 }, message);
    }

    /// Replies to a ring message. Pending changes are written to disk before the reply is sent.
    pub(crate) fn answer(&mut self, to: Sender, message: RingMessage) {
        self.write(Writes::Now);
        self.reply(to, Message::Ring(message));
    }

    /// Returns the write requirement and the queued actions, and resets both.
    pub(crate) fn take_steps(&mut self) -> (Writes, Vec<Step>) {
        (mem::take(&mut self.writes), mem::take(&mut self.steps))
    }
}

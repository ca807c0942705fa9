//! What the parts of the mesh share: time and random numbers come in, messages and reports go out.

use std::mem;
use std::net::SocketAddr;

use chacha20::ChaCha20Rng;
use chacha20::rand_core::{Rng, SeedableRng};

use crate::life::Peer;
use crate::ring::message::RingMessage;
use crate::rumor::Rumors;
use crate::wire::Message;
use crate::{Drops, Moment, Now, Output};

/// The shortest and the longest time until a question is repeated.
const FIRST_PAUSE: Moment = Moment::from_millis(200);
const LONGEST_PAUSE: Moment = Moment::from_secs(2);

/// How long to wait for an answer after so many tries before this one.
pub(crate) fn pause(tries: u32) -> Moment {
    (FIRST_PAUSE * 2_u32.pow(tries.min(8))).min(LONGEST_PAUSE)
}

/// Random numbers.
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

    /// A time up to this one.
    pub(crate) fn time(&mut self, most: Moment) -> Moment {
        let millis = u64::try_from(most.as_millis()).unwrap_or(u64::MAX);
        Moment::from_millis(self.number() % millis.max(1))
    }

    /// Some of the items, each as probable as the others.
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

/// What has to be on the disk before anything that follows leaves the node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Writes {
    /// Nothing: it may be written a little later, with more.
    #[default]
    Later,
    /// Everything, but a loss of power may undo it.
    Now,
    /// Everything, for good.
    Durable,
}

/// Who has sent a message.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sender {
    pub(crate) peer: Peer,
    /// It came through other members, so the answer goes through others, too.
    pub(crate) is_relayed: bool,
}

/// Something that has to be done when everything before it was done.
#[derive(Debug)]
pub(crate) enum Step {
    /// Sends a message to some members, through others as well if it `is_relayed`.
    Tell {
        to: Vec<Peer>,
        message: Message,
        is_relayed: bool,
    },
    /// Sends a message to whoever is at an address.
    Call(SocketAddr, Message),
    Report(Output),
}

/// Time, random numbers, and what has to be done.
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

    /// Whatever follows waits for the disk.
    pub(crate) fn write(&mut self, writes: Writes) {
        self.writes = self.writes.max(writes);
    }

    /// Reports something to the agent.
    pub(crate) fn report(&mut self, output: Output) {
        self.steps.push(Step::Report(output));
    }

    /// Sends a message to some members.
    pub(crate) fn tell(&mut self, to: Vec<Peer>, message: Message) {
        self.steps.push(Step::Tell { to, message, is_relayed: false });
    }

    /// Sends a message the same way as another one has come.
    pub(crate) fn reply(&mut self, Sender { peer, is_relayed }: Sender, message: Message) {
        self.steps.push(Step::Tell { to: vec![peer], message, is_relayed });
    }

    /// Sends a message to an address.
    pub(crate) fn call(&mut self, to: SocketAddr, message: Message) {
        self.steps.push(Step::Call(to, message));
    }

    /// Asks a member something of the ring; from the second try on also through others, as it may not be reached directly.
    pub(crate) fn ask(&mut self, to: Peer, message: RingMessage, tries: u32) {
        self.answer(Sender { peer: to, is_relayed: tries > 0 }, message);
    }

    /// Answers a message of the ring. What the answer says is on the disk before.
    pub(crate) fn answer(&mut self, to: Sender, message: RingMessage) {
        self.write(Writes::Now);
        self.reply(to, Message::Ring(message));
    }

    /// What has to be done, and what has to be written before.
    pub(crate) fn take_steps(&mut self) -> (Writes, Vec<Step>) {
        (mem::take(&mut self.writes), mem::take(&mut self.steps))
    }
}

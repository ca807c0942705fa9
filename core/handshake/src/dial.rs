//! The state of an outgoing handshake, in which this node is the initiator.

use std::net::SocketAddr;
use std::time::Duration;

use tartan_model::PublicKey;

use crate::Moment;
use crate::config::Config;
use crate::exchange::{Caller, Channel};
use crate::failure::Failure;
use crate::packet::{Call, Cookie, Packet};
use crate::payload::Offer;
use crate::random::{self, Source};
use crate::resend::Resend;

/// How long the peer may stay silent before a failure is reported. Retransmission continues afterwards.
const NO_ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the peer has to confirm the handshake with message 4.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);

/// A handshake that this node initiated.
pub(crate) struct Dial {
    /// The handshake's id, which both sides use.
    pub(crate) id: u64,
    /// The password lines being tried: the line in this node's file, and the line in the peer's file.
    pub(crate) lines: (u8, u8),
    to: SocketAddr,
    pub(crate) is_trial: bool,
    since: Moment,
    /// `None` if the peer sent an invalid message.
    stage: Option<Stage>,
    /// The last datagram sent, kept for retransmission.
    datagram: Vec<u8>,
    resend: Resend,
}

enum Stage {
    /// Message 1 was sent. It is kept because it may have to be sent again with a cookie.
    Called { caller: Box<Caller>, message: Vec<u8> },
    /// Message 3 was sent, with this offer.
    Proven { channel: Box<Channel>, offer: Box<Offer> },
}

impl Dial {
    /// Starts a handshake.
    pub(crate) fn new(
        config: &Config,
        to: SocketAddr,
        lines: (u8, u8),
        is_trial: bool,
        random: &mut dyn Source,
        now: Moment,
    ) -> Option<Dial> {
        let id = random::number(random);
        let (caller, message) = Caller::new(&config.credentials(lines.0)?, random).ok()?;
        let mut dial = Dial {
            id,
            lines,
            to,
            is_trial,
            since: now,
            stage: Some(Stage::Called { caller: Box::new(caller), message }),
            datagram: Vec::new(),
            resend: Resend::new(now),
        };
        dial.call(config, &Cookie::default(), now);
        Some(dial)
    }

    /// Queues message 1 with the given cookie, which is all zeros until the peer has sent one.
    pub(crate) fn call(&mut self, config: &Config, cookie: &Cookie, now: Moment) {
        if let Some(Stage::Called { message, .. }) = &self.stage {
            let call = Call {
                is_trial: self.is_trial,
                line: self.lines.1,
                cookie,
                cluster: config.cluster.as_str().as_bytes(),
                noise: message,
            };
            self.datagram = Packet::Call(call).encode(self.id);
            self.resend = Resend::new(now);
        }
    }

    /// Returns true if this handshake may take precedence over one that the peer starts at the same time. An unanswered
    /// handshake loses precedence after a while, because one direction may be blocked.
    pub(crate) fn has_precedence(&self, now: Moment) -> bool {
        self.is_proven() || now < self.since + NO_ANSWER_TIMEOUT
    }

    /// Retransmits soon. Called when the peer has just become reachable and may have missed earlier messages.
    pub(crate) fn hurry(&mut self, now: Moment) {
        self.resend.hurry(now);
    }

    /// Returns true if message 3 was sent.
    pub(crate) fn is_proven(&self) -> bool {
        matches!(self.stage, Some(Stage::Proven { .. }))
    }

    /// Reads message 2. If `check` accepts the peer's static key, queues message 3 with the offer.
    pub(crate) fn prove(
        &mut self,
        message: &[u8],
        offer: Offer,
        check: impl FnOnce(PublicKey) -> Result<(), Failure>,
        now: Moment,
    ) -> Result<(), Failure> {
        let (mut caller, call) = match self.stage.take() {
            Some(Stage::Called { caller, message }) => (caller, message),
            other => {
                self.stage = other;
                return Ok(());
            }
        };
        match caller.read(message) {
            Ok(key) => check(key)?,
            Err(_) if caller.is_over() => return Err(Failure::OtherNode),
            Err(_) => {
                self.stage = Some(Stage::Called { caller, message: call });
                return Ok(());
            }
        }
        let (channel, message) = caller.finish(&offer.encode()).map_err(|_| Failure::OtherNode)?;
        self.stage = Some(Stage::Proven { channel: Box::new(channel), offer: Box::new(offer) });
        self.datagram = Packet::Proof(&message).encode(self.id);
        self.since = now;
        self.resend = Resend::new(now);
        Ok(())
    }

    /// Reads message 4. Returns the channel, this node's offer and the peer's.
    pub(crate) fn finish(&mut self, message: &[u8]) -> Option<(Channel, Offer, Offer)> {
        let Some(Stage::Proven { channel, .. }) = &mut self.stage else { return None };
        let peer = Offer::decode(&channel.open(0, message).ok()?)?;
        match self.stage.take()? {
            Stage::Proven { channel, offer } => Some((*channel, *offer, peer)),
            Stage::Called { .. } => None,
        }
    }

    /// Returns the destination and the datagram if a transmission is due.
    pub(crate) fn send(&mut self, now: Moment) -> Option<(SocketAddr, Vec<u8>)> {
        self.resend.is_due(now).then(|| (self.to, self.datagram.clone()))
    }

    /// Returns true if the peer has been silent for long enough to report a failure.
    pub(crate) fn is_silent(&self, now: Moment) -> bool {
        now >= self.since + NO_ANSWER_TIMEOUT
    }

    /// Returns true if the handshake has timed out. Except in a password test, message 1 is retransmitted indefinitely, so that
    /// the peer is found as soon as it answers.
    pub(crate) fn is_over(&self, now: Moment) -> bool {
        (self.is_proven() || self.is_trial) && now >= self.since + CONFIRMATION_TIMEOUT
    }

    /// Returns the time of the next retransmission or timeout.
    pub(crate) fn due(&self, now: Moment) -> Moment {
        let silences = [NO_ANSWER_TIMEOUT, CONFIRMATION_TIMEOUT].map(|silence| self.since + silence);
        silences.into_iter().filter(|at| *at > now).fold(self.resend.at, Moment::min)
    }
}

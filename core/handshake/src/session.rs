//! What two nodes have after a handshake: keys, and a channel on which they agree on how to use them.

use std::net::SocketAddr;
use std::time::Duration;

use tartan_model::Encryption;

use crate::Moment;
use crate::exchange::Channel;
use crate::keys::Agreement;
use crate::packet::Packet;
use crate::password::PasswordKey;
use crate::payload::{Report, Sends, SideState};
use crate::resend::Resend;

/// How long a peer may take to show that it still has the keys.
const PROOF: Duration = Duration::from_secs(10);

/// One session with a peer.
pub(crate) struct Session {
    /// The id of the handshake.
    pub(crate) id: u64,
    /// Where the last message of the peer came from.
    pub(crate) address: SocketAddr,
    pub(crate) agreement: Agreement,
    /// The password that the keys came from.
    pub(crate) password: PasswordKey,
    pub(crate) since: Moment,
    /// Message 4 as a datagram, until the peer uses the session. Only if the peer has called.
    pub(crate) confirmation: Option<Vec<u8>>,
    /// What the peer does.
    pub(crate) peer: SideState,
    /// Since when the peer sends no packets in clear.
    pub(crate) sealed_since: Option<Moment>,
    /// When the keys are forgotten.
    pub(crate) ends: Option<Moment>,
    /// Since when this side will never use the keys again.
    pub(crate) closed: Option<Moment>,
    /// Since when the peer has been asked whether it still has the keys.
    doubted: Option<Moment>,
    channel: Channel,
    told: Told,
    /// The number of the peer's last report; 0 if there was none.
    heard: u32,
    owes_answer: bool,
}

/// What this side has told the peer.
struct Told {
    state: Option<SideState>,
    /// The number of that report.
    number: u32,
    /// The number of the first report with the present wish for encryption.
    encryption_since: u32,
    acknowledged: u32,
    resend: Resend,
}

impl Session {
    /// A session that begins now. `encryption` is what the peer wants.
    pub(crate) fn new(
        (address, id): (SocketAddr, u64),
        channel: Channel,
        agreement: Agreement,
        password: PasswordKey,
        encryption: Encryption,
        now: Moment,
    ) -> Session {
        let told =
            Told { state: None, number: 0, encryption_since: 0, acknowledged: 0, resend: Resend::new(now) };
        Session {
            id,
            address,
            agreement,
            password,
            since: now,
            confirmation: None,
            peer: SideState { encryption, sends: Sends::Either, refuses_plain: false, closes: false },
            sealed_since: None,
            ends: None,
            closed: None,
            doubted: None,
            channel,
            told,
            heard: 0,
            owes_answer: false,
        }
    }

    /// The number by which this node finds the keys. No other session has it.
    pub(crate) fn spi(&self) -> u32 {
        self.agreement.keys.receive.spi
    }

    /// Whether the peer has called, and has not yet used the session.
    pub(crate) fn is_pending(&self) -> bool {
        self.confirmation.is_some()
    }

    /// Whether the peer has reported anything.
    pub(crate) fn has_heard(&self) -> bool {
        self.heard > 0
    }

    /// Whether either side wants packets encrypted, or may refuse others.
    pub(crate) fn is_wanted(&self, own: Encryption) -> bool {
        let wish = own.max(self.peer.encryption);
        wish > Encryption::Off || self.peer.refuses_plain || !self.has_heard()
    }

    /// Whether both sides may still use the keys.
    pub(crate) fn is_open(&self) -> bool {
        self.closed.is_none() && !self.peer.closes
    }

    /// Whether the peer knows what this side wants.
    pub(crate) fn is_wish_known(&self) -> bool {
        self.told.encryption_since > 0 && self.told.acknowledged >= self.told.encryption_since
    }

    /// Whether the peer knows what this side does.
    pub(crate) fn is_state_known(&self) -> bool {
        self.told.acknowledged >= self.told.number
    }

    /// Asks the peer whether it still has the keys.
    pub(crate) fn doubt(&mut self, now: Moment) {
        if self.doubted.is_none() {
            self.doubted = Some(now);
            self.told.number += 1;
            self.told.resend = Resend::new(now);
        }
    }

    /// The peer has the keys, or will have others.
    pub(crate) fn trust(&mut self) {
        self.doubted = None;
    }

    /// When the peer has lost the keys, unless it reports something before.
    pub(crate) fn lost_at(&self) -> Option<Moment> {
        self.doubted.map(|since| since + PROOF)
    }

    /// Reads a sealed report. Returns whether it was one.
    pub(crate) fn hear(&mut self, counter: u64, sealed: &[u8], from: SocketAddr, now: Moment) -> bool {
        let payload = self.channel.open(counter, sealed).ok();
        let Some(report) = payload.and_then(|payload| Report::decode(&payload)) else { return false };
        self.trust();
        self.address = from;
        self.peer = report.state;
        self.sealed_since = (self.peer.sends == Sends::Sealed).then(|| self.sealed_since.unwrap_or(now));
        self.heard = report.number;
        self.told.acknowledged = self.told.acknowledged.max(report.acknowledges);
        self.owes_answer |= report.wants_answer;
        true
    }

    /// Returns a report if the peer does not know this state, or waits for an answer.
    pub(crate) fn report(&mut self, state: SideState, now: Moment) -> Option<Vec<u8>> {
        let told = &mut self.told;
        if told.state != Some(state) {
            told.number += 1;
            if told.state.is_none_or(|before| before.encryption != state.encryption) {
                told.encryption_since = told.number;
            }
            told.state = Some(state);
            told.resend = Resend::new(now);
        }
        let wants_answer = told.acknowledged < told.number;
        let is_due = wants_answer && told.resend.is_due(now);
        if !is_due && !self.owes_answer {
            return None;
        }
        self.owes_answer = false;
        let report = Report { number: told.number, acknowledges: self.heard, wants_answer, state };
        let (counter, sealed) = self.channel.seal(&report.encode()).ok()?;
        Some(Packet::Report(counter, &sealed).encode(self.id))
    }

    /// When a report is sent again.
    pub(crate) fn due(&self) -> Option<Moment> {
        (!self.is_state_known()).then_some(self.told.resend.at)
    }
}

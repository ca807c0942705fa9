//! A session between two nodes: the keys from a handshake, and an encrypted channel on which the nodes coordinate their use.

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

/// How long a peer has to prove that it still has the keys.
const KEY_PROOF_TIMEOUT: Duration = Duration::from_secs(10);

/// One session with a peer.
pub(crate) struct Session {
    /// The id of the handshake.
    pub(crate) id: u64,
    /// The source address of the peer's last message.
    pub(crate) address: SocketAddr,
    pub(crate) agreement: Agreement,
    /// The key of the password that authenticated this session.
    pub(crate) password: PasswordKey,
    pub(crate) since: Moment,
    /// Message 4 as a datagram. It is set only if the peer initiated the session, and only until the peer uses the session.
    pub(crate) confirmation: Option<Vec<u8>>,
    /// The state that the peer last reported.
    pub(crate) peer: SideState,
    /// The time since which the peer has sent only encrypted packets.
    pub(crate) sealed_since: Option<Moment>,
    /// When the keys will be discarded.
    pub(crate) ends: Option<Moment>,
    /// When this side decided never to use the keys again.
    pub(crate) closed: Option<Moment>,
    /// When this node started asking the peer whether it still has the keys.
    doubted: Option<Moment>,
    channel: Channel,
    sent_report: SentReport,
    /// The number of the peer's last report, or 0 if none has arrived.
    heard: u32,
    owes_answer: bool,
}

/// The state that this node last reported to the peer, and the progress of its acknowledgment.
struct SentReport {
    state: Option<SideState>,
    /// The number of the last report sent.
    number: u32,
    /// The number of the first report that contained the current encryption setting.
    encryption_since: u32,
    acknowledged: u32,
    resend: Resend,
}

impl Session {
    /// Creates a session that starts now. `encryption` is the peer's setting.
    pub(crate) fn new(
        (address, id): (SocketAddr, u64),
        channel: Channel,
        agreement: Agreement,
        password: PasswordKey,
        encryption: Encryption,
        now: Moment,
    ) -> Session {
        let sent_report = SentReport {
            state: None,
            number: 0,
            encryption_since: 0,
            acknowledged: 0,
            resend: Resend::new(now),
        };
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
            sent_report,
            heard: 0,
            owes_answer: false,
        }
    }

    /// Returns the Security Parameter Index of incoming packets. It is unique among this node's sessions.
    pub(crate) fn spi(&self) -> u32 {
        self.agreement.keys.receive.spi
    }

    /// Returns true if the peer initiated this session and has not used it yet.
    pub(crate) fn is_pending(&self) -> bool {
        self.confirmation.is_some()
    }

    /// Returns true if at least one report from the peer has arrived.
    pub(crate) fn has_heard(&self) -> bool {
        self.heard > 0
    }

    /// Returns true if either side wants encryption, or if the peer may be dropping unencrypted packets.
    pub(crate) fn is_wanted(&self, own: Encryption) -> bool {
        let wish = own.max(self.peer.encryption);
        wish > Encryption::Off || self.peer.refuses_plain || !self.has_heard()
    }

    /// Returns true if neither side has closed the session.
    pub(crate) fn is_open(&self) -> bool {
        self.closed.is_none() && !self.peer.closes
    }

    /// Returns true if the peer has acknowledged this node's current encryption setting.
    pub(crate) fn is_setting_acknowledged(&self) -> bool {
        self.sent_report.encryption_since > 0
            && self.sent_report.acknowledged >= self.sent_report.encryption_since
    }

    /// Returns true if the peer has acknowledged this node's latest report.
    pub(crate) fn is_state_known(&self) -> bool {
        self.sent_report.acknowledged >= self.sent_report.number
    }

    /// Asks the peer whether it still has the keys.
    pub(crate) fn verify_peer_has_keys(&mut self, now: Moment) {
        if self.doubted.is_none() {
            self.doubted = Some(now);
            self.sent_report.number += 1;
            self.sent_report.resend = Resend::new(now);
        }
    }

    /// Stops checking whether the peer still has the keys, because it has answered or new keys were negotiated.
    pub(crate) fn trust(&mut self) {
        self.doubted = None;
    }

    /// Returns the deadline after which the peer is assumed to have lost the keys, unless a report arrives first.
    pub(crate) fn lost_at(&self) -> Option<Moment> {
        self.doubted.map(|since| since + KEY_PROOF_TIMEOUT)
    }

    /// Handles an encrypted report. Returns true if the report was valid.
    pub(crate) fn hear(&mut self, counter: u64, sealed: &[u8], from: SocketAddr, now: Moment) -> bool {
        let payload = self.channel.open(counter, sealed).ok();
        let Some(report) = payload.and_then(|payload| Report::decode(&payload)) else { return false };
        self.trust();
        self.address = from;
        self.peer = report.state;
        self.sealed_since = (self.peer.sends == Sends::Sealed).then(|| self.sealed_since.unwrap_or(now));
        self.heard = report.number;
        self.sent_report.acknowledged = self.sent_report.acknowledged.max(report.acknowledges);
        self.owes_answer |= report.wants_answer;
        true
    }

    /// Returns a report datagram if the peer has not acknowledged `state` and a transmission is due, or if the peer is waiting
    /// for an acknowledgment.
    pub(crate) fn report(&mut self, state: SideState, now: Moment) -> Option<Vec<u8>> {
        let sent_report = &mut self.sent_report;
        if sent_report.state != Some(state) {
            sent_report.number += 1;
            if sent_report.state.is_none_or(|before| before.encryption != state.encryption) {
                sent_report.encryption_since = sent_report.number;
            }
            sent_report.state = Some(state);
            sent_report.resend = Resend::new(now);
        }
        let wants_answer = sent_report.acknowledged < sent_report.number;
        let is_due = wants_answer && sent_report.resend.is_due(now);
        if !is_due && !self.owes_answer {
            return None;
        }
        self.owes_answer = false;
        let report = Report { number: sent_report.number, acknowledges: self.heard, wants_answer, state };
        let (counter, sealed) = self.channel.seal(&report.encode()).ok()?;
        Some(Packet::Report(counter, &sealed).encode(self.id))
    }

    /// Returns when the unacknowledged report must be retransmitted.
    pub(crate) fn due(&self) -> Option<Moment> {
        (!self.is_state_known()).then_some(self.sent_report.resend.at)
    }
}

//! The payload of probe frames. It is padded so that the datagram has the size being tested.

use std::time::Duration;

use crate::Moment;

/// Length of a probe without padding, in bytes.
pub(crate) const LENGTH: usize = 19;

/// A probe request, or the reply, which repeats the request's fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Probe {
    pub(crate) is_answer: bool,
    /// The length of the request's datagram.
    pub(crate) size: u16,
    /// A random value that keeps off-path attackers from forging replies.
    pub(crate) token: u64,
    /// The time at which the request was sent, with microsecond precision.
    pub(crate) sent: Moment,
}

impl Probe {
    pub(crate) fn encode(&self) -> [u8; LENGTH] {
        let sent = u64::try_from(self.sent.as_micros()).unwrap_or(u64::MAX);
        let mut bytes = [0; LENGTH];
        bytes[0] = self.is_answer.into();
        bytes[1..3].copy_from_slice(&self.size.to_be_bytes());
        bytes[3..11].copy_from_slice(&self.token.to_be_bytes());
        bytes[11..19].copy_from_slice(&sent.to_be_bytes());
        bytes
    }

    pub(crate) fn decode(content: &[u8]) -> Option<Probe> {
        let [is_answer, high, low, rest @ ..] = content.first_chunk::<LENGTH>()?;
        let (token, sent) = rest.split_first_chunk::<8>()?;
        Some(Probe {
            is_answer: *is_answer != 0,
            size: u16::from_be_bytes([*high, *low]),
            token: u64::from_be_bytes(*token),
            sent: Duration::from_micros(u64::from_be_bytes(*sent.first_chunk()?)),
        })
    }
}

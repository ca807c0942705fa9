//! The send queue for probes, handshakes and datagrams that are relayed for other nodes.

use std::net::SocketAddr;

use crate::send_batch::{Datagrams, MAX_BYTES, MAX_FRAMES, Wire};

/// Datagrams that are queued until the engine flushes. Consecutive datagrams with the same size and destination are sent with
/// one system call.
#[derive(Debug, Default)]
pub(crate) struct Outbox(Vec<Waiting>);

#[derive(Debug)]
struct Waiting {
    to: SocketAddr,
    ecn: u8,
    /// The length of each datagram except the last.
    size: usize,
    bytes: Vec<u8>,
}

impl Outbox {
    pub(crate) fn push(&mut self, to: SocketAddr, ecn: u8, datagram: &[u8]) {
        match self.0.last_mut().filter(|last| last.takes(to, ecn, datagram.len())) {
            Some(last) => last.bytes.extend_from_slice(datagram),
            None => self.0.push(Waiting { to, ecn, size: datagram.len(), bytes: datagram.to_vec() }),
        }
    }

    /// Sends all queued datagrams. A datagram that is too large for the link is dropped, and its sender just gets no reply.
    pub(crate) fn send(&mut self, wire: &mut Wire<'_>) {
        for Waiting { to, ecn, size, bytes } in self.0.drain(..) {
            wire(&Datagrams { to, ecn, size, bytes: &bytes });
        }
    }
}

impl Waiting {
    fn takes(&self, to: SocketAddr, ecn: u8, length: usize) -> bool {
        let has_room = self.bytes.len() + length <= MAX_BYTES && self.bytes.len() < MAX_FRAMES * self.size;
        // Only the last datagram of a batch may be shorter than the others.
        let is_open = self.bytes.len().is_multiple_of(self.size) && (1..=self.size).contains(&length);
        (to, ecn) == (self.to, self.ecn) && has_room && is_open
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn datagrams_of_one_size_are_batched() {
        let [one, other] = [1, 2].map(|last| SocketAddr::from(([192, 0, 2, last], 8473)));
        let mut outbox = Outbox::default();
        for (to, ecn, length) in
            [(one, 0, 5), (one, 0, 5), (one, 0, 3), (one, 0, 3), (other, 0, 3), (other, 3, 3), (other, 3, 4)]
        {
            outbox.push(to, ecn, &vec![7; length]);
        }
        (0..100).for_each(|_| outbox.push(one, 0, &[7; 1400]));
        let mut calls = Vec::new();
        outbox.send(&mut |datagrams| {
            calls.push((datagrams.size, datagrams.bytes.len()));
            true
        });
        assert_eq!(calls[..5], [(5, 13), (3, 3), (3, 3), (3, 3), (4, 4)]);
        assert_eq!(calls[5..], [(1400, 46 * 1400), (1400, 46 * 1400), (1400, 8 * 1400)]);
    }
}

//! Batches of frames that are sent with one system call (UDP GSO).

use std::net::SocketAddr;

/// Maximum number of peers for which frames can be queued at the same time.
pub const MAX_SEND_BATCHES: usize = 8;
/// Maximum number of frames per system call that all kernels support (`UDP_MAX_SEGMENTS`, include/linux/udp.h).
pub(crate) const MAX_FRAMES: usize = 64;
/// Maximum number of bytes per system call, for both address families: the largest UDP payload of an IPv4 packet.
pub(crate) const MAX_BYTES: usize = 65_507;

/// Datagrams to one address that are sent with one system call (`UDP_SEGMENT`, udp(7)).
#[derive(Debug, Clone, Copy)]
pub struct Datagrams<'a> {
    /// The destination address.
    pub to: SocketAddr,
    /// The ECN field of their IP headers.
    pub ecn: u8,
    /// The length of each datagram. The last one may be shorter.
    pub size: usize,
    /// The datagrams, concatenated.
    pub bytes: &'a [u8],
}

/// A callback that sends datagrams. It returns false if they are too large for the outgoing link.
pub type Wire<'a> = dyn FnMut(&Datagrams<'_>) -> bool + 'a;

/// A batch of frames that are queued for one peer.
#[derive(Debug)]
pub(crate) struct SendBatch {
    /// The index of the peer.
    pub(crate) peer: usize,
    /// True if the link rejected frames as too large.
    pub(crate) is_refused: bool,
    to: SocketAddr,
    ecn: u8,
    size: usize,
    length: usize,
    bytes: Vec<u8>,
}

impl Default for SendBatch {
    fn default() -> SendBatch {
        let to = SocketAddr::from(([0; 4], 0));
        SendBatch { peer: 0, is_refused: false, to, ecn: 0, size: 0, length: 0, bytes: Vec::new() }
    }
}

impl SendBatch {
    /// Returns true if no frames are queued and no rejection remains to be reported to the peer's path.
    pub(crate) fn is_free(&self) -> bool {
        self.length == 0 && !self.is_refused
    }

    /// Appends space for a frame and returns it. The queued frames are sent first if the new frame cannot join their batch.
    /// Returns `None` if `length` exceeds the maximum datagram size.
    pub(crate) fn add(
        &mut self,
        length: usize,
        to: SocketAddr,
        ecn: u8,
        wire: &mut Wire<'_>,
    ) -> Option<&mut [u8]> {
        // Only the last frame may be shorter than the others.
        let is_open = self.length > 0 && self.length.is_multiple_of(self.size) && length <= self.size;
        let has_room = self.length + length <= MAX_BYTES && self.length < MAX_FRAMES * self.size;
        if !is_open || !has_room || (to, ecn) != (self.to, self.ecn) {
            self.send(wire);
            (self.to, self.ecn, self.size) = (to, ecn, length);
        }
        if self.bytes.is_empty() {
            self.bytes = vec![0; MAX_BYTES];
        }
        let room = self.bytes.get_mut(self.length..self.length + length)?;
        self.length += length;
        Some(room)
    }

    /// Marks the end of a packet. A batch that is more than half full is sent now, so that the next super-packet is not split
    /// across two batches.
    pub(crate) fn end_packet(&mut self, wire: &mut Wire<'_>) {
        if self.length > MAX_BYTES / 2 {
            self.send(wire);
        }
    }

    /// Sends the queued frames.
    pub(crate) fn send(&mut self, wire: &mut Wire<'_>) {
        let SendBatch { to, ecn, size, length, .. } = *self;
        if let Some(bytes) = self.bytes.get(..length).filter(|bytes| !bytes.is_empty()) {
            self.is_refused |= !wire(&Datagrams { to, ecn, size, bytes });
            self.length = 0;
        }
    }
}

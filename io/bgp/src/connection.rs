//! One TCP connection with a peer.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, TcpStream};
use std::time::Duration;

/// Maximum number of bytes per read.
const CHUNK: usize = 1 << 16;
/// Maximum number of bytes in the send queue. If more accumulate, the peer has stopped reading.
const MAX_UNSENT: usize = 64 << 20;
/// How long a peer may read none of the queued data (the send hold timer, RFC 9687). Such a peer can still send keepalives, so
/// the normal hold timer would not expire.
const SEND_HOLD_TIME: Duration = Duration::from_secs(480);

/// A TCP connection with its send queue.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) peer: IpAddr,
    pub(crate) stream: TcpStream,
    /// True until the TCP handshake completes.
    pub(crate) is_connecting: bool,
    /// True if the connection is to be closed once the send queue is empty.
    pub(crate) is_closing: bool,
    unsent: Vec<u8>,
    /// The time at which the socket last accepted queued data.
    taken_at: Duration,
}

impl Connection {
    pub(crate) fn new(peer: IpAddr, stream: TcpStream, is_connecting: bool) -> Connection {
        // Disable Nagle's algorithm. Otherwise a short message would wait for the previous one's ACK, and the last one could be
        // lost on close.
        let _ = stream.set_nodelay(true);
        let (unsent, taken_at) = (Vec::new(), Duration::ZERO);
        Connection { peer, stream, is_connecting, is_closing: false, unsent, taken_at }
    }

    /// Returns true if the socket must be polled for writability.
    pub(crate) fn wants_to_write(&self) -> bool {
        self.is_connecting || !self.unsent.is_empty()
    }

    /// Returns true if the connection can be dropped: it is closing, and either all data is sent or the peer has stopped
    /// reading.
    pub(crate) fn is_over(&self, now: Duration) -> bool {
        self.is_closing && (!self.wants_to_write() || self.is_stuck(now))
    }

    fn is_stuck(&self, now: Duration) -> bool {
        now > self.taken_at + SEND_HOLD_TIME
    }

    /// Sends bytes, and queues those that the socket does not accept yet.
    ///
    /// # Errors
    /// Fails if the connection is broken or the peer has stopped reading.
    pub(crate) fn send(&mut self, bytes: &[u8], now: Duration) -> io::Result<()> {
        if self.unsent.is_empty() {
            self.taken_at = now;
        }
        if self.unsent.len() + bytes.len() > MAX_UNSENT || self.is_stuck(now) {
            return Err(ErrorKind::TimedOut.into());
        }
        self.unsent.extend_from_slice(bytes);
        self.flush(now)
    }

    /// Writes as much queued data as the socket accepts.
    ///
    /// # Errors
    /// Fails if the connection is broken.
    pub(crate) fn flush(&mut self, now: Duration) -> io::Result<()> {
        let mut sent = 0;
        let outcome = loop {
            let rest = self.unsent.get(sent..).unwrap_or_default();
            if rest.is_empty() {
                break Ok(());
            }
            match self.stream.write(rest) {
                Ok(written) => sent += written,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => break Ok(()),
                Err(error) => break Err(error),
            }
        };
        if sent > 0 {
            self.unsent.drain(..sent);
            self.taken_at = now;
        }
        outcome
    }

    /// Reads the available data. Returns an empty vector if there is none, and `None` at the end of the stream.
    ///
    /// # Errors
    /// Fails if the connection is broken.
    pub(crate) fn read(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut chunk = vec![0; CHUNK];
        match self.stream.read(&mut chunk) {
            Ok(0) => Ok(None),
            Ok(read) => {
                chunk.truncate(read);
                Ok(Some(chunk))
            }
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                Ok(Some(Vec::new()))
            }
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn a_peer_that_stops_reading_is_disconnected() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        stream.set_nonblocking(true).unwrap();
        let (_peer, address) = listener.accept().unwrap();
        let mut connection = Connection::new(address.ip(), stream, false);
        for hours in 1..4 {
            connection.send(b"x", hours * HOUR).unwrap();
        }
        // Send more data than both sockets can buffer. The kernel may still accept some of the remaining data later.
        connection.send(&vec![0; MAX_UNSENT / 2], 4 * HOUR).unwrap();
        assert!((5..1000).any(|hours| connection.send(b"x", hours * HOUR).is_err()));
        connection.is_closing = true;
        assert!(connection.is_over(1000 * HOUR), "a stuck connection must close despite unsent data");
    }
}

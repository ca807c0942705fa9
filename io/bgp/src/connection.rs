//! One TCP connection with a peer.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, TcpStream};
use std::time::Duration;

use socket2::SockRef;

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
    has_received: bool,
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
        Connection { peer, stream, is_connecting, is_closing: false, has_received: false, unsent, taken_at }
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
        if !self.has_received {
            // Until the peer answers, close with a reset. If TTL security drops the peer's ACKs, a FIN would wait behind the
            // unacknowledged OPEN, and BIRD would reject new connections until its hold timer expires.
            SockRef::from(&self.stream).set_linger(Some(Duration::ZERO))?;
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
                if !self.has_received {
                    self.has_received = true;
                    SockRef::from(&self.stream).set_linger(None)?;
                }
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
    use std::os::fd::AsFd;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    /// Returns a blocking connection, and the peer's end of it.
    fn connect() -> (Connection, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (peer, address) = listener.accept().unwrap();
        peer.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        (Connection::new(address.ip(), stream, false), peer)
    }

    #[test]
    fn a_peer_whose_packets_are_dropped_gets_a_reset() {
        let (mut connection, mut peer) = connect();
        crate::sys::set_min_ttl(connection.stream.as_fd(), connection.peer, 255).unwrap();
        connection.send(b"open", HOUR).unwrap();
        drop(connection);
        assert_eq!(peer.read_to_end(&mut Vec::new()).unwrap_err().kind(), ErrorKind::ConnectionReset);
    }

    #[test]
    fn a_peer_that_has_answered_gets_all_data_and_a_fin() {
        let (mut connection, mut peer) = connect();
        connection.send(b"open ", HOUR).unwrap();
        peer.write_all(b"x").unwrap();
        assert_eq!(connection.read().unwrap().unwrap(), b"x");
        connection.send(b"cease", HOUR).unwrap();
        drop(connection);
        assert_eq!(io::read_to_string(peer).unwrap(), "open cease");
    }

    #[test]
    fn a_peer_that_stops_reading_is_disconnected() {
        let (mut connection, _peer) = connect();
        connection.stream.set_nonblocking(true).unwrap();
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

//! A minimal HTTP/1.1 client that sends request paths verbatim. HTTP libraries would normalize them.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use rustls::StreamOwned;

use super::Pki;
use crate::inside;

/// Timeout for connecting, and for each read.
const IO_TIMEOUT: Duration = Duration::from_secs(5);

/// A bidirectional byte stream: plain TCP or TLS.
trait ByteStream: Read + Write + Send {}
impl<T: Read + Write + Send> ByteStream for T {}

/// An HTTP client with one connection, which stays open between requests.
pub struct Caller {
    wire: BufReader<Box<dyn ByteStream>>,
}

impl Caller {
    /// Connects from a network namespace. If `tls` is set, uses TLS with the client certificate that it names.
    ///
    /// # Errors
    /// Fails if the TCP connection is refused or times out. The TLS handshake happens later, with the first request.
    pub fn connect(netns: &Path, to: SocketAddr, tls: Option<(&Pki, &str)>) -> io::Result<Caller> {
        let stream = inside(netns, || TcpStream::connect_timeout(&to, IO_TIMEOUT))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(IO_TIMEOUT))?;
        let wire: Box<dyn ByteStream> = match tls {
            Some((pki, file)) => Box::new(StreamOwned::new(pki.client(file), stream)),
            None => Box::new(stream),
        };
        Ok(Caller { wire: BufReader::new(wire) })
    }

    /// Sends a request without a body, and returns the response's status code.
    ///
    /// # Errors
    /// Fails if the connection closes or times out, or if the response is malformed.
    pub fn request(&mut self, method: &str, path: &str, headers: &[(&str, &str)]) -> io::Result<u16> {
        let headers: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        self.send(format!("{method} {path} HTTP/1.1\r\nhost: example.com\r\n{headers}\r\n").as_bytes())?;
        let status = self.line()?.split(' ').nth(1).and_then(|code| code.parse().ok());
        let status = status.ok_or(ErrorKind::InvalidData)?;
        let mut length = None;
        loop {
            let line = self.line()?;
            match line.split_once(':') {
                Some((name, value)) if name.eq_ignore_ascii_case("content-length") => {
                    length = value.trim().parse().ok();
                }
                Some(_) => {}
                None => break,
            }
        }
        let length = length.ok_or(ErrorKind::InvalidData)?;
        io::copy(&mut self.wire.by_ref().take(length), &mut io::sink())?;
        Ok(status)
    }

    /// Sends raw bytes, which may be empty, and returns the next bytes received. The result is empty if the peer closed the
    /// connection.
    ///
    /// # Errors
    /// Fails if the connection is reset or the read times out.
    pub fn exchange(&mut self, sent: &[u8]) -> io::Result<Vec<u8>> {
        self.send(sent)?;
        let received = self.wire.fill_buf()?.to_vec();
        self.wire.consume(received.len());
        Ok(received)
    }

    fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.wire.get_mut().write_all(bytes)?;
        self.wire.get_mut().flush()
    }

    /// Reads the next line of the response header. An empty line marks the end of the header.
    fn line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        match self.wire.read_line(&mut line)? {
            0 => Err(ErrorKind::UnexpectedEof.into()),
            _ => Ok(line.trim_end().to_owned()),
        }
    }
}

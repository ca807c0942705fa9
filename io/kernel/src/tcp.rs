//! Lists the TCP connections of a network namespace from /proc and infers which end is the client.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::BorrowedFd;

use crate::{KernelError, netns};

/// The TCP socket tables of the calling thread's network namespace (proc_pid_net(5)).
const TABLES: [&str; 2] = ["/proc/thread-self/net/tcp", "/proc/thread-self/net/tcp6"];
/// The state of a listening socket (include/net/tcp_states.h).
const TCP_LISTEN: u8 = 10;
/// The start of the kernel's default range of client ports.
const FIRST_EPHEMERAL_PORT: u16 = 32_768;
/// The states ESTABLISHED, FIN_WAIT1, FIN_WAIT2, CLOSE_WAIT and LAST_ACK.
const OPEN_STATES: [u8; 5] = [1, 4, 5, 8, 9];

/// An established TCP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TcpConnection {
    /// The end that opened the connection.
    pub client: SocketAddr,
    /// The end that accepted the connection.
    pub server: SocketAddr,
    /// True if a local socket listens on the server port. Otherwise the roles were guessed from the port numbers.
    pub is_certain: bool,
}

/// One line of /proc/net/tcp or /proc/net/tcp6.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Socket {
    local: SocketAddr,
    remote: SocketAddr,
    state: u8,
}

impl TcpConnection {
    /// Returns the TCP connections of a network namespace, except those on loopback addresses.
    ///
    /// # Errors
    /// Fails if the namespace cannot be entered or its socket tables cannot be read.
    pub fn all_in(netns: BorrowedFd<'_>) -> Result<Vec<TcpConnection>, KernelError> {
        let read = || -> io::Result<Vec<Socket>> {
            let mut sockets = Vec::new();
            for table in TABLES {
                match fs::read_to_string(table) {
                    Ok(text) => sockets.extend(text.lines().skip(1).filter_map(socket)),
                    // A kernel without IPv6 has no tcp6 table.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(sockets)
        };
        Ok(connections(&netns::run_in(netns, read)?.map_err(KernelError::Io)?))
    }
}

/// Infers the client and server of each open socket. The local end is the server if a socket listens on its port, or if
/// only the remote port is ephemeral (ip-sysctl: ip_local_port_range). Otherwise it is the client.
fn connections(sockets: &[Socket]) -> Vec<TcpConnection> {
    let listening_ports: BTreeSet<u16> = sockets
        .iter()
        .filter(|socket| socket.state == TCP_LISTEN)
        .map(|socket| socket.local.port())
        .collect();
    let open = sockets
        .iter()
        .filter(|socket| OPEN_STATES.contains(&socket.state) && !socket.local.ip().is_loopback());
    open.map(|Socket { local, remote, .. }| {
        let is_certain = listening_ports.contains(&local.port());
        let is_server =
            is_certain || local.port() < FIRST_EPHEMERAL_PORT && remote.port() >= FIRST_EPHEMERAL_PORT;
        let (client, server) = if is_server { (*remote, *local) } else { (*local, *remote) };
        TcpConnection { client, server, is_certain }
    })
    .collect()
}

fn socket(line: &str) -> Option<Socket> {
    let mut words = line.split_whitespace().skip(1);
    let (local, remote) = (address(words.next()?)?, address(words.next()?)?);
    Some(Socket { local, remote, state: u8::from_str_radix(words.next()?, 16).ok()? })
}

/// Parses a hexadecimal `address:port`. The address consists of 32-bit words in native byte order.
fn address(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let word =
        |at: usize| Some(u32::from_str_radix(address.get(at * 8..at * 8 + 8)?, 16).ok()?.to_ne_bytes());
    let ip = if address.len() == 8 {
        IpAddr::V4(Ipv4Addr::from(word(0)?))
    } else {
        let bytes: Vec<u8> = [word(0)?, word(1)?, word(2)?, word(3)?].concat();
        // An IPv6 socket with an IPv4 peer has IPv4-mapped addresses.
        IpAddr::V6(Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?)).to_canonical()
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
#[cfg(target_endian = "little")]
mod tests {
    use super::*;

    /// Kernel output for a listener on port 7000, a connection that it accepted, an outgoing connection, and an IPv4
    /// connection on an IPv6 socket.
    const LINES: [&str; 4] = [
        "   0: 00000000:1B58 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 1 1",
        "   1: 0200F40A:1B58 0300F40A:D431 01 00000000:00000000 00:00000000 00000000     0        0 2 1",
        "   2: 0200F40A:9C40 0300F40A:0050 08 00000000:00000000 00:00000000 00000000     0        0 3 1",
        "   3: 0000000000000000FFFF00000200F40A:1B58 0000000000000000FFFF00000400F40A:8235 01 0:0 0:0 0 0 0 4",
    ];

    #[test]
    fn client_and_server_are_inferred_from_ports() {
        let sockets: Vec<Socket> = LINES.iter().filter_map(|line| socket(line)).collect();
        let found: Vec<String> =
            connections(&sockets).iter().map(|one| format!("{} > {}", one.client, one.server)).collect();
        assert_eq!(
            found,
            [
                "10.244.0.3:54321 > 10.244.0.2:7000",
                "10.244.0.2:40000 > 10.244.0.3:80",
                "10.244.0.4:33333 > 10.244.0.2:7000"
            ]
        );
        // The server is still recognized after its listening socket has been closed.
        assert_eq!(connections(&sockets[1..2])[0].server.port(), 7000);
        // If both ports are ephemeral, the remote end counts as the server.
        let high = socket("9: 0200F40A:9C40 0300F40A:C383 01 0:0 0:0 0 0 0 4").unwrap();
        assert_eq!(connections(&[high])[0].server.port(), 50051);
    }
}

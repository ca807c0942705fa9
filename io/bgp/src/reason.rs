//! Explains why a session does not come up, from connection errors and from the kernel's counters of silently dropped packets.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::IpAddr;

use tartan_bgp::PeerConfig;

/// The file with the kernel's counters for this thread's network namespace (proc_pid_net(5)).
const COUNTERS: &str = "/proc/thread-self/net/netstat";

/// Returns a message that explains why connecting to a peer failed.
pub(crate) fn of_error(error: &io::Error, peer: IpAddr) -> String {
    let is_link_local = matches!(peer, IpAddr::V6(address) if address.is_unicast_link_local());
    match error.kind() {
        ErrorKind::ConnectionRefused => "the peer refuses the connection".into(),
        // A link-local address would need an interface index (`tcp_v6_connect` in net/ipv6/tcp_ipv6.c).
        ErrorKind::InvalidInput if is_link_local => {
            "cannot connect to a link-local address; configure a different address for the peer".into()
        }
        _ => format!("cannot connect: {error}"),
    }
}

/// The numbers of packets that the kernel dropped because of TCP MD5 or minimum TTL checks (net/ipv4/proc.c, `snmp4_net_list`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Drops {
    other_password: u64,
    unsigned: u64,
    signed: u64,
    low_ttl: u64,
}

impl Drops {
    /// Reads the counters. If that fails, all are 0, so no drops are reported.
    pub(crate) fn read() -> Drops {
        Drops::parse(&fs::read_to_string(COUNTERS).unwrap_or_default())
    }

    /// Parses the two `TcpExt` lines, of which the first has names and the second has values.
    fn parse(text: &str) -> Drops {
        let mut lines = text.lines().filter_map(|line| line.strip_prefix("TcpExt: "));
        let (names, values) = (lines.next().unwrap_or_default(), lines.next().unwrap_or_default());
        let counter = |name: &str| {
            let mut counters = names.split_whitespace().zip(values.split_whitespace());
            let found = counters.find(|(other, _)| *other == name);
            found.and_then(|(_, value)| value.parse().ok()).unwrap_or(0)
        };
        Drops {
            other_password: counter("TCPMD5Failure"),
            unsigned: counter("TCPMD5NotFound"),
            signed: counter("TCPMD5Unexpected"),
            low_ttl: counter("TCPMinTTLDrop"),
        }
    }

    /// Returns a likely reason why a peer does not answer, based on the packets dropped since `before`. The counters cover all
    /// peers together, so only reasons that are consistent with this peer's settings are returned.
    pub(crate) fn reason_since(&self, before: &Drops, peer: &PeerConfig) -> Option<&'static str> {
        let has_password = peer.password.is_some();
        if has_password && self.other_password > before.other_password {
            Some("this node dropped signed packets: the passwords differ")
        } else if has_password && self.unsigned > before.unsigned {
            Some("this node dropped packets without a signature: the router has no password for it")
        } else if !has_password && self.signed > before.signed {
            Some("this node dropped signed packets: a router has a password, and none is set here")
        } else if peer.ttl_security.is_some() && self.low_ttl > before.low_ttl {
            Some("this node dropped packets that passed a router, or were sent without TTL security")
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use tartan_bgp::Password;

    use super::*;

    /// Parses these values from a file that also has unrelated counters and protocols.
    fn drops([other_password, unsigned, signed, low_ttl]: [u64; 4]) -> Drops {
        Drops::parse(&format!(
            "TcpExt: SyncookiesSent TCPMD5NotFound TCPMD5Unexpected TCPMD5Failure TCPMinTTLDrop TCPNew\n\
             TcpExt: 7 {unsigned} {signed} {other_password} {low_ttl} 8\n\
             IpExt: InNoRoutes TCPMD5Failure\nIpExt: 9 9\n"
        ))
    }

    #[test]
    fn a_link_local_peer_needs_another_address() {
        let error = io::Error::from(ErrorKind::InvalidInput);
        let reason = |peer: &str| of_error(&error, peer.parse().unwrap());
        assert!(reason("fe80::1").contains("a different address for the peer"));
        assert!(reason("2001:db8::1").starts_with("cannot connect: "));
    }

    #[test]
    fn counters_are_found_by_their_names() {
        let read = Drops { other_password: 1, unsigned: 2, signed: 3, low_ttl: 4 };
        assert_eq!(drops([1, 2, 3, 4]), read);
        for text in ["", "TcpExt: TCPMD5Failure", "TcpExt: TCPMD5Failure\nTcpExt: x", "TcpExt: \nTcpExt: "] {
            assert_eq!(Drops::parse(text), Drops::default(), "{text:?}");
        }
    }

    #[test]
    fn a_reason_fits_the_settings_of_the_peer() {
        let before = drops([5, 5, 5, 5]);
        let reason = |now: [u64; 4], password: Option<&[u8]>, checks_ttl: bool| {
            let ttl_security = checks_ttl.then_some(std::num::NonZeroU8::MIN);
            let password = password.and_then(Password::new);
            let peer = PeerConfig { password, ttl_security, ..PeerConfig::new(65000, 1) };
            drops(now).reason_since(&before, &peer).unwrap_or_default()
        };
        let password = Some(b"s3cret".as_slice());
        assert_eq!(reason([5, 5, 5, 5], password, true), "");
        assert!(reason([6, 5, 5, 5], password, false).contains("the passwords differ"));
        assert!(reason([5, 6, 5, 5], password, false).contains("without a signature"));
        assert!(reason([5, 5, 6, 5], None, false).contains("none is set here"));
        assert!(reason([5, 5, 5, 6], None, true).contains("TTL security"));
        // Drops that do not match this peer's settings must belong to another peer.
        assert_eq!(reason([6, 6, 5, 6], None, false), "");
        assert_eq!(reason([5, 5, 6, 6], password, false), "");
    }
}

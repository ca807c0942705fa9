//! `tartan explain --probe`: sends a real packet from the client's network namespace.

use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::path::Path;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::socket::{
    AddressFamily, ControlMessageOwned, MsgFlags, SockFlag, SockType, SockaddrStorage, bind, connect,
    getsockname, getsockopt, recvmsg, send, setsockopt, socket, sockopt,
};
use tartan_api::explain::{Explain, Explanation, Party, ProbeOutcome, ProbeResult, Verdict};
use tartan_api::rpc::{Failure, FailureCode};
use tartan_kernel::{EchoSockets, netns};
use tartan_model::NetnsLocation;
use tartan_probe::{PathSet, Probe, encode};

use crate::node::random_u64;
use crate::reply::failure;

/// How long to wait for an answer, in milliseconds. TCP repeats its first packet after one second (RFC 6298).
const TIMEOUT_MS: u16 = 2500;

/// Receives the protocol and the addresses of a connection just before its first packet is sent.
type Announce<'a> = &'a (dyn Fn(u8, [SocketAddr; 2]) + Sync);

pub(super) struct TestPacket {
    kind: Kind,
    from: SocketAddr,
    to: SocketAddr,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Tcp,
    Udp,
    Echo,
}

impl TestPacket {
    /// Returns the first packet of an explained connection.
    pub(super) fn new(asked: &Explain, explained: &Explanation) -> Result<TestPacket, Failure> {
        let kind = match (asked.protocol.0, asked.icmp) {
            (6, _) => Kind::Tcp,
            (17, _) => Kind::Udp,
            (1 | 58, None | Some((8 | 128, 0))) => Kind::Echo,
            _ => {
                return Err(failure(
                    FailureCode::Invalid,
                    "--probe sends only TCP, UDP and ICMP echo requests",
                ));
            }
        };
        if asked.http.is_some() {
            return Err(failure(FailureCode::Invalid, "--probe sends no HTTP request; omit --http"));
        }
        // For a Service or a host port, `explained.to` is the pod behind it. Send to the original address instead, so
        // that the packet takes the same path as real traffic.
        let server = if let Party::Address(address) = asked.destination { address } else { explained.to };
        let from = SocketAddr::new(explained.from, asked.source_port.unwrap_or(0));
        Ok(TestPacket { kind, from, to: SocketAddr::new(server, asked.port) })
    }

    /// Sends the packet from a pod's namespace, or from the node's, and compares the outcome with the verdict.
    pub(super) fn send(
        &self,
        place: Option<&NetnsLocation>,
        explained: &Explanation,
        announce: Announce<'_>,
    ) -> Result<ProbeResult, Failure> {
        let failed = |error: String| {
            failure(FailureCode::Kernel, format!("cannot send from {}: {error}", self.from.ip()))
        };
        let exchange = || if self.kind == Kind::Echo { self.ping(announce) } else { self.connect(announce) };
        let outcome = match place {
            Some(place) => {
                open(place).and_then(|pod| netns::run_in(pod.as_fd(), exchange).map_err(io::Error::other)?)
            }
            None => exchange(),
        };
        Ok(result(outcome.map_err(|error| failed(error.to_string()))?, explained))
    }

    fn connect(&self, announce: Announce<'_>) -> io::Result<ProbeOutcome> {
        let family = if self.to.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
        let kind = if self.kind == Kind::Tcp { SockType::Stream } else { SockType::Datagram };
        let socket = socket(family, kind, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, None)?;
        match self.to.ip() {
            IpAddr::V4(_) => setsockopt(&socket, sockopt::Ipv4RecvErr, &true)?,
            IpAddr::V6(_) => setsockopt(&socket, sockopt::Ipv6RecvErr, &true)?,
        }
        // With a linger time of 0, closing skips TIME_WAIT, so the same source port can be used again.
        if self.from.port() != 0 {
            setsockopt(&socket, sockopt::Linger, &nix::libc::linger { l_onoff: 1, l_linger: 0 })?;
        }
        let fd = socket.as_raw_fd();
        bind(fd, &SockaddrStorage::from(self.from))?;
        let bound = getsockname::<SockaddrStorage>(fd)?;
        let port = bound.as_sockaddr_in().map(|it| it.port()).or(bound.as_sockaddr_in6().map(|it| it.port()));
        let from = SocketAddr::new(self.from.ip(), port.unwrap_or(0));
        announce(if self.kind == Kind::Tcp { 6 } else { 17 }, [from, self.to]);
        let sent = connect(fd, &SockaddrStorage::from(self.to)).and_then(|()| {
            if self.kind == Kind::Udp { send(fd, &[], MsgFlags::empty()).map(drop) } else { Ok(()) }
        });
        if sent.is_err_and(|error| error != Errno::EINPROGRESS) {
            return Ok(ProbeOutcome::Rejected);
        }
        let ready = if self.kind == Kind::Tcp { PollFlags::POLLOUT } else { PollFlags::POLLIN };
        if poll(&mut [PollFd::new(socket.as_fd(), ready)], TIMEOUT_MS)? == 0 {
            return Ok(if self.kind == Kind::Tcp {
                ProbeOutcome::TimedOut
            } else {
                ProbeOutcome::Inconclusive
            });
        }
        let error = getsockopt(&socket, sockopt::SocketError)?;
        // A closed TCP port answers with a reset, and a closed UDP port with an ICMP error from the server itself.
        Ok(match (Errno::from_raw(error), self.kind, icmp_sender(fd)) {
            (_, _, None) if error == 0 => ProbeOutcome::Answered,
            (Errno::ECONNREFUSED, _, None) => ProbeOutcome::PortClosed,
            (Errno::ECONNREFUSED, Kind::Udp, Some(sender)) if sender == self.to.ip() => {
                ProbeOutcome::PortClosed
            }
            _ => ProbeOutcome::Rejected,
        })
    }

    fn ping(&self, announce: Announce<'_>) -> io::Result<ProbeOutcome> {
        let (nonce, (local, remote)) = (random_u64(), (self.from.ip(), self.to.ip()));
        let id = u16::try_from(nonce & 0xffff).unwrap_or(0);
        let sockets = EchoSockets::open(id).map_err(io::Error::other)?;
        let (protocol, echo_request) = if remote.is_ipv4() { (1, 8) } else { (58, 128) };
        announce(protocol, [SocketAddr::new(local, id), SocketAddr::new(remote, echo_request << 8)]);
        let probe = Probe {
            vxlan: None,
            local,
            remote,
            sequence: 0,
            nonce,
            length: None,
            device: None,
            lossy: PathSet::default(),
        };
        if sockets.send(local, remote, &encode(&probe, id)).is_err() {
            return Ok(ProbeOutcome::Rejected);
        }
        poll(
            &mut sockets.fds().map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect::<Vec<_>>(),
            TIMEOUT_MS,
        )?;
        let is_answered = sockets.replies().iter().any(|(_, reply)| reply.from == remote);
        Ok(if is_answered { ProbeOutcome::Answered } else { ProbeOutcome::TimedOut })
    }
}

/// Returns the sender of the ICMP error in a socket's error queue, if any (`IP_RECVERR` in ip(7)).
fn icmp_sender(socket: RawFd) -> Option<IpAddr> {
    let (mut data, mut control) = ([0; 8], vec![0; 256]);
    let mut data = [IoSliceMut::new(&mut data)];
    let message = recvmsg::<()>(socket, &mut data, Some(&mut control), MsgFlags::MSG_ERRQUEUE).ok()?;
    message.cmsgs().ok()?.find_map(|control| match control {
        ControlMessageOwned::Ipv4RecvErr(_, from) => {
            Some(Ipv4Addr::from(u32::from_be(from?.sin_addr.s_addr)).into())
        }
        ControlMessageOwned::Ipv6RecvErr(_, from) => Some(from?.sin6_addr.s6_addr.into()),
        _ => None,
    })
}

/// Opens a pod's network namespace. Fails if its path now refers to a different namespace.
fn open(place: &NetnsLocation) -> io::Result<OwnedFd> {
    let found = netns::open(Path::new(&place.path)).map_err(io::Error::other)?;
    let is_same = netns::id(found.as_fd()).map_err(io::Error::other)? == (place.device, place.inode);
    is_same.then_some(found).ok_or_else(|| {
        io::Error::other(format!("{} now refers to a different network namespace", place.path))
    })
}

fn result(outcome: ProbeOutcome, explained: &Explanation) -> ProbeResult {
    if explained.service_mesh.is_some() && outcome == ProbeOutcome::Answered {
        let message = "a proxy of Istio accepted the connection, as it does for every client; only a real request shows more";
        return ProbeResult { outcome: ProbeOutcome::Inconclusive, differs: false, message: message.into() };
    }
    let is_allowed = explained.verdict == Verdict::Allow;
    let is_mixed = !is_allowed && explained.allowed_backends.is_some_and(|count| count > 0);
    let differs = !is_mixed && outcome.has_arrived().is_some_and(|has_arrived| has_arrived != is_allowed);
    let seen = match outcome {
        ProbeOutcome::Answered => "the server answered",
        ProbeOutcome::PortClosed => "the packet arrived, but nothing listens on the port",
        ProbeOutcome::Rejected => "the packet was rejected in transit",
        ProbeOutcome::TimedOut => "no answer",
        ProbeOutcome::Inconclusive => "no answer, but UDP servers do not always reply",
    };
    let remark = match (differs, is_allowed) {
        _ if is_mixed => "; the Service chooses a pod for each connection, and only some are denied",
        (false, _) => "",
        (true, true) if explained.problem.is_some() => ", although policies allow it",
        (true, true) => {
            ", although policies allow it; check for another program's firewall on both nodes and in the pods"
        }
        (true, false) => ", although policies deny it; check that they are in effect: tartan nodes",
    };
    ProbeResult { outcome, differs, message: format!("{seen}{remark}") }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_answer_contradicts_a_denial_only_if_every_pod_of_the_service_is_denied() {
        for (allowed, differs) in [(None, true), (Some(0), true), (Some(1), false)] {
            let denied = json!({
                "from": "10.7.0.2", "to": "10.7.1.2", "verdict": "deny", "steps": [], "sealed": false, "mtu": null,
                "reason": "", "allowed_backends": allowed,
            });
            assert_eq!(
                result(ProbeOutcome::Answered, &serde_json::from_value(denied).unwrap()).differs,
                differs
            );
        }
    }
}

//! Tests sending ICMP echo requests and receiving their replies.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use tartan_kernel::{EchoSockets, Kernel, Marks};
use tartan_model::Family;

use crate::common::Scratch;

/// Builds an ICMP echo request with this identifier, sequence number 7, and a payload of `length` bytes.
fn request(family: Family, id: u16, length: usize) -> Vec<u8> {
    let mut message = vec![if family == Family::Ipv4 { 8 } else { 128 }, 0, 0, 0];
    message.extend(id.to_be_bytes());
    message.extend([0, 7]);
    message.resize(8 + length, 0);
    if family == Family::Ipv4 {
        let sum: u32 = message
            .chunks(2)
            .map(|pair| u32::from(pair[0]) << 8 | u32::from(*pair.get(1).unwrap_or(&0)))
            .sum();
        let sum = !(((sum >> 16) + (sum & 0xffff)) as u16);
        message[2..4].copy_from_slice(&sum.to_be_bytes());
    }
    message
}

/// Maximum time to wait for packets, generous enough for a busy machine.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Polls until `is_enough` accepts the result or the timeout expires. Sleeping before the first poll gives unexpected
/// packets time to arrive too.
fn wait_for<T>(mut poll: impl FnMut() -> T, is_enough: impl Fn(&T) -> bool) -> T {
    let end = Instant::now() + REPLY_TIMEOUT;
    loop {
        std::thread::sleep(Duration::from_millis(50));
        let found = poll();
        if is_enough(&found) || Instant::now() > end {
            return found;
        }
    }
}

#[test]
fn only_replies_with_the_own_id_are_received() {
    let scratch = Scratch::new();
    let netns = scratch.fd();
    let ours = EchoSockets::open_in(netns, 0x1234).unwrap();
    let other = EchoSockets::open_in(netns, 0x4321).unwrap();
    for local in ["127.0.0.1", "::1"] {
        let local: IpAddr = local.parse().unwrap();
        let family = Family::of(local);
        ours.send(local, local, &request(family, 0x1234, 100)).unwrap();
        let replies = wait_for(|| ours.replies(), |replies| !replies.is_empty());
        assert_eq!(replies.len(), 1, "{local}");
        assert_eq!((replies[0].0, replies[0].1.from), (family, local));
        assert_eq!(replies[0].1.message[..8][4..], [0x12, 0x34, 0, 7]);
        assert!(replies[0].1.message.len() <= 128);
        // The sockets with the other identifier receive the request but not the reply.
        assert_eq!((other.replies().len(), other.requests().len()), (0, 1));
        ours.requests();
        // Oversized messages are not fragmented. The loopback MTU is 65536.
        let large = ours.send(local, local, &request(family, 0x1234, 65_520));
        assert_eq!(large.unwrap_err().raw_os_error(), Some(libc::EMSGSIZE), "{local}");
    }
    assert!(ours.send("127.0.0.1".parse().unwrap(), "::1".parse().unwrap(), &[]).is_err());
}

#[test]
fn request_is_sent_through_the_given_device() {
    let scratch = Scratch::new();
    let ours = EchoSockets::open_in(scratch.fd(), 0x1234).unwrap();
    let (loopback, absent) = ("lo".parse().unwrap(), "absent".parse().unwrap());
    for local in ["127.0.0.1", "::1"] {
        let local: IpAddr = local.parse().unwrap();
        let message = request(Family::of(local), 0x1234, 100);
        ours.send_via(&loopback, local, local, &message).unwrap();
        let replies = wait_for(|| ours.replies(), |replies| !replies.is_empty());
        assert_eq!(replies.len(), 1, "{local}");
        let refused = ours.send_via(&absent, local, local, &message);
        assert_eq!(refused.unwrap_err().raw_os_error(), Some(libc::ENODEV), "{local}");
    }
}

#[test]
fn sent_packets_are_counted() {
    let scratch = Scratch::new();
    let mut kernel = Kernel::open_in(scratch.fd(), Marks::Node).unwrap();
    let (loopback, absent) = ("lo".parse().unwrap(), "absent".parse().unwrap());
    let before = kernel.sent([&loopback, &absent]);
    let ours = EchoSockets::open_in(scratch.fd(), 0x1234).unwrap();
    for local in ["127.0.0.1", "::1"] {
        let local: IpAddr = local.parse().unwrap();
        ours.send(local, local, &request(Family::of(local), 0x1234, 100)).unwrap();
    }
    // Expect a request and a reply per family. The kernel may send a few packets of its own.
    let sent = wait_for(|| kernel.sent([&absent, &loopback]), |sent| sent[0] >= before[0] + 4);
    let [packets, bytes] = [0, 1].map(|at| sent[at] - before[at]);
    assert!((4..20).contains(&packets) && bytes >= 400, "{packets} packets of {bytes} bytes");
    assert_eq!(kernel.sent([&absent]), [0; 2]);
}

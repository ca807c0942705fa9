//! Tests that IPv4 and IPv6 packets pass over IPv4 and IPv6 underlays, with and without encryption.

use std::thread;
use std::time::{Duration, Instant};

use tartan_io_tunnel::{DropReason, Event};
use tartan_model::{Cipher, Family};

use crate::lan::{Lan, Setup, transfer};

#[test]
fn streams_and_datagrams_pass() {
    for underlay in Family::ALL {
        for cipher in [None].into_iter().chain(Cipher::ALL.map(Some)) {
            let lan = Lan::new(underlay, &Setup { cipher, ..Setup::default() });
            let [one, two] = &lan.nodes;
            for family in Family::ALL {
                transfer([one, two], family, 4 << 20, |_| ());
                transfer([two, one], family, 4 << 20, |_| ());
                let at = usize::from(family == Family::Ipv6);
                let (sender, receiver) = (one.datagrams(one.pods()[at]), two.datagrams(two.pods()[at]));
                // The pod's kernel has to fragment the longest datagram.
                for length in [0, 1, 1000, 1400, 1422, 9000] {
                    let content: Vec<u8> = (0..length).map(|at| at as u8).collect();
                    sender.send_to(&content, receiver.local_addr().unwrap()).unwrap();
                    let mut buffer = [0; 10_000];
                    let got = receiver.recv(&mut buffer).unwrap();
                    assert!(buffer[..got] == content, "{length} in {family} over {underlay}, {cipher:?}");
                }
            }
            assert!([one, two].iter().all(|node| !node.tunnel().drops().contains_key(&DropReason::Forged)));
        }
    }
}

#[test]
fn nodes_with_several_threads_talk_to_those_with_one() {
    for queues in [[2, 2], [3, 1]] {
        let lan = Lan::new(Family::Ipv4, &Setup { queues, ..Setup::default() });
        let [one, two] = &lan.nodes;
        // Use several flows, so that they are spread over the threads.
        for family in Family::ALL.into_iter().cycle().take(6) {
            transfer([one, two], family, 1 << 20, |_| ());
            transfer([two, one], family, 1 << 20, |_| ());
        }
    }
}

#[test]
fn handshakes_pass_and_unknown_senders_are_dropped() {
    let lan = Lan::new(Family::Ipv4, &Setup::default());
    let [one, two] = &lan.nodes;
    let hello = vec![tartan_handshake::FIRST_BYTE, 1, 2, 3];
    one.tunnel().send_handshake(two.address(), hello.clone());
    two.wait_for(|event| *event == Event::Handshake(one.address(), hello.clone()));
    // Send from the peer's IP address but from a different port, like another program on that host.
    let stranger = one.datagrams(one.address().ip());
    for content in [&[0x90; 60][..], &[0; 60]] {
        stranger.send_to(content, two.address()).unwrap();
    }
    let end = Instant::now() + Duration::from_secs(5);
    while two.tunnel().drops().values().sum::<u64>() < 2 {
        assert!(Instant::now() < end, "{:?}", two.tunnel().drops());
        thread::sleep(Duration::from_millis(5));
    }
}

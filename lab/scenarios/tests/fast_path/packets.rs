//! Tests that the fast path produces the same packets as kernel forwarding.

use std::thread;
use std::time::{Duration, Instant};

use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Socket, Type};
use tartan_model::Family;

use crate::pair::{BOTH, Pair, drain, pattern, receive};
use crate::testbed::{CALICO, CANAL, FLANNEL, TARGET_PORT, Testbed, service};

const ECT_0: u8 = 2;
const CE: u8 = 3;

fn set_tos(socket: &Socket, family: Family, tos: u8) {
    match family {
        Family::Ipv4 => setsockopt(socket, sockopt::Ipv4Tos, &tos.into()),
        Family::Ipv6 => setsockopt(socket, sockopt::Ipv6TClass, &tos.into()),
    }
    .unwrap();
}

/// Returns the traffic class and the TTL of the IP packet in a frame.
pub(crate) fn tos_and_ttl(frame: &[u8]) -> (u8, u8) {
    if frame[14] >> 4 == 4 { (frame[15], frame[22]) } else { (frame[14] << 4 | frame[15] >> 4, frame[21]) }
}

#[test]
fn cached_and_forwarded_frames_are_identical() {
    let bed = Testbed::new(CANAL);
    for family in Family::ALL {
        let pair = Pair::open(&bed.a, &bed.c, family, Type::DGRAM);
        set_tos(&pair.client, family, 0xba);
        let frames = ["off", "auto"].map(|setting| {
            bed.set(setting);
            if setting == "auto" {
                bed.assert_cached(&pair, &[&bed.n1]);
            }
            let tap = bed.wire.tap("port0");
            for _ in 0..5 {
                pair.client.send(b"the same").unwrap();
                receive(&pair.server);
            }
            // Only frames from the cache have a zero outer UDP checksum. After an invalidation, the kernel forwards one of the
            // frames.
            let (mut cached, mut others): (Vec<_>, Vec<_>) =
                tap.frames_with(b"the same").into_iter().partition(|frame| frame[40..42] == [0, 0]);
            assert_eq!(cached.is_empty(), setting == "off");
            let mut frame = cached.pop().or(others.pop()).unwrap();
            // The IDs of IPv4 headers differ, and so do their checksums.
            let inner = if family == Family::Ipv4 { &[68, 74][..] } else { &[] };
            [18, 24, 40].iter().chain(inner).for_each(|at| frame[*at..at + 2].fill(0));
            frame
        });
        assert_eq!(frames[0], frames[1], "{family}");
    }
}

#[test]
fn hops_are_counted_and_congestion_reaches_the_pod() {
    for (options, local_ttl) in [(CANAL, 63), (FLANNEL, 64)] {
        let bed = Testbed::new(options);
        let congested =
            "chain c { type filter hook forward priority 0; udp dport 8472 ip ecn ect0 ip ecn set ce; }";
        bed.wire.set_rules("bridge", congested);
        for family in Family::ALL {
            for (server, node, expected) in
                [(&bed.b, &bed.n1, (ECT_0, local_ttl)), (&bed.c, &bed.n2, (CE, 62))]
            {
                let pair = Pair::open(&bed.a, server, family, Type::DGRAM);
                set_tos(&pair.client, family, ECT_0);
                bed.assert_cached(&pair, &[node]);
                let tap = server.tap("eth0");
                for _ in 0..5 {
                    pair.client.send(b"marked").unwrap();
                }
                let seen: Vec<_> =
                    tap.frames_with(b"marked").iter().map(|frame| tos_and_ttl(frame)).collect();
                assert_eq!(seen, [expected; 5], "{options}, {family}");
            }
            let pair = Pair::open(&bed.a, &bed.c, family, Type::DGRAM);
            pair.warm_up();
            if family == Family::Ipv4 {
                pair.client.set_ttl_v4(2)
            } else {
                pair.client.set_unicast_hops_v6(2)
            }
            .unwrap();
            pair.client.send(b"short-lived").unwrap();
            assert!(drain(&pair.server).is_empty(), "a packet outlived its TTL");
        }
    }
}

#[test]
fn a_lowered_path_mtu_behaves_as_without_the_cache() {
    for options in [CANAL, CALICO] {
        let bed = Testbed::new(options);
        let pair = Pair::open(&bed.a, &bed.c, Family::Ipv4, Type::DGRAM);
        [100, 5000, 1400].into_iter().for_each(|size| pair.exchange(20, size));
        let (peer, pod) = (bed.n2.address(Family::Ipv4), bed.c.address(Family::Ipv4));
        let route = if options == CANAL {
            format!("{peer} dev eth0 mtu 1350")
        } else {
            format!("{pod} via {peer} mtu 1300")
        };
        let outcomes = ["off", "auto"].map(|setting| {
            bed.set(setting);
            let pair = Pair::open(&bed.a, &bed.c, Family::Ipv4, Type::DGRAM);
            pair.exchange(20, 1400);
            bed.n1.run(&format!("ip route add {route}"));
            bed.status(&bed.n1);
            pair.warm_up();
            let tap = bed.wire.tap("port0");
            let sent = (0..3).filter(|_| pair.client.send(&b"mine".repeat(350)).is_ok()).count();
            let largest = tap.frames_with(b"minemine").iter().map(Vec::len).max();
            assert!(largest.is_some_and(|size| size <= 1364), "{options}, {setting}: {largest:?}");
            let learned_mtu = bed.a.run(&format!("ip route get {pod}")).contains("mtu");
            bed.n1.run(&format!("ip route del {route}; ip route flush cache"));
            bed.a.run("ip route flush cache");
            (sent, drain(&pair.server).len(), learned_mtu)
        });
        assert_eq!(outcomes[0], outcomes[1], "{options}");
    }
}

/// Asserts that all datagrams of one `UDP_SEGMENT` send arrive.
pub(crate) fn assert_segments_arrive(bed: &Testbed) {
    for family in Family::ALL {
        let pair = Pair::open(&bed.a, &bed.c, family, Type::DGRAM);
        pair.exchange(10, 1000);
        setsockopt(&pair.client, sockopt::UdpGsoSegment, &1000).unwrap();
        let sent = pattern(8000, 0);
        pair.client.send(&sent).unwrap();
        assert!(sent.chunks(1000).all(|segment| receive(&pair.server) == segment), "{family}");
    }
}

#[test]
fn segmented_datagrams_arrive() {
    let bed = Testbed::new(CANAL);
    assert_segments_arrive(&bed);
    bed.set_offloads("off");
    assert_segments_arrive(&bed);
}

#[test]
fn datagrams_stay_in_order_when_their_flow_returns_to_the_cache() {
    const INVALIDATIONS: usize = 50;
    let bed = Testbed::new(CANAL);
    bed.set_offloads("off");
    bed.enable_gro();
    let pair = Pair::open(&bed.a, &bed.c, Family::Ipv4, Type::DGRAM);
    pair.exchange(10, 200);
    setsockopt(&pair.client, sockopt::UdpGsoSegment, &200).unwrap();
    let burst: Vec<u8> = (0..32).flat_map(|number| [number; 200]).collect();
    let (mut bursts, mut mixed) = (0, 0);
    for number in 0..INVALIDATIONS {
        bed.n2.run(&format!("ip route add blackhole 198.51.100.{number}"));
        let start = Instant::now();
        while start.elapsed() < Duration::from_millis(20) {
            pair.client.send(&burst).unwrap();
            let received: Vec<u8> = (0..32).flat_map(|_| receive(&pair.server)).collect();
            (bursts, mixed) = (bursts + 1, mixed + usize::from(received != burst));
            thread::sleep(Duration::from_micros(500));
        }
    }
    assert!(bed.hits(&bed.n2) > bursts * 16, "the flow was not cached");
    // If a flow returned to the cache without waiting for a gap in its traffic, most invalidations would reorder one burst.
    assert!(mixed < INVALIDATIONS / 5, "{mixed} of {bursts} bursts were reordered");
}

/// A veth never delivers packets with `CHECKSUM_COMPLETE`, so real frames are run through the program again in that state.
#[test]
fn the_checksum_from_a_network_card_stays_right() {
    let folder = tempfile::tempdir().unwrap();
    let (bed, runner) = (Testbed::new(CANAL), folder.path().join("run_summed").display().to_string());
    bed.n1.run_with(&format!("cc -o {runner} -x c -"), include_str!("run_summed.c"));
    bed.add_service();
    bed.set_offloads("off");
    let filters = bed.n1.run("tc filter show dev eth0 ingress");
    let program = filters.split_once(" id ").unwrap().1.split_whitespace().next().unwrap();
    let command = format!("{runner} {program} {}", bed.n1.link("eth0")["ifindex"]);
    for (family, kind) in Family::ALL.into_iter().flat_map(|family| BOTH.map(|kind| (family, kind))) {
        for target in [service(family), (bed.c.address(family), TARGET_PORT).into()] {
            let pair = Pair::through(&bed.a, target, &bed.c, TARGET_PORT, kind);
            let tap = bed.wire.tap("port0");
            pair.server.send(b"summed").unwrap();
            receive(&pair.client);
            let frame: String =
                tap.frames_with(b"summed")[0].iter().map(|byte| format!("{byte:02x} ")).collect();
            // Retry, because the cache entry may expire just before the program runs.
            let mut outcomes = (0..20).map(|_| {
                pair.warm_up();
                bed.n1.run_with(&command, &frame)
            });
            match outcomes.find(|outcome| outcome != "not cached").as_deref() {
                Some("unsupported") => return println!("SKIPPED: this kernel is older than Linux 6.11"),
                outcome => assert_eq!(outcome, Some("redirected"), "{target} {kind:?}"),
            }
        }
    }
}

//! Tests of agent restarts and of the deletion of the tunnel device.

use std::net::UdpSocket;
use std::thread;
use std::time::{Duration, Instant};

use tartan_model::Family;

use crate::lan::{Lan, Setup, transfer};

/// Sends one datagram per millisecond for `time`, and returns the longest gap between received datagrams.
fn longest_gap(sender: UdpSocket, receiver: &UdpSocket, time: Duration) -> Duration {
    let to = receiver.local_addr().unwrap();
    let end = Instant::now() + time;
    let sending = thread::spawn(move || {
        // Keep sending a little longer than the receiver listens.
        while Instant::now() < end + Duration::from_millis(200) {
            // Sending can fail while no process has the device open.
            let _ = sender.send_to(b"x", to);
            thread::sleep(Duration::from_millis(1));
        }
    });
    let (mut last, mut longest) = (Instant::now(), Duration::ZERO);
    while Instant::now() < end {
        receiver.recv(&mut [0; 8]).unwrap();
        longest = longest.max(last.elapsed());
        last = Instant::now();
    }
    sending.join().unwrap();
    longest
}

#[test]
fn restart_interrupts_traffic_for_less_than_half_a_second() {
    let setup = Setup::default();
    let mut lan = Lan::new(Family::Ipv4, &setup);
    let [one, two] = &mut lan.nodes;
    for is_sender in [true, false] {
        let (sender, receiver) = (one.datagrams(one.pods()[0]), two.datagrams(two.pods()[0]));
        let restarted = if is_sender { &mut *one } else { &mut *two };
        let gap = thread::scope(|scope| {
            let time = Duration::from_secs(2);
            let measuring = scope.spawn(move || longest_gap(sender, &receiver, time));
            thread::sleep(time / 2);
            drop(restarted.tunnel.take());
            restarted.start(&setup);
            restarted.set_peer(None);
            measuring.join().unwrap()
        });
        assert!(gap < Duration::from_millis(500), "{gap:?}");
    }
}

#[test]
fn deleted_device_is_recreated() {
    let lan = Lan::new(Family::Ipv4, &Setup::default());
    let [one, two] = &lan.nodes;
    one.ip("link delete tartan-sl");
    let end = Instant::now() + Duration::from_secs(5);
    // Adding a route succeeds as soon as the device is recreated and up.
    while let Err(error) = one.try_ip("route add 10.2.0.0/16 dev tartan-sl") {
        assert!(Instant::now() < end, "{error}");
        thread::sleep(Duration::from_millis(5));
    }
    one.add_routes();
    transfer([one, two], Family::Ipv4, 1 << 20, |_| ());
}

#[test]
fn a_tunnel_that_is_removed_leaves_nothing() {
    let mut lan = Lan::new(Family::Ipv6, &Setup::default());
    let [one, _] = &mut lan.nodes;
    let tunnel = one.tunnel.take().unwrap();
    one.inside(|| tunnel.remove()).unwrap();
    let devices = one.inside(|| std::fs::read_to_string("/proc/thread-self/net/dev")).unwrap();
    assert!(!devices.contains("tartan-sl"), "{devices}");
}

//! Tests with datagrams that exceed the path MTU.

use std::time::Duration;

use tartan_io_tunnel::Event;
use tartan_model::Family;

use crate::lan::{Lan, Setup, transfer};

#[test]
fn transfer_survives_path_mtu_black_hole() {
    let lan = Lan::new(Family::Ipv4, &Setup::default());
    let [one, two] = &lan.nodes;
    // Make the kernel segment GSO batches before the link, as for a NIC without offloads. The other end then drops datagrams
    // above its MTU, and no ICMP error is sent.
    one.ip("link set eth0 gso_max_segs 1");
    let mut is_narrow = false;
    let longest = transfer([one, two], Family::Ipv4, 64 << 20, |received| {
        if received > 8 << 20 && !is_narrow {
            is_narrow = true;
            two.ip("link set eth0 mtu 1300");
        }
    });
    assert!(longest < Duration::from_secs(4), "{longest:?}");
    one.wait_for(|event| matches!(event, Event::PathMtu(_, mtu) if *mtu < 1300));
}

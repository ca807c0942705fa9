//! Tests of route reflection and its loop prevention (RFC 4456).

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use tartan_bgp::SpeakerConfig;

use super::net::{Net, address, cidr, config, ipv6};

const PREFIX: &str = "10.1.0.0/24";
const ASN: u32 = 64512;

fn set_clients(net: &mut Net, reflector: u8, clients: &[u8]) {
    for client in clients {
        net.configure(reflector, *client, |peer| peer.is_client = true);
    }
}

#[test]
fn clients_of_a_reflector_reach_each_other() {
    let mut net = Net::new(&[ASN; 4], &[(1, 2), (1, 3), (1, 4)]);
    net.announce(2, &[PREFIX, "fd01::/64"]);
    assert_eq!(net.next_hops(3, PREFIX), [] as [IpAddr; 0]);
    // Enabling reflection takes effect without new sessions.
    set_clients(&mut net, 1, &[2, 3, 4]);
    for other in [3, 4] {
        assert_eq!(net.next_hops(other, PREFIX), [address(2)]);
        assert_eq!(net.next_hops(other, "fd01::/64"), [ipv6(2)]);
        let attributes = net.attributes(other, 1, PREFIX).unwrap();
        assert_eq!(attributes.originator, Some(Ipv4Addr::new(10, 9, 0, 2)));
        assert_eq!(attributes.clusters, [Ipv4Addr::new(10, 9, 0, 1)]);
    }
    assert_eq!(net.attributes(2, 1, PREFIX), None, "its own route does not come back");
    net.announce(2, &[]);
    assert_eq!(net.next_hops(3, PREFIX), [] as [IpAddr; 0]);
}

/// Speaker 2 is a client of reflector 1, and speakers 3 and 4 are not.
#[test]
fn routes_of_non_clients_are_reflected_only_to_clients() {
    let mut net = Net::new(&[ASN; 4], &[(1, 2), (1, 3), (1, 4)]);
    set_clients(&mut net, 1, &[2]);
    let prefixes = ["10.2.0.0/24", "10.3.0.0/24"];
    net.announce(2, &prefixes[..1]);
    net.announce(3, &prefixes[1..]);
    let known = [2, 3, 4].map(|number| prefixes.map(|prefix| net.next_hops(number, prefix).len()));
    assert_eq!(known, [[0, 1], [1, 0], [1, 0]]);
}

/// Speakers 1 and 2 are reflectors for 3, 4 and 5. They accept the clients' routes only from the clients, not from each other.
#[test]
fn a_cluster_may_have_two_reflectors() {
    let mut net = Net::new(&[ASN; 5], &[(1, 2), (1, 3), (1, 4), (1, 5), (2, 3), (2, 4), (2, 5)]);
    let cluster_id = Ipv4Addr::new(1, 1, 1, 1);
    net.restart(&[1, 2].map(|number| (number, SpeakerConfig { cluster_id, ..config(ASN, number) })));
    set_clients(&mut net, 1, &[3, 4, 5]);
    set_clients(&mut net, 2, &[3, 4, 5]);
    net.announce(3, &[PREFIX]);
    let paths = |net: &Net| {
        [1, 2, 4, 5].map(|number| net.speakers[&address(number)].table().paths(&cidr(PREFIX)).len())
    };
    assert_eq!(paths(&net), [1, 1, 2, 2]);
    net.cut.insert((address(1), address(3)));
    net.run(Duration::from_secs(20));
    assert_eq!(paths(&net), [0, 1, 1, 1]);
    assert_eq!(net.next_hops(4, PREFIX), [address(3)]);
}

/// Speakers 1, 2 and 3 are reflectors and clients of each other. Speaker 4 peers only with 1.
#[test]
fn a_withdrawn_route_does_not_circle_between_reflectors() {
    let mut net = Net::new(&[ASN; 4], &[(1, 2), (2, 3), (3, 1), (1, 4)]);
    for (reflector, clients) in [(1, [2, 3]), (2, [1, 3]), (3, [1, 2])] {
        set_clients(&mut net, reflector, &clients);
    }
    let next_hops = |net: &Net| [1, 2, 3].map(|reflector| net.next_hops(reflector, PREFIX));
    net.announce(4, &[PREFIX]);
    assert_eq!(next_hops(&net), [[address(4)]; 3]);
    net.announce(4, &[]);
    assert!(next_hops(&net).iter().all(Vec::is_empty));
}

/// RFC 4724, section 4.1: an early End-of-RIB would remove the route to speaker 3, which the reflector has not yet relearned.
#[test]
fn clients_keep_their_routes_until_a_restarted_reflector_knows_them() {
    for is_back in [true, false] {
        let mut net = Net::new(&[ASN; 3], &[(1, 2), (1, 3)]);
        set_clients(&mut net, 1, &[2, 3]);
        net.announce(3, &[PREFIX]);
        net.cut.insert((address(1), address(3)));
        net.restart(&[(1, config(ASN, 1))]);
        net.run(Duration::from_secs(30));
        assert_eq!(net.next_hops(2, PREFIX), [address(3)]);
        if is_back {
            net.cut.clear();
        }
        net.run(Duration::from_secs(100));
        assert_eq!(net.next_hops(2, PREFIX).len(), usize::from(is_back));
    }
}

/// Otherwise, each reflector would wait two minutes for the other's End-of-RIB.
#[test]
fn reflectors_that_restart_together_do_not_wait_for_each_other() {
    let mut net = Net::new(&[ASN; 2], &[(1, 2)]);
    net.settled.clear();
    net.restart(&[1, 2].map(|number| (number, config(ASN, number))));
    assert_eq!(net.settled.len(), 2);
}

//! Tests that a pod's policy rules are installed before it sends its first packet.

use tartan_scenarios::first_packet::no_packet_escapes;

#[test]
fn no_packet_of_a_routed_pod_escapes_at_its_start() {
    no_packet_escapes("routed", 60);
}

#[test]
fn no_packet_of_a_bridged_pod_escapes_at_its_start() {
    no_packet_escapes("bridge", 60);
}

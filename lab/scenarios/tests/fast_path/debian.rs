//! Tests of the fast path on Debian's kernels. Linux 6.1 does not support the BPF guards, and both kernels lack some flags for
//! decapsulation.

use std::time::Duration;

use socket2::Type;
use tartan_model::Family;
use tartan_scenarios::programs;
use tartan_vm::test_on_each_release;

use crate::pair::Pair;
use crate::testbed::{CANAL, Testbed};
use crate::{conntrack, operation, packets, reports, safety, short};

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn a_short_lab_passes() {
    let modules = ["br_netfilter", "tun", "nft_flow_offload", "nf_flow_table_inet"];
    let outcome = test_on_each_release("debian::inside", &[programs()], &modules, Duration::from_secs(1800));
    outcome.unwrap_or_else(|error| panic!("{error:#}"));
}

#[test]
#[ignore = "runs in a virtual machine, by the test above"]
fn inside() {
    let bed = Testbed::new(CANAL);
    bed.assert_carried_across(&bed.nodes());
    short::assert_short_connections_work(&bed);
    packets::assert_segments_arrive(&bed);
    safety::assert_deny_cuts(&bed);
    conntrack::assert_resets_are_told_apart(&bed);
    operation::assert_old_links_are_converted(&bed);
    reports::assert_flowtables_are_reported(&bed);
    reports::assert_a_full_table_is_reported(&bed);
    drop(bed);
    let bed = Testbed::new(safety::ENCRYPTED);
    // With IPsec, the fast path forwards only as far as the VXLAN device.
    bed.assert_cached(&Pair::open(&bed.a, &bed.c, Family::Ipv4, Type::DGRAM), &bed.nodes());
    safety::assert_nothing_unencrypted_passes(&bed);
}

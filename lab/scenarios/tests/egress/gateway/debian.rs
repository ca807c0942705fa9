//! Egress gateways over IPsec and WireGuard, on Debian's kernels.

use std::time::Duration;

use tartan_scenarios::gateways::FLOATING;
use tartan_scenarios::{programs, wait_until};
use tartan_vm::test_on_each_release;

use super::testbed::{TIMEOUT, Testbed, addresses_of};

/// Maximum time for the virtual machines.
const LIMIT: Duration = Duration::from_secs(1200);

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn the_kernel_encrypts_on_both_releases() {
    let outcome =
        test_on_each_release("gateway::debian::in_a_machine", &[programs()], &["br_netfilter", "tun"], LIMIT);
    outcome.unwrap_or_else(|error| panic!("{error:#}"));
}

#[test]
#[ignore = "runs in a virtual machine, by the test above"]
fn in_a_machine() {
    for path in ["vxlan", "wireguard"] {
        // Without BPF programs, an agent starts several times faster in an emulated machine.
        let testbed = Testbed::with_pods(&format!(
            "--preset canal --set authentication=nodeKeys --set encryption=required --set paths=[{path}] --set fastPath=off"
        ));
        let [_, pay3, other] = testbed.pods();
        testbed.set_gateway(&["n2"], &FLOATING);
        wait_until("the path is encrypted", TIMEOUT * 4, || {
            let peers = testbed.lab.ask("n3", &["peers"]);
            peers.as_array().unwrap().iter().all(|peer| peer["path"] == path && peer["sealed"] == true)
        });
        testbed.assert_unreadable(&pay3, || testbed.wait_for_sources(&pay3, FLOATING));
        testbed.wait_for_sources(&other, addresses_of("n3"));
    }
}

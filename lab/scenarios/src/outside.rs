//! Gives a lab's outside host many addresses, so that it can simulate many machines.

use std::net::Ipv4Addr;

use crate::Lab;

/// The range of the additional addresses, which is reserved for benchmarks (RFC 2544, appendix C.2.2), and its first address.
const RANGE: &str = "198.18.0.0/16";
const FIRST: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
/// The outside host's primary address.
const OUTSIDE: &str = "192.0.2.2";

impl Lab {
    /// Assigns every [`outside_address`] to the lab's outside host, and routes these addresses to it from all nodes.
    #[track_caller]
    pub fn add_outside_addresses(&self) {
        self.on_node("outside", &["ip", "route", "add", "local", RANGE, "dev", "lo"]);
        self.on_node("wire", &["ip", "route", "add", RANGE, "via", OUTSIDE]);
    }
}

/// Returns the outside host's additional address with this number. There are about 65,000.
pub fn outside_address(number: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(FIRST.to_bits() + number)
}

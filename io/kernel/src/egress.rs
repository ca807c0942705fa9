//! Reads what a previous agent has left of the table for egress gateways.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tartan_dataplane::egress::{FLOATING, TABLE};

use crate::Kernel;

/// Returns true if the table for egress gateways exists, whichever agent wrote it.
pub fn has_egress_table(kernel: &mut Kernel) -> bool {
    kernel.filter.as_mut().is_some_and(|filter| filter.ruleset.has_table(TABLE))
}

/// Returns the egress addresses that no other host has, according to that table.
pub fn floating_egress_addresses(kernel: &mut Kernel) -> BTreeSet<IpAddr> {
    let Some(filter) = &mut kernel.filter else { return BTreeSet::new() };
    let read = |set| crate::nft::addresses(filter.ruleset.nft(), TABLE, set).unwrap_or_default();
    FLOATING.0.iter().flat_map(read).collect()
}

//! Reads what a previous agent has left of the table for egress gateways.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tartan_dataplane::egress::{FLOATING, TABLE};

use crate::Kernel;

impl Kernel {
    /// Returns true if the table for egress gateways exists, whichever agent wrote it.
    pub fn has_egress_table(&mut self) -> bool {
        let Some(filter) = &mut self.filter else { return false };
        let names = filter.ruleset.nft().tables(TABLE.family).unwrap_or_default();
        names.iter().any(|name| name == TABLE.name)
    }

    /// Returns the egress addresses that no other host has, according to that table.
    pub fn floating_egress_addresses(&mut self) -> BTreeSet<IpAddr> {
        let Some(filter) = &mut self.filter else { return BTreeSet::new() };
        let read = |set| crate::nft::addresses(filter.ruleset.nft(), TABLE, set).unwrap_or_default();
        FLOATING.0.iter().flat_map(read).collect()
    }
}

//! The kernel operations for Services that are not part of the desired state.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use tartan_dataplane::services::{CLIENTS, Frontend, OWNED, TABLE, known_frontends, remembered};

use crate::{Kernel, KernelError};

/// Returns true if the table for Services exists, whichever agent wrote it.
pub fn has_services_table(kernel: &mut Kernel) -> bool {
    kernel.filter.as_mut().is_some_and(|filter| filter.ruleset.has_table(TABLE))
}

/// Returns the reason why this kernel cannot load the table for Services.
pub fn services_table_failure(kernel: &Kernel) -> Option<String> {
    kernel.filter.as_ref()?.ruleset.tables.unsupported.get(&TABLE).map(ToString::to_string)
}

/// Returns the addresses that belong only to Services, according to the table that a previous agent has left.
pub fn owned_service_addresses(kernel: &mut Kernel) -> BTreeSet<IpAddr> {
    let Some(filter) = &mut kernel.filter else { return BTreeSet::new() };
    let read = |set| crate::nft::addresses(filter.ruleset.nft(), TABLE, set).unwrap_or_default();
    OWNED.0.iter().flat_map(read).collect()
}

/// Returns the frontends in the table that a previous agent has left.
pub fn service_frontends(kernel: &mut Kernel) -> Vec<Frontend> {
    let Some(filter) = &mut kernel.filter else { return Vec::new() };
    known_frontends(|set| crate::nft::read_set(filter.ruleset.nft(), TABLE, set).unwrap_or_default())
}

/// Makes clients forget their endpoint, unless it is listed with their affinity ID.
///
/// # Errors
/// Fails if the clients cannot be read.
pub fn retain_affinities(
    kernel: &mut Kernel,
    valid: &BTreeSet<(u32, SocketAddr)>,
) -> Result<(), KernelError> {
    let is_valid = |element: &_| remembered(element).is_some_and(|it| valid.contains(&it));
    let Some(filter) = &mut kernel.filter else { return Ok(()) };
    CLIENTS.0.iter().try_for_each(|set| filter.ruleset.tables.prune(TABLE, set, &is_valid))
}

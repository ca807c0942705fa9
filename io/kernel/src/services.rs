//! The kernel operations for Services that are not part of the desired state.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use tartan_dataplane::nftables::{Element, Value};
use tartan_dataplane::services::{CLIENT_PORTS, CLIENTS, Frontend, OWNED, TABLE, known_frontends};
use tartan_model::Family;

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
    let Some(filter) = &mut kernel.filter else { return Ok(()) };
    let tables = &mut filter.ruleset.tables;
    for family in Family::ALL {
        let ports = tables.select(TABLE, &CLIENT_PORTS[family], |element| match *element.values {
            [Value::Mark(id), Value::Address(client), Value::Port(port)] => Some(((id, client), port)),
            _ => None,
        })?;
        let ports = BTreeMap::from_iter(ports);
        let stale = tables.select(TABLE, &CLIENTS[family], |element| {
            let [Value::Mark(id), Value::Address(client), Value::Address(address)] = *element.values else {
                return None;
            };
            let port = ports.get(&(id, client)).copied();
            // A client that is newer than the list of ports may have any of the endpoint's ports.
            let [first, last] = [0, u16::MAX].map(|any| (id, SocketAddr::new(address, port.unwrap_or(any))));
            if valid.range(first..=last).next().is_some() {
                return None;
            }
            let values = port.map(|port| [id.into(), client.into(), port.into()].into());
            let port = values.map(|values| Element { table: TABLE, set: &CLIENT_PORTS[family], values });
            Some([Some(element), port])
        })?;
        tables.prune(TABLE, stale.into_iter().flatten().flatten().collect());
    }
    Ok(())
}

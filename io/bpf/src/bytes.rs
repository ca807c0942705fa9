//! Per-connection counters of the bytes that the flow cache forwards (`connection_bytes` in flows.h). Conntrack does not count
//! these bytes.

use std::sync::Arc;

use libbpf_rs::{MapCore, MapFlags, MapHandle};

/// The flow cache's byte counters, by [`connection_id`]. Clones refer to the same counters, which outlive the cache.
#[derive(Debug, Clone)]
pub struct CachedBytes(pub(crate) Arc<MapHandle>);

/// Returns the ID of a connection from its conntrack timestamp and its client's port, as `identify` in conntrack.h does.
pub fn connection_id(start_ns: u64, client_port: u16) -> u64 {
    start_ns ^ u64::from(client_port) << 48
}

impl CachedBytes {
    /// Returns the number of IP bytes sent by a connection's client and by its server.
    pub fn get(&self, id: u64) -> [u64; 2] {
        counters(self.0.lookup(&id.to_ne_bytes(), MapFlags::ANY))
    }

    /// Returns a connection's byte counts and deletes its counters.
    pub fn take(&self, id: u64) -> [u64; 2] {
        counters(self.0.lookup_and_delete(&id.to_ne_bytes()))
    }

    /// Returns the IDs of the connections that have counters.
    pub fn ids(&self) -> Vec<u64> {
        // Limit the iteration, because it restarts if its current key is deleted.
        let keys = self.0.keys().take(self.0.max_entries() as usize);
        keys.filter_map(|key| Some(u64::from_ne_bytes(*key.first_chunk()?))).collect()
    }
}

fn counters(found: libbpf_rs::Result<Option<Vec<u8>>>) -> [u64; 2] {
    let bytes = found.ok().flatten().unwrap_or_default();
    match bytes.as_chunks().0 {
        [sent, received] => [*sent, *received].map(u64::from_ne_bytes),
        _ => [0; 2],
    }
}

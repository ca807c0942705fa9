//! Access to the guards' BPF maps: writes the elements of the nftables sets to them, and reads the counters.

use std::net::IpAddr;
use std::time::Duration;

use libbpf_rs::{ErrorKind, MapCore, MapFlags, MapHandle, Object};
use nix::time::{ClockId, clock_gettime};
use tartan_dataplane::antispoof::{NODES, SOURCES};
use tartan_dataplane::nftables::Value;
use tartan_dataplane::{Element, Reason};
use tartan_model::{IfName, Mac};

use crate::keys::{self, CachedSources, Place, Set};
use crate::{BpfError, to};

/// The name of the map of counters, which is pinned so that the next agent can reuse it.
pub(crate) const DENIED: &str = "denied";
const PORTS: &str = ".data.ports";
/// A counter is deleted this long after its last packet.
const MAX_IDLE: Duration = Duration::from_secs(24 * 60 * 60);

/// Packets that were denied on one interface for one reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Denied {
    /// The interface that received the packets.
    pub interface: IfName,
    /// The reason for the denial.
    pub reason: Reason,
    /// Number of packets since the counter was created.
    pub packets: u64,
    /// Number of bytes.
    pub bytes: u64,
}

#[derive(Debug)]
pub(crate) struct Maps {
    sets: Vec<MapHandle>,
    source_cache: MapHandle,
    node_cache: MapHandle,
    ports: MapHandle,
    denied: MapHandle,
}

/// Returns a handle that keeps a map of a loaded object open.
pub(crate) fn handle_of(object: &Object, name: &'static str) -> Result<MapHandle, BpfError> {
    let found = object.maps().find(|map| map.name() == name).ok_or(BpfError::Missing(name))?;
    to("open a BPF map", MapHandle::try_from(&found))
}

impl Maps {
    pub(crate) fn of(object: &Object) -> Result<Maps, BpfError> {
        let map = |name| handle_of(object, name);
        Ok(Maps {
            sets: Set::ALL.into_iter().map(|set| map(set.name())).collect::<Result<_, _>>()?,
            source_cache: map("source_cache")?,
            node_cache: map("node_cache")?,
            ports: map(PORTS)?,
            denied: map(DENIED)?,
        })
    }

    /// Returns a new handle for each map.
    pub(crate) fn handles(&self) -> Result<Vec<MapHandle>, BpfError> {
        let others = [&self.source_cache, &self.node_cache, &self.ports, &self.denied];
        self.sets.iter().chain(others).map(|map| to("open a BPF map", MapHandle::try_from(map))).collect()
    }

    /// Adds an element. `link` is the index of the link that the element refers to.
    pub(crate) fn insert(&self, element: &Element, link: u32) -> Result<(), BpfError> {
        self.update_set(element, link, true)?;
        // A failure is harmless here, because the programs fall back to the sets on a cache miss.
        if let Err(error) = self.update_cache(element, link, true) {
            tracing::debug!("{element:?} is not cached: {error}");
        }
        Ok(())
    }

    /// Removes an element. `link` is the index of the link that the element refers to.
    pub(crate) fn remove(&self, element: &Element, link: u32) -> Result<(), BpfError> {
        self.update_cache(element, link, false)?;
        self.update_set(element, link, false)
    }

    fn update_set(&self, element: &Element, link: u32, present: bool) -> Result<(), BpfError> {
        match keys::place(element, link) {
            Some(Place::Key(set, key)) => {
                let Some(map) = self.sets.get(set as usize) else { return Ok(()) };
                if present {
                    return to("add an element to a BPF map", map.update(&key, &[1], MapFlags::ANY));
                }
                match map.delete(&key) {
                    Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
                    other => to("delete an element from a BPF map", other),
                }
            }
            Some(Place::Port(at, bit)) => self.update_port(at, bit, present),
            None => Ok(()),
        }
    }

    fn update_port(&self, at: usize, bit: u8, present: bool) -> Result<(), BpfError> {
        let key = 0_u32.to_ne_bytes();
        let mut ports =
            to("read the BPF port map", self.ports.lookup(&key, MapFlags::ANY))?.unwrap_or_default();
        let Some(port) = ports.get_mut(at) else { return Ok(()) };
        let before = *port;
        *port = if present { before | bit } else { before & !bit };
        if *port == before {
            return Ok(());
        }
        to("write the BPF port map", self.ports.update(&key, &ports, MapFlags::ANY))
    }

    fn update_cache(&self, element: &Element, link: u32, present: bool) -> Result<(), BpfError> {
        match *element.values {
            [_, Value::Mac(mac), Value::Address(address)] if SOURCES.has(element) => {
                self.update_source_cache(link, mac, address, present)
            }
            [Value::Address(address)] if NODES.has(element) => self.update_node_cache(address, present),
            _ => Ok(()),
        }
    }

    fn update_node_cache(&self, address: IpAddr, present: bool) -> Result<(), BpfError> {
        let (slot, node) = keys::cached_node(address);
        let empty = vec![0; node.len()];
        let (before, after) = if present { (empty, node) } else { (node, empty) };
        let found = to("read the BPF node cache", self.node_cache.lookup(&slot, MapFlags::ANY))?;
        if found.as_ref() != Some(&before) {
            return Ok(());
        }
        to("write the BPF node cache", self.node_cache.update(&slot, &after, MapFlags::ANY))
    }

    fn update_source_cache(&self, link: u32, mac: Mac, of: IpAddr, present: bool) -> Result<(), BpfError> {
        let slot = keys::source_slot(link);
        let found = to("read the BPF source address cache", self.source_cache.lookup(&slot, MapFlags::ANY))?;
        let cached = found.as_deref().and_then(CachedSources::read);
        let mut cached = cached.ok_or(BpfError::Missing("slot for cached sources"))?;
        if !cached.update(link, mac, of, present) {
            return Ok(());
        }
        to(
            "write the BPF source address cache",
            self.source_cache.update(&slot, &cached.bytes(), MapFlags::ANY),
        )
    }

    /// Returns the counters, and deletes those whose last packet is a day old.
    #[expect(clippy::disallowed_methods, reason = "this clock does not jump")]
    pub(crate) fn denied(&self) -> Result<Vec<Denied>, BpfError> {
        let now = clock_gettime(ClockId::CLOCK_BOOTTIME).map(Duration::from).unwrap_or_default();
        let mut all = Vec::new();
        for key in self.denied.keys().collect::<Vec<_>>() {
            let Some(value) = to("read a counter", self.denied.lookup(&key, MapFlags::ANY))? else {
                continue;
            };
            let Some([packets, bytes, last]) = keys::count(&value) else { continue };
            if now.saturating_sub(Duration::from_nanos(last)) > MAX_IDLE {
                let _ = self.denied.delete(&key);
            } else if let Some((interface, reason)) = keys::denial(&key) {
                all.push(Denied { interface, reason, packets, bytes });
            }
        }
        Ok(all)
    }
}

//! Loads the flow cache (cache.bpf.c), invalidates it, and reads its counters. The programs fill the cache themselves.

use std::hash::{BuildHasher, RandomState};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use libbpf_rs::{MapCore, MapFlags, MapHandle, ObjectBuilder};
use nix::time::{ClockId, clock_gettime};

use crate::connections::SEQUENCES;
use crate::maps::handle_of;
use crate::{
    AdoptedPorts, BpfError, CachedBytes, Classifier, FollowedConnections, Guards, Hook, RelaxRequests,
    Subject, log_libbpf, pod_link, to,
};

static ALONE: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/cache.bpf.o"));
static WITH_GUARD: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/guarded_cache.bpf.o"));

/// The key of a map with one element.
const ONLY_KEY: [u8; 4] = [0; 4];
/// The name of the BPF map that [`CachedBytes`] reads.
const CONNECTION_BYTES: &str = "connection_bytes";
/// The time unit of the cache's index (a tick is 2^20 ns), and the lifetime of a cache entry in ticks. See flows.h.
const TICK_SHIFT: u32 = 20;
const LEASE_TICKS: u32 = 1_000_000_000 >> TICK_SHIFT;
/// The increment between generation numbers. It changes every byte, so that a partly written number cannot equal a recent
/// generation.
const GENERATION_STEP: u32 = 0x9e37_79b1;

/// The kind of link that the flow cache attaches to. Each kind has its own ingress and egress program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkRole {
    /// The host end of a pod's veth pair.
    Pod,
    /// A VXLAN device.
    Tunnel,
    /// A link to other nodes or routers.
    Uplink,
    /// The device for IP packets of the sleeve, Tartan's userspace tunnel. Its programs cache nothing, but it can carry
    /// connections that were cached on another path.
    Sleeve,
    /// The device for Ethernet frames of the sleeve, Tartan's userspace tunnel.
    SegmentSleeve,
}

/// The maps that a cache takes over from the previous one.
#[derive(Debug, Clone, Default)]
pub struct SharedMaps {
    /// The per-connection byte counters.
    pub bytes: Option<CachedBytes>,
    /// The sequence numbers of TCP connections.
    pub followed: Option<FollowedConnections>,
}

/// The settings of the flow cache's BPF programs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CacheOptions {
    /// The conntrack timeout of established TCP connections.
    pub established_timeout: Duration,
    /// The conntrack timeout of half-closed TCP connections.
    pub close_wait_timeout: Duration,
    /// True if the cache may encapsulate VXLAN packets, which then have no outer UDP checksum.
    pub encapsulates: bool,
    /// The index of the link on which the cache may decapsulate VXLAN packets.
    pub decapsulating_link: Option<u32>,
    /// Whether to count each connection's bytes in [`CachedBytes`].
    pub counts_bytes: bool,
    /// The first and the last of the node's ephemeral ports, from which VXLAN devices take their source ports.
    pub source_ports: (u16, u16),
}

/// The counters of a flow cache since it was loaded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CacheUsage {
    /// The number of packets that the cache forwarded.
    pub hits: u64,
    /// The number of TCP and UDP packets that took the kernel's normal path, from or to pods that have the cache attached.
    pub misses: u64,
    /// The number of IP bytes that the cache forwarded.
    pub bytes: u64,
    /// The number of packets that [`CachedBytes`] had no room for.
    pub uncounted: u64,
    /// The number of entries that have not expired.
    pub entries: u64,
    /// The maximum number of entries.
    pub capacity: u64,
}

/// The loaded programs of the flow cache. Attached programs keep working after this is dropped.
#[derive(Debug)]
pub struct FlowCache {
    /// The ingress and egress programs, with one field for each [`LinkRole`].
    pod: [Classifier; 2],
    tunnel: [Classifier; 2],
    uplink: [Classifier; 2],
    sleeve: [Classifier; 2],
    segment_sleeve: [Classifier; 2],
    settings: MapHandle,
    hints: MapHandle,
    observations: MapHandle,
    changes: MapHandle,
    options: CacheOptions,
    generation: u32,
    /// True from [`FlowCache::pause`] until [`FlowCache::configure`].
    is_paused: bool,
    last_change: u32,
    seed: u32,
}

/// A loader for the flow cache, which holds the maps to reuse. Loading spends about 0.2 s in the kernel's verifier, so the
/// loader can be moved to another thread.
#[derive(Debug)]
pub struct CacheLoader {
    guard_maps: Option<Vec<MapHandle>>,
    shared: SharedMaps,
}

/// The result of [`CacheLoader::load`].
#[derive(Debug)]
pub struct LoadedCache {
    /// The empty cache, which is disabled until [`FlowCache::configure`].
    pub cache: FlowCache,
    /// The cache's requests to relax conntrack entries. The caller must handle them, or no TCP connection is cached.
    pub requests: RelaxRequests,
    /// The filter of followed connections. Short connections are slower until the caller has cleaned it up once.
    pub adopted: AdoptedPorts,
    /// The reused maps, and new ones for those that were missing.
    pub shared: SharedMaps,
}

impl CacheLoader {
    /// Creates a loader. With `guards`, the program for a pod's ingress also does the anti-spoofing checks, and shares the
    /// guards' maps.
    ///
    /// # Errors
    /// Fails if the guards' maps cannot be opened again.
    pub fn new(guards: Option<&Guards>, shared: SharedMaps) -> Result<CacheLoader, BpfError> {
        Ok(CacheLoader { guard_maps: guards.map(|guards| guards.maps.handles()).transpose()?, shared })
    }

    /// Loads the programs.
    ///
    /// # Errors
    /// Fails before Linux 6.1, without BTF or conntrack, and without the capabilities for BPF.
    pub fn load(self) -> Result<LoadedCache, BpfError> {
        log_libbpf();
        let (bytes, from_pod) = match self.guard_maps {
            Some(_) => (WITH_GUARD, pod_link::PROGRAM),
            None => (ALONE, "tartan_from_pod"),
        };
        let mut object = to("read the compiled programs", ObjectBuilder::default().open_memory(bytes))?;
        for mut map in object.maps_mut() {
            let previous = match map.name().to_str() {
                Some(CONNECTION_BYTES) => self.shared.bytes.as_ref().map(|it| &*it.0),
                Some(SEQUENCES) => self.shared.followed.as_ref().map(|it| &*it.0),
                _ => self.guard_maps.iter().flatten().find(|it| it.name() == map.name()),
            };
            if let Some(previous) = previous {
                to("share a BPF map", map.reuse_fd(previous.as_fd()))?;
            }
        }
        let object = to("load the BPF programs", object.load())?;
        let pair = |ingress, egress| {
            Ok::<_, BpfError>([Classifier::of(&object, ingress)?, Classifier::of(&object, egress)?])
        };
        let cache = FlowCache {
            pod: pair(from_pod, "tartan_to_pod")?,
            tunnel: pair("tartan_tunnel", "tartan_to_tun")?,
            uplink: pair("tartan_uplink", "tartan_to_up")?,
            sleeve: pair("tartan_sleeve", "tartan_to_sl")?,
            segment_sleeve: pair("tartan_segment", "tartan_to_seg")?,
            settings: handle_of(&object, ".data.settings")?,
            hints: handle_of(&object, "hints")?,
            observations: handle_of(&object, "observations")?,
            changes: handle_of(&object, "changes")?,
            options: CacheOptions::default(),
            generation: 0,
            is_paused: false,
            last_change: 0,
            seed: RandomState::new().hash_one(()) as u32,
        };
        let shared = SharedMaps {
            bytes: Some(CachedBytes(Arc::new(handle_of(&object, CONNECTION_BYTES)?))),
            followed: Some(FollowedConnections(Arc::new(handle_of(&object, SEQUENCES)?))),
        };
        let requests = RelaxRequests(handle_of(&object, "requests")?);
        let adopted = AdoptedPorts::new(handle_of(&object, "adopted_ports")?);
        Ok(LoadedCache { cache, requests, adopted, shared })
    }
}

impl FlowCache {
    /// Returns the program for one hook of a link.
    pub fn program(&self, role: LinkRole, hook: Hook) -> &Classifier {
        let [ingress, egress] = match role {
            LinkRole::Pod => &self.pod,
            LinkRole::Tunnel => &self.tunnel,
            LinkRole::Uplink => &self.uplink,
            LinkRole::Sleeve => &self.sleeve,
            LinkRole::SegmentSleeve => &self.segment_sleeve,
        };
        if hook == Hook::Ingress { ingress } else { egress }
    }

    /// Enables the cache with these options. Invalidates it if they have changed.
    ///
    /// # Errors
    /// Fails if the kernel refuses the write.
    pub fn configure(&mut self, options: CacheOptions) -> Result<(), BpfError> {
        if self.generation != 0 && options == self.options && !self.is_paused {
            return Ok(());
        }
        (self.options, self.is_paused) = (options, false);
        self.invalidate()
    }

    /// Sets the timeouts that the programs give to conntrack entries, unless the cache is enabled already. Call this before
    /// attaching a program: it refreshes a previous agent's connections at once, and a timeout of 0 would end them.
    ///
    /// # Errors
    /// Fails if the kernel refuses the write.
    pub fn init_timeouts(&mut self, established: Duration, close_wait: Duration) -> Result<(), BpfError> {
        if self.generation != 0 {
            return Ok(());
        }
        (self.options.established_timeout, self.options.close_wait_timeout) = (established, close_wait);
        self.write_settings(self.generation)
    }

    /// Invalidates all entries at once. The next packet of each flow takes the kernel's path.
    ///
    /// # Errors
    /// Fails if the kernel refuses the write.
    pub fn invalidate(&mut self) -> Result<(), BpfError> {
        self.write_settings(self.generation.wrapping_add(GENERATION_STEP).max(1))
    }

    /// Stops using and adding entries until the next [`FlowCache::configure`].
    ///
    /// # Errors
    /// Fails if the kernel refuses the write.
    pub fn pause(&mut self) -> Result<(), BpfError> {
        if std::mem::replace(&mut self.is_paused, true) {
            return Ok(());
        }
        self.write_settings(self.generation)
    }

    /// Invalidates only the entries of these subjects.
    ///
    /// # Errors
    /// Fails if the kernel refuses a write.
    pub fn invalidate_only(&mut self, subjects: impl IntoIterator<Item = Subject>) -> Result<(), BpfError> {
        self.last_change = self.last_change.wrapping_add(1);
        for subject in subjects {
            let (slot, number) = (subject.slot().to_ne_bytes(), self.last_change.to_ne_bytes());
            to("invalidate cached flows", self.changes.update(&slot, &number, MapFlags::ANY))?;
        }
        self.write_settings(self.generation)
    }

    /// Invalidates all entries, and stops the programs from adding new ones.
    ///
    /// # Errors
    /// Fails if the kernel refuses the write.
    pub fn disable(mut self) -> Result<(), BpfError> {
        self.write_settings(0)
    }

    /// Writes the programs' `settings` struct (flows.h).
    fn write_settings(&mut self, generation: u32) -> Result<(), BpfError> {
        self.generation = generation;
        let millis = |time: Duration| i32::try_from(time.as_millis()).unwrap_or(i32::MAX).cast_unsigned();
        let CacheOptions { encapsulates, decapsulating_link, counts_bytes, source_ports, .. } = self.options;
        let words = [
            if self.is_paused { 0 } else { generation },
            millis(self.options.established_timeout),
            millis(self.options.close_wait_timeout),
            encapsulates.into(),
            decapsulating_link.unwrap_or(0),
            self.seed,
            counts_bytes.into(),
            self.last_change,
            source_ports.0.into(),
            source_ports.1.into(),
        ];
        let written =
            self.settings.update(&ONLY_KEY, words.map(u32::to_ne_bytes).as_flattened(), MapFlags::ANY);
        to("write the flow cache's settings", written)
    }

    /// Reads the counters.
    ///
    /// # Errors
    /// Fails if the maps cannot be read.
    #[expect(clippy::disallowed_methods, reason = "this clock does not jump")]
    pub fn usage(&self) -> Result<CacheUsage, BpfError> {
        let action = "read the flow cache's counters";
        let processors =
            to(action, self.observations.lookup_percpu(&ONLY_KEY, MapFlags::ANY))?.unwrap_or_default();
        let sum = |field: usize| {
            let counters = processors.iter().filter_map(|bytes| bytes.as_chunks().0.get(field).copied());
            counters.map(u64::from_ne_bytes).sum()
        };
        let index = to(action, self.hints.lookup(&ONLY_KEY, MapFlags::ANY))?.unwrap_or_default();
        let now = clock_gettime(ClockId::CLOCK_MONOTONIC_COARSE).map(Duration::from).unwrap_or_default();
        let now = (now.as_nanos() >> TICK_SHIFT) as u32;
        let hints = index.as_chunks::<8>().0;
        let is_leased = |[_, _, _, _, expires @ ..]: &&[u8; 8]| {
            (1..=LEASE_TICKS).contains(&u32::from_ne_bytes(*expires).wrapping_sub(now))
        };
        let entries = hints.iter().filter(is_leased).count() as u64;
        Ok(CacheUsage {
            hits: sum(0),
            misses: sum(1),
            bytes: sum(2),
            uncounted: sum(3),
            entries,
            capacity: hints.len() as u64,
        })
    }
}

//! Tartan's BPF programs: the [`Guards`], which protect against spoofing by routed pods and protect the node, and the
//! [`FlowCache`].
//!
//! The guards do the same checks as the nftables rules in the inet table (`core/dataplane/src/antispoof.rs`), at a lower cost
//! per packet. A classifier on each pod's link checks what the pod sends, and programs at the netfilter `input` hook check
//! packets to the node. The classifiers exist as long as their link. Pins in a BPF file system keep the netfilter programs
//! attached while no agent runs.

mod bytes;
mod cache;
mod classifier;
mod connections;
mod keys;
mod maps;
mod pins;
mod pod_link;
mod subject;
#[allow(unsafe_code, reason = "system calls that no library wraps")]
mod sys;

use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use libbpf_rs::{Link, NetfilterOpts, Object, ObjectBuilder, ProgramMut};
use tartan_dataplane::Element;
use thiserror::Error;

pub use crate::bytes::{CachedBytes, connection_id};
pub use crate::cache::{CacheLoader, CacheOptions, CacheUsage, FlowCache, LinkRole, LoadedCache, SharedMaps};
pub use crate::classifier::{Classifier, Hook, Slot};
pub use crate::connections::{AdoptedPorts, Ends, FollowedConnections, RelaxRequests, RequestReader};
pub use crate::maps::Denied;
use crate::maps::{DENIED, Maps};
pub use crate::pins::{FOLDER, Pins};
pub use crate::pod_link::{has_foreign_tcx_program, unguard};
pub use subject::Subject;

/// The programs that clang compiled from guard.bpf.c.
static OBJECT: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/guard.bpf.o"));
/// The programs for the netfilter `input` hook, each with its protocol family.
const AT_INPUT: [(&str, i32); 2] =
    [("node_ipv4", libbpf_rs::NFPROTO_IPV4), ("node_ipv6", libbpf_rs::NFPROTO_IPV6)];
/// Number of priorities to try at the netfilter hook. The kernel allows one program per priority, and a new agent attaches its
/// programs before it removes the previous agent's.
const MAX_HOOK_PRIORITIES: i32 = 8;

/// An error that prevents the use of BPF programs.
#[derive(Debug, Error)]
pub enum BpfError {
    /// The directory for pins cannot be created or mounted.
    #[error("cannot mount a BPF file system at {folder}")]
    Folder {
        folder: PathBuf,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// The configured directory for pins is not on a BPF file system, and neither is its parent.
    #[error(
        "there is no BPF file system at {folder}; mount one there (`mount -t bpf bpf DIR`), or remove `bpf_dir` from the configuration"
    )]
    NotMounted { folder: PathBuf },
    /// The agent runs in a container or a private mount namespace, so its pins would disappear when that exits.
    #[error(
        "BPF programs would be unloaded when this agent's container or mount namespace exits; run the agent on the \
         host, or set `bpf_dir` to a directory on the host's BPF file system"
    )]
    Private,
    /// The kernel or libbpf refused a request.
    #[error("cannot {action}")]
    Refused {
        /// The operation that failed.
        action: &'static str,
        /// The error from libbpf.
        #[source]
        source: libbpf_rs::Error,
    },
    /// The kernel has no nftables. The BPF maps are filled from the nftables sets.
    #[error("the kernel has no nf_tables, which BPF anti-spoofing also requires")]
    NoNftables,
    /// The compiled object lacks a program or map.
    #[error("the compiled BPF programs have no {0}")]
    Missing(&'static str),
}

/// Converts a libbpf error to a [`BpfError`] that names the failed action.
fn to<T>(action: &'static str, result: libbpf_rs::Result<T>) -> Result<T, BpfError> {
    result.map_err(|source| BpfError::Refused { action, source })
}

/// The loaded anti-spoofing programs and their maps.
#[derive(Debug)]
pub struct Guards {
    pins: Pins,
    /// The program for pods' links.
    pod_program: Classifier,
    /// The ID of the flow cache's program for pods' links, which contains the same guard.
    cached_pod_program: Option<u32>,
    /// The programs attached to the netfilter hook. Unless they are pinned, they are detached when this process exits.
    at_input: Vec<(&'static str, Link)>,
    maps: Maps,
}

impl Guards {
    /// Loads the programs for the calling thread's network namespace, and attaches the node's programs to the netfilter hook.
    /// The maps start empty: fill them, then call [`Guards::take_over`]. Pinned counters keep their values.
    ///
    /// # Errors
    /// Fails if the kernel has no BPF, or cannot attach programs to netfilter hooks (before Linux 6.4).
    pub fn load(pins: Pins) -> Result<Guards, BpfError> {
        log_libbpf();
        pins.prepare()?;
        let object = open_with_counters(&pins.folder().join(DENIED))?;
        Ok(Guards {
            pins,
            pod_program: Classifier::of(&object, pod_link::PROGRAM)?,
            cached_pod_program: None,
            maps: Maps::of(&object)?,
            at_input: attach_at_input(&object)?,
        })
    }

    /// Adds a set element to the maps. `link` is the index of the pod link that the element refers to. Elements that only
    /// nftables rules use are ignored.
    ///
    /// # Errors
    /// Fails if a map is full.
    pub fn insert(&self, element: &Element, link: u32) -> Result<(), BpfError> {
        self.maps.insert(element, link)
    }

    /// Removes a set element from the maps. `link` is the index of the pod link that the element refers to.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn remove(&self, element: &Element, link: u32) -> Result<(), BpfError> {
        self.maps.remove(element, link)
    }

    /// Attaches the guard to a pod's link, which must have the `clsact` or `ingress` qdisc. Then detaches the programs of
    /// previous agents.
    ///
    /// # Errors
    /// Fails if the kernel refuses, for example because the link no longer exists.
    pub fn guard(&self, link: u32) -> Result<(), BpfError> {
        self.pod_program.attach(Slot::of_guard(link))?;
        pod_link::detach_from_tcx(link);
        Ok(())
    }

    /// Attaches the guard to a pod's link through tcx, which needs no qdisc, so that the link's qdisc can be replaced safely.
    /// [`Guards::guard`] removes this temporary guard, even if a later agent calls it.
    ///
    /// # Errors
    /// Fails before Linux 6.6, which has no tcx.
    pub fn guard_temporarily(&self, link: u32) -> Result<(), BpfError> {
        let attached = sys::attach_to_tcx(self.pod_program.as_fd(), link);
        to("attach a BPF program to tcx", attached.map_err(libbpf_rs::Error::from))
    }

    /// Replaces the flow cache's program on a pod's link with the guard alone.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn remove_cache(&self, link: u32) -> Result<(), BpfError> {
        let is_alone = self.pod_program.occupant_of(Slot::of_guard(link)) == Some(self.pod_program.id());
        if is_alone { Ok(()) } else { self.guard(link) }
    }

    /// Registers the pod program of `cache` as a valid guard for [`Guards::is_guarded`]. The cache must share these guards'
    /// maps.
    pub fn accept(&mut self, cache: &FlowCache) {
        self.cached_pod_program = Some(cache.program(LinkRole::Pod, Hook::Ingress).id());
    }

    /// Returns true if a link has this agent's guard, alone or as part of the flow cache.
    pub fn is_guarded(&self, link: u32) -> bool {
        let found = self.pod_program.occupant_of(Slot::of_guard(link));
        found.is_some_and(|found| found == self.pod_program.id() || Some(found) == self.cached_pod_program)
    }

    /// Pins the programs at the netfilter hook so that they outlive this process, and removes the programs of previous agents.
    ///
    /// # Errors
    /// Fails if the programs cannot be pinned. They are then detached when this process exits, and the previous programs
    /// remain.
    pub fn take_over(&mut self) -> Result<(), BpfError> {
        let id = |link: &Link| to("read the id of a BPF program", link.info()).map(|info| info.id);
        let folder = self.pins.folder();
        let mut kept = vec![folder.join(DENIED)];
        for (name, link) in &mut self.at_input {
            let pin = folder.join(format!("{name}-{}", id(link)?));
            if !pin.exists() {
                to("pin a BPF program", link.pin(&pin))?;
            }
            kept.push(pin);
        }
        self.pins.retain(&kept);
        Ok(())
    }

    /// Returns the counters of denied packets. A counter is deleted one day after its last packet.
    ///
    /// # Errors
    /// Fails if the counters cannot be read.
    pub fn denied(&self) -> Result<Vec<Denied>, BpfError> {
        self.maps.denied()
    }
}

/// Sends libbpf's messages to the debug log instead of standard error. libbpf warns even when a query merely finds nothing.
fn log_libbpf() {
    libbpf_rs::set_print(Some((libbpf_rs::PrintLevel::Warn, |_, text| {
        tracing::debug!("{}", text.trim_end());
    })));
}

/// Loads the programs with the counters that previous agents pinned. Starts with new counters if that fails, for example
/// because another release used a different layout.
fn open_with_counters(pin: &Path) -> Result<Object, BpfError> {
    match open(pin) {
        Err(_) if pin.exists() => {
            let _ = std::fs::remove_file(pin);
            open(pin)
        }
        other => other,
    }
}

fn open(counters: &Path) -> Result<Object, BpfError> {
    let mut builder = ObjectBuilder::default();
    let mut object = to("read the compiled programs", builder.open_memory(OBJECT))?;
    for mut map in object.maps_mut() {
        if map.name() == DENIED {
            to("set the pin path of the BPF counters", map.set_pin_path(counters))?;
        }
    }
    to("load the BPF programs", object.load())
}

fn attach_at_input(object: &Object) -> Result<Vec<(&'static str, Link)>, BpfError> {
    let attach = |(name, family)| {
        let program = object.progs_mut().find(|program| program.name() == name);
        Ok((name, attach_to_hook(&program.ok_or(BpfError::Missing(name))?, family)?))
    };
    AT_INPUT.into_iter().map(attach).collect()
}

/// Attaches a program to the netfilter `input` hook at the first free priority.
fn attach_to_hook(program: &ProgramMut<'_>, family: i32) -> Result<Link, BpfError> {
    let mut last = None;
    for offset in 0..MAX_HOOK_PRIORITIES {
        let options = NetfilterOpts {
            protocol_family: family,
            hooknum: libbpf_rs::NF_INET_LOCAL_IN,
            priority: tartan_dataplane::reserved::priority::GUARDS + offset,
            ..NetfilterOpts::default()
        };
        match program.attach_netfilter_with_opts(options) {
            Ok(link) => return Ok(link),
            Err(error) => last = Some(error),
        }
    }
    last.map_or(Err(BpfError::Missing("priority")), |error| {
        to("attach a program to netfilter's hook `input`", Err(error))
    })
}

//! Tartan's BPF programs: the [`Guards`] of routed pods and the node, and the [`FlowCache`].
//!
//! The guards make the checks of the nftables rules in table inet (`core/dataplane/src/antispoof.rs`) at less cost per packet. A classifier
//! on each pod's link checks what the pod sends; programs at netfilter's hook `input` check packets to the node. The
//! classifiers live as long as their link. Pins in a BPF file system keep the programs at the hook while no agent runs.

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
pub use crate::connections::{Ends, FollowedConnections, RelaxRequests, RequestReader};
pub use crate::maps::Denied;
use crate::maps::{DENIED, Maps};
pub use crate::pins::{FOLDER, Pins};
pub use crate::pod_link::unguard;
pub use subject::Subject;

/// The programs that clang compiled from guard.bpf.c.
static OBJECT: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/guard.bpf.o"));
/// The programs at netfilter's hook `input`, and the family whose packets each sees.
const AT_INPUT: [(&str, i32); 2] =
    [("node_ipv4", libbpf_rs::NFPROTO_IPV4), ("node_ipv6", libbpf_rs::NFPROTO_IPV6)];
/// How many priorities are tried at the hook. The kernel attaches one program to each, and a new agent attaches its own
/// before it removes those of the previous one.
const PRIORITIES: i32 = 8;

/// Why BPF programs cannot be used.
#[derive(Debug, Error)]
pub enum BpfError {
    /// The folder of pins cannot be created or mounted.
    #[error("cannot mount a BPF file system at {folder}")]
    Folder {
        /// The folder.
        folder: PathBuf,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// The folder that the configuration names is not on a BPF file system, nor in one.
    #[error(
        "there is no BPF file system at {folder}; mount one there (`mount -t bpf bpf DIR`), or remove `bpf_dir` from the configuration"
    )]
    NotMounted {
        /// The folder.
        folder: PathBuf,
    },
    /// All pins would end with the container or the private mount namespace.
    #[error(
        "BPF programs would be unloaded when this agent's container or mount namespace exits; run the agent on the \
         host, or set `bpf_dir` to a directory on the host's BPF file system"
    )]
    Private,
    /// The kernel or libbpf refused a request.
    #[error("cannot {action}")]
    Refused {
        /// The request.
        action: &'static str,
        /// The error of libbpf.
        #[source]
        source: libbpf_rs::Error,
    },
    /// The kernel has no nftables, whose sets the programs are filled from.
    #[error("the kernel has no nf_tables, which BPF anti-spoofing also requires")]
    NoNftables,
    /// The compiled object lacks a program or map.
    #[error("the compiled BPF programs have no {0}")]
    Missing(&'static str),
}

/// Adds the request to an error of libbpf.
fn to<T>(action: &'static str, result: libbpf_rs::Result<T>) -> Result<T, BpfError> {
    result.map_err(|source| BpfError::Refused { action, source })
}

/// Loaded programs and their maps.
#[derive(Debug)]
pub struct Guards {
    pins: Pins,
    /// The program for pods' links.
    pod_program: Classifier,
    /// The ID of the flow cache's program for pods' links, which contains the same guard.
    cached_pod_program: Option<u32>,
    /// The programs at netfilter's hook. They end with this process unless they are pinned.
    at_input: Vec<(&'static str, Link)>,
    maps: Maps,
}

impl Guards {
    /// Loads the programs for the calling thread's network namespace, and attaches those at the node's hook. Their maps are
    /// empty: fill them, then call [`Guards::take_over`]. Counters that are pinned continue.
    ///
    /// # Errors
    /// When the kernel has no BPF, or no programs at netfilter's hooks (before Linux 6.4).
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

    /// Adds an element; `link` is the index of the pod's link that it names. Elements that only nftables rules use are
    /// ignored.
    ///
    /// # Errors
    /// When a map is full.
    pub fn insert(&self, element: &Element, link: u32) -> Result<(), BpfError> {
        self.maps.insert(element, link)
    }

    /// Removes an element; `link` is the index of the pod's link that it names.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn remove(&self, element: &Element, link: u32) -> Result<(), BpfError> {
        self.maps.remove(element, link)
    }

    /// Guards a pod's link, which must have the qdisc `clsact` or `ingress`. Programs of previous
    /// agents are detached once this one is attached.
    ///
    /// # Errors
    /// When the kernel refuses, also because the link is gone.
    pub fn guard(&self, link: u32) -> Result<(), BpfError> {
        self.pod_program.attach(Slot::of_guard(link))?;
        pod_link::detach_from_tcx(link);
        Ok(())
    }

    /// Guards a pod's link without a qdisc, so that its qdisc can be replaced. [`Guards::guard`] removes this guard, also in
    /// the next agent.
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

    /// Accepts the program of a cache that shares these guards' maps as a pod's guard.
    pub fn accept(&mut self, cache: &FlowCache) {
        self.cached_pod_program = Some(cache.program(LinkRole::Pod, Hook::Ingress).id());
    }

    /// Returns true if a link has this agent's guard, alone or as part of the flow cache.
    pub fn is_guarded(&self, link: u32) -> bool {
        let found = self.pod_program.occupant_of(Slot::of_guard(link));
        found.is_some_and(|found| found == self.pod_program.id() || Some(found) == self.cached_pod_program)
    }

    /// Pins the programs at the node's hook, so that they outlive this process, and removes those of previous agents.
    ///
    /// # Errors
    /// When they cannot be pinned. Then they end with this process, and the previous ones stay.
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

    /// Returns what was denied since the counters were created. A counter is deleted a day after its last packet.
    ///
    /// # Errors
    /// When the counters cannot be read.
    pub fn denied(&self) -> Result<Vec<Denied>, BpfError> {
        self.maps.denied()
    }
}

/// Sends the messages of libbpf to the log instead of standard error. It warns also when a query finds nothing.
fn log_libbpf() {
    libbpf_rs::set_print(Some((libbpf_rs::PrintLevel::Warn, |_, text| {
        tracing::debug!("{}", text.trim_end());
    })));
}

/// Loads the programs with the pinned counters of previous agents, or with new ones if another release had another layout.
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

/// Attaches a program to the hook `input` at the first free priority.
fn attach_to_hook(program: &ProgramMut<'_>, family: i32) -> Result<Link, BpfError> {
    let mut last = None;
    for offset in 0..PRIORITIES {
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

//! Keeps the flow cache attached to the links of a [`FastPathSetup`], and invalidates it when the node's network changes.

mod affected;
mod hooks;
mod neighbors;
pub(crate) mod obstacles;
mod relaxer;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::IpAddr;
use std::os::fd::BorrowedFd;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use tartan_bpf::{
    BpfError, CacheLoader, CacheOptions, CacheUsage, FlowCache, FollowedConnections, Guards, LinkRole,
    LoadedCache, SharedMaps, Subject,
};
use tartan_dataplane::{FastPathSetup, LinkKind, SysctlKey};
use tartan_model::IfName;
use thiserror::Error;

pub(crate) use affected::Affected;
pub(crate) use hooks::LinkHooks;

use crate::conntrack::{Conntrack, Outdated};
use crate::marks::is_pod_link_name;
use crate::read::Links;
use crate::sysctl::Settings;
use crate::{KernelError, Refused, Rtnl, tc};
use hooks::Attached;
pub(crate) use neighbors::Neighbors;
pub use obstacles::Obstacles;
use relaxer::Relaxer;

/// The sysctls with which earlier builds relaxed all of the node's conntrack entries.
const FORMER_SYSCTLS: [SysctlKey; 2] = [SysctlKey::TcpBeLiberal, SysctlKey::TcpIgnoreInvalidRst];

/// The reason why the flow cache cannot run on this node.
#[derive(Debug, Error)]
pub enum FastPathError {
    #[error("this kernel cannot load the flow cache, which needs Linux 6.1 with BTF and connection tracking")]
    Unsupported(#[source] Option<BpfError>),
    #[error("BPF needs root on the host, and this agent runs in a user namespace")]
    UserNamespace,
    #[error("the uplink {0} is not an Ethernet interface")]
    NoEthernet(IfName),
    /// A bridge tracks its packets before the cache sees them.
    #[error("the uplink {0} is a bridge")]
    Bridge(IfName),
    #[error("another program has added the qdisc `ingress` to {0}; use the qdisc `clsact` instead")]
    IngressQdisc(IfName),
    #[error("{0} has another program's tc filter or qdisc `ingress`, which cached packets would bypass")]
    TunnelFilter(IfName),
    #[error("cannot attach the flow cache to {0}")]
    Attach(IfName, #[source] KernelError),
    #[error("cannot access the sysctl {0}")]
    Sysctl(String, #[source] Refused),
    #[error("cannot change conntrack entries")]
    Conntrack(#[source] KernelError),
    #[error("the nftables rules that replace the BPF guards are not in place yet")]
    GuardsChanging,
    /// Not a failure: the caller must try again shortly. A previous agent's programs stay attached meanwhile.
    #[error("the flow cache is being loaded")]
    Loading,
    #[error("cannot start the thread that loads the flow cache")]
    Thread(#[source] std::io::Error),
    #[error(transparent)]
    Programs(#[from] BpfError),
}

/// The parts of a [`crate::Kernel`] that the fast path uses.
pub(crate) struct Node<'a> {
    pub(crate) rtnl: &'a mut Rtnl,
    pub(crate) links: &'a Links,
    pub(crate) settings: &'a Settings,
    pub(crate) netns: Option<BorrowedFd<'a>>,
    /// The BPF guards, or `None` if nftables guards the pods.
    pub(crate) guards: Option<&'a mut Guards>,
    /// True while a previous agent's BPF guards protect the pods.
    pub(crate) has_former_guards: bool,
}

/// The flow cache of a node.
#[derive(Debug, Default)]
pub(crate) struct FastPath {
    cache: Option<FlowCache>,
    loader: Option<JoinHandle<Result<LoadedCache, BpfError>>>,
    relaxer: Option<Relaxer>,
    /// True while a network enables the cache, even if it cannot run at the moment.
    pub(crate) is_expected: bool,
    pub(crate) shared: SharedMaps,
    pub(crate) neighbors: Neighbors,
    /// The bridges that have had neither a qdisc nor a tc filter since the last notification of tc.
    pub(crate) plain_bridges: BTreeSet<u32>,
    /// True if the cache's program for pods contains the guard.
    has_guard: bool,
    /// The links that the cache was attached to, or that refused it.
    links: BTreeMap<u32, LinkRole>,
    /// The link of each address of those pods.
    pod_links: BTreeMap<IpAddr, u32>,
    /// The pods' links that refused it.
    skipped: BTreeSet<u32>,
    /// Links that are new or deleted, or whose classifiers may have changed.
    changed: BTreeSet<u32>,
    /// True once the programs of previous agents have been replaced or removed.
    has_taken_over: bool,
    /// True if a link has lost its programs, so that its connections are no longer followed.
    has_abandoned_connections: bool,
    /// True once the [`FORMER_SYSCTLS`] have their original values.
    has_restored_sysctls: bool,
}

impl FastPath {
    /// Invalidates entries. Call this after every change of rules, routes, links or neighbors.
    pub(crate) fn invalidate(&mut self, affected: Affected) {
        let Some(cache) = &mut self.cache else { return };
        let result = match affected {
            Affected::All => cache.invalidate(),
            Affected::Only(subjects) if subjects.is_empty() => Ok(()),
            Affected::Only(subjects) => {
                // A pod's policies also apply to the flows that use it as their next hop.
                let link_of = |subject: &Subject| match subject {
                    Subject::Address(address) => self.pod_links.get(address).copied().map(Subject::Link),
                    Subject::Link(_) | Subject::Mac(_) => None,
                };
                cache.invalidate_only(subjects.iter().filter_map(link_of).chain(subjects.iter().copied()))
            }
        };
        if let Err(error) = result {
            tracing::error!("{error}; cached flows follow the last change only after one second");
        }
    }

    /// Sends all packets through the kernel until the next [`FastPath::apply`].
    pub(crate) fn pause(&mut self) {
        if let Some(Err(error)) = self.cache.as_mut().map(FlowCache::pause) {
            tracing::error!("{error}");
        }
    }

    /// Records links that the next [`FastPath::apply`] must check.
    pub(crate) fn note_links(&mut self, links: impl IntoIterator<Item = u32>) {
        if self.cache.is_some() {
            self.changed.extend(links);
        }
    }

    /// Records that notifications were lost.
    pub(crate) fn note_all_links(&mut self) {
        self.changed.extend(self.links.keys());
    }

    pub(crate) fn has_changed_links(&self) -> bool {
        !self.changed.is_empty()
    }

    pub(crate) fn attached_links(&self) -> impl Iterator<Item = u32> {
        self.links.keys().copied().filter(|link| !self.skipped.contains(link))
    }

    pub(crate) fn usage(&self) -> Result<CacheUsage, BpfError> {
        self.cache.as_ref().map_or(Ok(CacheUsage::default()), FlowCache::usage)
    }

    /// Attaches the cache to the links of `setup`, and removes it from all others. After a failure, no link has it.
    pub(crate) fn apply(
        &mut self,
        node: &mut Node<'_>,
        setup: Option<&FastPathSetup>,
    ) -> Result<(), FastPathError> {
        if (self.cache.is_some() || self.loader.is_some()) && self.has_guard != node.guards.is_some() {
            self.remove(node);
        }
        let outcome = setup.map_or(Ok(()), |setup| self.enable(node, setup));
        if matches!(outcome, Err(FastPathError::Loading)) {
            return outcome;
        }
        if setup.is_none() || outcome.is_err() {
            self.remove(node);
        }
        if let Err(error) = self.hand_back_connections(node) {
            tracing::warn!("conntrack may forget idle connections that the fast path has cached: {error}");
        }
        outcome
    }

    /// Leaves the connections to conntrack that the cache has forwarded, but no longer follows.
    fn hand_back_connections(&mut self, node: &Node<'_>) -> Result<(), KernelError> {
        let has_former_sysctls = self.has_taken_over
            && !mem::replace(&mut self.has_restored_sysctls, true)
            && node.settings.before(&SysctlKey::TcpIgnoreInvalidRst).is_some();
        let is_abandoned = mem::take(&mut self.has_abandoned_connections);
        if has_former_sysctls {
            Conntrack::open_in(node.netns)?.forget_sequence_numbers(Outdated::All)?;
            FORMER_SYSCTLS.iter().try_for_each(|key| node.settings.release(key)).map_err(KernelError::Io)?;
        } else if is_abandoned {
            Conntrack::open_in(node.netns)?.forget_sequence_numbers(Outdated::Relaxed)?;
        }
        Ok(())
    }

    fn start_loader(
        &mut self,
        node: &mut Node<'_>,
        links: impl Iterator<Item = u32>,
    ) -> Result<(), FastPathError> {
        if tartan_privileges::is_in_user_namespace() {
            return Err(FastPathError::UserNamespace);
        }
        if self.shared.followed.is_none() {
            let mut previous = links.filter_map(|link| node.hooks(link).egress_program());
            self.shared.followed = previous.next().and_then(FollowedConnections::of_program);
        }
        self.has_guard = node.guards.is_some();
        let loader = CacheLoader::new(node.guards.as_deref(), self.shared.clone())?;
        let thread = thread::Builder::new().name("load-cache".into()).spawn(|| loader.load());
        self.loader = Some(thread.map_err(FastPathError::Thread)?);
        Ok(())
    }

    fn finish_loading(&mut self, node: &mut Node<'_>) -> Result<FlowCache, FastPathError> {
        let loader = self.loader.take_if(|it| it.is_finished()).ok_or(FastPathError::Loading)?;
        let loaded = loader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        let LoadedCache { cache, requests, adopted, shared } =
            loaded.map_err(|error| FastPathError::Unsupported(Some(error)))?;
        self.shared = shared;
        node.guards.iter_mut().for_each(|guards| guards.accept(&cache));
        let conntrack = Conntrack::open_in(node.netns).map_err(FastPathError::Conntrack)?;
        let start = |followed| Relaxer::start(conntrack, requests, followed, adopted);
        self.relaxer =
            self.shared.followed.clone().map(start).transpose().map_err(FastPathError::Conntrack)?;
        Ok(cache)
    }

    fn enable(&mut self, node: &mut Node<'_>, setup: &FastPathSetup) -> Result<(), FastPathError> {
        if node.has_former_guards {
            return Err(FastPathError::GuardsChanging);
        }
        let wanted = node.roles(setup)?;
        self.release_links(node, &wanted);
        let pods = node.links.indexes().filter_map(|(name, index)| Some((setup.pods.get(name)?, index)));
        self.pod_links =
            pods.flat_map(|(addresses, link)| addresses.iter().map(move |it| (*it, link))).collect();
        if self.cache.is_none() && self.loader.is_none() {
            self.start_loader(node, wanted.keys().copied())?;
        }
        let cache = self.cache.take().map_or_else(|| self.finish_loading(node), Ok)?;
        let cache = self.cache.insert(cache);
        let established_timeout = node.timeout(&SysctlKey::TcpTimeoutEstablished)?;
        let close_wait_timeout = node.timeout(&SysctlKey::TcpTimeoutCloseWait)?;
        cache.init_timeouts(established_timeout, close_wait_timeout)?;
        let changed = mem::take(&mut self.changed);
        for (&link, &role) in &wanted {
            if self.links.insert(link, role) != Some(role) || changed.contains(&link) {
                if node.attach(cache, link, role)? == Attached::Yes {
                    self.skipped.remove(&link);
                } else {
                    self.skipped.insert(link);
                    self.has_abandoned_connections |= node.detach(link);
                }
            }
        }
        let uplink = setup.uplink.as_ref().filter(|_| setup.decapsulates);
        let decapsulating_link =
            uplink.and_then(|uplink| node.links.indexes().find(|(name, _)| *name == uplink));
        let decapsulating_link = decapsulating_link.map(|(_, index)| index);
        Ok(cache.configure(CacheOptions {
            established_timeout,
            close_wait_timeout,
            encapsulates: setup.encapsulates,
            decapsulating_link,
            counts_bytes: setup.counts_bytes,
            // With a wrong range, the peer cache learns nothing.
            source_ports: node.settings.ephemeral_ports(node.netns).unwrap_or_default(),
        })?)
    }

    fn remove(&mut self, node: &mut Node<'_>) {
        if let Some(Err(error)) = self.cache.take().map(FlowCache::disable) {
            tracing::warn!("{error}");
        }
        // Nothing follows the sequence numbers from now on, so a later cache must not trust them.
        (self.loader, self.relaxer, self.shared.followed) = (None, None, None);
        self.changed.clear();
        self.release_links(node, &BTreeMap::new());
    }

    /// Removes the programs of this and of previous agents from the links that are not wanted.
    fn release_links(&mut self, node: &mut Node<'_>, wanted: &BTreeMap<u32, LinkRole>) {
        let mut unwanted: BTreeSet<u32> = self.links.keys().copied().collect();
        if !self.has_taken_over {
            match tc::links_with_clsact(node.rtnl) {
                Ok(links) => {
                    unwanted.extend(links);
                    // Links that are wanted now get new programs, unless an error leads to a second call.
                    self.has_taken_over = wanted.is_empty() || self.cache.is_some();
                }
                Err(error) => tracing::warn!("cannot look for the flow cache of a previous agent: {error}"),
            }
        }
        unwanted.retain(|link| !wanted.contains_key(link));
        for link in unwanted {
            self.links.remove(&link);
            self.skipped.remove(&link);
            // The connections of a deleted pod need no care.
            let is_in_use = !node.is_pod_link(link) || node.links.summary(link).is_some_and(|link| link.up);
            self.has_abandoned_connections |= node.detach(link) && is_in_use;
        }
    }
}

impl Node<'_> {
    /// Returns the links of a setup that exist, by index.
    fn roles(&self, setup: &FastPathSetup) -> Result<BTreeMap<u32, LinkRole>, FastPathError> {
        let mut roles = BTreeMap::new();
        for (name, index) in self.links.indexes() {
            let is_ours = self.links.ours(index).is_some();
            if is_ours && setup.pods.contains_key(name) {
                roles.insert(index, LinkRole::Pod);
            } else if is_ours && setup.tunnels.contains(name) {
                roles.insert(index, LinkRole::Tunnel);
            } else if is_ours && [IfName::SLEEVE, IfName::WIREGUARD].contains(name) {
                roles.insert(index, LinkRole::Sleeve);
            } else if is_ours && *name == IfName::SEGMENT {
                roles.insert(index, LinkRole::SegmentSleeve);
            } else if setup.uplink.as_ref() == Some(name) {
                self.check_uplink(index)?;
                roles.insert(index, LinkRole::Uplink);
            } else if setup.router_links.contains(name) && self.check_uplink(index).is_ok() {
                roles.insert(index, LinkRole::Uplink);
            }
        }
        Ok(roles)
    }

    fn check_uplink(&self, link: u32) -> Result<(), FastPathError> {
        match self.links.summary(link) {
            Some(link) if link.mac.is_none() => Err(FastPathError::NoEthernet(link.name.clone())),
            Some(link) if link.kind == Some(LinkKind::Bridge) => {
                Err(FastPathError::Bridge(link.name.clone()))
            }
            _ => Ok(()),
        }
    }

    /// Attaches the cache to a link. A pod's link that cannot have it only loses its speed, so that is no error.
    fn attach(&mut self, cache: &FlowCache, link: u32, role: LinkRole) -> Result<Attached, FastPathError> {
        let Some(name) = self.links.name(link).cloned() else { return Ok(Attached::No) };
        match self.hooks(link).attach(cache, role) {
            Ok(Attached::Yes) => return Ok(Attached::Yes),
            Ok(Attached::No) if role == LinkRole::Tunnel => {
                return Err(FastPathError::TunnelFilter(name));
            }
            Ok(Attached::No) if role != LinkRole::Pod => {
                return Err(FastPathError::IngressQdisc(name));
            }
            Ok(Attached::No) => {
                tracing::info!(
                    "{name} does not use the fast path, because of its existing tc filters or qdisc"
                );
            }
            Err(_) if self.is_gone(link) => return Ok(Attached::No),
            Err(error) if role != LinkRole::Pod => return Err(FastPathError::Attach(name, error)),
            Err(error) => tracing::warn!("{name} does not use the fast path: {error}"),
        }
        Ok(Attached::No)
    }

    /// Removes the cache's programs from a link. Returns true if it had them.
    fn detach(&mut self, link: u32) -> bool {
        // A pod's link keeps a previous agent's program until nftables guards it.
        if self.links.name(link).is_none() || self.has_former_guards && self.is_pod_link(link) {
            return false;
        }
        self.hooks(link).detach().unwrap_or_else(|error| {
            if !self.is_gone(link) {
                tracing::warn!("cannot remove the flow cache from interface {link}: {error}");
            }
            false
        })
    }

    fn hooks(&mut self, link: u32) -> LinkHooks<'_> {
        let guards = self.guards.as_deref().filter(|_| self.is_pod_link(link));
        LinkHooks { rtnl: self.rtnl, link, guards }
    }

    fn is_pod_link(&self, link: u32) -> bool {
        self.links.ours(link).is_some_and(|name| is_pod_link_name(name.as_str()))
    }

    fn is_gone(&self, link: u32) -> bool {
        self.links.name(link).is_none_or(|name| crate::programs::is_gone(name, link))
    }

    fn timeout(&self, key: &SysctlKey) -> Result<Duration, FastPathError> {
        let missing = || FastPathError::Sysctl(key.path(), Refused::from_errno(libc::ENOENT));
        Ok(Duration::from_secs(self.settings.value(self.netns, key).ok_or_else(missing)?.into()))
    }
}

//! The sockets by which pods' proxies ask about requests, each in the pod's network namespace.
//!
//! Requests decide what the kernel lets pass only while this agent holds the socket. It keeps the namespace, and with it the pod's
//! link, so it is closed before a DEL is answered. Not every runtime sends one: a namespace that is gone is noticed by its path.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tartan_decide::{CacheInvalidation, RefusedRequest, Update, query};
use tartan_model::{AttachmentKey, Endpoint};

use crate::authorizer::Authorizer;
use crate::kernel::{KernelSync, NodeKernel};
use crate::monitor::{Context, Monitored, Samples};
use crate::pods::open_place;
use crate::state::{NodeState, leads_there};

/// The socket's name. It is abstract, so that pods need no volume for it (unix(7)).
const SOCKET: &str = "tartan-authz";
/// How often it is looked whether namespaces are still there.
const NETNS_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long until a socket that could not be had is tried again.
const RETRY: Duration = Duration::from_secs(1);
/// After so long a proxy that takes requests has asked about one.
const SILENCE: Duration = Duration::from_secs(60);

/// The sockets, and who answers there.
pub(crate) struct Proxies {
    authorizer: Arc<dyn Authorizer>,
    /// The pods that are answered, by since when.
    held: BTreeMap<AttachmentKey, Instant>,
    /// Those that are not, although they have a proxy.
    missing: BTreeSet<AttachmentKey>,
    look_at: Option<Instant>,
}

/// Pods that have a proxy.
type Wanted<'a> = BTreeMap<&'a AttachmentKey, &'a Endpoint>;

impl Proxies {
    pub(crate) fn new(authorizer: Arc<dyn Authorizer>) -> Proxies {
        Proxies { authorizer, held: BTreeMap::new(), missing: BTreeSet::new(), look_at: None }
    }

    /// When the event loop has to tick for sockets.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.look_at
    }

    /// Closes the sockets of all but these pods, and returns whose socket is not there any more. If it `looks`, those whose
    /// namespace is gone are closed, too.
    fn close_others(&mut self, pods: &Wanted<'_>, looks: bool) -> Vec<AttachmentKey> {
        let is_there = |pod: &&Endpoint| !looks || leads_there(&pod.netns);
        let is_wanted = |key: &AttachmentKey| pods.get(key).is_some_and(is_there);
        let closed: Vec<AttachmentKey> =
            self.held.extract_if(.., |key, _| !is_wanted(key)).map(|(key, _)| key).collect();
        closed.iter().for_each(|key| self.authorizer.close(key));
        // Nobody has deleted these pods.
        self.missing.extend(closed.iter().filter(|key| pods.contains_key(*key)).cloned());
        let forgotten = self.missing.extract_if(.., |key| !pods.contains_key(key));
        forgotten.chain(closed).collect()
    }

    /// The pods whose sockets are to be opened. What failed is tried again if it `looks`.
    fn unserved(&self, pods: &Wanted<'_>, looks: bool) -> Vec<Endpoint> {
        let is_due = |pod: &Endpoint| {
            let has_failed = self.missing.contains(&pod.key);
            !self.held.contains_key(&pod.key) && (!has_failed || (looks && leads_there(&pod.netns)))
        };
        pods.values().copied().filter(|pod| is_due(pod)).cloned().collect()
    }

    /// Opens a pod's socket, and has its proxy answered there.
    fn open(&self, pod: &Endpoint, kernel: &KernelSync<impl NodeKernel>) -> io::Result<()> {
        let listener = match kernel.adopted(&pod.key) {
            Some(netns) => kernel.kernel_ref().listen_in(netns, SOCKET)?,
            None => {
                let netns = open_place(pod, kernel.kernel_ref());
                let netns = netns.map_err(|failure| io::Error::other(failure.reason))?;
                kernel.kernel_ref().listen_in(netns.as_fd(), SOCKET)?
            }
        };
        self.authorizer.open(&pod.key, listener)
    }

    /// Opens the sockets of pods that have a proxy, and closes those of others.
    pub(crate) fn serve(
        &mut self,
        state: &mut NodeState,
        kernel: &KernelSync<impl NodeKernel>,
        now: Instant,
    ) {
        // Before, the labels of pods may not be known yet.
        if !state.world().local.in_sync() {
            return;
        }
        let looks = self.look_at.take_if(|at| now >= *at).is_some();
        let pods: Wanted<'_> = query::proxied_pods(state.world()).map(|pod| (&pod.key, pod)).collect();
        let closed = self.close_others(&pods, looks);
        let unserved = self.unserved(&pods, looks);
        for key in closed {
            state.apply(Update::Authorizer(key, None));
        }
        for pod in unserved {
            let is_held = match self.open(&pod, kernel) {
                Ok(()) => {
                    self.missing.remove(&pod.key);
                    self.held.insert(pod.key.clone(), now);
                    Some(true)
                }
                Err(error) => {
                    let is_taken = error.kind() == io::ErrorKind::AddrInUse;
                    if self.missing.insert(pod.key.clone()) && !is_taken {
                        state.record_error(format!(
                            "cannot answer authorization requests from the proxy of pod {}: {error}",
                            pod.pod
                        ));
                    }
                    is_taken.then_some(false)
                }
            };
            state.apply(Update::Authorizer(pod.key, is_held));
        }
        let next = now + if self.missing.is_empty() { NETNS_CHECK_INTERVAL } else { RETRY };
        let has_any = !(self.held.is_empty() && self.missing.is_empty());
        self.look_at = has_any.then(|| self.look_at.map_or(next, |at| at.min(next)));
    }

    /// Ends answers to proxies that depend on what has changed.
    pub(crate) fn forget_answers(&self, touched: &CacheInvalidation) {
        if !touched.is_empty() {
            self.authorizer.forget(touched);
        }
    }

    /// How many pods have a proxy that is answered.
    pub(crate) fn answered(&self) -> usize {
        self.held.len()
    }

    /// What proxies were told to refuse; times are counted from `start`.
    pub(crate) fn refused_calls(&self, start: Instant) -> Vec<RefusedRequest> {
        self.authorizer.refused(start)
    }

    /// Whether it matters that proxies are silent: rules ask about requests.
    pub(crate) fn has_silent(&self, state: &NodeState, now: Instant) -> bool {
        !self.silent(now).is_empty() && query::has_request_rules(state.world())
    }

    /// The pods whose proxies should have asked about something by now, and have not.
    pub(crate) fn silent(&self, now: Instant) -> Vec<AttachmentKey> {
        let old = self.held.iter().filter(|(_, since)| now.duration_since(**since) >= SILENCE);
        old.map(|(key, _)| key).filter(|key| !self.authorizer.has_asked(key)).cloned().collect()
    }
}

impl Monitored for Proxies {
    fn metrics(&self, _: &Context<'_>, out: &mut Samples) {
        if self.answered() > 0 {
            out.gauge(
                "authorizer_pods",
                "Pods whose proxies use this agent for authorization",
                &[],
                self.answered(),
            );
        }
    }
}

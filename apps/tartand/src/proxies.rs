//! Manages the sockets, one in each pod's network namespace, on which proxies send authorization requests.
//!
//! The kernel leaves policy decisions to a pod's proxy only while this agent holds the pod's socket. An open socket
//! keeps the namespace and the pod's link alive, so it is closed before a DEL is answered. Not every runtime sends a
//! DEL, so the namespace's path is also checked periodically.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tartan_decide::{CacheInvalidation, RefusedRequest, Update, query};
use tartan_model::{AttachmentKey, Endpoint};

use crate::authorizer::{AskedRequests, Authorizer};
use crate::kernel::{KernelSync, NodeKernel};
use crate::monitor::{Context, Monitored, Samples};
use crate::pods::open_pod_netns;
use crate::state::{NodeState, is_same_netns};

/// The socket's name. It is abstract, so that pods need no volume for it (unix(7)).
const SOCKET: &str = "tartan-authz";
/// Interval at which the agent checks that the pods' network namespaces still exist.
const NETNS_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Delay before a socket that could not be opened is tried again.
const RETRY: Duration = Duration::from_secs(1);
/// Time after which a proxy that has sent no authorization request counts as silent.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// The authorization sockets of this node's pods, and the server that answers on them.
pub(crate) struct Proxies {
    authorizer: Arc<dyn Authorizer>,
    /// The pods whose socket is open, each with the time at which it was opened.
    held: BTreeMap<AttachmentKey, Instant>,
    /// The pods that have a proxy but no open socket.
    missing: BTreeSet<AttachmentKey>,
    check_at: Option<Instant>,
}

/// The pods that have a proxy, and so need a socket.
type Wanted<'a> = BTreeMap<&'a AttachmentKey, &'a Endpoint>;

impl Proxies {
    pub(crate) fn new(authorizer: Arc<dyn Authorizer>) -> Proxies {
        Proxies { authorizer, held: BTreeMap::new(), missing: BTreeSet::new(), check_at: None }
    }

    /// Returns the time of the next check of the sockets.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.check_at
    }

    /// Closes the sockets of pods that are not in `pods`. If `is_check_due`, also closes those whose namespace is gone.
    /// Returns the pods whose socket was closed, or is no longer needed.
    fn close_others(&mut self, pods: &Wanted<'_>, is_check_due: bool) -> Vec<AttachmentKey> {
        let is_there = |pod: &&Endpoint| !is_check_due || is_same_netns(&pod.netns);
        let is_wanted = |key: &AttachmentKey| pods.get(key).is_some_and(is_there);
        let closed: Vec<AttachmentKey> =
            self.held.extract_if(.., |key, _| !is_wanted(key)).map(|(key, _)| key).collect();
        closed.iter().for_each(|key| self.authorizer.close(key));
        // These pods lost their namespace without a DEL, so they still count as needing a socket.
        self.missing.extend(closed.iter().filter(|key| pods.contains_key(*key)).cloned());
        let forgotten = self.missing.extract_if(.., |key| !pods.contains_key(key));
        forgotten.chain(closed).collect()
    }

    /// Returns the pods whose sockets must be opened. Pods for which that failed are included only if `is_check_due`.
    fn unserved(&self, pods: &Wanted<'_>, is_check_due: bool) -> Vec<Endpoint> {
        let is_due = |pod: &Endpoint| {
            let has_failed = self.missing.contains(&pod.key);
            !self.held.contains_key(&pod.key) && (!has_failed || (is_check_due && is_same_netns(&pod.netns)))
        };
        pods.values().copied().filter(|pod| is_due(pod)).cloned().collect()
    }

    /// Opens a pod's socket, and passes it to the authorization server.
    fn open(&self, pod: &Endpoint, kernel: &KernelSync<impl NodeKernel>) -> io::Result<()> {
        let listener = match kernel.adopted(&pod.key) {
            Some(netns) => kernel.kernel_ref().listen_in(netns, SOCKET)?,
            None => {
                let netns = open_pod_netns(pod, kernel.kernel_ref());
                let netns = netns.map_err(|failure| io::Error::other(failure.reason))?;
                kernel.kernel_ref().listen_in(netns.as_fd(), SOCKET)?
            }
        };
        self.authorizer.open(&pod.key, listener)
    }

    /// Opens the sockets of pods that have a proxy, and closes all other sockets.
    pub(crate) fn serve(
        &mut self,
        state: &mut NodeState,
        kernel: &KernelSync<impl NodeKernel>,
        now: Instant,
    ) {
        // Before the initial sync, the pods' labels may be unknown.
        if !state.world().local.in_sync() {
            return;
        }
        let is_check_due = self.check_at.take_if(|at| now >= *at).is_some();
        let pods: Wanted<'_> = query::proxied_pods(state.world()).map(|pod| (&pod.key, pod)).collect();
        let closed = self.close_others(&pods, is_check_due);
        let unserved = self.unserved(&pods, is_check_due);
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
        self.check_at = has_any.then(|| self.check_at.map_or(next, |at| at.min(next)));
    }

    /// Invalidates the cached answers that depend on the changes in `touched`.
    pub(crate) fn invalidate_answers(&self, touched: &CacheInvalidation) {
        if !touched.is_empty() {
            self.authorizer.forget(touched);
        }
    }

    /// Returns the number of pods whose authorization socket is open.
    pub(crate) fn answered(&self) -> usize {
        self.held.len()
    }

    /// Returns the requests that proxies have asked about since the last call.
    pub(crate) fn take_asked(&self) -> AskedRequests {
        self.authorizer.take_asked()
    }

    /// Returns the recently denied requests. Their times are relative to `start`.
    pub(crate) fn denied_requests(&self, start: Instant) -> Vec<RefusedRequest> {
        self.authorizer.refused(start)
    }

    /// Returns true if a proxy is silent although policy has rules that need it to send authorization requests.
    pub(crate) fn has_silent(&self, state: &NodeState, now: Instant) -> bool {
        !self.silent(now).is_empty() && query::has_request_rules(state.world())
    }

    /// Returns the pods whose proxies have sent no request, although their socket is older than [`SILENCE_TIMEOUT`].
    pub(crate) fn silent(&self, now: Instant) -> Vec<AttachmentKey> {
        let old = self.held.iter().filter(|(_, since)| now.duration_since(**since) >= SILENCE_TIMEOUT);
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

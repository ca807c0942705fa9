//! A fake authorization server for pods' proxies. It records which pods it serves, but answers no requests.

use std::collections::BTreeSet;
use std::io;
use std::mem;
use std::os::unix::net::UnixListener;
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use tartan_decide::{CacheInvalidation, RefusedRequest};
use tartan_model::AttachmentKey;
use tartand::authorizer::{AskedRequests, Authorizer};

/// A fake [`Authorizer`] that records the agent's calls and discards the sockets.
#[derive(Debug, Default)]
pub struct FakeAuthorizer(Mutex<AuthorizerState>);

#[derive(Debug, Default)]
struct AuthorizerState {
    pods: BTreeSet<AttachmentKey>,
    touched: CacheInvalidation,
}

impl FakeAuthorizer {
    /// Returns the container IDs of the pods whose proxies are served.
    pub fn pods(&self) -> Vec<String> {
        self.answered().pods.iter().map(|pod| pod.container.to_string()).collect()
    }

    /// Returns the cache invalidations received since the last call.
    pub fn take_touched(&self) -> CacheInvalidation {
        mem::take(&mut self.answered().touched)
    }

    fn answered(&self) -> MutexGuard<'_, AuthorizerState> {
        self.0.lock()
    }
}

impl Authorizer for FakeAuthorizer {
    fn open(&self, pod: &AttachmentKey, _: UnixListener) -> io::Result<()> {
        assert!(self.answered().pods.insert(pod.clone()), "{pod} is already served");
        Ok(())
    }

    fn close(&self, pod: &AttachmentKey) {
        assert!(self.answered().pods.remove(pod), "{pod} is not served");
    }

    fn forget(&self, touched: &CacheInvalidation) {
        self.answered().touched.extend(touched.clone());
    }

    fn has_asked(&self, _: &AttachmentKey) -> bool {
        false
    }

    fn take_asked(&self) -> AskedRequests {
        AskedRequests::default()
    }

    fn refused(&self, _: Instant) -> Vec<RefusedRequest> {
        Vec::new()
    }
}

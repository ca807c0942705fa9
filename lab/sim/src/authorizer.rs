//! What answers pods' proxies, as data: it keeps whose proxies are answered, and answers nobody.

use std::collections::BTreeSet;
use std::io;
use std::mem;
use std::os::unix::net::UnixListener;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use tartan_decide::{CacheInvalidation, RefusedRequest};
use tartan_model::AttachmentKey;
use tartand::authorizer::Authorizer;

/// Takes the sockets of an agent.
#[derive(Debug, Default)]
pub struct FakeAuthorizer(Mutex<Answered>);

#[derive(Debug, Default)]
struct Answered {
    pods: BTreeSet<AttachmentKey>,
    touched: CacheInvalidation,
}

impl FakeAuthorizer {
    /// The containers of the pods whose proxies are answered.
    pub fn pods(&self) -> Vec<String> {
        self.answered().pods.iter().map(|pod| pod.container.to_string()).collect()
    }

    /// What has changed for answers since this was last asked.
    pub fn take_touched(&self) -> CacheInvalidation {
        mem::take(&mut self.answered().touched)
    }

    fn answered(&self) -> MutexGuard<'_, Answered> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Authorizer for FakeAuthorizer {
    fn open(&self, pod: &AttachmentKey, _: UnixListener) -> io::Result<()> {
        assert!(self.answered().pods.insert(pod.clone()), "{pod} is answered already");
        Ok(())
    }

    fn close(&self, pod: &AttachmentKey) {
        assert!(self.answered().pods.remove(pod), "{pod} is not answered");
    }

    fn forget(&self, touched: &CacheInvalidation) {
        self.answered().touched.extend(touched.clone());
    }

    fn has_asked(&self, _: &AttachmentKey) -> bool {
        false
    }

    fn refused(&self, _: Instant) -> Vec<RefusedRequest> {
        Vec::new()
    }
}

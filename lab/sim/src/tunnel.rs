//! A fake backend for the sleeve (the userspace tunnel). It records the agent's requests and forwards no packets.

use std::mem;

use parking_lot::{Mutex, MutexGuard};
use tartan_decide::SleeveSetup;
use tartan_model::NodeId;
use tartand::reply::Reply;
use tartand::tunnel::{PasswordTrial, TunnelBackend, TunnelCounters};

/// A tunnel backend that records the agent's requests.
#[derive(Debug, Default)]
pub struct FakeTunnel(Mutex<RecordedRequests>);

#[derive(Debug, Default)]
struct RecordedRequests {
    setup: Option<SleeveSetup>,
    confirmed: Vec<(NodeId, u64)>,
    renewed: Vec<NodeId>,
}

impl FakeTunnel {
    /// Returns the sleeve configuration that the agent set last.
    pub fn setup(&self) -> Option<SleeveSetup> {
        self.orders().setup.clone()
    }

    /// Returns the peers whose keys were installed in the kernel since the last call, each with its key revision.
    pub fn take_confirmed(&self) -> Vec<(NodeId, u64)> {
        mem::take(&mut self.orders().confirmed)
    }

    /// Returns the peers for which the agent requested new keys since the last call.
    pub fn take_renewed(&self) -> Vec<NodeId> {
        mem::take(&mut self.orders().renewed)
    }

    fn orders(&self) -> MutexGuard<'_, RecordedRequests> {
        self.0.lock()
    }
}

impl TunnelBackend for FakeTunnel {
    fn set(&self, setup: Option<SleeveSetup>) {
        self.orders().setup = setup;
    }

    fn confirm(&self, peer: NodeId, revision: u64) {
        self.orders().confirmed.push((peer, revision));
    }

    fn renew(&self, peer: NodeId) {
        self.orders().renewed.push(peer);
    }

    fn counters(&self) -> TunnelCounters {
        TunnelCounters::default()
    }

    /// Drops the request without a reply, because the fake has no passwords.
    fn test_passwords(&self, _: Reply<PasswordTrial>) {}
}

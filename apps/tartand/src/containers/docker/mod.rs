//! Docker: dockerd asks the [`Driver`], and the [`Watcher`] asks dockerd, which never repeats what it once told in vain.

mod api;
mod dns;
mod driver;
mod held_ports;
mod network;
mod ports;
mod records;
mod settings;
mod watch;

use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tartan_api::rpc::{Failure, FailureCode};
use tartan_model::AttachmentKey;

pub(super) use api::Docker;
pub(super) use dns::DnsSetting;
pub(super) use driver::Driver;
pub(super) use watch::Watcher;

use crate::event::{Event, Inbox};
use crate::metrics::Metrics;
use crate::pods::PodRequest;
use ports::PortPublisher;
use records::NetworkRecords;
pub(crate) use settings::DaemonSettings;

/// How long the event loop may take to answer when no call of Docker's waits for it.
const LOOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The state that the driver and the watcher share.
pub(super) struct Shared {
    inbox: Inbox,
    metrics: Arc<Metrics>,
    records: NetworkRecords,
    ports: PortPublisher,
    /// True if dockerd has asked for an interface since the watcher last looked, which shows that dockerd runs.
    has_joined: AtomicBool,
    /// Whether the watcher creates the network `tartan` if it is missing. Locked while it does.
    makes_networks: Mutex<bool>,
    /// True while dockerd creates the network `tartan` for the watcher.
    is_making_network: AtomicBool,
}

impl Shared {
    pub(super) fn new(state_dir: &Path, inbox: Inbox, metrics: Arc<Metrics>) -> Shared {
        Shared {
            records: NetworkRecords::read(state_dir),
            ports: PortPublisher::new(inbox.clone()),
            inbox,
            metrics,
            has_joined: AtomicBool::new(false),
            makes_networks: Mutex::new(true),
            is_making_network: AtomicBool::new(false),
        }
    }

    /// Creates no more networks. Waits until none is being created.
    pub(super) fn stop_making_networks(&self) {
        *self.makes_networks.lock().unwrap_or_else(PoisonError::into_inner) = false;
    }

    /// Binds the ports that a previous agent published. Waits until the event loop runs.
    pub(super) fn restore_ports(&self) {
        let is_busy = |failure: Failure| failure.code == FailureCode::TryAgain;
        while self.ports.refresh(Instant::now() + LOOP_TIMEOUT).is_err_and(is_busy) {}
    }

    /// Closes the sockets of all published ports.
    pub(super) fn release_ports(&self) {
        self.ports.release();
    }

    /// Removes an interface, and waits until its addresses and ports are free.
    fn delete(&self, key: AttachmentKey, until: Instant) -> Result<(), Failure> {
        let make = |reply| Event::Pod(PodRequest::Del { key, reply });
        self.metrics.measure("del", || self.inbox.request(left(until), make))?;
        self.ports.refresh(until)
    }
}

fn left(until: Instant) -> Duration {
    until.saturating_duration_since(Instant::now())
}

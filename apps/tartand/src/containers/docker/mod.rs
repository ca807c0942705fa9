//! The integration with Docker. The [`Driver`] answers dockerd's calls. The [`Watcher`] reads dockerd's state, because
//! dockerd never repeats a call that the agent missed.

mod api;
mod deferred;
mod dns;
mod driver;
mod network;
mod ports;
mod records;
mod roles;
mod settings;
mod watch;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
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

/// Maximum time to wait for the event loop, outside of a call from dockerd.
const LOOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The state that the driver and the watcher share.
pub(super) struct Shared {
    inbox: Inbox,
    metrics: Arc<Metrics>,
    records: NetworkRecords,
    ports: PortPublisher,
    deferred: deferred::Deferred,
    /// True if dockerd has called `Join` since the watcher's last check, which shows that dockerd is running.
    has_joined: AtomicBool,
    /// True if the watcher may create the network `tartan`. The watcher holds this lock during the creation.
    makes_networks: Mutex<bool>,
    /// True while dockerd creates the network `tartan` for the watcher.
    is_making_network: AtomicBool,
}

impl Shared {
    pub(super) fn new(state_dir: &Path, inbox: Inbox, metrics: Arc<Metrics>) -> Shared {
        Shared {
            records: NetworkRecords::read(state_dir),
            ports: PortPublisher::new(inbox.clone()),
            deferred: deferred::Deferred::default(),
            inbox,
            metrics,
            has_joined: AtomicBool::new(false),
            makes_networks: Mutex::new(true),
            is_making_network: AtomicBool::new(false),
        }
    }

    /// Stops the watcher from creating networks, and waits for a creation that is in progress.
    pub(super) fn stop_making_networks(&self) {
        *self.makes_networks.lock() = false;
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
        self.metrics.measure("del", || self.inbox.request(time_left(until), make))?;
        self.ports.refresh(until)
    }
}

fn time_left(until: Instant) -> Duration {
    until.saturating_duration_since(Instant::now())
}

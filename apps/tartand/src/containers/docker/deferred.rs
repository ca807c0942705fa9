//! Starts the containers that dockerd could not start at boot. dockerd tries each one only once.
//!
//! Its request for an address does not name the container. So while the agent runs from its copy of the store, the driver
//! refuses these requests, and the agent starts one container after the other, each with its previous address.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tartan_api::rpc::{Failure, FailureCode};
use tartan_containers::EngineError;
use tartan_model::PodName;
use tracing::{info, warn};

use super::api::{Container, Docker};

/// The end of the error by which a deferred container is recognized. Docker keeps it as the container's last error.
const NOTICE: &str = "tartand starts this container as soon as it can";
/// A dockerd that does not answer in this time is still starting its containers.
const STARTUP_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Deferred {
    /// The container that the agent is starting.
    starting: Mutex<Option<PodName>>,
    /// True once a request has waited in vain for the initial sync. Each further wait would delay dockerd's start.
    has_waited: AtomicBool,
}

impl Deferred {
    pub(super) fn starting(&self) -> Option<PodName> {
        self.starting.lock().clone()
    }

    pub(super) fn has_waited(&self) -> bool {
        self.has_waited.load(Ordering::Relaxed)
    }

    /// Marks a temporary failure of a request for an address, so that the container is started later.
    pub(super) fn defer(&self, failure: Failure) -> Failure {
        self.has_waited.store(true, Ordering::Relaxed);
        Failure { code: FailureCode::TryAgain, message: format!("{}; {NOTICE}", failure.message) }
    }

    /// Starts a container, and then those that could not join its network namespace. Returns true if it runs.
    pub(super) fn start(
        &self,
        docker: &Docker,
        container: &Container,
        all: &[Container],
    ) -> Result<bool, EngineError> {
        *self.starting.lock() = container.pod();
        let started = docker.start(&container.id);
        *self.starting.lock() = None;
        if let Err(error) = started {
            warn!("cannot start container {}: {error}", container.name());
            return Ok(false);
        }
        info!("started container {}, which Docker could not start at boot", container.name());
        for guest in all.iter().filter(|it| it.is_stopped() && it.shares_network_of(container)) {
            if docker.inspect(&guest.id)?.has_stayed_down()
                && let Err(error) = docker.start(&guest.id)
            {
                warn!("cannot start container {}: {error}", guest.name());
            }
        }
        Ok(true)
    }
}

/// Returns true if dockerd is still restoring its containers.
pub(super) fn is_booting(docker: &Docker) -> bool {
    docker.list_networks(STARTUP_TIMEOUT).is_err()
}

pub(super) fn is_deferred(last_error: &str) -> bool {
    last_error.contains(NOTICE)
}

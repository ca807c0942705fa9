//! Containers that run without Kubernetes: Docker's network driver, and what Docker and podman say of their containers.

mod docker;
mod internal;
mod podman;

use std::convert::Infallible;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use anyhow::Context;
use tartan_api::docker::SOCKET;
use tartan_http::{Limits, Listen, Serving, serve_within};
use tartan_kernel::netns;
use tartan_model::AttachmentKey;

use crate::config::ContainerConfig;
use crate::event::Inbox;
use crate::metrics::Metrics;
use docker::{Docker, Driver, Watcher};
pub use internal::InternalSubnets;
use podman::Podman;

/// dockerd starts containers at once, and waits for each answer.
const LIMITS: Limits = Limits { connections: 64, time: Duration::from_secs(20), body: 1 << 20 };

/// Serves container engines and asks them, with threads of its own. They end when this is dropped.
pub struct Containers {
    podman: Podman,
    internal: InternalSubnets,
    /// Whether the watcher of Docker makes the network `tartan`. Locked while it does.
    makes_networks: Arc<Mutex<bool>>,
    _driver: Serving,
    /// The watcher of Docker ends when nobody can send any more.
    _running: Sender<Infallible>,
}

impl Containers {
    /// Serves Docker at `docker.sock` in the run folder, and asks the engines that are configured.
    ///
    /// # Errors
    /// When the socket cannot be made, or there is no thread to be had.
    pub fn start(
        config: &ContainerConfig,
        run_dir: &Path,
        inbox: Inbox,
        metrics: Arc<Metrics>,
    ) -> anyhow::Result<Containers> {
        Containers::start_on(netns::current()?, config, run_dir, inbox, metrics)
    }

    /// Starts for the node whose own network namespace is given: interfaces of Docker's containers are made there.
    ///
    /// # Errors
    /// When the socket cannot be made, or there is no thread to be had.
    pub fn start_on(
        netns: OwnedFd,
        config: &ContainerConfig,
        run_dir: &Path,
        inbox: Inbox,
        metrics: Arc<Metrics>,
    ) -> anyhow::Result<Containers> {
        let (running, ending) = channel();
        let has_joined = Arc::new(AtomicBool::new(false));
        let makes_networks = Arc::new(Mutex::new(true));
        let internal = InternalSubnets::default();
        let docker = config.docker.as_deref().map(Docker::new);
        if let Some(docker) = docker.clone() {
            let (joined, makes) = (has_joined.clone(), makes_networks.clone());
            let watcher =
                Watcher::new(docker, inbox.clone(), metrics.clone(), joined, makes, internal.clone(), ending);
            let watch = thread::Builder::new().name("docker".into()).spawn(move || watcher.run());
            watch.context("cannot start a thread")?;
        }
        let driver = Driver::new(netns, docker, inbox.clone(), metrics, has_joined);
        let listen = Listen::Unix(run_dir.join(SOCKET));
        let driver = serve_within(&listen, Arc::new(driver), LIMITS).context("cannot serve Docker")?;
        let podman = Podman::new(config.podman.clone(), inbox);
        podman.resume();
        Ok(Containers { podman, internal, makes_networks, _driver: driver, _running: running })
    }

    /// Makes no more networks in Docker, as somebody is about to remove them. Waits until none is being made.
    pub fn stop_making_networks(&self) {
        *self.makes_networks.lock().unwrap_or_else(PoisonError::into_inner) = false;
    }

    /// The subnets of Docker's internal networks.
    pub fn internal_subnets(&self) -> InternalSubnets {
        self.internal.clone()
    }

    /// Whether podman can be asked for labels.
    pub(crate) fn has_podman(&self) -> bool {
        self.podman.is_there()
    }

    /// Asks podman for the labels of a container that was just added, and tells the event loop.
    pub(crate) fn learn_labels(&self, key: AttachmentKey) {
        self.podman.learn(key);
    }
}

//! Containers that run without Kubernetes: Docker's network driver, and what Docker and podman say of their containers.

mod docker;
mod internal;
mod podman;
mod resolvers;

use std::convert::Infallible;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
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
pub(crate) use docker::DaemonSettings;
use docker::{DnsSetting, Docker, Driver, Shared, Watcher};
pub use internal::InternalSubnets;
use podman::Podman;
pub use resolvers::ChosenResolvers;

/// dockerd starts containers at once, and waits for each answer.
const LIMITS: Limits = Limits { connections: 64, time: Duration::from_secs(20), body: 1 << 20 };

/// Serves container engines and asks them, with threads of its own. They end when this is dropped.
pub struct Containers {
    podman: Podman,
    internal: InternalSubnets,
    docker: Arc<Shared>,
    _driver: Serving,
    /// The watcher of Docker ends when nobody can send any more.
    _running: Sender<Infallible>,
}

impl Drop for Containers {
    /// The watcher's thread ends later, and an agent that restarts in the same process binds the same ports.
    fn drop(&mut self) {
        self.docker.release_ports();
    }
}

impl Containers {
    /// Serves Docker at `docker.sock` in the run folder, and asks the engines that are configured.
    ///
    /// # Errors
    /// When the socket cannot be made, or there is no thread to be had.
    pub fn start(
        config: &ContainerConfig,
        run_dir: &Path,
        state_dir: &Path,
        inbox: Inbox,
        metrics: Arc<Metrics>,
    ) -> anyhow::Result<Containers> {
        Containers::start_on(netns::current()?, config, run_dir, state_dir, inbox, metrics)
    }

    /// Starts for the node whose own network namespace is given: interfaces of Docker's containers are made there.
    ///
    /// # Errors
    /// When the socket cannot be made, or there is no thread to be had.
    pub fn start_on(
        netns: OwnedFd,
        config: &ContainerConfig,
        run_dir: &Path,
        state_dir: &Path,
        inbox: Inbox,
        metrics: Arc<Metrics>,
    ) -> anyhow::Result<Containers> {
        let (running, ending) = channel();
        let shared = Arc::new(Shared::new(state_dir, inbox.clone(), metrics));
        let internal = InternalSubnets::default();
        let docker = config.docker.as_deref().map(Docker::new);
        let dns = config.docker.as_deref().filter(|_| config.names);
        let dns = dns.map(|socket| DnsSetting::new(Path::new("/"), socket, run_dir));
        let watcher =
            docker.clone().map(|docker| Watcher::new(docker, shared.clone(), dns, internal.clone(), ending));
        let restoring = shared.clone();
        let watch = move || {
            restoring.restore_ports();
            drop(restoring);
            watcher.into_iter().for_each(Watcher::run);
        };
        thread::Builder::new().name("docker".into()).spawn(watch).context("cannot start a thread")?;
        let driver = Driver::new(netns, docker, shared.clone());
        let listen = Listen::Unix(run_dir.join(SOCKET));
        let driver = serve_within(&listen, Arc::new(driver), LIMITS)
            .context("cannot start the Docker network driver")?;
        let podman = Podman::new(config.podman.clone(), inbox);
        podman.resume();
        Ok(Containers { podman, internal, docker: shared, _driver: driver, _running: running })
    }

    /// Returns the name servers that users have chosen for containers.
    pub fn chosen_resolvers(&self) -> ChosenResolvers {
        self.podman.resolvers.clone()
    }

    /// Makes no more networks in Docker, as somebody is about to remove them. Waits until none is being made.
    pub fn stop_making_networks(&self) {
        self.docker.stop_making_networks();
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

//! The agent's component for the path `wireguard`. The reconciler creates the device and its routes. This component decides when
//! the node has a device, and keeps the device's key, port and peers as desired.

use std::net::{Ipv4Addr, UdpSocket};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use tartan_dataplane::Key;
use tartan_dataplane::wireguard::WireGuardPeers;
use tartan_decide::{Scope, Update, World, query};
use tartan_handshake::Identity;
use tartan_kernel::{Kernel, WireGuard as Socket};
use tartan_model::{Code, IfName, Path, Port, WireGuardEnd};
use tartan_objects::network::Network;
use tracing::{info, warn};
use zeroize::Zeroizing;

use crate::credentials::private_key;
use crate::kernel::{KernelSync, NodeKernel};
use crate::monitor::{Conditions, Context, Monitored};
use crate::state::NodeState;

/// How long an unneeded device stays, because peers may learn of the change later than this node.
const SHUTDOWN_DELAY: Duration = Duration::from_secs(15);
/// Delay before a failed start is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Interval at which the device is read, because the kernel reports no changes of its peers.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The shorter interval after kernel notifications, which may mean that the device was recreated.
const RECHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Polling uses at most 1/`TIME_SHARE` of a core.
const TIME_SHARE: u32 = 200;
/// Number of failed updates in a row after which the node withdraws its device, so that peers take another path.
const MAX_FAILURES: u32 = 3;
/// The start of the message for a kernel without the module.
const NO_MODULE: &str = "the kernel lacks WireGuard";

/// The settings of the node's device.
pub(crate) struct WireGuardConfig {
    pub(crate) key_file: PathBuf,
    pub(crate) port: Port,
}

#[derive(Default)]
pub(crate) struct WireGuard {
    /// `None` in a simulated agent.
    config: Option<WireGuardConfig>,
    device: Option<Device>,
    /// Why the node has no device although a network allows the path.
    failure: Option<String>,
    retry_at: Option<Instant>,
    /// The time at which an unneeded device is removed.
    end_at: Option<Instant>,
}

struct Device {
    socket: Socket,
    private_key: Zeroizing<[u8; 32]>,
    end: WireGuardEnd,
    desired: WireGuardPeers,
    /// True if `desired` must be recomputed.
    is_stale: bool,
    /// The time of the next comparison with the kernel, and the earlier one that applies after notifications. `None` until the
    /// link exists.
    check_at: Option<(Instant, Instant)>,
    /// The count of kernel notifications at the last comparison.
    notices: u64,
    failures: u32,
}

impl WireGuard {
    /// Takes over the device of a previous agent. Call this before the node's record is published: a record without the device
    /// would make peers remove this node.
    pub(crate) fn start(config: WireGuardConfig, kernel: &mut Kernel, state: &mut NodeState) -> WireGuard {
        let mut device = None;
        if config.key_file.exists()
            && let Ok(mut previous) = Device::open(&config, kernel, state.world())
            && previous.socket.read().is_ok()
        {
            device = Some(previous);
        }
        state.apply(Update::WireGuard(device.as_ref().map(|device| device.end)));
        WireGuard { config: Some(config), device, ..WireGuard::default() }
    }

    /// Marks the peers as stale if they may depend on `scope`, a recomputed part of the desired state.
    pub(crate) fn note(&mut self, scope: &Scope) {
        if let Some(device) = &mut self.device {
            device.is_stale |=
                matches!(scope, Scope::Node | Scope::Network(_) | Scope::Peer(_) | Scope::Gateways);
        }
    }

    /// Decides whether the node has a device. Call this before the desired state is computed.
    pub(crate) fn prepare<K: NodeKernel>(
        &mut self,
        state: &mut NodeState,
        kernel: &mut KernelSync<K>,
        now: Instant,
    ) {
        let Some(config) = &self.config else { return };
        let Some(kernel) = kernel.kernel().real() else { return };
        if !state.world().local.in_sync() {
            return;
        }
        self.retry_at.take_if(|at| now >= *at);
        if !state.world().networks.needs_wireguard() {
            self.failure = None;
            self.retry_at = None;
            if self.device.is_none() {
                return;
            }
            let end_at = *self.end_at.get_or_insert(now + SHUTDOWN_DELAY);
            if now >= end_at {
                self.device = None;
                self.end_at = None;
                state.apply(Update::WireGuard(None));
            }
            return;
        }
        self.end_at = None;
        if self.device.is_none() && self.retry_at.is_none() && state.world().local.uplink().is_some() {
            match Device::open(config, kernel, state.world()) {
                Ok(device) => {
                    state.apply(Update::WireGuard(Some(device.end)));
                    self.device = Some(device);
                }
                Err(error) => self.withdraw(&error, state, now),
            }
        }
    }

    /// Brings the device to the desired state. Call this after the reconciler, and before the node's record is published.
    pub(crate) fn settle<K: NodeKernel>(
        &mut self,
        state: &mut NodeState,
        kernel: &KernelSync<K>,
        now: Instant,
    ) {
        let Some(device) = &mut self.device else { return };
        let world = state.world();
        let view = kernel.view();
        // Until all inputs are known, the device keeps the previous agent's peers.
        let is_ready = world.local.in_sync() && world.local.uplink().is_some();
        if !is_ready || view.observed().rows.get(&Key::Link(IfName::WIREGUARD)).is_none() {
            device.check_at = None;
            return;
        }
        match device.settle(world, view.counters().notices, now) {
            Ok(()) => self.failure = None,
            Err(error) if device.failures >= MAX_FAILURES => self.withdraw(&error, state, now),
            Err(_) => {}
        }
    }

    fn withdraw(&mut self, error: &anyhow::Error, state: &mut NodeState, now: Instant) {
        let failure = format!("{error:#}");
        if self.failure.as_ref() != Some(&failure) {
            if state.world().networks.iter().any(asks_for_wireguard) {
                warn!("the path wireguard is unavailable: {failure}");
            } else {
                info!("WireGuard is unavailable as a fallback: {failure}");
            }
        }
        self.device = None;
        self.failure = Some(failure);
        self.end_at = None;
        self.retry_at = Some(now + RETRY_INTERVAL);
        state.apply(Update::WireGuard(None));
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        let check_at = self.device.as_ref().and_then(|device| device.check_at).map(|(at, _)| at);
        [self.retry_at, self.end_at, check_at].into_iter().flatten().min()
    }
}

impl Device {
    fn open(config: &WireGuardConfig, kernel: &mut Kernel, world: &World) -> anyhow::Result<Device> {
        let mut socket = Socket::open().context(NO_MODULE)?;
        // Routes move to a new device at once, so it must not turn out to be unusable afterwards.
        let port = config.port.get();
        if !socket.read().is_ok_and(|found| found.port == port) {
            UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))
                .with_context(|| format!("cannot use UDP port {port}; set wireguard_port to a free port"))?;
        }
        let private_key = private_key(&config.key_file)?;
        let mut addresses = world.local.uplink().into_iter().flat_map(|uplink| &uplink.addresses).peekable();
        let has_ipsec =
            addresses.peek().is_some() && addresses.all(|it| kernel.check_esp(it.family()).is_ok());
        let end = WireGuardEnd { port: config.port, key: Identity::new(*private_key).public(), has_ipsec };
        let desired = WireGuardPeers::default();
        Ok(Device {
            socket,
            private_key,
            end,
            desired,
            is_stale: true,
            check_at: None,
            notices: 0,
            failures: 0,
        })
    }

    /// Compares the device with its desired state if that has changed or a check is due, and corrects the device.
    fn settle(&mut self, world: &World, notices: u64, now: Instant) -> anyhow::Result<()> {
        if self.is_stale {
            self.is_stale = false;
            let desired = query::wireguard_peers(world);
            if desired != self.desired {
                self.desired = desired;
                self.check_at = None;
            }
        }
        if let Some((at, earliest)) = &mut self.check_at {
            if notices != self.notices {
                *at = *earliest;
            }
            if now < *at {
                return Ok(());
            }
        }
        self.notices = notices;
        match self.correct() {
            Ok(cost) => {
                let earliest = now + RECHECK_INTERVAL.max(cost * TIME_SHARE);
                self.check_at = Some((earliest.max(now + POLL_INTERVAL), earliest));
                self.failures = 0;
                Ok(())
            }
            Err(error) => {
                self.check_at = Some((now + RECHECK_INTERVAL, now + RECHECK_INTERVAL));
                self.failures += 1;
                Err(error)
            }
        }
    }

    /// Corrects the device. Returns the time that reading it took.
    fn correct(&mut self) -> anyhow::Result<Duration> {
        let start = Instant::now();
        let found = self.socket.read()?;
        let cost = start.elapsed();
        if found.key != Some(self.end.key) || found.port != self.end.port.get() || found.mark != 0 {
            self.socket.configure(&self.private_key, self.end.port)?;
        }
        self.socket.change(&self.desired.changes_from(&found.peers))?;
        Ok(cost)
    }
}

/// Returns true if the user has listed the path, so that it is more than a fallback.
fn asks_for_wireguard(network: &Network) -> bool {
    let place = network.paths.iter().position(|path| *path == Path::WireGuard);
    place.is_some_and(|place| place == 0 || !network.wireguard_fallback)
}

impl Monitored for WireGuard {
    fn conditions(&self, Context { world, .. }: &Context<'_>, out: &mut Conditions) {
        let Some(failure) = &self.failure else { return };
        // A fallback is optional, but a user would want to know that only a port or a file is in its way.
        if failure.starts_with(NO_MODULE) && !world.networks.iter().any(asks_for_wireguard) {
            return;
        }
        out.add(
            Code::WireGuardUnavailable,
            format!("the path wireguard is unavailable, so traffic takes the next path: {failure}"),
        );
    }
}

//! Publishes the ports of Docker's containers. They belong to the network that Docker has chosen as the container's
//! gateway, and Docker moves them whenever its choice changes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, TryLockError};
use std::thread::sleep;
use std::time::{Duration, Instant};

use tartan_api::docker::PortRange;
use tartan_api::rpc::{Failure, FailureCode};
use tartan_decide::Phase;
use tartan_model::{AttachmentKey, Cidr, Family, HostPort, PodName, Port, Runtime};

use super::time_left;
use crate::event::{Event, Inbox};
use crate::held_ports::HeldPorts;
use crate::kernel::Needs;
use crate::pods::{PodRequest, RuntimeReport};
use crate::query::{RuntimeInterface, View};
use crate::reply::failure;

/// How often to check whether another call has finished, or whether a port has become free.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long to wait for an interface that is being removed to release a port.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Chooses, reserves and publishes host ports. It handles one call at a time.
pub(super) struct PortPublisher {
    inbox: Inbox,
    state: Mutex<State>,
}

struct State {
    held: HeldPorts,
    /// The conflicts that were last reported.
    conflicts: Vec<String>,
}

/// A port that is forwarded to a pod of any runtime.
struct Taken {
    port: HostPort,
    key: AttachmentKey,
    pod: PodName,
    is_leaving: bool,
}

impl PortPublisher {
    pub(super) fn new(inbox: Inbox) -> PortPublisher {
        PortPublisher { inbox, state: Mutex::new(State { held: HeldPorts::new(), conflicts: Vec::new() }) }
    }

    /// Replaces the published ports of an interface. The interface gets the first free port of each range.
    pub(super) fn publish(
        &self,
        interface: &RuntimeInterface,
        ranges: &[PortRange],
        until: Instant,
    ) -> Result<(), Failure> {
        let give_up = until.min(Instant::now() + RELEASE_TIMEOUT);
        loop {
            let mut state = self.lock(until)?;
            let mut taken = self.inbox.ask(Needs::NOTHING, time_left(until), taken_ports)?;
            taken.retain(|taken| taken.key.container != interface.key.container);
            let fixed = || ranges.iter().filter(|range| !range.has_several_ports());
            let holder = taken.iter().find(|taken| fixed().any(|range| range.first.overlaps(&taken.port)));
            match holder {
                // Wait if the port belongs to an interface that is being removed, or to this container's previous
                // interface. While the agent is down, Docker gives up deleting an interface and may restart the
                // container.
                Some(holder)
                    if (holder.is_leaving || holder.pod == interface.pod) && Instant::now() < give_up =>
                {
                    drop(state);
                    sleep(POLL_INTERVAL);
                    continue;
                }
                Some(Taken { port, pod, .. }) => {
                    return Err(invalid(format!(
                        "{port} is already published by {pod}; choose another port"
                    )));
                }
                None => {}
            }
            // The interface's previous ports may overlap with its new ones.
            state.held.retain(&taken.iter().map(|taken| taken.port).collect());
            let published = choose(ranges, &taken, &mut state.held).and_then(|ports| {
                let key = interface.key.clone();
                self.inbox
                    .request(time_left(until), |reply| Event::Pod(PodRequest::Publish { key, ports, reply }))
            });
            return published.and(self.hold_published(&mut state, until));
        }
    }

    /// Binds sockets to exactly the published ports, and reports the ports that another program has bound.
    pub(super) fn refresh(&self, until: Instant) -> Result<(), Failure> {
        self.hold_published(&mut *self.lock(until)?, until)
    }

    /// Closes all sockets, unless a call is using them.
    pub(super) fn release(&self) {
        if let Ok(mut state) = self.state.try_lock() {
            state.held.retain(&BTreeSet::new());
        }
    }

    fn hold_published(&self, state: &mut State, until: Instant) -> Result<(), Failure> {
        let interfaces =
            self.inbox.ask(Needs::NOTHING, time_left(until), |view| view.interfaces_of(Runtime::Docker))?;
        state.held.retain(&interfaces.iter().flat_map(|interface| &interface.host_ports).copied().collect());
        let mut conflicts = Vec::new();
        for RuntimeInterface { pod, host_ports, .. } in &interfaces {
            let in_use: Vec<&HostPort> =
                host_ports.iter().filter(|port| state.held.hold(**port).is_err()).collect();
            conflicts.extend(in_use.first().map(|port| {
                format!(
                    "{port} is published by {pod} and also bound by another program or container, so one of them gets no \
                     traffic; stop the other program, or choose another port"
                )
            }));
        }
        if state.conflicts != conflicts {
            state.conflicts.clone_from(&conflicts);
            self.inbox.put(Event::Pod(PodRequest::Report(RuntimeReport::PortConflicts(conflicts))));
        }
        Ok(())
    }

    fn lock(&self, until: Instant) -> Result<MutexGuard<'_, State>, Failure> {
        loop {
            match self.state.try_lock() {
                Ok(state) => return Ok(state),
                Err(TryLockError::Poisoned(state)) => return Ok(state.into_inner()),
                Err(TryLockError::WouldBlock) if Instant::now() < until => sleep(POLL_INTERVAL),
                Err(TryLockError::WouldBlock) => {
                    let message = "timed out waiting for other containers' ports to be published; start the container again";
                    return Err(failure(FailureCode::TryAgain, message));
                }
            }
        }
    }
}

fn taken_ports(view: &View<'_>) -> Vec<Taken> {
    let mut taken = Vec::new();
    for attached in view.state.world().workloads.endpoints() {
        let (endpoint, is_leaving) = (&attached.endpoint, attached.phase == Phase::Leaving);
        let of = |port: &HostPort| Taken {
            port: *port,
            key: endpoint.key.clone(),
            pod: endpoint.pod.clone(),
            is_leaving,
        };
        taken.extend(endpoint.host_ports.iter().map(of));
    }
    taken
}

/// Chooses and reserves one port from each range. Fixed ports are reserved first, so that no range takes one of them.
fn choose(ranges: &[PortRange], taken: &[Taken], held: &mut HeldPorts) -> Result<Vec<HostPort>, Failure> {
    let (open, fixed): (Vec<&PortRange>, Vec<&PortRange>) =
        ranges.iter().partition(|range| range.has_several_ports());
    let mut chosen: Vec<HostPort> = Vec::new();
    for port in fixed.into_iter().map(|range| range.first) {
        let in_use = |_| invalid(format!("{port} is already in use on this host; choose another port"));
        held.hold(port).map_err(in_use)?;
        chosen.push(port);
    }
    let mut last_choice: Option<(&PortRange, Port)> = None;
    for range in open {
        // If the previous range was the same, continue at its chosen port, because all lower ports are in use.
        let begin = last_choice
            .filter(|(before, _)| are_alike(before, range))
            .map_or(range.first.port, |(_, port)| port);
        let mut ports = (begin.get()..=range.last.get())
            .filter_map(Port::new)
            .map(|port| HostPort { port, ..range.first });
        let is_free = |port: &HostPort| {
            !taken.iter().map(|taken| &taken.port).chain(&chosen).any(|other| other.overlaps(port))
                && held.hold(*port).is_ok()
        };
        let Some(port) = ports.find(is_free) else {
            return Err(invalid(format!(
                "ports {} to {} are all in use; choose other ports",
                range.first.port, range.last
            )));
        };
        chosen.push(port);
        last_choice = Some((range, port.port));
    }
    Ok(chosen)
}

/// Returns true if two ranges cover the same host ports.
fn are_alike(one: &PortRange, other: &PortRange) -> bool {
    HostPort { to: other.first.to, ..one.first } == other.first && one.last == other.last
}

/// Returns the ranges, limited to the node's addresses of one family.
pub(super) fn of_family(ranges: &[PortRange], family: Family) -> Vec<PortRange> {
    let any: IpAddr = Cidr::everything(family).first();
    let limit = |range: &PortRange| PortRange {
        first: HostPort { address: range.first.address.or(Some(any)), ..range.first },
        ..*range
    };
    ranges.iter().filter(|range| range.first.is_of(family)).map(limit).collect()
}

fn invalid(message: String) -> Failure {
    failure(FailureCode::Invalid, message)
}

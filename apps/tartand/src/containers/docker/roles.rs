//! Reports to the event loop how Docker's containers take part in Services.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use nix::libc::{SIGKILL, SIGTERM};
use nix::sys::signal::Signal;
use serde_json::Value;
use tartan_containers::EngineError;
use tartan_model::{AttachmentKey, Names, SERVICE_LABEL, ServiceRole, ServiceState};

use super::api::{Container, Docker, Network};
use crate::event::{Event, Inbox};
use crate::pods::PodRequest;
use crate::query::RuntimeInterface;

#[derive(Default)]
struct Member {
    keys: BTreeSet<AttachmentKey>,
    /// The container's own role, without replicas.
    role: ServiceRole,
    reported: ServiceRole,
    /// The ID of the container whose network namespace this one uses.
    owner: Option<String>,
    /// True if the namespace's owner has exited since this container started, which leaves this container without interfaces.
    has_lost_network: bool,
    is_unhealthy: bool,
    stop_signal: i32,
    /// True if the container has received its stop signal since it started.
    is_stopped: bool,
}

/// The running containers, by ID.
#[derive(Default)]
pub(super) struct Roles(BTreeMap<String, Member>);

impl Roles {
    /// Handles an event at once, because a container that has received its stop signal may soon refuse connections.
    pub(super) fn take_event(&mut self, event: &Value, inbox: &Inbox) {
        let text = |pointer: &str| event.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
        if text("/Action") == "die" {
            for member in self.0.values_mut() {
                member.has_lost_network |= member.owner.as_deref() == Some(text("/Actor/ID"));
            }
        }
        let Some(member) = self.0.get_mut(text("/Actor/ID")) else { return };
        let signal = text("/Actor/Attributes/signal").parse().unwrap_or(0);
        match text("/Action") {
            "kill" if [member.stop_signal, SIGKILL].contains(&signal) => member.is_stopped = true,
            "die" | "pause" => {}
            "start" => {
                member.is_stopped = false;
                member.has_lost_network = false;
                return;
            }
            _ => return,
        }
        member.role.state = ServiceState::Stopping;
        let owner = member.owner.clone();
        self.report(owner.as_deref().unwrap_or(text("/Actor/ID")), false, inbox);
    }

    /// Reports the role of a running container's interface, unless the event loop knows it. `all` lists Docker's containers.
    pub(super) fn update(
        &mut self,
        interface: &RuntimeInterface,
        container: &Container,
        all: &[Container],
        docker: &Docker,
        inbox: &Inbox,
    ) -> Result<(), EngineError> {
        for sharing in all.iter().filter(|it| may_declare(it) && it.shares_network_of(container)) {
            if let Some(member) = self.refresh(sharing, docker)? {
                member.owner = Some(container.id.clone());
            }
        }
        let Some(member) = self.refresh(container, docker)? else { return Ok(()) };
        let is_outdated =
            member.keys.insert(interface.key.clone()) || interface.service_state != member.role.state;
        self.report(&container.id, is_outdated, inbox);
        Ok(())
    }

    /// Returns a warning about the containers that declare a Service, but are in none of Tartan's `networks`.
    pub(super) fn ignored_labels(
        &mut self,
        all: &[Container],
        networks: &[Network],
        docker: &Docker,
    ) -> Result<Option<String>, EngineError> {
        let mut ignored = BTreeSet::new();
        for container in all.iter().filter(|it| may_declare(it) && !it.is_on_any(networks)) {
            let is_shared =
                all.iter().any(|owner| container.shares_network_of(owner) && owner.is_on_any(networks));
            if !is_shared && self.refresh(container, docker)?.is_some_and(|it| it.role.declares_service()) {
                ignored.insert(container.name());
            }
        }
        if ignored.is_empty() {
            return Ok(None);
        }
        Ok(Some(format!(
            "the label {SERVICE_LABEL} of {} has no effect outside Tartan's networks; add the network tartan to \
             the container, or to the one that its network_mode names",
            Names::of(ignored)
        )))
    }

    /// Updates the state of a running container. Returns `None` if it was removed in the meantime.
    fn refresh(
        &mut self,
        container: &Container,
        docker: &Docker,
    ) -> Result<Option<&mut Member>, EngineError> {
        let member = match self.0.entry(container.id.clone()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let (role, signal) = match docker.role(&container.id) {
                    Err(EngineError::Refused { status: 404, .. }) => return Ok(None),
                    found => found?,
                };
                let stop_signal = signal.as_deref().and_then(signal_number).unwrap_or(SIGTERM);
                new.insert(Member { role, stop_signal, ..Member::default() })
            }
        };
        let is_stopping = container.is_paused() || member.is_stopped;
        member.role.state = if is_stopping { ServiceState::Stopping } else { ServiceState::Running };
        member.is_unhealthy = container.is_unhealthy();
        Ok(Some(member))
    }

    /// Sends the role of a container's interfaces if it has changed, or if the event loop's copy `is_outdated`.
    fn report(&mut self, id: &str, is_outdated: bool, inbox: &Inbox) {
        let sharing = self.0.values().filter(|member| member.owner.as_deref() == Some(id));
        let replicas = sharing
            .filter_map(|member| member.role.as_replica(member.is_unhealthy || member.has_lost_network))
            .collect();
        let Some(member) = self.0.get_mut(id) else { return };
        let role = ServiceRole { replicas, ..member.role.clone() };
        if is_outdated || role != member.reported {
            for key in &member.keys {
                inbox.put(Event::Pod(PodRequest::Role { key: key.clone(), role: role.clone() }));
            }
            member.reported = role;
        }
    }

    pub(super) fn retain_running(&mut self, containers: &[Container]) {
        let running: BTreeSet<&str> =
            containers.iter().filter(|it| it.is_running()).map(|it| it.id.as_str()).collect();
        self.0.retain(|id, _| running.contains(id.as_str()));
    }
}

/// Returns true if a running container has the Service label, which may come from its image.
fn may_declare(container: &Container) -> bool {
    container.is_running() && container.label(SERVICE_LABEL).is_some()
}

/// Parses a signal as `docker run --stop-signal` does.
fn signal_number(text: &str) -> Option<i32> {
    let text = text.to_ascii_uppercase();
    let name = text.strip_prefix("SIG").unwrap_or(&text);
    // Docker numbers real-time signals as glibc does.
    let real_time = || Some(34 + name.strip_prefix("RTMIN")?.parse().unwrap_or(0));
    name.parse()
        .ok()
        .or_else(real_time)
        .or_else(|| format!("SIG{name}").parse::<Signal>().ok().map(|it| it as i32))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stop_signals_are_names_or_numbers() {
        assert_eq!(
            ["SIGQUIT", "winch", "2", "SIGRTMIN+3", "none"].map(signal_number),
            [Some(3), Some(28), Some(2), Some(37), None]
        );
    }
}

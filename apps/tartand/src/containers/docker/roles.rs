//! Tells the event loop how Docker's containers take part in Services.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use nix::libc::{SIGKILL, SIGTERM};
use nix::sys::signal::Signal;
use serde_json::Value;
use tartan_containers::EngineError;
use tartan_model::{AttachmentKey, ServiceRole, ServiceState};

use super::api::{Container, Docker};
use crate::event::{Event, Inbox};
use crate::pods::PodRequest;
use crate::query::RuntimeInterface;

/// A container that still runs this long after its stop signal has ignored it, and gets connections again.
const MAX_STOP_TIME: Duration = Duration::from_secs(600);

struct Member {
    keys: BTreeSet<AttachmentKey>,
    role: ServiceRole,
    stop_signal: i32,
    stopped_at: Option<Instant>,
}

/// The running containers, by ID.
#[derive(Default)]
pub(super) struct Roles(BTreeMap<String, Member>);

impl Roles {
    /// Handles an event at once, because a container that has received its stop signal may soon refuse connections.
    pub(super) fn take_event(&mut self, event: &Value, inbox: &Inbox) {
        let text = |pointer: &str| event.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
        let Some(member) = self.0.get_mut(text("/Actor/ID")) else { return };
        let signal = text("/Actor/Attributes/signal").parse().unwrap_or(0);
        match text("/Action") {
            "kill" if [member.stop_signal, SIGKILL].contains(&signal) => {
                member.stopped_at = Some(Instant::now())
            }
            "die" | "pause" => {}
            "start" => return member.stopped_at = None,
            _ => return,
        }
        member.keys.iter().for_each(|key| member.report(key, ServiceState::Stopping, inbox));
    }

    /// Reports the role of a running container's interface, unless the event loop knows it.
    pub(super) fn update(
        &mut self,
        interface: &RuntimeInterface,
        container: &Container,
        docker: &Docker,
        inbox: &Inbox,
    ) -> Result<(), EngineError> {
        let member = match self.0.entry(container.id.clone()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => match docker.role(&container.id) {
                // The container was removed in the meantime.
                Err(EngineError::Refused { status: 404, .. }) => return Ok(()),
                found => {
                    let (role, signal) = found?;
                    let stop_signal = signal.as_deref().and_then(signal_number).unwrap_or(SIGTERM);
                    new.insert(Member { keys: BTreeSet::new(), role, stop_signal, stopped_at: None })
                }
            },
        };
        member.keys.insert(interface.key.clone());
        let is_stopping =
            container.is_paused() || member.stopped_at.is_some_and(|at| at.elapsed() < MAX_STOP_TIME);
        let state = if is_stopping { ServiceState::Stopping } else { ServiceState::Running };
        if interface.service_state != state {
            member.report(&interface.key, state, inbox);
        }
        Ok(())
    }

    pub(super) fn retain_running(&mut self, containers: &[Container]) {
        let running: BTreeSet<&str> =
            containers.iter().filter(|it| it.is_running()).map(|it| it.id.as_str()).collect();
        self.0.retain(|id, _| running.contains(id.as_str()));
    }
}

impl Member {
    fn report(&self, key: &AttachmentKey, state: ServiceState, inbox: &Inbox) {
        inbox.put(Event::Pod(PodRequest::Role {
            key: key.clone(),
            role: ServiceRole { state, ..self.role.clone() },
        }));
    }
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

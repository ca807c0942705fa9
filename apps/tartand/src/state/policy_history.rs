//! Remembers when policy objects changed, for the timeline of `tartan ui`.

use std::collections::VecDeque;

use tartan_api::flows::PolicyChange;
use tartan_decide::{Update, World};
use tartan_objects::object::{Object, PolicyObjectKind};
use tartan_objects::policy::NetworkPolicy;

const MAX_CHANGES: usize = 100;
/// Maximum number of objects that a change names.
const MAX_OBJECTS: usize = 5;
/// Updates within this time of a change's first one belong to that change.
const CHANGE_DURATION_MS: u64 = 1000;

#[derive(Default)]
pub(crate) struct PolicyHistory(VecDeque<PolicyChange>);

impl PolicyHistory {
    /// Records an update that is about to be applied to the World.
    pub(super) fn note(&mut self, update: &Update, world: &World) {
        let Some(text) = describe(update, world) else { return };
        let time = super::unix_micros() / 1000;
        match self.0.back_mut().filter(|last| last.time.abs_diff(time) < CHANGE_DURATION_MS) {
            Some(last) if last.objects.len() < MAX_OBJECTS => last.objects.push(text),
            Some(last) => last.more += 1,
            None => self.0.push_back(PolicyChange { time, objects: vec![text], more: 0 }),
        }
        if self.0.len() > MAX_CHANGES {
            self.0.pop_front();
        }
    }

    pub(crate) fn since(&self, time_ms: u64) -> Vec<PolicyChange> {
        self.0.iter().filter(|change| change.time >= time_ms).cloned().collect()
    }
}

fn describe(update: &Update, world: &World) -> Option<String> {
    let versions = match update {
        _ if !world.local.in_sync() => return None,
        Update::Policy(name, new) => {
            let old = world.policy.network_policy(name);
            [old.map(|it| NetworkPolicy::clone(it)), new.as_deref().cloned()]
                .map(|it| it.map(Object::NetworkPolicy))
        }
        Update::PolicyObject(kind, name, new) if *kind != PolicyObjectKind::Service => {
            [world.policy.object(*kind, name), new.as_ref()]
                .map(|it| Some(Object::Policy(it?.as_ref().clone())))
        }
        _ => return None,
    };
    let (object, event) = match &versions {
        [None, Some(new)] => (new, "created"),
        [Some(old), None] => (old, "deleted"),
        [Some(old), Some(new)] if !old.eq_ignoring_source(new) => (new, "changed"),
        _ => return None,
    };
    let kind = object.kind().to_string();
    let without_group = kind.split('.').next()?;
    Some(format!("{without_group} {} {event}", object.name()))
}

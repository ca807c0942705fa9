//! Keeps the objects of each watch in the node's [copy](SavedCopy), and starts the watches from it if the API server is
//! unreachable.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;
use tartan_objects::object::{ObjectKind, PolicyObjectKind};
use tartan_store::{Entry, Revision};
use tartan_store_kube::{Event, KubeClient, RawValue, Report, Resource};

use crate::cluster::entry::encode;
use crate::cluster::saved::{SavedCopy, Urgency};
use crate::cluster::{ClusterEvent, EventSink};

/// The name of the entry that marks a watch's objects as complete. No object has an empty name.
const COMPLETE: &str = "";

#[derive(Clone)]
pub(super) struct Mirror {
    copy: SavedCopy,
    events: EventSink,
    /// The watches that started from the copy, and have not listed their objects since. `None` once the copy is not in use.
    unconfirmed: Arc<Mutex<Option<BTreeSet<&'static str>>>>,
}

impl Mirror {
    /// The copy is used if the API server is unreachable. After a boot, a host firewall does not wait for the server either.
    pub(super) fn new(copy: SavedCopy, events: EventSink, is_reachable: bool, has_booted: bool) -> Mirror {
        let saved_ms =
            copy.saved_ms().filter(|_| !is_reachable || has_booted && may_have_host_firewall(&copy));
        if saved_ms.is_some() {
            events.put(ClusterEvent::FromCopy(saved_ms));
        }
        Mirror { copy, events, unconfirmed: Arc::new(Mutex::new(saved_ms.map(|_| BTreeSet::new()))) }
    }

    /// Returns true while watches start from the copy.
    pub(super) fn is_in_use(&self) -> bool {
        self.unconfirmed.lock().is_some()
    }

    /// Works like [`KubeClient::watch`]. `part` names the watch.
    pub(super) fn watch<T>(
        &self,
        client: &KubeClient,
        part: &'static str,
        resource: Resource,
        read: impl Fn(&RawValue) -> T + Send + 'static,
        mut report: impl FnMut(Event<T>) -> bool + Send + 'static,
    ) {
        self.watch_raw(client, part, resource, Box::new(move |event| report(event.map(&read))));
    }

    fn watch_raw(&self, client: &KubeClient, part: &'static str, resource: Resource, mut report: Report) {
        let prefix = prefix_of(part);
        let known = self.replay(part, &prefix, &mut report);
        let (mirror, watched) = (self.clone(), resource.clone());
        let mut saver =
            Saver { copy: self.copy.clone(), part, prefix, state: State::Listing(BTreeMap::new()) };
        let report = move |event: Event<&RawValue>| {
            saver.note(&event);
            let is_synced = matches!(event, Event::Synced);
            let continues = report(event);
            if watched.is_paused() {
                saver.give_up();
            }
            if is_synced || !continues {
                mirror.confirm(part);
            }
            continues
        };
        client.watch_from(resource, known, Box::new(report));
    }

    /// Reports the saved objects while the copy is in use. Returns their names.
    fn replay(&self, part: &'static str, prefix: &str, report: &mut Report) -> Vec<String> {
        if self.unconfirmed.lock().as_mut().map(|watches| watches.insert(part)).is_none() {
            return Vec::new();
        }
        let entries = self.copy.list(prefix);
        let Some((_, entries)) = entries.split_first().filter(|(first, _)| first.key == COMPLETE) else {
            return Vec::new();
        };
        let objects: Result<Vec<&RawValue>, _> =
            entries.iter().map(|it| serde_json::from_slice(&it.value)).collect();
        let Ok(objects) = objects else { return Vec::new() };
        for (entry, object) in entries.iter().zip(objects) {
            report(Event::Put(entry.key.clone(), object));
        }
        report(Event::Synced);
        entries.iter().map(|entry| entry.key.clone()).collect()
    }

    fn confirm(&self, part: &'static str) {
        let is_last = |watches: &mut BTreeSet<&str>| watches.remove(part) && watches.is_empty();
        if self.unconfirmed.lock().take_if(is_last).is_some() {
            self.events.put(ClusterEvent::FromCopy(None));
        }
    }
}

fn may_have_host_firewall(copy: &SavedCopy) -> bool {
    let kinds = [PolicyObjectKind::HostEndpoint, PolicyObjectKind::KubeControllersConfiguration];
    let mut parts = kinds.into_iter().flat_map(|kind| ObjectKind::from(kind).words());
    parts.any(|part| copy.list(&prefix_of(part)).iter().any(|entry| entry.key != COMPLETE))
}

fn prefix_of(part: &str) -> String {
    format!("watch/{part}/")
}

/// Saves the objects of one watch.
struct Saver {
    copy: SavedCopy,
    part: &'static str,
    prefix: String,
    state: State,
}

enum State {
    /// The objects of the first list, which replace the saved ones when it is complete.
    Listing(BTreeMap<String, Vec<u8>>),
    Following,
    /// The watch has missed changes, because the change feed delivers them.
    Incomplete,
}

impl Saver {
    fn note(&mut self, event: &Event<&RawValue>) {
        let (name, value) = match event {
            Event::Put(name, object) => (name, Some(self.stored_form(object))),
            Event::Deleted(name) => (name, None),
            Event::Synced => return self.end_list(),
            _ => return,
        };
        match (&mut self.state, value) {
            (State::Listing(objects), Some(value)) => drop(objects.insert(name.clone(), value)),
            (State::Listing(objects), None) => drop(objects.remove(name)),
            (State::Following, value) => {
                let urgency =
                    if super::reader::changes_often(self.part) { Urgency::Later } else { Urgency::Now };
                self.copy
                    .write([(format!("{}{name}", self.prefix), value.map(|it| (it, Revision(0))))], urgency);
            }
            (State::Incomplete, _) => {}
        }
    }

    fn end_list(&mut self) {
        let State::Listing(objects) = &mut self.state else { return };
        let objects = std::mem::take(objects).into_iter().chain([(COMPLETE.into(), Vec::new())]);
        self.copy
            .replace(&self.prefix, objects.map(|(key, value)| Entry { key, value, revision: Revision(0) }));
        self.state = State::Following;
    }

    fn give_up(&mut self) {
        if !matches!(std::mem::replace(&mut self.state, State::Incomplete), State::Incomplete) {
            self.copy.replace(&self.prefix, []);
        }
    }

    /// Returns an object's JSON. A Pod is saved without the fields that may hold passwords.
    fn stored_form(&self, object: &RawValue) -> Vec<u8> {
        if self.part != super::reader::own_pods() {
            return object.get().into();
        }
        let mut pod: Value = serde_json::from_str(object.get()).unwrap_or_default();
        if let Some(Value::Object(annotations)) = pod.pointer_mut("/metadata/annotations") {
            annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
        }
        for list in ["/spec/containers", "/spec/initContainers", "/spec/ephemeralContainers"] {
            let containers = pod.pointer_mut(list).and_then(Value::as_array_mut).into_iter().flatten();
            for container in containers.filter_map(Value::as_object_mut) {
                container.retain(|key, _| ["name", "ports", "restartPolicy"].contains(&key.as_str()));
            }
        }
        encode(&pod)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Owner;

    #[test]
    fn after_a_boot_only_a_host_firewall_starts_from_the_copy_although_the_server_answers() {
        let folder = tempfile::tempdir().unwrap();
        let (id, name) = (tartan_model::NodeId::from_bytes([1; 16]), "n1".parse().unwrap());
        let owner =
            Owner { id, name, store: "k".into(), labels: BTreeMap::new(), mesh_port: "1".parse().unwrap() };
        for (part, expected) in [("networkpolicy", false), ("hostendpoints", true)] {
            let copy = SavedCopy::open(folder.path(), &owner, true);
            copy.replace(
                &prefix_of(part),
                [Entry { key: "a".into(), value: Vec::new(), revision: Revision(0) }],
            );
            copy.close();
            let uses_copy = |has_booted| {
                Mirror::new(copy.clone(), EventSink::new(|_| true), true, has_booted).is_in_use()
            };
            assert_eq!([true, false].map(uses_copy), [expected, false], "{part}");
        }
    }
}

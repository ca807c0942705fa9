//! Follows the pods of other nodes, through a watch of all NodeEndpoints or through the change feed.

use std::time::Instant;

use tartan_decide::Update;
use tartan_objects::apiserver::{EndpointEntry, NodeEndpoints};
use tartan_store_kube::{Event, Pause};
use tracing::info;

use crate::cluster::kube::change_feed::{Follower, Record};
use crate::cluster::kube::nodes::Nodes;
use crate::cluster::kube::remote_pods::RemotePods;
use crate::cluster::{ClusterEvent, FeedStatus};

/// An event of the change feed's ConfigMap, with the record in it.
pub(super) type FeedEvent = Event<Option<Result<Record<EndpointEntry>, String>>>;

/// Takes the events of both watches, and returns what the agent must learn from them.
pub(super) struct RemotePodWatch {
    /// The name of this node.
    node: String,
    /// Whether the agent needs the pods, and the changes that wait for their first list.
    pub(super) demand: RemotePods,
    change_feed: Follower,
    /// Pauses the watch of all NodeEndpoints while the agent follows the change feed.
    direct_watch: Pause,
}

impl RemotePodWatch {
    pub(super) fn new(node: String) -> RemotePodWatch {
        RemotePodWatch {
            node,
            demand: RemotePods::default(),
            change_feed: Follower::default(),
            direct_watch: Pause::default(),
        }
    }

    /// Returns the handle for a new watch of all NodeEndpoints, if the watches are needed and not running.
    pub(super) fn start(&mut self, now: Instant) -> Option<Pause> {
        if !self.demand.start(now) {
            return None;
        }
        self.direct_watch = Pause::default();
        Some(self.direct_watch.clone())
    }

    /// Returns the removal of all remote pods, if nothing needs them any more. The watches must end then.
    pub(super) fn stop(&mut self, nodes: &mut Nodes, now: Instant) -> Option<Vec<Update>> {
        if !self.demand.stop(now) {
            return None;
        }
        self.change_feed.start_over();
        self.change_feed.forget_config_map();
        Some(nodes.forget_endpoints())
    }

    /// Notes the progress that an event of the watch of all NodeEndpoints shows. Its object goes to [`Self::take_endpoints`].
    pub(super) fn note_event(
        &mut self,
        event: &Event<Result<NodeEndpoints, String>>,
        nodes: &mut Nodes,
        now: Instant,
    ) -> Vec<ClusterEvent> {
        let is_listed = self.demand.is_listed();
        match event {
            Event::Put(name, object) => self.change_feed.note_direct(name, object.is_ok(), is_listed, now),
            Event::Deleted(name) => self.change_feed.note_direct(name, true, is_listed, now),
            Event::Synced => return self.demand.finish_list(),
            Event::Progress(_) if nodes.take_needs_list() => {
                self.change_feed.start_over();
                self.direct_watch.end(None, nodes.publishers());
            }
            Event::Progress(version) => {
                if self.change_feed.begin(*version, now) {
                    info!("following the change feed");
                    self.direct_watch.begin();
                }
                return self.apply_change_feed(nodes, now).into_iter().map(ClusterEvent::Update).collect();
            }
            Event::Lost(_) | Event::Failed(_) | Event::Listed => {}
        }
        Vec::new()
    }

    pub(super) fn take_endpoints(
        &self,
        name: &str,
        endpoints: Option<NodeEndpoints>,
        nodes: &mut Nodes,
    ) -> Vec<Update> {
        if name == self.node { Vec::new() } else { nodes.take_endpoints(name, endpoints) }
    }

    /// Takes an event of the change feed's ConfigMap. Returns `None` if its watch must end.
    pub(super) fn take_feed_event(
        &mut self,
        event: FeedEvent,
        nodes: &mut Nodes,
        now: Instant,
    ) -> Option<Vec<Update>> {
        if !self.demand.is_watching() {
            self.change_feed.forget_config_map();
            return None;
        }
        match event {
            Event::Put(_, record) => self.change_feed.note_config_map(record, now),
            Event::Deleted(_) => self.change_feed.forget_config_map(),
            // The feed is optional, so the agent works without this watch.
            Event::Failed(why) => self.change_feed.note_failure(Some(why)),
            Event::Synced => self.change_feed.note_failure(None),
            Event::Lost(_) | Event::Progress(_) | Event::Listed => {}
        }
        Some(self.apply_change_feed(nodes, now))
    }

    /// Notes a version of this node's own NodeEndpoints, which the change feed must report too.
    pub(super) fn note_own_endpoints(&mut self, endpoints: &NodeEndpoints, now: Instant) {
        if let Ok(version) = endpoints.metadata.resource_version.parse() {
            self.change_feed.note_own_change(version, now);
        }
    }

    pub(super) fn feed_status(&self, nodes: &Nodes, now: Instant) -> FeedStatus {
        self.change_feed.status(nodes.count(), now)
    }

    /// Returns the change feed's new changes. Resumes the watch of all NodeEndpoints if the feed cannot be used.
    fn apply_change_feed(&mut self, nodes: &mut Nodes, now: Instant) -> Vec<Update> {
        if let Some(version) = self.change_feed.end_if_unusable(now) {
            info!("watching all NodeEndpoints instead of the change feed");
            self.direct_watch.end(Some(version), nodes.publishers());
        }
        let mut updates = Vec::new();
        for change in self.change_feed.take_changes() {
            if change.name != self.node {
                updates.extend(nodes.take_change(change));
            }
        }
        updates
    }
}

//! Starts the watches of the Kubernetes API, and passes their events to the [`Reader`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::Sender;

use parking_lot::{Mutex, MutexGuard};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tartan_decide::Update;
use tartan_model::ObjectName;
use tartan_objects::apiserver::{ConditionStatus, KubeStatus, NodeEndpoints};
use tartan_objects::istio::routes::{MeshRoute, RouteKey, RouteKind};
use tartan_objects::object::{ObjectKind, PolicyObjectKind};
use tartan_store_kube::{Event, KubeClient, Pause, RawValue, Resource};
use tracing::warn;

use super::{
    API_SERVERS, BLOCKS, DNS_SERVICE, ENDPOINTS, NETWORKS, NODE, OWN_ENDPOINTS, Reader, SERVICE_RANGES,
    STATES, UNMIGRATED,
};
use crate::cluster::kube::change_feed::Record;
use crate::cluster::kube::connection::Connection;
use crate::cluster::kube::migration::AttachedPod;
use crate::cluster::kube::mirror::Mirror;
use crate::cluster::kube::object::read_object;
use crate::cluster::kube::resources::{self, Group};
use crate::cluster::kube::writer::{Follow, Write};
use crate::node::Identity;

#[derive(Default, Deserialize)]
#[serde(default)]
struct WithStatus {
    status: KubeStatus,
}

/// A handle to the [`Reader`], of which each watch holds a clone.
#[derive(Clone)]
pub(in crate::cluster::kube) struct SharedReader {
    pub(super) reader: Arc<Mutex<Reader>>,
    pub(super) mirror: Mirror,
}

impl SharedReader {
    pub(in crate::cluster::kube) fn new(
        identity: &Identity,
        labels: BTreeMap<String, String>,
        connection: Arc<Connection>,
        writes: Sender<Write>,
        mirror: Mirror,
    ) -> SharedReader {
        let reader = Arc::new_cyclic(|this| {
            Mutex::new(Reader::new(this.clone(), identity, labels, connection, writes, mirror.clone()))
        });
        SharedReader { reader, mirror }
    }

    pub(in crate::cluster::kube) fn lock(&self) -> MutexGuard<'_, Reader> {
        self.reader.lock()
    }

    /// Starts all watches that every cluster needs.
    pub(in crate::cluster::kube) fn follow_all(&self, client: &KubeClient) {
        let name = self.lock().name.clone();
        let mut follows = Vec::new();
        // Mark all watches as pending before starting any, so that the initial sync cannot end early.
        let mut add = |part: &'static str, follow: Follow| {
            self.lock().pending.insert(part);
            follows.push(follow);
        };
        let own_node = resources::nodes().with_field("metadata.name", &name);
        add(NODE, self.follow(NODE, own_node, Reader::take_node));
        add(STATES, self.follow(STATES, resources::node_states(), Reader::take_state));
        let own_endpoints = resources::node_endpoints().with_field("metadata.name", &name);
        add(OWN_ENDPOINTS, self.follow(OWN_ENDPOINTS, own_endpoints, Reader::take_own_endpoints));
        add(BLOCKS, self.follow(BLOCKS, resources::address_blocks(), Reader::take_block));
        add(API_SERVERS, self.follow(API_SERVERS, resources::api_servers(), Reader::take_api_servers));
        add(DNS_SERVICE, self.follow(DNS_SERVICE, resources::system_services(), Reader::take_dns_service));
        add(UNMIGRATED, self.follow(UNMIGRATED, resources::unmigrated_nodes(), Reader::take_unmigrated));
        add(
            SERVICE_RANGES,
            self.follow(SERVICE_RANGES, resources::service_ranges(), Reader::take_service_ranges),
        );
        add(NETWORKS, self.follow(NETWORKS, resources::cluster_networks(), Reader::take_network));
        for kind in ObjectKind::ALL.into_iter().filter(|kind| *kind != ObjectKind::ClusterNetwork) {
            let Some(resource) = resources::of_kind(kind, &name) else { continue };
            add(kind.words().first().copied().unwrap_or_default(), self.follow_objects(kind, resource));
        }
        // Skip Services: only a service mesh needs them, and only policies that refer to them need their endpoints.
        for kind in PolicyObjectKind::ALL.into_iter().filter(|kind| *kind != PolicyObjectKind::Service) {
            // A kind can have one watch per API group. The watches are named by the kind's singular and plural.
            let groups =
                resources::of_policies(kind).into_iter().zip(ObjectKind::from(kind).words().iter().copied());
            for ((group, resource), part) in groups {
                add(part, self.follow_policies(kind, part, group, resource));
            }
        }
        follows.into_iter().for_each(|follow| follow(client));
        self.follow_definitions(client);
    }

    /// Watches CRDs and Calico's APIService, to notice when kinds appear or disappear. The agent also works if this
    /// fails.
    fn follow_definitions(&self, client: &KubeClient) {
        let connection = self.lock().connection.clone();
        let report = move |event: Event<()>| {
            if let Event::Failed(why) = event {
                warn!("cannot watch CRDs, so detecting a new CRD may take five minutes: {why}");
            }
            connection.is_open()
        };
        client.watch_definitions(resources::definitions(), |_| (), report);
        let is_down = |object: &RawValue| {
            let status = serde_json::from_str::<WithStatus>(object.get()).unwrap_or_default().status;
            status.condition("Available").is_some_and(|available| available.status == ConditionStatus::False)
        };
        let reader = self.clone();
        client.watch_definitions(resources::calico_api_service(), is_down, move |event| {
            let mut reader = reader.lock();
            match event {
                Event::Put(name, is_down) => reader.unavailable_api = is_down.then_some(name),
                Event::Deleted(_) => reader.unavailable_api = None,
                _ => {}
            }
            reader.report_sync_state();
            reader.connection.is_open()
        });
    }

    /// Returns a function that starts a watch, which parses each object as `T` and passes it to `take`.
    pub(super) fn follow<T: DeserializeOwned + Send + 'static>(
        &self,
        part: &'static str,
        resource: Resource,
        take: fn(&mut Reader, &str, Option<T>),
    ) -> Follow {
        let reader = self.clone();
        let report = move |event| reader.lock().take_parsed(part, event, take);
        let mirror = self.mirror.clone();
        Box::new(move |client| mirror.watch(client, part, resource, parse::<T>, report))
    }

    /// Returns a function that starts a watch of all NodeEndpoints. The watch ends at its first event after the last use.
    pub(super) fn follow_remote_pods(&self, pause: Pause) -> Follow {
        let reader = self.clone();
        let report = move |event| reader.lock().take_remote_event(event);
        let resource = resources::node_endpoints().paused_by(pause);
        let mirror = self.mirror.clone();
        Box::new(move |client| mirror.watch(client, ENDPOINTS, resource, parse::<NodeEndpoints>, report))
    }

    /// Returns a function that starts a watch of the change feed. The watch ends after that of all NodeEndpoints.
    pub(super) fn follow_change_feed(&self) -> Follow {
        let reader = self.clone();
        let read = |object: &RawValue| parse(object).ok().as_ref().and_then(Record::read);
        let report = move |event| reader.lock().take_feed_event(event);
        Box::new(move |client| client.watch(resources::change_feed(), read, report))
    }

    /// Returns a function that starts a watch of all Pods. The watch ends when the last node has migrated.
    pub(super) fn follow_unmigrated_pods(&self) -> Follow {
        let reader = self.clone();
        let read = |object: &RawValue| AttachedPod::read(serde_json::from_str(object.get()).ok()?);
        let report = move |event| reader.lock().take_unmigrated_pod(event);
        Box::new(move |client| client.watch(resources::pods(), read, report))
    }

    /// Returns a function that starts a watch of a kind that users write.
    fn follow_objects(&self, kind: ObjectKind, resource: Resource) -> Follow {
        let reader = self.clone();
        let part = kind.words().first().copied().unwrap_or_default();
        let read = move |object: &RawValue| read_object(kind, object);
        let take = move |reader: &mut Reader, name: &str, object| reader.take_object(kind, name, object);
        let report = move |event| reader.lock().take(part, event, take);
        let mirror = self.mirror.clone();
        Box::new(move |client| mirror.watch(client, part, resource, read, report))
    }

    /// Returns a function that starts a watch of one kind of Istio's routes.
    pub(super) fn follow_routes(&self, kind: RouteKind, plural: &'static str) -> Follow {
        let reader = self.clone();
        let read = move |object: &RawValue| Some(MeshRoute::read(kind, &parse(object).ok()?)?.1);
        let take = move |reader: &mut Reader, name: &str, route: Option<Option<MeshRoute>>| {
            if let Ok(ObjectName { namespace: Some(namespace), name }) = name.parse() {
                let key = RouteKey { namespace, kind, name };
                reader.update([Update::MeshRoute(key, route.flatten().map(Arc::new))]);
            }
        };
        let report = move |event| reader.lock().take(plural, event, take);
        let mirror = self.mirror.clone();
        Box::new(move |client| mirror.watch(client, plural, resources::of_routes(kind, plural), read, report))
    }

    /// Returns a function that starts a watch of a policy kind in one API group.
    pub(super) fn follow_policies(
        &self,
        kind: PolicyObjectKind,
        part: &'static str,
        group: Group,
        resource: Resource,
    ) -> Follow {
        let reader = self.clone();
        let read = move |object: &RawValue| read_object(ObjectKind::Policy(kind), object);
        let take = move |reader: &mut Reader, name: &str, object| {
            reader.take_policies(kind, group, name, object);
        };
        let report = move |event| reader.lock().take(part, event, take);
        let mirror = self.mirror.clone();
        Box::new(move |client| mirror.watch(client, part, resource, read, report))
    }
}

fn parse<T: DeserializeOwned>(object: &RawValue) -> Result<T, String> {
    serde_json::from_str(object.get()).map_err(|error| error.to_string())
}

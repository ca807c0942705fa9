//! Answers the DNS server's lookups. Each lookup queries the event loop, so that answers are never stale.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tartan_api::container::NAME_SERVERS;
use tartan_decide::{AddressOwner, query};
use tartan_dns::{Client, Directory, Health, LookupUnavailable, Owner};
use tartan_model::{NodeId, Runtime};

use crate::cluster::{ClusterBackend, Members};
use crate::containers::{ChosenResolvers, InternalSubnets};
use crate::event::Inbox;
use crate::kernel::Needs;
use crate::name_status::NameClients;
use crate::query::View;

/// How long a lookup may wait for the event loop. Clients repeat their queries after some seconds.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which the list of live nodes is cached. Reading the list from a store is expensive.
const MEMBERS_LIFETIME: Duration = Duration::from_secs(3);

pub(super) struct ContainerDirectory {
    inbox: Inbox,
    cluster: Arc<dyn ClusterBackend>,
    pub(super) clients: NameClients,
    internal: InternalSubnets,
    pub(super) resolvers: ChosenResolvers,
    /// The cached list of live nodes (`None` if the store did not answer), and the time at which it was read.
    members: Mutex<Option<(Option<Members>, Instant)>>,
}

impl ContainerDirectory {
    pub(super) fn new(
        inbox: Inbox,
        cluster: Arc<dyn ClusterBackend>,
        clients: NameClients,
        internal: InternalSubnets,
        resolvers: ChosenResolvers,
    ) -> ContainerDirectory {
        ContainerDirectory { inbox, cluster, clients, internal, resolvers, members: Mutex::default() }
    }

    fn ask<T: Send + 'static>(
        &self,
        answer: impl FnOnce(&View<'_>) -> Result<T, LookupUnavailable> + Send + 'static,
    ) -> Result<T, LookupUnavailable> {
        self.inbox.ask(Needs::NOTHING, LOOKUP_TIMEOUT, answer).unwrap_or(Err(LookupUnavailable))
    }

    /// Returns true if the cluster considers a node's agent dead. Only one lookup at a time waits for the store.
    fn is_dead(&self, node: &NodeId) -> bool {
        let lock = || self.members.lock();
        let mut cached = lock();
        if cached.as_ref().is_none_or(|(_, at)| at.elapsed() > MEMBERS_LIFETIME) {
            *cached = Some((cached.take().and_then(|(members, _)| members), Instant::now()));
            drop(cached);
            let members = self.cluster.members();
            cached = lock();
            *cached = Some((members, Instant::now()));
        }
        cached
            .as_ref()
            .and_then(|(members, _)| members.as_ref())
            .is_some_and(|members| !members.is_alive(node))
    }
}

impl Directory for ContainerDirectory {
    fn client(&self, address: IpAddr) -> Client {
        match self.clients.get(address).map(|client| client.is_internal) {
            Some(true) => Client::InternalMember,
            Some(false) => Client::Member,
            None if self.internal.contains(address) => Client::Ignored,
            None => Client::Guest,
        }
    }

    fn resolvers(&self, address: IpAddr) -> Vec<IpAddr> {
        match self.clients.get(address).map(|client| client.container) {
            Some(Some((Runtime::Podman, id))) => self.resolvers.of_podman(Some(&id)),
            Some(Some((Runtime::Docker, _))) => self.resolvers.of_docker(),
            // The host's queries come from the server's address. Other unknown clients are in Docker's own networks.
            None if !NAME_SERVERS.contains(&address) => self.resolvers.of_docker(),
            _ => Vec::new(),
        }
    }

    /// Returns the addresses for a name, without containers on nodes that do not answer probes. If that leaves none,
    /// only nodes that the cluster considers dead are omitted, because a firewall may drop the probes to a working
    /// node. Of the rest, healthy containers are preferred.
    fn addresses(
        &self,
        name: &str,
        client: IpAddr,
        health: Health,
    ) -> Result<Vec<IpAddr>, LookupUnavailable> {
        let name = name.to_owned();
        let (silent, answering): (Vec<_>, Vec<_>) = self.ask(move |view| {
            let world = view.state.world();
            let of_service = query::service_addresses(world, &name, client);
            if health == Health::Preferred && !of_service.is_empty() {
                return Ok((Vec::new(), vec![(world.local.id(), false, of_service)]));
            }
            let found = query::named_containers(world, &name, Some(client));
            let found: Vec<_> =
                found.into_iter().map(|it| (it.node, it.is_unhealthy, it.addresses)).collect();
            // Before the initial sync, a missing name does not mean that there is no such container.
            let is_known = !found.is_empty() || world.local.in_sync();
            is_known
                .then(|| found.into_iter().partition(|(node, ..)| view.prober.is_silent(node)))
                .ok_or(LookupUnavailable)
        })?;
        let mut containers = match answering.is_empty() {
            true => silent.into_iter().filter(|(node, ..)| !self.is_dead(node)).collect(),
            false => answering,
        };
        if health == Health::Preferred && containers.iter().any(|(_, is_unhealthy, _)| !is_unhealthy) {
            containers.retain(|(_, is_unhealthy, _)| !is_unhealthy);
        }
        let addresses: BTreeSet<IpAddr> =
            containers.into_iter().flat_map(|(.., addresses)| addresses).collect();
        Ok(addresses.into_iter().collect())
    }

    fn is_private(&self, name: &str, client: IpAddr) -> Result<bool, LookupUnavailable> {
        let name = name.to_owned();
        self.ask(move |view| {
            let world = view.state.world();
            let is_service = !query::service_addresses(world, &name, client).is_empty();
            Ok(!is_service
                && query::is_kept_by_project(world, &view.pods.runtimes().docker.projects, &name, client))
        })
    }

    fn owner(&self, address: IpAddr, client: IpAddr) -> Result<Owner, LookupUnavailable> {
        self.ask(move |view| match query::address_owner(view.state.world(), address, Some(client)) {
            AddressOwner::Container(name) => Ok(Owner::Container(name.to_string())),
            AddressOwner::Unused => {
                view.state.world().local.in_sync().then_some(Owner::Nobody).ok_or(LookupUnavailable)
            }
            AddressOwner::Outside => Ok(Owner::Outside),
        })
    }
}

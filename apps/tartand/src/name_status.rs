//! The event loop's view of the DNS server for containers: the state that the server reports, and its clients.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::RwLock;
use tartan_decide::query::NameClient;
use tartan_decide::{Update, World, query};
use tartan_model::{Code, ContainerId, IfName, Names};

use crate::monitor::{Conditions, Context, Monitored};
use crate::state::NodeState;

/// The state of the DNS server, as its thread reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NameReport {
    /// The reason why the server does not run.
    pub failure: Option<String>,
    /// The links on which the host's firewall drops queries.
    pub blocked_links: Vec<IfName>,
    /// The resolvers to which the kernel can forward queries while the agent is down.
    pub resolvers: Vec<IpAddr>,
}

/// This node's pods by address. The DNS server reads the map without waiting for the event loop. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct NameClients(Arc<RwLock<BTreeMap<IpAddr, NameClient>>>);

impl NameClients {
    pub(crate) fn get(&self, address: IpAddr) -> Option<NameClient> {
        self.0.read().get(&address).cloned()
    }

    pub(crate) fn has_container(&self, id: &ContainerId) -> bool {
        let clients = self.0.read();
        clients.values().any(|client| client.container.as_ref().is_some_and(|(_, other)| other == id))
    }
}

#[derive(Default)]
pub(crate) struct NameStatus {
    report: NameReport,
    clients: NameClients,
}

impl NameStatus {
    pub(crate) fn note(&mut self, report: NameReport, state: &mut NodeState) {
        state.apply(Update::Resolvers(report.resolvers.clone()));
        self.report = report;
    }

    pub(crate) fn clients(&self) -> NameClients {
        self.clients.clone()
    }

    /// Updates the clients. This must happen before a new interface carries traffic.
    pub(crate) fn update_clients(&self, world: &World) {
        *self.clients.0.write() = query::name_clients(world);
    }

    /// Returns the addresses of the DNS server. Returns none while the server has failed, because podman's containers
    /// would not fall back to another server.
    pub(crate) fn servers(&self, world: &World) -> Vec<IpAddr> {
        if self.report.failure.is_some() { Vec::new() } else { query::name_servers(world) }
    }
}

impl Monitored for NameStatus {
    fn conditions(&self, Context { world, .. }: &Context<'_>, out: &mut Conditions) {
        let is_too_old =
            query::lacks_name_servers(world) && world.workloads.in_service().any(|it| it.container.is_some());
        if let Some(reason) =
            is_too_old.then_some("this kernel is older than Linux 5.18").or(self.report.failure.as_deref())
        {
            out.add(Code::NamesNotServed, format!("containers cannot resolve each other's names: {reason}"));
        }
        // Ignore the uplink: a firewall should drop DNS queries from other machines.
        let uplink = world.local.uplink().map(|uplink| &uplink.name);
        let links = Names::of(self.report.blocked_links.iter().filter(|link| Some(*link) != uplink));
        if links.count() > 0 {
            let message = format!(
                "this host's firewall drops DNS queries from {links}, so lookups there are slow or fail; allow UDP and TCP port 53 to \
                {} from these interfaces",
                Names::of(self.servers(world)),
            );
            out.add(Code::NamesBlocked, message);
        }
    }
}

//! The World: everything that the agent knows about the cluster and about this node's pods.

use std::collections::BTreeSet;

use tartan_model::{InterfaceAddress, NodeId, NodeName};
use tartan_policy::CacheInvalidation;

use crate::ipam::borrowing;
use crate::policy::inputs::PolicyInputs;
use crate::update::dirty;
use crate::{
    AddressInBlock, Allocations, Decision, Effects, Gateways, LocalNode, Lookups, Networks, Objects, Peers,
    PolicyState, Refused, Reservation, Scope, Services, Update, Workloads, apply, decide, gateways, services,
};

/// The agent's knowledge, divided into parts with private fields.
///
/// Decisions depend only on the current contents, never on the order of the updates that led to them. The exceptions
/// are choices that have to be remembered, such as a pod's address, and these are returned as [`crate::Record`]s for
/// the journal.
#[derive(Debug, Clone)]
pub struct World {
    pub local: LocalNode,
    pub peers: Peers,
    pub objects: Objects,
    pub networks: Networks,
    pub ipam: Allocations,
    pub workloads: Workloads,
    pub policy: PolicyState,
    pub services: Services,
    pub gateways: Gateways,
    pub lookups: Lookups,
}

impl World {
    /// Returns true if the agent always knows the pods of other nodes. Otherwise it loads them only for commands.
    pub fn tracks_remote_pods(&self) -> bool {
        !self.workloads.reports_own_pods() || self.networks.iter().any(|network| network.needs_remote_pods())
    }

    /// Returns the World of an agent that knows only its own node's ID and name.
    pub fn new(id: NodeId, name: NodeName) -> World {
        World {
            local: LocalNode::new(id, name.clone()),
            peers: Peers::new(id),
            objects: Objects::default(),
            networks: Networks::default(),
            ipam: Allocations::new(id, name),
            workloads: Workloads::new(id),
            policy: PolicyState::new(id),
            services: Services::default(),
            gateways: Gateways::default(),
            lookups: Lookups::default(),
        }
    }

    /// Applies an update. Returns the scopes to decide again and the records to write to the journal.
    ///
    /// # Errors
    /// Only [`Update::Attach`] and [`Update::HostPorts`] can be refused. The World is unchanged in that case.
    pub fn apply(&mut self, update: Update) -> Result<Effects, Refused> {
        self.services.note_update(&update);
        self.gateways.note_update(&update, !self.workloads.reports_own_pods());
        let effects = apply::dispatch(self, update)?;
        self.gateways.note_effects(&effects);
        Ok(self.services.note_effects(effects))
    }

    /// Ends a batch of updates: settles address loans, recompiles policies, and begins a new epoch if a verdict may have changed.
    pub fn finish_batch(&mut self) -> Effects {
        let loans = dirty(borrowing::settle(self));
        let policy = self.update_policy(PolicyState::finish_batch);
        self.gateways.note_effects(&loans);
        let loans = self.services.note_effects(loans);
        let services = dirty(services::finish_batch(self));
        let gateways = dirty(gateways::finish_batch(self));
        loans.and(policy).and(services).and(gateways)
    }

    /// Sets an address aside for a container that Docker is about to add. Other pods do not get it until
    /// [`Update::CooldownEnded`] ends the reservation. Returns the reservation, and the address with the prefix length that
    /// the container's interface will have.
    ///
    /// # Errors
    /// Fails if this node has no such address available. After [`Refused::NoAddress`] without a reason, or
    /// [`Refused::NotLent`], the caller sends [`Update::Reserving`], and the node then claims a block or borrows the
    /// address.
    pub fn reserve(
        &mut self,
        wanted: &Reservation,
    ) -> Result<(AddressInBlock, InterfaceAddress, Effects), Refused> {
        apply::reserve(self, wanted)
    }

    /// Returns and clears the changes that invalidate the agent's cached answers to authorization requests from
    /// proxies.
    pub fn take_invalidation(&mut self) -> CacheInvalidation {
        self.policy.take_invalidation()
    }

    /// Computes the desired state of a scope. The decision for an unknown scope is empty.
    pub fn decide(&self, scope: &Scope) -> Decision {
        decide::decide(self, scope)
    }

    /// Returns every scope that has a decision.
    pub fn scopes(&self) -> BTreeSet<Scope> {
        let local = self.local.id();
        let mut scopes = self.policy.scopes();
        scopes.insert(Scope::Node);
        scopes.extend(self.services.scopes());
        scopes.extend(self.gateways.scopes());
        let with_blocks = self.ipam.owned_by(&local).iter().map(|(network, _)| network);
        scopes.extend(self.networks.names().chain(with_blocks).cloned().map(Scope::Network));
        scopes.extend(self.peers.iter().map(|node| Scope::Peer(node.id)));
        // A removed interface keeps its scope until its entry has been deleted from the store.
        let published = self.workloads.published_by(&local).map(|(key, _)| key);
        scopes.extend(self.workloads.keys().chain(published).cloned().map(Scope::Endpoint));
        scopes
    }

    pub(crate) fn policy_inputs(&self) -> PolicyInputs<'_> {
        let World { local, peers, objects, networks, ipam, workloads, .. } = self;
        PolicyInputs { local, peers, objects, networks, ipam, workloads }
    }

    /// Calls a function that changes the policy state and reads the other parts.
    pub(crate) fn update_policy<T>(
        &mut self,
        update: impl FnOnce(&mut PolicyState, PolicyInputs<'_>) -> T,
    ) -> T {
        let World { local, peers, objects, networks, ipam, workloads, policy, .. } = self;
        update(policy, PolicyInputs { local, peers, objects, networks, ipam, workloads })
    }
}

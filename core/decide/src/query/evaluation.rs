//! Evaluates the policies of a connection's client, its server, and the nodes that forward it.
//! `explain`, `plan`, and the checks of staged policies share [`Attempt::evaluate`]. For direct connections, `plan`
//! evaluates the same rules of each end for whole groups at once, in [`tartan_policy::analysis`].

mod entry;
mod forwarding;
mod frontend;
pub(crate) mod observed;

use tartan_model::{Direction, DomainName, NodeId, Verdict};
use tartan_objects::http::HttpRequest;
use tartan_policy::explain::{Explanation, Flow};
use tartan_policy::mesh::{Addressing, Journey};
use tartan_policy::request::NormalizedRequest;

use crate::World;
use crate::policy::endpoints::EndpointId;
use crate::query::policies;
use crate::query::topology::Topology;

pub(crate) use entry::ServiceEntry;
pub(crate) use forwarding::denying_node;
pub(crate) use frontend::{Delivery, Unserved, deliver, frontend_at};

/// A new connection to evaluate.
#[derive(Clone, Copy)]
pub(crate) struct Attempt<'a> {
    /// The connection from the client to the real server.
    pub(crate) flow: Flow,
    /// The names by which the client has looked up the address that it connects to.
    pub(crate) names: &'a [DomainName],
    /// The connection as it was before a published port translated it.
    pub(crate) pre_dnat: Option<Flow>,
    pub(crate) entry: Option<ServiceEntry>,
    pub(crate) addressing: &'a Addressing,
    /// A request on the connection, from a client without a certificate.
    pub(crate) http: Option<&'a HttpRequest>,
}

/// The result of an evaluation, which ends at the first denial.
#[derive(Clone)]
pub(crate) struct Outcome {
    pub(crate) policies: Explanation,
    /// The node that refuses to forward the connection.
    pub(crate) forwarder: Option<NodeId>,
    /// The entry node of a Service, if the server sees its address instead of the client's.
    pub(crate) masquerader: Option<NodeId>,
    /// The connection as the client's policies see it.
    pub(crate) leaving: Flow,
    /// The connection after the translations of a Service.
    pub(crate) arriving: Flow,
}

impl Outcome {
    /// Returns the outcome before any policy is evaluated.
    pub(crate) fn allowed(flow: Flow) -> Outcome {
        let policies = Explanation::allowed();
        Outcome { policies, forwarder: None, masquerader: None, leaving: flow, arriving: flow }
    }

    pub(crate) fn is_denied(&self) -> bool {
        self.policies.verdict == Verdict::Deny
    }

    fn deny_forwarding(&mut self, node: NodeId, result: Explanation) {
        self.forwarder = Some(node);
        self.policies.append(result);
    }
}

impl Attempt<'_> {
    /// Returns a connection that an application could open.
    pub(crate) fn new(flow: Flow, names: &[DomainName]) -> Attempt<'_> {
        Attempt { flow, names, pre_dnat: None, entry: None, addressing: &Addressing::AnyService, http: None }
    }

    /// Returns a connection as it was seen on the network.
    pub(crate) fn seen(flow: Flow, names: &[DomainName]) -> Attempt<'_> {
        Attempt { addressing: &Addressing::Packet, ..Attempt::new(flow, names) }
    }

    pub(crate) fn evaluate(&self, world: &World, topology: &impl Topology) -> Outcome {
        match self.entry {
            None => self.direct(world, topology),
            // The client's policies see the endpoint's address, which it has not looked up.
            Some(entry) if entry.is_direct(topology) => {
                Attempt { names: &[], ..*self }.direct(world, topology)
            }
            Some(entry) => self.through(&entry, world, topology),
        }
    }

    fn direct(&self, world: &World, topology: &impl Topology) -> Outcome {
        let flow = &self.flow;
        let mut outcome = Outcome::allowed(*flow);
        outcome.policies = policies::of_both_ends(world, topology, self);
        let sent = self.journey(world).route(flow).map_or(*flow, |route| route.first_hop(flow));
        if !outcome.is_denied()
            && let Some((node, result)) = denying_node(world, topology, &sent, &self.pre_dnat.unwrap_or(sent))
        {
            outcome.deny_forwarding(node, result);
        }
        outcome
    }

    fn through(&self, entry: &ServiceEntry, world: &World, topology: &impl Topology) -> Outcome {
        let mut outcome = entry.follow(world, topology, self);
        let flow = outcome.arriving;
        if outcome.is_denied() {
            return outcome;
        }
        if topology.evaluated_directions(&flow).0.contains(&Direction::Ingress) {
            let addressing = if *self.addressing == Addressing::Packet {
                &Addressing::Packet
            } else {
                &Addressing::Frontend
            };
            let journey = Attempt { addressing, ..*self }.journey(world);
            outcome.policies.append(journey.explain_side(
                &topology.flow_at(Direction::Ingress, &flow),
                Direction::Ingress,
                &[],
            ));
        }
        outcome
    }

    pub(crate) fn journey<'w>(&self, world: &'w World) -> Journey<'w, EndpointId> {
        Journey::new(world.policy.engine(), self.addressing.clone(), self.http.map(NormalizedRequest::from))
    }
}

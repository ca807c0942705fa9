//! Evaluates the policies of a connection's client, its server, and the nodes that forward it.
//! `explain`, `plan`, and the checks of staged policies share [`Attempt::evaluate`]. For direct connections, `plan`
//! evaluates the same rules of each end for whole groups at once, in [`tartan_policy::analysis`].

mod entry;
mod forwarding;
mod frontend;
pub(crate) mod observed;

use tartan_model::{Direction, DomainName, NodeId, Protocol, Verdict};
use tartan_objects::http::HttpRequest;
use tartan_policy::explain::{Explanation, Flow};
use tartan_policy::request::{Certificate, NormalizedRequest, ProxyRequest};

use crate::World;
use crate::query::topology::Topology;
use crate::query::{policies, proxy};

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
    pub(crate) fn new(flow: Flow, names: &[DomainName]) -> Attempt<'_> {
        Attempt { flow, names, pre_dnat: None, entry: None, http: None }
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
        outcome.policies = match self.request(world, topology, flow, &Direction::ALL) {
            Some(result) => result,
            None => policies::of_both_ends(world, topology, flow, self.names),
        };
        if !outcome.is_denied()
            && let Some((node, result)) = denying_node(world, topology, flow, &self.pre_dnat.unwrap_or(*flow))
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
        if let Some(result) = self.request(world, topology, &flow, &[Direction::Ingress]) {
            outcome.policies.append(result);
        } else if topology.evaluated_directions(&flow).0.contains(&Direction::Ingress) {
            let seen = topology.flow_at(Direction::Ingress, &flow);
            outcome.policies.append(world.policy.rulebook().explain_side(&seen, Direction::Ingress, &[]));
        }
        outcome
    }

    /// Evaluates the HTTP request on these sides. Returns `None` if there is no request, or no proxy that could evaluate it.
    fn request(
        &self,
        world: &World,
        topology: &impl Topology,
        flow: &Flow,
        sides: &[Direction],
    ) -> Option<Explanation> {
        let http = self.http.filter(|_| flow.protocol == Protocol::Tcp.number() && self.names.is_empty())?;
        let request = ProxyRequest {
            http: Some(NormalizedRequest::from(http)),
            by_istio: proxy::has_istio_proxy(world, flow.server),
        };
        let rulebook = world.policy.rulebook();
        let (mut evaluated, _) = topology.evaluated_directions(flow);
        evaluated.retain(|side| sides.contains(side));
        match evaluated.as_slice() {
            [_, _] if topology.flow_at(Direction::Ingress, flow) == *flow => {
                Some(rulebook.explain_request(flow, &Certificate::None, &request))
            }
            [Direction::Ingress] => {
                let rules = rulebook.request_rules(flow, &Certificate::None);
                let (verdict, decisive) = rules.evaluate(&request);
                let steps = decisive.cloned().into_iter().collect();
                Some(Explanation {
                    verdict,
                    decisive: decisive.cloned(),
                    steps,
                    allowed_requests: Vec::new(),
                })
            }
            _ => None,
        }
    }
}

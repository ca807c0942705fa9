//! The record of a packet's way through the stages of `explain`.

use std::net::IpAddr;

use tartan_api::explain::{Explain, LookupState};
use tartan_model::{Direction, DomainName, HostPort};
use tartan_policy::explain::Flow;
use tartan_policy::mesh::Addressing;

use super::path::PathReport;
use crate::query::evaluation::{Outcome, ServiceEntry};

/// What one stage has found.
#[derive(Clone)]
pub(super) enum Finding {
    /// The destination is a Service. `backends` describes its pods, of which this trace follows one.
    Service {
        name: String,
        backends: String,
        port: u16,
    },
    /// The names match several interfaces, of whose connections this trace follows one.
    Sample {
        denied: usize,
        count: usize,
    },
    /// A host port has translated the destination.
    HostPort(HostPort),
    /// The ends are in networks that are isolated from each other. No later stage runs.
    Isolated(String),
    /// How the client has looked up the server, also in words.
    Lookup(LookupState, String),
    /// The client's node masquerades the connection with this address.
    Masqueraded(IpAddr),
    /// An egress gateway translates the connection to this address. The text names the gateway and its node.
    Egress(IpAddr, String),
    Path(PathReport),
    /// A definite cause of packet loss. It says more than a problem that probes found on the path.
    Obstacle(String),
    /// How Istio carries the connection.
    Mesh(String),
    /// Of several hints, the first is shown.
    Hint(String),
    /// The flow cache forwards the connection, if it works.
    Cached,
}

#[derive(Clone)]
pub(super) struct Trace {
    pub(super) query: Explain,
    /// The client's own address.
    pub(super) from: IpAddr,
    /// The connection after the translations so far.
    pub(super) flow: Flow,
    /// The connection as it was before its destination was translated.
    pub(super) pre_dnat: Option<Flow>,
    pub(super) entry: Option<ServiceEntry>,
    /// The Service that the client connects to, if any.
    pub(super) service: Option<Addressing>,
    pub(super) outcome: Outcome,
    /// The names by which rules match the server.
    pub(super) names: Vec<DomainName>,
    /// The server's name and address in the answer. The address is set only if the flow has an assumed one.
    pub(super) name: Option<DomainName>,
    pub(super) shown_server: Option<IpAddr>,
    pub(super) findings: Vec<Finding>,
}

impl Trace {
    pub(super) fn new(query: &Explain, (from, to): (IpAddr, IpAddr)) -> Trace {
        let flow = Flow::from_query(query, from, to);
        Trace {
            query: query.clone(),
            from,
            flow,
            pre_dnat: None,
            entry: None,
            service: None,
            outcome: Outcome::allowed(flow),
            names: Vec::new(),
            name: None,
            shown_server: None,
            findings: Vec::new(),
        }
    }

    pub(super) fn ends(&self) -> [IpAddr; 2] {
        [self.from, self.flow.server]
    }

    pub(super) fn isolation(&self) -> Option<&String> {
        self.findings
            .iter()
            .find_map(|finding| if let Finding::Isolated(reason) = finding { Some(reason) } else { None })
    }

    pub(super) fn path(&self) -> Option<&PathReport> {
        self.findings
            .iter()
            .find_map(|finding| if let Finding::Path(path) = finding { Some(path) } else { None })
    }

    pub(super) fn problem(&self) -> Option<&String> {
        let obstacle = self
            .findings
            .iter()
            .find_map(|it| if let Finding::Obstacle(cause) = it { Some(cause) } else { None });
        obstacle.or_else(|| self.path()?.problem.as_ref())
    }

    pub(super) fn is_denied(&self) -> bool {
        self.isolation().is_some() || self.outcome.is_denied()
    }

    pub(super) fn is_denied_on_ingress(&self) -> bool {
        self.is_denied()
            && self
                .outcome
                .policies
                .decisive
                .as_ref()
                .is_some_and(|step| step.direction == Direction::Ingress)
    }
}

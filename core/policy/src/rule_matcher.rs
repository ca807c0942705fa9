//! Matches a single connection against individual rules, without the compiled tables. Used for explanations and for
//! authorizing requests.

use std::net::IpAddr;

use tartan_model::{DomainName, Family};

use crate::engine::{Engine, Key};
use crate::flow::Flow;
use crate::form::{Direction, Endpoint, PeerMatch, PortSet, Rule, Traffic};
use crate::index::Slot;
use crate::occupant::Occupant;
use crate::ports::names_for;

/// Matches rules against one connection, from the viewpoint of the endpoint at one end and for one possible peer.
pub(crate) struct RuleMatcher<'a, K> {
    pub(crate) engine: &'a Engine<K>,
    pub(crate) direction: Direction,
    pub(crate) slot: Slot,
    pub(crate) endpoint: &'a Endpoint,
    pub(crate) flow: Flow,
    pub(crate) own: Occupant<'a>,
    pub(crate) other: Occupant<'a>,
    /// The names by which the client has looked up the server.
    pub(crate) names: &'a [DomainName],
}

impl<K: Key> Engine<K> {
    /// Returns the matchers for the client's end (egress) or the server's end (ingress) of a connection. The outer list
    /// has one item per endpoint at that address, and the inner list one per possible peer.
    pub(crate) fn matchers(&self, flow: &Flow, direction: Direction) -> Vec<Vec<RuleMatcher<'_, K>>> {
        let (own_address, _) = ends(flow, direction);
        let mut all = Vec::new();
        for (slot, endpoint) in self.endpoints_to_evaluate(own_address) {
            let own = self.occupant(own_address, (!endpoint.is_host()).then_some(slot));
            all.push(self.matchers_for((slot, endpoint), &own, flow, direction));
        }
        all
    }

    /// Returns one matcher per possible peer for a host endpoint that the connection passes through. The host endpoint
    /// does not have to be an end of the connection.
    pub(crate) fn transit_matchers(
        &self,
        host: &K,
        flow: &Flow,
        direction: Direction,
    ) -> Vec<RuleMatcher<'_, K>> {
        let (own_address, _) = ends(flow, direction);
        let endpoint = self.with_slot(host).zip(self.occupants(own_address).into_iter().next());
        endpoint.map(|(endpoint, own)| self.matchers_for(endpoint, &own, flow, direction)).unwrap_or_default()
    }

    fn matchers_for<'a>(
        &'a self,
        (slot, endpoint): (Slot, &'a Endpoint),
        own: &Occupant<'a>,
        flow: &Flow,
        direction: Direction,
    ) -> Vec<RuleMatcher<'a, K>> {
        let (_, other) = ends(flow, direction);
        let matcher = |other| RuleMatcher {
            engine: self,
            direction,
            slot,
            endpoint,
            flow: *flow,
            own: own.clone(),
            other,
            names: &[],
        };
        self.occupants(other).into_iter().map(matcher).collect()
    }

    /// Returns the endpoints whose policies apply at an address: the pods that claim it, and at most one host endpoint.
    fn endpoints_to_evaluate(&self, address: IpAddr) -> impl Iterator<Item = (Slot, &Endpoint)> {
        let pods = self.endpoints_at(address).filter(|(_, endpoint)| !endpoint.is_host());
        pods.chain(self.enforcing_host(address))
    }
}

impl<'a, K: Key> RuleMatcher<'a, K> {
    /// Returns a matcher for the connection's first reply packet, or `None` for ICMP messages that have no reply.
    pub(crate) fn reply(&self) -> Option<RuleMatcher<'a, K>> {
        let Flow { client, server, protocol, port, client_port } = self.flow;
        // Echo requests and their replies (RFC 792, RFC 4443).
        let reply_port = match (protocol, port >> 8) {
            (1, 8) => 0,
            (58, 128) => 129 << 8,
            (1 | 58, _) => return None,
            _ => client_port,
        };
        let flow = Flow { client: server, server: client, protocol, port: reply_port, client_port: port };
        let direction = reply_direction(self.direction);
        Some(RuleMatcher { direction, flow, own: self.own.clone(), other: self.other.clone(), ..*self })
    }

    /// Returns true if conntrack treats a reply to an untracked connection as the start of a new connection. It does
    /// not for TCP, SCTP and ICMP (`nf_conntrack_proto_tcp.c` and the corresponding files for the other protocols).
    pub(crate) fn reply_starts_connection(&self) -> bool {
        ![1, 6, 58, 132].contains(&self.flow.protocol)
    }

    /// Returns true if the connection matches the rule, ignoring conditions on the request and the certificate.
    pub(crate) fn matches_connection(&self, rule: &Rule) -> bool {
        let any_peer = [PeerMatch::default()];
        let remotes = rule.peers.as_deref().unwrap_or(&any_peer);
        self.matches_own_end(rule)
            && remotes.iter().any(|remote| self.matches_peer(remote) && self.matches_ports(rule, remote))
    }

    /// Returns true if the connection matches the rule, also ignoring the conditions on the peer.
    pub(crate) fn matches_with_any_peer(&self, rule: &Rule) -> bool {
        self.matches_own_end(rule) && self.matches_ports(rule, &PeerMatch::default())
    }

    fn matches_own_end(&self, rule: &Rule) -> bool {
        rule.family.is_none_or(|family| family == Family::of(self.flow.client))
            && rule.not_protocol != Some(self.flow.protocol)
            && rule.own.as_ref().is_none_or(|own| self.own.matches(own))
    }

    /// Returns true if the peer meets a condition, by its address or by its name.
    pub(crate) fn matches_peer(&self, remote: &PeerMatch) -> bool {
        self.other.matches(remote)
            || remote.names.as_ref().is_some_and(|it| it.matches(self.names, self.other.address))
    }

    /// Returns true if the rule restricts the client port for this connection's protocol.
    pub(crate) fn restricts_client_port(&self, rule: &Rule) -> bool {
        let mut traffic = rule.traffic.iter().flatten();
        traffic.any(|traffic| traffic.protocol == self.flow.protocol && traffic.client != PortSet::default())
    }

    /// Returns true if the connection's protocol and ports match the rule. The peer's named ports count only if the
    /// peer matches the selector in `remote`.
    fn matches_ports(&self, rule: &Rule, remote: &PeerMatch) -> bool {
        let Flow { protocol, port, client_port, .. } = self.flow;
        let has_labels = self.engine.matches_own_selector(self.slot, rule);
        let own = |port| names_for(self.endpoint.ports.iter().filter(|_| has_labels), protocol, port);
        let other = |port| names_for(self.other.named_ports(remote).flatten(), protocol, port);
        let (of_server, of_client) = match self.direction {
            Direction::Ingress => (own(port), other(client_port)),
            Direction::Egress => (other(port), own(client_port)),
        };
        let matches = |traffic: &Traffic| {
            traffic.protocol == protocol
                && traffic.server.has(port, &of_server)
                && traffic.client.has(client_port, &of_client)
        };
        rule.traffic.as_ref().is_none_or(|traffic| traffic.iter().any(matches))
    }
}

/// Returns the address of the endpoint that is evaluated in this direction, followed by the peer's address.
fn ends(flow: &Flow, direction: Direction) -> (IpAddr, IpAddr) {
    match direction {
        Direction::Egress => (flow.client, flow.server),
        Direction::Ingress => (flow.server, flow.client),
    }
}

/// Returns the direction of reply packets, for stages that evaluate each packet on its own.
pub(crate) fn reply_direction(direction: Direction) -> Direction {
    match direction {
        Direction::Ingress => Direction::Egress,
        Direction::Egress => Direction::Ingress,
    }
}

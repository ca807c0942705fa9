//! The policy table's objects for host endpoints, which apply policies to the node's own network interfaces.

use std::fmt;
use std::net::IpAddr;

use serde::Serialize;
use tartan_model::{Cidr, Direction, IfName, Stage};

use super::{IdentityId, PolicyKey, description_suffix};

/// Binds one of the node's interfaces to the policy rules that apply at one netfilter stage and in one direction. A
/// reply is evaluated as part of its connection, so the reply's output interface counts as the connection's input
/// interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct HostBinding {
    /// The netfilter stage at which the rules are evaluated.
    pub stage: Stage,
    /// The direction, as seen from the node. [`Stage::BeforeDnat`] only has ingress.
    pub direction: Direction,
    /// The interface, or `None` for every interface that has no binding of its own.
    pub interface: Option<IfName>,
    /// Selects the policy rules by the address of this node's side of the connection. The ranges are sorted and
    /// inclusive, each is within one address family, and no two overlap.
    pub own: Vec<(IpAddr, IpAddr, IdentityId)>,
    /// The policy rules for all other addresses.
    pub otherwise: IdentityId,
    /// A human-readable description that names the host endpoint. At most 100 bytes.
    pub about: String,
}

/// Allows connections to or from the node regardless of policy. Without these rules, a bad policy could cut the node
/// off so that it never receives the corrected policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct FailsafeRule {
    /// Ingress for connections to the node, egress for connections that the node opens.
    pub direction: Direction,
    /// The addresses of the other end of the connection.
    pub peers: Cidr,
    /// The IANA protocol number, such as 6 for TCP.
    pub protocol: u8,
    /// The server port, or `None` if the protocol has no ports.
    pub port: Option<u16>,
}

impl HostBinding {
    pub(super) fn key(&self) -> PolicyKey {
        let mut link = [0; IfName::MAX];
        let name = self.interface.as_ref().map(IfName::as_str).unwrap_or_default();
        link.iter_mut().zip(name.bytes()).for_each(|(to, from)| *to = from);
        PolicyKey::HostBinding(self.stage, self.direction, link)
    }

    /// Returns the IDs of the policy rule sets that this binding refers to, possibly with duplicates.
    pub fn identities(&self) -> impl Iterator<Item = IdentityId> + '_ {
        self.own.iter().map(|(_, _, id)| *id).chain([self.otherwise])
    }
}

impl FailsafeRule {
    /// Returns true if some connection matches both rules. The kernel rejects such overlapping rules.
    pub(crate) fn overlaps(&self, other: &FailsafeRule) -> bool {
        self.direction == other.direction
            && self.protocol == other.protocol
            && self.peers.overlaps(&other.peers)
            && (self.port.is_none() || other.port.is_none() || self.port == other.port)
    }

    /// Returns true if this rule matches every connection that `other` matches.
    pub fn covers(&self, other: &FailsafeRule) -> bool {
        self.direction == other.direction
            && self.protocol == other.protocol
            && self.peers.covers(&other.peers)
            && (self.port.is_none() || self.port == other.port)
    }
}

pub(super) const fn stage_name(stage: Stage) -> &'static str {
    match stage {
        Stage::Local => "local",
        Stage::Forwarded => "forwarded",
        Stage::BeforeDnat => "before DNAT",
        Stage::Untracked => "untracked",
    }
}

impl fmt::Display for HostBinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "policy {} {} ", stage_name(self.stage), self.direction)?;
        match &self.interface {
            Some(link) => write!(f, "dev {link}")?,
            None => write!(f, "of all other links")?,
        }
        for (first, last, identity) in &self.own {
            write!(f, " {first}-{last} as {identity}")?;
        }
        write!(f, " as {}{}", self.otherwise, description_suffix(&self.about))
    }
}

impl fmt::Display for FailsafeRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let word = match self.direction {
            Direction::Ingress => "from",
            Direction::Egress => "to",
        };
        write!(f, "policy open {word} {} protocol {}", self.peers, self.protocol)?;
        self.port.iter().try_for_each(|port| write!(f, " port {port}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_covers_only_rules_that_it_fully_contains() {
        let direction = Direction::Ingress;
        let rule = |peers: &str, protocol, port| FailsafeRule {
            direction,
            peers: peers.parse().unwrap(),
            protocol,
            port,
        };
        let ssh = rule("0.0.0.0/0", 6, Some(22));
        assert!(ssh.covers(&ssh) && ssh.covers(&rule("10.0.0.0/8", 6, Some(22))));
        let others = [("10.0.0.0/8", 6, 80), ("10.0.0.0/8", 17, 22), ("::/0", 6, 22)];
        for other in others.map(|(peers, protocol, port)| rule(peers, protocol, Some(port))) {
            assert!(!ssh.covers(&other) && !ssh.overlaps(&other), "{other}");
        }
        let private_ssh = rule("10.0.0.0/8", 6, Some(22));
        assert!(!private_ssh.covers(&ssh) && private_ssh.overlaps(&ssh));
        assert!(rule("0.0.0.0/0", 1, None).covers(&rule("10.0.0.0/8", 1, None)));
        let egress = FailsafeRule { direction: Direction::Egress, ..ssh.clone() };
        assert!(!ssh.covers(&egress) && !egress.covers(&ssh));
    }
}

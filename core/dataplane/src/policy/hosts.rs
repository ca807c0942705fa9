//! Links of the node itself in the table of policies.

use std::fmt;
use std::net::IpAddr;

use serde::Serialize;
use tartan_model::{Cidr, Direction, IfName, Stage};

use super::{IdentityId, PolicyKey, by};

/// What a link of the node is judged by at a stage in a direction. Answers are judged as their connection: the link that they
/// leave by stands for the one that it came in by.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct HostBinding {
    /// The stage.
    pub stage: Stage,
    /// The direction, as the node sees it. [`Stage::BeforeDnat`] has ingress only.
    pub direction: Direction,
    /// The link; None is every link that has no row of its own.
    pub interface: Option<IfName>,
    /// Identities by the address at this end of the connection: ranges of one family each in order, first and last; no two share an
    /// address.
    pub own: Vec<(IpAddr, IpAddr, IdentityId)>,
    /// The identity at all other addresses.
    pub otherwise: IdentityId,
    /// A word for people: the host endpoint. At most 100 bytes.
    pub about: String,
}

/// Connections of the node that pass whatever policies say: without them no node would ever hear of a better policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct FailsafeRule {
    /// Ingress for those that others open, egress for those of the node.
    pub direction: Direction,
    /// The other ends.
    pub peers: Cidr,
    /// The protocol above IP (IANA).
    pub protocol: u8,
    /// The server's port; None where the protocol has none.
    pub port: Option<u16>,
}

impl HostBinding {
    pub(super) fn key(&self) -> PolicyKey {
        let mut link = [0; IfName::MAX];
        let name = self.interface.as_ref().map(IfName::as_str).unwrap_or_default();
        link.iter_mut().zip(name.bytes()).for_each(|(to, from)| *to = from);
        PolicyKey::HostBinding(self.stage, self.direction, link)
    }

    /// The identities that it leads to, some of them several times.
    pub fn identities(&self) -> impl Iterator<Item = IdentityId> + '_ {
        self.own.iter().map(|(_, _, id)| *id).chain([self.otherwise])
    }
}

impl FailsafeRule {
    /// Whether some connection is one of both: the kernel refuses two such.
    pub(crate) fn overlaps(&self, other: &FailsafeRule) -> bool {
        self.direction == other.direction
            && self.protocol == other.protocol
            && self.peers.overlaps(&other.peers)
            && (self.port.is_none() || other.port.is_none() || self.port == other.port)
    }

    /// Whether it has every connection of another one.
    pub fn covers(&self, other: &FailsafeRule) -> bool {
        self.direction == other.direction
            && self.protocol == other.protocol
            && self.peers.covers(&other.peers)
            && (self.port.is_none() || self.port == other.port)
    }
}

/// A word for a stage.
pub(super) const fn word(stage: Stage) -> &'static str {
    match stage {
        Stage::Local => "local",
        Stage::Forwarded => "forwarded",
        Stage::BeforeDnat => "before DNAT",
        Stage::Untracked => "untracked",
    }
}

impl fmt::Display for HostBinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "policy {} {} ", word(self.stage), self.direction)?;
        match &self.interface {
            Some(link) => write!(f, "dev {link}")?,
            None => write!(f, "of all other links")?,
        }
        for (first, last, identity) in &self.own {
            write!(f, " {first}-{last} as {identity}")?;
        }
        write!(f, " as {}{}", self.otherwise, by(&self.about))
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
    fn what_covers_another_has_all_of_it() {
        let direction = Direction::Ingress;
        let open = |peers: &str, protocol, port| FailsafeRule {
            direction,
            peers: peers.parse().unwrap(),
            protocol,
            port,
        };
        let ssh = open("0.0.0.0/0", 6, Some(22));
        assert!(ssh.covers(&ssh) && ssh.covers(&open("10.0.0.0/8", 6, Some(22))));
        let others = [("10.0.0.0/8", 6, 80), ("10.0.0.0/8", 17, 22), ("::/0", 6, 22)];
        for other in others.map(|(peers, protocol, port)| open(peers, protocol, Some(port))) {
            assert!(!ssh.covers(&other) && !ssh.overlaps(&other), "{other}");
        }
        let near = open("10.0.0.0/8", 6, Some(22));
        assert!(!near.covers(&ssh) && near.overlaps(&ssh));
        assert!(open("0.0.0.0/0", 1, None).covers(&open("10.0.0.0/8", 1, None)));
        let out = FailsafeRule { direction: Direction::Egress, ..ssh.clone() };
        assert!(!ssh.covers(&out) && !out.covers(&ssh));
    }
}

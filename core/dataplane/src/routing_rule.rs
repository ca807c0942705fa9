//! Routing rules (ip-rule(8)), which choose another routing table for a pod's marked packets.

use std::fmt;
use std::net::IpAddr;

use serde::Serialize;
use tartan_model::Family;

use crate::RouteTable;
use crate::reserved::ROUTING;
use crate::reserved::mark::EGRESS;

/// A routing rule with Tartan's protocol number. All of its values identify it, so it is replaced rather than changed.
///
/// The kernel evaluates rules one by one for every packet. Packets without the mark [`EGRESS`] therefore skip the rules
/// of all pods. The variants are in creation order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum RoutingRule {
    /// Does nothing. It is the target of [`RoutingRule::SkipUnmarked`].
    End(Family),
    /// Continues at [`RoutingRule::End`] if the packet is not marked.
    SkipUnmarked(Family),
    /// Looks up the marked packets from `source` in `table`.
    Lookup { source: IpAddr, table: RouteTable },
}

impl RoutingRule {
    pub const fn family(self) -> Family {
        match self {
            RoutingRule::End(family) | RoutingRule::SkipUnmarked(family) => family,
            RoutingRule::Lookup { source, .. } => Family::of(source),
        }
    }

    pub const fn priority(self) -> u32 {
        match self {
            RoutingRule::SkipUnmarked(_) => *ROUTING.start(),
            RoutingRule::Lookup { .. } => *ROUTING.start() + 1,
            RoutingRule::End(_) => *ROUTING.end(),
        }
    }
}

/// Formats the rule in the syntax of `ip rule`, after its address family.
impl fmt::Display for RoutingRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} rule priority {} ", self.family(), self.priority())?;
        match *self {
            RoutingRule::End(_) => write!(f, "nop"),
            RoutingRule::SkipUnmarked(family) => {
                write!(f, "fwmark 0/{EGRESS:#x} goto {}", RoutingRule::End(family).priority())
            }
            RoutingRule::Lookup { source, table } => {
                write!(f, "from {source} fwmark {EGRESS:#x}/{EGRESS:#x} lookup {}", table.id())
            }
        }
    }
}

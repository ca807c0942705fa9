//! The labels and annotations of Nodes through which `kubectl tartan migrate`, the agents and the previous network cooperate.

use tartan_model::Family;

/// The label that holds a Node's [`Phase`].
pub const PHASE_LABEL: &str = "tartan.dev/agent";
/// The annotation that says whether a Node's Calico runs BIRD. Calico's own annotations do not show that.
pub const CALICO_SPEAKS_BGP: &str = "tartan.dev/calico-bgp";
/// The prefix of flannel's annotations.
pub const FLANNEL_PREFIX: &str = "flannel.alpha.coreos.com/";

/// How far a node has migrated. A move passes through the phases in order, and an undo in reverse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// The previous network's daemon runs.
    Previous,
    /// No daemon runs. The kernel still has the links and routes of the last one.
    Stopped,
    /// The agent runs. Other agents reach the node as one of the previous network while it has no NodeState.
    Moving,
    /// The agent runs, and the Node has no label.
    Done,
}

impl Phase {
    pub fn of_label(value: Option<&str>) -> Phase {
        let labeled = [Phase::Previous, Phase::Stopped, Phase::Moving];
        labeled.into_iter().find(|phase| phase.label() == value).unwrap_or(Phase::Done)
    }

    /// Returns the value of [`PHASE_LABEL`].
    pub const fn label(self) -> Option<&'static str> {
        match self {
            Phase::Previous => Some("disabled"),
            Phase::Stopped => Some("stopped"),
            Phase::Moving => Some("moving"),
            Phase::Done => None,
        }
    }
}

/// The names of Calico's annotations for one address family (libcalico-go, `lib/backend/k8s/resources/node.go`).
#[derive(Debug, Clone, Copy)]
pub struct CalicoAnnotations {
    /// The underlay address, with its prefix length.
    pub address: &'static str,
    /// The address of the VXLAN device.
    pub tunnel: &'static str,
    /// The MAC address of the VXLAN device, unless it is derived from the node's name.
    pub mac: &'static str,
}

impl CalicoAnnotations {
    pub const fn of(family: Family) -> CalicoAnnotations {
        match family {
            Family::Ipv4 => CalicoAnnotations {
                address: "projectcalico.org/IPv4Address",
                tunnel: "projectcalico.org/IPv4VXLANTunnelAddr",
                mac: "projectcalico.org/VXLANTunnelMACAddr",
            },
            Family::Ipv6 => CalicoAnnotations {
                address: "projectcalico.org/IPv6Address",
                tunnel: "projectcalico.org/IPv6VXLANTunnelAddr",
                mac: "projectcalico.org/VXLANTunnelMACAddrV6",
            },
        }
    }
}

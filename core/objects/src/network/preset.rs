//! Presets: named sets of defaults for a ClusterNetwork.

use serde::{Deserialize, Serialize};
use tartan_model::{Attachment, Family, NotServed, Path};

use super::Fabric;

/// A named set of defaults, modeled on the network plugin of that name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", try_from = "String")]
pub enum Preset {
    /// A layer 3 overlay with one address block per node, and bridged pods.
    Flannel,
    /// Flannel's overlay with routed pods.
    Canal,
    /// BGP routing without an overlay, with routed pods.
    Calico,
    /// One encrypted Ethernet segment that spans all nodes.
    Weave,
}

impl Preset {
    pub(super) const fn attachment(self) -> Attachment {
        match self {
            Preset::Flannel | Preset::Weave => Attachment::Bridge,
            Preset::Canal | Preset::Calico => Attachment::Routed,
        }
    }

    pub(super) const fn fabric(self) -> Fabric {
        match self {
            Preset::Flannel | Preset::Canal | Preset::Weave => Fabric::Overlay,
            Preset::Calico => Fabric::Bgp,
        }
    }

    pub(super) const fn paths(self) -> &'static [Path] {
        match self {
            Preset::Flannel | Preset::Canal => &[Path::Vxlan],
            Preset::Calico => &[Path::Direct],
            Preset::Weave => &[Path::Vxlan, Path::Sleeve, Path::Relay],
        }
    }

    /// Returns the default address range for pods.
    pub(super) const fn pool(self) -> &'static str {
        match self {
            Preset::Flannel | Preset::Canal | Preset::Calico => "10.244.0.0/16",
            Preset::Weave => "10.32.0.0/12",
        }
    }

    /// Returns the default prefix length of a pool's blocks, or `None` to let [`tartan_model::Pool::new`] choose.
    pub const fn block_size(self, family: Family) -> Option<u8> {
        match (self, family) {
            (Preset::Flannel | Preset::Canal | Preset::Weave, _) => None,
            (Preset::Calico, Family::Ipv4) => Some(26),
            (Preset::Calico, Family::Ipv6) => Some(122),
        }
    }
}

impl TryFrom<String> for Preset {
    type Error = NotServed;
    fn try_from(word: String) -> Result<Self, NotServed> {
        match word.as_str() {
            "flannel" => Ok(Preset::Flannel),
            "canal" => Ok(Preset::Canal),
            "calico" => Ok(Preset::Calico),
            "weave" => Ok(Preset::Weave),
            _ => Err(NotServed::new("preset", &word, "flannel, canal, calico or weave")),
        }
    }
}

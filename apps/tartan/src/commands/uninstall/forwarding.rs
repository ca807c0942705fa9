//! Keeps IP forwarding enabled during an uninstall if other programs depend on it.
//!
//! Docker, podman and libvirt enable forwarding only if it is off. If the agent enabled it before they started, restoring the
//! old value would cut off their containers and virtual machines.

use std::collections::BTreeSet;

use tartan_kernel::Leftovers;
use tartan_kernel::sysctl::Saved;
use tartan_model::Family;

use super::places::AgentPaths;

/// The bridges and networks of other programs that need IP forwarding, each with its address family.
pub(super) struct Forwarding(BTreeSet<(Family, String)>);

impl Forwarding {
    /// Finds the bridges that need forwarding. Errors are ignored here, because the steps that clean up the kernel report them.
    pub(super) fn find(places: &AgentPaths) -> Forwarding {
        if places.keep_forwarding {
            return Forwarding(Family::ALL.map(|family| (family, "their pods".into())).into());
        }
        let bridges = Leftovers::open(places.pins.clone()).and_then(|mut kernel| kernel.routed_bridges());
        Forwarding(bridges.into_iter().flatten().map(|(family, name)| (family, name.to_string())).collect())
    }

    /// Removes the forwarding sysctls that must stay enabled from `saved`, the list of settings to restore. Returns a note for
    /// each address family that keeps forwarding.
    pub(super) fn keep(&self, saved: &mut Vec<Saved>) -> Vec<String> {
        let mut notes = Vec::new();
        for family in Family::ALL {
            let bridges = self.0.iter().filter(|(of, _)| *of == family);
            let bridges: Vec<&str> = bridges.map(|(_, bridge)| bridge.as_str()).collect();
            let stays = |saved: &mut Saved| !bridges.is_empty() && saved.forwards() == Some(family);
            if saved.extract_if(.., stays).count() > 0 {
                notes.push(format!(
                    "{family} forwarding stays on, because other programs need it for {}",
                    bridges.join(", ")
                ));
            }
        }
        notes
    }
}

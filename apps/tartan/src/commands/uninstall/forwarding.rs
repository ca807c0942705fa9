//! Keeps forwarding on where other programs have come to depend on it.
//!
//! Docker, podman and libvirt switch forwarding on only if it is off. If the agent was first, restoring the old value would cut off
//! their containers and virtual machines.

use std::collections::BTreeSet;

use tartan_kernel::Leftovers;
use tartan_kernel::sysctl::Saved;
use tartan_model::{Family, IfName};

use super::places::Places;

/// The bridges of other programs that need forwarding, by family.
pub(super) struct Forwarding(BTreeSet<(Family, IfName)>);

impl Forwarding {
    /// Looks for such bridges. An unreadable kernel is reported by the steps that clear it.
    pub(super) fn find(places: &Places) -> Forwarding {
        let bridges = Leftovers::open(places.pins.clone()).and_then(|mut kernel| kernel.routed_bridges());
        Forwarding(bridges.unwrap_or_default())
    }

    /// Removes the settings that have to stay from those to restore. Returns a note for each family that keeps forwarding.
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

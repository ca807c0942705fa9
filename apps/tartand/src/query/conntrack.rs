//! Conditions about what limits or bypasses the kernel's connection tracking, and about the fast path.

use tartan_model::NodeId;

use crate::conntrack::Usage;
use crate::query::{Report, View};

/// The percentage of the conntrack table from which it counts as full.
const FULL_PERCENT: u64 = 90;

impl View<'_> {
    pub(super) fn full_conntrack_table(&self) -> Option<Report> {
        let Usage { entries, limit } = self.conntrack.usage;
        (limit > 0 && u64::from(entries) * 100 >= u64::from(limit) * FULL_PERCENT).then(|| {
            let message = format!(
                "the conntrack table has at least {FULL_PERCENT}% of its {limit} entries, and the kernel drops new \
                 connections when it is full; raise the sysctl net.netfilter.nf_conntrack_max"
            );
            Report::new("ConntrackTableFull", message)
        })
    }

    /// Returns other programs' flowtables, if the connections in them should be subject to network policy.
    pub(super) fn flowtables(&self) -> impl Iterator<Item = Report> {
        let has_policy = self.state.world().networks.iter().any(|network| network.policy);
        self.kernel.flowtables().iter().filter(move |_| has_policy).map(|flowtable| {
            let message = format!(
                "flowtable {flowtable} forwards established connections past network policy, so a new deny does not cut \
                 them; remove the flowtable (firewalld: NftablesFlowtable=off)"
            );
            Report::new("FlowtableBypassesPolicy", message)
        })
    }

    pub(super) fn peers_needing_checksums(&self) -> Vec<Report> {
        let peers: Vec<NodeId> = self.prober.engine().needs_checksum().copied().collect();
        let message = "the underlay drops VXLAN packets without a UDP checksum, so the fast path leaves encapsulation to the \
                       kernel, which is slower";
        self.about_peers(&peers, |_| Some(Report::new("UnderlayNeedsChecksum", message)))
    }
}

//! Firewall rules of others that pods' packets do not pass. They are reported, never touched.

use std::time::{Duration, Instant};

use tartan_dataplane::obstacles;
use tartan_decide::World;
use tartan_kernel::KernelError;
use tartan_model::Cidr;

use crate::kernel::{Freshness, NodeKernel};

/// How often they are read for those who ask again and again.
const PERIOD: Duration = Duration::from_secs(10);

/// The rules that were found when they were last read.
#[derive(Default)]
pub(super) struct ForeignRules {
    blocking: Vec<String>,
    read_at: Option<Instant>,
}

impl ForeignRules {
    pub(super) fn blocking(&self) -> &[String] {
        &self.blocking
    }

    /// Whether the last reading is too old.
    pub(super) fn is_due(&self, how: Freshness, now: Instant) -> bool {
        how == Freshness::Now || self.read_at.is_none_or(|at| now.duration_since(at) >= PERIOD)
    }

    /// Reads them, which takes its time where there are many.
    pub(super) fn read(&mut self, kernel: &mut impl NodeKernel, world: &World, now: Instant) {
        self.read_at = Some(now);
        let ranges: Vec<Cidr> =
            world.networks.iter().flat_map(|network| &network.pools).map(|pool| pool.cidr()).collect();
        let found = kernel.foreign_chains().map(|chains| obstacles(chains, &ranges));
        self.blocking = match found {
            Ok(found) => found.iter().map(ToString::to_string).collect(),
            // Another program changes its rules all the time just now: the last reading stands until the next.
            Err(KernelError::DumpInterrupted) => return,
            Err(error) => vec![format!("cannot read whether other rules let pods' packets pass: {error}")],
        };
    }
}

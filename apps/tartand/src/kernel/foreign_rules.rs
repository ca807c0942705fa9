//! Firewall rules of others that pods' packets do not pass. They are reported, never touched.

use std::time::{Duration, Instant};

use tartan_dataplane::obstacles;
use tartan_decide::World;
use tartan_kernel::KernelError;
use tartan_model::Cidr;

use crate::kernel::{Freshness, NodeKernel};

/// How often they are read for those who ask again and again.
const PERIOD: Duration = Duration::from_secs(10);
/// The multiples of a reading's duration after which it is repeated for [`Freshness::Cheap`] and [`Freshness::Background`].
const CHEAP: u32 = 10;
const BACKGROUND: u32 = 5000;

/// The rules that were found when they were last read.
#[derive(Default)]
pub(super) struct ForeignRules {
    /// Each in words, with the pool whose pods it keeps from reaching each other.
    blocking: Vec<(String, Option<Cidr>)>,
    pub(super) flowtables: Vec<String>,
    read_at: Option<Instant>,
    /// How long the last reading of rules and routes took.
    pub(super) cost: Duration,
}

impl ForeignRules {
    pub(super) fn blocking(&self) -> &[(String, Option<Cidr>)] {
        &self.blocking
    }

    /// Whether the last reading is too old.
    pub(super) fn is_due(&self, how: Freshness, now: Instant) -> bool {
        let max_age = match how {
            Freshness::Now => Duration::ZERO,
            Freshness::Cheap => self.cost * CHEAP,
            Freshness::Background => self.cost * BACKGROUND,
            Freshness::Recent => PERIOD,
        };
        self.read_at.is_none_or(|at| now.duration_since(at) >= max_age.min(PERIOD))
    }

    /// Reads them, which takes its time where there are many.
    pub(super) fn read(&mut self, kernel: &mut impl NodeKernel, world: &World, now: Instant) {
        self.read_at = Some(now);
        // If nftables cannot be read, the chains below report that.
        if let Ok(flowtables) = kernel.flowtables() {
            self.flowtables = flowtables;
        }
        let ranges: Vec<Cidr> =
            world.networks.iter().flat_map(|network| &network.pools).map(|pool| pool.cidr()).collect();
        let found = kernel.foreign_chains().map(|chains| obstacles(chains, &ranges));
        self.blocking = match found {
            Ok(found) => {
                found.iter().map(|obstacle| (obstacle.to_string(), obstacle.isolated_pool())).collect()
            }
            // Another program changes its rules all the time just now: the last reading stands until the next.
            Err(KernelError::DumpInterrupted) => return,
            Err(error) => {
                vec![(format!("cannot check whether other firewall rules block pod traffic: {error}"), None)]
            }
        };
    }
}

//! Firewall rules of others that pods' packets do not pass. They are reported, never touched.

use std::time::{Duration, Instant};

use tartan_dataplane::{ForeignNat, LeftoverPass, PublishedPort, leftover_passes, obstacles};
use tartan_decide::World;
use tartan_kernel::KernelError;
use tartan_model::{Cidr, Family};

use crate::kernel::{Freshness, NodeKernel};

/// How often they are read for those who ask again and again.
const PERIOD: Duration = Duration::from_secs(10);
/// The multiples of a reading's duration after which it is repeated for [`Freshness::Cheap`] and [`Freshness::Background`].
const CHEAP: u32 = 10;
const BACKGROUND: u32 = 5000;

/// The table of Docker's nftables backend, from Docker 29 on.
const DOCKER_TABLE: &str = "docker-bridges";

/// The rules that were found when they were last read.
#[derive(Default)]
pub(super) struct ForeignRules {
    /// Each in words, with the pool whose pods it keeps from reaching each other.
    blocking: Vec<(String, Option<Cidr>)>,
    pub(super) flowtables: Vec<String>,
    pub(super) leftover_passes: Vec<LeftoverPass>,
    pub(super) nat: ForeignNat,
    /// True if the agent has enabled forwarding, and Docker's nftables backend relies on a firewall that does not exist.
    pub(super) forwards_unfiltered: bool,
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
        if let Ok(nat) = kernel.foreign_nat(&published_ports(world)) {
            self.nat = nat;
        }
        let has_enabled_forwarding = kernel.has_enabled_forwarding();
        let found = kernel.foreign_chains().map(|chains| {
            self.leftover_passes = leftover_passes(chains, &ranges);
            self.forwards_unfiltered = has_enabled_forwarding
                && chains.iter().any(|chain| chain.table == DOCKER_TABLE)
                && chains.iter().all(|chain| chain.entry != Some(true));
            obstacles(chains, &ranges)
        });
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

/// Returns this node's host ports in each address family, at the address that external clients use.
fn published_ports(world: &World) -> Vec<PublishedPort> {
    let Some(node) = world.local.node() else { return Vec::new() };
    let mut ports = Vec::new();
    for endpoint in world.workloads.endpoints().map(|attached| &attached.endpoint) {
        for (pod, family) in endpoint.addresses.iter().map(|address| (*address, Family::of(*address))) {
            ports.extend(endpoint.host_ports.iter().filter(|port| port.is_of(family)).filter_map(|port| {
                let address = port.single_address().or(node.address(family))?;
                Some(PublishedPort { protocol: port.protocol, address, port: port.port.get(), pod })
            }));
        }
    }
    ports
}

//! Detects other programs' firewall rules that block pod traffic. The agent reports these rules, and never changes
//! them.

use std::time::{Duration, Instant};

use tartan_dataplane::{ForeignNat, LeftoverPass, PublishedPort, TakenPort, leftover_passes, obstacles};
use tartan_decide::World;
use tartan_kernel::KernelError;
use tartan_model::{Cidr, Code, CutTraffic, Family, Names, Severity};

use crate::kernel::{Freshness, NodeKernel};
use crate::monitor::{Conditions, Context, Monitored, Report};

/// Maximum age of the cached rules when a query needs them.
const MAX_AGE: Duration = Duration::from_secs(10);
/// For [`Freshness::Cheap`] and [`Freshness::Background`], the cache expires after this multiple of the last read's
/// duration.
const CHEAP_FACTOR: u32 = 10;
const BACKGROUND_FACTOR: u32 = 5000;

/// The table of Docker's nftables backend, from Docker 29 on.
const DOCKER_TABLE: &str = "docker-bridges";

/// The findings from the last read of other programs' rules.
#[derive(Default)]
pub(super) struct ForeignRules {
    /// A description of each blocking rule, and the pool whose pods it isolates from each other, if any.
    blocking: Vec<(String, Option<Cidr>)>,
    flowtables: Vec<String>,
    leftover_passes: Vec<LeftoverPass>,
    pub(super) nat: ForeignNat,
    /// True if the agent has enabled forwarding, and Docker's nftables backend relies on a firewall that does not
    /// exist.
    forwards_unfiltered: bool,
    read_at: Option<Instant>,
    /// The duration of the last read of rules and routes.
    pub(super) cost: Duration,
}

impl ForeignRules {
    pub(super) fn blocking(&self) -> &[(String, Option<Cidr>)] {
        &self.blocking
    }

    /// Returns true if the cached rules are too old for the requested freshness.
    pub(super) fn is_due(&self, how: Freshness, now: Instant) -> bool {
        let max_age = match how {
            Freshness::Now => Duration::ZERO,
            Freshness::Cheap => self.cost * CHEAP_FACTOR,
            Freshness::Background => self.cost * BACKGROUND_FACTOR,
            Freshness::Recent => MAX_AGE,
        };
        self.read_at.is_none_or(|at| now.duration_since(at) >= max_age.min(MAX_AGE))
    }

    /// Reads other programs' rules from the kernel. This is slow if there are many.
    pub(super) fn read(&mut self, kernel: &mut impl NodeKernel, world: &World, now: Instant) {
        self.read_at = Some(now);
        // Ignore errors here: reading the chains below reports them.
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
                && chains.iter().all(|chain| chain.drops_by_default != Some(true));
            obstacles(chains, &ranges)
        });
        self.blocking = match found {
            Ok(found) => {
                found.iter().map(|obstacle| (obstacle.to_string(), obstacle.isolated_pool())).collect()
            }
            // Another program kept changing its rules during the dump. Keep the previous result.
            Err(KernelError::DumpInterrupted) => return,
            Err(error) => {
                vec![(format!("cannot check whether other firewall rules block pod traffic: {error}"), None)]
            }
        };
    }
}

impl Monitored for ForeignRules {
    fn conditions(&self, cx: &Context<'_>, out: &mut Conditions) {
        for (rule, pool) in &self.blocking {
            let cuts = pool.map(|pool| CutTraffic { ranges: vec![pool], ..CutTraffic::default() });
            out.push(Report::new(Code::ForeignRuleBlocksPods, rule).cutting(cuts));
        }
        out.add_each(
            Code::HostPortTaken,
            self.nat.taken_ports.iter().map(|taken| describe_taken_port(cx.world, taken)),
        );
        if !out.includes(Severity::Warning) {
            return;
        }
        for flowtable in self.flowtables.iter().filter(|_| cx.has_policy()) {
            let message = format!(
                "flowtable {flowtable} forwards established connections past network policy, so a new deny does not cut \
                 them; remove the flowtable (firewalld: NftablesFlowtable=off)"
            );
            out.add(Code::FlowtableBypassesPolicy, message);
        }
        out.add_each(Code::LeftoverRuleNeeded, self.leftover_passes.iter().map(ToString::to_string));
        if self.forwards_unfiltered {
            let message = "this host forwards packets between all its interfaces: Tartan has enabled forwarding, and Docker's \
                           nftables backend leaves the firewall to you; add a forward chain with the policy drop \
                           (docs/guides/egress.md)";
            out.add(Code::ForwardingUnfiltered, message);
        }
        let excluded =
            cx.world.workloads.endpoints().map(|attached| &attached.endpoint).filter_map(|endpoint| {
                Some((
                    &endpoint.pod,
                    endpoint.addresses.iter().find_map(|address| self.nat.excluding(*address))?,
                ))
            });
        let (pods, ranges): (Vec<_>, Vec<Cidr>) = excluded.unzip();
        if let (Some(range), pods) = (ranges.first(), Names::of(pods)) {
            let message = format!("{}: {pods}", outside_cluster_range("these pods are", range));
            out.push(Report::new(Code::PodsOutsideClusterCidr, message).counting(pods.count()));
        }
    }
}

/// Describes another program's NAT rule that intercepts a host port, and how to remove it.
pub(crate) fn describe_taken_port(
    world: &World,
    TakenPort { port, table, chain, target }: &TakenPort,
) -> String {
    let mut pods = world.workloads.endpoints().map(|attached| &attached.endpoint);
    let pod = pods
        .find(|it| it.addresses.contains(&port.pod))
        .map_or(port.pod.to_string(), |it| it.pod.to_string());
    let target = target.map_or_else(|| "elsewhere".into(), |address| format!("to {address}"));
    let remedy = match chain.starts_with("CNI-DN-") {
        true => format!("if the previous network left it, run: nft flush chain {table} {chain}"),
        false => "remove that rule, or choose another port".into(),
    };
    format!(
        "host port {}/{} does not reach pod {pod}: a rule in chain {chain} of table {table} sends it {target}; {remedy}",
        port.port, port.protocol
    )
}

/// Describes the effect on clients outside kube-proxy's range. `subject` names them, as in "the client is".
pub(crate) fn outside_cluster_range(subject: &str, range: &Cidr) -> String {
    format!(
        "{subject} outside kube-proxy's clusterCIDR {range}, so servers behind Services see the node's address instead; \
         set kube-proxy's detectLocalMode or clusterCIDR (docs/guides/moving-from-calico.md)"
    )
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

//! Reports the host's forwarding rules that block pods, and the rules that protect Docker's containers but not pods.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use tartan_dataplane::firewall::{
    ForeignChain, ForwardedConnection, Interface, LeftoverPass, Obstacle, PodTraffic, RulePlace,
    docker_only_rules, is_docker_bridge, leftover_passes, obstacles,
};
use tartan_decide::{World, query};
use tartan_kernel::KernelError;
use tartan_model::{Cidr, Code, CutTraffic, Family, InterfaceAddress};

use super::node_kernel::NodeKernel;
use crate::monitor::{Conditions, Context, Monitored, Report};

/// Documentation addresses, which take the default route (RFC 5737, RFC 3849).
const EXTERNAL_IPV4: IpAddr = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1));
const EXTERNAL_IPV6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xfffe, 0, 0, 0, 0, 1));

/// Other programs' forwarding rules as they were last read, and the findings in them.
#[derive(Default)]
pub(crate) struct HostFirewall {
    chains: Vec<ForeignChain>,
    egress_ipv4: Interface,
    egress_ipv6: Interface,
    read_error: Option<String>,
    obstacles: Vec<Obstacle>,
    leftover_passes: Vec<LeftoverPass>,
    docker_only: Vec<RulePlace>,
}

impl HostFirewall {
    pub(super) fn read(&mut self, kernel: &mut impl NodeKernel, world: &World) {
        match kernel.foreign_chains() {
            Ok(chains) if chains == self.chains => {}
            Ok(chains) => self.chains = chains.to_vec(),
            // Another program kept changing its rules during the dump. Keep the previous result.
            Err(KernelError::DumpInterrupted) => return,
            Err(error) => {
                *self = HostFirewall { read_error: Some(error.to_string()), ..HostFirewall::default() };
                return;
            }
        }
        if self.chains.is_empty() {
            *self = HostFirewall::default();
            return;
        }
        self.read_error = None;
        self.egress_ipv4 = interface_to(kernel, world, EXTERNAL_IPV4);
        self.egress_ipv6 = interface_to(kernel, world, EXTERNAL_IPV6);
        let mut traffic = Vec::new();
        for network in world.networks.iter() {
            for pool in network.ranges() {
                let direct = query::direct_uplink(world, network, pool);
                traffic.push(PodTraffic { pool, egress: self.egress(pool.family()), direct });
            }
        }
        let pools: Vec<Cidr> = traffic.iter().map(|it| it.pool).collect();
        self.obstacles = obstacles(&self.chains, &traffic);
        self.leftover_passes = leftover_passes(&self.chains, &pools);
        self.docker_only = docker_only_rules(&self.chains, &docker_subnets(world), &pools);
    }

    pub(crate) fn blocks_pods(&self) -> bool {
        !self.obstacles.is_empty()
    }

    /// Returns the rule that is certain to drop a connection.
    pub(crate) fn dropping_rule(&self, mut connection: ForwardedConnection) -> Option<RulePlace> {
        for interface in [&mut connection.input, &mut connection.output] {
            if *interface == Interface::Other {
                *interface = self.egress(Family::of(connection.client));
            }
        }
        connection.dropped_by(&self.chains)
    }

    fn egress(&self, family: Family) -> Interface {
        if family == Family::Ipv4 { self.egress_ipv4.clone() } else { self.egress_ipv6.clone() }
    }
}

/// Returns the interface of the route to an address, or else the uplink.
fn interface_to(kernel: &mut impl NodeKernel, world: &World, address: IpAddr) -> Interface {
    let routed = kernel.route_to(address).and_then(|route| route.link);
    let uplink = world.local.uplink().map(|uplink| uplink.name.clone());
    routed.or(uplink).map_or(Interface::Other, Interface::Named)
}

fn docker_subnets(world: &World) -> Vec<Cidr> {
    let mut subnets = Vec::new();
    for link in world.local.host().ethernet() {
        if is_docker_bridge(link.name.as_str().as_bytes()) {
            subnets.extend(link.subnets().map(InterfaceAddress::network));
        }
    }
    subnets
}

/// Names the first rule with the command that shows it, and counts the others.
fn describe(rules: &[RulePlace]) -> Option<String> {
    let (first, others) = rules.split_first()?;
    let first = format!("{first} ({})", first.listing_command());
    Some(if others.is_empty() { first } else { format!("{first} and {} more", others.len()) })
}

impl Monitored for HostFirewall {
    fn conditions(&self, _: &Context<'_>, out: &mut Conditions) {
        if let Some(error) = &self.read_error {
            let message = format!("cannot check whether other firewall rules block pod traffic: {error}");
            out.add(Code::ForeignRuleBlocksPods, message);
        }
        for obstacle in &self.obstacles {
            let cuts = obstacle
                .isolated_pool()
                .map(|pool| CutTraffic { ranges: vec![pool], ..CutTraffic::default() });
            out.push(Report::new(Code::ForeignRuleBlocksPods, obstacle.to_string()).cutting(cuts));
        }
        out.add_each(Code::LeftoverRuleNeeded, self.leftover_passes.iter().map(ToString::to_string));
        if let Some(rules) = describe(&self.docker_only) {
            let message = format!(
                "a rule that names Docker's bridge or subnet does not apply to Tartan's containers: {rules}; add a copy \
                 that names Tartan's pool"
            );
            out.push(Report::new(Code::HostRuleOnlyForDocker, message).counting(self.docker_only.len()));
        }
    }
}

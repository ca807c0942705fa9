//! Passes the LoadBalancer and egress addresses to the [election thread](super::elections), and reports its results.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::IpAddr;
use std::os::fd::AsFd;

use anyhow::Context;
use tartan_decide::World;
use tartan_decide::query::LinkAddress;
use tartan_kernel::AddressProxy;
use tartan_model::{Code, Family, IfName, InterfaceAddress, Name, Names, NodeId, ObjectName};
use tartan_services::election::{Cluster, Holder, RateLimit, Risk};
use tartan_threads::{Signal, Worker};
use tracing::warn;

use super::elections::{self, Inputs, Results};
use crate::monitor::Conditions;
use crate::poll::PollSet;

pub(super) struct Announcer {
    addresses: BTreeMap<ObjectName, Vec<LinkAddress>>,
    /// The addresses of each EgressGateway for which this node is a candidate.
    gateways: BTreeMap<Name, Vec<LinkAddress>>,
    has_changed: bool,
    /// The cluster in the thread's last inputs.
    cluster: Option<Cluster>,
    /// The thread, which runs only while there are addresses.
    thread: Option<Worker<Inputs, Results>>,
    /// The thread raises this when its results change.
    signal: Signal,
    results: Results,
    has_new_results: bool,
    /// True if the kernel is known to answer for no address.
    is_cleared: bool,
}

impl Announcer {
    pub(super) fn new() -> anyhow::Result<Announcer> {
        Ok(Announcer {
            addresses: BTreeMap::new(),
            gateways: BTreeMap::new(),
            has_changed: false,
            cluster: None,
            thread: None,
            signal: Signal::new().context("cannot create an eventfd")?,
            results: Results::default(),
            has_new_results: false,
            is_cleared: false,
        })
    }

    pub(super) fn register<'a>(&'a self, polls: &mut PollSet<'a>) {
        if self.thread.is_some() {
            polls.tick_on(self.signal.as_fd());
        }
    }

    pub(super) fn set_service(&mut self, name: &ObjectName, addresses: Vec<LinkAddress>) {
        let old = self.addresses.remove(name).unwrap_or_default();
        if old != addresses {
            self.has_changed = true;
        }
        if !addresses.is_empty() {
            self.addresses.insert(name.clone(), addresses);
        }
    }

    pub(super) fn clear_services(&mut self) {
        self.has_changed |= !mem::take(&mut self.addresses).is_empty();
    }

    pub(super) fn set_gateways(&mut self, gateways: BTreeMap<Name, Vec<LinkAddress>>) {
        self.has_changed |= self.gateways != gateways;
        self.gateways = gateways;
    }

    fn all(&self) -> impl Iterator<Item = &LinkAddress> {
        self.addresses.values().chain(self.gateways.values()).flatten()
    }

    /// Returns the EgressGateway that has an address.
    fn gateway_with(&self, address: IpAddr) -> Option<&Name> {
        self.gateways.iter().find(|(_, all)| all.iter().any(|it| it.address == address)).map(|(name, _)| name)
    }

    pub(super) fn links(&self) -> BTreeSet<(IfName, Family)> {
        self.all().map(|it| (it.link.clone(), Family::of(it.address))).collect()
    }

    /// Stops answering for all addresses, including the addresses of a previous agent.
    fn stop(&mut self) {
        if mem::replace(&mut self.is_cleared, true) {
            return;
        }
        self.thread = None;
        self.cluster = None;
        self.results = Results::default();
        self.has_new_results = true;
        if let Err(error) = AddressProxy::clear() {
            warn!("cannot delete the proxy entries of former LoadBalancer addresses: {error}");
        }
    }

    /// Exchanges data with the thread. `is_current` is true if the kernel has all changes from the store.
    pub(super) fn settle(&mut self, world: &World, have_nodes_changed: bool, is_current: bool) {
        if self.all().next().is_none() {
            return self.stop();
        }
        self.is_cleared = false;
        if self.thread.is_none() {
            match elections::start(
                RateLimit::new(world.services.settings().arp_rate_limit),
                self.signal.clone(),
            ) {
                Ok(thread) => self.thread = Some(thread),
                Err(error) => {
                    self.results.failures =
                        vec![format!("cannot answer for LoadBalancer or egress addresses: {error:#}")]
                }
            }
        }
        let Some(thread) = &self.thread else { return };
        let is_same =
            |sent: &Cluster| sent.is_current == is_current && sent.silent == *world.services.silent_peers();
        if mem::take(&mut self.has_changed)
            || have_nodes_changed
            || !self.cluster.as_ref().is_some_and(is_same)
        {
            let inputs = self.inputs(world, is_current);
            self.cluster = Some(inputs.cluster.clone());
            thread.send(inputs);
        }
        if self.signal.take() {
            self.results = thread.results();
            self.has_new_results = true;
        }
    }

    fn inputs(&self, world: &World, is_current: bool) -> Inputs {
        let mut addresses: BTreeMap<IpAddr, LinkAddress> = BTreeMap::new();
        for next in self.all() {
            addresses
                .entry(next.address)
                .and_modify(|it| it.ballot.merge(&next.ballot))
                .or_insert_with(|| next.clone());
        }
        let own = world.local.id();
        let members = world.peers.iter().map(|node| node.id).chain([own]).collect();
        // Agents send their requests from a link's first address. Further ones may have moved to another node.
        let mut nodes = BTreeMap::new();
        for node in world.peers.iter() {
            let first = node
                .interfaces
                .links
                .iter()
                .flat_map(|link| Family::ALL.map(|it| link.address(it)))
                .flatten();
            nodes.extend(
                first.chain(node.addresses.iter().map(InterfaceAddress::address)).map(|it| (it, node.id)),
            );
        }
        let cluster = Cluster { own, members, silent: world.services.silent_peers().clone(), is_current };
        Inputs { cluster, addresses, nodes }
    }

    /// Returns the addresses that no foreign host has, if they differ from the `known` ones.
    pub(super) fn take_uncontested(&mut self, known: &BTreeSet<IpAddr>) -> Option<BTreeSet<IpAddr>> {
        if !mem::take(&mut self.has_new_results) {
            return None;
        }
        let is_uncontested =
            |address: &IpAddr| match self.results.outcomes.get(address).and_then(|it| it.is_foreign) {
                Some(is_foreign) => !is_foreign,
                None => known.contains(address),
            };
        let addresses = self.all().map(|it| it.address).filter(is_uncontested).collect();
        if addresses == *known { None } else { Some(addresses) }
    }

    pub(super) fn holders(&self, world: &World, address: IpAddr) -> Option<Vec<String>> {
        let name = |holder: &Holder| match holder {
            Holder::Node(node) if *node == world.local.id() => world.local.name().to_string(),
            Holder::Node(node) => world.peers.name_of(node),
            Holder::Program(node) => format!("another program on {}", world.peers.name_of(node)),
            Holder::Other(mac) => mac.to_string(),
        };
        Some(self.results.outcomes.get(&address)?.holders.iter().map(name).collect())
    }

    pub(super) fn holders_at_risk(&self) -> impl Iterator<Item = NodeId> {
        let holders =
            self.results.outcomes.values().filter(|it| it.risk.is_some()).flat_map(|it| &it.holders);
        holders.filter_map(|holder| if let Holder::Node(node) = holder { Some(*node) } else { None })
    }

    /// Returns the number of LoadBalancer addresses for which a node answers.
    pub(super) fn held(&self, node: NodeId) -> usize {
        let held = self.results.outcomes.iter().filter(|(_, it)| it.holders.contains(&Holder::Node(node)));
        held.filter(|(address, _)| self.gateway_with(**address).is_none()).count()
    }

    pub(super) fn conditions(&self, world: &World, out: &mut Conditions) {
        out.add_each(Code::ServiceHostSetupFailed, self.results.failures.iter().cloned());
        for (code, message) in
            self.results.outcomes.keys().filter_map(|address| self.problem(world, *address))
        {
            out.add(code, message);
        }
    }

    pub(super) fn problem(&self, world: &World, address: IpAddr) -> Option<(Code, String)> {
        let outcome =
            self.results.outcomes.get(&address).filter(|it| it.is_unsettled || it.risk.is_some())?;
        if let Some(gateway) = self.gateway_with(address) {
            // The election of the gateways reports a missing node.
            let mac = outcome
                .holders
                .iter()
                .find_map(|it| if let Holder::Other(mac) = it { Some(mac) } else { None })?;
            let message = format!(
                "EgressGateway {gateway}: the host {mac} has the address {address}; choose an unused address"
            );
            return Some((Code::EgressGatewayUnavailable, message));
        }
        let users = self.addresses.iter().filter(|(_, all)| all.iter().any(|it| it.address == address));
        let subject = format!("the address {address} of Service {}", Names::of(users.map(|(name, _)| name)));
        let holders = Names::of(self.holders(world, address)?);
        if let Some(risk) = outcome.risk {
            let cause = match risk {
                Risk::AgentStopped => "its agent does not run, so it misses changes; start the agent",
                Risk::CutOff => {
                    "it reaches no endpoint, or cannot use its interface; run `tartan status` there"
                }
                Risk::Removed => {
                    "it has left the cluster, and no node has taken over; check that a node is eligible"
                }
            };
            return Some((
                Code::LoadBalancerAtRisk,
                format!("node {holders} answers for {subject}, but {cause}"),
            ));
        }
        if outcome.holders.len() > 1 {
            let advice = "if one is not a node, give it another address; on a former node, run `tartan uninstall` or reboot";
            return Some((
                Code::LoadBalancerAnsweredTwice,
                format!("several hosts answer for {subject}: {holders}; {advice}"),
            ));
        }
        let message = if matches!(outcome.holders[..], [Holder::Other(_)]) {
            format!(
                "no node answers for {subject}, because the host {holders} has it; remove that address from the IPPool, and \
                 apply the Service again"
            )
        } else if self
            .addresses
            .values()
            .flatten()
            .any(|it| it.address == address && it.ballot.has_candidates())
        {
            format!(
                "no node answers for {subject}; check this node's link, and the links and agents of the other nodes"
            )
        } else {
            format!(
                "no node answers for {subject}, because every node is excluded from load balancing or lacks a ready endpoint"
            )
        };
        Some((Code::LoadBalancerNotAnswered, message))
    }
}

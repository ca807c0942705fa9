//! Passes over the conntrack table in a thread. A pass deletes the entries whose source address is outdated, and counts the
//! source ports that each server takes.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use anyhow::Context;
use tartan_dataplane::SysctlKey;
use tartan_decide::query::TranslationCheck;
use tartan_decide::{Translation, World};
use tartan_kernel::{Kernel, Translated, forget_translations};
use tartan_model::Code;
use tartan_threads::Job;

use crate::monitor::Conditions;
use crate::poll::PollSet;
use crate::reply::error_chain;
use crate::services::own_addresses;

/// The number of connections from one address to one server port at which new ones may fail. There are 64,512 ports, and the
/// kernel tries only some of them (net/netfilter/nf_nat_core.c, `nf_nat_l4proto_unique_tuple`).
const CROWDED: u32 = 58_000;
/// The interval at which ports are counted while the conntrack table has enough entries, and at which a failure is retried.
const COUNT_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum interval between the passes that nodes' new addresses cause.
const NEW_NODE_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Default)]
struct Findings {
    /// The clients of the deleted entries.
    clients: BTreeSet<IpAddr>,
    /// The number of connections by egress address, protocol and server.
    connections: BTreeMap<(IpAddr, u8, SocketAddr), u32>,
}

pub(super) struct Sweeper {
    local: BTreeMap<IpAddr, Translation>,
    reassignments: u64,
    node_address_changes: u64,
    /// The addresses of the other nodes. `None` while there is no gateway.
    nodes: Option<BTreeSet<IpAddr>>,
    /// The addresses that nodes have gained, and that no successful pass has covered.
    new_nodes: BTreeSet<IpAddr>,
    is_due: bool,
    /// The time of the next count. `None` while there is nothing to do without a change.
    check_at: Option<Instant>,
    started_at: Instant,
    job: Job<Result<Findings, String>>,
    /// The number of former translations that the running pass covers.
    covered: usize,
    /// The part of `new_nodes` that the running pass covers.
    covered_nodes: BTreeSet<IpAddr>,
    crowded: Vec<String>,
    failure: Option<String>,
}

impl Sweeper {
    pub(super) fn new(now: Instant) -> anyhow::Result<Sweeper> {
        Ok(Sweeper {
            local: BTreeMap::new(),
            reassignments: 0,
            node_address_changes: 0,
            nodes: None,
            new_nodes: BTreeSet::new(),
            is_due: false,
            check_at: None,
            started_at: now,
            job: Job::new().context("cannot create an eventfd")?,
            covered: 0,
            covered_nodes: BTreeSet::new(),
            crowded: Vec::new(),
            failure: None,
        })
    }

    pub(super) fn register<'a>(&'a self, polls: &mut PollSet<'a>) {
        polls.tick_on(self.job.as_fd());
        if !self.job.is_running() {
            polls.tick_at(self.check_at);
        }
    }

    /// Schedules a pass if the translation of an existing pod has changed, and returns true in that case.
    pub(super) fn note(&mut self, world: &World) -> bool {
        self.note_nodes(world);
        let reassignments = world.gateways.reassignments();
        let mut has_changed = mem::replace(&mut self.reassignments, reassignments) != reassignments;
        if !has_changed && !world.gateways.is_active() {
            return false;
        }
        let translation = |pod: &IpAddr| world.gateways.translations().get(pod).cloned().unwrap_or_default();
        let pods = world.workloads.endpoints().flat_map(|attached| &attached.endpoint.addresses);
        for (pod, old) in mem::replace(&mut self.local, pods.map(|pod| (*pod, translation(pod))).collect()) {
            has_changed |= self.local.get(&pod).is_some_and(|new| *new != old);
        }
        self.is_due |= has_changed;
        has_changed
    }

    /// Records the servers that have become nodes, because local pods may have steered connections to them.
    fn note_nodes(&mut self, world: &World) {
        if !world.gateways.is_active() {
            self.nodes = None;
            return;
        }
        let changes = world.gateways.node_address_changes();
        if mem::replace(&mut self.node_address_changes, changes) == changes && self.nodes.is_some() {
            return;
        }
        let nodes = world.gateways.node_addresses();
        if let Some(known) = &self.nodes
            && !world.gateways.translations().is_empty()
        {
            self.new_nodes.extend(nodes.difference(known));
        }
        self.nodes = Some(nodes);
    }

    /// Returns the number of former translations that a finished pass has deleted the entries of.
    pub(super) fn take_swept(&mut self, kernel: &mut Kernel) -> usize {
        let Some(outcome) = self.job.take() else { return 0 };
        self.finish(outcome, kernel);
        if self.failure.is_some() { 0 } else { mem::take(&mut self.covered) }
    }

    pub(super) fn settle(&mut self, kernel: &mut Kernel, world: &World, now: Instant) {
        if self.job.is_running() {
            return;
        }
        if self.check_at.is_some_and(|at| now >= at) {
            let has_many =
                kernel.sysctl_value(&SysctlKey::ConntrackCount).is_some_and(|count| count >= CROWDED);
            self.is_due |= has_many || self.failure.is_some() || !self.new_nodes.is_empty();
            if !has_many {
                self.crowded.clear();
            }
            self.started_at = now;
        }
        if mem::take(&mut self.is_due) || self.failure.is_none() && !world.gateways.former().is_empty() {
            self.covered = world.gateways.former().len();
            self.covered_nodes = self.new_nodes.clone();
            self.start(TranslationCheck::new(world, self.new_nodes.clone()));
            self.started_at = now;
        }
        let is_gateway = world.gateways.elected().values().any(|node| *node == world.local.id());
        if !is_gateway {
            self.crowded.clear();
        }
        self.check_at = if self.failure.is_none() && self.new_nodes != self.covered_nodes {
            Some(self.started_at + NEW_NODE_INTERVAL)
        } else if is_gateway || self.failure.is_some() {
            Some(self.started_at + COUNT_INTERVAL)
        } else {
            None
        };
    }

    fn start(&mut self, check: TranslationCheck) {
        if let Err(error) = self.job.start("egress-flows", move || pass(check)) {
            self.failure = Some(error.to_string());
        }
    }

    fn finish(&mut self, outcome: Result<Findings, String>, kernel: &mut Kernel) {
        self.failure = outcome.as_ref().err().cloned();
        let Ok(findings) = outcome else { return };
        self.new_nodes = &self.new_nodes - &mem::take(&mut self.covered_nodes);
        kernel.invalidate_flows(&findings.clients);
        self.crowded.clear();
        for ((source, _, server), count) in findings.connections {
            self.crowded.push(format!(
                "the egress address {source} has {count} connections to {server}, so its source ports are nearly exhausted \
                 and new connections may fail; reuse connections, or split the pods between several EgressGateways"
            ));
        }
    }

    pub(super) fn conditions(&self, out: &mut Conditions) {
        out.add_each(Code::EgressPortsExhausted, self.crowded.clone());
        if let Some(error) = &self.failure {
            let message =
                format!("cannot delete the conntrack entries that have a former egress address: {error}");
            out.add(Code::EgressGatewayProblem, message);
        }
    }
}

fn pass(mut check: TranslationCheck) -> Result<Findings, String> {
    check.add_own_addresses(own_addresses().map_err(|error| error.to_string())?);
    let mut findings = Findings::default();
    let visit = |Translated { client, source, server, port }: Translated| {
        if check.is_outdated(client, source, server) {
            findings.clients.insert(client);
            return true;
        }
        if let Some((protocol, port)) = port
            && check.is_served(client, source)
        {
            *findings.connections.entry((source, protocol, SocketAddr::new(server, port))).or_default() += 1;
        }
        false
    };
    forget_translations(visit).map_err(|error| error_chain(&error))?;
    findings.connections.retain(|_, count| *count >= CROWDED);
    Ok(findings)
}

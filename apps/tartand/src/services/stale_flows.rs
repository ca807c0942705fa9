//! Deletes the conntrack entries that lead to no endpoint of their Service, in a thread.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::time::Instant;

use anyhow::Context;
use nix::ifaddrs::getifaddrs;
use tartan_dataplane::services::{Balancer, Frontend};
use tartan_decide::World;
use tartan_kernel::{Flow, Kernel, forget_flows};
use tartan_model::{Node, ObjectName, Protocol};
use tartan_services::stale_flows::{FlowCleanup, NodeAddresses, Pass, TrackedFlow};
use tartan_threads::Job;

use crate::poll::PollSet;
use crate::reply::error_chain;

/// The servers of the deleted entries.
type Outcome = Result<BTreeSet<IpAddr>, String>;

pub(super) struct StaleFlows {
    cleanup: FlowCleanup,
    job: Job<Outcome>,
}

impl StaleFlows {
    pub(super) fn new(now: Instant) -> anyhow::Result<StaleFlows> {
        Ok(StaleFlows {
            cleanup: FlowCleanup::new(now),
            job: Job::new().context("cannot create an eventfd")?,
        })
    }

    pub(super) fn register<'a>(&'a self, polls: &mut PollSet<'a>) {
        polls.tick_on(self.job.as_fd());
        polls.tick_at(self.cleanup.deadline());
    }

    pub(super) fn failure(&self) -> Option<String> {
        let error = self.cleanup.failure()?;
        Some(format!("cannot delete the conntrack entries of former endpoints: {error}"))
    }

    pub(super) fn note(&mut self, name: &ObjectName, balancers: &[Balancer]) {
        self.cleanup.note(name, balancers);
    }

    pub(super) fn note_former(&mut self, frontends: Vec<Frontend>) {
        self.cleanup.note_former(frontends);
    }

    pub(super) fn settle(&mut self, kernel: &mut Kernel, world: &World, now: Instant) {
        if let Some(outcome) = self.job.take() {
            if let Ok(servers) = &outcome {
                kernel.invalidate_flows(servers);
            }
            self.cleanup.end(outcome.err(), now);
        }
        let Some(pass) = self.cleanup.begin(now) else { return };
        let mut peers = BTreeSet::new();
        if pass.has_node_ports() {
            peers.extend(world.peers.iter().flat_map(Node::all_addresses));
        }
        if let Err(error) = self.job.start("service-flows", move || delete(&pass, peers)) {
            self.cleanup.end(Some(error.to_string()), now);
        }
    }
}

fn delete(pass: &Pass, peers: BTreeSet<IpAddr>) -> Outcome {
    let nodes = NodeAddresses { own: own_addresses().map_err(|error| error.to_string())?, peers };
    let servers = RefCell::new(BTreeSet::new());
    let is_stale = |Flow { protocol, to, server, has_reply }: Flow| {
        let Some(protocol) = Protocol::ALL.into_iter().find(|it| it.number() == protocol) else {
            return false;
        };
        let is_stale = pass.is_stale(TrackedFlow { protocol, to, server, has_reply }, &nodes);
        if is_stale {
            servers.borrow_mut().insert(server.ip());
        }
        is_stale
    };
    forget_flows(&is_stale).map_err(|error| error_chain(&error))?;
    Ok(servers.into_inner())
}

pub(crate) fn own_addresses() -> nix::Result<BTreeSet<IpAddr>> {
    let mut all = BTreeSet::new();
    for address in getifaddrs()?.filter_map(|interface| interface.address) {
        if let Some(address) = address.as_sockaddr_in() {
            all.insert(address.ip().into());
        } else if let Some(address) = address.as_sockaddr_in6() {
            all.insert(address.ip().into());
        }
    }
    Ok(all)
}

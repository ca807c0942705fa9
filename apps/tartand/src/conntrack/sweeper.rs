//! Deletes conntrack entries that predate the current owner of their address, so that no pod inherits a previous pod's
//! connections.
//!
//! Each deletion pass (a sweep) reads the whole table, so a new pod waits for one only if its address may still have
//! entries. docs/decisions/0038-conntrack-cleanup-on-address-reuse.md explains the design.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::task::Poll;
use std::time::{Duration, Instant};

use tartan_decide::World;
use tartan_kernel::Cutoff;
use tartan_model::{Attachment, Cidr, Endpoint};

use super::owners::Owners;
use super::queue::{Batch, Outcome, SweepQueue};
use super::watermarks::Watermarks;
use crate::kernel::NodeKernel;
use crate::poll::PollSet;
use crate::state::{Arrival, NodeState, unix_micros};

/// Delay between a CNI DEL and the deletion of its conntrack entries. When a link goes down, masquerading makes the
/// kernel scan the conntrack table without yielding the CPU. A simultaneous scan on a second CPU would delay new pods.
const KERNEL_CLEANUP: Duration = Duration::from_millis(100);

pub(crate) struct Sweeper {
    queue: SweepQueue,
    /// True if a pod waits for the next sweep (a pass that deletes stale conntrack entries), or may soon.
    is_urgent: bool,
    failure: Option<String>,
    /// This node's address blocks that have been scanned. In them, only `suspects` and local pods' addresses can have
    /// conntrack entries.
    surveyed: BTreeSet<Cidr>,
    suspects: BTreeSet<IpAddr>,
    /// The addresses whose entries the last sweep deleted, including addresses outside the `surveyed` blocks.
    emptied: BTreeSet<IpAddr>,
    /// The addresses of new bridged pods that wait for a conntrack cleanup, each with its pod's creation time.
    awaited: BTreeMap<IpAddr, u64>,
    owners: Owners,
    /// New remote pods whose node is not yet known to own their addresses.
    unverified: Vec<Arrival>,
    watermarks: Watermarks,
    has_caught_up: bool,
    /// This agent's start time, in milliseconds since 1970. Older pods were added by a previous agent.
    started_ms: u64,
}

impl Sweeper {
    pub(super) fn new(watermarks: Option<PathBuf>, now: Instant) -> anyhow::Result<Sweeper> {
        Ok(Sweeper {
            queue: SweepQueue::new(now)?,
            is_urgent: false,
            failure: None,
            surveyed: BTreeSet::new(),
            suspects: BTreeSet::new(),
            emptied: BTreeSet::new(),
            awaited: BTreeMap::new(),
            owners: Owners::default(),
            unverified: Vec::new(),
            watermarks: Watermarks::new(watermarks, now),
            has_caught_up: false,
            started_ms: unix_micros() / 1000,
        })
    }

    pub(super) fn register<'a>(&'a self, polls: &mut PollSet<'a>) {
        self.queue.register(polls);
    }

    /// Returns `Ready` once the addresses of a new interface have no entries of a previous owner.
    ///
    /// # Errors
    /// Fails if the entries cannot be deleted, and the pod could use them to bypass network policy.
    pub(crate) fn admit(
        &mut self,
        endpoint: &Endpoint,
        state: &mut NodeState,
        kernel: &impl NodeKernel,
        now: Instant,
    ) -> Poll<Result<(), String>> {
        let Endpoint { pod, mac, addresses, .. } = endpoint;
        let network = state.world().networks.iter().find(|network| network.name == endpoint.network);
        let (can_move, has_policy) = network.map_or((false, false), |it| (it.is_segment(), it.policy));
        if can_move && self.owners.is_latest(pod, *mac, addresses) {
            addresses.iter().for_each(|address| self.hand_over(*address, None));
            return Poll::Ready(Ok(()));
        }
        // A bridge forwards packets to unused addresses, so peers may have created entries since the last sweep.
        for address in addresses.iter().filter(|_| has_policy && endpoint.attachment == Attachment::Bridge) {
            if self.awaited.insert(*address, endpoint.since_ms) != Some(endpoint.since_ms) {
                self.empty(*address);
            }
        }
        let is_clean =
            |sweeper: &Sweeper| endpoint.addresses.iter().all(|address| sweeper.is_clean(*address));
        if !is_clean(self) && self.failure.is_none() {
            for address in &endpoint.addresses {
                if !self.is_clean(*address) && !self.is_covered(*address) {
                    self.empty(*address);
                }
            }
            self.is_urgent = true;
            self.advance(state, kernel, now);
        }
        match &self.failure {
            _ if is_clean(self) => {}
            None => return Poll::Pending,
            Some(reason) if state.world().networks.iter().any(|network| network.policy) => {
                return Poll::Ready(Err(reason.clone()));
            }
            // Deletion may fail because conntrack has no netlink interface. That is harmless without network policy.
            Some(_) => {}
        }
        if can_move {
            self.owners.record(pod, *mac, addresses);
        }
        // Without policy, entries that bridged traffic created for the unused address can be deleted in the background.
        let cutoff = Cutoff { before_us: unix_micros(), includes_untimed: false };
        endpoint.addresses.iter().for_each(|address| self.hand_over(*address, Some(cutoff)));
        Poll::Ready(Ok(()))
    }

    fn is_clean(&self, address: IpAddr) -> bool {
        let is_surveyed = || self.surveyed.iter().any(|block| block.contains(address));
        let is_empty = self.emptied.contains(&address) || is_surveyed() && !self.suspects.contains(&address);
        is_empty && !self.is_covered(address)
    }

    /// Returns true if the running or the next conntrack cleanup deletes or scans the entries of an address.
    fn is_covered(&self, address: IpAddr) -> bool {
        self.queue.jobs().any(|job| {
            job.emptied.contains(&address) || job.sweep.surveyed.iter().any(|block| block.contains(address))
        })
    }

    /// Makes the next pass over the conntrack table delete all current entries of an address.
    fn empty(&mut self, address: IpAddr) {
        let next = &mut self.queue.next;
        next.sweep.stale.insert(address, Cutoff { before_us: unix_micros(), includes_untimed: true });
        next.emptied.insert(address);
    }

    /// Records that an address has a new owner, and schedules the deletion of its entries from before `cutoff`.
    fn hand_over(&mut self, address: IpAddr, cutoff: Option<Cutoff>) {
        self.emptied.remove(&address);
        self.awaited.remove(&address);
        self.queue.note_in_use(address);
        self.queue.next.sweep.stale.extend(cutoff.map(|cutoff| (address, cutoff)));
    }

    /// Processes changes of address ownership, and starts a conntrack cleanup if one is due. `timed_since_us` is the
    /// time since which all new entries have timestamps.
    pub(super) fn settle(
        &mut self,
        state: &mut NodeState,
        kernel: &impl NodeKernel,
        timed_since_us: Option<u64>,
        now: Instant,
    ) {
        self.take_handovers(state, now);
        let world = state.world();
        let blocks: BTreeSet<Cidr> = world.ipam.own_blocks().map(|(_, block)| *block).collect();
        self.follow_blocks(&blocks);
        if world.local.in_sync() && !self.has_caught_up {
            self.catch_up(world, &blocks);
        }
        for arrival in std::mem::take(&mut self.unverified) {
            self.note_arrival(arrival, world, &blocks, timed_since_us);
        }
        self.advance(state, kernel, now);
        if self.has_caught_up {
            self.watermarks.save(|node| state.world().peers.get(node).is_some(), now);
        }
    }

    fn take_handovers(&mut self, state: &mut NodeState, now: Instant) {
        let handovers = state.take_handovers();
        for address in handovers.released {
            // In a layer 2 segment the pod may be moving to another node: keep its entries until the owner is known.
            if self.owners.contains(address) {
                self.suspects.insert(address);
            } else {
                self.queue.postpone_new_job(now + KERNEL_CLEANUP);
                self.empty(address);
            }
        }
        self.unverified.extend(handovers.arrivals);
    }

    /// Schedules a scan of the blocks that this node has newly claimed. Their addresses may have belonged to another
    /// node's pods.
    fn follow_blocks(&mut self, own: &BTreeSet<Cidr>) {
        if !self.surveyed.is_subset(own) {
            self.surveyed.retain(|block| own.contains(block));
            self.suspects.retain(|address| contains(own, *address));
        }
        let is_new = |block: &&Cidr| self.queue.jobs().all(|job| !job.sweep.surveyed.contains(block));
        let new: Vec<Cidr> = own.difference(&self.surveyed).filter(is_new).copied().collect();
        self.is_urgent |= !new.is_empty();
        self.queue.next.sweep.surveyed.extend(new);
    }

    /// Finds the pods that other nodes added while this node's agent was down.
    fn catch_up(&mut self, world: &World, own: &BTreeSet<Cidr>) {
        self.has_caught_up = true;
        let previous = self.watermarks.previous();
        for pod in world.workloads.remote_endpoints(&world.networks, &world.ipam) {
            self.suspects.extend(pod.addresses.iter().filter(|address| contains(own, **address)));
            let published = world.workloads.published_at(&pod.node, pod.key);
            let since_ms = published.map_or(0, |it| it.since_ms);
            if previous.as_ref().is_some_and(|known| since_ms > known.get(&pod.node).copied().unwrap_or(0)) {
                self.unverified.push(Arrival::now(pod.node, pod.key.clone(), since_ms));
            } else {
                self.watermarks.advance(pod.node, since_ms);
                published
                    .and_then(|it| it.mac)
                    .inspect(|mac| self.owners.record(pod.pod, *mac, &pod.addresses));
            }
        }
        let is_in_segment =
            |pod: &&Endpoint| world.networks.iter().any(|it| it.name == pod.network && it.is_segment());
        let is_earlier = |pod: &&Endpoint| pod.since_ms < self.started_ms;
        for pod in world.workloads.endpoints().map(|it| &it.endpoint).filter(is_earlier).filter(is_in_segment)
        {
            self.owners.record(&pod.pod, pod.mac, &pod.addresses);
        }
    }

    fn note_arrival(
        &mut self,
        arrival: Arrival,
        world: &World,
        own: &BTreeSet<Cidr>,
        timed_since_us: Option<u64>,
    ) {
        let Arrival { node, ref key, since_ms, learned_us } = arrival;
        let Some(pod) = world.workloads.remote_endpoint(node, key, &world.networks, &world.ipam) else {
            self.unverified.extend(world.workloads.published_at(&node, key).map(|_| arrival.clone()));
            return;
        };
        // The other node's clock may be ahead.
        let before_us = since_ms.saturating_mul(1000).min(learned_us);
        let cutoff = Cutoff { before_us, includes_untimed: timed_since_us.is_some_and(|it| it < before_us) };
        let mac = world.workloads.published_at(&node, key).and_then(|it| it.mac);
        let has_moved = mac.is_some_and(|mac| self.owners.is_latest(pod.pod, mac, &pod.addresses));
        mac.inspect(|mac| self.owners.record(pod.pod, *mac, &pod.addresses));
        // `since_ms` is 0 for a pod that an earlier release added without recording it.
        let cutoff = (since_ms > 0 && !has_moved).then_some(cutoff);
        for address in pod.addresses.iter().copied() {
            self.hand_over(address, cutoff);
            self.suspects.extend(contains(own, address).then_some(address));
        }
        let latest = self.queue.next.arrivals.entry(node).or_default();
        *latest = since_ms.max(*latest);
    }

    fn advance(&mut self, state: &mut NodeState, kernel: &impl NodeKernel, now: Instant) {
        while let Some((job, outcome)) =
            self.queue.poll(kernel, self.is_urgent && self.failure.is_none(), now)
        {
            // Only a scan of new blocks stays urgent. A pod that is still waiting sets the flag again in `admit`.
            self.is_urgent = !self.queue.next.sweep.surveyed.is_empty();
            self.finish(job, outcome, state);
        }
    }

    fn finish(&mut self, job: Batch, outcome: Outcome, state: &mut NodeState) {
        let in_use = match outcome {
            Ok(in_use) => in_use,
            Err(reason) => {
                let reason = format!("cannot delete the conntrack entries of previous pods: {reason}");
                if self.failure.replace(reason.clone()).is_none() {
                    state.record_error(reason);
                }
                return self.queue.next.repeat(job);
            }
        };
        self.failure = None;
        self.surveyed.extend(job.sweep.surveyed);
        self.suspects.extend(in_use);
        self.suspects.retain(|address| !job.emptied.contains(address));
        self.emptied = job.emptied;
        job.arrivals.into_iter().for_each(|(node, since_ms)| self.watermarks.advance(node, since_ms));
    }
}

fn contains(blocks: &BTreeSet<Cidr>, address: IpAddr) -> bool {
    blocks.iter().any(|block| block.contains(address))
}

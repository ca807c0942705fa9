//! Claims and releases this node's address blocks. The node uses the `podCIDRs` of its Kubernetes Node if it has any,
//! and otherwise creates AddressBlock objects.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use serde_json::Value;
use tartan_api::verb::ReleasedBlock;
use tartan_decide::{Claim, Update};
use tartan_model::{Cidr, NetworkName, NodeId};
use tartan_objects::apiserver::{AddressBlock, AddressBlockSpec, KubeNode};
use tartan_store_kube::{KubeClient, KubeError};

use crate::cluster::ClusterEvent;
use crate::cluster::kube::connection::Connection;
use crate::cluster::kube::migration::Mirrors;
use crate::cluster::kube::nodes::AddressSources;
use crate::cluster::kube::{may_use_pod_cidrs, resources};
use crate::node::Identity;

/// Maximum time to wait for Kubernetes to assign `podCIDRs` in a new cluster, where no node has pod addresses yet. If
/// they are assigned later, the agent releases each block that it has claimed as soon as no pod uses it.
const POD_CIDR_TIMEOUT: Duration = Duration::from_secs(10);

/// A pending change to this node's blocks.
#[derive(Debug)]
pub(super) enum BlockTask {
    Claim(Claim),
    Release(NetworkName, Cidr),
    /// Write the node's current ID into a block that it claimed under a previous ID.
    Adopt(Box<AddressBlock>),
}

/// How this node obtains a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClaimMethod {
    /// The block is one of the Node's `podCIDRs`, so it already belongs to this node.
    TakeRange,
    /// Create an AddressBlock. If several nodes try, the first one gets the block.
    CreateBlock,
    /// Wait, because Kubernetes may still assign `podCIDRs` to the Node.
    Wait,
}

/// This node's address blocks, and the pending changes to them.
pub(super) struct Blocks {
    identity: Identity,
    pod_cidrs: Vec<Cidr>,
    /// The `podCIDRs` that this node uses as blocks.
    taken: BTreeSet<Cidr>,
    pub(super) starts_from_copy: bool,
    /// The UID of the first Node object that was reported.
    first_uid: Option<String>,
    /// True if the Node in the copy has been replaced since, so that another Node may have its ranges.
    is_copy_outdated: bool,
    /// How other nodes get their blocks.
    sources: AddressSources,
    /// The time at which the initial sync ended.
    synced: Option<Instant>,
    tasks: VecDeque<BlockTask>,
    /// True once the agent has reported that the Node has no `podCIDRs`.
    is_reported: bool,
    pub(super) ignores_pod_cidrs: bool,
    /// True while Calico takes blocks from the same pools.
    is_mirroring: bool,
    /// `None` until the mirrors have been compared with this node's blocks.
    mirrors: Option<Mirrors>,
}

impl Blocks {
    pub(super) fn new(identity: Identity) -> Blocks {
        Blocks {
            identity,
            pod_cidrs: Vec::new(),
            taken: BTreeSet::new(),
            starts_from_copy: false,
            first_uid: None,
            is_copy_outdated: false,
            sources: AddressSources::default(),
            synced: None,
            tasks: VecDeque::new(),
            is_reported: false,
            ignores_pod_cidrs: false,
            is_mirroring: false,
            mirrors: None,
        }
    }

    pub(super) fn taken(&self) -> &BTreeSet<Cidr> {
        &self.taken
    }

    /// Restores the `podCIDRs` in use from the NodeState that the previous agent published.
    pub(super) fn restore_taken(&mut self, ranges: &[Cidr]) {
        self.taken = ranges.iter().copied().collect();
        self.drop_outdated_ranges();
    }

    /// Records the Node's UID. Call this after [`Blocks::set_pod_cidrs`].
    pub(super) fn set_uid(&mut self, uid: &str) {
        let first = self.first_uid.get_or_insert_with(|| uid.into());
        self.is_copy_outdated = self.starts_from_copy && first.as_str() != uid;
        self.drop_outdated_ranges();
    }

    fn drop_outdated_ranges(&mut self) {
        if self.is_copy_outdated {
            self.taken.retain(|range| self.pod_cidrs.contains(range));
        }
    }

    pub(super) fn set_sources(&mut self, sources: AddressSources) {
        self.sources = sources;
    }

    pub(super) fn set_mirroring(&mut self, is_mirroring: bool) {
        self.is_mirroring = is_mirroring;
        self.mirrors = None;
    }

    /// Returns the blocks that Calico knows as this node's.
    pub(super) fn mirrored(&self) -> BTreeSet<Cidr> {
        self.mirrors.iter().flat_map(Mirrors::blocks).copied().collect()
    }

    /// Schedules a repair if the IPAMBlock of this name must be one of this node's mirrors.
    pub(super) fn check_mirror(&mut self, name: &str) {
        if self.mirrors.as_ref().is_some_and(|mirrors| mirrors.needs(name)) {
            self.mirrors = None;
        }
    }

    fn mirrors_of(&mut self, network: &NetworkName) -> Option<&mut Mirrors> {
        if may_use_pod_cidrs(network) { self.mirrors.as_mut() } else { None }
    }

    pub(super) fn note_sync(&mut self, now: Instant) {
        self.synced = Some(now);
    }

    pub(super) fn add(&mut self, task: BlockTask) {
        self.tasks.push_back(task);
    }

    /// Records the Node's `podCIDRs`. If they changed, cancels the pending claims for the network `default`, so that
    /// the agent chooses its blocks again with the new ranges.
    pub(super) fn set_pod_cidrs(&mut self, ranges: Vec<Cidr>, connection: &Connection) {
        if self.pod_cidrs == ranges {
            return;
        }
        self.pod_cidrs = ranges;
        self.tasks.retain(|task| match task {
            BlockTask::Claim(claim) if may_use_pod_cidrs(&claim.network) => {
                connection.report(ClusterEvent::ClaimAnswered(claim.clone()));
                false
            }
            _ => true,
        });
    }

    /// Returns the time at which [`Blocks::write`] next has work to do.
    pub(super) fn due(&self, now: Instant) -> Option<Instant> {
        let waits = |task: &BlockTask| matches!(task, BlockTask::Claim(claim) if self.method(claim, now) == ClaimMethod::Wait);
        if !self.tasks.iter().all(waits) {
            return Some(now);
        }
        let end = self.synced? + POD_CIDR_TIMEOUT;
        (!self.tasks.is_empty() && !self.is_reported).then_some(end)
    }

    fn method(&self, claim: &Claim, now: Instant) -> ClaimMethod {
        if self.ignores_pod_cidrs || !may_use_pod_cidrs(&claim.network) {
            return ClaimMethod::CreateBlock;
        }
        if self.pod_cidrs.contains(&claim.block) {
            return ClaimMethod::TakeRange;
        }
        let is_new = self.synced.is_none_or(|synced| now < synced + POD_CIDR_TIMEOUT) && !self.sources.blocks;
        let may_get_range = self.pod_cidrs.is_empty() && (self.sources.pod_cidrs || is_new);
        if may_get_range { ClaimMethod::Wait } else { ClaimMethod::CreateBlock }
    }

    /// Executes the pending tasks in order. Tasks that must wait for `podCIDRs` stay in the queue.
    pub(super) fn write(
        &mut self,
        client: &KubeClient,
        owner: &KubeNode,
        connection: &Connection,
        now: Instant,
    ) -> Result<(), KubeError> {
        if self.is_mirroring && self.mirrors.is_none() {
            let own =
                self.list_own(client)?.into_iter().filter(|block| may_use_pod_cidrs(&block.spec.network));
            self.mirrors =
                Some(Mirrors::sync(client, &owner.metadata, &own.map(|block| block.spec.cidr).collect())?);
        }
        let mut waiting = VecDeque::new();
        let outcome = loop {
            let Some(task) = self.tasks.pop_front() else { break Ok(()) };
            match self.execute(&task, client, owner, connection, now) {
                Ok(true) => {}
                Ok(false) => waiting.push_back(task),
                Err(error) => {
                    waiting.push_back(task);
                    break Err(error);
                }
            }
        };
        let is_late =
            !waiting.is_empty() && self.synced.is_some_and(|synced| now >= synced + POD_CIDR_TIMEOUT);
        if outcome.is_ok() && is_late && !std::mem::replace(&mut self.is_reported, true) {
            let name = &self.identity.name;
            connection.report(ClusterEvent::Rejected(format!(
                "Node {name} has no podCIDRs, unlike other Nodes: its pods get no addresses until podCIDRs \
                 are set; see kubectl describe node {name}"
            )));
        }
        waiting.append(&mut self.tasks);
        self.tasks = waiting;
        outcome
    }

    /// Executes one task. Returns false if the task must wait for `podCIDRs`.
    fn execute(
        &mut self,
        task: &BlockTask,
        client: &KubeClient,
        owner: &KubeNode,
        connection: &Connection,
        now: Instant,
    ) -> Result<bool, KubeError> {
        let report = |update| connection.report(ClusterEvent::Update(update));
        match task {
            BlockTask::Claim(claim) => {
                let Claim { network, block } = claim;
                let holder = match self.method(claim, now) {
                    ClaimMethod::Wait => return Ok(false),
                    ClaimMethod::TakeRange => {
                        self.taken.insert(*block);
                        Some(self.identity.id)
                    }
                    ClaimMethod::CreateBlock => self.create_with_mirror(client, owner, claim)?,
                };
                // If Calico has the block, the watch reports its owner.
                if holder.is_some() || !self.is_mirroring {
                    report(Update::Block(network.clone(), *block, holder));
                }
                if holder != Some(self.identity.id) {
                    report(Update::ClaimLost(network.clone()));
                }
                connection.report(ClusterEvent::ClaimAnswered(claim.clone()));
            }
            BlockTask::Release(network, block) => {
                // Report the release now instead of waiting for the watch. Otherwise pods could still get addresses
                // from the block in the meantime.
                let is_released = self.release(client, network, *block)?;
                if let Some(mirrors) = self.mirrors_of(network) {
                    mirrors.delete(client, &owner.metadata, *block)?;
                }
                let outcome = if is_released { Update::Returned } else { Update::NotReturned };
                report(outcome(network.clone(), *block));
            }
            BlockTask::Adopt(block) => {
                let Identity { id, name, .. } = &self.identity;
                let spec = AddressBlockSpec { node: *id, node_name: name.clone(), ..block.spec.clone() };
                let object = AddressBlock::new(&owner.metadata, spec);
                client.apply(&resources::address_blocks(), &object.metadata.name, &object)?;
            }
        }
        Ok(true)
    }

    /// Claims a block from Calico, if that is necessary, and then from the other agents. Returns its owner, if known.
    fn create_with_mirror(
        &mut self,
        client: &KubeClient,
        owner: &KubeNode,
        claim: &Claim,
    ) -> Result<Option<NodeId>, KubeError> {
        if let Some(mirrors) = self.mirrors_of(&claim.network)
            && !mirrors.create(client, &owner.metadata, claim.block)?
        {
            return Ok(None);
        }
        let holder = self.create(client, owner, claim)?;
        if holder != Some(self.identity.id)
            && let Some(mirrors) = self.mirrors_of(&claim.network)
        {
            mirrors.delete(client, &owner.metadata, claim.block)?;
        }
        Ok(holder)
    }

    /// Tries to create an AddressBlock. Returns the node that owns the block afterwards.
    fn create(
        &self,
        client: &KubeClient,
        owner: &KubeNode,
        Claim { network, block }: &Claim,
    ) -> Result<Option<NodeId>, KubeError> {
        let Identity { id, name, .. } = &self.identity;
        let spec =
            AddressBlockSpec { network: network.clone(), cidr: *block, node: *id, node_name: name.clone() };
        let (resource, object) = (resources::address_blocks(), AddressBlock::new(&owner.metadata, spec));
        if client.create(&resource, &object)? {
            return Ok(Some(*id));
        }
        // The block exists already. It may belong to this node, if the response to an earlier attempt was lost.
        let found: Option<AddressBlock> = client.get(&resource, &object.metadata.name)?;
        Ok(found.map(|found| found.spec.node))
    }

    /// Releases a block. Returns false if it belongs to another node.
    fn release(
        &mut self,
        client: &KubeClient,
        network: &NetworkName,
        block: Cidr,
    ) -> Result<bool, KubeError> {
        if may_use_pod_cidrs(network) && self.taken.remove(&block) {
            return Ok(true);
        }
        let (resource, name) = (resources::address_blocks(), AddressBlock::name(network, &block));
        let Some(found) = client.get::<AddressBlock>(&resource, &name)? else { return Ok(true) };
        Ok(found.spec.node == self.identity.id
            && client.delete(&resource, &name, Some(&found.metadata.uid))?)
    }

    fn list_own(&self, client: &KubeClient) -> Result<Vec<AddressBlock>, KubeError> {
        let all = client.list::<Value>(&resources::address_blocks())?.into_iter();
        let Identity { id, name, .. } = &self.identity;
        let is_own = |block: &AddressBlock| block.spec.node == *id || block.spec.node_name == *name;
        Ok(all.filter_map(|value| serde_json::from_value(value).ok()).filter(is_own).collect())
    }

    /// Deletes all of this node's AddressBlocks, and returns their networks and ranges.
    pub(super) fn delete_all(&self, client: &KubeClient) -> Result<Vec<ReleasedBlock>, KubeError> {
        let mut deleted = Vec::new();
        for AddressBlock { metadata, spec, .. } in self.list_own(client)? {
            client.delete(&resources::address_blocks(), &metadata.name, Some(&metadata.uid))?;
            deleted.push(ReleasedBlock { network: spec.network, block: spec.cidr });
        }
        Ok(deleted)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;
    use crate::cluster::EventSink;
    use crate::machine::Fingerprint;

    fn blocks() -> Blocks {
        Blocks::new(Identity {
            id: NodeId::from_bytes([1; 16]),
            name: "n1".parse().unwrap(),
            machine: Fingerprint::default(),
            is_original: true,
            is_renamed: false,
        })
    }

    fn claim_in(network: &str) -> Claim {
        Claim { network: network.parse().unwrap(), block: "10.244.3.0/24".parse().unwrap() }
    }

    #[test]
    fn a_claim_waits_while_kubernetes_may_assign_pod_cidrs() {
        let (mut blocks, start) = (blocks(), Instant::now());
        blocks.note_sync(start);
        let later = start + POD_CIDR_TIMEOUT;
        let claim = claim_in("default");
        assert_eq!(blocks.method(&claim, start), ClaimMethod::Wait);
        assert_eq!(blocks.method(&claim, later), ClaimMethod::CreateBlock);
        blocks.set_sources(AddressSources { pod_cidrs: false, blocks: true });
        assert_eq!(blocks.method(&claim, start), ClaimMethod::CreateBlock, "others claim blocks");
        blocks.set_sources(AddressSources { pod_cidrs: true, blocks: true });
        assert_eq!(blocks.method(&claim, later), ClaimMethod::Wait, "others have ranges");
        assert_eq!(
            blocks.method(&claim_in("storage"), start),
            ClaimMethod::CreateBlock,
            "the cluster knows one network only"
        );
    }

    #[test]
    fn a_saved_range_is_not_published_for_a_new_node_object() {
        let ranges: [Cidr; 1] = ["10.244.3.0/24".parse().unwrap()];
        let mut blocks = Blocks { starts_from_copy: true, ..blocks() };
        blocks.set_uid("old");
        blocks.restore_taken(&ranges);
        assert_eq!(blocks.taken().len(), 1);
        blocks.set_uid("new");
        assert!(blocks.taken().is_empty());
        // The copy's NodeState may also arrive after the new Node.
        blocks.restore_taken(&ranges);
        assert!(blocks.taken().is_empty());
    }

    #[test]
    fn a_waiting_claim_ends_when_pod_cidrs_are_assigned() {
        let (mut blocks, start) = (blocks(), Instant::now());
        blocks.note_sync(start);
        let (report, events) = channel();
        let connection = Connection::new(EventSink::new(move |event| report.send(event).is_ok()));
        blocks.add(BlockTask::Claim(claim_in("default")));
        assert_eq!(blocks.due(start), Some(start + POD_CIDR_TIMEOUT));
        blocks.set_pod_cidrs(vec!["10.244.3.0/24".parse().unwrap()], &connection);
        let answered = events.try_iter().next();
        assert!(
            matches!(answered, Some(ClusterEvent::ClaimAnswered(answered)) if answered == claim_in("default"))
        );
        assert_eq!(blocks.method(&claim_in("default"), start), ClaimMethod::TakeRange);
        assert_eq!(blocks.due(start), None);
    }
}

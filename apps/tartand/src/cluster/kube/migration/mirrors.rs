//! Records this node's blocks in Calico's IPAMBlocks. Only one node can create a block's object, so the two networks never claim
//! the same block.

use std::collections::BTreeSet;

use tartan_model::Cidr;
use tartan_objects::apiserver::{IpamBlock, KubeMeta};
use tartan_store_kube::{KubeClient, KubeError};

use crate::cluster::kube::resources;

/// The mirrors of this node's blocks.
#[derive(Default)]
pub(crate) struct Mirrors {
    blocks: BTreeSet<Cidr>,
    /// The blocks of this node that Calico took while their mirrors were missing. They belong to Calico's node until it releases them.
    lost: BTreeSet<Cidr>,
}

impl Mirrors {
    /// Creates or repairs the mirrors of a Node's blocks, and deletes its other mirrors.
    pub(crate) fn sync(
        client: &KubeClient,
        node: &KubeMeta,
        own: &BTreeSet<Cidr>,
    ) -> Result<Mirrors, KubeError> {
        let mut mirrors = Mirrors::default();
        for found in client.list::<IpamBlock>(&resources::ipam_blocks())? {
            if is_own(&found, node) && !own.contains(&found.cidr()) {
                mirrors.delete(client, node, found.cidr())?;
            }
        }
        for block in own {
            refill(client, node, *block)?;
            if !mirrors.create(client, node, *block)? {
                mirrors.lost.insert(*block);
            }
        }
        Ok(mirrors)
    }

    pub(crate) fn blocks(&self) -> &BTreeSet<Cidr> {
        &self.blocks
    }

    /// Returns true if the IPAMBlock of this name records one of this node's blocks.
    pub(crate) fn needs(&self, name: &str) -> bool {
        self.blocks.union(&self.lost).any(|block| IpamBlock::name(*block) == name)
    }

    /// Creates a block's mirror. Returns false if another node, or Calico itself, has the block.
    pub(crate) fn create(
        &mut self,
        client: &KubeClient,
        node: &KubeMeta,
        block: Cidr,
    ) -> Result<bool, KubeError> {
        // No IPPool has such blocks, so the range is outside Calico's pools.
        if block.size() > IpamBlock::MAX_SIZE {
            return Ok(true);
        }
        let is_new = client.create(&resources::ipam_blocks(), &IpamBlock::mirror(node, block))?;
        if !is_new && find_own(client, node, block)?.is_none() {
            return Ok(false);
        }
        client.create(&resources::block_affinities(), &IpamBlock::mirror_affinity(node, block))?;
        self.blocks.insert(block);
        Ok(true)
    }

    pub(crate) fn delete(
        &mut self,
        client: &KubeClient,
        node: &KubeMeta,
        block: Cidr,
    ) -> Result<(), KubeError> {
        if let Some(found) = find_own(client, node, block)? {
            client.delete(
                &resources::block_affinities(),
                &IpamBlock::affinity_name(&node.name, block),
                None,
            )?;
            client.delete(&resources::ipam_blocks(), &found.metadata.name, Some(&found.metadata.uid))?;
        }
        self.blocks.remove(&block);
        self.lost.remove(&block);
        Ok(())
    }
}

/// Undoes `calicoctl ipam release`, which treats a mirror's unused addresses as leaked.
fn refill(client: &KubeClient, node: &KubeMeta, block: Cidr) -> Result<(), KubeError> {
    let name = IpamBlock::name(block);
    while let Some(found) = client.get(&resources::ipam_blocks(), &name)? {
        let Some(full) = IpamBlock::refilled(found, &node.name) else { break };
        if client.replace(&resources::ipam_blocks(), &name, &full)? {
            break;
        }
    }
    Ok(())
}

fn find_own(client: &KubeClient, node: &KubeMeta, block: Cidr) -> Result<Option<IpamBlock>, KubeError> {
    let found = client.get(&resources::ipam_blocks(), &IpamBlock::name(block))?;
    Ok(found.filter(|found| is_own(found, node)))
}

fn is_own(block: &IpamBlock, node: &KubeMeta) -> bool {
    block.is_mirror() && block.node() == Some(&node.name)
}

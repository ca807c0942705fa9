//! Shares the pod network with nodes that still run flannel, Canal or Calico (docs/decisions/0048-live-migration.md).

mod calico;
mod flannel;
mod mirrors;
mod nodes;
mod peer;
mod pods;
mod sharing;
mod watch;

pub(super) use mirrors::Mirrors;
pub(super) use peer::Peer;
pub(super) use pods::AttachedPod;
pub(super) use sharing::Sharing;
pub(super) use watch::Watch;

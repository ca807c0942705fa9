//! Adds conntrack entries for TCP connections that were opened before policy enforcement began.
//!
//! The kernel tracks no connections until then, and cannot tell client from server by a packet in mid-stream. This
//! includes the node's own connections, such as SSH sessions, once a policy applies to the node's interfaces.

use std::os::fd::AsFd;

use tartan_dataplane::policy::PolicyKey;
use tracing::{info, warn};

use crate::kernel::{KernelSync, NodeKernel};
use crate::pods::recreate::open_pod_netns;
use crate::state::NodeState;

/// Adds the TCP connections of this node and its pods to conntrack, unless policies are already enforced.
pub(super) fn track_existing(state: &NodeState, kernel: &mut KernelSync<impl NodeKernel>) {
    if kernel.view().observed().rows.policy(PolicyKey::Table).is_some() {
        return;
    }
    let pods = state.world().workloads.endpoints().map(|attached| &attached.endpoint);
    let mut connections: Vec<_> = pods
        .filter_map(|pod| {
            let netns = open_pod_netns(pod, kernel.kernel_ref()).ok()?;
            let found = kernel.kernel_ref().tcp_connections(netns.as_fd());
            found.inspect_err(|error| warn!("pod {}: cannot list its connections: {error}", pod.pod)).ok()
        })
        .flatten()
        .collect();
    match kernel.kernel_ref().own_tcp_connections() {
        Ok(own) => connections.extend(own),
        Err(error) => warn!("cannot list the node's own connections: {error}"),
    }
    // A connection within this node is listed by both ends. The kernel keeps the first entry, so sort those whose
    // direction is certain first.
    connections.sort_by_key(|connection| !connection.is_certain);
    match kernel.kernel().track(&connections) {
        Ok(0) => {}
        Ok(count) => info!(
            "{count} connections were opened before policies were enforced; policies now apply to them, too"
        ),
        Err(error) => {
            warn!(
                "policies may confuse client and server of connections that were opened before enforcement began: {error}"
            )
        }
    }
}

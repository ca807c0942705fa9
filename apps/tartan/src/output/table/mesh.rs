//! Tables of the mesh's members and of MAC addresses.

use tartan_api::mesh::{MeshMemberRow, MeshStatus};
use tartan_api::verb::MacRow;

use super::{Rows, flowed, render, some};

impl Rows for MeshMemberRow {
    const HEADER: &[&str] = &["NODE", "STATE", "SINCE", "ADDRESS", "BLOCKS", "IN USE", "WHAT TO DO"];
    const NOTES: &[&str] = &["WHAT TO DO"];
    const PLURAL: &str = "nodes";
    fn cells(&self) -> Vec<String> {
        vec![
            self.node.to_string(),
            self.state.as_str().into(),
            some(Some(&self.since).filter(|since| !since.is_empty())),
            some(self.address)
                + &self.behind_nat.map(|nat| format!(" behind NAT at {nat}")).unwrap_or_default(),
            self.owned.to_string(),
            self.in_use.to_string(),
            some(self.advice.as_ref()),
        ]
    }
}

impl Rows for MacRow {
    const HEADER: &[&str] = &["MAC", "NODE", "POD", "SINCE"];
    const PLURAL: &str = "MAC addresses on a cluster-wide segment";
    fn cells(&self) -> Vec<String> {
        vec![self.mac.to_string(), self.node.clone(), some(self.pod.as_ref()), some(self.since.as_ref())]
    }
}

/// Formats a one-line summary of the mesh, followed by the table of its nodes.
pub(crate) fn mesh(status: &MeshStatus) -> String {
    let MeshStatus { mesh, founder, founded, members } = status;
    flowed(&format!("mesh {mesh}, created by {founder} at {founded}\n")) + &render(members)
}

//! The interface to the network that a migration replaces.

use std::fmt;
use std::net::IpAddr;

use anyhow::Result;
use serde_json::Value;
use tartan_model::{Cidr, Family};
use tartan_objects::network::Network;

use super::daemon_set::DaemonSet;
use crate::client::kubectl::Kubectl;

/// The results of the checks before a move.
#[derive(Debug, Default)]
pub(super) struct Findings {
    /// The reasons to refuse the move.
    pub(super) problems: Vec<String>,
    /// Warnings to show before the user confirms the move.
    pub(super) warnings: Vec<String>,
}

/// An installation of flannel, Canal or Calico. It displays as the product's name.
pub(super) trait Previous: fmt::Display {
    fn daemon_set(&self) -> &DaemonSet;

    /// Returns the ranges of its pods.
    fn ranges(&self) -> Vec<Cidr>;

    /// Returns the ranges that BIRD routes, or `None` if the nodes run no BIRD.
    fn bird_ranges(&self) -> Option<Vec<Cidr>> {
        None
    }

    /// Returns the name of its VXLAN device, if it has one for this family.
    fn tunnel_name(&self, family: Family) -> Option<String>;

    /// Returns the underlay address that a Node's annotations give this network, if they describe the node at all.
    fn underlay_address(&self, node: &Value) -> Option<IpAddr>;

    /// Returns the addresses of a Node's tunnel devices, whichever network it runs.
    fn tunnel_addresses(&self, node: &Value) -> Vec<IpAddr>;

    /// Returns the flags of `tartan manifest` that create a compatible network.
    fn manifest_flags(&self) -> String;

    /// Returns the settings of Tartan's network that would break traffic between the two networks, or disable policies.
    fn differences(&self, tartan: &Network, is_undo: bool) -> Vec<&'static str>;

    /// Reports the parts of this installation that Tartan cannot work beside.
    fn check(&self, cluster: &Kubectl, findings: &mut Findings) -> Result<()>;

    /// Fails if a node that changes its network would get no addresses.
    fn check_room(&self, _: &Kubectl, _node: &Value) -> Result<()> {
        Ok(())
    }

    /// Gives agents what they need to work beside this network.
    fn prepare(&self, _: &Kubectl) -> Result<()> {
        Ok(())
    }

    /// Fails while this network could assign addresses that Tartan uses.
    fn check_records(&self, _: &Kubectl) -> Result<()> {
        Ok(())
    }

    /// Releases the addresses that a node had before its move, in either direction.
    fn release_addresses(&self, _: &Kubectl, _node: &str) -> Result<()> {
        Ok(())
    }

    /// Returns the names that its manifests give to workloads, ConfigMaps and RBAC objects.
    fn component_names(&self) -> Vec<&str>;
}

/// Returns the keys of the settings that differ.
pub(super) fn differing<const N: usize>(settings: [(bool, &'static str); N]) -> Vec<&'static str> {
    settings.into_iter().filter(|(differs, _)| *differs).map(|(_, key)| key).collect()
}

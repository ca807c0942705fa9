//! Pods that run on this node by the cluster's word. One may have lost its interface, if Tartan was removed from the node and came
//! back. Services still lead to its address.

use std::net::IpAddr;

use tartan_model::{Cidr, PodName};

use crate::workloads::put;
use crate::{Effects, World};

impl World {
    pub(crate) fn learn_running(&mut self, pod: PodName, addresses: Vec<IpAddr>) -> Effects {
        put(&mut self.running, pod, Some(addresses).filter(|addresses| !addresses.is_empty()));
        // Only the choice of the next address depends on it.
        Effects::default()
    }

    /// The addresses of such pods, which others get only when there is no other one left.
    pub(crate) fn running_addresses(&self) -> impl Iterator<Item = Cidr> {
        self.running.values().flatten().map(|address| Cidr::host(*address))
    }

    /// Pods that run on this node with an address of a network, and without an interface in any.
    pub fn pods_without_interface(&self) -> impl Iterator<Item = &PodName> {
        let is_in_network = move |address: &IpAddr| self.network_with(*address).is_some();
        let has_interface =
            move |pod: &PodName| self.endpoints.values().any(|attached| attached.endpoint.pod == *pod);
        let pods = self.running.iter().filter(move |(_, addresses)| addresses.iter().any(is_in_network));
        pods.map(|(pod, _)| pod).filter(move |pod| !has_interface(pod))
    }
}

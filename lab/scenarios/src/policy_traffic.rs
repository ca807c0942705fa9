//! Tests policies with real packets: pods, nodes and an outside host listen on a set of ports, and try to reach each other.

mod listeners;
mod messages;
pub mod questions;

use std::net::IpAddr;
use std::os::fd::OwnedFd;

use tartan_model::Family;
use tartan_oracle::cases::world::{self, NODES};

pub use listeners::Listeners;

/// A pod, node or outside host that sends and receives test traffic.
pub struct Place {
    /// The name by which test cases refer to this place.
    pub name: String,
    pub netns: OwnedFd,
    /// The addresses to listen on: IPv4 and then IPv6, or a single address that is used for both families.
    pub addresses: Vec<IpAddr>,
    /// The source addresses that pods on other nodes see, in the same order as `addresses`. A node uses its tunnel address.
    pub known_as: Vec<IpAddr>,
}

impl Place {
    pub fn address(&self, family: Family) -> IpAddr {
        of_family(&self.addresses, family)
    }

    pub fn known_as(&self, family: Family) -> IpAddr {
        of_family(&self.known_as, family)
    }

    pub fn is_pod(&self) -> bool {
        self.name.contains('/')
    }

    /// Returns the name of this node or of this pod's node, or `None` for an outside host.
    pub fn node(&self) -> Option<&'static str> {
        match self.name.split_once('/') {
            Some((_, pod)) => Some(world::node_of(pod)),
            None => NODES.into_iter().find(|node| self.name == format!("node:{node}")),
        }
    }
}

fn of_family(addresses: &[IpAddr], family: Family) -> IpAddr {
    *addresses.get(usize::from(family == Family::Ipv6)).unwrap_or(&addresses[0])
}

//! Services and their endpoints, in Kubernetes and outside it. This crate does no I/O.
//!
//! A [`Catalog`] holds [`Service`]s and their [`EndpointSlice`]s. A [`ServiceProxy`] derives from it how one node treats each
//! frontend. [`assignment`] and [`load_balancer`] choose addresses and ports, and [`election`] chooses the node that
//! answers ARP and NDP for an address. [`node_ports`] decides which ports other programs keep. [`affinity`] and
//! [`stale_flows`] decide what the kernel must forget when an endpoint goes away.

pub mod affinity;
pub mod assignment;
mod catalog;
pub mod election;
#[cfg(test)]
mod fixtures;
mod infrastructure;
pub mod labels;
pub mod load_balancer;
pub mod node_ports;
mod proxy;
mod selection;
mod service;
mod slice;
pub mod stale_flows;

pub use catalog::Catalog;
pub use infrastructure::Infrastructure;
pub use proxy::{Conflict, NodeSettings, ServiceProxy};
pub use selection::{Target, targets, why_unserved};
pub use service::{Exposure, Ingress, Service};
pub use slice::{Endpoint, EndpointGroup, EndpointPort, EndpointSlice, Readiness};

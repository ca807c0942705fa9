//! Service meshes: proxies that check requests, and Istio's sidecars, tunnels and waypoints.
//!
//! In Istio's ambient mode, connections to all ports of a pod travel in a *tunnel* to port 15008. A *waypoint* is a proxy
//! in a pod of its own, which receives such tunnels on behalf of other pods and opens new ones to them.

pub(crate) mod asking;
pub(crate) mod authorization;
pub(crate) mod detour;
pub(crate) mod detour_journey;
pub(crate) mod exit;
pub(crate) mod guard;
pub(crate) mod hazards;
pub(crate) mod journey;
pub(crate) mod optimistic;
pub(crate) mod pod_policies;
pub(crate) mod ports;
pub(crate) mod restoring;
pub(crate) mod role;
pub(crate) mod route;
pub(crate) mod routing;
mod visibility;
pub(crate) mod waypoint;

pub use journey::Journey;
pub use route::{Addressing, Route, Transport};

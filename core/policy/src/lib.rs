//! Who may talk to whom: policies over labelled endpoints become verdicts.
//!
//! A [`Rulebook`] holds the objects of every language: Kubernetes' NetworkPolicy and ClusterNetworkPolicy, Calico's, and Istio's
//! AuthorizationPolicy. All become the internal [`form`]. Its [`Engine`] keeps what they come to up to date: each local endpoint
//! has an identity in each direction, an identity tells remotes by port, and remotes judge addresses.
//!
//! Rules may ask for what only a proxy can see. The kernel lets pass what some call could be allowed for, and [`calls`] are the
//! rules by which the proxy's questions are answered.

mod address_sets;
pub mod analysis;
mod authorization;
mod calico;
pub mod call;
pub mod calls;
mod cluster_policy;
mod definition;
mod engine;
pub mod explain;
mod flow;
pub mod form;
mod identity;
mod index;
mod kubernetes;
mod labels;
mod network_sets;
mod occupant;
mod peer_set;
mod ports;
mod ranges;
mod rulebook;
mod services;
mod slab;
mod stable_id;
mod walk;
mod waypoint;

pub use engine::{
    Changes, DEFAULT_ALLOW, Engine, HostIdentity, Identity, IdentityId, Key, PeerSetId, PortClass,
};
pub use peer_set::{JudgedRange, PeerSetView, PeerTier};
pub use rulebook::{Remark, Rulebook, Touched, Traits, host_endpoint};
pub use tartan_selector::{Labels, MAX_LENGTH, Selector, SelectorError};

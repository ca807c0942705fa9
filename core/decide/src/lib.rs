//! Decides what this node's kernel should contain. This crate does no I/O.
//!
//! 1. [`World::apply`] takes an [`Update`], such as a new node or a CNI request, and returns the [`Scope`]s that it affects.
//! 2. [`World::decide`] computes the [`Decision`] for one scope: the desired state, and what to write to the cluster's store.
//! 3. [`lower`] turns the desired state into rows, which are kernel objects as values.
//!
//! The [`World`] consists of parts with private fields. The functions in [`query`] only read it.
//!
//! Terms used throughout the crate:
//! - *Store*: where the cluster keeps its shared state (Kubernetes, etcd, SQLite or a gossip mesh).
//! - *Journal*: the agent's local database, which survives a restart.
//! - *Uplink*: the interface that leads to other nodes. The *underlay* is the network behind it.
//! - *Pool* and *block*: a network's address range, and the part of it that one node owns.
//! - *Sleeve*: the agent's userspace UDP tunnel, an alternative to the kernel's VXLAN.
//! - *Segment*: a bridged network that forms one Ethernet segment across all nodes.
//! - A node *serves* a network unless the network has a [`Conflict`].

mod addresses;
mod apply;
mod bgp;
mod choice;
mod condition;
mod containers;
mod decide;
mod dns;
mod gateways;
mod ipam;
mod local;
mod lookups;
mod lower;
mod maps;
mod networks;
mod objects;
mod open_store;
mod paths;
mod peers;
mod policy;
pub mod query;
mod refused;
mod scope;
mod segment;
mod services;
mod update;
mod workloads;
mod world;

pub use bgp::gaps::SessionGap;
pub use bgp::{BgpPeer, LearnedRouteContext};
pub use choice::{
    Bridge, Choice, Claim, Decision, EndpointChoice, NetworkChoice, NodeChoice, PeerChoice, PeerRoutes,
    PeerStations, PodNetwork, RetriedPath, SegmentChoice,
};
pub use condition::Condition;
pub use dns::AddressOwner;
pub use gateways::class::Translation;
pub use gateways::{GatewayUpdate, Gateways};
pub use ipam::blocks::{NoFreeBlock, PoolBlocks};
pub use ipam::previous::PreviousAddresses;
pub use ipam::request::{AddressRequest, Reservation};
pub use ipam::state::{AddressInBlock, Allocations, Loan};
pub use local::LocalNode;
pub use lookups::{LookupHandle, Lookups};
pub use lower::endpoint::rows_inside_pod;
pub use lower::{GATEWAY_IPV4, GATEWAY_IPV6, is_learned, is_retried, lower};
pub use networks::conflict::{Conflict, MAX_POOLS};
pub use networks::egress::EgressRules;
pub use networks::state::Networks;
pub use objects::Objects;
pub use paths::encryption::PeerEncryption;
pub use paths::sleeve_setup::{SleevePeer, SleeveSetup};
pub use peers::Peers;
pub use policy::state::PolicyState;
pub use query::check::ObservedRows;
pub use query::denials::{Denials, MAX_DENIALS, MAX_DENIALS_PER_SOURCE};
pub use query::explain::routing::RoutingState;
pub use query::forecast::Forecast;
pub use query::outages::{Evidence, NetworkChange, NodeFacts, PathRequirement};
pub use query::proxy::{AnswerLifetime, ProxyAnswer, ProxyQuestion, RefusedRequest};
pub use query::report::ProbeSummary;
pub use query::resolve::ExplainError;
pub use refused::Refused;
pub use scope::Scope;
pub use segment::Station;
pub use services::{ServiceSettings, ServiceUpdate, Services};
pub use tartan_ipam::capacity;
pub use tartan_model::Names;
pub use tartan_paths::{Carrier, PathState, Reason};
pub use tartan_policy::CacheInvalidation;
pub use tartan_policy::explain::Step;
pub use tartan_policy::request::{NormalizedRequest, ProxyRequest};
pub use tartan_policy::request_rules::RequestRules;
pub use update::{Attach, Description, Effects, Record, Update};
pub use workloads::state::{Attached, Phase, RemoteEndpoint, Workloads};
pub use world::World;

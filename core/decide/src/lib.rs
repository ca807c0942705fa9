//! The one decision: what this node knows ([`World`]), how it comes to know it ([`World::apply`]), what follows
//! from it ([`World::decide`]) and what that means for the kernel ([`lower`]).
#![allow(missing_docs, reason = "items whose name says everything have no comment")]

mod aliases;
mod attach;
mod bandwidth;
mod bgp;
mod blocks;
mod calls;
mod check;
mod choice;
mod condition;
mod conflict;
mod containers;
mod decide;
mod denials;
mod egress;
mod ends;
mod explain;
mod fact;
mod forecast;
mod holder;
mod hosts;
mod judge;
mod learn;
mod lower;
mod objects;
mod open;
mod paths;
mod places;
mod pools;
mod probe_targets;
mod proxies;
mod remarks;
mod report;
mod request;
mod running;
mod segment;
mod sleeve;
mod survey;
mod workloads;
mod world;

pub use bgp::{BgpPeer, RouteFacts, SessionGap};
pub use blocks::{NoFreeBlock, PoolBlocks, ReleasedAddress};
pub use calls::{Lasts, ProxyAnswer, ProxyQuestion, RefusedCall};
pub use check::{Sides, differences};
pub use choice::{
    Bridge, Choice, Claim, Decision, EndpointChoice, NetworkChoice, NodeChoice, PeerChoice, PeerRoutes,
    PeerStations, PodNetwork, RetriedPath, SegmentChoice,
};
pub use condition::Condition;
pub use conflict::{Conflict, MOST_POOLS};
pub use containers::{Description, Reservation};
pub use denials::{Denials, MOST_DENIALS, MOST_DENIALS_OF_ONE};
pub use egress::EgressRules;
pub use explain::{Unexplained, Ways};
pub use fact::{Attach, Effects, Record, Refused, Update};
pub use forecast::Forecast;
pub use lower::{GATEWAY_IPV4, GATEWAY_IPV6, inside, is_learned, is_retried, lower};
pub use objects::Objects;
pub use paths::Seal;
pub use report::{Probed, added, report_route, worst};
pub use request::AddressRequest;
pub use segment::{Loan, Station};
pub use sleeve::{SleevePeer, SleeveSetup};
pub use tartan_ipam::capacity;
pub use tartan_model::Names;
pub use tartan_paths::PathState;
pub use tartan_policy::Touched;
pub use tartan_policy::call::{Call, HttpCall};
pub use tartan_policy::calls::Calls;
pub use tartan_policy::explain::Step;
pub use workloads::RemoteEndpoint;
pub use world::{Attached, Phase, Scope, World};

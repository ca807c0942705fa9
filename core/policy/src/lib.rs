//! Compiles network policies into the lookup tables that give each connection its verdict.
//!
//! # Input
//!
//! A [`Rulebook`] receives policy objects (Kubernetes NetworkPolicy and ClusterNetworkPolicy, Calico's policies, and
//! Istio AuthorizationPolicy) and the things that they select: endpoints (pods and host endpoints), namespaces, service
//! accounts, network sets and Services. It translates every policy into one internal representation, [`form`], and
//! passes it to its [`Engine`].
//!
//! # Output
//!
//! The engine compiles the policies into two levels of tables. A connection is looked up first by port, then by the
//! address of the *peer*, which is the other end of the connection:
//!
//! ```text
//! endpoint + direction  ->  identity
//! identity + protocol + ports  ->  port class  ->  peer set
//! peer set + peer's address  ->  verdict
//! ```
//!
//! - An **identity** ([`Identity`]) is the compiled form of all policies that apply to an endpoint in one direction
//!   (ingress or egress). Endpoints with the same compiled policies share one identity. If no policy applies to a
//!   pod in a direction, the pod has no identity for that direction and the traffic is allowed. Unlike in Cilium, an
//!   identity does not stand for a set of labels.
//! - A **port class** ([`PortClass`]) is a range of ports of one protocol to which the same rules apply. An identity
//!   has a list of port classes, each with a peer set, and a default peer set for all other traffic.
//! - A **peer set** ([`PeerSetView`]) maps the peer's address to a verdict. It has defaults by address range, and an
//!   *entry* for each pod address whose verdict differs from these defaults. Identities share equal peer sets.
//! - An **address set** holds the addresses of the network sets that a rule selects. Peer sets refer to it by ID, so
//!   that a large network set is not copied into each of them.
//! - A **name set** holds the DNS names that a rule allows. The agent learns their addresses for each pod.
//!
//! For example, the policy "web pods accept TCP port 80 from frontend pods" gives all web pods one ingress identity.
//! That identity has one port class, TCP 80, whose peer set has an "allow" entry for each frontend pod and denies other
//! addresses. The identity's default peer set denies everything.
//!
//! The compiler is incremental. Updates produce [`Changes`], the keys of the table entries that the caller must
//! read again. This crate does no I/O: other crates turn the tables into nftables chains, maps and sets.
//!
//! # Requests and explanations
//!
//! Rules can also match on HTTP requests and client certificates, which only a proxy such as Envoy can see. If the
//! server has such a proxy, the kernel allows a connection if at least one request on it could be allowed. The proxy
//! then sends the agent an authorization check for each request, which the agent answers with the rules in [`request_rules`].
//!
//! [`explain`] reports which rules decide a given connection. [`analysis`] examines the policies as a whole.

mod address_sets;
pub mod analysis;
mod calico;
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
pub mod mesh;
mod mismatch;
mod names;
mod network_sets;
mod occupant;
mod peer_set;
mod ports;
mod ranges;
pub mod request;
pub mod request_rules;
mod rule_matcher;
mod rulebook;
mod selector_words;
mod services;
mod slab;
mod stable_id;

pub use engine::{
    Changes, DEFAULT_ALLOW, Engine, HostIdentity, Identity, IdentityId, Key, PeerSetId, PortClass,
};
pub use labels::PodLabels;
pub use peer_set::{PeerLookup, PeerSetView, PeerTier, RangeVerdict};
pub use rulebook::{
    AddressSignature, CacheInvalidation, EndpointSignature, MatchCriteria, PolicyWarning, Rulebook,
    host_endpoint,
};
pub use tartan_selector::{Labels, MAX_LENGTH, Selector, SelectorError};

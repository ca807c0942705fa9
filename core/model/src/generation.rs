//! The generations of agents. A generation is the version number of the object kinds and features that a release supports.

/// The generation of this release. Each node publishes it.
pub const KNOWN_KINDS: u32 = 15;

/// The first generation that enforces policies in a `flannel` network without the key `policy`.
pub const POLICY_ON_DEMAND: u32 = 15;

/// The first generation that reads `excludedDestinations` of an EgressGateway.
pub const EXCLUDED_DESTINATIONS: u32 = 15;

/// The generation of the previous release, the oldest that may share a cluster with this one.
pub const OLDEST_PEER: u32 = 14;

//! The basic data types of Tartan. Each value is validated once, when input is parsed, and is valid from then on.
//!
//! This crate does no I/O and contains no decision logic.

mod address;
mod bandwidth;
mod condition;
mod container;
mod domain;
mod encryption;
mod generation;
mod health;
mod host_port;
mod interfaces;
mod loans;
mod name;
mod names;
mod node;
mod node_labels;
mod order;
mod pool;
mod previous_network;
mod protocol;
mod service_role;
mod sleeve;
mod uplink;
mod verdict;
mod wireguard;

pub use address::{AddressError, Cidr, Family, InterfaceAddress, Mac, Mtu, Port, Vni};
pub use bandwidth::{Bandwidth, RateLimit};
pub use condition::{Code, Severity};
pub use container::{Container, MAX_EXTRA_ADDRESSES, MAX_NAMES, NAME_SERVERS, OtherNetworks, Runtime};
pub use domain::{DomainError, DomainName, DomainPattern, NameMatch, NameSet};
pub use encryption::{Authentication, Encryption};
pub use generation::{EXCLUDED_DESTINATIONS, KNOWN_KINDS, OLDEST_PEER, POLICY_ON_DEMAND};
pub use health::{CutTraffic, HealthState, HealthSummary, NodeCondition};
pub use host_port::{HostPort, MAX_HOST_PORTS, Protocol};
pub use interfaces::{ForeignRule, HostNetwork, Interface, Interfaces, Lifetime, RuleReach, SourceRoute};
pub use loans::{AddressLoans, LoanPurpose, LoanRequest};
pub use name::{
    ContainerId, IfName, ListName, Name, NameError, NetworkName, NodeId, NodeName, ObjectName, PodName,
    PolicyName, ServiceAccountName,
};
pub use names::Names;
pub use node::{
    Attachment, AttachmentKey, Endpoint, NatAddress, NetnsLocation, Node, NotServed, Path, PathFault,
    PathProperties,
};
pub use node_labels::NodeLabels;
pub use order::Order;
pub use pool::{
    MAX_RESERVATIONS, MIN_BLOCK_ADDRESSES, MIN_POOL_ADDRESSES, Pool, PoolAccess, PoolError, Reservation,
};
pub use previous_network::PreviousDaemon;
pub use protocol::{InvalidProtocol, ProtocolNumber};
pub use service_role::{
    KEEP_CLIENT_LABEL, Replica, SERVICE_LABEL, SERVICE_NETWORK_LABEL, SERVICE_PORTS_LABEL,
    ServiceDeclaration, ServiceRole, ServiceState,
};
pub use sleeve::{Cipher, InvalidPublicKey, PublicKey, SleeveEnd};
pub use uplink::{ChoiceError, IfPattern, NoUplink, PatternError, RouterLink, Uplink, UplinkChoice};
pub use verdict::{Direction, Stage, StageVerdict, Verdict};
pub use wireguard::WireGuardEnd;

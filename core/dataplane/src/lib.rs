//! Kernel objects as data.
//!
//! The desired state and the observed state of a kernel are both sets of [`Row`]s. [`diff`] compares them and returns a
//! plan of [`Step`]s, and [`guard`] refuses steps on objects that Tartan does not own. [`KernelState::apply_step`]
//! applies the same steps to a simulated kernel. Property tests run on the simulation, and a differential test compares
//! it with the real kernel.

pub mod antispoof;
pub mod cacheable;
mod datapath;
mod denial;
mod diff;
mod docker;
mod effect;
pub mod egress;
mod esp;
pub mod exposure;
mod fast_path;
pub mod firewall;
mod foreign_nat;
pub mod host_ports;
mod kernel_state;
pub mod lookups;
pub mod masquerade;
pub mod name_server;
pub mod nftables;
mod ownership;
pub mod plain;
pub mod policy;
mod querier;
mod reason;
pub mod replies;
pub mod reserved;
mod route;
mod routing_rule;
mod row;
mod rows;
mod ruleset;
pub mod services;
mod simulate;
mod simulate_policy;
mod step;
pub mod strays;
mod tracked;
pub mod wireguard;
mod xfrm;

pub use datapath::DatapathSetup;
pub use denial::{Connection, Denial};
pub use diff::{diff, diff_keys};
pub use docker::DockerHost;
pub use esp::{EspDirection, EspPeer, LINGER};
pub use fast_path::FastPathSetup;
pub use firewall::{
    ForeignChain, ForeignRule, LeftoverPass, Test, Verdict, is_leftover_chain, leftover_passes, obstacles,
};
pub use foreign_nat::{ForeignNat, PublishedPort, TakenPort};
pub use kernel_state::{ForeignLink, KernelState, Notice};
pub use nftables::Element;
pub use ownership::{NetnsRole, Refusal, RefusalReason, guard};
pub use reason::{Reason, reasons};
pub use route::{NextHop, NextHops, Route, RouteKey, RouteKind, RouteTable};
pub use routing_rule::{RoutingRule, RulePriority};
pub use row::{
    Address, Fdb, Flood, Key, Link, LinkKind, Neighbor, NetnsToken, Peer, PortMac, Qdisc, Row, Scope, Sysctl,
    SysctlKey, TABLES,
};
pub use rows::{Keyed, Rows};
pub use ruleset::{Parts, Ruleset};
pub use step::{Step, StepError};
pub use strays::{TUNNEL_TAG, is_receiver_tag, receiver_tag};
pub use tartan_model::Protocol;
pub use tracked::{ConnectionOrigin, TrackedConnection};
pub use xfrm::{EspKey, XFRM_REQID, XfrmKey, XfrmPolicy, XfrmRow, XfrmState};

//! The kernel as data.
//!
//! What we want in a kernel and what a kernel has are both sets of [`Row`]s. [`diff`] compares them and gives a
//! plan of [`Step`]s, [`guard`] refuses those that would touch what is not ours, and [`KernelState::act`] is a kernel made
//! of data that takes the same steps as the real one: the laws are proven on it, and the twin test holds it
//! against the real kernel.

mod act;
mod act_policy;
mod chain;
mod datapath;
mod denial;
mod diff;
mod docker;
mod effect;
mod element;
mod esp;
mod fast_path;
mod firewall;
mod foreign_nat;
mod guard;
mod guards;
mod host_ports;
mod kernel_state;
pub mod name_server;
pub mod nftables;
mod plain;
pub mod policy;
mod reason;
mod route;
mod row;
mod rows;
mod step;
mod strays;
mod tracked;
mod way_out;
mod xfrm;

pub use chain::PRIORITY;
pub use datapath::DatapathSetup;
pub use denial::{Connection, Denial};
pub use diff::{diff, diff_keys};
pub use docker::{DockerHost, PASSING};
pub use element::{Element, ElementValue};
pub use esp::{EspDirection, EspPeer, LINGER};
pub use fast_path::FastPathSetup;
pub use firewall::{
    ForeignChain, ForeignRule, LeftoverPass, Obstacle, Test, Verdict, is_leftover_chain, leftover_passes,
    obstacles,
};
pub use foreign_nat::{ForeignNat, PublishedPort, TakenPort};
pub use guard::{NetnsRole, Refusal, RefusalReason, guard};
pub use guards::{Parts, TABLE, parts_of, ruleset};
pub use host_ports::HOST_PORT_PRIORITY;
pub use kernel_state::{ForeignLink, KernelState, Notice};
pub use plain::refuses_plain;
pub use reason::{Reason, reasons};
pub use route::{NextHop, NextHops, Route, RouteKind};
pub use row::{
    Address, Fdb, Flood, Key, Link, LinkKind, Neighbor, NetnsToken, Peer, PortMac, Qdisc, Row, Ruleset,
    Scope, Sysctl, SysctlKey, TABLES,
};
pub use rows::{Keyed, Rows};
pub use step::{Step, StepError};
pub use strays::{STRAY, TUNNEL_TAG, receiver_tag};
pub use tartan_model::Protocol;
pub use tracked::TrackedConnection;
pub use xfrm::{EspKey, XFRM_REQID, XfrmKey, XfrmPolicy, XfrmRow, XfrmState};

//! The flow log, without I/O.
//!
//! On a node, conntrack holds the connections that are open or were just closed. The [`FlowStore`] records the client and
//! server of each connection at its start, and keeps the connections that conntrack has removed. A [`Snapshot`] of the store
//! answers a query.
//!
//! In the CLI, [`merge_records`] and [`merge_sums`] combine the reports of several nodes, and [`suggest`] turns the result into
//! NetworkPolicies. docs/decisions/0036-flow-log-reads-conntrack.md explains the design.

mod collected;
mod descriptions;
mod edges;
mod entry;
pub mod filter;
#[cfg(test)]
mod fixtures;
mod follow;
mod interner;
mod losses;
mod merge;
mod origins;
mod preview;
mod requests;
pub mod rows;
mod snapshot;
mod store;
pub mod suggest;
mod sums;
mod time;

pub use collected::Collected;
pub use descriptions::Described;
pub use edges::{Edge, Failures, edges_of, merge_sums};
pub use entry::key_of;
pub use follow::Printed;
pub use losses::{Losses, Lost};
pub use merge::{Flow, FlowEnd, MAX_CLOCK_DIFFERENCE_MS, Sighting, merge_records};
pub use preview::{Pods, Preview, Sample};
pub use requests::{Asked, shape};
pub use snapshot::Snapshot;
pub use store::FlowStore;
pub use tartan_api::workload::{stable_labels, workload_name};
pub use time::parse_time;

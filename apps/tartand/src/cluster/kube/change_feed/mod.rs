//! The change feed: one ConfigMap with the last second's changes to all NodeEndpoints. An agent that follows it receives one event
//! a second instead of one for each pod change. docs/decisions/0049-change-feed.md explains the design.

mod follower;
mod log;
mod program;
mod rate;
mod record;
mod turns;

pub(super) use follower::Follower;
pub(crate) use program::run as run_change_feed;
pub(super) use record::{NodeChange, PodChange, Record};

/// The name of the ConfigMap. The chart creates it if the feed is turned on.
pub(super) const NAME: &str = "tartan-change-feed";

//! The commands of `kubectl tartan` that affect several nodes, or that work differently than on a node.

pub(crate) mod admission;
mod bundle;
mod helper_pod;
pub(super) mod migrate;
mod relay;
mod uninstall;
mod wait;

pub(crate) use bundle::bundle;
pub(crate) use migrate::migrate;
pub(crate) use relay::relay;
pub(crate) use uninstall::uninstall;

//! The interface by which a component reports its conditions and metrics.

mod conditions;
mod samples;

use std::time::Instant;

use tartan_decide::World;
use tartan_model::{Names, PodName};

pub(crate) use conditions::{Conditions, MAX_NAMED_PEERS, Report};
pub(crate) use samples::Samples;

/// A component that appears in `tartan status`, `/readyz` or `/metrics`. `View::components` lists all of them.
pub(crate) trait Monitored {
    /// Adds the component's current problems and warnings. This runs often, so call [`Conditions::includes`] before an
    /// expensive check.
    fn conditions(&self, _: &Context<'_>, _: &mut Conditions) {}

    /// Adds the component's metrics. This runs once per scrape.
    fn metrics(&self, _: &Context<'_>, _: &mut Samples) {}
}

/// The state that every component may read while it reports.
pub(crate) struct Context<'a> {
    pub(crate) world: &'a World,
    pub(crate) now: Instant,
    /// True if advice should name the manifest and `kubectl`, instead of `tartand.toml` and `tartan apply`.
    pub(crate) is_in_kubernetes: bool,
}

impl Context<'_> {
    /// Returns the text that precedes an interface name when a user configures the uplink.
    pub(crate) fn interface_setting(&self) -> &'static str {
        if self.is_in_kubernetes { "tartan manifest --set interface=" } else { "interface = " }
    }

    pub(crate) fn has_peers(&self) -> bool {
        self.world.peers.iter().next().is_some()
    }

    pub(crate) fn has_policy(&self) -> bool {
        self.world.networks.iter().any(|network| network.policy)
    }
}

/// Lists the first ten pods, and counts the rest.
pub(crate) fn pod_names<'a>(pods: impl ExactSizeIterator<Item = &'a PodName>) -> String {
    Names::first(10, pods).to_string()
}

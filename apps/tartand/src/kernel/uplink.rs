//! Finds the uplink, the interface that leads to the other nodes, and the interfaces that lead to BGP routers.

use std::net::IpAddr;
use std::time::Instant;

use tartan_decide::{Update, query};
use tartan_model::{Uplink, UplinkChoice};

use crate::kernel::{KernelSync, NodeKernel};
use crate::state::NodeState;

#[derive(Debug, Clone)]
pub struct UplinkConfig {
    pub interface: UplinkChoice,
    /// The uplink address to use. If `None`, the addresses are chosen automatically.
    pub address: Option<IpAddr>,
    /// The addresses at which other nodes reach this node if it is behind NAT.
    pub public_addresses: Vec<IpAddr>,
}

/// Error messages for when the kernel cannot be read.
const NO_UPLINK: &str = "cannot find the uplink interface";
const NO_ROUTER_LINKS: &str = "cannot find the interfaces that connect to BGP routers";

impl<K: NodeKernel> KernelSync<K> {
    /// Selects the uplink from the kernel's current links, and records it in the node's state.
    pub(crate) fn find_uplink(&mut self, state: &mut NodeState, now: Instant) {
        let current = state.world().local.uplink();
        match self.kernel.uplink(&self.uplink.interface, self.uplink.address, current) {
            Ok(uplink) => {
                self.failures.remove(NO_UPLINK);
                if let Ok(uplink) = &uplink {
                    self.kernel.announce_own(&uplink.name, &uplink.addresses);
                }
                let public_addresses = self.uplink.public_addresses.clone();
                state.apply(Update::Uplink(uplink.map(|uplink| Uplink { public_addresses, ..uplink })));
            }
            Err(error) => {
                self.report_failure(NO_UPLINK, &error, state);
                self.view.rows.retry_underlay(now);
            }
        }
        if let Some(kernel) = self.kernel.real() {
            let mut host = kernel.host_network().clone();
            host.keep_sources_of(state.world().local.host());
            self.released.update(state.world().local.host(), &mut host, now);
            if host != *state.world().local.host() {
                state.apply(Update::Host(host));
            }
        }
    }

    /// Finds the links other than the uplink that lead to BGP routers, and records them in the node's state.
    pub(crate) fn find_router_links(&mut self, state: &mut NodeState, now: Instant) {
        let routers = query::routers_off_uplink(state.world());
        let links = if routers.is_empty() { Ok(Vec::new()) } else { self.kernel.router_links(&routers) };
        match links {
            Ok(links) => {
                self.failures.remove(NO_ROUTER_LINKS);
                links.iter().for_each(|link| self.kernel.announce_own(&link.name, &link.addresses));
                state.apply(Update::RouterLinks(links));
            }
            Err(error) => {
                self.report_failure(NO_ROUTER_LINKS, &error, state);
                self.view.rows.retry_underlay(now);
            }
        }
    }
}

//! Learns from DNS answers which addresses each pod has looked up, and by which names.
//!
//! A [`LookupTable`] takes the IP packets of answers, and sends the kernel the messages that allow, expire and remove addresses.
//! Times are milliseconds on a clock that continues across restarts of the agent.

mod aliases;
mod answer;
mod client;
mod server;
mod streams;
mod table;
#[cfg(test)]
mod tests;

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use tartan_dataplane::lookups::Message;
use tartan_model::DomainName;

pub use client::{ClientSettings, Lifetime, MAX_PER_CLIENT, SavedClient};
pub use table::{Counters, LookupTable, MAX_TOTAL};

/// Sends a message to the kernel.
pub type Sender<'a> = &'a mut dyn FnMut(Message);

/// One address of a DNS answer that a pod has received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lookup {
    pub address: IpAddr,
    /// The name that the pod asked for, followed by the targets of its CNAME records. Empty if only the address is known, because
    /// the previous agent was killed.
    pub names: Arc<[DomainName]>,
    /// The resolver, if it is not trusted.
    pub untrusted: Option<IpAddr>,
    pub is_expired: bool,
    /// True if the lookup would have expired, had the pod not kept using the address.
    pub is_renewed: bool,
}

/// Read access to the lookups of this node's pods. Results begin with the latest lookup.
pub trait LookupSource: fmt::Debug + Send + Sync {
    fn of_address(&self, client: IpAddr, server: IpAddr) -> Vec<Lookup>;

    fn of_name(&self, client: IpAddr, name: &DomainName) -> Vec<Lookup>;

    /// Returns why rules by name allow no new address on this node, if that is so.
    fn failure(&self) -> Option<String>;
}

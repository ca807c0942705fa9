//! Whether the DNS server for containers is working, as its thread last reported.

use std::net::IpAddr;

use tartan_decide::{World, query};

#[derive(Default)]
pub(crate) struct NameStatus {
    failure: Option<String>,
}

impl NameStatus {
    pub(crate) fn set_failure(&mut self, failure: Option<String>) {
        self.failure = failure;
    }

    /// Returns the reason why the server does not answer.
    pub(crate) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Returns the addresses at which the server answers. The list is empty while it has failed, because podman's containers
    /// would use no other server.
    pub(crate) fn servers(&self, world: &World) -> Vec<IpAddr> {
        if self.failure.is_some() { Vec::new() } else { query::name_servers(world) }
    }
}

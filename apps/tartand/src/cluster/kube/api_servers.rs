//! The addresses of the API servers. Without kube-proxy, the next agent needs them before any Service works.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;

use tartan_services::EndpointSlice;
use tracing::warn;

#[derive(Default)]
pub(super) struct ApiServers {
    /// Every address seen since the agent started. None is ever removed: a server that stops withdraws its address, but
    /// must be reachable when it starts again.
    addresses: BTreeSet<SocketAddr>,
    /// The addresses in the latest slice. The file lists them first.
    current: BTreeSet<SocketAddr>,
    /// The networks that have Services. The addresses are saved while there is one.
    networks: BTreeSet<String>,
    pub(super) file: Option<PathBuf>,
}

impl ApiServers {
    /// Returns all addresses if some are new.
    pub(super) fn take(&mut self, endpoints: Option<&EndpointSlice>) -> Option<BTreeSet<SocketAddr>> {
        let before = self.addresses.len();
        let found = endpoints.into_iter().flat_map(EndpointSlice::backends);
        self.current = found.filter_map(|it| Some(SocketAddr::new(it.address, it.port?))).collect();
        self.addresses.extend(&self.current);
        (self.addresses.len() > before).then(|| self.addresses.clone()).inspect(|_| self.save())
    }

    pub(super) fn set_network(&mut self, name: &str, has_services: bool) {
        if has_services && self.networks.insert(name.into()) {
            self.save();
        } else if !has_services && self.networks.remove(name) && self.networks.is_empty() {
            self.file.iter().for_each(|file| drop(std::fs::remove_file(file)));
        }
    }

    fn save(&self) {
        let Some(file) =
            self.file.as_ref().filter(|_| !self.networks.is_empty() && !self.addresses.is_empty())
        else {
            return;
        };
        let lines: Vec<String> = self
            .current
            .iter()
            .chain(self.addresses.difference(&self.current))
            .map(ToString::to_string)
            .collect();
        if let Err(error) = tartan_files::replace(file, lines.join("\n").as_bytes(), 0o644) {
            warn!("cannot save the addresses of the API servers in {}: {error}", file.display());
        }
    }
}

//! Containers find each other by name: a DNS server at the node's own addresses asks the event loop for each one.

use std::convert::Infallible;
use std::net::{IpAddr, UdpSocket};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::Duration;

use anyhow::Context;
use tartan_api::container::NAME_SERVERS;
use tartan_dns::{Directory, NameServer, NotNow};

use crate::containers::InternalSubnets;
use crate::event::{Event, Inbox};
use crate::kernel::Needs;
use crate::query::View;
use crate::reply::error_chain;

/// How long a question may wait for the event loop. Clients repeat theirs after some seconds.
const PATIENCE: Duration = Duration::from_secs(1);
/// How often the addresses are looked for: the node has them once it has a network.
const LOOK: Duration = Duration::from_secs(1);

/// The thread that keeps the server at the addresses that there are; it ends when this is dropped.
pub struct Names {
    _stop: Sender<Infallible>,
}

impl Names {
    /// Serves the names of containers as soon as the node has the addresses for that.
    ///
    /// # Errors
    /// When there is no room for a thread.
    pub fn start(inbox: Inbox, internal: InternalSubnets) -> anyhow::Result<Names> {
        let (stop, stopped) = channel();
        let serve = move || Service::new(inbox, internal).run(&stopped);
        thread::Builder::new()
            .name("name-service".into())
            .spawn(serve)
            .context("cannot start the thread that serves names")?;
        Ok(Names { _stop: stop })
    }
}

/// Asks the event loop, so that no answer is older than what the agent knows.
struct Containers(Inbox, InternalSubnets);

impl Directory for Containers {
    fn serves(&self, client: IpAddr) -> bool {
        !self.1.contains(client)
    }

    fn addresses(&self, name: &str, client: Option<IpAddr>) -> Result<Option<Vec<IpAddr>>, NotNow> {
        let name = name.to_owned();
        let answer = move |view: &View<'_>| match view.addresses_named(&name, client) {
            // Before the initial sync, a missing name does not mean that there is no such container.
            None if !view.state.world().local.in_sync() => Err(NotNow),
            known => Ok(known),
        };
        self.0.ask(Needs::NOTHING, PATIENCE, answer).unwrap_or(Err(NotNow))
    }
}

/// The server, and where it is.
struct Service {
    inbox: Inbox,
    internal: InternalSubnets,
    server: Option<NameServer>,
    addresses: Vec<IpAddr>,
    /// Why it is not served, as it was reported.
    failure: Option<String>,
}

impl Service {
    fn new(inbox: Inbox, internal: InternalSubnets) -> Service {
        Service { inbox, internal, server: None, addresses: Vec::new(), failure: None }
    }

    fn run(mut self, stopped: &Receiver<Infallible>) {
        loop {
            let failure = self.follow(NAME_SERVERS.into_iter().filter(is_here).collect());
            if failure != self.failure {
                self.failure.clone_from(&failure);
                self.inbox.put(Event::Names(failure));
            }
            if stopped.recv_timeout(LOOK) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
    }

    /// Moves the server to these addresses; returns why it cannot.
    fn follow(&mut self, addresses: Vec<IpAddr>) -> Option<String> {
        if addresses == self.addresses {
            return None;
        }
        // The next one may need the same ports.
        self.server = None;
        self.addresses.clear();
        if addresses.is_empty() {
            return None;
        }
        match NameServer::start(&addresses, Arc::new(Containers(self.inbox.clone(), self.internal.clone()))) {
            Ok(server) => {
                self.server = Some(server);
                self.addresses = addresses;
                None
            }
            Err(error) => Some(error_chain(&error)),
        }
    }
}

/// Whether the node has an address: only then it can be bound.
fn is_here(address: &IpAddr) -> bool {
    UdpSocket::bind((*address, 0)).is_ok()
}

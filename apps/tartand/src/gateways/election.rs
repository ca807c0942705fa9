//! Runs the election of the egress gateways' active nodes in a thread, so that a busy event loop does not delay a failover.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Instant;

use nix::sys::eventfd::EventFd;
use tartan_decide::query::GatewayElection;
use tartan_kernel::EchoSockets;
use tartan_model::{Family, Name, NodeId};
use tartan_probe::{echo_payload, echo_request};
use tartan_services::election::{RoutedElection, TICK};

/// The ICMP identifier of the election's echo requests.
const ECHO_ID: u16 = 0x7467;

struct Shared {
    /// New inputs, which the thread takes.
    inputs: Option<GatewayElection>,
    elected: BTreeMap<Name, NodeId>,
    conflicts: BTreeMap<Name, Vec<NodeId>>,
    must_stop: bool,
}

fn lock(shared: &Mutex<Shared>) -> MutexGuard<'_, Shared> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The thread ends when this is dropped.
pub(super) struct ElectionThread {
    shared: Arc<Mutex<Shared>>,
    handle: Option<JoinHandle<()>>,
}

impl ElectionThread {
    /// Starts the thread, which writes to `signal` when an active node changes. `previous` has the active nodes so far.
    pub(super) fn start(
        inputs: GatewayElection,
        previous: &BTreeMap<Name, NodeId>,
        signal: Arc<EventFd>,
    ) -> anyhow::Result<ElectionThread> {
        let start = Instant::now();
        let mut voter = Voter {
            sockets: EchoSockets::open(ECHO_ID)?.reading_whole_messages(),
            election: RoutedElection::new(inputs.seats, previous, start.elapsed()),
            addresses: BTreeMap::new(),
            nodes: BTreeMap::new(),
            start,
        };
        voter.set_addresses(inputs.addresses);
        let shared = Arc::new(Mutex::new(Shared {
            inputs: None,
            elected: previous.clone(),
            conflicts: BTreeMap::new(),
            must_stop: false,
        }));
        let for_thread = shared.clone();
        let handle =
            thread::Builder::new().name("gateways".into()).spawn(move || voter.run(&for_thread, &signal))?;
        Ok(ElectionThread { shared, handle: Some(handle) })
    }

    pub(super) fn send(&self, inputs: GatewayElection) {
        lock(&self.shared).inputs = Some(inputs);
    }

    pub(super) fn elected(&self) -> BTreeMap<Name, NodeId> {
        lock(&self.shared).elected.clone()
    }

    /// Returns the active nodes of each gateway that has several.
    pub(super) fn conflicts(&self) -> BTreeMap<Name, Vec<NodeId>> {
        lock(&self.shared).conflicts.clone()
    }
}

impl Drop for ElectionThread {
    fn drop(&mut self) {
        lock(&self.shared).must_stop = true;
        if let Some(handle) = self.handle.take() {
            handle.join().ok();
        }
    }
}

/// The state of the thread.
struct Voter {
    sockets: EchoSockets,
    election: RoutedElection,
    /// The local and the remote address for each node.
    addresses: BTreeMap<NodeId, [IpAddr; 2]>,
    /// The nodes by their addresses.
    nodes: BTreeMap<IpAddr, NodeId>,
    start: Instant,
}

impl Voter {
    fn run(mut self, shared: &Mutex<Shared>, signal: &EventFd) {
        loop {
            self.receive();
            self.send();
            let mut shared = lock(shared);
            if shared.must_stop {
                return;
            }
            if shared.elected != *self.election.elected() {
                shared.elected = self.election.elected().clone();
                signal.write(1).ok();
            }
            shared.conflicts = self.election.lasting_conflicts();
            let inputs = shared.inputs.take();
            drop(shared);
            if let Some(inputs) = inputs {
                self.election.set_inputs(inputs.seats, self.start.elapsed());
                self.set_addresses(inputs.addresses);
            }
            thread::sleep(TICK);
        }
    }

    fn set_addresses(&mut self, addresses: BTreeMap<NodeId, [IpAddr; 2]>) {
        self.nodes = addresses.iter().map(|(node, [_, remote])| (*remote, *node)).collect();
        self.addresses = addresses;
    }

    fn receive(&mut self) {
        let now = self.start.elapsed();
        for (_, reply) in self.sockets.replies() {
            if let Some((node, payload)) =
                self.nodes.get(&reply.from).zip(echo_payload(&reply.message, ECHO_ID))
            {
                self.election.receive_reply(*node, payload, now);
            }
        }
        // Beacons come last, because they are newer evidence than the replies to this node's questions.
        for (_, request) in self.sockets.requests() {
            if let Some((node, payload)) =
                self.nodes.get(&request.from).zip(echo_payload(&request.message, ECHO_ID))
            {
                self.election.receive_request(*node, payload, now);
            }
        }
    }

    fn send(&mut self) {
        for (node, payload) in self.election.poll(self.start.elapsed()) {
            if let Some([local, remote]) = self.addresses.get(&node) {
                // A request that cannot be sent counts as lost.
                self.sockets
                    .send(*local, *remote, &echo_request(Family::of(*remote), ECHO_ID, &payload))
                    .ok();
            }
        }
    }
}

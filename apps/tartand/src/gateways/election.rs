//! Runs the election of the egress gateways' active nodes in a thread, so that a busy event loop does not delay a failover.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::ControlFlow;
use std::thread;
use std::time::Instant;

use tartan_decide::query::GatewayElection;
use tartan_kernel::EchoSockets;
use tartan_model::{Family, Name, NodeId};
use tartan_probe::{echo_payload, echo_request};
use tartan_services::election::{RoutedElection, TICK};
use tartan_threads::{Mailbox, Signal, Worker};

/// The ICMP identifier of the election's echo requests.
const ECHO_ID: u16 = 0x7467;

#[derive(Clone, Default, PartialEq)]
pub(super) struct Results {
    pub(super) elected: BTreeMap<Name, NodeId>,
    /// The active nodes of each gateway that has several.
    pub(super) conflicts: BTreeMap<Name, Vec<NodeId>>,
}

/// Starts the thread, which raises `signal` when its results change. `previous` has the active nodes so far.
pub(super) fn start(
    inputs: GatewayElection,
    previous: &BTreeMap<Name, NodeId>,
    signal: Signal,
) -> anyhow::Result<Worker<GatewayElection, Results>> {
    let start = Instant::now();
    let mut voter = Voter {
        sockets: EchoSockets::open(ECHO_ID)?.reading_whole_messages(),
        election: RoutedElection::new(inputs.seats, previous, start.elapsed()),
        addresses: BTreeMap::new(),
        nodes: BTreeMap::new(),
        start,
    };
    voter.set_addresses(inputs.addresses);
    let results = Results { elected: previous.clone(), conflicts: BTreeMap::new() };
    Ok(Worker::start("gateways", results, signal, move |mailbox| voter.run(mailbox))?)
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
    fn run(mut self, mailbox: &Mailbox<GatewayElection, Results>) {
        loop {
            self.receive();
            self.send();
            let results = Results {
                elected: self.election.elected().clone(),
                conflicts: self.election.lasting_conflicts(),
            };
            let ControlFlow::Continue(inputs) = mailbox.exchange(results) else { return };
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

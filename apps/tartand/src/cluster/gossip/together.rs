//! Tests that run several mesh nodes in one process, on the loopback interface.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;
use tartan_api::mesh::MeshMemberState;
use tartan_api::rpc::FailureCode;
use tartan_api::verb::Action;
use tartan_decide::{Claim, Update};
use tartan_io_gossip::Sockets;
use tartan_model::{Cidr, Code, HealthSummary, NodeCondition, NodeId};
use tartan_objects::object::{Object, ObjectKind, parse};
use tartan_testkit::wait_until;
use tempfile::TempDir;

use crate::cluster::gossip::GossipCluster;
use crate::cluster::gossip::files::Files;
use crate::cluster::gossip::thread::Setup;
use crate::cluster::{
    BarrierAck, BarrierId, ClusterBackend, ClusterCommand, ClusterEvent, EventSink, MeshControl, OwnEntry,
    Unconfirmed,
};
use crate::credentials;
use crate::machine::Fingerprint;
use crate::node::Identity;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A node's gossip backend, and the events that the backend reports to the agent.
struct Node {
    id: NodeId,
    name: String,
    address: SocketAddr,
    cluster: Arc<GossipCluster>,
    events: Receiver<ClusterEvent>,
}

impl Node {
    /// Starts the node `n{number}`, with `others` as its configured peers and its files in `folder`.
    fn start(number: u8, folder: &TempDir, password: &str, others: &[&Node]) -> Node {
        let password_file = folder.path().join("password");
        fs::write(&password_file, password).unwrap();
        let sockets = Sockets::open_at((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let address = sockets.address().unwrap();
        let (id, name) = (NodeId::from_bytes([number; 16]), format!("n{number}"));
        let setup = Setup {
            identity: Identity {
                id,
                name: name.parse().unwrap(),
                machine: Fingerprint::default(),
                is_original: true,
                is_renamed: false,
            },
            key: credentials::identity(folder.path()).unwrap(),
            port: address.port(),
            peers: others.iter().map(|other| other.address.to_string().parse().unwrap()).collect(),
            password_file,
        };
        let files = Files::open(folder.path(), folder.path(), Some("boot".into())).unwrap();
        let (sender, events) = channel();
        let sink = EventSink::new(move |event| sender.send(event).is_ok());
        let cluster = GossipCluster::run(setup, sink, sockets, files).unwrap();
        Node { id, name, address, cluster, events }
    }

    /// Waits for an event for which `find` returns a value, and returns that value.
    #[track_caller]
    fn wait<T>(&self, what: &str, mut find: impl FnMut(ClusterEvent) -> Option<T>) -> T {
        let end = Instant::now() + TIMEOUT;
        loop {
            let left = end.saturating_duration_since(Instant::now());
            let event = self.events.recv_timeout(left);
            let event = event.unwrap_or_else(|_| panic!("{} did not report {what}", self.name));
            if let Some(found) = find(event) {
                return found;
            }
        }
    }

    /// Waits until the node is in a mesh, and then publishes its node record.
    #[track_caller]
    fn publish(&self) {
        self.wait("that it is in a mesh", |event| {
            matches!(event, ClusterEvent::Lost(OwnEntry::Node)).then_some(())
        });
        self.cluster.send(ClusterCommand::PublishNode(self.record()));
    }

    fn record(&self) -> tartan_model::Node {
        let node = json!({"id": self.id, "name": self.name, "addresses": ["127.0.0.1/8"], "mtu": 1500});
        serde_json::from_value(node).unwrap()
    }

    /// Claims a block of the default network, and returns the block that the mesh grants.
    #[track_caller]
    fn claim(&self) -> Cidr {
        let (network, block) = ("default".parse().unwrap(), "10.32.0.0/24".parse().unwrap());
        self.cluster.send(ClusterCommand::ClaimBlock(Claim { network, block }));
        self.wait("a block", |event| match event {
            ClusterEvent::Update(Update::Block(_, block, Some(owner))) if owner == self.id => Some(block),
            _ => None,
        })
    }

    /// Returns the state of the member `other`, as this node sees it.
    fn state_of(&self, other: &Node) -> Option<MeshMemberState> {
        let members = self.cluster.status().ok()?.members;
        members.iter().find(|member| member.node.as_str() == other.name).map(|member| member.state)
    }
}

fn network() -> Object {
    let text = "{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {name: default}, \
                spec: {pools: [{cidr: 10.32.0.0/12}], services: true}}";
    parse("network.yaml", text).unwrap().remove(0)
}

fn has_network(event: ClusterEvent) -> Option<()> {
    let ClusterEvent::Objects(updates) = event else { return None };
    matches!(updates[..], [Update::Network(_, Some(_))]).then_some(())
}

fn put_network(cluster: &dyn ClusterBackend) -> Result<Action, tartan_api::rpc::Failure> {
    Ok(cluster.write(vec![crate::cluster::Edit::Put(network().into())], &|_| false)?[0].unwrap())
}

#[test]
fn nodes_join_and_share_objects_blocks_and_barriers() {
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let n1 = Node::start(1, &folders[0], "secret", &[]);
    n1.publish();
    let n2 = Node::start(2, &folders[1], "secret", &[&n1]);
    n2.publish();
    assert_eq!(put_network(n1.cluster.as_ref()).unwrap(), Action::Created);
    assert_eq!(put_network(n1.cluster.as_ref()).unwrap(), Action::Unchanged);
    n2.wait("the network", has_network);
    assert_eq!(n2.cluster.get(ObjectKind::ClusterNetwork, None).unwrap().len(), 1);
    assert_eq!(n1.cluster.cluster_id("").unwrap(), n2.cluster.cluster_id("").unwrap());

    let blocks = [n1.claim(), n2.claim()];
    assert_ne!(blocks[0], blocks[1]);
    n1.wait("the block of n2", |event| match event {
        ClusterEvent::Update(Update::Block(_, block, owner)) => {
            (block == blocks[1] && owner == Some(n2.id)).then_some(())
        }
        _ => None,
    });

    for reason in [None, Some("no room")] {
        let outcome = thread::scope(|scope| {
            let waiting = scope.spawn(|| n1.cluster.wait_for_all());
            for node in [&n1, &n2] {
                let barrier: BarrierId = node.wait("the barrier", |event| match event {
                    ClusterEvent::Barrier(barrier) => Some(barrier),
                    _ => None,
                });
                let reasons = reason.filter(|_| node.id == n2.id).map(String::from);
                let ack = BarrierAck { reasons: reasons.into_iter().collect() };
                node.cluster.send(ClusterCommand::Acknowledge(barrier, ack));
            }
            waiting.join().unwrap()
        });
        let late: Vec<String> = reason.iter().map(|reason| format!("n2: {reason}")).collect();
        assert_eq!(outcome.unwrap(), Unconfirmed { late, absent: Vec::new() });
    }

    n2.cluster.stop();
    let refused = n1.cluster.forget("n2", false);
    assert!(refused.is_err_and(|refused| refused.message.contains("--force")));
    // Restart n2 without configured peers: it must find n1 from its saved state.
    let n2 = Node::start(2, &folders[1], "secret", &[]);
    n2.publish();
    n2.wait("the network", has_network);
    wait_until("n2 is back", TIMEOUT, || n1.state_of(&n2) == Some(MeshMemberState::Alive));

    n2.cluster.stop();
    wait_until("n2 is forgotten", TIMEOUT, || {
        n1.cluster.forget("n2", false).is_ok_and(|left| left.node == "n2" && left.blocks.len() == 1)
    });
    n1.cluster.stop();
}

#[test]
fn a_node_with_a_wrong_password_reports_it() {
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let n1 = Node::start(1, &folders[0], "secret", &[]);
    n1.publish();
    let n2 = Node::start(2, &folders[1], "other", &[&n1]);
    n2.wait("why it is in no mesh", |event| match event {
        ClusterEvent::Notes(notes) => {
            let mut unfinished = notes.iter().filter(|note| note.code == Code::JoinWaits);
            unfinished.any(|note| note.message.contains("wrong password")).then_some(())
        }
        _ => None,
    });
    assert_eq!(put_network(n2.cluster.as_ref()).unwrap_err().code, FailureCode::TryAgain);
    n2.cluster.stop();

    // A node that already has its own mesh gets the same error.
    let folder = tempfile::tempdir().unwrap();
    let n3 = Node::start(3, &folder, "other", &[]);
    n3.publish();
    for leave_mine in [false, true] {
        let refused = n3.cluster.connect(vec![n1.address.to_string()], leave_mine).unwrap_err();
        assert_eq!(refused.code, FailureCode::Invalid, "{}", refused.message);
        assert!(refused.message.contains("wrong password"), "{}", refused.message);
    }
    n3.cluster.stop();
    n1.cluster.stop();
}

#[test]
fn the_younger_of_two_single_node_meshes_joins_the_older() {
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let n1 = Node::start(1, &folders[0], "secret", &[]);
    n1.publish();
    let n2 = Node::start(2, &folders[1], "secret", &[]);
    n2.publish();
    assert_eq!(put_network(n1.cluster.as_ref()).unwrap(), Action::Created);
    let moves = n2.cluster.connect(vec![n1.address.to_string()], false).unwrap_err();
    assert_eq!(moves.code, FailureCode::TryAgain);
    n2.wait("that it moves", |event| matches!(event, ClusterEvent::MeshChanged).then_some(()));
    n2.cluster.stop();
    let n2 = Node::start(2, &folders[1], "secret", &[]);
    n2.publish();
    n2.wait("the network", has_network);
    wait_until("both are members", TIMEOUT, || n1.state_of(&n2) == Some(MeshMemberState::Alive));
    n2.cluster.stop();
    n1.cluster.stop();
}

#[test]
fn multi_node_meshes_merge_only_with_leave_mine() {
    let folders = [(); 4].map(|()| tempfile::tempdir().unwrap());
    let start = |number: u8, others: &[&Node]| {
        let node = Node::start(number, &folders[usize::from(number) - 1], "secret", others);
        node.publish();
        node
    };
    let n1 = start(1, &[]);
    let n2 = start(2, &[&n1]);
    let n3 = start(3, &[]);
    let n4 = start(4, &[&n3]);
    let is_alive = |one: &Node, other: &Node| one.state_of(other) == Some(MeshMemberState::Alive);
    wait_until("each mesh has two nodes", TIMEOUT, || is_alive(&n1, &n2) && is_alive(&n3, &n4));

    let refused = n3.cluster.connect(vec![n1.address.to_string()], false).unwrap_err();
    assert_eq!(refused.code, FailureCode::InUse, "{}", refused.message);
    assert!(refused.message.contains("tartan join --leave-mine"), "{}", refused.message);
    for node in [&n1, &n3] {
        node.wait("that there is another mesh", |event| match event {
            ClusterEvent::Notes(notes) => {
                notes.iter().any(|note| note.code == Code::MeshMismatch).then_some(())
            }
            _ => None,
        });
    }
    assert!(is_alive(&n1, &n2) && is_alive(&n3, &n4), "both meshes keep running");

    let moves = n3.cluster.connect(vec![n1.address.to_string()], true).unwrap_err();
    assert_eq!(moves.code, FailureCode::TryAgain, "{}", moves.message);
    n3.wait("that it moves", |event| matches!(event, ClusterEvent::MeshChanged).then_some(()));
    n3.cluster.stop();
    let n3 = start(3, &[]);
    wait_until("n3 is in the mesh of n1", TIMEOUT, || is_alive(&n1, &n3));
    [n1, n2, n3, n4].iter().for_each(|node| node.cluster.stop());
}

#[test]
fn degradations_are_read_from_their_node_on_demand() {
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let n1 = Node::start(1, &folders[0], "secret", &[]);
    n1.publish();
    let n2 = Node::start(2, &folders[1], "secret", &[&n1]);
    n2.publish();
    let read = || n1.cluster.degradations(Some(&[n2.id])).unwrap().remove(&n2.id);
    assert_eq!(read(), None, "a node without a report is not asked");

    let mut node = n2.record();
    node.health = Some(Box::new(HealthSummary { omits_degradations: true, ..HealthSummary::default() }));
    n2.cluster.send(ClusterCommand::PublishNode(node));
    wait_until("the health of n2 is unknown", TIMEOUT, || read() == Some(None));
    // The report is too long for one datagram.
    let conditions = vec![NodeCondition { message: "fault ".repeat(50), ..NodeCondition::default() }; 16];
    n2.cluster.send(ClusterCommand::PublishDegradations(conditions.clone()));
    wait_until("n1 reads the conditions", TIMEOUT, || read().flatten().as_ref() == Some(&conditions));
    n2.cluster.send(ClusterCommand::PublishDegradations(Vec::new()));
    wait_until("the conditions end", TIMEOUT, || read().is_none());
}

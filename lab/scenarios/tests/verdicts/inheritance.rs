//! A pod that gets the address of a deleted pod can neither use nor receive that pod's flows.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::Signal;
use tartan_scenarios::{Container, Lab, inside, wait_until};

use crate::{add_pods, apply, lab, only_from};

const TIMEOUT: Duration = Duration::from_secs(20);
const MAX_DELAY: Duration = Duration::from_millis(100);

/// One socket for each of a pod's addresses. Both ends use the same fixed port, as memberlist and WireGuard do.
struct Sockets(Vec<UdpSocket>);

impl Sockets {
    fn bind(netns: &Path, addresses: &[IpAddr], port: u16) -> Sockets {
        let bind = |address: &IpAddr| {
            let socket = inside(netns, || UdpSocket::bind((*address, port))).unwrap();
            socket.set_read_timeout(Some(MAX_DELAY)).unwrap();
            socket
        };
        Sockets(addresses.iter().map(bind).collect())
    }

    fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.0.iter().map(|socket| socket.local_addr().unwrap())
    }

    /// Returns, for each family, whether a datagram reaches the other pod.
    fn reach(&self, other: &Sockets) -> Vec<bool> {
        self.0.iter().zip(other.addresses()).for_each(|(socket, to)| drop(socket.send_to(b"x", to)));
        other.0.iter().map(|socket| socket.recv(&mut [0]).is_ok()).collect()
    }
}

/// The state left by a deleted pod that had exchanged packets with the pod `db` on `n1`.
struct DeletedPod {
    db: Sockets,
    addresses: Vec<IpAddr>,
    number: usize,
}

impl DeletedPod {
    fn after_talking(lab: &Lab, node: &str, number: usize) -> (DeletedPod, Container) {
        let (port, old) = (7900 + number as u16, Container::make(lab, node, number));
        let addresses = old.add_as(&format!("db{number}"), &[]);
        let db = Sockets::bind(&lab.netns("default_db"), &lab.addresses("default/db"), port);
        let own = Sockets::bind(&old.netns(), &addresses, port);
        wait_until("the pods talk", TIMEOUT, || db.reach(&own) == [true; 2] && own.reach(&db) == [true; 2]);
        // The fast path caches both directions.
        (0..3).for_each(|_| drop((db.reach(&own), own.reach(&db))));
        (DeletedPod { db, addresses, number }, old)
    }

    /// Adds a new pod with the deleted pod's addresses, and asserts that no packets pass between it and `db`.
    #[track_caller]
    fn assert_nothing_is_inherited(&self, lab: &Lab, node: &str) -> Container {
        let new = Container::make(lab, node, self.number + 100);
        assert_eq!(new.add_as(&format!("new{}", self.number), &self.addresses), self.addresses);
        let own = Sockets::bind(&new.netns(), &self.addresses, 7900 + self.number as u16);
        assert_eq!([own.reach(&self.db), self.db.reach(&own)], [[false; 2]; 2], "on {node}");
        new
    }

    /// Returns true if the node has a conntrack entry for the flow, and the entry has seen a reply.
    fn is_tracked_on(&self, lab: &Lab, node: &str) -> bool {
        let (table, port) = (lab.on_node(node, &["cat", "/proc/net/nf_conntrack"]), 7900 + self.number);
        table.lines().any(|line| line.contains(&format!("dport={port} ")) && !line.contains("UNREPLIED"))
    }
}

fn isolate(lab: &Lab) {
    add_pods(lab, &["db@n1"]);
    apply(lab, &format!("{}---\n{}", only_from("db", &["db"]), only_from("new", &[])));
}

#[test]
fn flows_end_with_their_pod() {
    for setting in ["--preset canal", "--preset canal --set attachment=bridge", "--preset weave"] {
        let options = format!("{setting} --nodes 2 --pods 0 --family dual");
        let lab = Lab::up("t-inherit", &options.split(' ').collect::<Vec<_>>());
        isolate(&lab);
        for (number, node) in ["n1", "n2"].into_iter().enumerate() {
            let (departed, old) = DeletedPod::after_talking(&lab, node, number);
            old.del();
            // The peer keeps sending after the agent's first conntrack cleanup.
            std::thread::sleep(MAX_DELAY);
            departed.db.0.iter().zip(&departed.addresses).for_each(|(socket, address)| {
                socket.send_to(b"x", (*address, socket.local_addr().unwrap().port())).ok();
            });
            let _new = departed.assert_nothing_is_inherited(&lab, node);
            wait_until("no node has the flow", TIMEOUT, || !departed.is_tracked_on(&lab, "n1"));
        }
    }
}

#[test]
fn flows_end_with_their_pod_while_an_agent_is_down() {
    let lab = lab("t-inherit", "routed");
    isolate(&lab);
    let (departed, old) = DeletedPod::after_talking(&lab, "n2", 0);
    let (staying, _pod) = DeletedPod::after_talking(&lab, "n2", 1);
    lab.end_agent("n1", Signal::SIGKILL);
    old.del();
    let _new = departed.assert_nothing_is_inherited(&lab, "n2");
    assert!(departed.is_tracked_on(&lab, "n1"));
    lab.start_healthy("n1");
    wait_until("the returning agent deletes the flow", TIMEOUT, || !departed.is_tracked_on(&lab, "n1"));
    assert!(staying.is_tracked_on(&lab, "n1"), "the flow of a pod that stayed was deleted");

    // The pod's own agent is killed before it can delete anything.
    let (departed, old) = DeletedPod::after_talking(&lab, "n1", 2);
    old.del();
    lab.end_agent("n1", Signal::SIGKILL);
    lab.start_agent("n1");
    departed.assert_nothing_is_inherited(&lab, "n1");
}

#[test]
fn flows_end_with_their_pod_when_another_node_borrows_its_address() {
    let lab =
        Lab::up("t-inherit", &["--preset", "calico", "--nodes", "2", "--pods", "0", "--family", "dual"]);
    isolate(&lab);
    for (number, [before, after]) in [["n1", "n2"], ["n2", "n1"]].into_iter().enumerate() {
        let (departed, old) = DeletedPod::after_talking(&lab, before, number);
        old.del();
        let _new = departed.assert_nothing_is_inherited(&lab, after);
    }
}

#[test]
fn a_pod_that_moves_in_a_segment_keeps_its_flows() {
    let lab = Lab::up("t-inherit", &["--preset", "weave", "--nodes", "2", "--pods", "0", "--family", "dual"]);
    add_pods(&lab, &["client@n1", "server@n2"]);
    apply(&lab, &only_from("client", &[]));
    let [client, server] = ["client", "server"].map(|pod| {
        Sockets::bind(&lab.netns(&format!("default_{pod}")), &lab.addresses(&format!("default/{pod}")), 7900)
    });
    wait_until("the client reaches the server", TIMEOUT, || client.reach(&server) == [true; 2]);
    for node in ["n1", "n2"] {
        lab.lab(&["pod", "move", "server", "--node", node]).ok();
        // Only the server sends. The policy allows its packets because they are replies.
        wait_until("the flows go on", TIMEOUT, || server.reach(&client) == [true; 2]);
        std::thread::sleep(5 * MAX_DELAY);
        assert_eq!(server.reach(&client), [true; 2], "on {node}");
    }
}

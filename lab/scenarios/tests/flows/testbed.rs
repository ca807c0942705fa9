//! A lab with two pods, and connections of known size between them.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsFd;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use socket2::{Domain, Protocol, Socket, Type};
use tartan_kernel::netns;
use tartan_model::Family;
use tartan_scenarios::policies::{add_pods, apply};
use tartan_scenarios::{Lab, Run, inside};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);
/// The port that a policy opens on the server, and the port of its Service.
pub(crate) const PORT: u16 = 7000;
pub(crate) const SERVICE_PORT: u16 = 99;

const OBJECTS: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: server}
spec:
  podSelector: {matchLabels: {app: server}}
  ingress:
    - ports: [{port: 80}]
    - ports: [{port: 7000, protocol: TCP}, {port: 7000, protocol: UDP}]
---
apiVersion: v1
kind: Service
metadata: {name: api}
spec: {clusterIPs: [10.96.0.1, 'fd00:10:96::1'], ports: [{port: 99, targetPort: 7000}]}
";

/// A lab with the pod `client` on `n1` and the pod `server` on `n2`.
pub(crate) struct Testbed {
    pub(crate) lab: Lab,
    client: Vec<IpAddr>,
    server: Vec<IpAddr>,
    listener: TcpListener,
    datagrams: UdpSocket,
}

pub(crate) fn service(family: Family) -> SocketAddr {
    SocketAddr::new(
        if family == Family::Ipv4 { "10.96.0.1" } else { "fd00:10:96::1" }.parse().unwrap(),
        SERVICE_PORT,
    )
}

fn of_family(addresses: &[IpAddr], family: Family) -> IpAddr {
    *addresses.iter().find(|address| Family::of(**address) == family).unwrap()
}

/// Runs `tartan` for all nodes of a lab.
pub(crate) fn tartan(lab: &Lab, args: &[&str]) -> Run {
    lab.verb_for_all_nodes(args)
}

pub(crate) fn lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Returns the connections of all nodes.
#[track_caller]
pub(crate) fn flows(lab: &Lab, args: &[&str]) -> Vec<Value> {
    lines(&tartan(lab, &[&["flows", "-o", "json"], args].concat()).ok().stdout)
}

pub(crate) fn wait_until_active(lab: &Lab, node: &str) {
    tartan_scenarios::wait_until("the flow log is active", TIMEOUT, || {
        lab.status(node)["flow_log"]["active"] == true
    });
}

/// Changes a field of the network's `spec`.
pub(crate) fn set(lab: &Lab, key: &str, value: impl Into<Value>) {
    let mut network = lab.ask("n1", &["get", "clusternetwork", "default"])[0].take();
    network["spec"][key] = value.into();
    apply(lab, &network.to_string());
}

/// Flushes a node's conntrack table, to simulate the expiry of all connections. Uses netlink directly, because the virtual
/// machines lack the program `conntrack`.
pub(crate) fn flush_conntrack(lab: &Lab, node: &str) {
    const IPCTNL_MSG_CT_DELETE: u16 = 0x0102;
    const NLM_F_REQUEST_ACK: u16 = 5;
    const AF_NETLINK: i32 = 16;
    const NETLINK_NETFILTER: i32 = 12;
    let request = [
        &20_u32.to_ne_bytes()[..],
        &IPCTNL_MSG_CT_DELETE.to_ne_bytes(),
        &NLM_F_REQUEST_ACK.to_ne_bytes(),
        &[0; 12],
    ];
    inside(&lab.netns(node), || {
        let mut socket =
            Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, Some(Protocol::from(NETLINK_NETFILTER)))
                .unwrap();
        socket.write_all(&request.concat()).unwrap();
        let mut answer = [0; 64];
        assert!(socket.read(&mut answer).unwrap() >= 20 && answer[16..20] == [0; 4], "{answer:?}");
    });
}

/// Moves the calling thread into a network namespace.
pub(crate) fn enter(path: &Path) {
    netns::enter(netns::open(path).unwrap().as_fd()).unwrap();
}

impl Testbed {
    pub(crate) fn new(options: &str) -> Testbed {
        let all = format!("--nodes 2 --pods 0 --family dual {options}");
        let lab = Lab::up("t-flows", &all.split_whitespace().collect::<Vec<_>>());
        add_pods(&lab, &["client@n1", "server@n2"]);
        apply(&lab, OBJECTS);
        let [client, server] = ["default/client", "default/server"].map(|pod| lab.addresses(pod));
        let [ipv4, ipv6] = Family::ALL.map(|family| SocketAddr::new(of_family(&server, family), PORT));
        // With br_netfilter, the kernel answers IPv6 packets to a Service with ICMPv6 redirects. Drop the redirects, because
        // the client's interface would count them.
        let rules = format!(
            "table inet proxy {{ chain services {{ type nat hook prerouting priority dstnat; \
             ip daddr 10.96.0.1 meta l4proto {{ tcp, udp }} dnat ip to {ipv4}; \
             ip6 daddr fd00:10:96::1 meta l4proto {{ tcp, udp }} dnat ip6 to {ipv6}; }}; \
             chain redirects {{ type filter hook output priority 0; icmpv6 type nd-redirect drop; }}; }}"
        );
        lab.on_node("n1", &["nft", &rules]);
        let (listener, datagrams) = inside(&lab.netns("default_server"), || {
            (TcpListener::bind(("::", PORT)).unwrap(), UdpSocket::bind(("::", PORT)).unwrap())
        });
        datagrams.set_read_timeout(Some(TIMEOUT)).unwrap();
        // Complete neighbor discovery before anything is measured.
        for family in ["ipv4", "ipv6"] {
            tartan_scenarios::wait_until("the client reaches the server", TIMEOUT, || {
                let matrix = lab.lab(&["matrix", "--family", family, "-o", "json"]).json();
                matrix["default/client"]["default/server"] == true
            });
        }
        Testbed { lab, client, server, listener, datagrams }
    }

    /// Restarts the agent of `n1` with a metrics socket, and returns a function that reads a metric by name.
    pub(crate) fn serve_metrics(&self) -> impl Fn(&str) -> f64 {
        let socket = self.lab.file("n1", "metrics.sock");
        self.lab.configure("n1", &format!("metrics_listen = \"unix:{}\"", socket.display()));
        wait_until_active(&self.lab, "n1");
        move |name| tartan_scenarios::metrics::samples(&socket)[name]
    }

    pub(crate) fn client(&self, family: Family) -> IpAddr {
        of_family(&self.client, family)
    }

    pub(crate) fn server(&self, family: Family) -> SocketAddr {
        SocketAddr::new(of_family(&self.server, family), PORT)
    }

    /// Runs a function in the client's network namespace.
    pub(crate) fn in_client<T: Send>(&self, run: impl FnOnce() -> T + Send) -> T {
        inside(&self.lab.netns("default_client"), run)
    }

    /// Opens a TCP connection from the calling thread's namespace, and returns the client's and the server's end.
    pub(crate) fn connect(&self, port: u16, target: SocketAddr) -> (TcpStream, TcpStream) {
        let client = bound(Type::STREAM, SocketAddr::new(self.client(Family::of(target.ip())), port));
        client.connect(&target.into()).unwrap();
        (client.into(), self.listener.accept().unwrap().0)
    }

    /// Makes a connection from the calling thread's namespace, on which each side sends `count` messages of `size` bytes.
    pub(crate) fn exchange(&self, kind: Type, port: u16, target: SocketAddr, count: usize, size: usize) {
        let mut message = vec![0; size];
        if kind == Type::STREAM {
            let (mut client, mut server) = self.connect(port, target);
            for round in 0..count {
                pause_for_cache(round);
                client.write_all(&message).and_then(|()| server.read_exact(&mut message)).unwrap();
                server.write_all(&message).and_then(|()| client.read_exact(&mut message)).unwrap();
            }
            drop(server);
            assert_eq!(client.read(&mut message).unwrap(), 0);
            return;
        }
        let client: UdpSocket =
            bound(kind, SocketAddr::new(self.client(Family::of(target.ip())), port)).into();
        for round in 0..count {
            pause_for_cache(round);
            client.send_to(&message, target).unwrap();
            let (_, sender) = self.datagrams.recv_from(&mut message).unwrap();
            self.datagrams.send_to(&message, sender).and_then(|_| client.recv(&mut message)).unwrap();
        }
    }
}

/// Pauses a connection once, when it has enough packets to be cached. The flow cache takes over TCP after the agent has prepared
/// the connection, and UDP after a pause. On a fast machine, a short connection would end before either happens.
fn pause_for_cache(round: usize) {
    if round == 8 {
        std::thread::sleep(Duration::from_micros(500));
    }
}

pub(crate) fn bound(kind: Type, address: SocketAddr) -> Socket {
    let socket = Socket::new(Domain::for_address(address), kind, None).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).and_then(|()| socket.bind(&address.into())).unwrap();
    socket
}

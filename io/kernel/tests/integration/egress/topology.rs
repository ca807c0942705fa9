//! A pod, its node, a gateway and a router, each in its own network namespace.
//!
//! Both nodes masquerade the pod, as they would without a gateway. The router also is the server, so that it receives even
//! a packet whose hop limit is 1.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use tartan_dataplane::egress::{self, DIRECT_GATEWAYS, FLOATING, LOCAL_PODS, NODES, TABLE};
use tartan_dataplane::{Parts, Route, RouteTable, Row, Rows, RulePriority, Ruleset, diff};
use tartan_kernel::{Kernel, netns};
use tartan_model::Cidr;

use crate::common::{Scratch, apply_ok, ifname, shell};

/// How long to wait for a packet that must arrive.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a packet that must not arrive. All neighbors are known by then, so delivery is immediate.
const SILENCE: Duration = Duration::from_millis(20);
const TUNNEL: &str = "tartan.1";

/// The addresses of one family.
#[derive(Debug, Clone, Copy)]
pub(super) struct Addresses {
    pub(super) pod: &'static str,
    pub(super) node: &'static str,
    pub(super) gateway: &'static str,
    pub(super) egress: &'static str,
    pub(super) server: &'static str,
    /// A server that is not among the selected destinations.
    pub(super) other_server: &'static str,
    pub(super) router: &'static str,
    /// The length of the nodes' subnet.
    length: u8,
    pool: &'static str,
    /// The addresses of the node and the gateway on the tunnel.
    tunnel: [&'static str; 2],
}

pub(super) const FAMILIES: [Addresses; 2] = [
    Addresses {
        pod: "10.1.1.5",
        node: "192.0.2.1",
        gateway: "192.0.2.2",
        egress: "198.18.0.9",
        server: "198.51.100.1",
        other_server: "203.0.113.1",
        router: "192.0.2.254",
        length: 24,
        pool: "10.1.0.0/16",
        tunnel: ["10.1.1.0", "10.1.2.0"],
    },
    Addresses {
        pod: "fd01:0:0:1::5",
        node: "2001:db8::1",
        gateway: "2001:db8::2",
        egress: "2001:db8:9::9",
        server: "2001:db8:1::1",
        other_server: "2001:db8:2::1",
        router: "2001:db8::fe",
        length: 64,
        pool: "fd01::/48",
        tunnel: ["fd01:0:0:1::", "fd01:0:0:2::"],
    },
];

/// The path between the pod's node and the gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Path {
    Direct,
    Vxlan,
}

pub(super) struct Node {
    pub(super) netns: Scratch,
    pub(super) kernel: Kernel,
}

impl Node {
    fn new() -> Node {
        let netns = Scratch::new();
        let mut kernel = netns.kernel();
        kernel.disable_table_ownership();
        Node { netns, kernel }
    }

    /// Makes these the node's only rows.
    pub(super) fn install(&mut self, rows: &[Row]) {
        let desired: Rows = rows.iter().cloned().collect();
        let steps = diff(&desired, &self.kernel.read(&[]).unwrap());
        apply_ok(&mut self.kernel, &steps);
    }
}

pub(super) struct Topology {
    pub(super) pod: Scratch,
    pub(super) node: Node,
    pub(super) gateway: Node,
    pub(super) router: Scratch,
    path: Path,
}

impl Topology {
    /// Creates the namespaces, installs the rows of both nodes, and checks that the pod leaves with the egress address.
    pub(super) fn new(path: Path) -> Topology {
        let mut net = Topology {
            pod: Scratch::new(),
            node: Node::new(),
            gateway: Node::new(),
            router: Scratch::new(),
            path,
        };
        net.add_links();
        for at in FAMILIES {
            net.add_addresses(at);
        }
        net.node.install(&net.node_rows());
        net.gateway.install(&net.gateway_rows());
        for at in FAMILIES {
            net.connect(at, at.server).assert_leaves_as(at.egress);
        }
        net
    }

    fn add_links(&self) {
        let no_dad = "echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad";
        shell(&self.pod, no_dad);
        shell(&self.router, &format!("{no_dad}; ip link add br0 up type bridge mcast_snooping 0"));
        let [ipv4, _] = FAMILIES;
        for (node, port, peer) in [(&self.node, "p1", ipv4.gateway), (&self.gateway, "p2", ipv4.node)] {
            let script = format!(
                "{no_dad}
                 echo 1 >/proc/sys/net/ipv4/ip_forward; echo 1 >/proc/sys/net/ipv6/conf/all/forwarding
                 echo 2 >/proc/sys/net/ipv4/conf/all/rp_filter
                 ip link add eth0 up type veth peer {port} netns {router}; ip -n {router} link set {port} up master br0
                 ip link add {TUNNEL} up mtu 1450 type vxlan id 1 remote {peer} dstport 8472 ttl 64
                 nft 'add table inet host; add chain inet host out {{ type nat hook postrouting priority 100; }}'",
                router = self.router.name
            );
            shell(&node.netns, &script);
        }
        let pod = &self.pod.name;
        shell(
            &self.node.netns,
            &format!("ip link add pod0 up type veth peer eth0 netns {pod}; ip -n {pod} link set eth0 up"),
        );
    }

    fn add_addresses(&self, at: Addresses) {
        let Addresses { pod, node, gateway, egress, server, other_server, router, length, pool, tunnel } = at;
        let ip = if ip(pod).is_ipv4() { "ip" } else { "ip6" };
        let script = format!(
            "ip address add {router}/{length} dev br0; ip address add {server} dev lo; ip address add {other_server} dev lo
             ip route add {egress} via {gateway} mtu 1300; ip route add {pod} via {node} mtu 1300"
        );
        shell(&self.router, &script);
        for (host, own, inner) in [(&self.node, node, tunnel[0]), (&self.gateway, gateway, tunnel[1])] {
            let script = format!(
                "ip address add {own}/{length} dev eth0; ip address add {inner} dev {TUNNEL}; ip route add default via {router}
                 nft add rule inet host out {ip} saddr {pool} {ip} daddr != {pool} masquerade"
            );
            shell(&host.netns, &script);
        }
        let first_hop = tunnel[0];
        shell(&self.node.netns, &format!("ip address add {first_hop} dev pod0; ip route add {pod} dev pod0"));
        shell(
            &self.pod,
            &format!("ip address add {pod} dev eth0; ip route add default via {first_hop} dev eth0 onlink"),
        );
        let (hop, link) = match self.path {
            Path::Direct => (node, "eth0"),
            Path::Vxlan => (tunnel[0], TUNNEL),
        };
        shell(&self.gateway.netns, &format!("ip route add {pod} via {hop} dev {link} onlink"));
    }

    /// Returns the rows with which the pod's node steers the pod to the gateway.
    pub(super) fn node_rows(&self) -> Vec<Row> {
        let table = RouteTable::new(8400).unwrap();
        let mut rows = selection();
        for at in FAMILIES {
            rows.extend(egress::steered(ip(at.pod), table, RulePriority::USUAL));
            rows.extend(egress::translated(ip(at.pod), &[(Cidr::host(ip(at.server)), None)]));
            let (hop, link) = match self.path {
                Path::Direct => (at.gateway, "eth0"),
                Path::Vxlan => (at.tunnel[1], TUNNEL),
            };
            let everything = Cidr::containing(ip(hop), 0).unwrap();
            rows.push(Row::Route(Route { table, ..Route::via(everything, ip(hop), &ifname(link), None) }));
            if self.path == Path::Direct {
                rows.push(DIRECT_GATEWAYS.element(TABLE, (ip(hop),)));
            }
        }
        rows
    }

    pub(super) fn gateway_rows(&self) -> Vec<Row> {
        [common_rows(), service()].concat()
    }

    /// Returns a new UDP flow from the pod to an address of the router.
    pub(super) fn connect(&self, at: Addresses, server: &str) -> Flow {
        Flow::new(bind(&self.pod, at.pod), bind(&self.router, server))
    }
}

/// Returns the rows of every node.
pub(super) fn common_rows() -> Vec<Row> {
    let mut rows =
        vec![Row::Ruleset(Ruleset { features: vec![egress::table()], ..Ruleset::of(Parts::default()) })];
    rows.extend(egress::exempt(&FAMILIES.map(|at| at.pool.parse().unwrap())));
    for at in FAMILIES {
        rows.extend([at.node, at.gateway].map(|node| NODES.element(TABLE, (ip(node),))));
    }
    rows
}

/// Returns the rows of a pod's node that has no gateway. The selected destinations include the nodes and the pool.
pub(super) fn selection() -> Vec<Row> {
    let mut rows = common_rows();
    for at in FAMILIES {
        let destinations = [
            Cidr::host(ip(at.server)),
            Cidr::containing(ip(at.node), at.length).unwrap(),
            at.pool.parse().unwrap(),
        ];
        rows.push(LOCAL_PODS.element(TABLE, (ip(at.pod),)));
        rows.extend(egress::selected(ip(at.pod), &destinations));
    }
    rows
}

/// Returns the rows that make a node the pod's gateway.
pub(super) fn service() -> Vec<Row> {
    let mut rows = Vec::new();
    for at in FAMILIES {
        rows.extend(egress::translated(ip(at.pod), &[(Cidr::host(ip(at.server)), Some(ip(at.egress)))]));
        rows.extend(egress::destinations_of(ip(at.egress), &[Cidr::host(ip(at.server))]));
        rows.push(FLOATING.element(TABLE, (ip(at.egress),)));
    }
    rows
}

pub(super) fn ip(address: &str) -> IpAddr {
    address.parse().unwrap()
}

pub(super) fn bind(scratch: &Scratch, address: &str) -> UdpSocket {
    netns::run_in(scratch.fd(), || UdpSocket::bind((ip(address), 0))).unwrap().unwrap()
}

/// A UDP flow. The client's socket is connected, so that it reports ICMP errors.
pub(super) struct Flow {
    pub(super) client: UdpSocket,
    pub(super) server: UdpSocket,
}

impl Flow {
    pub(super) fn new(client: UdpSocket, server: UdpSocket) -> Flow {
        client.connect(server.local_addr().unwrap()).unwrap();
        Flow { client, server }
    }

    /// Sends a datagram that may be dropped. Returns the source that the server saw.
    pub(super) fn source_seen(&self) -> Option<IpAddr> {
        self.client.send(b"request").unwrap();
        receive(&self.server, SILENCE).map(|source| source.ip())
    }

    /// Asserts that the server sees this source address, and that its reply arrives. Returns the source with its port.
    #[track_caller]
    pub(super) fn assert_leaves_as(&self, expected: &str) -> SocketAddr {
        self.client.send(b"request").unwrap();
        let source = receive(&self.server, DELIVERY_TIMEOUT);
        assert_eq!(source.map(|source| source.ip()), Some(ip(expected)));
        let source = source.unwrap();
        // The reply is large enough to be fragmented.
        self.server.send_to(&[0; 3000], source).unwrap();
        assert!(receive(&self.client, DELIVERY_TIMEOUT).is_some(), "no reply to {source}");
        source
    }

    /// Asserts that a datagram of this size arrives in both directions, once each sender has learned the path's MTU.
    #[track_caller]
    pub(super) fn assert_carries(&self, size: usize, source: SocketAddr) {
        for (from, to, address) in [
            (&self.client, &self.server, self.server.local_addr().unwrap()),
            (&self.server, &self.client, source),
        ] {
            let deadline = Instant::now() + DELIVERY_TIMEOUT;
            loop {
                // The socket reports each ICMP error once, and then sends fragments.
                from.send_to(&vec![0; size], address).ok();
                if receive(to, SILENCE).is_some() {
                    break;
                }
                assert!(Instant::now() < deadline, "{size} bytes do not reach {address}");
            }
        }
    }

    /// Returns true if the server's datagram to `source` reaches the client.
    pub(super) fn is_reply_delivered(&self, source: SocketAddr) -> bool {
        self.server.send_to(b"reply", source).unwrap();
        receive(&self.client, SILENCE).is_some()
    }
}

fn receive(socket: &UdpSocket, timeout: Duration) -> Option<SocketAddr> {
    socket.set_read_timeout(Some(timeout)).unwrap();
    socket.recv_from(&mut [0; 16]).ok().map(|(_, source)| source)
}

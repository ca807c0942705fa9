//! Tests that the agent installs routes from a routing protocol in the real kernel, and removes them again.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tartan_api::rpc::{Answer, Failure, Request};
use tartan_api::verb::{Action, LeaveResult, RouteRow};
use tartan_dataplane::{NextHop, Row};
use tartan_kernel::{Kernel, Marks, Rtnl, netns};
use tartan_model::{IfName, UplinkChoice};
use tartan_objects::object::{Object, ObjectKind};
use tartan_rib::{Bounds, Candidate, Preference, Source, Update};
use tartan_sim::{FakeAuthorizer, FakeTunnel};
use tartand::agent::{Agent, Parts};
use tartand::api::SocketApi;
use tartand::cluster::{
    ClusterBackend, ClusterCommand, ClusterEvent, Edit, IsRemembered, KnownNodes, Members, RemoveNodeError,
};
use tartand::event::{Event, Inbox};
use tartand::installation::Installation;
use tartand::kernel::UplinkConfig;
use tartand::machine::Fingerprint;
use tartand::metrics::Metrics;
use tartand::node::Identity;
use tartand::routing::RouteEvent;
use tartand::state::Journal;

/// A network namespace that is deleted on drop, even if the test panics.
struct Scratch(String, OwnedFd);

impl Scratch {
    fn new() -> Scratch {
        let name = format!("tartan-test-learned-{}", std::process::id());
        let netns = netns::create(&name).expect("this test makes a network namespace: run it as root");
        Scratch(name, netns)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        netns::remove(&self.0).ok();
    }
}

/// A backend for a cluster with one node and no objects.
pub(crate) struct EmptyCluster;

impl ClusterBackend for EmptyCluster {
    fn kind(&self) -> &'static str {
        "none"
    }
    fn send(&self, _: ClusterCommand) {}
    fn members(&self) -> Option<Members> {
        None
    }
    fn is_reachable(&self) -> bool {
        true
    }
    fn cluster_id(&self, known: &str) -> Result<String, Failure> {
        Ok(known.into())
    }
    fn get(&self, _: ObjectKind, _: Option<&str>) -> Result<Vec<Object>, Failure> {
        Ok(Vec::new())
    }
    fn write(&self, edits: Vec<Edit>, _: IsRemembered<'_>) -> Result<Vec<Option<Action>>, Failure> {
        Ok(vec![None; edits.len()])
    }
    fn wait_for_all(&self) -> Result<tartand::cluster::Unconfirmed, Failure> {
        Ok(tartand::cluster::Unconfirmed::default())
    }
    fn remove_node(&self, _: &str, _: KnownNodes) -> Result<LeaveResult, RemoveNodeError> {
        Err(RemoveNodeError::LocalNode)
    }
}

/// Two BGP peers, each as (peer address, link, IPv4 and IPv6 next hops).
const PEERS: [(&str, &str, [&str; 2]); 2] = [
    ("192.0.2.9", "up0", ["192.0.2.9", "2001:db8::9"]),
    ("198.51.100.9", "up1", ["198.51.100.9", "2001:db8:1::9"]),
];
const PREFIXES: [&str; 2] = ["10.9.0.0/16", "fd09::/32"];

fn link(name: &str) -> IfName {
    name.parse().unwrap()
}

fn add_uplinks() {
    let own = netns::current().unwrap();
    let mut rtnl = Rtnl::open_in(own.as_fd()).unwrap();
    let uplinks = [
        ["up0", "w0", "192.0.2.1/24", "2001:db8::1/64"],
        ["up1", "w1", "198.51.100.1/24", "2001:db8:1::1/64"],
    ];
    for [name, other, address, address_ipv6] in uplinks {
        rtnl.add_veth(&link(name), 1500.try_into().unwrap(), &link(other), own.as_fd()).unwrap();
        rtnl.set_up(&link(name)).unwrap();
        rtnl.set_up(&link(other)).unwrap();
        rtnl.add_address(&link(name), address.parse().unwrap()).unwrap();
        rtnl.add_address(&link(name), address_ipv6.parse().unwrap()).unwrap();
    }
}

/// Starts an agent with its socket in `folder`. Returns the agent, its inbox and the socket's server.
fn start(folder: &Path) -> (Agent<Kernel>, Inbox, tartan_rpc::Serving) {
    let (inbox, events) = Inbox::new().unwrap();
    let metrics = Arc::new(Metrics::new());
    let id = "00000000000000000000000000000001".parse().unwrap();
    let parts = Parts {
        services: tartan_decide::ServiceSettings::default(),
        swept_file: None,
        busy_ports_file: None,
        identity: Identity {
            id,
            name: "n1".parse().unwrap(),
            machine: Fingerprint::default(),
            is_original: true,
            is_renamed: false,
        },
        uplink: UplinkConfig {
            interface: UplinkChoice::Named(link("up0")),
            address: None,
            public_addresses: Vec::new(),
        },
        labels: BTreeMap::new(),
        probes: false,
        installation: Installation::default(),
        serves_names: false,
        journal: Journal::open_in_boot(folder, None).unwrap(),
        kernel: Kernel::open(Marks::Node).unwrap(),
        cluster: Arc::new(EmptyCluster),
        events,
        routes: inbox.route_events(),
        tunnel: Arc::new(FakeTunnel::default()),
        authorizer: Arc::new(FakeAuthorizer::default()),
        metrics: metrics.clone(),
    };
    let agent = Agent::build(parts, Instant::now()).unwrap();
    let api = Arc::new(SocketApi::new(inbox.clone(), Arc::new(EmptyCluster), metrics));
    (agent, inbox, tartan_rpc::Server::bind(&folder.join("socket")).unwrap().serve(api).unwrap())
}

/// Queries the agent for its learned routes, and runs it until it replies.
fn learned(agent: &mut Agent<Kernel>, folder: &Path) -> Vec<RouteRow> {
    let socket = folder.join("socket");
    let answer = std::thread::scope(|scope| {
        let call = scope.spawn(|| tartan_rpc::call(&socket, &Request::Routes, None, Duration::from_secs(30)));
        while !call.is_finished() {
            let _ = agent.tick(Instant::now());
            std::thread::sleep(Duration::from_millis(1));
        }
        call.join().unwrap().unwrap()
    });
    let Answer::Ok(rows) = answer else { panic!("{answer:?}") };
    let rows: Vec<RouteRow> = serde_json::from_value(rows).unwrap();
    rows.into_iter().filter(|row| row.purpose == "learned").collect()
}

/// Returns the destination and links of each of Tartan's routes in the kernel, except routes without a link.
fn in_kernel() -> Vec<(String, Vec<String>)> {
    let rows = Kernel::open(Marks::Node).unwrap().read(&[]).unwrap().rows;
    let route = |row: &Row| match row {
        Row::Route(route) => Some((route.dst.to_string(), route.links().map(IfName::to_string).collect())),
        _ => None,
    };
    rows.iter().filter_map(route).filter(|(_, links): &(_, Vec<String>)| !links.is_empty()).collect()
}

fn source(peer: &str) -> Source {
    Source { protocol: "bgp", peer: peer.parse().unwrap() }
}

fn announce((peer, by, routers): (&str, &str, [&str; 2])) -> Vec<Update> {
    let allowed = PREFIXES.map(|range| range.parse().unwrap()).into();
    let open = Update::Open(source(peer), Bounds { allowed, default_route: false, max_prefixes: 2 });
    let routes = PREFIXES.into_iter().zip(routers).map(|(prefix, router)| {
        let next_hops = NextHop::new(router.parse().unwrap(), link(by)).into();
        let candidate = Candidate { preference: Preference { distance: 20, metric: 0 }, next_hops };
        Update::Announce(source(peer), prefix.parse().unwrap(), candidate)
    });
    [open].into_iter().chain(routes).collect()
}

fn scenario() {
    add_uplinks();
    let folder = tempfile::tempdir().unwrap();
    let (mut agent, inbox, server) = start(folder.path());
    inbox.put(Event::Cluster(ClusterEvent::Synced));
    PEERS.into_iter().for_each(|peer| assert!(inbox.put(Event::Routes(RouteEvent::Updates(announce(peer))))));
    for gone in [None, Some(0), Some(1)] {
        let closed = gone.map(|gone: usize| Update::Close(source(PEERS[gone].0)));
        inbox.put(Event::Routes(RouteEvent::Updates(closed.into_iter().collect())));
        let left = &PEERS[gone.map_or(0, |gone| gone + 1)..];
        let links: Vec<String> = left.iter().map(|(_, by, _)| by.to_string()).collect();
        let rows = learned(&mut agent, folder.path());
        let expected = PREFIXES.iter().copied().filter(|_| !left.is_empty());
        assert!(rows.iter().all(|row| row.installed), "{rows:?}");
        assert_eq!(
            rows.iter().map(|row| row.dst.to_string()).collect::<Vec<_>>(),
            expected.clone().collect::<Vec<_>>()
        );
        for row in &rows {
            assert_eq!(row.sources, left.iter().map(|(peer, ..)| format!("bgp {peer}")).collect::<Vec<_>>());
            assert_eq!(row.next_hops.iter().map(|hop| hop.dev.to_string()).collect::<Vec<_>>(), links);
        }
        assert_eq!(
            in_kernel(),
            expected.map(|prefix| (prefix.to_string(), links.clone())).collect::<Vec<_>>()
        );
    }
    server.shutdown();
}

#[test]
fn learned_routes_reach_the_kernel_and_leave_it() {
    if tartan_testkit::lacks_namespaces() {
        return;
    }
    let node = Scratch::new();
    netns::run_in(node.1.as_fd(), scenario).unwrap();
}

//! The lab's demo: a small shop in three namespaces, with policies, steady traffic, one denied client and an external API.

mod dns;

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsFd;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use tartan_api::rpc::Request;
use tartan_api::verb::Applied;
use tartan_kernel::netns;
use tartan_model::PodName;
use tartan_objects::object::{self, Object};

use crate::names::{LabName, LabNode, OUTSIDE};
use crate::pod::{self, NewPod};
use crate::programs::Programs;
use crate::state::{self, PodState};
use crate::{agent, parallel, respond, wire};

const POLICIES: &str = include_str!("demo/policies.yaml");
/// How long the agents may take to enforce the policies.
const APPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for a client's requests, and the pause between two rounds of requests.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(500);
const PAUSE: Duration = Duration::from_secs(1);
const DNS: &str = "platform/dns";
/// The workload that calls the bank's API on the lab's outside host, with the API's port and the size of its responses.
const API_CLIENT: &str = "payments/gateway";
const API: (u16, usize) = (443, 800);

struct Workload {
    name: &'static str,
    replicas: usize,
    /// An extra label, besides `app`.
    label: Option<(&'static str, &'static str)>,
    /// The port that the workload listens on, and the size of each response in bytes.
    serves: Option<(u16, usize)>,
    calls: &'static [&'static str],
}

const fn workload(
    name: &'static str,
    serves: Option<(u16, usize)>,
    calls: &'static [&'static str],
) -> Workload {
    Workload { name, replicas: 1, label: None, serves, calls }
}

const DB_CLIENT: Option<(&str, &str)> = Some(("db-access", "granted"));

/// The shop's workloads. `shop/recommender` is the denied client, because it lacks the label that the database's policy
/// requires.
const WORKLOADS: [Workload; 11] = [
    workload("shop/shopper", None, &["shop/frontend"]),
    Workload {
        replicas: 2,
        ..workload("shop/frontend", Some((8080, 24_000)), &["shop/cart", "shop/catalog", "shop/checkout"])
    },
    workload("shop/cart", Some((7070, 900)), &["platform/redis"]),
    Workload { label: DB_CLIENT, ..workload("shop/catalog", Some((3550, 9_000)), &["platform/postgres"]) },
    workload("shop/checkout", Some((5050, 600)), &["payments/gateway"]),
    Workload {
        label: Some(("db-access", "requested")),
        ..workload("shop/recommender", None, &["shop/catalog", "platform/postgres"])
    },
    workload("payments/gateway", Some((8443, 1_200)), &["payments/ledger"]),
    Workload { label: DB_CLIENT, ..workload("payments/ledger", Some((9000, 400)), &["platform/postgres"]) },
    workload("platform/postgres", Some((5432, 6_000)), &[]),
    workload("platform/redis", Some((6379, 200)), &[]),
    workload(DNS, None, &[]),
];

impl Workload {
    fn pods(&self) -> impl Iterator<Item = String> {
        (1..=self.replicas).map(|number| format!("{}-{number}", self.name))
    }

    fn labels(&self) -> BTreeMap<String, String> {
        let app = ("app", self.name.rsplit('/').next().unwrap_or_default());
        [app].into_iter().chain(self.label).map(|(key, value)| (key.into(), value.into())).collect()
    }
}

/// Adds the shop's policies and pods to a lab whose network enforces policies, and returns the pods' names. [`start`] starts
/// their traffic.
pub(crate) fn build(
    lab: &LabName,
    nodes: &[LabNode],
    mut network: Object,
    programs: &Programs,
) -> Result<Vec<PodName>> {
    let first = nodes.first().context("the lab has no node")?;
    let objects = object::parse("demo/policies.yaml", POLICIES)?;
    agent::ask::<Vec<Applied>>(lab, first, &Request::Apply { objects }, APPLY_TIMEOUT)?;
    let pods = WORKLOADS.iter().flat_map(|workload| workload.pods().map(move |name| (name, workload)));
    let new = |((name, workload), node): ((String, &Workload), &LabNode)| {
        Ok(NewPod {
            name: name.parse()?,
            node: node.clone(),
            network: "default".parse()?,
            labels: workload.labels(),
        })
    };
    let pods: Vec<NewPod> = pods.zip(nodes.iter().cycle()).map(new).collect::<Result<_>>()?;
    let names = pods.iter().map(|pod| pod.name.clone()).collect();
    parallel::each(pods, WORKLOADS.len(), |new| pod::add(lab, &new, programs).map(drop))?;
    wire::add_outside_address(lab, dns::OTHER_HOST)?;
    let servers = addresses_of(&state::load(lab)?.pods, DNS);
    let server = servers.first().context("the demo's DNS server has no address")?;
    std::fs::write(lab.resolv_conf(), format!("nameserver {server}\n"))?;
    if let Object::ClusterNetwork(network) = &mut network {
        network.spec.trusted_resolvers.get_or_insert_default().extend(servers);
    }
    agent::ask::<Vec<Applied>>(lab, first, &Request::Apply { objects: vec![network] }, APPLY_TIMEOUT)?;
    agent::ask::<Vec<String>>(lab, first, &Request::Confirm, APPLY_TIMEOUT)?;
    Ok(names)
}

/// Starts the process of each of the shop's pods.
pub(crate) fn start(lab: &LabName, mut pods: Vec<PodName>, programs: &Programs) -> Result<()> {
    // Start in reverse order, because servers come last in the list and must listen first.
    pods.reverse();
    pods.iter().try_for_each(|name| {
        let arguments = ["lab", "--name", &lab.to_string(), "demo", "--pod", &name.to_string()];
        pod::start_server(wire::open(&lab.pod_netns(name))?.as_fd(), name, &arguments, programs)
    })
}

/// Runs the server and the clients of one of the shop's pods, until the process exits.
///
/// # Errors
/// Fails if the pod is not part of the demo, or if its port is in use.
pub fn run(lab: &LabName, name: &PodName) -> Result<()> {
    let prepare = || {
        let workload = WORKLOADS.iter().find(|workload| workload.pods().any(|pod| pod == name.to_string()));
        let workload = workload.with_context(|| format!("pod {name} is not part of the demo"))?;
        let pods = state::load(lab)?.pods;
        if let Some((port, size)) = workload.serves {
            serve(TcpListener::bind((respond::any_address(), port))?, size);
        }
        if workload.name == DNS {
            let socket = UdpSocket::bind((respond::any_address(), dns::PORT))?;
            thread::spawn(move || dns::serve(&socket));
            let listen = || TcpListener::bind((respond::any_address(), API.0));
            serve(netns::run_in(wire::open(&lab.netns(OUTSIDE))?.as_fd(), listen)??, API.1);
        }
        Ok((workload, pods))
    };
    let (workload, pods) = respond::detach(prepare())?;
    for round in 0..=usize::MAX {
        // The first pause lets the other pods' servers start.
        thread::sleep(PAUSE);
        let address_of = |name: &str| {
            let all = addresses_of(&pods, name);
            all.get(round % all.len().max(1)).copied()
        };
        // Ignore errors, which are part of the demo: one client is denied, and the user may stop a node.
        if workload.name == API_CLIENT {
            // Use the first address, because nodes may have no external route in the second address family.
            let server = addresses_of(&pods, DNS).first().copied();
            if let Some(address) = server.and_then(|server| dns::look_up(server, dns::API_NAME)) {
                call(SocketAddr::new(address, API.0)).ok();
            }
        } else if let Some(server) = address_of(DNS).filter(|_| !workload.calls.is_empty()) {
            dns::look_up(server, "shop.example");
        }
        for server in WORKLOADS.iter().filter(|other| workload.calls.contains(&other.name)) {
            if let Some((address, (port, _))) = address_of(server.name).zip(server.serves) {
                call(SocketAddr::new(address, port)).ok();
            }
        }
    }
    Ok(())
}

fn addresses_of(pods: &[PodState], name: &str) -> Vec<IpAddr> {
    let is_replica =
        |pod: &&PodState| pod.name.to_string().rsplit_once('-').is_some_and(|(workload, _)| workload == name);
    pods.iter().filter(is_replica).flat_map(|pod| pod.addresses.clone()).collect()
}

fn serve(listener: TcpListener, size: usize) {
    thread::spawn(move || listener.incoming().flatten().for_each(|stream| drop(answer(stream, size))));
}

fn answer(mut stream: TcpStream, size: usize) -> std::io::Result<()> {
    stream.set_read_timeout(Some(CLIENT_TIMEOUT))?;
    stream.read_to_end(&mut Vec::new())?;
    stream.write_all(&vec![b'.'; size])
}

fn call(server: SocketAddr) -> std::io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&server, CLIENT_TIMEOUT)?;
    stream.set_read_timeout(Some(CLIENT_TIMEOUT))?;
    stream.write_all(&[b'.'; 200])?;
    stream.shutdown(std::net::Shutdown::Write)?;
    stream.read_to_end(&mut Vec::new()).map(drop)
}

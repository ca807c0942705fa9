//! Docker's network and address driver. dockerd starts no container before it has its answers, so none takes longer than 12 s:
//! an error at once is better than an answer that is late.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tartan_api::cni::{Add, Added};
use tartan_api::container::{network_command, option_labels, pod_named, valid_labels};
use tartan_api::docker::{
    CONTENT_TYPE, CreateEndpoint, CreateNetwork, CreatedEndpoint, DRIVER, DeleteEndpoint, GivenAddress,
    GivenPool, Join, Joined, PortBinding, PortRange, Refusal, RequestAddress, RequestPool, constant,
    interface_name,
};
use tartan_api::rpc::{Failure, FailureCode};
use tartan_decide::Reservation;
use tartan_http::{Handler, Reply};
use tartan_model::{
    AddressError, AttachmentKey, Bandwidth, Cidr, Container, ContainerId, HostPort, MAX_HOST_PORTS, Mac,
    NetworkName, PodName, Runtime,
};
use tracing::{debug, info};

use super::api::Docker;
use super::{delete, ports};
use crate::event::{Event, Inbox};
use crate::kernel::Needs;
use crate::metrics::Metrics;
use crate::node::random;
use crate::pods::PodRequest;
use crate::query::View;
use crate::reply::{failure, kernel_failure};

/// How long a call may take in all.
const PATIENCE: Duration = Duration::from_secs(12);
/// How long Docker may take to say which container an endpoint is for: while it starts itself it says nothing.
const IDENTIFICATION: Duration = Duration::from_secs(1);
/// How long after its creation an endpoint is joined at the latest. dockerd does both in one go.
const JOINED: Duration = Duration::from_secs(600);
/// How often to look whether another call has chosen its ports.
const LOOK: Duration = Duration::from_millis(5);
/// The options whose keys begin like this are dockerd's own.
const DOCKERS: &str = "com.docker.";

/// Answers dockerd.
pub(in crate::containers) struct Driver {
    /// The node's own network namespace.
    netns: OwnedFd,
    /// None: Docker is not asked for names and labels.
    docker: Option<Docker>,
    inbox: Inbox,
    metrics: Arc<Metrics>,
    /// Tells the watcher that dockerd runs.
    has_joined: Arc<AtomicBool>,
    /// By their ids: only `CreateEndpoint` has the options, and only `Join` begins the interface.
    endpoints: Mutex<BTreeMap<String, Endpoint>>,
    /// Held from the choice of free ports until they are taken.
    choosing: Mutex<()>,
}

/// An endpoint between its creation and its container.
struct Endpoint {
    created: Instant,
    ips: Vec<IpAddr>,
    mac: Mac,
    ports: Vec<PortRange>,
    /// From its options.
    labels: BTreeMap<String, String>,
}

impl Handler for Driver {
    fn handle(&self, _: &str, _: &str) -> Reply {
        Reply::text(404, "this socket is for Docker, which asks by POST\n")
    }

    fn post(&self, path: &str, body: &[u8]) -> Reply {
        let method = path.trim_start_matches('/');
        let answer = match constant(method) {
            Some(answer) => answer,
            None => match self.serve(method, body, Instant::now() + PATIENCE) {
                Some(Ok(answer)) => answer,
                Some(Err(failure)) => {
                    info!("refused Docker's {method}: {failure}");
                    json!(Refusal::new(method, failure.message))
                }
                // dockerd goes on without methods of later releases.
                None => return Reply::text(404, "this release has no such method\n"),
            },
        };
        Reply { status: 200, content_type: CONTENT_TYPE, body: answer.to_string() }
    }
}

impl Driver {
    pub(in crate::containers) fn new(
        netns: OwnedFd,
        docker: Option<Docker>,
        inbox: Inbox,
        metrics: Arc<Metrics>,
        has_joined: Arc<AtomicBool>,
    ) -> Driver {
        Driver {
            netns,
            docker,
            inbox,
            metrics,
            has_joined,
            endpoints: Mutex::default(),
            choosing: Mutex::default(),
        }
    }

    fn serve(&self, method: &str, body: &[u8], until: Instant) -> Option<Result<Value, Failure>> {
        Some(match method {
            "IpamDriver.RequestPool" => read(body).and_then(|asked| self.request_pool(&asked, until)),
            "IpamDriver.RequestAddress" => read(body).and_then(|asked| self.request_address(&asked, until)),
            "NetworkDriver.CreateNetwork" => read(body).and_then(|asked| self.create_network(&asked, until)),
            "NetworkDriver.CreateEndpoint" => read(body).and_then(|asked| self.create_endpoint(asked)),
            "NetworkDriver.Join" => read(body).and_then(|asked| self.join(&asked, until)),
            "NetworkDriver.DeleteEndpoint" => read(body).and_then(|asked| self.delete(&asked, until)),
            _ => return None,
        })
    }

    /// The pool selects the ClusterNetwork. Without one dockerd would ask again and again until it likes the answer (moby,
    /// `libnetwork/network.go`, `requestPoolHelper`).
    fn request_pool(&self, asked: &RequestPool, until: Instant) -> Result<Value, Failure> {
        if let Some(key) = asked.options.keys().find(|key| !key.starts_with(DOCKERS)) {
            return Err(invalid(format!("{DRIVER} takes no --ipam-opt {key}")));
        }
        if !asked.sub_pool.is_empty() {
            return Err(invalid("tartan takes no --ip-range: each host has its own part of the pool"));
        }
        if asked.pool.is_empty() {
            return Err(invalid(format!("name the network's pool: {}", self.advice(until)?)));
        }
        let pool: Cidr = asked.pool.parse().map_err(|error: AddressError| invalid(error.to_string()))?;
        self.ask(until, move |view| view.check_subnet(&pool))??;
        Ok(json!(GivenPool::new(pool)))
    }

    /// The address rests for half a minute, in which the container's interface takes it.
    fn request_address(&self, asked: &RequestAddress, until: Instant) -> Result<Value, Failure> {
        if asked.is_for_gateway() {
            return Err(invalid("tartan takes no --gateway: each host is the gateway of its containers"));
        }
        let wanted = Reservation { pool: asked.pool, address: asked.address };
        let make = |reply| Event::Pod(PodRequest::Reserve { wanted, reply });
        let address = self.inbox.request(left(until), make)?;
        Ok(json!(GivenAddress { address }))
    }

    /// Only checks: everything else is in the address pools.
    fn create_network(&self, asked: &CreateNetwork, until: Instant) -> Result<Value, Failure> {
        if let Some(key) = asked.options.driver.keys().next() {
            return Err(invalid(format!("{DRIVER} takes no -o {key}")));
        }
        if asked.options.is_internal {
            return Err(invalid("--internal is not served: deny egress by a NetworkPolicy"));
        }
        let pools = asked.ipv4_data.iter().chain(&asked.ipv6_data);
        if pools.clone().any(|pool| pool.address_space != DRIVER) {
            let advice = self.advice(until)?;
            return Err(invalid(format!(
                "without --ipam-driver {DRIVER} each host would give the same addresses; {advice}"
            )));
        }
        let pools: Vec<IpAddr> = pools.map(|pool| pool.pool.first()).collect();
        let networks = move |view: &View<'_>| -> BTreeSet<Option<NetworkName>> {
            pools.iter().map(|address| network_of(view, *address)).collect()
        };
        if self.ask(until, networks)?.len() > 1 {
            return Err(invalid("the subnets are of different ClusterNetworks; name those of one"));
        }
        Ok(json!({}))
    }

    fn create_endpoint(&self, asked: CreateEndpoint) -> Result<Value, Failure> {
        let CreateEndpoint { endpoint_id, interface, options } = asked;
        let ips = [interface.address, interface.address_ipv6].into_iter().flatten();
        let labels = option_labels(options.texts()).map_err(|error| invalid(error.to_string()))?;
        let ports = options.ports.iter().map(PortBinding::range).collect::<Option<Vec<PortRange>>>();
        let ports = ports.ok_or_else(|| invalid("only ports of TCP, UDP and SCTP can be published"))?;
        if ports.len() > MAX_HOST_PORTS {
            return Err(invalid(format!("at most {MAX_HOST_PORTS} ports can be published")));
        }
        if let Some(port) = published_twice(&ports) {
            return Err(invalid(format!("{port} is published twice; remove one")));
        }
        if let Some(mac) = interface.mac_address.filter(|mac| !mac.is_unicast()) {
            return Err(invalid(format!("no interface can have the MAC address {mac}; name another one")));
        }
        let mac = interface.mac_address.map_or_else(random_mac, Ok)?;
        let (created, ips) = (Instant::now(), ips.map(|ip| ip.address()).collect());
        let mut endpoints = self.endpoints();
        endpoints.retain(|_, endpoint| endpoint.created.elapsed() < JOINED);
        endpoints.insert(endpoint_id, Endpoint { created, ips, mac, ports, labels });
        Ok(json!(CreatedEndpoint::new(interface.mac_address.is_none().then_some(mac))))
    }

    /// Makes the interface in the node's own network namespace: dockerd moves it into the container's, which it makes later.
    fn join(&self, asked: &Join, until: Instant) -> Result<Value, Failure> {
        self.has_joined.store(true, Ordering::Relaxed);
        let endpoint = self.endpoints().remove(&asked.endpoint_id);
        let endpoint = endpoint.ok_or_else(|| {
            invalid("the agent was restarted while this container was started: start it again")
        })?;
        let no_id = || invalid(format!("{:?} is no id of an endpoint", asked.endpoint_id));
        let interface = interface_name(&asked.endpoint_id).ok_or_else(no_id)?;
        let container = asked.sandbox().map_err(|error| invalid(error.to_string()))?;
        let key = AttachmentKey { container, interface: interface.clone() };
        let identity = self.identify(asked);
        let awaits_labels = identity.is_none() && self.docker.is_some();
        let made_up = || pod_named("", &key.container).map(|pod| (pod, BTreeMap::new()));
        let (pod, mut labels) =
            identity.map_or_else(made_up, Ok).map_err(|error| invalid(error.to_string()))?;
        // Those of the options win.
        labels.extend(endpoint.labels);
        let has_choice = endpoint.ports.iter().any(PortRange::is_open);
        let _turn = has_choice.then(|| self.turn(until)).transpose()?;
        let (container, ip) = (key.container.clone(), endpoint.ips.first().copied());
        let (network, host_ports) =
            self.ask(until, move |view| choose(view, &container, ip, &endpoint.ports))??;
        let add = Add {
            key,
            pod,
            network,
            netns: asked.sandbox_key.clone(),
            labels,
            list: None,
            ips: endpoint.ips,
            mac: Some(endpoint.mac),
            uid: None,
            host_ports,
            bandwidth: Bandwidth::default(),
            container: Some(Container { runtime: Runtime::Docker, names: Vec::new(), awaits_labels }),
        };
        let added = self.metrics.measure("add", || self.add(add, until))?;
        Ok(json!(Joined::new(interface, &added)))
    }

    /// The pod that an endpoint is for, and its labels. None if Docker does not say in time: the watcher learns it later.
    fn identify(&self, asked: &Join) -> Option<(PodName, BTreeMap<String, String>)> {
        let docker = self.docker.as_ref()?;
        let found = docker.container_of(&asked.network_id, &asked.endpoint_id, IDENTIFICATION);
        let found = found.inspect_err(|error| debug!("Docker does not tell what it starts: {error}"));
        let container = found.ok()??;
        Some((container.pod()?, valid_labels(container.labels.unwrap_or_default())))
    }

    fn add(&self, add: Add, until: Instant) -> Result<Added, Failure> {
        let netns = self.netns.try_clone();
        let netns = netns.map_err(|error| kernel_failure(&format!("pod {}", add.pod), &error))?;
        let has_given_up = Arc::new(AtomicBool::new(false));
        let is_abandoned = {
            let has_given_up = has_given_up.clone();
            Box::new(move || has_given_up.load(Ordering::Relaxed))
        };
        let make = |reply| Event::Pod(PodRequest::Add { add, netns: Some(netns), is_abandoned, reply });
        let added = self.inbox.request(left(until), make);
        // After an answer nobody asks any more.
        has_given_up.store(true, Ordering::Relaxed);
        added
    }

    /// dockerd has moved the interface back by now. Its container is not told, so it is known by its name.
    fn delete(&self, asked: &DeleteEndpoint, until: Instant) -> Result<Value, Failure> {
        self.endpoints().remove(&asked.endpoint_id);
        let name = interface_name(&asked.endpoint_id);
        let interfaces = self.ask(until, |view| view.interfaces_of(Runtime::Docker))?;
        let mut keys = interfaces.into_iter().map(|interface| interface.key);
        if let Some(key) = keys.find(|key| Some(&key.interface) == name.as_ref()) {
            delete(&self.inbox, &self.metrics, key, left(until))?;
        }
        Ok(json!({}))
    }

    /// The command that makes a network of the cluster's pools.
    fn advice(&self, until: Instant) -> Result<String, Failure> {
        Ok(match self.ask(until, |view| view.docker_subnets())?.as_slice() {
            [] => "there is none of IPv4 yet: tartan init".into(),
            pools => network_command(pools),
        })
    }

    fn ask<T: Send + 'static>(
        &self,
        until: Instant,
        answer: impl FnOnce(&View<'_>) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        self.inbox.ask(Needs::NOTHING, left(until), answer)
    }

    fn endpoints(&self) -> MutexGuard<'_, BTreeMap<String, Endpoint>> {
        self.endpoints.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until no other call chooses ports.
    fn turn(&self, until: Instant) -> Result<MutexGuard<'_, ()>, Failure> {
        loop {
            match self.choosing.try_lock() {
                Ok(turn) => return Ok(turn),
                Err(TryLockError::Poisoned(turn)) => return Ok(turn.into_inner()),
                Err(TryLockError::WouldBlock) if Instant::now() < until => sleep(LOOK),
                Err(TryLockError::WouldBlock) => {
                    let message = "other containers are still being given ports; start it again";
                    return Err(failure(FailureCode::TryAgain, message));
                }
            }
        }
    }
}

/// The ClusterNetwork that a container's address is of, and the node's ports that lead to the container.
fn choose(
    view: &View<'_>,
    container: &ContainerId,
    ip: Option<IpAddr>,
    ranges: &[PortRange],
) -> Result<(NetworkName, Vec<HostPort>), Failure> {
    let network = ip.and_then(|ip| network_of(view, ip)).ok_or_else(|| {
        invalid("the network's pool is no ClusterNetwork's any more; make Docker's network again")
    })?;
    Ok((network, ports::choose(view, container, ranges)?))
}

/// The ClusterNetwork that has an address in its pools.
fn network_of(view: &View<'_>, address: IpAddr) -> Option<NetworkName> {
    let mut networks = view.state.world().networks.iter();
    let network = networks.find(|network| network.ranges().any(|range| range.contains(address)))?;
    Some(network.name.clone())
}

/// A port of the host that would lead to two ports of one container.
fn published_twice(ranges: &[PortRange]) -> Option<HostPort> {
    let fixed: Vec<HostPort> =
        ranges.iter().filter(|range| !range.is_open()).map(|range| range.first).collect();
    let mut ports = fixed.iter().enumerate();
    let twice = ports.find(|(at, port)| fixed.iter().take(*at).any(|other| other.overlaps(port)));
    twice.map(|(_, port)| *port)
}

fn random_mac() -> Result<Mac, Failure> {
    let mut seed = [0; 6];
    random(&mut seed).map_err(|error| failure(FailureCode::TryAgain, format!("{error:#}")))?;
    Ok(Mac::local(seed))
}

fn left(until: Instant) -> Duration {
    until.saturating_duration_since(Instant::now())
}

fn read<T: DeserializeOwned>(body: &[u8]) -> Result<T, Failure> {
    // dockerd repeats a call whose connection has ended, but the body was sent already (moby, `pkg/plugins/client.go`).
    if body.is_empty() {
        return Err(invalid("the agent was restarted while Docker asked it: try again"));
    }
    let cannot = |error| invalid(format!("the agent cannot read Docker's request: {error}"));
    serde_json::from_slice(body).map_err(cannot)
}

fn invalid(message: impl Into<String>) -> Failure {
    failure(FailureCode::Invalid, message)
}

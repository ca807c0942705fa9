//! The network and IPAM driver for Docker. dockerd cannot start a container until the driver answers, so every call is
//! limited to 12 s: an early error is better than a late answer.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tartan_api::cni::{Add, Added, AddedRoute};
use tartan_api::container::{InterfaceOptions, NAME_SERVERS, network_command, pod_name_for, valid_labels};
use tartan_api::docker::{
    AddressResponse, CONTENT_TYPE, CreateEndpoint, CreateNetwork, CreatedEndpoint, DRIVER, DeleteEndpoint,
    DeleteNetwork, EndpointOptions, ErrorResponse, Join, JoinResponse, PoolResponse, PortBinding, PortRange,
    ProgramConnectivity, RequestAddress, RequestPool, fixed_response, interface_name,
};
use tartan_api::rpc::{Failure, FailureCode};
use tartan_decide::Reservation;
use tartan_http::{Handler, Reply};
use tartan_model::{
    AddressError, AttachmentKey, Bandwidth, Cidr, Container, Family, HostPort, MAX_HOST_PORTS, Mac,
    NetworkName, OtherNetworks, Runtime,
};
use tracing::{debug, info};

use super::api::{self, Docker};
use super::records::NetworkRecord;
use super::{Shared, deferred, network, ports, time_left};
use crate::event::Event;
use crate::kernel::Needs;
use crate::node::random;
use crate::pods::PodRequest;
use crate::query::{RuntimeInterface, View};
use crate::reply::{error_chain, failure, kernel_failure};

/// Maximum total duration of one call from dockerd.
const CALL_TIMEOUT: Duration = Duration::from_secs(12);
/// Maximum time to wait for Docker to identify an endpoint's container. dockerd does not answer during its startup.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which a created endpoint is remembered. dockerd normally joins an endpoint right after creating it.
const ENDPOINT_LIFETIME: Duration = Duration::from_secs(600);
/// Maximum time to wait for Docker's list of networks.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// The key prefix of the options that dockerd adds itself.
const DOCKER_OPTION_PREFIX: &str = "com.docker.";

/// Handles dockerd's calls to the network and IPAM driver.
pub(in crate::containers) struct Driver {
    /// The node's own network namespace.
    netns: OwnedFd,
    /// The client for looking up container names and labels, or `None` if that is disabled.
    docker: Option<Docker>,
    shared: Arc<Shared>,
    /// The recent endpoints by ID. Only `CreateEndpoint` has the options, which `Join` needs to create the interface.
    endpoints: Mutex<BTreeMap<String, Endpoint>>,
}

/// An endpoint that was created recently.
#[derive(Clone)]
struct Endpoint {
    created: Instant,
    ips: Vec<IpAddr>,
    mac: Mac,
    options: InterfaceOptions,
    /// True if Docker passed ports. It passes none if another network of the container has published them.
    has_ports: bool,
    is_joined: bool,
}

impl Handler for Driver {
    fn handle(&self, _: &str, _: &str) -> Reply {
        Reply::text(404, "this socket is for Docker, and accepts only POST\n")
    }

    fn post(&self, path: &str, body: &[u8]) -> Reply {
        let method = path.trim_start_matches('/');
        let answer = match fixed_response(method) {
            Some(answer) => answer,
            None => match self.serve(method, body, Instant::now() + CALL_TIMEOUT) {
                Some(Ok(answer)) => answer,
                Some(Err(failure)) => {
                    info!("refused Docker's {method}: {failure}");
                    json!(ErrorResponse::new(method, failure.message))
                }
                // dockerd treats 404 as "not implemented" and continues, so newer methods are harmless.
                None => return Reply::text(404, "this release does not support this method\n"),
            },
        };
        Reply::new(200, CONTENT_TYPE, answer.to_string())
    }
}

impl Driver {
    pub(in crate::containers) fn new(netns: OwnedFd, docker: Option<Docker>, shared: Arc<Shared>) -> Driver {
        Driver { netns, docker, shared, endpoints: Mutex::default() }
    }

    fn serve(&self, method: &str, body: &[u8], until: Instant) -> Option<Result<Value, Failure>> {
        Some(match method {
            "IpamDriver.RequestPool" => read(body).and_then(|asked| self.request_pool(&asked, until)),
            "IpamDriver.RequestAddress" => read(body).and_then(|asked| self.request_address(&asked, until)),
            "NetworkDriver.CreateNetwork" => read(body).and_then(|asked| self.create_network(&asked, until)),
            "NetworkDriver.CreateEndpoint" => read(body).and_then(|asked| self.create_endpoint(asked)),
            "NetworkDriver.Join" => read(body).and_then(|asked| self.join(&asked, until)),
            "NetworkDriver.ProgramExternalConnectivity" => {
                read(body).and_then(|asked| self.publish(&asked, until))
            }
            "NetworkDriver.RevokeExternalConnectivity" => {
                read(body).and_then(|asked| self.unpublish(&asked, until))
            }
            "NetworkDriver.DeleteNetwork" => {
                read(body).and_then(|asked: DeleteNetwork| self.record(&asked.network_id, None))
            }
            "NetworkDriver.DeleteEndpoint" => read(body).and_then(|asked| self.delete(&asked, until)),
            _ => return None,
        })
    }

    /// Handles `RequestPool`. The subnet is required, because it selects the ClusterNetwork. Without a subnet, dockerd
    /// would also repeat the call until it gets a pool that it accepts (moby, `libnetwork/network.go`,
    /// `requestPoolHelper`).
    fn request_pool(&self, asked: &RequestPool, until: Instant) -> Result<Value, Failure> {
        if let Some(key) = asked.options.keys().find(|key| !key.starts_with(DOCKER_OPTION_PREFIX)) {
            return Err(invalid(format!("{DRIVER} does not support --ipam-opt {key}")));
        }
        if !asked.sub_pool.is_empty() {
            return Err(invalid(
                "tartan does not support --ip-range: each host has its own part of the pool",
            ));
        }
        if asked.pool.is_empty() {
            return Err(invalid(format!("the network needs a --subnet; {}", self.advice(until)?)));
        }
        let pool: Cidr = asked.pool.parse().map_err(|error: AddressError| invalid(error.to_string()))?;
        self.ask(until, move |view| view.check_subnet(&pool))??;
        Ok(json!(PoolResponse::new(pool)))
    }

    /// Handles `RequestAddress`. The address is reserved for 30 s, until the container's interface claims it.
    fn request_address(&self, asked: &RequestAddress, until: Instant) -> Result<Value, Failure> {
        if asked.is_for_gateway() {
            return Err(invalid(
                "tartan does not support --gateway: each host is the gateway of its containers",
            ));
        }
        let (deferred, pool) = (&self.shared.deferred, asked.pool);
        let starting = deferred.starting();
        let pod = starting.clone();
        let (is_in_sync, has_reserved, previous) = self.ask(until, move |view| {
            let world = view.state.world();
            let previous = world.ipam.previous();
            let is_in_use =
                |address: &IpAddr| world.workloads.in_service().any(|it| it.addresses.contains(address));
            let own = pod.and_then(|pod| previous.in_pool(&pod, &pool)).filter(|address| !is_in_use(address));
            (world.local.in_sync(), previous.are_reserved && !previous.interfaces.is_empty(), own)
        })?;
        let is_booting = || starting.is_none() && self.docker.as_ref().is_some_and(deferred::is_booting);
        let must_wait =
            if is_in_sync { has_reserved && asked.address.is_none() } else { deferred.has_waited() };
        if must_wait && is_booting() {
            return Err(
                deferred.defer(failure(FailureCode::TryAgain, "the agent has not read its store yet"))
            );
        }
        let reserve = |address| {
            let make =
                |reply| Event::Pod(PodRequest::Reserve { wanted: Reservation { pool, address }, reply });
            self.shared.inbox.request(time_left(until), make)
        };
        let reserved = match previous.filter(|_| asked.address.is_none()) {
            // Another container's request may have taken the address, until its `Join` is refused.
            Some(previous) if has_reserved => {
                reserve(Some(previous)).map_err(|it| failure(FailureCode::TryAgain, it.message))
            }
            // The previous address may belong to another node by now.
            Some(previous) => reserve(Some(previous)).or_else(|_| reserve(None)),
            None => reserve(asked.address),
        };
        match reserved {
            Ok(address) => Ok(json!(AddressResponse { address })),
            Err(failure) if failure.code == FailureCode::TryAgain && (starting.is_some() || is_booting()) => {
                Err(deferred.defer(failure))
            }
            Err(failure) => Err(failure),
        }
    }

    /// Handles `CreateNetwork`: validates the network and records its options. Its subnets determine everything else.
    fn create_network(&self, asked: &CreateNetwork, until: Instant) -> Result<Value, Failure> {
        if let Some(key) = asked.options.driver.keys().next() {
            return Err(invalid(format!("{DRIVER} does not support -o {key}; remove the option")));
        }
        let pools = asked.ipv4_data.iter().chain(&asked.ipv6_data);
        if pools.clone().any(|pool| pool.address_space != DRIVER) {
            let advice = self.advice(until)?;
            return Err(invalid(format!(
                "without --ipam-driver {DRIVER} each host would assign the same addresses; {advice}"
            )));
        }
        let pools: Vec<IpAddr> = pools.map(|pool| pool.pool.first()).collect();
        let networks = move |view: &View<'_>| -> BTreeSet<Option<NetworkName>> {
            pools.iter().map(|address| network_of(view, *address)).collect()
        };
        let networks = self.ask(until, networks)?;
        if networks.len() > 1 {
            return Err(invalid(
                "the subnets belong to different ClusterNetworks; use the subnets of only one",
            ));
        }
        if let Some(Some(network)) = networks.first() {
            self.check_unused(network, until)?;
        }
        let record = NetworkRecord { internal: asked.options.is_internal, always_offers_gateway: true };
        self.record(&asked.network_id, Some(record))
    }

    /// Rejects a second Docker network for the same ClusterNetwork, because the two would look isolated but would not
    /// be. The network `tartan` is exempt, so that it can be recreated on a host where an earlier release accepted a
    /// second network.
    fn check_unused(&self, wanted: &NetworkName, until: Instant) -> Result<(), Failure> {
        let docker = self.docker.as_ref().filter(|_| !self.shared.is_making_network.load(Ordering::Relaxed));
        let Some(docker) = docker else { return Ok(()) };
        let pools = self.ask(until, |view| view.pools())?;
        let networks = docker.list_networks(LIST_TIMEOUT.min(time_left(until))).map_err(|error| {
            let message =
                format!("cannot check that no other network has this subnet: {}", error_chain(&error));
            failure(FailureCode::TryAgain, message)
        })?;
        match networks.iter().find(|other| network::cluster_network(other, &pools) == Some(wanted)) {
            Some(other) => Err(invalid(format!(
                "the network {} already uses the ClusterNetwork {wanted}, so the two would not be isolated; {}",
                other.name,
                network::ISOLATION_ADVICE
            ))),
            None => Ok(()),
        }
    }

    fn record(&self, network: &str, record: Option<NetworkRecord>) -> Result<Value, Failure> {
        self.shared
            .records
            .set(network, record)
            .map_err(|error| failure(FailureCode::TryAgain, error.to_string()))?;
        Ok(json!({}))
    }

    fn create_endpoint(&self, asked: CreateEndpoint) -> Result<Value, Failure> {
        let CreateEndpoint { network_id, endpoint_id, interface, options } = asked;
        let ips = [interface.address, interface.address_ipv6].into_iter().flatten();
        let has_ports = !port_ranges(&options)?.is_empty();
        let options =
            InterfaceOptions::parse(options.string_options(), self.shared.records.get(&network_id).internal);
        let options = options.map_err(|error| invalid(error.to_string()))?;
        if let Some(mac) = interface.mac_address.filter(|mac| !mac.is_unicast()) {
            return Err(invalid(format!(
                "{mac} is not a valid MAC address for an interface; choose another one"
            )));
        }
        let mac = interface.mac_address.map_or_else(random_mac, Ok)?;
        let (created, ips) = (Instant::now(), ips.map(|ip| ip.address()).collect());
        let mut endpoints = self.endpoints.lock();
        endpoints.retain(|_, endpoint| endpoint.created.elapsed() < ENDPOINT_LIFETIME);
        endpoints.insert(endpoint_id, Endpoint { created, ips, mac, options, has_ports, is_joined: false });
        Ok(json!(CreatedEndpoint::new(interface.mac_address.is_none().then_some(mac))))
    }

    /// Handles `Join`: creates the interface in the node's network namespace. dockerd creates the container's namespace
    /// later, and moves the interface there.
    fn join(&self, asked: &Join, until: Instant) -> Result<Value, Failure> {
        self.shared.has_joined.store(true, Ordering::Relaxed);
        let endpoint = self.endpoints.lock().get_mut(&asked.endpoint_id).and_then(|endpoint| {
            (!std::mem::replace(&mut endpoint.is_joined, true)).then(|| endpoint.clone())
        });
        let endpoint = endpoint.ok_or_else(|| {
            invalid("the agent was restarted while this container was starting: start it again")
        })?;
        let no_id = || invalid(format!("{:?} is not a valid endpoint ID", asked.endpoint_id));
        let interface = interface_name(&asked.endpoint_id).ok_or_else(no_id)?;
        let container = asked.sandbox().map_err(|error| invalid(error.to_string()))?;
        let key = AttachmentKey { container, interface: interface.clone() };
        let listed = self.identify(asked);
        // The watcher finds out later which drivers the other networks have.
        let is_only_network = listed.as_ref().is_some_and(|it| it.networks().count() <= 1);
        let identity = listed.and_then(|it| Some((it.pod()?, it.labels.unwrap_or_default())));
        let awaits_labels = identity.is_none() && self.docker.is_some();
        // While the agent starts a container, any request may have got that container's previous address.
        let deferred = &self.shared.deferred;
        let is_contested = deferred.starting().is_some()
            && self.ask(until, |view| view.state.world().ipam.previous().are_reserved)?;
        if is_contested && awaits_labels {
            return Err(
                deferred.defer(failure(FailureCode::TryAgain, "Docker has not named the container in time"))
            );
        }
        let placeholder = || pod_name_for("", &key.container).map(|pod| (pod, BTreeMap::new()));
        let (pod, labels) =
            identity.map_or_else(placeholder, Ok).map_err(|error| invalid(error.to_string()))?;
        let mut labels =
            valid_labels(labels).map_err(|error| invalid(format!("container {pod}: {error}")))?;
        // Labels from the endpoint's options override the container's labels.
        labels.extend(endpoint.options.labels);
        let ip = endpoint.ips.first().copied();
        let (network, mut siblings) = self.ask(until, move |view| {
            (ip.and_then(|ip| network_of(view, ip)), view.interfaces_of(Runtime::Docker))
        })?;
        siblings.retain(|other| other.key.container == key.container);
        let network = network.ok_or_else(|| {
            invalid(
                "the network's subnet is no longer a pool of any ClusterNetwork; recreate the Docker network",
            )
        })?;
        let record = self.shared.records.get(&asked.network_id);
        let container = Container {
            awaits_labels,
            other_networks: if is_only_network { OtherNetworks::None } else { OtherNetworks::Tartan },
            is_internal: record.internal,
            extra_addresses: endpoint.options.extra_addresses,
            ..Container::new(Runtime::Docker)
        };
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
            host_ports: Vec::new(),
            bandwidth: Bandwidth::default(),
            container: Some(container),
        };
        let added = self.shared.metrics.measure("add", || self.add(add, until));
        let is_deferred = |failure: &Failure| is_contested && failure.code == FailureCode::TryAgain;
        let added =
            added.map_err(|failure| if is_deferred(&failure) { deferred.defer(failure) } else { failure })?;
        Ok(json!(JoinResponse::new(interface, &added.ips, &routes_for_docker(&added, record, &siblings))))
    }

    /// Publishes a container's ports on the interface that has become its gateway.
    ///
    /// Docker 28 chooses a gateway for each address family, but marks only an IPv4-only gateway in its request. An
    /// IPv6-only gateway is inferred: the interface already has the ports, or another network of the container holds
    /// them for IPv4.
    fn publish(&self, asked: &ProgramConnectivity, until: Instant) -> Result<Value, Failure> {
        let ranges = port_ranges(&asked.options)?;
        if ranges.is_empty() {
            return Ok(json!({}));
        }
        let interface = self.interface(&asked.endpoint_id, until)?;
        let interface =
            interface.ok_or_else(|| invalid("the container has no interface any more; start it again"))?;
        let publish = |family: Option<Family>| {
            let ranges = family.map_or_else(|| ranges.clone(), |family| ports::of_family(&ranges, family));
            self.shared.ports.publish(&interface, &ranges, until)
        };
        let has_both = interface.has_ipv6 && interface.host_ports.iter().any(|port| port.address.is_none());
        let is_second =
            self.endpoints.lock().get(&asked.endpoint_id).is_some_and(|endpoint| !endpoint.has_ports);
        // Docker revokes the ports of a gateway that it replaces, so a network that still has them stays the gateway for IPv4.
        let others = self.ask(until, |view| view.interfaces_of(Runtime::Docker))?;
        let is_ipv4_gateway = |other: &RuntimeInterface| {
            other.key.container == interface.key.container
                && other.key != interface.key
                && other.host_ports.iter().any(|port| port.address.is_none_or(|address| address.is_ipv4()))
        };
        let ipv4_gateway = others.into_iter().find(is_ipv4_gateway);
        let ipv4_gateway = ipv4_gateway.filter(|_| interface.has_ipv6 && !asked.options.is_ipv4_only);
        if let Some(other) = &ipv4_gateway
            && other.host_ports.iter().any(|port| port.address.is_none())
        {
            self.shared.ports.publish(other, &ports::of_family(&ranges, Family::Ipv4), until)?;
        }
        match (asked.options.is_ipv4_only, has_both || ipv4_gateway.is_some()) {
            (true, _) => publish(Some(Family::Ipv4)),
            (false, true) => publish(Some(Family::Ipv6)),
            (false, false) if is_second && interface.has_ipv6 => {
                publish(None).or_else(|_| publish(Some(Family::Ipv6)))
            }
            (false, false) => publish(None),
        }?;
        Ok(json!({}))
    }

    /// Releases a container's ports, because Docker is about to give them to another network or to stop the container.
    fn unpublish(&self, asked: &DeleteEndpoint, until: Instant) -> Result<Value, Failure> {
        if let Some(interface) =
            self.interface(&asked.endpoint_id, until)?.filter(|it| !it.host_ports.is_empty())
        {
            self.shared.ports.publish(&interface, &[], until)?;
        }
        Ok(json!({}))
    }

    /// Finds an endpoint's interface by the interface's name, because Docker's request does not identify the container.
    fn interface(&self, endpoint_id: &str, until: Instant) -> Result<Option<RuntimeInterface>, Failure> {
        let name = interface_name(endpoint_id);
        let interfaces = self.ask(until, |view| view.interfaces_of(Runtime::Docker))?;
        Ok(interfaces.into_iter().find(|interface| Some(&interface.key.interface) == name.as_ref()))
    }

    /// Returns an endpoint's container. Returns `None` if Docker does not answer in time; the watcher then fetches its name
    /// and labels later.
    fn identify(&self, asked: &Join) -> Option<api::Container> {
        let docker = self.docker.as_ref()?;
        let found = docker.container_of(&asked.network_id, &asked.endpoint_id, IDENTIFY_TIMEOUT);
        let found = found
            .inspect_err(|error| debug!("cannot get the starting container's details from Docker: {error}"));
        found.ok()?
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
        let added = self.shared.inbox.request(time_left(until), make);
        // After a timeout, this cancels adding the interface. After an answer, the event loop ignores the flag.
        has_given_up.store(true, Ordering::Relaxed);
        added
    }

    /// Handles `DeleteEndpoint`. dockerd has already moved the interface back to the node's network namespace.
    fn delete(&self, asked: &DeleteEndpoint, until: Instant) -> Result<Value, Failure> {
        self.endpoints.lock().remove(&asked.endpoint_id);
        if let Some(interface) = self.interface(&asked.endpoint_id, until)? {
            self.shared.delete(interface.key, until)?;
        }
        Ok(json!({}))
    }

    /// Returns advice for a user who has not specified a ClusterNetwork's pool as the subnet.
    fn advice(&self, until: Instant) -> Result<String, Failure> {
        Ok(match self.ask(until, |view| view.docker_subnets())?.as_slice() {
            [] => "there is no ClusterNetwork with an IPv4 pool yet; run: tartan init".into(),
            pools => format!(
                "use the network {}, which the agent creates ({}), or {}",
                network::NAME,
                network_command(network::NAME, pools),
                network::ISOLATION_ADVICE
            ),
        })
    }

    fn ask<T: Send + 'static>(
        &self,
        until: Instant,
        answer: impl FnOnce(&View<'_>) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        self.shared.inbox.ask(Needs::NOTHING, time_left(until), answer)
    }
}

/// Returns the routes that dockerd must create in the container. dockerd fails if a route already exists, so possible
/// duplicates are omitted, and the agent adds them once the container runs.
fn routes_for_docker(added: &Added, record: NetworkRecord, siblings: &[RuntimeInterface]) -> Vec<AddedRoute> {
    let is_wanted = |route: &&AddedRoute| {
        let has_gateway = siblings.iter().any(|other| other.default_routes.contains(&route.dst.family()));
        if NAME_SERVERS.map(Cidr::host).contains(&route.dst) {
            siblings.is_empty()
                || route.dst.family() == Family::Ipv6 && !siblings.iter().any(|other| other.has_ipv6)
        } else if route.dst.size() == 1 {
            // A route to a Service. Networks of an earlier release may share their Services.
            record.always_offers_gateway || siblings.is_empty()
        } else if record.always_offers_gateway || route.dst.first().is_multicast() {
            true
        } else {
            // Networks of an earlier release may share a pool, and dockerd rejects an address that a route covers.
            (route.dst.length() == 0) != has_gateway
        }
    };
    added.routes.iter().filter(is_wanted).cloned().collect()
}

/// Returns the ports that a container publishes.
fn port_ranges(options: &EndpointOptions) -> Result<Vec<PortRange>, Failure> {
    let ports = options.ports.iter().map(PortBinding::range).collect::<Option<Vec<PortRange>>>();
    let ports = ports.ok_or_else(|| invalid("only TCP, UDP and SCTP ports can be published"))?;
    if ports.len() > MAX_HOST_PORTS {
        return Err(invalid(format!("at most {MAX_HOST_PORTS} ports can be published")));
    }
    match published_twice(&ports) {
        Some(port) => Err(invalid(format!("{port} is published twice; remove one"))),
        None => Ok(ports),
    }
}

/// Returns the ClusterNetwork whose pools contain `address`.
fn network_of(view: &View<'_>, address: IpAddr) -> Option<NetworkName> {
    let mut networks = view.state.world().networks.iter();
    let network = networks.find(|network| network.ranges().any(|range| range.contains(address)))?;
    Some(network.name.clone())
}

/// Returns a fixed host port that `ranges` publishes more than once.
fn published_twice(ranges: &[PortRange]) -> Option<HostPort> {
    let fixed: Vec<HostPort> =
        ranges.iter().filter(|range| !range.has_several_ports()).map(|range| range.first).collect();
    let mut ports = fixed.iter().enumerate();
    let twice = ports.find(|(at, port)| fixed.iter().take(*at).any(|other| other.overlaps(port)));
    twice.map(|(_, port)| *port)
}

fn random_mac() -> Result<Mac, Failure> {
    let mut seed = [0; 6];
    random(&mut seed).map_err(|error| failure(FailureCode::TryAgain, format!("{error:#}")))?;
    Ok(Mac::local(seed))
}

fn read<T: DeserializeOwned>(body: &[u8]) -> Result<T, Failure> {
    // dockerd retries a call after a broken connection, but with an empty body (moby, `pkg/plugins/client.go`).
    if body.is_empty() {
        return Err(invalid("the agent was restarted during Docker's request: try again"));
    }
    let cannot = |error| invalid(format!("the agent cannot read Docker's request: {error}"));
    serde_json::from_slice(body).map_err(cannot)
}

fn invalid(message: impl Into<String>) -> Failure {
    failure(FailureCode::Invalid, message)
}

//! Serves the ports on which load balancers check a Kubernetes node, as kube-proxy does.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use serde_json::{Value, json};
use socket2::{Domain, Socket, Type};
use tartan_http::{Handler, Reply, Serving};
use tartan_model::{Cidr, Family, ObjectName};

use super::stale_flows::own_addresses;

/// The port of `/healthz` and `/livez`.
const NODE_PORT: Listener = (10_256, None);
/// The interval at which the event loop confirms that it runs, and tries busy ports again.
const INTERVAL: Duration = Duration::from_secs(3);
/// The node is unhealthy if its rules have not been current for this long.
const MAX_AGE: Duration = Duration::from_secs(60);
/// The header with the number of local endpoints, by which a load balancer can weight nodes.
const WEIGHT: &str = "x-load-balancing-endpoint-weight";

/// A port, in one family or in both.
type Listener = (u16, Option<Family>);

struct Facts {
    current_at: Instant,
    is_draining: bool,
    /// The Service of each `healthCheckNodePort`, and the number of its ready endpoints on this node.
    services: BTreeMap<Listener, (ObjectName, usize)>,
}

#[derive(Clone)]
struct Port {
    listener: Listener,
    facts: Arc<Mutex<Facts>>,
}

pub(super) struct HealthPorts {
    facts: Arc<Mutex<Facts>>,
    /// The ranges of the addresses that have node ports. `None` stands for all addresses.
    node_port_ranges: Option<Vec<Cidr>>,
    /// The servers, each on one address or on all.
    servers: BTreeMap<(Listener, Option<IpAddr>), io::Result<Serving>>,
    has_changed: bool,
    check_at: Option<Instant>,
}

impl HealthPorts {
    pub(super) fn new(node_port_ranges: Option<Vec<Cidr>>, now: Instant) -> HealthPorts {
        let facts =
            Arc::new(Mutex::new(Facts { current_at: now, is_draining: false, services: BTreeMap::new() }));
        HealthPorts { facts, node_port_ranges, servers: BTreeMap::new(), has_changed: false, check_at: None }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.check_at
    }

    /// Returns true if another program has kube-proxy's port.
    pub(super) fn is_shared(&self) -> bool {
        matches!(self.servers.get(&(NODE_PORT, None)), Some(Err(error)) if error.kind() == ErrorKind::AddrInUse)
    }

    pub(super) fn failures(&self) -> impl Iterator<Item = String> {
        let failed = self.servers.iter().filter_map(|(port, server)| Some((port, server.as_ref().err()?)));
        failed.map(|(((port, _), _), error)| {
            format!("cannot serve the health checks of load balancers on port {port}: {error}")
        })
    }

    /// Returns the addresses on which a `healthCheckNodePort` is open. `None` stands for all.
    fn node_port_addresses(&self) -> Vec<Option<IpAddr>> {
        let Some(ranges) = &self.node_port_ranges else { return vec![None] };
        let mut addresses = own_addresses().unwrap_or_default();
        addresses
            .retain(|address| !matches!(address, IpAddr::V6(address) if address.is_unicast_link_local()));
        addresses
            .into_iter()
            .filter(|address| ranges.iter().any(|range| range.contains(*address)))
            .map(Some)
            .collect()
    }

    pub(super) fn note(&mut self, name: &ObjectName, checks: Vec<(Listener, usize)>) {
        let services = &mut self.facts.lock().services;
        let removed = services.extract_if(.., |_, (other, _)| other == name).count();
        if removed > 0 || !checks.is_empty() {
            self.has_changed = true;
        }
        for (listener, endpoints) in checks {
            services.insert(listener, (name.clone(), endpoints));
        }
    }

    pub(super) fn settle(&mut self, is_active: bool, is_current: bool, is_draining: bool, now: Instant) {
        let mut facts = self.facts.lock();
        if is_current {
            facts.current_at = now;
        }
        facts.is_draining = is_draining;
        let is_due = match self.check_at {
            Some(at) => now >= at || !is_active,
            None => is_active,
        };
        if !self.has_changed && !is_due {
            return;
        }
        self.has_changed = false;
        let mut wanted = Vec::new();
        if is_active {
            for address in self.node_port_addresses() {
                let fits = |(_, family): &&Listener| {
                    family.zip(address).is_none_or(|(family, it)| family == Family::of(it))
                };
                wanted.extend(facts.services.keys().filter(fits).map(|listener| (*listener, address)));
            }
            wanted.push((NODE_PORT, None));
        }
        // Stopping a server waits for its handlers, which need the lock.
        drop(facts);
        self.servers.retain(|port, server| wanted.contains(port) && server.is_ok());
        for (listener, address) in wanted {
            let serve = |socket| {
                tartan_http::serve_on(socket, Arc::new(Port { listener, facts: self.facts.clone() }))
                    .map_err(io::Error::other)
            };
            self.servers
                .entry((listener, address))
                .or_insert_with(|| listen(listener, address).and_then(serve));
        }
        self.check_at = if is_active { Some(now + INTERVAL) } else { None };
    }
}

fn listen((port, family): Listener, address: Option<IpAddr>) -> io::Result<TcpListener> {
    let on = |address: IpAddr| {
        let socket = Socket::new(Domain::for_address(SocketAddr::new(address, port)), Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        if address.is_ipv6() {
            socket.set_only_v6(family.is_some())?;
        }
        socket.bind(&SocketAddr::new(address, port).into())?;
        socket.listen(128).map(|()| socket.into())
    };
    if let Some(address) = address {
        return on(address);
    }
    match family {
        Some(Family::Ipv4) => on(Ipv4Addr::UNSPECIFIED.into()),
        Some(Family::Ipv6) => on(Ipv6Addr::UNSPECIFIED.into()),
        None => match on(Ipv6Addr::UNSPECIFIED.into()) {
            // The kernel may lack IPv6.
            Err(error) if error.kind() != ErrorKind::AddrInUse => on(Ipv4Addr::UNSPECIFIED.into()),
            outcome => outcome,
        },
    }
}

impl Handler for Port {
    /// kube-proxy accepts any method, and HAProxy's `option httpchk` sends OPTIONS by default.
    fn ignores_method(&self) -> bool {
        true
    }

    fn handle(&self, path: &str, _: &str) -> Reply {
        let facts = self.facts.lock();
        let age = facts.current_at.elapsed();
        let is_live = age < MAX_AGE;
        if let Some((service, endpoints)) = facts.services.get(&self.listener) {
            let service = json!({"namespace": service.namespace, "name": service.name});
            let body =
                json!({"service": service, "localEndpoints": endpoints, "serviceProxyHealthy": is_live});
            return Reply { headers: vec![(WEIGHT, *endpoints)], ..reply(is_live && *endpoints > 0, &body) };
        }
        #[allow(clippy::disallowed_methods, reason = "the times are only shown")]
        let now = SystemTime::now();
        let [updated, current] = [now.checked_sub(age).unwrap_or(now), now]
            .map(|time| humantime::format_rfc3339_nanos(time).to_string());
        match path {
            "/livez" if self.listener == NODE_PORT => {
                reply(is_live, &json!({"lastUpdated": updated, "currentTime": current, "healthy": is_live}))
            }
            "/healthz" if self.listener == NODE_PORT => {
                let is_eligible = !facts.is_draining;
                let body = json!({"lastUpdated": updated, "currentTime": current, "healthy": is_live, "nodeEligible": is_eligible});
                reply(is_live && is_eligible, &body)
            }
            _ => Reply::text(404, "use /healthz or /livez\n"),
        }
    }
}

fn reply(is_healthy: bool, body: &Value) -> Reply {
    Reply::new(if is_healthy { 200 } else { 503 }, "application/json", body.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_have_the_times_and_the_weight_that_kube_proxy_sends() {
        let age = Duration::from_secs(5);
        let mut ports = HealthPorts::new(None, Instant::now().checked_sub(age).unwrap());
        ports.note(&"shop/web".parse().unwrap(), vec![((32_000, None), 3)]);
        let get = |listener, path| Port { listener, facts: ports.facts.clone() }.handle(path, "");
        assert_eq!(get((32_000, None), "/").headers, [(WEIGHT, 3)]);
        for path in ["/healthz", "/livez"] {
            let body: Value = serde_json::from_str(&get(NODE_PORT, path).body).unwrap();
            let time = |key: &str| humantime::parse_rfc3339(body[key].as_str().unwrap()).unwrap();
            assert!(time("currentTime").duration_since(time("lastUpdated")).unwrap() >= age, "{body}");
        }
    }
}

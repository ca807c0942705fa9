//! Connects to the frontends of Services, and records every distinct answer.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;
use tartan_model::Protocol;
use tartan_scenarios::calls::{Answer, call, request};
use tartan_scenarios::{SeededRng, inside};

use super::generate::Case;

const QUESTIONS_PER_SERVICE: usize = 24;
const THREADS: usize = 96;
/// The timeout in the first round. It allows for one retransmission, because TCP ignores an ICMP error that arrives while
/// `connect` is still running (net/ipv4/tcp_ipv4.c, `tcp_v4_err`). Differences are checked again with a longer timeout.
const SHORT_TIMEOUT: Duration = Duration::from_millis(1400);

#[derive(Clone)]
pub(super) struct Place {
    pub(super) name: String,
    pub(super) netns: PathBuf,
    pub(super) is_node: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Frontend {
    ClusterIp,
    /// A cluster IP with a port that the Service does not define.
    OtherPort,
    /// An address in the Service CIDR that is not assigned to any Service.
    Unused,
    NodePort,
    Loopback,
    LoadBalancer,
    ExternalIp,
    HealthCheck,
}

#[derive(Clone, Copy)]
pub(super) struct Question<'a> {
    pub(super) case: &'a Case,
    pub(super) from: &'a Place,
    pub(super) frontend: Frontend,
    pub(super) protocol: Protocol,
    pub(super) target: SocketAddr,
}

pub(super) type Observation = BTreeSet<Answer>;

impl fmt::Display for Question<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Question { case, from, frontend, protocol, target } = self;
        write!(f, "{} to {frontend:?} {target}/{protocol} of {}", from.name, case.name)
    }
}

/// Returns a random sample of connections to a Service, from various clients to various frontends. `nodes` has the addresses of
/// all nodes.
pub(super) fn questions<'a>(
    case: &'a Case,
    stored: &Value,
    nodes: &[IpAddr],
    places: &'a [Place],
) -> Vec<Question<'a>> {
    let list = |list: &Value| Vec::from_iter(list.as_array().into_iter().flatten().cloned());
    let addresses =
        |texts: Vec<Value>| Vec::from_iter(texts.iter().filter_map(|it| it.as_str()?.parse::<IpAddr>().ok()));
    let (spec, number) = (&stored["spec"], |it: &Value| it.as_u64().map(|port| port as u16));
    let cluster = addresses(list(&spec["clusterIPs"]));
    let ingress = addresses(
        list(&stored["status"]["loadBalancer"]["ingress"]).iter().map(|it| it["ip"].clone()).collect(),
    );
    let (loopback, unused) = (["127.0.0.1", "::1"], ["10.96.0.7", "fd00:10:96::7"]);
    let [loopback, unused] = [loopback, unused].map(|texts| texts.map(|it| it.parse().unwrap()).to_vec());
    let external = addresses(list(&spec["externalIPs"]));
    let (mut chance, mut all) = (SeededRng::new(case.number.into()), Vec::new());
    let mut below = |count: usize| chance.below(count as u64) as usize;
    for _ in 0..QUESTIONS_PER_SERVICE * 20 {
        let ports = list(&spec["ports"]);
        let (port, from) = (&ports[below(ports.len())], &places[below(places.len())]);
        let (own, node_port) = (number(&port["port"]), number(&port["nodePort"]));
        let (frontend, hosts, port_number): (_, &[IpAddr], _) = match below(20) {
            0..5 => (Frontend::ClusterIp, &cluster, own),
            5 => (Frontend::OtherPort, &cluster, Some(1)),
            6 if case.number.is_multiple_of(8) => (Frontend::Unused, &unused, own),
            7..11 => (Frontend::NodePort, nodes, node_port),
            11 => (Frontend::Loopback, &loopback, node_port.filter(|_| from.is_node)),
            12..16 => (Frontend::LoadBalancer, &ingress, own),
            16..19 => (Frontend::ExternalIp, &external, own),
            _ => (Frontend::HealthCheck, nodes, number(&spec["healthCheckNodePort"])),
        };
        let is_udp = port["protocol"] == "UDP" && frontend != Frontend::HealthCheck;
        if let Some(port) = port_number.filter(|_| !hosts.is_empty() && all.len() < QUESTIONS_PER_SERVICE) {
            let (protocol, target) = (
                if is_udp { Protocol::Udp } else { Protocol::Tcp },
                SocketAddr::new(hosts[below(hosts.len())], port),
            );
            all.push(Question { case, from, frontend, protocol, target });
        }
    }
    all
}

impl Question<'_> {
    /// Connects repeatedly and returns the distinct answers. Stops when the probability of having missed an answer is below
    /// 10^-7.
    pub(super) fn ask(&self, timeout: Duration) -> Observation {
        inside(&self.from.netns, || {
            if self.frontend == Frontend::HealthCheck {
                return [self.check_health()].into();
            }
            // Discard the first connection, because concurrent first connections of a client can race to set its affinity.
            if self.case.is_sticky() {
                call(self.protocol, self.target, timeout / 4);
            }
            let (mut seen, mut repeats) = (Observation::new(), 0);
            // A refusal can come from several of the four endpoints, so after one, repeat as often as for three distinct
            // answers.
            while repeats < 8 + 16 * if seen.contains(&Answer::Refused) { 3 } else { seen.len() } {
                let start = Instant::now();
                let mut answer = call(self.protocol, self.target, timeout);
                if answer == Answer::Silent && (self.protocol == Protocol::Udp || !seen.is_empty()) {
                    answer = call(self.protocol, self.target, timeout);
                }
                // A slow TCP refusal is an ICMP error from a reject rule. That rule applies to every connection, so there is no
                // need to repeat.
                let is_slow_refusal =
                    seen.is_empty() && answer == Answer::Refused && start.elapsed() >= Duration::from_secs(1);
                repeats = if seen.insert(answer) { 0 } else { repeats + 1 };
                if seen.contains(&Answer::Silent) || is_slow_refusal && self.protocol == Protocol::Tcp {
                    break;
                }
            }
            seen
        })
    }

    /// Queries the health check node port. In the answer, the `pod` field holds the HTTP status, the number of local endpoints
    /// and the Service's name.
    fn check_health(&self) -> Answer {
        // This is HAProxy's default method.
        match request("OPTIONS", self.target, "/healthz") {
            Ok((status, body)) => {
                let body: Value = serde_json::from_str(&body).unwrap();
                let pod = format!("{status} {} {}", body["localEndpoints"], body["service"]["name"]);
                Answer::From { pod, client: self.target.ip() }
            }
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionRefused => Answer::Refused,
            Err(_) => Answer::Silent,
        }
    }
}

pub(super) fn in_parallel<T: Sync, R: Send + Sync>(inputs: &[T], run: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let (next, results) = (AtomicUsize::new(0), Vec::from_iter(inputs.iter().map(|_| OnceLock::new())));
    let work = || {
        while let Some((input, result)) =
            Some(next.fetch_add(1, Ordering::Relaxed)).and_then(|at| inputs.get(at).zip(results.get(at)))
        {
            result.get_or_init(|| run(input));
        }
    };
    thread::scope(|scope| (0..THREADS).for_each(|_| drop(scope.spawn(work))));
    results.into_iter().map(|result| result.into_inner().unwrap()).collect()
}

pub(super) fn observe(questions: &[Question<'_>]) -> Vec<Observation> {
    in_parallel(questions, |question| question.ask(SHORT_TIMEOUT))
}

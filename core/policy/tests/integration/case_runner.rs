//! Runs the cases from `tartan_oracle::cases` against the engine, step by step.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{Cidr, Family, Verdict};
use tartan_objects::core_v1::PodObject;
use tartan_objects::endpoint::valid_labels;
use tartan_objects::object::{Object, ObjectKind, PolicyObject};
use tartan_objects::policy::Protocol;
use tartan_oracle::cases::world::{self, NAMESPACES, OUTSIDE, SERVED_PORTS};
use tartan_oracle::cases::{self, Case, Expectation, Labelled, Probe, Step};
use tartan_oracle::reference::{Flow, protocol_number};
use tartan_policy::form::{Endpoint, NamedPort};
use tartan_policy::{Changes, explain, host_endpoint};

use crate::tables::{Book, EndpointKey, Tables};

/// Labels by pod or namespace name.
type LabelsOf = BTreeMap<String, BTreeMap<String, String>>;

/// Runs all cases in both address families, and returns a message for each failed expectation.
pub(crate) fn run_all() -> Vec<String> {
    let of_family = |family| {
        let cases = cases::load(&|name| range(family, name));
        cases.iter().flat_map(|case| CaseRunner::new(family).run(case)).collect::<Vec<_>>()
    };
    Family::ALL.into_iter().flat_map(of_family).collect()
}

/// The state of one running case. The engine treats all pods as local, as if they ran on one node.
struct CaseRunner {
    family: Family,
    book: Book,
    tables: Tables,
    pods: LabelsOf,
    namespaces: LabelsOf,
    /// Pod objects that the case has applied. They supply service accounts and named ports.
    objects: BTreeMap<String, PodObject>,
    /// Names of the host endpoints seen so far. A name's index is its endpoint key.
    hosts: Vec<String>,
}

impl CaseRunner {
    fn new(family: Family) -> CaseRunner {
        let label = |key: &str, value: &str| BTreeMap::from([(key.to_owned(), value.to_owned())]);
        let short = |pod: &str| pod.split_once('/').unwrap().1.to_owned();
        let mut runner = CaseRunner {
            family,
            book: Book::default(),
            tables: Tables::default(),
            pods: world::pods().map(|pod| (pod.clone(), label("pod", &short(&pod)))).collect(),
            namespaces: NAMESPACES.iter().map(|name| ((*name).to_owned(), label("ns", name))).collect(),
            objects: BTreeMap::new(),
            hosts: Vec::new(),
        };
        world::pods().for_each(|pod| runner.set_pod(&pod));
        NAMESPACES.iter().for_each(|name| runner.set_namespace(name));
        runner
    }

    fn run(mut self, case: &Case) -> Vec<String> {
        let mut failures = Vec::new();
        for step in &case.steps {
            match step {
                Step::Apply(objects) => objects.iter().for_each(|object| self.apply(object)),
                Step::Delete { kind, name } => self.delete(*kind, name),
                Step::Label { of: Labelled::Pod(pod), key, value } => {
                    relabel(self.pods.get_mut(pod).unwrap(), key, value.as_ref());
                    self.set_pod(pod);
                }
                Step::Label { of: Labelled::Namespace(name), key, value } => {
                    relabel(self.namespaces.get_mut(name).unwrap(), key, value.as_ref());
                    self.set_namespace(name);
                }
                Step::Expect(expectation) => {
                    let at = format!("{} by {}, line {}", case.name, self.family, expectation.line);
                    failures.extend(self.differences(expectation).map(|cell| format!("{at}: {cell}")));
                }
            }
        }
        failures
    }

    fn apply_changes(&mut self, changes: &Changes<EndpointKey>) {
        self.tables.apply_changes(&self.book, changes);
        let settled = self.book.settle();
        self.tables.apply_changes(&self.book, &settled);
    }

    fn set_pod(&mut self, pod: &str) {
        let (namespace, name) = pod.split_once('/').unwrap();
        let protocols = [(Protocol::Tcp, "tcp"), (Protocol::Udp, "udp"), (Protocol::Sctp, "sctp")];
        let named = |port: u16| {
            protocols.map(|(protocol, word)| NamedPort {
                name: format!("serve-{port}-{word}"),
                protocol: protocol_number(protocol),
                port,
            })
        };
        let object = self.objects.get(pod);
        let ports: Vec<NamedPort> = match object {
            Some(object) => {
                let written = object.ports.iter();
                let port = |name: &str, protocol, port| NamedPort { name: name.to_owned(), protocol, port };
                written.map(|it| port(&it.name, protocol_number(it.protocol), it.port)).collect()
            }
            None => SERVED_PORTS.into_iter().flat_map(named).collect(),
        };
        let endpoint = Endpoint {
            namespace: Some(namespace.parse().unwrap()),
            name: name.parse().unwrap(),
            labels: Arc::new(valid_labels(self.pods.get(pod).unwrap())),
            account: object.and_then(|object| object.service_account.clone()),
            addresses: [address(self.family, pod)].into(),
            ports: ports.into(),
            local: true,
            profiles: None,
            has_proxy: false,
        };
        let at = world::pods().position(|known| known == pod).unwrap();
        let changes = self.book.set_endpoint(&EndpointKey::Pod(at), Some(endpoint));
        self.apply_changes(&changes);
    }

    fn set_namespace(&mut self, name: &str) {
        let labels = self.namespaces.get(name).cloned();
        let changes = self.book.set_namespace(&name.parse().unwrap(), labels);
        self.apply_changes(&changes);
    }

    fn apply(&mut self, object: &Object) {
        let name = object.name();
        let changes = match object {
            Object::NetworkPolicy(policy) => {
                self.book.put_network_policy(&name.parse().unwrap(), Some(Arc::new(policy.clone())));
                self.book.settle()
            }
            Object::Policy(object) => {
                self.book.put(object.kind(), &object.name(), Some(Arc::new(object.clone())));
                match object {
                    PolicyObject::HostEndpoint(host) => {
                        let node = [address(self.family, &format!("node:{}", host.spec.node))];
                        let endpoint = host_endpoint(&host.spec, &host.metadata.labels, &node, true);
                        let endpoint_key = self.host(&name);
                        self.book.set_endpoint(&endpoint_key, Some(endpoint))
                    }
                    _ => self.book.settle(),
                }
            }
            Object::ServiceAccount(account) => {
                let labels = account.metadata.labels.iter();
                let labels = labels.map(|(key, value)| (key.as_str().to_owned(), value.as_str().to_owned()));
                let (namespace, name) = (&account.metadata.namespace, account.metadata.name.as_str());
                self.book.set_account(namespace, name, Some(labels.collect()))
            }
            Object::Pod(pod) => {
                self.objects.insert(name.clone(), pod.clone().into());
                return self.set_pod(&name);
            }
            other => panic!("cases cannot apply a {}", other.kind()),
        };
        self.apply_changes(&changes);
    }

    fn delete(&mut self, kind: ObjectKind, name: &str) {
        match kind {
            ObjectKind::NetworkPolicy => self.book.put_network_policy(&name.parse().unwrap(), None),
            ObjectKind::Policy(kind) => self.book.put(kind, &name.parse().unwrap(), None),
            other => panic!("cases cannot delete a {other}"),
        }
        let endpoint_key = self.host(name);
        let changes = self.book.set_endpoint(&endpoint_key, None);
        self.apply_changes(&changes);
    }

    fn host(&mut self, name: &str) -> EndpointKey {
        let at = self.hosts.iter().position(|known| known == name).unwrap_or(self.hosts.len());
        if at == self.hosts.len() {
            self.hosts.push(name.to_owned());
        }
        EndpointKey::Host(at)
    }

    fn differences<'a>(&'a self, expectation: &'a Expectation) -> impl Iterator<Item = String> + 'a {
        expectation.matrix.iter().filter_map(|((from, to), expected)| {
            let flow = self.flow(from, to, expectation);
            let Flow { protocol, port, client_port, .. } = flow;
            let asked = explain::Flow { client: flow.from, server: flow.to, protocol, port, client_port };
            let explained = self.book.explain(&asked).verdict == Verdict::Allow;
            let passes = [self.tables.allows(&flow), explained].map(|passes| passes || is_exempt(from, to));
            let word = if *expected { "pass" } else { "be denied" };
            (passes != [*expected; 2]).then(|| format!("{from} -> {to} should {word}"))
        })
    }

    fn flow(&self, from: &str, to: &str, expectation: &Expectation) -> Flow {
        let (icmp, echo_request) = if self.family == Family::Ipv4 { (1, 8) } else { (58, 128) };
        let message = |kind, code| (icmp, u16::from_be_bytes([kind, code]));
        let (protocol, port) = match expectation.probe {
            Probe::Port(protocol, port) => (protocol_number(protocol), port),
            Probe::Icmp => message(echo_request, 0),
            Probe::Message(kind, code) => message(kind, code),
        };
        let client_port = expectation.client_port.unwrap_or(explain::DEFAULT_CLIENT_PORT);
        let [from, to] = [from, to].map(|location| address(self.family, location));
        Flow { from, to, protocol, port, client_port }
    }
}

fn relabel(labels: &mut BTreeMap<String, String>, key: &str, value: Option<&String>) {
    match value {
        Some(value) => labels.insert(key.to_owned(), value.clone()),
        None => labels.remove(key),
    };
}

/// Returns true for traffic that is exempt from policy: from a location to itself, or between a pod and its own node.
fn is_exempt(from: &str, to: &str) -> bool {
    let node_of = |location: &str| match (location.strip_prefix("node:"), location.split_once('/')) {
        (Some(node), _) => Some(node.to_owned()),
        (None, Some((_, pod))) => Some(world::node_of(pod).to_owned()),
        (None, None) => None,
    };
    let has_node = [from, to].iter().any(|location| location.starts_with("node:"));
    from == to || (has_node && node_of(from) == node_of(to))
}

/// Returns a location's address. Pods have 10.0.0.1 to 10.0.0.9, or fd00::1 to fd00::9. Nodes and `outside` are in
/// other ranges.
fn address(family: Family, location: &str) -> IpAddr {
    let at = world::locations().iter().position(|known| known == location).unwrap() + 1;
    let address = match (family, location) {
        (Family::Ipv4, OUTSIDE) => "203.0.113.7".to_owned(),
        (Family::Ipv6, OUTSIDE) => "2001:db8::7".to_owned(),
        (Family::Ipv4, _) if at > 9 => format!("192.0.2.{at}"),
        (Family::Ipv6, _) if at > 9 => format!("fd99::{at}"),
        (Family::Ipv4, _) => format!("10.0.0.{at}"),
        (Family::Ipv6, _) => format!("fd00::{at}"),
    };
    address.parse().unwrap()
}

fn range(family: Family, name: &str) -> String {
    match (family, name) {
        (family, "everything") => Cidr::everything(family).to_string(),
        (Family::Ipv4, "pods") => "10.0.0.0/24".to_owned(),
        (Family::Ipv6, "pods") => "fd00::/64".to_owned(),
        (family, location) => Cidr::host(address(family, location)).to_string(),
    }
}

//! The stories of `cases`, told to an engine step by step.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{Cidr, Family, Verdict};
use tartan_objects::core_v1::PodObject;
use tartan_objects::endpoint::selectable;
use tartan_objects::object::{Object, ObjectKind, PolicyObject};
use tartan_objects::policy::Protocol;
use tartan_oracle::cases::world::{self, NAMESPACES, OUTSIDE, SERVED};
use tartan_oracle::cases::{self, Case, Expectation, Labelled, Probe, Step};
use tartan_oracle::reference::{Flow, number_of};
use tartan_policy::form::{Endpoint, NamedPort};
use tartan_policy::{Changes, explain, host_endpoint};

use crate::tables::{Book, Tables, Who};

/// Labels by what has them, and by their names.
type LabelsOf = BTreeMap<String, BTreeMap<String, String>>;

/// What is wrong with the engine, by all stories and both families.
pub(crate) fn tell_all() -> Vec<String> {
    let of_family = |family| {
        let cases = cases::load(&|name| range(family, name));
        cases.iter().flat_map(|case| Scene::new(family).tell(case)).collect::<Vec<_>>()
    };
    Family::ALL.into_iter().flat_map(of_family).collect()
}

/// The pods of the world, in its order, on one node with all others.
struct Scene {
    family: Family,
    book: Book,
    tables: Tables,
    pods: LabelsOf,
    namespaces: LabelsOf,
    /// What was applied of pods: their service accounts, and their own names for ports.
    objects: BTreeMap<String, PodObject>,
    /// The names of host endpoints that there have been.
    hosts: Vec<String>,
}

impl Scene {
    fn new(family: Family) -> Scene {
        let label = |key: &str, value: &str| BTreeMap::from([(key.to_owned(), value.to_owned())]);
        let short = |pod: &str| pod.split_once('/').unwrap().1.to_owned();
        let mut scene = Scene {
            family,
            book: Book::default(),
            tables: Tables::default(),
            pods: world::pods().map(|pod| (pod.clone(), label("pod", &short(&pod)))).collect(),
            namespaces: NAMESPACES.iter().map(|name| ((*name).to_owned(), label("ns", name))).collect(),
            objects: BTreeMap::new(),
            hosts: Vec::new(),
        };
        world::pods().for_each(|pod| scene.set_pod(&pod));
        NAMESPACES.iter().for_each(|name| scene.set_namespace(name));
        scene
    }

    fn tell(mut self, case: &Case) -> Vec<String> {
        let mut wrong = Vec::new();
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
                    wrong.extend(self.differences(expectation).map(|cell| format!("{at}: {cell}")));
                }
            }
        }
        wrong
    }

    fn take(&mut self, changes: &Changes<Who>) {
        self.tables.take(&self.book, changes);
        let settled = self.book.settle();
        self.tables.take(&self.book, &settled);
    }

    fn set_pod(&mut self, pod: &str) {
        let (namespace, name) = pod.split_once('/').unwrap();
        let protocols = [(Protocol::Tcp, "tcp"), (Protocol::Udp, "udp"), (Protocol::Sctp, "sctp")];
        let named = |port: u16| {
            protocols.map(|(protocol, word)| NamedPort {
                name: format!("serve-{port}-{word}"),
                protocol: number_of(protocol),
                port,
            })
        };
        let object = self.objects.get(pod);
        let ports: Vec<NamedPort> = match object {
            Some(object) => {
                let written = object.ports.iter();
                let port = |name: &str, protocol, port| NamedPort { name: name.to_owned(), protocol, port };
                written.map(|it| port(&it.name, number_of(it.protocol), it.port)).collect()
            }
            None => SERVED.into_iter().flat_map(named).collect(),
        };
        let endpoint = Endpoint {
            namespace: Some(namespace.parse().unwrap()),
            name: name.parse().unwrap(),
            labels: Arc::new(selectable(self.pods.get(pod).unwrap())),
            account: object.and_then(|object| object.service_account.clone()),
            addresses: vec![address(self.family, pod)],
            ports: ports.into(),
            local: true,
            profiles: None,
            has_proxy: false,
        };
        let at = world::pods().position(|known| known == pod).unwrap();
        let changes = self.book.set_endpoint(&Who::Pod(at), Some(endpoint));
        self.take(&changes);
    }

    fn set_namespace(&mut self, name: &str) {
        let labels = self.namespaces.get(name).cloned();
        let changes = self.book.set_namespace(&name.parse().unwrap(), labels);
        self.take(&changes);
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
                        let who = self.host(&name);
                        self.book.set_endpoint(&who, Some(endpoint))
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
            other => panic!("no story is about {}", other.kind()),
        };
        self.take(&changes);
    }

    fn delete(&mut self, kind: ObjectKind, name: &str) {
        match kind {
            ObjectKind::NetworkPolicy => self.book.put_network_policy(&name.parse().unwrap(), None),
            ObjectKind::Policy(kind) => self.book.put(kind, &name.parse().unwrap(), None),
            other => panic!("no story is about {other}"),
        }
        let who = self.host(name);
        let changes = self.book.set_endpoint(&who, None);
        self.take(&changes);
    }

    fn host(&mut self, name: &str) -> Who {
        let at = self.hosts.iter().position(|known| known == name).unwrap_or(self.hosts.len());
        if at == self.hosts.len() {
            self.hosts.push(name.to_owned());
        }
        Who::Host(at)
    }

    fn differences<'a>(&'a self, expectation: &'a Expectation) -> impl Iterator<Item = String> + 'a {
        expectation.cells.iter().filter_map(|((from, to), expected)| {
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
            Probe::Port(protocol, port) => (number_of(protocol), port),
            Probe::Icmp => message(echo_request, 0),
            Probe::Message(kind, code) => message(kind, code),
        };
        let client_port = expectation.client_port.unwrap_or(explain::USUAL_CLIENT_PORT);
        let [from, to] = [from, to].map(|place| address(self.family, place));
        Flow { from, to, protocol, port, client_port }
    }
}

fn relabel(labels: &mut BTreeMap<String, String>, key: &str, value: Option<&String>) {
    match value {
        Some(value) => labels.insert(key.to_owned(), value.clone()),
        None => labels.remove(key),
    };
}

/// What no policy forbids: a pod reaches itself, and its node.
fn is_exempt(from: &str, to: &str) -> bool {
    let node_of = |place: &str| match (place.strip_prefix("node:"), place.split_once('/')) {
        (Some(node), _) => Some(node.to_owned()),
        (None, Some((_, pod))) => Some(world::node_of(pod).to_owned()),
        (None, None) => None,
    };
    let has_node = [from, to].iter().any(|place| place.starts_with("node:"));
    from == to || (has_node && node_of(from) == node_of(to))
}

/// Pods are at 10.0.0.1 to 10.0.0.9, or fd00::1 and so on; others are elsewhere.
fn address(family: Family, place: &str) -> IpAddr {
    let at = world::places().iter().position(|known| known == place).unwrap() + 1;
    let address = match (family, place) {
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
        (family, place) => Cidr::host(address(family, place)).to_string(),
    }
}

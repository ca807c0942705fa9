//! Maps a randomly generated cluster onto the lab. The lab's pods get the generated labels, ports and service accounts, and
//! real addresses replace the generated ones, also in policies.

use std::collections::BTreeMap;
use std::net::IpAddr;

use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use serde_json::json;
use tartan_model::{Cidr, Family};
use tartan_objects::calico::CalicoRule;
use tartan_objects::cluster_policy::ClusterPeer;
use tartan_objects::object::{Object, ObjectKind, PolicyObject};
use tartan_objects::policy::{IpBlock, NetworkPolicy, Peer, Ports};
use tartan_oracle::cases::world::{NAMESPACES, NODES, OUTSIDE, node_of};
use tartan_oracle::generate::{self, CLIENT_PORT};
use tartan_oracle::reference::{self, Cluster, Flow};

use crate::stage::{Labels, Place, Stage};

/// Unused addresses in the pod range, one for each family.
const UNUSED_ADDRESSES: [&str; 2] = ["10.244.0.200", "fd00:10:244::c8"];
/// For each family, the number of host bits in the real range that replaces a generated range of 1, 2, 4, 8 or 16 addresses.
/// The widest range covers the pods of both nodes.
const HOST_BITS: [[u8; 5]; 2] = [[0, 1, 2, 3, 9], [0, 1, 2, 3, 65]];
/// Offset that is added to generated client ports, because listeners occupy the generated ports.
const ABOVE_LISTENERS: u16 = 20_000;

/// IP protocol numbers (IANA, Protocol Numbers).
const ICMP: u8 = 1;
const ICMPV6: u8 = 58;

/// Generates a value from a proptest strategy. The same seed always gives the same value.
pub(crate) fn draw<T: std::fmt::Debug>(seed: u64, of: impl Strategy<Value = T>) -> T {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&seed.to_le_bytes());
    let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &bytes);
    let mut runner = TestRunner::new_with_rng(Config::default(), rng);
    of.new_tree(&mut runner).expect("the strategy rejects no value").current()
}

/// Applies the cluster's namespaces, pods, service accounts and policies to the lab.
pub(crate) fn play(stage: &mut Stage, cluster: &Cluster) {
    let mut labels = Labels::of_the_world();
    for (name, namespace) in &mut labels.namespaces {
        let drawn = cluster.namespaces.get(&name.parse().unwrap());
        let metadata = json!({"name": name, "labels": drawn.cloned().unwrap_or_default()});
        *namespace = from_json(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}));
    }
    for pod in &cluster.pods {
        let port = |port: &reference::NamedPort| json!({"name": port.name, "protocol": port.protocol, "containerPort": port.number});
        let ports: Vec<_> = pod.ports.iter().map(port).collect();
        let (name, namespace) = (&pod.name.name, &pod.name.namespace);
        let metadata = json!({"name": name, "namespace": namespace, "labels": pod.labels});
        let spec = json!({"serviceAccountName": pod.account, "containers": [{"ports": ports}]});
        let object = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
        labels.pods.insert(pod.name.to_string(), from_json(object));
    }
    stage.label(&labels);
    let is_drawn = |name: &&str| cluster.namespaces.contains_key(&name.parse().unwrap());
    for absent in NAMESPACES.iter().filter(|name| !is_drawn(name)) {
        stage.take_away(ObjectKind::Namespace, absent);
    }
    let account = |(name, labels): (&tartan_model::ObjectName, &BTreeMap<String, String>)| {
        let metadata = json!({"name": name.name, "namespace": name.namespace, "labels": labels});
        let object = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata});
        Object::ServiceAccount(from_json(object))
    };
    let accounts = cluster.accounts.iter().map(account);
    stage.apply(&accounts.chain(policies(cluster)).collect::<Vec<_>>());
    stage.wait();
}

/// Returns the cluster's policies and related objects, such as tiers and network sets.
pub(crate) fn policies(cluster: &Cluster) -> impl Iterator<Item = Object> {
    let of_kubernetes = cluster.policies.iter().cloned().map(Object::NetworkPolicy);
    of_kubernetes.chain(cluster.objects.iter().cloned().map(Object::Policy))
}

fn from_json<T: serde::de::DeserializeOwned>(value: serde_json::Value) -> T {
    serde_json::from_value(value).expect("an object")
}

/// Translates generated pods, addresses and policies to their counterparts in the lab.
pub(crate) struct Cast<'a>(pub(crate) &'a Stage);

impl<'a> Cast<'a> {
    /// Returns the pod, node or outside host that represents the generated address whose last byte is `at`.
    fn place(&self, at: u8) -> Option<&'a Place> {
        let name = match at {
            1..=9 => return self.0.places.iter().filter(|place| place.is_pod()).nth(usize::from(at) - 1),
            12 => format!("node:{}", NODES[0]),
            13 => format!("node:{}", NODES[1]),
            20 => OUTSIDE.to_owned(),
            _ => return None,
        };
        Some(self.0.place(&name))
    }

    pub(crate) fn cluster(&self, drawn: &Cluster) -> Cluster {
        let of_node = |name: &&str| (name.parse().unwrap(), self.addresses_of_node(name));
        let mut objects = Vec::from_iter(drawn.objects.iter().map(|object| self.object(object)));
        // Agents refuse a policy whose tier is missing.
        for name in ["first", "second"] {
            if !objects
                .iter()
                .any(|it| matches!(it, PolicyObject::Tier(tier) if tier.metadata.name.as_str() == name))
            {
                let tier = json!({"apiVersion": "projectcalico.org/v3", "kind": "Tier", "metadata": {"name": name}, "spec": {}});
                objects.push(PolicyObject::Tier(from_json(tier)));
            }
        }
        Cluster {
            namespaces: drawn.namespaces.clone(),
            nodes: NODES.iter().map(of_node).collect(),
            pods: (1..=9).map(|at| self.pod(drawn, at)).collect(),
            policies: drawn.policies.iter().map(|policy| self.policy(policy)).collect(),
            objects,
            accounts: drawn.accounts.clone(),
            ..Cluster::default()
        }
    }

    fn addresses_of_node(&self, name: &str) -> Vec<IpAddr> {
        let place = self.0.place(&format!("node:{name}"));
        Family::ALL.map(|family| [place.address(family), place.known_as(family)]).concat()
    }

    /// Returns the model of the lab's pod number `at`. If no such pod was generated, it has no labels, ports or service
    /// account.
    fn pod(&self, drawn: &Cluster, at: u8) -> reference::Pod {
        let place = self.place(at).expect("a pod");
        let is_it = |pod: &&reference::Pod| pod.name.name.as_str() == format!("p{at}");
        let (labels, ports, account) = match drawn.pods.iter().find(is_it) {
            Some(pod) => (pod.labels.clone(), pod.ports.clone(), pod.account.clone()),
            None => (BTreeMap::new(), Vec::new(), None),
        };
        let name: tartan_model::PodName = place.name.parse().unwrap();
        let node = node_of(name.name.as_str()).parse().unwrap();
        let addresses = Family::ALL.map(|family| place.address(family)).to_vec();
        reference::Pod { name, node, labels, addresses, ports, account, has_proxy: false }
    }

    fn policy(&self, drawn: &NetworkPolicy) -> NetworkPolicy {
        let mut policy = drawn.clone();
        let from = policy.spec.ingress.iter_mut().flat_map(|rule| &mut rule.from.0);
        from.for_each(|peer| self.recast(peer, Place::known_as));
        let to = policy.spec.egress.iter_mut().flat_map(|rule| &mut rule.to.0);
        to.for_each(|peer| self.recast(peer, Place::address));
        policy
    }

    fn recast(&self, peer: &mut Peer, address: fn(&Place, Family) -> IpAddr) {
        if let Peer::Block(block) = peer {
            let cidr = self.cidr(block.cidr, address);
            let except = block.except.iter().map(|except| self.cidr(*except, address));
            let except = except.filter(|except| cidr.covers(except) && cidr != *except).collect();
            *block = IpBlock { cidr, except };
        }
    }

    fn object(&self, drawn: &PolicyObject) -> PolicyObject {
        let mut object = drawn.clone();
        let spec = match &mut object {
            PolicyObject::CalicoNetworkPolicy(policy) => &mut policy.spec,
            PolicyObject::StagedNetworkPolicy(policy) => &mut policy.spec,
            PolicyObject::GlobalNetworkPolicy(policy) => &mut policy.spec,
            PolicyObject::StagedGlobalNetworkPolicy(policy) => &mut policy.spec,
            PolicyObject::NetworkSet(set) => {
                self.recast_all(&mut set.spec.nets, Place::address);
                return object;
            }
            PolicyObject::GlobalNetworkSet(set) => {
                self.recast_all(&mut set.spec.nets, Place::address);
                return object;
            }
            PolicyObject::ClusterNetworkPolicy(policy) => {
                for peer in policy.spec.egress.iter_mut().flat_map(|rule| &mut rule.peers) {
                    if let ClusterPeer::Networks(nets) = peer {
                        self.recast_all(nets, Place::address);
                    }
                }
                return object;
            }
            PolicyObject::HostEndpoint(host) => {
                host.spec.expected_ips = self.addresses_of_node(host.spec.node.as_str());
                return object;
            }
            PolicyObject::Profile(profile) => {
                let rules = profile.spec.ingress.iter_mut().chain(&mut profile.spec.egress);
                rules.for_each(|rule| self.recast_rule(rule));
                return object;
            }
            _ => return object,
        };
        spec.ingress.iter_mut().chain(&mut spec.egress).for_each(|rule| self.recast_rule(rule));
        object
    }

    fn recast_rule(&self, rule: &mut CalicoRule) {
        type Address = fn(&Place, Family) -> IpAddr;
        for (end, address) in
            [(&mut rule.source, Place::known_as as Address), (&mut rule.destination, Place::address)]
        {
            self.recast_all(&mut end.nets, address);
            self.recast_all(&mut end.not_nets, address);
        }
        for ports in rule.source.ports.iter_mut().chain(&mut rule.source.not_ports) {
            if let Ports::Range(first, last) = ports {
                (*first, *last) = (client_port(*first), client_port(*last));
            }
        }
    }

    fn recast_all(&self, nets: &mut [Cidr], address: fn(&Place, Family) -> IpAddr) {
        nets.iter_mut().for_each(|net| *net = self.cidr(*net, address));
    }

    /// Maps a generated range to a real range around the first pod or host that the generated range contains.
    fn cidr(&self, drawn: Cidr, address: fn(&Place, Family) -> IpAddr) -> Cidr {
        let family = drawn.family();
        if drawn == Cidr::everything(family) {
            return drawn;
        }
        let is_ipv6 = usize::from(family == Family::Ipv6);
        let known = (1..=20).filter(|at| drawn.contains(generate::address(family, *at)));
        let known = known.filter_map(|at| self.place(at)).next();
        let at =
            known.map_or_else(|| UNUSED_ADDRESSES[is_ipv6].parse().unwrap(), |place| address(place, family));
        let most = [32, 128][is_ipv6];
        let spread = HOST_BITS[is_ipv6][usize::from(most - drawn.length())];
        Cidr::containing(at, most - spread).unwrap()
    }

    /// Maps a generated flow onto the lab. Returns `None` if an end has no counterpart, if neither end is a pod, or if the ICMP
    /// version does not match the address family.
    pub(crate) fn flow(&self, drawn: &Flow) -> Option<(Flow, &'a Place, &'a Place)> {
        let (from, to) = (self.place(last_byte(drawn.from))?, self.place(last_byte(drawn.to))?);
        let family = Family::of(drawn.from);
        if drawn.protocol == (if family == Family::Ipv4 { ICMPV6 } else { ICMP }) {
            return None;
        }
        let client_port = match drawn.client_port {
            port @ (0 | CLIENT_PORT) => port,
            port => client_port(port),
        };
        let flow = Flow { from: from.known_as(family), to: to.address(family), client_port, ..*drawn };
        (from.is_pod() || to.is_pod()).then_some((flow, from, to))
    }
}

/// Returns the real client port for a generated one.
fn client_port(drawn: u16) -> u16 {
    drawn.saturating_add(ABOVE_LISTENERS)
}

fn last_byte(address: IpAddr) -> u8 {
    match address {
        IpAddr::V4(address) => address.octets()[3],
        IpAddr::V6(address) => address.octets()[15],
    }
}

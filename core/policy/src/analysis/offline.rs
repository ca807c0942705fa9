//! Builds a model of a cluster from manifest files, so that policies can be analyzed without a running agent.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use tartan_api::explain::{Explain, Party as PartyRef, RuleName, SourceLocation};
use tartan_model::{Cidr, Direction, Family, Name, ObjectName, PolicyName, Verdict};
use tartan_objects::calico::{
    CalicoNode, DEFAULT_INBOUND, DEFAULT_OUTBOUND, HostEndpointSpec, HostInterface,
};
use tartan_objects::core_v1::{self as written, Pod, PodObject};
use tartan_objects::endpoint::{automatic_host_labels, built_in_node_labels, valid_labels};
use tartan_objects::istio::has_proxy;
use tartan_objects::istio::routes::{MeshRoute, RouteKey};
use tartan_objects::label::{Labels, texts};
use tartan_objects::meta::{ObjectMeta, Source};
use tartan_objects::network::{EgressToNode, Network};
use tartan_objects::object::{Object, PolicyObject};
use thiserror::Error;

use super::felix::{self, FelixWarning};
use super::readdressing::Readdressing;
use super::{EvaluatedEnds, Party, Survey};
use crate::engine::DEFAULT_ALLOW;
use crate::explain::{Explanation, Flow};
use crate::form::{Endpoint, Kind, NamedPort, Policy, PolicyId};
use crate::labels::{BACKENDS, NODES};
use crate::mesh::{Journey, waypoint};
use crate::request::NormalizedRequest;
use crate::rulebook::{Rulebook, has_http_rules, host_endpoint};
use crate::selector_words::conjuncts;
use crate::{PolicyWarning, Selector};

/// Pods and nodes without addresses in the manifests get synthetic ones, which are counted up from these bases. Both lie in reserved
/// ranges: 240.0.0.0/4 (RFC 1112, section 4) and 100::/64 (RFC 6666).
const SYNTHETIC_BASES: (u32, u128) = (0xf000_0000, 0x0100 << 112);
/// The suffix in the name of a workload's second replica.
pub(super) const REPLICA: &str = "#2";
/// The suffix in the name of an assumed pod of a waypoint.
const WAYPOINT: &str = "#waypoint";
/// API version of the Gateway kind. An Istio waypoint is declared as a Gateway.
const GATEWAY_API_VERSION: &str = "gateway.networking.k8s.io/v1";

/// The policies, pods and nodes that a set of manifest files describes.
pub struct OfflineCluster {
    book: Rulebook<String>,
    parties: Vec<Party>,
    sources: BTreeMap<PolicyId, Source>,
    /// The label keys that occur on any host endpoint.
    host_labels: BTreeSet<String>,
    /// The interface of each host endpoint, by the endpoint's key.
    host_interfaces: BTreeMap<String, Option<HostInterface>>,
    /// The pods' address ranges, as far as the manifests name them.
    pools: Vec<Cidr>,
    /// The ClusterNetworks among the manifests.
    networks: Vec<Network>,
    /// These two are created on first use, and dropped when `book` changes.
    samples: OnceCell<Vec<IpAddr>>,
    readdressing: RefCell<Option<Readdressing>>,
}

/// The reason why a connection between two parties cannot be evaluated.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum UnknownParty {
    /// The manifests define no such pod or node.
    #[error("the files have no {0}: specify a Pod, workload or node from the files, or an IP address")]
    NotFound(PartyRef),
    /// The client and the server have no address family in common.
    #[error("{0} and {1} have no address family in common")]
    NoCommonFamily(PartyRef, PartyRef),
}

/// Node information collected from the manifests.
#[derive(Default)]
struct Nodes<'a> {
    labels: BTreeMap<&'a str, Labels>,
    addresses: BTreeMap<&'a str, Vec<IpAddr>>,
    /// True if every node gets an automatic host endpoint, without a HostEndpoint object.
    has_auto_host_endpoints: bool,
}

impl OfflineCluster {
    /// Builds the model from parsed objects. Built-in objects, such as the tier `default`, need not be included.
    pub fn new(objects: &[Object]) -> OfflineCluster {
        OfflineCluster::build(objects, false, None)
    }

    /// Builds a model in which each workload has two replicas, so that a comparison includes the connections between them.
    /// Pods without addresses get those after `base` in its family.
    pub fn with_replicas(objects: &[Object], base: Option<IpAddr>) -> OfflineCluster {
        OfflineCluster::build(objects, true, base)
    }

    /// Returns an address from each range that rules tell apart, and in which the pods without addresses could be.
    pub fn possible_pod_ranges(&self) -> Vec<IpAddr> {
        let mut pods = self.parties.iter().filter(|party| party.node.is_none());
        if !pods.any(|pod| {
            pod.addresses.iter().any(is_synthetic) && self.book.engine().endpoint(&pod.name).is_some()
        }) {
            return Vec::new();
        }
        let is_free = |address: &IpAddr| self.book.engine().endpoints_at(*address).next().is_none();
        let mut bases = self.sample_addresses();
        if self.book.enforced_policies().any(Policy::has_ranges) {
            bases.extend(self.pools.iter().map(Cidr::first));
        }
        bases.retain(|address| self.may_be_pod(*address) && is_free(address));
        bases
    }

    fn build(objects: &[Object], has_replicas: bool, base: Option<IpAddr>) -> OfflineCluster {
        let mut site = OfflineCluster {
            book: Rulebook::default(),
            parties: Vec::new(),
            sources: BTreeMap::new(),
            host_labels: BTreeSet::new(),
            host_interfaces: BTreeMap::new(),
            pools: pools_of(objects),
            networks: networks_of(objects).collect(),
            samples: OnceCell::new(),
            readdressing: RefCell::default(),
        };
        site.book.set_service_mesh(has_service_mesh(objects));
        let (mut pods, mut nodes) = (BTreeMap::new(), Nodes::default());
        for object in objects {
            match object {
                Object::Pod(pod) => {
                    let name = pod.metadata.full_name();
                    if has_replicas && pod.status.is_template {
                        pods.insert(format!("{name}{REPLICA}"), pod);
                    }
                    pods.insert(name, pod);
                }
                Object::Policy(policy) => nodes.add_policy_object(policy),
                _ => {}
            }
            site.add_object(object);
        }
        // Nodes come after HostEndpoints, because `node:NAME` means the first address of a node.
        for object in objects {
            if let Object::Node(node) = object {
                nodes.add_node(node);
            }
        }
        let mut numbers = 1..;
        for (name, pod) in pods {
            let known = Some(pod.status.addresses.clone()).filter(|addresses| !addresses.is_empty());
            site.add_pod(name, pod, known.unwrap_or_else(|| synthetic_addresses(numbers.next(), base)));
        }
        for name in site.missing_waypoints() {
            site.add_waypoint(&name, synthetic_addresses(numbers.next(), base));
        }
        for (name, own) in &mut nodes.addresses {
            if own.is_empty() {
                own.extend(synthetic_addresses(numbers.next(), None));
            }
            let (name, node) = (format!("node:{name}"), Some((*name).to_owned()));
            site.parties.push(Party { name, addresses: own.clone(), node });
        }
        let own: Vec<IpAddr> = nodes.addresses.values().flatten().copied().collect();
        let of_pods = site.parties.iter().filter(|party| party.node.is_none()).flat_map(|pod| &pod.addresses);
        let pools: Vec<Cidr> = of_pods.copied().map(Cidr::host).chain(synthetic_pools()).collect();
        site.book.set_pools(&pools, &own);
        let with_labels = |(name, addresses): (&&str, &Vec<IpAddr>)| {
            let labels =
                nodes.labels.get(name).cloned().unwrap_or_else(|| valid_labels(&built_in_node_labels(name)));
            ((*name).to_owned(), labels, addresses.clone())
        };
        site.book.set_nodes(nodes.addresses.iter().map(with_labels).collect());
        site.add_hosts(objects, &nodes);
        let by_address = site.host_endpoints_by_address(objects);
        site.book.set_enforcing_hosts(by_address);
        site.book.settle();
        let sample = |address: IpAddr| {
            let (name, addresses) = (address.to_string(), vec![address]);
            Party { name, addresses, node: None }
        };
        let used: BTreeSet<IpAddr> =
            site.parties.iter().flat_map(|party| &party.addresses).copied().collect();
        let is_unused = |address: &IpAddr| !used.contains(address);
        let samples: Vec<Party> =
            site.book.sample_addresses().into_iter().filter(is_unused).map(sample).collect();
        site.parties.extend(samples);
        site
    }

    /// Adds the routes and entries of Istio.
    #[must_use]
    pub fn with_routes(mut self, routes: &[(RouteKey, MeshRoute)]) -> OfflineCluster {
        for (key, route) in routes {
            self.book.put_route(key, Some(Arc::new(route.clone())));
        }
        self.settled()
    }

    /// Turns network policy off for these pods, each named as `NAMESPACE/NAME`.
    #[must_use]
    pub fn without_policy_for(mut self, pods: &[String]) -> OfflineCluster {
        for pod in pods {
            self.book.set_endpoint(pod, None);
        }
        self.settled()
    }

    fn settled(mut self) -> OfflineCluster {
        self.book.settle();
        OfflineCluster { samples: OnceCell::new(), readdressing: RefCell::default(), ..self }
    }

    fn sample_addresses(&self) -> Vec<IpAddr> {
        self.samples.get_or_init(|| self.book.sample_addresses()).clone()
    }

    /// Returns the policies whose tier the manifests lack, so that their order is unknown, by the tier's name.
    pub fn missing_tiers(&self) -> Vec<(String, Vec<PolicyId>)> {
        let of_warning = |warning| match warning {
            PolicyWarning::MissingTier { tier, policies } => Some((tier, policies)),
            _ => None,
        };
        self.book.warnings().into_iter().filter_map(of_warning).collect()
    }

    /// Returns the policies that apply to the connections that nodes forward.
    pub fn forwarding_policies(&self) -> Vec<&Policy> {
        self.book.enforced_policies().filter(|policy| policy.applies_to_forwarding()).collect()
    }

    /// Runs an analysis over all parties. Manifests do not say on which node a pod runs, so traffic between a pod and
    /// any node is evaluated at both ends.
    pub fn survey<R>(&self, with: impl FnOnce(&Survey<'_, String>) -> R) -> R {
        let asked = |client: IpAddr, _: IpAddr| EvaluatedEnds::Both(client);
        with(&Survey { rulebook: &self.book, parties: &self.parties, evaluated_ends: &asked })
    }

    /// Returns the objects whose meaning differs from Felix, or from what their rules suggest.
    pub fn felix_warnings(&self) -> BTreeSet<FelixWarning> {
        felix::warnings(&self.book, &self.host_interfaces)
    }

    /// Guesses whether a selector is meant for host endpoints: true if every label key that it uses occurs on a host
    /// endpoint.
    pub fn targets_host_endpoints(&self, selector: &Selector) -> bool {
        let labels = selector.labels();
        !labels.is_empty() && labels.into_iter().all(|label| self.host_labels.contains(label))
    }

    /// Returns the verdict for a connection and the rules that led to it.
    ///
    /// # Errors
    /// Fails if the client or the server is unknown, or if they have no address family in common.
    pub fn explain(&self, asked: &Explain) -> Result<Explanation, UnknownParty> {
        Ok(explain(&self.book, asked, self.ends(asked)?))
    }

    /// Returns the reason why a cluster could give a connection another verdict than [`OfflineCluster::explain`], if any.
    pub fn doubt(&self, asked: &Explain) -> Option<String> {
        if self.is_service(&asked.destination) {
            return Some("the server is a Service; name one of its pods, or test it in the cluster".into());
        }
        let (client, server) = self.ends(asked).ok()?;
        let Explanation { verdict, decisive, .. } = explain(&self.book, asked, (client, server));
        let flow = Flow::from_query(asked, client, server);
        let [from_pod, to_pod] =
            [client, server].map(|end| self.book.engine().endpoints_at(end).any(|it| !it.1.is_host()));
        let [from_node, to_node] = [client, server]
            .map(|end| self.parties.iter().any(|it| it.node.is_some() && it.addresses.contains(&end)));
        let is_enforced = self.networks.is_empty() || self.networks.iter().any(Network::enforces_policies);
        if verdict == Verdict::Deny && (from_pod || to_pod) && !is_enforced {
            return Some("every ClusterNetwork in the files has `policy: false`".into());
        }
        if let Some(step) = decisive.filter(|_| verdict == Verdict::Deny)
            && (if step.direction == Direction::Ingress { to_node } else { from_node })
            && self.may_be_failsafe(step.direction, &flow)
        {
            return Some("the port may be a failsafe port of the node; test it in the cluster".into());
        }
        // A node always reaches its own pods, and host policies do not apply to their connections.
        let may_skip_egress =
            self.networks.iter().any(|network| network.egress_to_node == EgressToNode::Allow);
        let may_leave = may_skip_egress
            || self.book.explain_side(&flow, Direction::Egress, &[]).verdict == Verdict::Allow;
        if verdict == Verdict::Deny && (from_node && to_pod || from_pod && to_node && may_leave) {
            return Some(
                "the verdict depends on whether the pod runs on that node; test it in the cluster".into(),
            );
        }
        for direction in Direction::ALL.into_iter().filter(|_| verdict == Verdict::Allow) {
            let (crosses_uplink, crosses_pod_link) =
                if direction == Direction::Egress { (from_pod, to_pod) } else { (to_pod, from_pod) };
            for (host, interface) in &self.host_interfaces {
                if !(crosses_uplink || crosses_pod_link && *interface == Some(HostInterface::Every)) {
                    continue;
                }
                let pre_dnat = crosses_uplink.then_some(&flow);
                let forwarded = self.book.engine().explain_host(host, direction, &flow, pre_dnat);
                if let Some(step) = forwarded.decisive.filter(|_| forwarded.verdict == Verdict::Deny) {
                    return Some(format!(
                        "{} denies it on some nodes that could forward it; test it in the cluster",
                        step.policy
                    ));
                }
            }
        }
        let pod = self.unknown_address(asked, (client, server), verdict)?;
        Some(format!(
            "the verdict depends on the address of {pod}, which is unknown; add status.podIPs to the Pod, as in the output of \
             kubectl get pods -o yaml"
        ))
    }

    /// Returns true for the address or the DNS name of a Service.
    fn is_service(&self, server: &PartyRef) -> bool {
        let mut services = self.book.objects().filter_map(|object| match object.as_ref() {
            PolicyObject::Service(service) => Some(service),
            _ => None,
        });
        match server {
            PartyRef::Address(address) => services.any(|service| service.spec.addresses.contains(address)),
            PartyRef::Name(name) => {
                let short = name.as_str().split(".svc.").next().unwrap_or_default();
                let full_name =
                    short.split_once('.').map(|(service, namespace)| format!("{namespace}/{service}"));
                [".svc", ".svc.cluster.local"].iter().any(|zone| name.as_str().ends_with(zone))
                    || services.any(|service| Some(service.metadata.full_name()) == full_name)
            }
            PartyRef::Pod(_) | PartyRef::Node(_) => false,
        }
    }

    /// Returns true if a connection's port is a failsafe port by default, or in any FelixConfiguration.
    fn may_be_failsafe(&self, direction: Direction, flow: &Flow) -> bool {
        let is_ingress = direction == Direction::Ingress;
        let mut ports = Vec::from(if is_ingress { DEFAULT_INBOUND } else { DEFAULT_OUTBOUND });
        for object in self.book.objects() {
            if let PolicyObject::FelixConfiguration(it) = object.as_ref() {
                let listed = if is_ingress {
                    &it.spec.failsafe_inbound_host_ports
                } else {
                    &it.spec.failsafe_outbound_host_ports
                };
                ports.extend(listed.iter().flatten().map(|listed| (listed.protocol.0, listed.port)));
            }
        }
        ports.contains(&(flow.protocol, flow.port))
    }

    /// Returns true if the manifests have a pod or node.
    pub fn has(&self, party: &PartyRef) -> bool {
        !matches!(party, PartyRef::Name(_)) && self.addresses(party).is_ok()
    }

    /// Returns the addresses of the client and the server.
    fn ends(&self, asked: &Explain) -> Result<(IpAddr, IpAddr), UnknownParty> {
        let (sources, targets) = (self.addresses(&asked.source)?, self.addresses(&asked.destination)?);
        let is_wanted = |family: &Family| asked.family.is_none_or(|only| only == *family);
        let pair = |family: Family| {
            let of = |all: &[IpAddr]| all.iter().copied().find(|address| Family::of(*address) == family);
            of(&sources).zip(of(&targets))
        };
        let none = || UnknownParty::NoCommonFamily(asked.source.clone(), asked.destination.clone());
        Family::ALL.into_iter().filter(is_wanted).find_map(pair).ok_or_else(none)
    }

    /// Returns a pod of a connection whose address the manifests do not give, if the verdict depends on that address.
    fn unknown_address(&self, asked: &Explain, ends: (IpAddr, IpAddr), verdict: Verdict) -> Option<&str> {
        let mut readdressing = self.readdressing.borrow_mut();
        for unknown in <[IpAddr; 2]>::from(ends).into_iter().filter(is_synthetic) {
            let is_holder = |party: &&Party| party.node.is_none() && party.addresses.contains(&unknown);
            let Some(pod) = self.parties.iter().find(is_holder) else { continue };
            let differs = |book: &Rulebook<String>, address: IpAddr| {
                let moved = <[IpAddr; 2]>::from(ends).map(|end| if end == unknown { address } else { end });
                explain(book, asked, moved.into()).verdict != verdict
            };
            let readdressing =
                readdressing.get_or_insert_with(|| Readdressing::new(self.free_pod_addresses()));
            if readdressing.any(&self.book, (&pod.name, unknown), differs) {
                return Some(&pod.name);
            }
        }
        None
    }

    /// Returns an unused address from each pool, and from each range that rules tell apart and in which a pod could be.
    fn free_pod_addresses(&self) -> Vec<IpAddr> {
        let mut all = self.sample_addresses();
        all.extend(self.pools.iter().filter_map(|pool| pool.nth(2)));
        all.retain(|address| {
            self.may_be_pod(*address)
                && self.book.engine().endpoints_at(*address).next().is_none()
                && !self.parties.iter().any(|party| party.node.is_some() && party.addresses.contains(address))
        });
        all
    }

    /// Returns true if a selector is for nodes, and the manifests describe none.
    pub fn lacks_nodes_for(&self, selector: &Selector) -> bool {
        let for_nodes = Selector::Is(BACKENDS.into(), NODES.into());
        conjuncts(selector).contains(&&for_nodes) && self.parties.iter().all(|party| party.node.is_none())
    }

    /// Returns true if the manifests describe nodes, and give addresses for each of them.
    pub fn knows_node_addresses(&self) -> bool {
        let mut nodes = self.parties.iter().filter(|party| party.node.is_some()).peekable();
        nodes.peek().is_some() && !nodes.flat_map(|node| &node.addresses).any(is_synthetic)
    }

    /// Returns true if a pod could have an address. If the manifests name no pools, any private address is possible.
    fn may_be_pod(&self, address: IpAddr) -> bool {
        match address {
            _ if !self.pools.is_empty() => self.pools.iter().any(|pool| pool.contains(address)),
            // 100.64.0.0/10 is the shared address space of RFC 6598.
            IpAddr::V4(address) => address.is_private() || matches!(address.octets(), [100, 64..=127, ..]),
            IpAddr::V6(address) => address.is_unique_local(),
        }
    }

    /// Returns a rule's name and the file location of its policy.
    pub fn rule_name(&self, policy: &PolicyId, index: Option<usize>) -> RuleName {
        let (kind, api_version) = match policy.kind {
            Kind::NetworkPolicy => ("NetworkPolicy", None),
            Kind::Object(kind) => (kind.kind(), Some(kind.api_version().to_owned())),
            Kind::Waypoint => ("Gateway", Some(GATEWAY_API_VERSION.to_owned())),
        };
        let (namespace, name) = (policy.namespace.clone(), policy.name.clone());
        let source = self.sources.get(policy).map(SourceLocation::from);
        RuleName { kind: kind.into(), api_version, namespace, name, index, source }
    }

    /// Adds a policy object, namespace or service account to the rulebook. Endpoints are created separately.
    fn add_object(&mut self, object: &Object) {
        let id = match object {
            Object::NetworkPolicy(policy) => {
                let ObjectMeta { namespace, name, .. } = policy.metadata.clone();
                let full_name = PolicyName { namespace: namespace.clone(), name: name.clone() };
                self.book.put_network_policy(&full_name, Some(Arc::new(policy.clone())));
                PolicyId { name, namespace: Some(namespace), kind: Kind::NetworkPolicy }
            }
            Object::Policy(policy) => {
                self.book.put(policy.kind(), &policy.name(), Some(Arc::new(policy.clone())));
                PolicyId::of(policy.kind(), &policy.name())
            }
            Object::Namespace(namespace) => {
                let labels = texts(&namespace.metadata.labels);
                self.book.set_namespace(&namespace.metadata.name, Some(labels));
                return;
            }
            Object::ServiceAccount(account) => {
                let (metadata, labels) = (&account.metadata, texts(&account.metadata.labels));
                self.book.set_account(&metadata.namespace, metadata.name.as_str(), Some(labels));
                return;
            }
            _ => return,
        };
        self.sources.extend(object.source().map(|source| (id, source.clone())));
    }

    fn add_pod(&mut self, name: String, pod: &Pod, addresses: Vec<IpAddr>) {
        let object = PodObject::from(pod.clone());
        let port = |port: written::NamedPort| NamedPort {
            protocol: port.protocol.number(),
            name: port.name,
            port: port.port,
        };
        let endpoint = Endpoint {
            namespace: Some(pod.metadata.namespace.clone()),
            name: pod.metadata.name.clone(),
            has_proxy: has_proxy(&object.labels),
            labels: object.labels,
            account: object.service_account,
            addresses: addresses.clone().into(),
            ports: object.ports.into_iter().map(port).collect(),
            local: false,
            profiles: None,
        };
        self.book.set_endpoint(&name, Some(endpoint));
        self.parties.push(Party { name, addresses, node: None });
    }

    /// Returns the waypoints that pods use, and whose own pods the manifests lack, because Istio creates those.
    fn missing_waypoints(&self) -> BTreeSet<ObjectName> {
        let (mut used, mut known) = (BTreeSet::new(), BTreeSet::new());
        for (_, pod) in self.book.engine().pods() {
            let role = self.book.engine().mesh_role(pod);
            used.extend(role.waypoints.into_keys());
            known.extend(role.gateway);
        }
        &used - &known
    }

    fn add_waypoint(&mut self, name: &ObjectName, addresses: Vec<IpAddr>) {
        self.book.set_endpoint(&format!("{name}{WAYPOINT}"), Some(waypoint::assumed_pod(name, &addresses)));
        self.parties.push(Party { name: format!("{name}{WAYPOINT}"), addresses, node: None });
    }

    fn add_hosts(&mut self, objects: &[Object], nodes: &Nodes<'_>) {
        let mut written = BTreeSet::new();
        for object in objects {
            if let Object::Policy(PolicyObject::HostEndpoint(host)) = object {
                written.insert(host.metadata.name.as_str());
                self.add_host(&host.metadata.name, &host.spec, &host.metadata.labels, nodes);
            }
        }
        for (node, labels) in nodes.labels.iter().filter(|_| nodes.has_auto_host_endpoints) {
            let name = format!("{node}-auto-hep");
            let names = [*node, DEFAULT_ALLOW, name.as_str()].map(str::parse::<Name>);
            if let ([Ok(node), Ok(profile), Ok(name)], false) = (names, written.contains(name.as_str())) {
                let spec = HostEndpointSpec {
                    node,
                    interface_name: Some(HostInterface::Every),
                    expected_ips: Vec::new(),
                    profiles: vec![profile],
                    ports: Vec::new(),
                };
                self.add_host(&name, &spec, &automatic_host_labels(labels.clone()), nodes);
            }
        }
    }

    fn add_host(&mut self, name: &Name, spec: &HostEndpointSpec, labels: &Labels, nodes: &Nodes<'_>) {
        let node = nodes.addresses.get(spec.node.as_str()).map(Vec::as_slice).unwrap_or_default();
        let endpoint = Endpoint { name: name.clone(), ..host_endpoint(spec, labels, node, false) };
        self.host_labels.extend(labels.keys().map(|label| label.as_str().to_owned()));
        // This key cannot collide with a pod's, because pod names contain no colon.
        let key = format!("host:{name}");
        self.book.set_endpoint(&key, Some(endpoint));
        self.host_interfaces.insert(key, spec.interface_name.clone());
    }

    /// Maps addresses to the host endpoint whose policies apply there. A host endpoint for one interface takes
    /// precedence over one for all interfaces (`*`). Manifests do not say which interface has an address, so the
    /// endpoint's own address list is used.
    fn host_endpoints_by_address(&self, objects: &[Object]) -> BTreeMap<IpAddr, Option<String>> {
        let single = |object: &Object| match object {
            Object::Policy(PolicyObject::HostEndpoint(host)) => {
                let is_single = host.spec.interface_name != Some(HostInterface::Every);
                is_single.then(|| format!("host:{}", host.metadata.name))
            }
            _ => None,
        };
        let mut by_address = BTreeMap::new();
        for key in objects.iter().filter_map(single).collect::<BTreeSet<String>>() {
            let host = self.book.engine().endpoint(&key).into_iter();
            for address in host.flat_map(|host| host.addresses.iter()) {
                by_address.entry(*address).or_insert_with(|| Some(key.clone()));
            }
        }
        by_address
    }

    fn addresses(&self, asked: &PartyRef) -> Result<Vec<IpAddr>, UnknownParty> {
        let name = match asked {
            PartyRef::Address(address) => return Ok(vec![*address]),
            PartyRef::Node(node) => format!("node:{node}"),
            PartyRef::Pod(pod) => pod.to_string(),
            // The name is assumed to have an address that no rule mentions.
            PartyRef::Name(_) => return Ok(self.sample_addresses()),
        };
        let party = self.parties.iter().find(|party| party.name == name);
        party.map(|party| party.addresses.clone()).ok_or_else(|| UnknownParty::NotFound(asked.clone()))
    }
}

impl<'a> Nodes<'a> {
    /// Adds a Node. An export can contain both Kubernetes' and Calico's Node for one machine.
    fn add_node(&mut self, node: &'a CalicoNode) {
        let name = node.metadata.name.as_str();
        let labels = self.labels.entry(name).or_insert_with(|| valid_labels(&built_in_node_labels(name)));
        labels.extend(node.metadata.labels.clone());
        let own = self.addresses.entry(name).or_default();
        for address in &node.spec.addresses {
            if !own.contains(address) {
                own.push(*address);
            }
        }
    }

    fn add_policy_object(&mut self, object: &'a PolicyObject) {
        match object {
            PolicyObject::HostEndpoint(host) => {
                let own = self.addresses.entry(host.spec.node.as_str()).or_default();
                own.extend(&host.spec.expected_ips);
                own.sort_unstable();
                own.dedup();
            }
            PolicyObject::KubeControllersConfiguration(configuration) => {
                self.has_auto_host_endpoints |= configuration.spec.creates_host_endpoints;
            }
            _ => {}
        }
    }
}

fn explain(book: &Rulebook<String>, asked: &Explain, (client, server): (IpAddr, IpAddr)) -> Explanation {
    let flow = Flow::from_query(asked, client, server);
    let request = asked.http.as_ref().map(NormalizedRequest::from);
    let journey = Journey::new(book.engine(), book.addressing(asked, &flow), request);
    if let PartyRef::Name(name) = &asked.destination
        && journey.route(&flow).is_none_or(|route| route.waypoint.is_none())
    {
        return book.explain_side(&flow, Direction::Egress, std::slice::from_ref(name));
    }
    journey.explain(&flow)
}

/// Returns the ranges of the IPPools for pods, and of the ClusterNetworks.
fn pools_of(objects: &[Object]) -> Vec<Cidr> {
    let ranges = |object: &Object| match object {
        Object::IpPool(pool) => {
            pool.spec.cidr.filter(|_| pool.spec.is_for_pods() && !pool.spec.disabled).into_iter().collect()
        }
        _ => Vec::new(),
    };
    let of_networks = networks_of(objects).flat_map(|network| Vec::from_iter(network.ranges()));
    objects.iter().flat_map(ranges).chain(of_networks).collect()
}

fn networks_of(objects: &[Object]) -> impl Iterator<Item = Network> {
    objects.iter().filter_map(|object| match object {
        Object::ClusterNetwork(network) => network.resolve().ok(),
        _ => None,
    })
}

/// Returns true if rules may match HTTP requests. A ClusterNetwork object decides this. Without one, the service mesh
/// is assumed to be enabled if any policy needs it.
fn has_service_mesh(objects: &[Object]) -> bool {
    let mut networks = objects.iter().filter_map(|object| match object {
        Object::ClusterNetwork(network) => Some(network.spec.service_mesh == Some(true)),
        _ => None,
    });
    let needs_mesh = |object: &Object| match object {
        Object::Policy(PolicyObject::AuthorizationPolicy(_)) => true,
        Object::Policy(object) => has_http_rules(object),
        _ => false,
    };
    match networks.next() {
        Some(first) => first || networks.any(|is_on| is_on),
        None => objects.iter().any(needs_mesh),
    }
}

/// Returns the ranges that contain all synthetic addresses.
fn synthetic_pools() -> Vec<Cidr> {
    let first = synthetic_addresses(Some(0), None).into_iter();
    first.zip([4, 64]).filter_map(|(first, length)| Cidr::containing(first, length)).collect()
}

fn is_synthetic(address: &IpAddr) -> bool {
    synthetic_pools().iter().any(|pool| pool.contains(*address))
}

/// Returns the synthetic IPv4 and IPv6 addresses with this index. `base` replaces the first address of its family.
fn synthetic_addresses(number: Option<u32>, base: Option<IpAddr>) -> Vec<IpAddr> {
    let (ipv4, ipv6) = match base {
        Some(IpAddr::V4(base)) => (base.to_bits(), SYNTHETIC_BASES.1),
        Some(IpAddr::V6(base)) => (SYNTHETIC_BASES.0, base.to_bits()),
        None => SYNTHETIC_BASES,
    };
    let of = |number: u32| -> [IpAddr; 2] {
        [Ipv4Addr::from(ipv4.saturating_add(number)).into(), Ipv6Addr::from(ipv6 + u128::from(number)).into()]
    };
    number.into_iter().flat_map(of).collect()
}

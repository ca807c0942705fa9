//! Host endpoints: links of nodes that policies are about, those that people write and those that every node has by itself.
//!
//! Of all of them the rulebook knows the addresses; those of this node are judged here. Which there are changes only with the end of
//! a batch of updates.

mod judging;
mod passing;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tartan_dataplane::policy as rows;
use tartan_dataplane::policy::{Direction, Judgement, Open, PolicyRow, Stage};
use tartan_model::{IfName, Name, Node, NodeId, NodeName, ObjectName};
use tartan_objects::calico::{HostEndpointSpec, HostInterface};
use tartan_objects::endpoint::selectable;
use tartan_objects::label::Labels;
use tartan_objects::object::{PolicyObject, PolicyObjectKind};
use tartan_policy::form::Endpoint;
use tartan_policy::{DEFAULT_ALLOW, HostIdentity, host_endpoint};

use crate::holder::Holder;
use crate::{Condition, Scope, World};

/// What the names of host endpoints that nobody wrote end with, behind the node's.
const AUTOMATIC: &str = "-auto-hep";

/// Host endpoints as they were at the end of the last batch of updates.
#[derive(Debug, Clone, Default)]
pub(crate) struct Hosts {
    /// Those that people write, as they are by now.
    written: BTreeMap<Name, Arc<PolicyObject>>,
    known: BTreeMap<Name, Host>,
    /// Those of this node that are judged, by their link; None is every link without one of its own.
    links: BTreeMap<Option<IfName>, Name>,
    /// Those of this node of which the link is not known.
    pub(crate) without_link: Vec<Name>,
    /// The connections of this node that stay open whatever policies say.
    open: Vec<Open>,
    stale: Stale,
}

/// A host endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Host {
    node: Name,
    /// None where its addresses tell its link.
    interface: Option<HostInterface>,
    endpoint: Endpoint,
}

/// The nodes whose host endpoints have to be looked at again.
#[derive(Debug, Clone, Default)]
struct Stale {
    has_all: bool,
    nodes: BTreeSet<Name>,
}

impl Stale {
    fn is_empty(&self) -> bool {
        !self.has_all && self.nodes.is_empty()
    }

    fn has(&self, node: &Name) -> bool {
        self.has_all || self.nodes.contains(node)
    }
}

impl Hosts {
    /// Notes that something which the host endpoints of a node depend on is another now.
    pub(crate) fn note(&mut self, node: &str) {
        self.stale.nodes.extend(node.parse::<Name>().ok());
    }

    /// The same of every node.
    pub(crate) fn note_all(&mut self) {
        self.stale.has_all = true;
    }

    /// Notes what was written, or that it is gone.
    pub(crate) fn put(&mut self, name: &Name, object: Option<Arc<PolicyObject>>) {
        let before = match &object {
            Some(object) => self.written.insert(name.clone(), object.clone()),
            None => self.written.remove(name),
        };
        let both = before.iter().chain(&object);
        self.stale.nodes.extend(both.filter_map(|object| spec_of(object)).map(|spec| spec.node.clone()));
        // It takes the place of one that nobody wrote.
        if let Some(node) = name.as_str().strip_suffix(AUTOMATIC) {
            self.note(node);
        }
    }
}

impl World {
    /// Notes that what the host endpoints of a node depend on is another now.
    pub(crate) fn note_hosts_of(&mut self, node: &NodeId) {
        if *node == self.this {
            self.note_own_hosts();
        } else if let Some(node) = self.nodes.get(node) {
            self.policy_state.hosts.note(node.name.as_str());
        }
    }

    /// The same of this one.
    pub(crate) fn note_own_hosts(&mut self) {
        self.policy_state.hosts.note(self.name.as_str());
    }

    /// Brings host endpoints up to date, and what this node's need.
    pub(crate) fn settle_hosts(&mut self) -> BTreeSet<Scope> {
        let stale = std::mem::take(&mut self.policy_state.hosts.stale);
        let Hosts { written, known, .. } = &self.policy_state.hosts;
        let has_some = || !written.is_empty() || !known.is_empty() || self.are_nodes_endpoints();
        if stale.is_empty() || !has_some() {
            return BTreeSet::new();
        }
        let now = self.hosts_of(&stale);
        let mut scopes = self.put_hosts(&stale, now);
        scopes.extend(self.settle_links());
        let judging = self.judging_hosts();
        self.policy_state.book.set_judging_hosts(judging);
        scopes
    }

    /// Whether every node is a host endpoint without an object that says so.
    fn are_nodes_endpoints(&self) -> bool {
        let name = "default".parse().map(|name| ObjectName { namespace: None, name });
        let kind = PolicyObjectKind::KubeControllersConfiguration;
        let written = name.ok().and_then(|name| self.policy_object(kind, &name));
        matches!(
            written.map(Arc::as_ref),
            Some(PolicyObject::KubeControllersConfiguration(it)) if it.spec.creates_host_endpoints
        )
    }

    /// The host endpoints of some nodes, written or not.
    fn hosts_of(&self, stale: &Stale) -> BTreeMap<Name, Host> {
        let nodes = self.every_node().filter_map(|node| Some((named(&node.name)?, node)));
        let nodes: BTreeMap<Name, Node> = nodes.filter(|(name, _)| stale.has(name)).collect();
        let written = &self.policy_state.hosts.written;
        let mut found = BTreeMap::new();
        for (name, object) in written {
            if let Some(spec) = spec_of(object).filter(|spec| stale.has(&spec.node)) {
                found.insert(name.clone(), self.host(name, spec, object.labels(), nodes.get(&spec.node)));
            }
        }
        if !self.are_nodes_endpoints() {
            return found;
        }
        for (node_name, node) in &nodes {
            let names = [format!("{node_name}{AUTOMATIC}").parse::<Name>(), DEFAULT_ALLOW.parse()];
            let [Ok(name), Ok(profile)] = names else { continue };
            if written.contains_key(&name) {
                continue;
            }
            let spec = HostEndpointSpec {
                node: node_name.clone(),
                interface_name: Some(HostInterface::Every),
                expected_ips: Vec::new(),
                profiles: vec![profile],
                ports: Vec::new(),
            };
            let labels = selectable(&self.objects.node_labels(node));
            found.insert(name.clone(), self.host(&name, &spec, &labels, Some(node)));
        }
        found
    }

    fn host(&self, name: &Name, spec: &HostEndpointSpec, labels: &Labels, node: Option<&Node>) -> Host {
        let addresses = node.map(|node| self.addresses_of_node(node)).unwrap_or_default();
        let is_local = spec.node.as_str() == self.name.as_str();
        let endpoint = host_endpoint(spec, labels, &addresses, is_local);
        Host {
            node: spec.node.clone(),
            interface: spec.interface_name.clone(),
            endpoint: Endpoint { name: name.clone(), ..endpoint },
        }
    }

    /// Every address that a node calls others with, or is called by.
    pub(crate) fn addresses_of_node(&self, node: &Node) -> Vec<IpAddr> {
        let mut all: Vec<IpAddr> = Vec::new();
        for address in node.all_addresses().chain(self.pod_sources_of(&node.id)) {
            if !all.contains(&address) {
                all.push(address);
            }
        }
        all
    }

    /// The rulebook learns the host endpoints of these nodes.
    fn put_hosts(&mut self, stale: &Stale, now: BTreeMap<Name, Host>) -> BTreeSet<Scope> {
        let known = &mut self.policy_state.hosts.known;
        let gone = known.extract_if(.., |name, host| stale.has(&host.node) && !now.contains_key(name));
        let mut changed: Vec<(Name, Option<Endpoint>)> = gone.map(|(name, _)| (name, None)).collect();
        for (name, host) in now {
            if known.get(&name) != Some(&host) {
                changed.push((name.clone(), Some(host.endpoint.clone())));
                known.insert(name, host);
            }
        }
        // Whether all their profiles are there, and all their links.
        self.policy_state.are_remarks_stale |= !changed.is_empty();
        let mut scopes = BTreeSet::new();
        for (name, endpoint) in changed {
            let changes = self.policy_state.book.set_endpoint(&Holder::Host(name), endpoint);
            scopes.extend(self.note(changes));
        }
        scopes
    }

    /// Finds the links of this node that are judged, and what stays open there.
    fn settle_links(&mut self) -> BTreeSet<Scope> {
        let (links, without_link) = self.judged_links();
        let open = if links.is_empty() { Vec::new() } else { self.open_connections(&self.name) };
        let hosts = &mut self.policy_state.hosts;
        self.policy_state.are_remarks_stale |= hosts.without_link != without_link;
        hosts.without_link = without_link;
        if hosts.links == links && hosts.open == open {
            return BTreeSet::new();
        }
        let has_begun_or_ended = hosts.links.is_empty() != links.is_empty();
        let before = std::mem::replace(&mut hosts.links, links);
        hosts.open = open;
        self.judge_anew();
        let mut scopes: BTreeSet<Scope> = before.into_values().map(Scope::HostEndpoint).collect();
        scopes.extend(self.host_scopes());
        if has_begun_or_ended {
            // What pods send and receive is none of the node's, and policies are enforced now, or are not any more.
            scopes.extend(self.endpoints.keys().cloned().map(Scope::Endpoint));
            scopes.insert(Scope::Node);
        }
        scopes
    }

    /// The host endpoints of this node by their link, and those without one. Of two for one link the first by name counts.
    fn judged_links(&self) -> (BTreeMap<Option<IfName>, Name>, Vec<Name>) {
        let (mut links, mut without) = (BTreeMap::new(), Vec::new());
        for (name, host) in self.policy_state.hosts.known.iter().filter(|(_, host)| host.endpoint.local) {
            let link = match &host.interface {
                Some(HostInterface::Every) => None,
                Some(HostInterface::Named(link)) => Some(link.clone()),
                None => match self.link_with(&host.endpoint.addresses) {
                    Some(link) => Some(link),
                    None => {
                        without.push(name.clone());
                        continue;
                    }
                },
            };
            links.entry(link).or_insert_with(|| name.clone());
        }
        (links, without)
    }

    /// The link of this node that has one of these addresses, as far as it looks at links.
    fn link_with(&self, addresses: &[IpAddr]) -> Option<IfName> {
        let uplink = self.uplink.iter().map(|uplink| (&uplink.name, &uplink.addresses));
        let mut links = uplink.chain(self.router_links.iter().map(|link| (&link.name, &link.addresses)));
        let found = links.find(|(_, own)| own.iter().any(|own| addresses.contains(&own.address())));
        found.map(|(name, _)| name.clone())
    }
}

/// What this node's host endpoints come to.
impl World {
    /// Whether links of this node are judged.
    pub(crate) fn has_judged_hosts(&self) -> bool {
        !self.policy_state.hosts.links.is_empty()
    }

    /// Whether a host endpoint is one of this node's.
    pub(crate) fn is_judged_host(&self, name: &Name) -> bool {
        self.policy_state.hosts.links.values().any(|judged| judged == name)
    }

    /// The scopes of all host endpoints of this node, and of the table that they need.
    pub(crate) fn host_scopes(&self) -> BTreeSet<Scope> {
        let names = self.policy_state.hosts.links.values().cloned();
        names.map(Scope::HostEndpoint).chain([Scope::Policy]).collect()
    }

    /// The connections of this node that stay open whatever policies say.
    pub(crate) fn open_here(&self) -> &[Open] {
        &self.policy_state.hosts.open
    }

    /// Whether there is any host endpoint.
    pub(crate) fn has_hosts(&self) -> bool {
        !self.policy_state.hosts.known.is_empty()
    }

    /// The addresses of all host endpoints.
    pub(crate) fn host_addresses(&self) -> impl Iterator<Item = IpAddr> + '_ {
        self.policy_state.hosts.known.values().flat_map(|host| host.endpoint.addresses.iter().copied())
    }

    /// What a host endpoint is judged by. Nobody calls the node's own addresses from within.
    fn identities_of_host(&self, name: &Name) -> impl Iterator<Item = &HostIdentity> {
        let all = self.engine().host_identities(&Holder::Host(name.clone())).iter();
        all.filter(|it| (it.stage, it.direction) != (Stage::BeforeDnat, Direction::Egress))
    }

    /// The stages at which links of this node are judged.
    pub(crate) fn host_stages(&self) -> BTreeSet<Stage> {
        let names = self.policy_state.hosts.links.values();
        let mut stages: BTreeSet<Stage> =
            names.flat_map(|name| self.identities_of_host(name)).map(|identity| identity.stage).collect();
        // The others go by what these let pass.
        stages.extend(self.has_judged_hosts().then_some(Stage::Local));
        stages.extend(stages.contains(&Stage::BeforeDnat).then_some(Stage::Forwarded));
        stages
    }

    /// Where the host endpoint of all other links is judged, and one that has a link of its own is not: without a row of its own
    /// its packets would be judged as those of all others.
    fn passing(&self) -> BTreeSet<(Stage, Direction)> {
        let places = |name| -> BTreeSet<(Stage, Direction)> {
            self.identities_of_host(name).map(|identity| (identity.stage, identity.direction)).collect()
        };
        let links = &self.policy_state.hosts.links;
        let Some(of_others) = links.get(&None).map(places) else { return BTreeSet::new() };
        let named = links.iter().filter(|(link, _)| link.is_some());
        named.flat_map(|(_, name)| &of_others - &places(name)).collect()
    }

    /// The identities of links that are not judged.
    pub(crate) fn passing_rows(&self) -> Vec<PolicyRow> {
        let of_place = |(stage, direction)| {
            let id = passing_id(stage, direction);
            let (by_packet, otherwise) = match stage {
                Stage::Local | Stage::Forwarded => (false, Judgement::Allow),
                Stage::BeforeDnat | Stage::Untracked => (true, Judgement::Undecided),
            };
            let everybody = rows::PeerSet {
                id: rows::PeerSetId(id),
                direction,
                by_packet,
                is_logged: false,
                ranges: Vec::new(),
                otherwise,
                tiers: Vec::new(),
            };
            let identity = rows::Identity {
                id: rows::IdentityId(id),
                direction,
                stage,
                ports: Vec::new(),
                otherwise: everybody.id,
                about: "no policy".into(),
                is_remote: false,
            };
            [PolicyRow::PeerSet(everybody), PolicyRow::Identity(identity)]
        };
        self.passing().into_iter().flat_map(of_place).collect()
    }

    /// Host endpoints of this node that are shut because their policies stand for too much.
    pub(crate) fn too_much_for_hosts(&self) -> Vec<Condition> {
        let too_much = |endpoint: &Name| {
            let mut identities = self.identities_of_host(endpoint);
            let found = identities.find_map(|judged| {
                let ids = judged.own.iter().map(|(_, _, id)| *id).chain([judged.otherwise]);
                ids.filter_map(|id| self.engine().identity(id)).find(|identity| identity.too_much)
            })?;
            let (endpoint, policies) = (endpoint.clone(), found.about.clone());
            Some(Condition::TooMuchHostPolicy { endpoint, policies })
        };
        self.policy_state.hosts.links.values().filter_map(too_much).collect()
    }

    /// The rows of a host endpoint of this node.
    pub(crate) fn host_rows(&self, name: &Name) -> Vec<PolicyRow> {
        let mut links = self.policy_state.hosts.links.iter();
        let Some((interface, _)) = links.find(|(_, judged)| *judged == name) else { return Vec::new() };
        let about: String = format!("HostEndpoint {name}").chars().take(100).collect();
        let row = |stage, direction, own, otherwise| {
            let (interface, about) = (interface.clone(), about.clone());
            let otherwise = rows::IdentityId(otherwise);
            PolicyRow::HostJudged(rows::HostJudged { stage, direction, interface, own, otherwise, about })
        };
        let judged = self.identities_of_host(name).map(|identity| {
            let own = identity.own.iter().map(|(first, last, id)| (*first, *last, rows::IdentityId(*id)));
            row(identity.stage, identity.direction, own.collect(), identity.otherwise)
        });
        let mut all: Vec<PolicyRow> = judged.collect();
        if interface.is_some() {
            let is_judged = |(stage, direction): &(Stage, Direction)| {
                self.identities_of_host(name).any(|it| (it.stage, it.direction) == (*stage, *direction))
            };
            let passing = self.passing().into_iter().filter(|place| !is_judged(place));
            all.extend(
                passing.map(|(stage, direction)| {
                    row(stage, direction, Vec::new(), passing_id(stage, direction))
                }),
            );
        }
        all
    }
}

/// All other ids are hashes, so that none is as small.
fn passing_id(stage: Stage, direction: Direction) -> u64 {
    2 * stage as u64 + direction as u64 + 1
}

fn named(node: &NodeName) -> Option<Name> {
    node.as_str().parse().ok()
}

fn spec_of(object: &PolicyObject) -> Option<&HostEndpointSpec> {
    match object {
        PolicyObject::HostEndpoint(host) => Some(&host.spec),
        _ => None,
    }
}

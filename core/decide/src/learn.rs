//! Learning: the one writer of the [`World`]. Choices that need memory are made here.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{KNOWN_KINDS, Mac, NetworkName, NoUplink, Node, NodeId, Path, Uplink};
use tartan_objects::network::Network;
use tartan_objects::object::{Object, ObjectKey, ObjectKind};
use tartan_paths::PathState;

use crate::fact::dirty;
use crate::workloads::put;
use crate::{Effects, Record, Refused, Scope, Update, World};

impl World {
    /// Takes in a fact, and tells what has to be decided anew and what must be kept.
    ///
    /// # Errors
    /// Only an [`Update::Attach`] can be refused; the world is then as it was.
    pub fn apply(&mut self, fact: Update) -> Result<Effects, Refused> {
        Ok(match fact {
            Update::Attach(attach) => return self.attach(attach),
            Update::Waiting(requests) => self.learn_waiting(requests),
            Update::Reserving(reservations) => self.learn_reserving(reservations),
            Update::MarksAddresses => {
                let changed = !std::mem::replace(&mut self.marks_addresses, true);
                self.everything_if(changed)
            }
            Update::ReportsOwnPods => {
                let changed = !std::mem::replace(&mut self.reports_own_pods, true);
                let judged = if changed { self.recompute_all_endpoints() } else { BTreeSet::new() };
                let mut learned = self.everything_if(changed);
                learned.dirty.extend(judged);
                learned
            }
            Update::ServesNames => {
                let changed = !std::mem::replace(&mut self.serves_names, true);
                self.index_names();
                self.everything_if(changed)
            }
            Update::GossipsAt(port) => {
                self.gossip_port = Some(port);
                self.note_own_hosts();
                Effects::default()
            }
            Update::LendsAddresses => {
                let changed = !std::mem::replace(&mut self.lends_addresses, true);
                self.everything_if(changed)
            }
            Update::OwnLabels(labels) => {
                self.own_labels = labels;
                self.note_own_hosts();
                self.compose_networks(dirty([Scope::Node]))
            }
            Update::Uplink(uplink) => self.learn_uplink(uplink),
            Update::LastUplink(uplink) => {
                self.uplink = Some(uplink);
                self.note_own_hosts();
                self.note_places();
                self.everything_if(true)
            }
            Update::RouterLinks(links) if links == self.router_links => Effects::default(),
            Update::RouterLinks(links) => {
                self.router_links = links;
                self.note_own_hosts();
                self.note_places();
                dirty([Scope::Node])
            }
            Update::Sleeve(end) => {
                let changed = std::mem::replace(&mut self.sleeve, end) != end;
                self.note_own_hosts();
                self.everything_if(changed)
            }
            Update::PathState(peer, path, state) => self.learn_path(peer, path, state),
            Update::Unreachable(peers) if peers == self.unreachable => Effects::default(),
            Update::Unreachable(peers) => {
                self.unreachable = peers;
                dirty([Scope::Node])
            }
            Update::Seal(peer, seal) => self.peer_if(peer, |world| put(&mut world.seals, peer, seal)),
            Update::PodCidrs(ranges) if ranges == self.pod_cidrs => Effects::default(),
            Update::PodCidrs(ranges) => {
                self.pod_cidrs = ranges;
                self.compose_networks(Effects::default())
            }
            Update::Node(id, node) => self.learn_node(id, node),
            Update::Network(name, network) => {
                put(&mut self.written, name, network);
                self.compose_networks(Effects::default())
            }
            Update::EgressToNode(network, chosen) => {
                put(&mut self.egress_to_node, network, chosen);
                self.compose_networks(Effects::default())
            }
            Update::Transport(network, transport) => {
                put(&mut self.transports, network, transport);
                self.compose_networks(Effects::default())
            }
            Update::Policy(name, policy) => self.learn_policy(name, policy),
            Update::Namespace(name, namespace) => self.learn_namespace(name, namespace),
            Update::Pod(name, pod) => self.learn_pod(name, pod),
            Update::Running(name, addresses) => self.learn_running(name, addresses),
            Update::ServiceAccount(name, labels) => self.learn_service_account(name, labels),
            Update::PolicyObject(kind, name, object) => self.learn_policy_object(kind, &name, object),
            Update::ServiceBackends(service, backends) => {
                self.policy_state.book.put_backends(&service, backends);
                Effects::default()
            }
            Update::StoreServers(servers) => {
                self.servers = servers;
                self.note_own_hosts();
                Effects::default()
            }
            Update::LocalServices(addresses) if addresses == self.local_services => Effects::default(),
            Update::LocalServices(addresses) => {
                self.local_services = addresses;
                self.learn_bgp()
            }
            Update::Object(key, object) => self.learn_object(key, object),
            Update::Endpoint(node, key, published) => self.learn_published(node, key, published),
            Update::Endpoints(node, all) => self.learn_all_published(node, all),
            Update::Block(network, block, owner) => self.learn_block(network, block, owner),
            Update::ClaimLost(network) => {
                *self.lost_claims.entry(network.clone()).or_default() += 1;
                dirty([Scope::Network(network)])
            }
            Update::Returning(network, block) => {
                self.returning.insert((network.clone(), block));
                dirty([Scope::Network(network)])
            }
            Update::Returned(network, block) if self.is_own(&network, &block) => {
                self.learn_block(network, block, None)
            }
            Update::Returned(network, block) | Update::NotReturned(network, block) => {
                self.returning.remove(&(network.clone(), block));
                dirty([Scope::Network(network)])
            }
            Update::Held(network, block) => {
                self.held.insert((network.clone(), block));
                dirty([Scope::Network(network)])
            }
            Update::Lend(loan) => self.lend(loan),
            Update::Unlend(loan) => self.unlend(&loan),
            Update::Borrowed(loan) => self.learn_borrowed(loan),
            Update::Left => {
                let gone = std::mem::take(&mut self.held).into_iter();
                let records = gone.map(|(network, block)| Record::HeldNoMore(network, block)).collect();
                Effects { dirty: self.scopes(), records }
            }
            Update::InSync => {
                let changed = !self.in_sync;
                self.in_sync = true;
                self.everything_if(changed)
            }
            Update::Restored(endpoint) => self.restore(endpoint),
            Update::Released(network, block, address) => self.restore_released(network, block, address),
            Update::Rested(released) => self.end_rest(released),
            Update::Bridge(network, number) => {
                let changed = self.bridges.insert(network, number) != Some(number);
                self.everything_if(changed)
            }
            Update::Epoch(number) => self.restore_epoch(number),
            Update::Authorizer(key, is_held) => self.learn_authorizer(key, is_held),
            Update::Added(key) => self.added(&key),
            Update::Described(key, about) => self.describe(key, about),
            Update::Entered(key, place, interface) => self.enter(key, place, interface),
            Update::Detach(key) => self.detach(key),
            Update::Shut(key) => self.shut(key),
        })
    }

    fn learn_object(&mut self, key: ObjectKey, object: Option<Arc<Object>>) -> Effects {
        if !self.objects.set(key.clone(), object) {
            return Effects::default();
        }
        match key.kind {
            ObjectKind::IpPool | ObjectKind::IpReservation | ObjectKind::IpamConfiguration => {
                self.learn_pools()
            }
            ObjectKind::Node => {
                let name = key.name.name.as_str();
                self.policy_state.hosts.note(name);
                let learned = self.learn_bgp();
                // This node's labels decide which IPPools it may use.
                if name == self.name.as_str() { self.compose_networks(learned) } else { learned }
            }
            _ => self.learn_bgp(),
        }
    }

    fn learn_bgp(&mut self) -> Effects {
        // Whether BGP is spoken decides about open ports.
        self.note_own_hosts();
        dirty([Scope::Node])
    }

    /// An uplink that is gone for a while keeps its place: what stands on it is not torn down.
    fn learn_uplink(&mut self, uplink: Result<Uplink, NoUplink>) -> Effects {
        let (found, missing) = match uplink {
            Ok(uplink) if uplink.addresses.is_empty() => (None, Some(NoUplink::NoAddress(uplink.name))),
            Ok(uplink) => (Some(uplink), None),
            Err(missing) => (None, Some(missing)),
        };
        let before = std::mem::replace(&mut self.no_uplink, missing);
        let changed = before != self.no_uplink || (found.is_some() && found != self.uplink);
        let mut effects = Effects::default();
        if found.is_some() && found != self.uplink {
            effects.records.extend(found.clone().map(Record::Uplink));
            self.uplink = found;
            self.note_own_hosts();
            self.note_places();
        }
        Effects { dirty: self.everything_if(changed).dirty, ..effects }
    }

    fn everything_if(&self, changed: bool) -> Effects {
        if changed { Effects { dirty: self.scopes(), ..Effects::default() } } else { Effects::default() }
    }

    /// Changes something about the way to a peer.
    fn peer_if(&mut self, peer: NodeId, change: impl FnOnce(&mut World) -> bool) -> Effects {
        if change(self) { dirty([Scope::Peer(peer)]) } else { Effects::default() }
    }

    fn learn_path(&mut self, peer: NodeId, path: Path, state: PathState) -> Effects {
        let before = self.path_states.get(&(peer, path)).and_then(|known| known.fault);
        let known = Some(state).filter(|state| *state != PathState::default());
        let mut learned = self.peer_if(peer, |world| put(&mut world.path_states, (peer, path), known));
        if state.fault == before {
            return learned;
        }
        match path {
            // The next agent would send packets that way until it finds out by itself.
            Path::Direct | Path::Vxlan => learned.records.push(Record::PathFault(peer, path, state.fault)),
            // The sleeve finds out first of all, and this peer may be a relay to others.
            Path::Sleeve => learned.dirty.extend(self.relayed_peers()),
            Path::Relay => {}
        }
        learned
    }

    /// The peers whose way depends on which other nodes could pass packets on.
    fn relayed_peers(&self) -> impl Iterator<Item = Scope> {
        let has_relays = self.networks.values().any(|network| network.paths.contains(&Path::Relay));
        self.silent_peers().filter(move |_| has_relays).map(Scope::Peer)
    }

    /// Forgets the paths to a node that is gone.
    fn forget_paths(&mut self, peer: NodeId) -> Vec<Record> {
        self.seals.remove(&peer);
        let paths = (peer, Path::Direct)..=(peer, Path::Relay);
        let gone = self.path_states.extract_if(paths, |_, _| true);
        gone.map(|((peer, path), _)| Record::PathFault(peer, path, None)).collect()
    }

    fn learn_node(&mut self, id: NodeId, node: Option<Node>) -> Effects {
        let old = match node.clone() {
            Some(node) => self.nodes.insert(id, node),
            None => self.nodes.remove(&id),
        };
        if old == node {
            return Effects::default();
        }
        self.note_places();
        for node in [&old, &node].into_iter().flatten() {
            self.policy_state.hosts.note(node.name.as_str());
            self.policy_state.are_remarks_stale |= node.knows < KNOWN_KINDS;
        }
        let addresses: BTreeSet<IpAddr> = [&old, &node].into_iter().flatten().flat_map(publics).collect();
        let mut scopes = BTreeSet::from([if id == self.this { Scope::Node } else { Scope::Peer(id) }]);
        for address in addresses {
            let named = node.as_ref().is_some_and(|node| publics(node).any(|other| other == address));
            scopes.extend(self.index_public(address, id, named).into_iter().map(Scope::Peer));
        }
        if id != self.this {
            scopes.extend(self.learn_station(id, old.as_ref(), node.as_ref()));
        }
        // Whoever has what is reserved for this node is told by name.
        let reserving = self.networks.values().filter(|network| {
            network.pools.iter().any(|pool| pool.reserved_for(&self.name).next().is_some())
        });
        scopes.extend(reserving.map(|network| Scope::Network(network.name.clone())));
        let records = if node.is_none() { self.forget_paths(id) } else { Vec::new() };
        Effects { records, ..dirty(scopes) }
    }

    /// Notes another node's place in the segment. Returns what depends on it beside the way there.
    fn learn_station(&mut self, id: NodeId, old: Option<&Node>, node: Option<&Node>) -> BTreeSet<Scope> {
        let mac = Mac::of_node(&id);
        self.claims.set_node(mac, id, node.is_some());
        let mut scopes = BTreeSet::new();
        // Without a segment nothing depends on who claims what. Once there is one, everything is decided anew.
        if self.segment().is_some() {
            scopes.extend(self.claimants(&BTreeSet::from([mac]), &BTreeSet::new()));
            // Own pods name it if one there has their address.
            scopes.extend(self.twins_on(&id));
        }
        if old.into_iter().chain(node).any(|node| node.knows < KNOWN_KINDS) {
            let segments = self.networks.values().filter(|network| network.is_segment());
            scopes.extend(segments.map(|network| Scope::Network(network.name.clone())));
        }
        let told = |node: Option<&Node>| node.map(|node| node.unreachable.clone());
        if told(old) != told(node) {
            scopes.extend(self.relayed_peers());
        }
        scopes
    }

    /// Notes whether a node has a public address, and gives the other peers that have it, too.
    fn index_public(&mut self, address: IpAddr, id: NodeId, named: bool) -> Vec<NodeId> {
        let nodes = self.public.entry(address).or_default();
        let others = nodes.iter().copied().filter(|other| *other != id && *other != self.this).collect();
        if named {
            nodes.insert(id);
        } else {
            nodes.remove(&id);
        }
        if nodes.is_empty() {
            self.public.remove(&address);
        }
        others
    }

    pub(crate) fn learn_network(&mut self, name: NetworkName, network: Option<Network>) -> Effects {
        let old = match network.clone() {
            Some(network) => self.networks.insert(name.clone(), network),
            None => self.networks.remove(&name),
        };
        if old == network {
            return Effects::default();
        }
        let judges_more =
            |network: &Option<Network>| network.as_ref().is_some_and(Network::judges_egress_to_node);
        if judges_more(&old) != judges_more(&network) {
            self.judge_anew();
        }
        self.policy_state.hosts.note_all();
        self.note_places();
        // What one network may use depends on the others, and every peer is reached in it.
        let judged = self.recompute_all_endpoints();
        let mut learned = self.everything_if(true);
        learned.dirty.extend(judged);
        learned.dirty.insert(Scope::Network(name.clone()));
        if network.is_some() {
            self.number_bridge(name, &mut learned);
        }
        learned
    }

    /// Gives a network's bridge the lowest free number, once.
    fn number_bridge(&mut self, name: NetworkName, learned: &mut Effects) {
        if self.bridges.contains_key(&name) {
            return;
        }
        let taken: BTreeSet<u32> = self.bridges.values().copied().collect();
        if let Some(number) = (0..).find(|number| !taken.contains(number)) {
            self.bridges.insert(name.clone(), number);
            learned.records.push(Record::Bridge(name, number));
        }
    }

    /// Whether there is anything of another network.
    pub(crate) fn has_other(&self, network: &NetworkName) -> bool {
        self.networks.keys().chain(self.blocks.keys()).any(|name| name != network)
    }

    /// What depends on which addresses of a network are in use: its own blocks, and whether others may use theirs.
    pub(crate) fn concerned(&self, network: &NetworkName) -> impl Iterator<Item = Scope> {
        let others = self.networks.keys().filter(|name| *name != network);
        others.chain([network]).cloned().map(Scope::Network).collect::<Vec<_>>().into_iter()
    }
}

fn publics(node: &Node) -> impl Iterator<Item = IpAddr> + use<'_> {
    node.public_addresses.iter().copied()
}

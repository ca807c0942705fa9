//! Predicts which traffic a change of networks would cut although policies allow it.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use tartan_api::verb::ConditionRow;
use tartan_model::{
    Authentication, Cidr, Encryption, HealthState, Names, Node, NodeId, NodeName, Path, PodName, Port,
    SleeveEnd,
};
use tartan_objects::network::Network;
use tartan_paths::{Reason, SelectedPath};

use crate::lookups::resolvers_of;
use crate::services::reach::{has_services, is_only_proxy};
use crate::{Choice, Condition, Scope, World, paths};

/// What the agent knows about a node, apart from the World.
#[derive(Debug, Clone, Copy)]
pub struct NodeFacts {
    /// False if its agent is known to be down.
    pub is_alive: bool,
    /// False if probes show that its pods are cut off already.
    pub is_reached: bool,
    /// Whether it has a password. `None` if its release does not publish that.
    pub has_password: Option<bool>,
    pub state: HealthState,
}

/// What is known about a path that traffic could take after a change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Evidence {
    /// The path carries packets now.
    Works,
    /// The nodes' addresses rule the path out, for this reason.
    Rejected(String),
    /// The path cannot be relied on, for this reason.
    Doubt(String),
    /// The path needs this UDP port, on which nothing listens yet. If the peer reports it as closed, no firewall blocks it.
    ClosedPort(SocketAddr),
}

/// The paths to a peer after a change. Traffic goes on if one of them works.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathRequirement {
    pub peer: NodeName,
    pub any_of: Vec<(Path, Evidence)>,
}

/// The cluster before and after a change.
pub struct NetworkChange<'a> {
    pub before: &'a World,
    pub after: &'a World,
    /// Returns the facts about any node, including this one.
    pub facts: &'a dyn Fn(&NodeId) -> NodeFacts,
    /// The port that this node's sleeve uses, and that peers are assumed to use until they publish theirs.
    pub sleeve_port: Port,
}

impl NetworkChange<'_> {
    /// Describes the settings that change, as in `network default: mtu 1450 -> 1300`.
    pub fn settings(&self) -> Vec<String> {
        let mut changes = Vec::new();
        for new in self.after.networks.iter() {
            let Some(old) = self.before.networks.get(&new.name) else {
                changes.push(format!("network {}: created", new.name));
                continue;
            };
            let pairs = settings(self.before, old).into_iter().zip(settings(self.after, new));
            let changed = pairs.filter(|(old, new)| old != new);
            let mut listed: Vec<String> =
                changed.map(|((key, from), (_, to))| format!("{key} {from} -> {to}")).collect();
            // The first policy changes `policy` in a network without that key.
            if listed.is_empty() && (Network { policy: new.policy, ..old.clone() }) != *new {
                listed.push("other settings change".into());
            }
            changes.extend(listed.into_iter().map(|change| format!("network {}: {change}", new.name)));
        }
        changes
    }

    /// Returns the address ranges that become pools.
    pub fn new_pools(&self) -> Vec<Cidr> {
        let old: BTreeSet<Cidr> = self.before.networks.iter().flat_map(Network::ranges).collect();
        self.after.networks.iter().flat_map(Network::ranges).filter(|pool| !old.contains(pool)).collect()
    }

    /// Returns the outages that follow from the cluster's state alone.
    pub fn outages(&self) -> Vec<ConditionRow> {
        let mut outages: Vec<ConditionRow> =
            self.missing_passwords().into_iter().chain(self.lost_services()).collect();
        for (old, new) in self.pairs() {
            outages.extend(self.disturbed_pods(old, new));
            outages.extend(self.lost_resolvers(old, new));
        }
        outages.extend(self.unpredictable_nodes());
        outages
    }

    /// Returns an outage if Tartan stops implementing Services on Kubernetes nodes that have no other proxy.
    fn lost_services(&self) -> Option<ConditionRow> {
        if !has_services(self.before) || has_services(self.after) {
            return None;
        }
        let peers =
            self.before.peers.iter().filter(|peer| peer.health.as_ref().is_some_and(|it| it.is_only_proxy));
        let mut nodes: BTreeSet<&NodeName> = peers.map(|peer| &peer.name).collect();
        if is_only_proxy(self.before) {
            nodes.insert(self.before.local.name());
        }
        let nodes = Names::of(nodes);
        let message = format!(
            "would stop all Services on {nodes}, where kube-proxy does not run; start it first, or keep spec.services"
        );
        (nodes.count() > 0).then(|| outage("NoServiceProxy", message, nodes.count()))
    }

    /// Returns an outage if there are rules by DNS name, and a resolver is no longer trusted.
    fn lost_resolvers(&self, old: &Network, new: &Network) -> Option<ConditionRow> {
        let kept = resolvers_of(self.after, Some(new));
        let lost =
            Names::of(resolvers_of(self.before, Some(old)).into_iter().filter(|it| !kept.contains(it)));
        let has_rules =
            new.policy && self.after.policy.rulebook().objects().any(|object| object.has_dns_names());
        let message = format!(
            "would make rules by DNS name deny the pods that use the resolvers {lost}; keep those that are in use in spec.trustedResolvers"
        );
        (has_rules && lost.count() > 0).then(|| outage("DnsResolverNotTrusted", message, lost.count()))
    }

    /// Returns the outages that are certain, and that last until a user acts. All nodes find them alike.
    pub fn lasting_outages(&self) -> Vec<ConditionRow> {
        let mut outages: Vec<ConditionRow> =
            self.missing_passwords().into_iter().chain(self.lost_services()).collect();
        for (old, new) in self.pairs() {
            // Other nodes keep their routes to the blocks of a removed pool, but a segment reaches only its pools.
            let lasts = |it: &ConditionRow| {
                it.code == "AttachmentChanged" || it.code == "PodsOutsidePools" && new.is_segment()
            };
            outages.extend(self.disturbed_pods(old, new).into_iter().filter(lasts));
        }
        let rejections = |requirement: &PathRequirement| {
            let reason = |(path, evidence): &(Path, Evidence)| match evidence {
                Evidence::Rejected(reason) => Some(format!("{path}: {reason}")),
                _ => None,
            };
            Some((
                requirement.peer.clone(),
                requirement.any_of.iter().map(reason).collect::<Option<Vec<_>>>()?,
            ))
        };
        let cut: Vec<(NodeName, Vec<String>)> = self.requirements().iter().filter_map(rejections).collect();
        if let Some((_, reasons)) = cut.first() {
            let peers = Names::of(cut.iter().map(|(peer, _)| peer));
            let message =
                format!("would cut traffic to {peers}: no path is possible ({})", reasons.join("; "));
            outages.push(outage("NoWorkingPath", message, peers.count()));
        }
        outages
    }

    /// Returns what has to work so that the peers that are reached now stay reachable.
    pub fn requirements(&self) -> Vec<PathRequirement> {
        let Some(own) = self.before.local.node() else { return Vec::new() };
        let mut all = Vec::new();
        for (old, new) in self.pairs().filter(|(old, new)| self.changes_transport(old, new)) {
            for peer in self.reached_peers() {
                for traffic in paths::traffic_to(self.after, new, &peer.id) {
                    let evidence =
                        |path| (path, self.evidence((old, new), (&own, peer), path, traffic.family));
                    let any_of = self.candidates(traffic.paths).into_iter().map(evidence).collect();
                    all.push(PathRequirement { peer: peer.name.clone(), any_of });
                }
            }
        }
        all.dedup();
        all
    }

    fn pairs(&self) -> impl Iterator<Item = (&Network, &Network)> {
        self.after.networks.iter().filter_map(|new| Some((self.before.networks.get(&new.name)?, new)))
    }

    fn reached_peers(&self) -> impl Iterator<Item = &Node> {
        self.before.peers.iter().filter(|peer| (self.facts)(&peer.id).is_reached)
    }

    fn changes_transport(&self, old: &Network, new: &Network) -> bool {
        let pool_paths = |network: &Network| {
            network.ranges().map(|pool| network.paths_to(&pool).to_vec()).collect::<BTreeSet<_>>()
        };
        self.before.networks.encryption() != self.after.networks.encryption()
            || (&old.paths, old.vxlan, old.fabric, old.is_segment())
                != (&new.paths, new.vxlan, new.fabric, new.is_segment())
            || pool_paths(old) != pool_paths(new)
    }

    /// Returns true if traffic to a peer would be cut or lose its encryption, unless both nodes have a password.
    fn begins_to_need_password(&self, peer: &Node) -> bool {
        let uses_password = |world: &World| {
            world.networks.authentication() == Authentication::Password || peer.is_unmigrated()
        };
        let (before, after) = (self.before.networks.encryption(), self.after.networks.encryption());
        let loses_node_keys = before.min(after) != Encryption::Off && !uses_password(self.before);
        uses_password(self.after) && (loses_node_keys || after == Encryption::Required && before != after)
    }

    fn missing_passwords(&self) -> Option<ConditionRow> {
        let peers: Vec<&Node> =
            self.reached_peers().filter(|peer| self.begins_to_need_password(peer)).collect();
        let lacks = |id: &NodeId| (self.facts)(id).has_password == Some(false);
        let local = self.before.local.id();
        let cut = peers.iter().filter(|peer| lacks(&local) || lacks(&peer.id));
        let cut = Names::of(cut.map(|peer| &peer.name));
        let without = peers.iter().filter(|peer| lacks(&peer.id)).map(|peer| &peer.name);
        let without = Names::of(lacks(&local).then(|| self.before.local.name()).into_iter().chain(without));
        let effect =
            if self.after.networks.encryption() == Encryption::Required { "cut" } else { "stop encrypting" };
        let message = format!(
            "would {effect} traffic to {cut}: no password on {without}; give every node the same password first"
        );
        (cut.count() > 0).then(|| outage("NoPassword", message, cut.count()))
    }

    /// Returns the outages of running pods whose addresses, gateway or attachment no longer fit their network.
    fn disturbed_pods(&self, old: &Network, new: &Network) -> Vec<ConditionRow> {
        let world = self.before;
        let local = world.workloads.interfaces().filter(|pod| pod.network == new.name);
        let remote = world
            .workloads
            .remote_endpoints(&world.networks, &world.ipam)
            .filter(|pod| *pod.network == new.name);
        let pods: Vec<(&PodName, Vec<_>)> = local
            .map(|pod| (&pod.pod, pod.addresses.clone()))
            .chain(remote.map(|pod| (pod.pod, pod.addresses.to_vec())))
            .collect();
        let is_removed = |address| {
            paths::pool_containing(old, address).is_some() && paths::pool_containing(new, address).is_none()
        };
        let outside =
            Names::of(pods.iter().filter(|(_, all)| all.iter().copied().any(is_removed)).map(|(pod, _)| pod));
        let all = Names::of(pods.iter().map(|(pod, _)| pod));
        let network = &new.name;
        let mut outages = Vec::new();
        if old.is_segment() != new.is_segment() {
            let message = format!(
                "would interrupt the running pods of network {network} ({all}): their prefix and gateway change, and pods that \
                 have moved between nodes must be recreated"
            );
            outages.push(outage("PodsReconfigured", message, all.count()));
        }
        if old.attachment != new.attachment {
            let cut = if new.is_segment() { "the pods of other nodes" } else { "new pods on their nodes" };
            let kept = format!("{:?}", old.attachment).to_lowercase();
            let message = format!(
                "would cut the running pods of network {network} ({all}) off from {cut}, because spec.attachment changes; \
                 set `attachment: {kept}`, or recreate the running pods afterwards"
            );
            outages.push(outage("AttachmentChanged", message, all.count()));
        }
        let message = format!(
            "would leave pods ({outside}) with addresses outside the pools of network {network}; recreate them afterwards"
        );
        outages.push(outage("PodsOutsidePools", message, outside.count()));
        if let Some(conflict) = self.after.networks.conflict(new, &self.after.local) {
            let condition = Condition::Unserved { network: network.clone(), conflict };
            outages.push(outage(
                condition.code().as_str(),
                format!("would cut off pods ({all}): {condition}"),
                all.count(),
            ));
        }
        outages.retain(|outage| outage.count > 0);
        outages
    }

    /// Returns the nodes that would not follow a change of the transport, or whose paths to each other are in doubt.
    fn unpredictable_nodes(&self) -> Vec<ConditionRow> {
        if !self.pairs().any(|(old, new)| self.changes_transport(old, new)) {
            return Vec::new();
        }
        let those = |is_one: &dyn Fn(NodeFacts) -> bool| {
            Names::of(
                self.reached_peers().filter(|peer| is_one((self.facts)(&peer.id))).map(|peer| &peer.name),
            )
        };
        let down = those(&|facts| !facts.is_alive);
        let is_old = |peer: &&Node| {
            self.begins_to_need_password(peer) && (self.facts)(&peer.id).has_password.is_none()
        };
        let old = Names::of(self.reached_peers().filter(is_old).map(|peer| &peer.name));
        let ill = those(&|facts| matches!(facts.state, HealthState::Degraded | HealthState::Unhealthy));
        let outages = [
            outage(
                "NoPassword",
                format!("may cut traffic to {old}: it has not reported whether it has a password"),
                old.count(),
            ),
            outage(
                "AgentDown",
                format!("may cut traffic to {down}: no agent is running there to apply the change"),
                down.count(),
            ),
            outage(
                "NodeNotHealthy",
                format!("may cut traffic of {ill}: not healthy now; for details, run: tartan nodes"),
                ill.count(),
            ),
        ];
        outages.into_iter().filter(|outage| outage.count > 0).collect()
    }

    /// Returns the paths of which one must work. Required encryption needs the sleeve for its handshakes, and can always use it.
    fn candidates(&self, allowed: &[Path]) -> Vec<Path> {
        let mut all = paths::allowed_paths(self.after, allowed).into_owned();
        if self.after.networks.encryption() == Encryption::Required {
            all.retain(|path| path.properties().always_encrypts);
        }
        all
    }

    fn evidence(
        &self,
        (old, new): (&Network, &Network),
        (own, peer): (&Node, &Node),
        path: Path,
        family: tartan_model::Family,
    ) -> Evidence {
        // Agents start their sleeves once a network needs them.
        let end = SleeveEnd { port: self.sleeve_port, key: None };
        let [own_then, peer_then] =
            [own, peer].map(|node| Node { sleeve: node.sleeve.or(Some(end)), ..node.clone() });
        let misdirected = |path: &SelectedPath| paths::why_misdirected(self.after, peer, path);
        let choice = tartan_paths::choose(&own_then, &peer_then, &[path], family, misdirected);
        let is_routed = path == Path::Direct && new.bgp.is_some() && self.is_in_use(peer, path);
        let routed = || tartan_paths::through_routers(own, peer, family).filter(|_| is_routed);
        let Some(selected) = choice.selected.or_else(routed) else {
            let reason = choice.rejected.iter().map(|rejected| rejected.reason.to_string()).collect();
            // Routers may connect the nodes once they have learned the routes.
            let may_be_routed = path == Path::Direct && new.bgp.is_some();
            return if may_be_routed { Evidence::Doubt(reason) } else { Evidence::Rejected(reason) };
        };
        if let Some(fault) =
            self.before.peers.path_state(peer, path).fault.filter(|fault| !fault.is_partial())
            && let Some(carrier) = paths::carrier(self.before, old, peer, path)
        {
            return Evidence::Doubt(Reason::Fault { peer: peer.name.clone(), fault, carrier }.to_string());
        }
        let family = selected.underlay.family;
        let has_nat =
            own.nat(family).or(peer.nat(family)).is_some() && tartan_paths::is_translated(own, peer, family);
        if has_nat && !self.after.networks.is_encrypted() {
            return Evidence::Doubt(
                Reason::BlockedByNat { peer: peer.name.clone(), is_encrypted: false }.to_string(),
            );
        }
        let closed = |port: Port| Evidence::ClosedPort(SocketAddr::new(selected.underlay.remote, port.get()));
        let untested =
            |port| Evidence::Doubt(format!("UDP port {port} is not in use yet, and cannot be tested"));
        match (path, peer.sleeve) {
            // Whether a link drops packets with pods' addresses shows only when it is used.
            (Path::Direct, _) if self.is_in_use(peer, path) && old.fabric == new.fabric => Evidence::Works,
            (Path::Direct, _) => Evidence::Doubt("the path cannot be tested before it is in use".into()),
            (Path::Vxlan, _) if !self.before.networks.vxlan_ports().contains(&new.vxlan.port.get()) => {
                closed(new.vxlan.port)
            }
            (Path::Vxlan, _) if self.is_in_use(peer, path) => Evidence::Works,
            (Path::Vxlan, _) => untested(new.vxlan.port),
            (Path::Sleeve, None) => closed(self.sleeve_port),
            (Path::Sleeve, Some(end)) if own.sleeve.is_none() => untested(end.port),
            (Path::Sleeve, Some(_)) => Evidence::Works,
            (Path::WireGuard | Path::Relay, _) if self.is_in_use(peer, path) => Evidence::Works,
            (Path::WireGuard, _) => Evidence::Doubt("the path cannot be tested before it is in use".into()),
            (Path::Relay, _) => Evidence::Doubt("no relay is in use now".into()),
        }
    }

    fn is_in_use(&self, peer: &Node, path: Path) -> bool {
        let choice = self.before.decide(&Scope::Peer(peer.id)).choice;
        matches!(choice, Some(Choice::Peer(choice)) if choice.routes.iter().any(|routes| routes.selected.path == path))
    }
}

fn outage(code: &str, message: String, count: usize) -> ConditionRow {
    ConditionRow { code: code.into(), message, count: count as u64 }
}

/// Returns the settings of a network that users notice, each with its value as text.
fn settings(world: &World, network: &Network) -> [(&'static str, String); 26] {
    let word = |value: &dyn std::fmt::Debug| format!("{value:?}").to_lowercase();
    let list = |items: Vec<String>| format!("[{}]", items.join(", "));
    [
        ("preset", word(&network.preset)),
        ("pools", list(network.ranges().map(|pool| pool.to_string()).collect())),
        ("blockSize", list(network.pools.iter().map(|pool| pool.block_size().to_string()).collect())),
        ("fabric", word(&network.fabric)),
        ("paths", list(network.paths.iter().map(ToString::to_string).collect())),
        ("attachment", word(&network.attachment)),
        ("vxlan.vni", network.vxlan.vni.to_string()),
        ("vxlan.port", network.vxlan.port.to_string()),
        ("mtu", paths::pod_mtu(world, network).map_or_else(|| "unknown".into(), |mtu| mtu.to_string())),
        ("masquerade", network.masquerade.to_string()),
        ("masqueradeExempt", list(network.masquerade_exempt.iter().map(ToString::to_string).collect())),
        ("policy", network.enforces_policies().to_string()),
        ("encryption", word(&network.encryption)),
        (
            "authentication",
            if network.authentication == Some(Authentication::NodeKeys) { "nodeKeys" } else { "password" }
                .into(),
        ),
        ("serviceMesh", network.service_mesh.to_string()),
        ("fastPath", word(&network.fast_path)),
        ("flowLog", network.flow_log.to_string()),
        (
            "trustedResolvers",
            list(resolvers_of(world, Some(network)).iter().map(ToString::to_string).collect()),
        ),
        ("lookupGraceSeconds", network.lookup_grace_seconds.to_string()),
        ("lookupRenewal", network.lookup_renewal.to_string()),
        ("egressToNode", word(&network.egress_to_node)),
        ("wireguardFallback", network.wireguard_fallback.to_string()),
        ("nodeSourceAddress", word(&network.node_source_address)),
        ("services", network.services.to_string()),
        ("serviceRanges", list(network.service_ranges.iter().map(ToString::to_string).collect())),
        ("ignorePodCIDRs", network.ignore_pod_cidrs.to_string()),
    ]
}

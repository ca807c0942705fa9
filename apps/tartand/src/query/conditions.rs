//! Why this node is not ready or not healthy, and what else a person should know. Each condition has a stable code.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use tartan_api::verb::{BgpPeerRow, ConditionRow};
use tartan_dataplane::{Row, StepError};
use tartan_decide::{Condition, Phase, Scope, query};
use tartan_handshake::Failure;
use tartan_model::{
    Attachment, Cidr, CutTraffic, Endpoint, Family, IfName, NetworkName, Node, NodeId, PodName,
};
use tartan_probe::{Engine, Health};
use tartan_reconcile::OutOfSync;

use crate::cluster::{Members, NodeHealth, names};
use crate::kernel::{RowOwner, describe};
use crate::query::View;

/// How many peers are named; of more the number.
pub(super) const MAX_NAMES: usize = 20;

const LOCKDOWN: &str = "the kernel runs with lockdown=confidentiality, which forbids Tartan's BPF programs: guards use nftables, \
                        and there is no fast path; lockdown=integrity allows both";

/// A condition as it is reported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Report {
    /// A stable word for programs. Only queries write it, where `cargo xtask tidy` looks for codes that the reference lacks.
    pub(super) code: &'static str,
    /// What is wrong, where, and what to do.
    pub(crate) message: String,
    /// How many things it is about.
    pub(crate) count: usize,
    /// The traffic that is known to be dropped because of it.
    pub(super) cuts: Option<CutTraffic>,
}

impl Report {
    pub(super) fn new(code: &'static str, message: impl Into<String>) -> Report {
        Report { code, message: message.into(), count: 1, cuts: None }
    }

    pub(super) fn counting(self, count: usize) -> Report {
        Report { count, ..self }
    }

    pub(super) fn cutting(self, cuts: Option<CutTraffic>) -> Report {
        Report { cuts, ..self }
    }

    fn of(condition: &Condition) -> Report {
        Report::new(condition.code(), condition.to_string()).counting(condition.count())
    }

    /// As other programs read it.
    pub(crate) fn row(&self) -> ConditionRow {
        ConditionRow { code: self.code.into(), message: self.message.clone(), count: self.count as u64 }
    }

    /// Whether it is about this node and the cluster's state, which the other side sees, too.
    pub(super) fn is_about_store(&self) -> bool {
        matches!(self.code, "StoreUnavailable" | "StoreLostEntries" | "NotSynced")
    }
}

impl View<'_> {
    /// Why this node is not healthy. A missing path to some peer is not its doing; that shows with the peers.
    pub(crate) fn reasons(&self, members: Option<&Members>) -> Vec<Report> {
        let mut reasons = self.own_unreadiness(members);
        let remembered = self.cluster.remembered();
        reasons.extend(remembered.map(|(words, _)| Report::new("StoreLostEntries", words)));
        let foreign = self.kernel.foreign_rules().iter();
        reasons.extend(foreign.map(|(rule, pool)| {
            let cuts = pool.map(|pool| CutTraffic { ranges: vec![pool], ..CutTraffic::default() });
            Report::new("ForeignRuleBlocksPods", rule).cutting(cuts)
        }));
        reasons.extend(self.unfiltered_bridges(true));
        reasons.extend(self.sleeve_failures(true));
        let has_peers = self.state.world().peers.iter().next().is_some();
        let mut shut: BTreeMap<&NetworkName, BTreeSet<&PodName>> = BTreeMap::new();
        for (scope, conditions) in self.state.conditions() {
            for condition in conditions {
                match (scope, condition) {
                    (_, Condition::NetworkGone { pod, network }) => {
                        shut.entry(network).or_default().insert(pod);
                    }
                    (_, Condition::BlockTakenOver { block, .. }) => {
                        reasons.push(Report::of(condition).cutting(Some(remote_traffic_of(*block))));
                    }
                    (_, Condition::OutsidePools { cut_off: Some(block), .. }) if has_peers => {
                        reasons.push(Report::of(condition).cutting(Some(remote_traffic_of(*block))));
                    }
                    (Scope::Endpoint(_), _) => reasons.push(Report::of(condition)),
                    (Scope::Peer(_), _) => {}
                    _ if condition.is_unfinished() || is_about_objects(condition) => {}
                    _ => reasons.push(Report::of(condition)),
                }
            }
        }
        reasons.extend(shut.into_iter().map(|(network, pods)| Report {
            code: "NetworkGone",
            count: pods.len(),
            cuts: None,
            message: format!(
                "network {network} was deleted or cannot be used, so its pods on this node are disconnected: {}",
                names(pods.into_iter())
            ),
        }));
        reasons.extend(self.incomplete_pods());
        reasons.extend(self.stranded_pods().filter(|_| has_peers));
        reasons.extend(self.taken_host_ports());
        reasons.extend(self.kubernetes_reasons());
        reasons
    }

    /// How this node is, for those who look at the cluster.
    pub(crate) fn health(&self, members: Option<&Members>) -> NodeHealth {
        let world = self.state.world();
        let reasons = self.reasons(members);
        let reasons = reasons.iter().filter(|report| !report.is_about_store()).map(Report::row);
        NodeHealth {
            admits_pods: world.networks.iter().any(|network| query::admits(world, &network.name).is_ok()),
            reasons: reasons.collect(),
        }
    }

    /// Reports the routed pods of a network that has become a layer 2 segment.
    fn stranded_pods(&self) -> Option<Report> {
        let pods: Vec<&Endpoint> = query::stranded_pods(self.state.world()).collect();
        let message = format!(
            "pods that started before network {} became a layer 2 segment are cut off from other nodes; recreate them: {}",
            pods.first()?.network,
            names(pods.iter().map(|endpoint| &endpoint.pod))
        );
        let ranges = pods.iter().flat_map(|pod| &pod.addresses).copied().map(Cidr::host).collect();
        let cuts = CutTraffic { ranges, ..CutTraffic::remote() };
        Some(Report::new("PodsOutsideSegment", message).counting(pods.len()).cutting(Some(cuts)))
    }

    fn incomplete_pods(&self) -> impl Iterator<Item = Report> {
        let wanted =
            self.state.world().workloads.endpoints().filter(|attached| attached.phase == Phase::InService);
        let incomplete =
            wanted.filter(|attached| !self.is_in_sync(&Scope::Endpoint(attached.endpoint.key.clone())));
        incomplete.map(|attached| {
            let Endpoint { key, pod, addresses, .. } = &attached.endpoint;
            let message = self.pods.failure(key).map_or_else(
                || {
                    format!(
                        "pod {pod}: its interface on this node is missing or incomplete; recreate the pod"
                    )
                },
                Into::into,
            );
            let is_gone = !self.kernel.has_link(&attached.endpoint.link);
            let ranges = addresses.iter().copied().map(Cidr::host).collect();
            Report::new("PodInterfaceIncomplete", message)
                .cutting(is_gone.then(|| CutTraffic { ranges, ..CutTraffic::default() }))
        })
    }

    /// Why no pod should be sent here: as [`View::reasons`], without what concerns single pods or only wants a look.
    /// `is_answering` tells whether the cluster's state can be reached now.
    pub(crate) fn unreadiness(&self, members: Option<&Members>, is_answering: bool) -> Vec<Report> {
        let mut reasons = self.own_unreadiness(members);
        // Where the nodes are the store, notes say why this one is not part of it yet.
        if !is_answering && self.cluster.connection().is_ok() && self.cluster_notes(true).next().is_none() {
            reasons.push(Report::new("StoreUnavailable", "the store does not answer"));
        }
        reasons
    }

    fn own_unreadiness(&self, members: Option<&Members>) -> Vec<Report> {
        let mut reasons = self.unfinished();
        reasons.extend(self.state.journal().failure().map(|message| {
            let message = format!("{message}; no pod can be added or removed until this is fixed");
            Report::new("JournalNotWritable", message)
        }));
        reasons.extend(self.isolation(members));
        reasons
    }

    /// Why this node does not confirm that its kernel has every object. In a mesh the store is unavailable if the disk is full,
    /// and the node then enforces objects from memory.
    pub(crate) fn unconfirmed(&self) -> Vec<String> {
        let is_mesh = self.cluster.kind() == "gossip";
        let reasons = self.unfinished_except(|condition| query::is_only_full(self.state.world(), condition));
        let reasons = reasons.into_iter().filter(|it| !is_mesh || it.code != "StoreUnavailable");
        reasons.map(|report| report.message).collect()
    }

    /// What this node has not done yet of what it should.
    pub(crate) fn unfinished(&self) -> Vec<Report> {
        self.unfinished_except(|_| false)
    }

    fn unfinished_except(&self, is_ignored: impl Fn(&Condition) -> bool) -> Vec<Report> {
        let world = self.state.world();
        let mut reasons = Vec::new();
        if let Err(error) = self.cluster.connection() {
            reasons.push(Report::new("StoreUnavailable", format!("the store: {error}")));
        }
        let unreadable = self.cluster.unreadable().iter();
        let advice = match self.is_in_kubernetes() {
            true => "correct it, or delete it",
            false => "run the release that wrote the entry, or apply the object again",
        };
        reasons.extend(
            unreadable.map(|reason| Report::new("ObjectNotUnderstood", format!("{reason}; {advice}"))),
        );
        if !world.local.in_sync() {
            // A mesh sends long messages by TCP, and everything else by UDP.
            let advice = match self.cluster.kind() {
                "gossip" => "; if this persists, allow TCP as well as UDP on the mesh port between the nodes",
                _ => "",
            };
            let message = format!("the initial sync with the store is not complete yet{advice}");
            reasons.push(Report::new("NotSynced", message));
        } else if world.networks.iter().next().is_none() {
            reasons.push(Report::new("NoNetwork", format!("there is no network; {}", self.way_to_network())));
        }
        let of_node =
            self.state.conditions().iter().filter(|(scope, _)| !matches!(scope, Scope::Endpoint(_)));
        let unfinished =
            of_node.flat_map(|(_, conditions)| conditions).filter(|it| it.is_unfinished() && !is_ignored(it));
        reasons.extend(unfinished.map(Report::of).map(|report| self.with_uplink_setting(report)));
        reasons.extend(self.missing_rows());
        reasons.extend(self.kernel.failed_removals().map(|text| Report::new("RemovalFailed", text)));
        reasons.extend(self.routing.failure().map(|text| Report::new("BgpNotSpoken", text)));
        let datapath = self.kernel.datapath_failure().map(|text| {
            let effect = "pods on other nodes may be unreachable over VXLAN";
            Report::new("DatapathFailed", format!("Open vSwitch: {text}; {effect}"))
        });
        reasons.extend(datapath);
        reasons.extend(self.cluster_notes(true));
        reasons
    }

    /// What the cluster's backend says: what keeps this node from its work, or the rest.
    fn cluster_notes(&self, is_unfinished: bool) -> impl Iterator<Item = Report> {
        let notes = self.cluster.notes().iter().filter(move |note| note.is_unfinished == is_unfinished);
        notes.map(|note| Report::new(note.code, note.message.as_str()))
    }

    /// Rows that the kernel does not have, but those of pods. A device that is not there stands for all that needs it, and one
    /// row for all on the same device that fail for the same reason.
    fn missing_rows(&self) -> Vec<Report> {
        let missing = self.kernel.all_out_of_sync().into_iter();
        let (policy, rows): (Vec<_>, Vec<_>) = missing
            .filter(|(owner, row)| match owner {
                RowOwner::Scope(Scope::Endpoint(_)) => matches!(row.row, Row::Policy(_)),
                RowOwner::Scope(_) => true,
                RowOwner::Rib(_) | RowOwner::Ipsec(_) => false,
            })
            .map(|(_, row)| row)
            .partition(|row| matches!(row.row, Row::Policy(_)));
        let no_ipv6 = StepError::NoIpv6.to_string();
        let (of_ipv6, rows): (Vec<_>, Vec<_>) =
            rows.into_iter().partition(|row| row.reason.as_ref() == Some(&no_ipv6));
        // Without the tables, each of their elements is missing, and so is each link that waits for them.
        let cause = rows.iter().find(|it| matches!(it.row, Row::Ruleset(_)) && it.reason.is_some()).cloned();
        let rows = cause.map_or(rows, |ruleset| vec![ruleset]);
        let links: BTreeSet<IfName> = rows
            .iter()
            .filter_map(|missing| match &missing.row {
                Row::Link(link) => Some(link.name.clone()),
                _ => None,
            })
            .collect();
        // Each with how many more rows it stands for.
        let mut groups: BTreeMap<(String, Option<String>), (OutOfSync, usize)> = BTreeMap::new();
        for missing in rows {
            let own = match &missing.row {
                Row::Link(link) => Some(link.name.clone()),
                row => row.on().next().cloned(),
            };
            let is_about_link = own.as_ref().is_some_and(|link| links.contains(link));
            let reason = if is_about_link { None } else { missing.reason.clone() };
            // A row without a device stands for itself.
            let own = own.map_or_else(|| missing.row.to_string(), |link| link.to_string());
            let group = groups.entry((own, reason));
            let (first, count) = group.or_insert_with(|| (missing.clone(), 0));
            *count += 1;
            if matches!(missing.row, Row::Link(_)) {
                *first = missing;
            }
        }
        let mut reasons: Vec<Report> =
            groups.into_values().map(|(first, count)| report(&first, count)).collect();
        if !of_ipv6.is_empty() {
            reasons.push(Report::new("KernelOutOfSync", no_ipv6).counting(of_ipv6.len()));
        }
        if let Some(first) = policy.first() {
            let message = format!(
                "policies are not fully enforced ({} kernel entries out of sync): {}",
                policy.len(),
                describe(first)
            );
            reasons.push(Report::new("PolicyNotInForce", message).counting(policy.len()));
        }
        reasons
    }

    /// Routers that filters do not hold for, as this node also speaks with them by another address.
    fn bypassed_filters(&self, peers: &[BgpPeerRow]) -> Vec<Condition> {
        let mut routers: BTreeMap<(u32, Ipv4Addr), Vec<IpAddr>> = BTreeMap::new();
        for peer in peers {
            if let Some(id) = peer.router_id {
                routers.entry((peer.asn, id)).or_default().push(peer.address);
            }
        }
        query::bypassed_filters(self.state.world(), routers.values())
    }

    /// Routers outside of the cluster, and nodes, with which no routes are exchanged.
    fn missing_bgp_sessions(&self, peers: &[BgpPeerRow]) -> Option<Report> {
        // Peers without their password have a condition of their own.
        let is_missing =
            |peer: &&BgpPeerRow| peer.state != "Established" && !self.routing.lacks_password(&peer.address);
        let missing: Vec<&BgpPeerRow> = peers.iter().filter(is_missing).collect();
        let first = missing.first()?;
        let reason = first.last_error.as_deref().unwrap_or("it has not answered yet");
        let address = first.address.to_string();
        let of_node = if first.name == address { String::new() } else { format!(" ({address})") };
        let mut message = format!("no BGP session with {}{of_node}: {reason}", first.name);
        if let more @ 1.. = missing.len() - 1 {
            message += &format!("; and {more} more: tartan bgp peers");
        }
        Some(Report::new("BgpSessionDown", message).counting(missing.len()))
    }

    /// Returns true if a peer answers probes although no route to it was learned. Probes go to only one block per family, so they
    /// say nothing about a block whose route is missing while others have one.
    pub(super) fn is_reached_by_default_route(&self, node: &NodeId) -> bool {
        !self.routing.reaches_partly(self.state.world(), node)
            && matches!(self.prober.engine().health(node), Health::Works | Health::LargeLost)
    }

    /// Returns true if packets reach a peer's pods: by learned routes, or by the default route through routers that know them.
    pub(super) fn has_route_to(&self, node: &NodeId) -> bool {
        self.is_reached_by_default_route(node) || self.routing.reaches(self.state.world(), node)
    }

    /// Why a node does not answer, if BGP has not brought the routes to its pods.
    pub(super) fn missing_route(&self, node: &NodeId) -> Option<&'static str> {
        let is_routed = self.has_route_to(node);
        (!is_routed)
            .then_some("no BGP route to its pods has been learned; for details, run: tartan bgp peers")
    }

    /// Why a node does not answer, if more is known than what probes tell.
    pub(super) fn cause_of_silence(&self, node: &NodeId) -> Option<String> {
        // Without an answer to handshakes it may as well be down.
        let is_refused = || self.tunnel.failure_with(node) != Some(Failure::NoAnswer);
        let no_keys = || query::missing_keys(self.state.world(), node).filter(|_| is_refused());
        let works_in = |family: &Family| {
            let mut targets =
                self.prober.engine().report(node).filter(|target| target.family == *family).peekable();
            targets.peek().is_some() && targets.all(|target| target.health == Health::Works)
        };
        let family = match Family::ALL.map(|family| works_in(&family)) {
            [true, false] => "IPv6: ",
            [false, true] => "IPv4: ",
            _ => "",
        };
        let missing = self.missing_route(node).map(|cause| format!("{family}{cause}"));
        missing
            .or_else(|| self.missing_tunnel(node))
            .or_else(|| self.other_route(node).map(Into::into))
            .or_else(|| no_keys().map(|reason| reason.to_string()))
    }

    /// Why a node does not answer, if it or this node cannot create its VXLAN device.
    fn missing_tunnel(&self, node: &NodeId) -> Option<String> {
        let conflict = StepError::SameTunnel.to_string();
        let own = self.kernel.all_out_of_sync().iter().any(|(_, row)| row.reason.as_ref() == Some(&conflict));
        let health = self.state.world().peers.get(node).and_then(|peer| peer.health.as_deref());
        let theirs = health
            .is_some_and(|it| it.conditions.iter().any(|it| it.message.contains("another VXLAN device")));
        let place = if own { "this node" } else { "the peer" };
        (own || theirs)
            .then(|| format!("another program's VXLAN device on {place} has the network's VNI and port"))
    }

    /// Why a node does not answer, if packets to its pods go another way.
    pub(super) fn other_route(&self, node: &NodeId) -> Option<&'static str> {
        let wins = self.kernel.other_routes().peers.contains(node);
        wins.then_some(
            "another program's route or rule on this node diverts traffic to the peer's pods; see the warning in \
             `tartan status`",
        )
    }

    /// Returns the conditions that make this node degraded: its pods work, but not with every peer or not on the best path.
    pub(super) fn troubles(&self) -> Vec<Report> {
        let world = self.state.world();
        let is_reached = |node: &NodeId| self.has_route_to(node);
        let engine = self.prober.engine();
        let mut ill = engine.ill();
        // These have a condition for all of them.
        let missing_sessions = query::missing_sessions(world, is_reached);
        if let Some((nodes, _)) = &missing_sessions {
            ill.retain(|peer| !nodes.contains(peer));
        }
        let without_path: Vec<NodeId> = self
            .state
            .conditions()
            .keys()
            .filter_map(|scope| match scope {
                Scope::Peer(peer) if self.rejected_paths(peer).is_some() => Some(*peer),
                _ => None,
            })
            .collect();
        let now = self.prober.moment(self.now);
        let not_answering = |peer: &NodeId| {
            let error = self.prober.path_errors(world, peer, now)?;
            let faulty = engine
                .report(peer)
                .filter(|target| target.health.is_down() || target.health == Health::LargeLost);
            let ranges: Vec<Cidr> = faulty.map(|target| Cidr::everything(target.family)).collect();
            let cuts = (!ranges.is_empty()).then(|| CutTraffic {
                ranges,
                is_probed: true,
                ..CutTraffic::with_peer(*peer)
            });
            Some(Report::new("PeerNotAnswering", self.cause_of_silence(peer).unwrap_or(error)).cutting(cuts))
        };
        let mut reports = self.about_peers(&ill, not_answering);
        reports.extend(self.about_peers(&without_path, |peer| self.rejected_paths(peer)));
        let mut lossy = engine.lossy();
        lossy.retain(|peer| !ill.contains(peer));
        let loses =
            |peer: &NodeId| Some(Report::new("PeerLosesPackets", self.prober.path_errors(world, peer, now)?));
        reports.extend(self.about_peers(&lossy, loses));
        reports.extend(self.fallbacks());
        reports.extend(self.missing_learned_routes());
        reports.extend(self.missing_bgp_sessions(&self.routing.report_peers(world)));
        reports.extend(missing_sessions.iter().map(|(_, condition)| Report::of(condition)));
        reports.extend(self.sleeve_failures(false));
        reports.extend(self.unencrypted_peers());
        reports.extend(self.full_conntrack_table());
        let others = self.kernel.other_routes().messages.iter();
        reports.extend(
            others.map(|(message, cuts)| Report::new("OtherRouteWins", message).cutting(cuts.clone())),
        );
        reports
    }

    /// Returns the peers that are reached by a worse path, because a better one loses packets.
    fn fallbacks(&self) -> Vec<Report> {
        let world = self.state.world();
        let peers: BTreeSet<NodeId> = world.peers.path_faults().map(|(peer, ..)| peer).collect();
        let peers = peers.into_iter().filter(|peer| !self.prober.engine().health(peer).is_down());
        let peers: Vec<NodeId> = peers.filter(|peer| query::fallback(world, peer).is_some()).collect();
        self.about_peers(&peers, |peer| {
            let (path, faults) = query::fallback(world, peer)?;
            let faults: Vec<String> =
                faults.iter().map(|fault| format!("{}: {}", fault.path, fault.reason)).collect();
            Some(Report::new(
                "PathFallback",
                format!("traffic falls back to the path {path} ({})", faults.join("; ")),
            ))
        })
    }

    /// Returns what a user should know although it does not affect this node's health.
    pub(super) fn notices(&self) -> Vec<Report> {
        let world = self.state.world();
        let mut reports: Vec<Report> = self.passed_over_uplink().into_iter().collect();
        reports.extend(self.denial_log_failure());
        reports.extend(self.installation.is_locked_down().then(|| Report::new("KernelLockedDown", LOCKDOWN)));
        reports.extend(self.bypassed_filters(&self.routing.report_peers(world)).iter().map(Report::of));
        let of_bgp = query::bgp_warnings(world, |node| self.has_route_to(node));
        reports.extend(of_bgp.iter().filter(|it| !matches!(it, Condition::NoSession { .. })).map(Report::of));
        let is_reason = |condition: &Condition| {
            matches!(condition, Condition::OutsidePools { cut_off: Some(_), .. })
                && world.peers.iter().next().is_some()
        };
        let of_objects =
            self.state.conditions().values().flatten().filter(|it| is_about_objects(it) && !is_reason(it));
        reports.extend(of_objects.map(Report::of));
        let passwords = self.routing.password_failures();
        reports.extend(passwords.map(|text| Report::new("BgpPasswordUnreadable", format!("BGP: {text}"))));
        reports.extend(self.cluster_notes(false));
        reports.extend(self.shut_sleeves());
        reports.extend(self.unusable_ipsec());
        reports.extend(self.silent_proxies());
        reports.extend(self.open_egress_to_node());
        reports.extend(self.container_warnings());
        reports.extend(self.kubernetes_warnings());
        reports.extend(self.unfiltered_bridges(false));
        reports.extend(self.covered_routes());
        reports.extend(self.flowtables());
        reports.extend(self.leftover_warnings());
        reports.extend(self.peers_needing_checksums());
        reports
    }

    /// Returns the pools that take a part of a wider route from this machine.
    fn covered_routes(&self) -> impl Iterator<Item = Report> {
        let pools = self.state.world().networks.iter().flat_map(|network| network.ranges());
        pools.filter_map(|pool| {
            let mut routes = self.kernel.covered_routes().iter();
            let route = routes.find(|route| route.dst != pool && route.dst.covers(&pool))?;
            let message = format!(
                "pool {pool} overlaps this machine's route to {route}, so hosts in {pool} are unreachable from here; if there \
                 are any, change `pools` of the network"
            );
            Some(Report::new("PoolOverlapsRoute", message))
        })
    }

    /// Networks with bridged pods, with or without policy, where packets within the bridge do not pass the hooks of IP.
    fn unfiltered_bridges(&self, policy: bool) -> impl Iterator<Item = Report> {
        let is_filtered = self.kernel.filters_bridged_packets();
        let networks = self.state.world().networks.iter().filter(move |network| {
            !is_filtered && network.attachment == Attachment::Bridge && network.policy == policy
        });
        let what =
            if policy { "cannot reach each other" } else { "cannot reach each other through a Service" };
        networks.map(move |network| {
            let message = format!(
                "network {}: its pods on this node {what} without the kernel module br_netfilter: modprobe br_netfilter",
                network.name
            );
            Report::new("BridgeFilterMissing", message)
        })
    }

    /// Pods that clients reach past a proxy which should ask about them.
    fn silent_proxies(&self) -> impl Iterator<Item = Report> {
        let silent = self.proxies.silent(self.now);
        let reached = query::pods_needing_proxy(self.state.world(), &silent, self.kernel.connections());
        reached.into_iter().map(|(pod, port)| {
            let message = format!(
                "connections reach pod {pod} on port {port}, but its proxy has sent no authorization request since \
                 this agent started; see the service mesh guide"
            );
            Report::new("ProxyDoesNotAsk", message)
        })
    }

    /// Networks in which nobody has decided whether egress policies hold towards a pod's own node.
    fn open_egress_to_node(&self) -> impl Iterator<Item = Report> {
        let networks = self.state.world().networks.iter();
        let open = networks.filter(|network| network.policy && network.egress_to_node.is_none());
        open.map(|network| {
            let message = format!(
                "network {}: egress policies do not apply to traffic from pods to their own node; set \
                 spec.egressToNode to `policy`, or to `allow` if that is intended",
                network.name
            );
            Report::new("EgressToNodeNotJudged", message)
        })
    }

    /// Routes from outside of the cluster that the kernel does not have. They do not make this node unready: it may only be
    /// that a peer announces what cannot be used here.
    fn missing_learned_routes(&self) -> Option<Report> {
        let missing = self.kernel.all_out_of_sync().into_iter();
        let missing: Vec<OutOfSync> =
            missing.filter(|(owner, _)| matches!(owner, RowOwner::Rib(_))).map(|(_, row)| row).collect();
        let message = match missing.as_slice() {
            [] => return None,
            [only] => describe(only),
            [first, more @ ..] => {
                format!("{}; and {} more learned routes: tartan routes", describe(first), more.len())
            }
        };
        Some(Report::new("LearnedRouteNotInstalled", message).counting(missing.len()))
    }

    /// What is to be said of each of these peers, by its name as far as they are few.
    pub(super) fn about_peers(
        &self,
        peers: &[NodeId],
        say: impl Fn(&NodeId) -> Option<Report>,
    ) -> Vec<Report> {
        let named = peers.iter().take(MAX_NAMES).filter_map(|peer| Some((peer, say(peer)?)));
        let name = |peer| self.state.world().peers.name_of(peer);
        let named = named.map(|(peer, report)| Report {
            message: format!("peer {}: {}", name(peer), report.message),
            ..report
        });
        let mut reports: Vec<Report> = named.collect();
        if let Some(more @ 1..) = peers.len().checked_sub(MAX_NAMES) {
            let message = format!("and {more} more; list them: tartan peers");
            reports.push(Report::new("MorePeers", message).counting(more));
        }
        reports
    }

    /// Why no path leads to a peer in some family; the same is said once.
    fn rejected_paths(&self, peer: &NodeId) -> Option<Report> {
        let conditions = self.state.conditions_of(&Scope::Peer(*peer));
        let mut code = None;
        let reasons: BTreeSet<String> = conditions
            .iter()
            .filter_map(|condition| match condition {
                Condition::NoPath { path, reason, .. } => {
                    code.get_or_insert(reason.code());
                    Some(format!("{path}: {reason}"))
                }
                _ => None,
            })
            .collect();
        let message = format!("no path: {}", reasons.into_iter().collect::<Vec<_>>().join("; "));
        let cuts = (!self.prober.has_path(peer)).then(|| CutTraffic::with_peer(*peer));
        Some(Report::new(code?, message).cutting(cuts))
    }

    /// A default route that is preferred by now leaves by another link than the uplink in use.
    fn passed_over_uplink(&self) -> Option<Report> {
        let uplink = self.state.world().local.uplink()?;
        let preferred = uplink.preferred.as_ref()?;
        let cause = match self.is_in_kubernetes() {
            true => format!("a new node would use {preferred}, based on its InternalIP or its default route"),
            false => format!("the preferred default route now uses {preferred}"),
        };
        let message = format!(
            "{cause}; this node keeps using {name} as long as it works; to switch, set: interface = \"{preferred}\"",
            name = uplink.name
        );
        Some(self.with_uplink_setting(Report::new("OtherDefaultRoute", message)))
    }

    /// Why `tartan denied` does not tell what policies refuse.
    fn denial_log_failure(&self) -> Option<Report> {
        let reason = self.denials.failure()?;
        let has_policies = self.state.world().networks.iter().any(|network| network.policy);
        has_policies.then(|| {
            let message = format!(
                "`tartan denied` cannot show denied packets: {reason}; stop any other process that reads this log, \
                 then run the command again"
            );
            Report::new("DenialLogUnavailable", message)
        })
    }

    /// Whether [`View::isolation`] depends on which agents live. Asking for that costs the cluster a lot, and is needed only
    /// while something is wrong.
    pub(crate) fn needs_members(&self) -> bool {
        let engine = self.prober.engine();
        let has_barred = self.state.world().peers.iter().any(|peer| self.is_barred(peer));
        has_barred || (engine.is_alone(self.prober.moment(self.now)) && engine.down().next().is_some())
    }

    /// Why this node cannot be said to be part of its cluster: nobody answers, although agents live that should. Of a peer
    /// whose agent does not live nothing is to be expected.
    fn isolation(&self, members: Option<&Members>) -> Option<Report> {
        let is_alive = |peer: &NodeId| members.is_some_and(|members| members.is_alive(peer));
        let living = || self.state.world().peers.iter().filter(|peer| is_alive(&peer.id));
        if living().all(|peer| self.is_barred(peer))
            && let Some(first) = living().map(|peer| &peer.name).min()
        {
            let message = format!(
                "there is no path to any other node (including {first}); for details, run: tartan peers"
            );
            return Some(Report::new("Isolated", message).counting(living().count()));
        }
        let engine = self.prober.engine();
        let mut missing = engine.down().filter(|peer| is_alive(peer));
        let first = missing.next().filter(|_| engine.is_alone(self.prober.moment(self.now)))?;
        let count = 1 + missing.count();
        let name = self.state.world().peers.name_of(first);
        let who = if count == 1 { name } else { format!("{name} and {} more", count - 1) };
        let cuts =
            CutTraffic { is_probed: true, ranges: down_families(engine, first), ..CutTraffic::remote() };
        Some(Report::new("Isolated", self.silence(&who, first)).counting(count).cutting(Some(cuts)))
    }

    /// Says that no other node answers, and why this one of them does not.
    fn silence(&self, who: &str, node: &NodeId) -> String {
        if let Some(no_route) = self.missing_route(node) {
            let world = self.state.world();
            let no_session = query::missing_sessions(world, |node| self.has_route_to(node));
            let no_session = no_session.filter(|(nodes, _)| nodes.contains(node));
            let reason = no_session.map_or_else(|| no_route.into(), |(_, condition)| condition.to_string());
            return format!("no other node answers ({who}): {reason}");
        }
        if let Some(cause) = self.cause_of_silence(node) {
            return format!("no other node answers ({who}): {cause}");
        }
        let errors = self.prober.path_errors(self.state.world(), node, self.prober.moment(self.now));
        format!("no other node answers ({who}): {}", errors.unwrap_or_default())
    }

    fn is_barred(&self, peer: &Node) -> bool {
        !self.prober.has_path(&peer.id) && !self.state.conditions_of(&Scope::Peer(peer.id)).is_empty()
    }
}

/// Returns the address families in which a peer is silent, each as the range of all its addresses.
fn down_families(engine: &Engine, peer: &NodeId) -> Vec<Cidr> {
    let down = engine.report(peer).filter(|target| target.health.is_down());
    down.map(|target| Cidr::everything(target.family)).collect()
}

fn remote_traffic_of(block: Cidr) -> CutTraffic {
    CutTraffic { ranges: vec![block], ..CutTraffic::remote() }
}

fn report(first: &OutOfSync, count: usize) -> Report {
    let message = match count {
        1 => describe(first),
        _ => format!("{}; and {} more on the same device", describe(first), count - 1),
    };
    Report::new("KernelOutOfSync", message).counting(count)
}

/// Whether a condition is about objects that hold, but not as they seem to: nothing that this node could do better.
fn is_about_objects(condition: &Condition) -> bool {
    matches!(
        condition.code(),
        "AttachmentChanged"
            | "BorrowedAddressUnprotected"
            | "PodsOutsidePools"
            | "MtuLowered"
            | "TierMissing"
            | "HttpRulesWithoutEffect"
            | "NobodyAsks"
            | "AuthorizerNameTaken"
            | "ProfileMissing"
            | "PolicyRuleNotUnderstood"
            | "BgpGatewayOffLink"
            | "ObjectInvalid"
            | "IpPoolWithoutEffect"
            | "NodesLackKinds"
            | "NodesLackProtections"
    )
}

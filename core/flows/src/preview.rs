//! Prepares observed traffic for evaluation against the current policies, or against proposed ones.
//!
//! Policies apply to addresses, and an edge's addresses may belong to other pods by now. Each workload is therefore represented
//! by one of its current pods. If it has none, a stand-in pod is created with the labels from the flow log.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use tartan_api::explain::Verdict;
use tartan_api::flows::{
    ConnectionKey, Decision, Entrance, EvaluationQuery, Party, PartyKind, ProxiedRequest, StandIn,
};
use tartan_api::verb::ClusterEndpointRow;
use tartan_model::{Cidr, DomainName};

use crate::{Edge, workload_name};

/// Maximum number of differently labeled pods of one workload that [`Preview::add_replicas`] evaluates.
const MAX_REPLICAS: usize = 8;
/// Maximum number of entry nodes and Service addresses through which one edge is evaluated.
const MAX_ENTRANCES: usize = 64;
/// Maximum number of entrances for each further address of an edge. It keeps the query small.
const MAX_ENTRANCES_PER_ADDRESS: usize = 4;

type WorkloadKey = (Option<String>, Option<String>);

/// The pods that exist now.
#[derive(Debug, Clone, Default)]
pub struct Pods {
    /// The pod interfaces of each workload, with all labels and addresses.
    by_workload: BTreeMap<WorkloadKey, Vec<(Party, Vec<IpAddr>)>>,
    used: BTreeSet<IpAddr>,
    pools: Vec<Cidr>,
}

impl Pods {
    pub fn new(rows: Vec<ClusterEndpointRow>, pools: Vec<Cidr>) -> Pods {
        let mut pods = Pods { pools, ..Pods::default() };
        for row in rows {
            let party = Party {
                kind: PartyKind::Pod,
                namespace: Some(row.pod.namespace.to_string()),
                pod: Some(row.pod.name.to_string()),
                workload: Some(workload_name(row.pod.name.as_str(), &row.labels)),
                node: Some(row.node),
                labels: row.labels,
                ..Party::default()
            };
            pods.used.extend(&row.addresses);
            pods.by_workload.entry(key(&party)).or_default().push((party, row.addresses));
        }
        pods
    }

    /// Returns each pod's interface with its addresses.
    pub fn all(&self) -> impl Iterator<Item = &(Party, Vec<IpAddr>)> {
        self.by_workload.values().flatten()
    }

    /// Returns true if the party is a workload that has no pod now.
    pub fn is_gone(&self, party: &Party) -> bool {
        party.kind == PartyKind::Pod && !self.by_workload.contains_key(&key(party))
    }
}

fn key(party: &Party) -> WorkloadKey {
    (party.namespace.clone(), party.workload.clone())
}

/// One connection of a [`Preview`].
#[derive(Debug, Clone)]
pub struct Sample {
    pub key: ConnectionKey,
    pub entrance: Option<Entrance>,
    pub request: Option<ProxiedRequest>,
    /// The index of its edge.
    edge: usize,
}

/// Sample connections that represent a list of edges in policy evaluation.
#[derive(Debug, Clone, Default)]
pub struct Preview {
    pub stand_ins: Vec<StandIn>,
    /// An edge has one sample for each external address and entrance, and none if one of its pods is unknown.
    pub samples: Vec<Sample>,
    edges: usize,
    /// The DNS names of each edge's server.
    names: Vec<Vec<DomainName>>,
    /// The indexes in `stand_ins` of each workload's stand-in pods.
    assumed: BTreeMap<WorkloadKey, Vec<usize>>,
    assumed_addresses: BTreeSet<IpAddr>,
}

impl Preview {
    pub fn new(pods: &Pods, edges: &[&Edge]) -> Preview {
        let names = edges.iter().map(|edge| edge.destination.names()).collect();
        let mut preview = Preview { edges: edges.len(), names, ..Preview::default() };
        for (index, edge) in edges.iter().enumerate() {
            let ConnectionKey { protocol, client, server } = edge.latest;
            let variant = |other: &IpAddr| match edge.source.kind {
                PartyKind::Pod => [client, *other],
                _ => [*other, server.ip()],
            };
            let others = edge.addresses.iter().map(variant).filter(|ends| *ends != [client, server.ip()]);
            let mut families = BTreeSet::new();
            for seen in [[client, server.ip()]].into_iter().chain(others) {
                if let Some([client, address]) = preview.locate(pods, edge, seen) {
                    let server = SocketAddr::new(address, server.port());
                    let key = ConnectionKey { protocol, client, server };
                    let sample = |entrance| Sample { key, entrance, request: None, edge: index };
                    if !edge.destination.requests.is_empty() {
                        let requests = edge.destination.requests.iter().cloned();
                        preview
                            .samples
                            .extend(requests.map(|it| Sample { request: Some(it), ..sample(None) }));
                        continue;
                    }
                    let limit = if families.insert(client.is_ipv4()) {
                        MAX_ENTRANCES
                    } else {
                        MAX_ENTRANCES_PER_ADDRESS
                    };
                    preview.samples.extend(entrances(edge, &key).into_iter().take(limit).map(sample));
                }
            }
        }
        preview.follow_node_ports(edges);
        preview
    }

    /// Continues each connection to a node's port to the pod that the node has sent it to. The client's node does not know that pod.
    fn follow_node_ports(&mut self, edges: &[&Edge]) {
        let mut behind = BTreeMap::new();
        for Sample { key, entrance, .. } in &self.samples {
            behind.extend(entrance.clone().map(|it| ((key.protocol, it.frontend), (key.server, it))));
        }
        for Sample { key, entrance, edge, .. } in &mut self.samples {
            if edges.get(*edge).is_some_and(|edge| edge.destination.kind == PartyKind::Node)
                && let Some((server, at_node)) = behind.get(&(key.protocol, key.server))
            {
                key.server = *server;
                *entrance = Some(at_node.clone());
            }
        }
    }

    /// Adds connections for the pods of a workload that have different labels, such as two versions. A sum does not show which
    /// of these pods had the traffic.
    pub fn add_replicas(&mut self, pods: &Pods, edges: &[&Edge]) {
        for sample in self.samples.clone() {
            let key = sample.key;
            let Some(edge) = edges.get(sample.edge) else { continue };
            for (party, peer, is_client) in
                [(&edge.source, &edge.destination, true), (&edge.destination, &edge.source, false)]
            {
                let replicas =
                    pods.by_workload.get(&self::key(party)).filter(|_| peer.kind != PartyKind::Node);
                let of_family = replicas.into_iter().flatten().filter_map(|(pod, addresses)| {
                    Some((&pod.labels, *addresses.iter().find(|it| it.is_ipv4() == key.client.is_ipv4())?))
                });
                let distinct: BTreeMap<_, IpAddr> = of_family.collect();
                for address in distinct.values().take(MAX_REPLICAS).filter(|_| distinct.len() > 1) {
                    let mut variant = key;
                    if is_client {
                        variant.client = *address
                    } else {
                        variant.server.set_ip(*address)
                    }
                    self.samples.push(Sample { key: variant, ..sample.clone() });
                }
            }
        }
    }

    /// Returns the query that evaluates the samples with the current policies.
    pub fn query(&self) -> EvaluationQuery {
        let mut query = EvaluationQuery { stand_ins: self.stand_ins.clone(), ..EvaluationQuery::default() };
        for (index, Sample { key, entrance, request, edge }) in self.samples.iter().enumerate() {
            query.requests.extend(request.clone().map(|request| (index, request)));
            query.connections.push(*key);
            query.entrances.push(entrance.clone());
            query.names.push(self.names.get(*edge).cloned().unwrap_or_default());
        }
        query
    }

    /// Drops the connections of stand-in pods.
    pub fn remove_stand_ins(&mut self) {
        self.samples = self.samples.iter().filter(|it| !self.is_assumed(&it.key)).cloned().collect();
        self.stand_ins.clear();
    }

    /// Returns the strictest decision for each edge, or `None` if it could not be evaluated.
    pub fn by_edge(&self, decisions: Vec<Decision>) -> Vec<Option<Decision>> {
        let mut all: Vec<Option<Decision>> = vec![None; self.edges];
        for (sample, decision) in self.samples.iter().zip(decisions) {
            match all.get_mut(sample.edge) {
                Some(Some(known)) if known.verdict == Verdict::Deny || decision.verdict == Verdict::Allow => {
                    known.matched.extend(decision.matched);
                }
                Some(slot) => {
                    let earlier = slot.take().into_iter().flat_map(|known| known.matched);
                    let matched = earlier.chain(decision.matched.iter().cloned()).collect();
                    *slot = Some(Decision { matched, ..decision });
                }
                None => {}
            }
        }
        all
    }

    /// Returns the index of each edge with a connection that is allowed `before` and denied `after`, and that denial.
    pub fn newly_denied(&self, before: &[Decision], after: Vec<Decision>) -> BTreeMap<usize, Decision> {
        let all = self.samples.iter().zip(before).zip(after);
        let changed = all.filter(|((_, before), after)| {
            [before.verdict, after.verdict] == [Verdict::Allow, Verdict::Deny]
        });
        changed.map(|((sample, _), after)| (sample.edge, after)).collect()
    }

    /// Returns the number of edges that could not be evaluated. This includes edges whose stand-in pod is denied by the current
    /// policies, because the real pod may have had a service account or more labels.
    pub fn unchecked(&self, today: &[Decision]) -> usize {
        let all = self.samples.iter().zip(today);
        let checked = all
            .filter(|(sample, decision)| decision.verdict == Verdict::Allow || !self.is_assumed(&sample.key));
        self.edges - checked.map(|(sample, _)| sample.edge).collect::<BTreeSet<_>>().len()
    }

    fn is_assumed(&self, key: &ConnectionKey) -> bool {
        [key.client, key.server.ip()].iter().any(|end| self.assumed_addresses.contains(end))
    }

    fn locate(&mut self, pods: &Pods, edge: &Edge, seen: [IpAddr; 2]) -> Option<[IpAddr; 2]> {
        // The end that is not a pod decides the address family.
        let is_ipv4 = if edge.source.kind == PartyKind::Pod { seen[1] } else { seen[0] }.is_ipv4();
        // Traffic between a node and its own pods is exempt from policies, so the chosen pod must be on that node exactly if
        // the observed pod was.
        let node = [&edge.source, &edge.destination].into_iter().find(|party| party.kind == PartyKind::Node);
        let place = node.and_then(|party| party.node.as_deref()).map(|node| (node, !edge.crosses_nodes));
        let client =
            self.address(pods, &edge.source, Wanted { seen: seen[0], is_ipv4, place, other_than: None })?;
        let other_than = (seen[0] != seen[1]).then_some(client);
        let server =
            self.address(pods, &edge.destination, Wanted { seen: seen[1], is_ipv4, place, other_than })?;
        Some([client, server])
    }

    fn address(&mut self, pods: &Pods, party: &Party, wanted: Wanted<'_>) -> Option<IpAddr> {
        match party.kind {
            PartyKind::Pod => {}
            PartyKind::UnknownPod => return None,
            PartyKind::Node | PartyKind::Outside => return Some(wanted.seen),
        }
        let workload = key(party);
        let current = pods.by_workload.get(&workload).map(Vec::as_slice).unwrap_or_default();
        let real = current.iter().flat_map(|(pod, addresses)| addresses.iter().map(move |it| (pod, *it)));
        let assumed =
            self.assumed.get(&workload).into_iter().flatten().filter_map(|at| self.stand_ins.get(*at));
        let fitting =
            assumed.map(|it| (&it.party, it.address)).chain(real).filter(|(pod, it)| wanted.fits(pod, *it));
        if let Some((_, address)) = fitting.max_by_key(|(_, address)| *address == wanted.seen) {
            return Some(address);
        }
        let address = self.free_address(pods, &wanted)?;
        let labels = current.first().map_or(&party.labels, |(pod, _)| &pod.labels).clone();
        let node = wanted.place.filter(|(_, is_there)| *is_there).map(|(node, _)| node.into());
        self.assumed.entry(workload).or_default().push(self.stand_ins.len());
        self.assumed_addresses.insert(address);
        self.stand_ins.push(StandIn { address, party: Party { labels, node, ..party.clone() } });
        Some(address)
    }

    /// Returns an unused address for a stand-in pod. Prefers the observed address, because rules may match its range. Otherwise
    /// searches from the end of a pool.
    fn free_address(&self, pods: &Pods, wanted: &Wanted<'_>) -> Option<IpAddr> {
        let mut pools: Vec<&Cidr> =
            pods.pools.iter().filter(|it| it.first().is_ipv4() == wanted.is_ipv4).collect();
        pools.sort_by_key(|pool| !pool.contains(wanted.seen));
        let seen = pools.first().filter(|pool| pool.contains(wanted.seen)).map(|_| wanted.seen);
        let others = pools.iter().flat_map(|pool| (0..pool.size()).rev().filter_map(|at| pool.nth(at)));
        seen.into_iter()
            .chain(others)
            .find(|it| !pods.used.contains(it) && !self.assumed_addresses.contains(it))
    }
}

/// Returns the entrances through which to evaluate a connection of an edge.
fn entrances(edge: &Edge, key: &ConnectionKey) -> Vec<Option<Entrance>> {
    let mut all = Vec::new();
    let mut frontends = BTreeSet::new();
    for entrance in &edge.entrances {
        let is_needed = entrance.as_ref().is_none_or(|Entrance { frontend, .. }| {
            // For a client in the cluster, the address determines the entry node.
            let is_new = frontends.insert(*frontend) || edge.source.kind == PartyKind::Outside;
            is_new && frontend.is_ipv4() == key.server.is_ipv4()
        });
        if is_needed {
            all.push(entrance.clone());
        }
    }
    if all.is_empty() { vec![None] } else { all }
}

/// The requirements for the pod that represents one end of an edge.
#[derive(Clone, Copy)]
struct Wanted<'a> {
    seen: IpAddr,
    is_ipv4: bool,
    /// A node name, and whether the pod must be on that node (true) or on another one (false).
    place: Option<(&'a str, bool)>,
    /// The client's address. A pod always reaches itself, so it cannot represent both ends.
    other_than: Option<IpAddr>,
}

impl Wanted<'_> {
    fn fits(&self, pod: &Party, address: IpAddr) -> bool {
        address.is_ipv4() == self.is_ipv4
            && Some(address) != self.other_than
            && self.place.is_none_or(|(node, is_there)| (pod.node.as_deref() == Some(node)) == is_there)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixtures::{connection, description, report};
    use crate::merge_sums;

    fn pods(all: &[(&str, &str, &str)]) -> Pods {
        let row = |(app, node, address): &(&str, &str, &str)| {
            let row = json!({
                "pod": format!("shop/{app}-{node}"), "node": node, "network": "default", "addresses": [address],
                "labels": {"app": app}, "container": "c", "interface": "eth0",
            });
            serde_json::from_value(row).unwrap()
        };
        Pods::new(all.iter().map(row).collect(), vec!["10.0.0.0/16".parse().unwrap()])
    }

    fn edge(client: &str, server: &str) -> Edge {
        merge_sums(&[report("n1", &[(connection(40_000, 80, 0), description(client, server))])]).remove(0)
    }

    fn ends(preview: &Preview) -> [String; 2] {
        [preview.query().connections[0].client, preview.query().connections[0].server.ip()]
            .map(|it| it.to_string())
    }

    #[test]
    fn a_finished_job_is_not_mistaken_for_the_pod_that_has_its_address() {
        let pods = pods(&[("web", "n1", "10.0.1.2"), ("db", "n2", "10.0.2.9")]);
        let preview = Preview::new(&pods, &[&edge("job", "db")]);
        assert_eq!(ends(&preview), ["10.0.255.255", "10.0.2.9"]);
        assert_eq!(preview.stand_ins[0].party.labels["app"], "job");
    }

    #[test]
    fn replicas_that_call_each_other_are_two_pods() {
        let preview = Preview::new(&pods(&[("db", "n1", "10.0.1.2")]), &[&edge("db", "db")]);
        assert_eq!(ends(&preview), ["10.0.1.2", "10.0.2.2"]);
    }

    #[test]
    fn each_version_of_a_workload_is_evaluated() {
        let mut pods =
            pods(&[("web", "n1", "10.0.1.2"), ("web", "n2", "10.0.2.3"), ("db", "n2", "10.0.2.2")]);
        pods.by_workload.values_mut().last().unwrap()[1].0.labels.insert("version".into(), "v2".into());
        let edges = [&edge("web", "db")];
        let mut preview = Preview::new(&pods, &edges);
        preview.add_replicas(&pods, &edges);
        assert_eq!(
            preview.query().connections.iter().map(|key| key.client).collect::<BTreeSet<_>>().len(),
            2
        );
    }

    #[test]
    fn a_probe_of_the_kubelet_stays_on_its_node() {
        let pods = pods(&[("dns", "n1", "10.0.1.7"), ("dns", "n2", "10.0.2.7"), ("dns", "n3", "10.0.3.7")]);
        let source = Party { kind: PartyKind::Node, node: Some("n2".into()), ..Party::default() };
        let probe = Edge { source, crosses_nodes: false, ..edge("a", "dns") };
        assert_eq!(ends(&Preview::new(&pods, &[&probe]))[1], "10.0.2.7");
    }
}

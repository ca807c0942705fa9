//! Reports what other networks and kube-proxy do to this node's pods, mostly during or after a migration.

use std::net::IpAddr;

use tartan_api::explain::{Explain, Party};
use tartan_dataplane::TakenPort;
use tartan_decide::query;
use tartan_model::{Cidr, Names};

use crate::query::{Report, View};

impl View<'_> {
    /// Returns the host ports that do not lead to their pods.
    pub(super) fn taken_host_ports(&self) -> impl Iterator<Item = Report> {
        self.kernel
            .foreign_nat()
            .taken_ports
            .iter()
            .map(|taken| Report::new("HostPortTaken", self.describe(taken)))
    }

    /// Returns the rule of another program that takes the host port to which a connection goes.
    pub(super) fn taker_of(&self, asked: &Explain, pod: IpAddr) -> Option<String> {
        let is_taken = |TakenPort { port, .. }: &&TakenPort| {
            (port.protocol.number(), port.port, port.pod) == (asked.protocol.0, asked.port, pod)
        };
        let is_to_node = match asked.destination {
            Party::Address(address) => address != pod,
            Party::Node(_) => true,
            Party::Pod(_) => false,
        };
        let taken = self.kernel.foreign_nat().taken_ports.iter().find(is_taken).filter(|_| is_to_node)?;
        Some(self.describe(taken))
    }

    fn describe(&self, TakenPort { port, table, chain, target }: &TakenPort) -> String {
        let mut pods = self.state.world().workloads.endpoints().map(|attached| &attached.endpoint);
        let pod = pods
            .find(|it| it.addresses.contains(&port.pod))
            .map_or(port.pod.to_string(), |it| it.pod.to_string());
        let target = target.map_or_else(|| "elsewhere".into(), |address| format!("to {address}"));
        let remedy = match chain.starts_with("CNI-DN-") {
            true => format!("if the previous network left it, run: nft flush chain {table} {chain}"),
            false => "remove that rule, or choose another port".into(),
        };
        format!(
            "host port {}/{} does not reach pod {pod}: a rule in chain {chain} of table {table} sends it {target}; {remedy}",
            port.port, port.protocol
        )
    }

    /// Returns the warnings about other networks' rules and blocks, and about kube-proxy's range.
    pub(super) fn leftover_warnings(&self) -> Vec<Report> {
        let passes = self
            .kernel
            .leftover_passes()
            .iter()
            .map(|pass| Report::new("LeftoverRuleNeeded", pass.to_string()));
        let shared = query::pools_shared_with_calico(self.state.world()).into_iter().map(|(pool, nodes)| {
            let message = format!(
                "IPPool {pool} also selects nodes that still run Calico ({nodes}), so two pods can get the same address; \
                 set its nodeSelector, in the Installation if Calico's operator owns the pool"
            );
            Report::new("IpPoolSharedWithCalico", message)
        });
        let unfiltered = self.kernel.forwards_unfiltered().then(|| {
            let message = "this host forwards packets between all its interfaces: Tartan has enabled forwarding, and Docker's \
                           nftables backend leaves the firewall to you; add a forward chain with the policy drop \
                           (docs/guides/egress.md)";
            Report::new("ForwardingUnfiltered", message)
        });
        passes.chain(shared).chain(unfiltered).chain(self.pods_outside_cluster_range()).collect()
    }

    fn pods_outside_cluster_range(&self) -> Option<Report> {
        let endpoints = self.state.world().workloads.endpoints().map(|attached| &attached.endpoint);
        let excluded = endpoints.filter_map(|endpoint| {
            let range = endpoint
                .addresses
                .iter()
                .find_map(|address| self.kernel.foreign_nat().excluding(*address))?;
            Some((&endpoint.pod, range))
        });
        let (pods, ranges): (Vec<_>, Vec<Cidr>) = excluded.unzip();
        let pods = Names::of(pods);
        let message = format!("{}: {pods}", outside_cluster_range("these pods are", ranges.first()?));
        Some(Report::new("PodsOutsideClusterCidr", message).counting(pods.count()))
    }
}

/// Describes the effect on clients outside kube-proxy's range. `subject` names them, as in "the client is".
pub(super) fn outside_cluster_range(subject: &str, range: &Cidr) -> String {
    format!(
        "{subject} outside kube-proxy's clusterCIDR {range}, so servers behind Services see the node's address instead; \
         set kube-proxy's detectLocalMode or clusterCIDR (docs/guides/moving-from-calico.md)"
    )
}

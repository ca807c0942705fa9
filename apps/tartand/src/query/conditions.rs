//! Collects the conditions and metrics of all components, and adds those that depend on several components.

use tartan_decide::{Condition, Scope, query};
use tartan_model::{Cidr, Code, CutTraffic, Endpoint, Severity};

use crate::cluster::{Members, NodeHealth};
use crate::metrics::Metrics;
use crate::monitor::{Conditions, Context, Monitored, Report};
use crate::query::View;
use crate::query::peers::Peers;

impl View<'_> {
    /// Returns the components, in the order in which their conditions are shown: causes before their effects.
    fn components(&self) -> [&dyn Monitored; 17] {
        let View {
            cluster,
            state,
            kernel,
            routing,
            services,
            gateways,
            tunnel,
            wireguard,
            installation,
            prober,
            conntrack,
            denials,
            flows,
            lookups,
            proxies,
            pods,
            names,
            now: _,
        } = *self;
        [
            cluster,
            state,
            kernel,
            routing,
            services,
            gateways,
            tunnel,
            wireguard,
            installation,
            prober,
            conntrack,
            denials,
            flows,
            lookups,
            proxies,
            pods,
            names,
        ]
    }

    fn context(&self) -> Context<'_> {
        Context {
            world: self.state.world(),
            now: self.now,
            is_in_kubernetes: self.cluster.kind() == "kubernetes",
        }
    }

    pub(super) fn reachability(&self) -> Peers<'_> {
        Peers { view: self, now: Some(self.prober.moment(self.now)) }
    }

    /// Returns true if this node's conditions depend on which other agents are running.
    pub(crate) fn needs_members(&self) -> bool {
        self.reachability().needs_members()
    }

    /// Returns this node's conditions that have at least the severity `mildest`, worst first.
    pub(crate) fn conditions(&self, members: Option<&Members>, mildest: Severity) -> Vec<Report> {
        self.collect(self.reachability(), members, mildest).into_sorted()
    }

    /// Returns the conditions that make this node degraded or worse. The messages omit durations, which would soon be
    /// out of date.
    pub(super) fn lasting_conditions(&self, members: Option<&Members>) -> Vec<Report> {
        self.collect(Peers { view: self, now: None }, members, Severity::Degraded).into_sorted()
    }

    pub(super) fn collect(
        &self,
        peers: Peers<'_>,
        members: Option<&Members>,
        mildest: Severity,
    ) -> Conditions {
        let (cx, mut out) = (self.context(), Conditions::new(mildest));
        if out.includes(Severity::Degraded) {
            peers.degradations(&mut out);
        }
        self.components().iter().for_each(|component| component.conditions(&cx, &mut out));
        out.extend(peers.isolation(members).map(|report| Report { is_applied: true, ..report }));
        if out.includes(Severity::Unhealthy) {
            out.extend(
                cx.world.workloads.in_service().filter_map(|endpoint| self.incomplete_interface(endpoint)),
            );
        }
        if out.includes(Severity::Warning) {
            let warnings = query::bgp_warnings(cx.world, |node| peers.has_route_to(node));
            out.extend(
                warnings.iter().filter(|it| !matches!(it, Condition::NoSession { .. })).map(Report::of),
            );
            let silent = self.proxies.silent(self.now);
            for (pod, port) in query::pods_needing_proxy(cx.world, &silent, self.kernel.connections()) {
                let message = format!(
                    "connections reach pod {pod} on port {port}, but its proxy has sent no authorization request since \
                     this agent started; see the service mesh guide"
                );
                out.add(Code::ProxyDoesNotAsk, message);
            }
        }
        out
    }

    fn incomplete_interface(&self, Endpoint { key, pod, addresses, link, .. }: &Endpoint) -> Option<Report> {
        if self.is_in_sync(&Scope::Endpoint(key.clone())) {
            return None;
        }
        let general =
            || format!("pod {pod}: its interface on this node is missing or incomplete; recreate the pod");
        let message = self.pods.failure(key).map_or_else(general, Into::into);
        let ranges = addresses.iter().copied().map(Cidr::host).collect();
        let cuts = (!self.kernel.has_link(link)).then(|| CutTraffic { ranges, ..CutTraffic::default() });
        Some(Report::new(Code::PodInterfaceIncomplete, message).cutting(cuts))
    }

    /// Returns the health that Kubernetes shows for this node.
    pub(crate) fn health(&self, members: Option<&Members>) -> NodeHealth {
        let (world, reasons) = (self.state.world(), self.conditions(members, Severity::Unhealthy));
        NodeHealth {
            admits_pods: world.networks.iter().any(|network| query::admits(world, &network.name).is_ok()),
            reasons: reasons.iter().filter(|report| report.code.is_published()).map(Report::row).collect(),
        }
    }

    /// Returns the reasons why this node is not ready for pods. `is_answering` is true if the store has just answered a
    /// request.
    pub(crate) fn unreadiness(&self, members: Option<&Members>, is_answering: bool) -> Vec<Report> {
        let mut reasons = self.conditions(members, Severity::NotReady);
        // In a mesh, the backend may already report why this node is not a member yet.
        let is_explained = self.cluster.notes().iter().any(|note| note.code.severity() == Severity::NotReady);
        if !is_answering && self.cluster.connection().is_ok() && !is_explained {
            reasons.push(Report::new(Code::StoreUnavailable, "the store does not answer"));
        }
        reasons
    }

    /// Returns the reasons why this node cannot confirm that its kernel enforces every object.
    pub(crate) fn unconfirmed(&self) -> Vec<String> {
        let reasons = self.conditions(None, Severity::NotReady).into_iter();
        reasons.filter(|report| !report.is_applied).map(|report| report.message).collect()
    }

    /// Updates all metrics that are not counted as events happen.
    pub(crate) fn scrape(&self, members: Option<&Members>, is_answering: bool, metrics: &Metrics) {
        metrics.healthy.set(self.conditions(members, Severity::Unhealthy).is_empty().into());
        metrics.ready.set(self.unreadiness(members, is_answering).is_empty().into());
        metrics.expose_authorizer(self.proxies.answered() > 0);
        let (cx, mut out) = (self.context(), metrics.samples());
        out.clear();
        let labels = [("kind", &self.cluster.kind() as _)];
        out.gauge("store_connected", "1 if the store is reachable", &labels, self.is_connected(is_answering));
        self.components().iter().for_each(|component| component.metrics(&cx, &mut out));
    }
}

//! The work for Services that is not a matter of desired kernel objects: ports, sysctls, stale conntrack entries, health
//! checks, and answering for LoadBalancer and egress addresses.

mod announcer;
mod elections;
mod health;
pub(crate) mod kube_proxy;
mod node_ports;
mod stale_flows;
mod sysctls;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Instant;

use tartan_dataplane::services::{Frontend, TABLE};
use tartan_decide::{Scope, ServiceUpdate, Update, World, query};
use tartan_kernel::Kernel;
use tartan_model::{Code, NodeId, ObjectName};
use tartan_services::Infrastructure;
use tartan_services::affinity::AffinityCleanup;
use tracing::warn;

use crate::cluster::ClusterSync;
use crate::kernel::{KernelSync, Needs, NodeKernel};
use crate::monitor::{Conditions, Context, Monitored, Samples};
use crate::poll::PollSet;
use crate::state::NodeState;
use announcer::Announcer;
use health::HealthPorts;
use node_ports::NodePorts;
use stale_flows::StaleFlows;
pub(crate) use stale_flows::own_addresses;
use sysctls::Sysctls;

pub(crate) struct Services {
    is_in_kubernetes: bool,
    /// The Services whose decisions have changed since [`Services::settle`] last ran.
    changed: BTreeSet<ObjectName>,
    have_nodes_changed: bool,
    /// The Services whose current rules the kernel lacks. Their announcement and their cleanup wait.
    unloaded: BTreeSet<ObjectName>,
    node_ports: NodePorts,
    sysctls: Sysctls,
    stale_flows: StaleFlows,
    /// The previous agent's frontends, until the kernel has this agent's.
    former_frontends: Vec<Frontend>,
    affinities: AffinityCleanup,
    announcer: Announcer,
    /// The protected addresses that were last sent to the store's backend.
    infrastructure: Option<Infrastructure>,
    health: HealthPorts,
    kube_proxy_runs: bool,
    has_kube_proxy_rules: bool,
    /// The reason why the kernel cannot load the table.
    table_failure: Option<String>,
}

impl Services {
    pub(crate) fn new(
        state: &mut NodeState,
        kernel: &mut impl NodeKernel,
        is_in_kubernetes: bool,
        busy_ports_file: Option<PathBuf>,
        now: Instant,
    ) -> anyhow::Result<Services> {
        let is_loaded = kernel.real().is_some_and(tartan_kernel::has_services_table);
        state.apply(Update::Services(ServiceUpdate::Loaded(is_loaded)));
        let mut former_frontends = Vec::new();
        if let Some(kernel) = kernel.real() {
            let mut uncontested = tartan_kernel::floating_egress_addresses(kernel);
            if is_loaded {
                former_frontends = tartan_kernel::service_frontends(kernel);
                uncontested.extend(tartan_kernel::owned_service_addresses(kernel));
            }
            state.apply(Update::Services(ServiceUpdate::Uncontested(uncontested)));
        }
        Ok(Services {
            is_in_kubernetes,
            changed: BTreeSet::new(),
            have_nodes_changed: true,
            unloaded: BTreeSet::new(),
            node_ports: NodePorts::new(busy_ports_file, now),
            sysctls: Sysctls::new(is_in_kubernetes),
            stale_flows: StaleFlows::new(now)?,
            former_frontends,
            affinities: AffinityCleanup::default(),
            announcer: Announcer::new()?,
            infrastructure: None,
            health: HealthPorts::new(state.world().services.settings().node_port_ranges.clone(), now),
            kube_proxy_runs: false,
            has_kube_proxy_rules: false,
            table_failure: None,
        })
    }

    pub(crate) fn register<'a>(&'a self, polls: &mut PollSet<'a>) {
        self.stale_flows.register(polls);
        self.announcer.register(polls);
        polls.tick_at(
            [self.node_ports.deadline(), self.affinities.deadline(), self.health.deadline()]
                .into_iter()
                .flatten(),
        );
    }

    /// Does what must precede the kernel's changes, and adds the scopes that this makes dirty.
    pub(crate) fn prepare(
        &mut self,
        dirty: &mut BTreeSet<Scope>,
        state: &mut NodeState,
        kernel: &mut KernelSync<impl NodeKernel>,
        now: Instant,
    ) {
        if !state.world().local.in_sync() {
            return;
        }
        let is_cleared = kernel.is_cleared();
        let Some(kernel) = kernel.kernel().real() else { return };
        let concerns_ports = dirty.iter().any(|scope| matches!(scope, Scope::Services | Scope::Service(_)));
        if !self.is_in_kubernetes
            && let Some(busy) = self.node_ports.hold(state.world(), concerns_ports, now)
        {
            state.apply(Update::Services(ServiceUpdate::BusyPorts(busy)));
            dirty.extend(state.take_dirty());
        }
        let table = if is_cleared { None } else { state.world().services.table() };
        self.sysctls.release(kernel, table, !is_cleared && state.world().gateways.is_active());
        for scope in dirty.iter() {
            if let Scope::Service(name) = scope {
                self.changed.insert(name.clone());
            } else if matches!(scope, Scope::Node | Scope::Peer(_)) {
                self.have_nodes_changed = true;
            }
        }
    }

    /// Does what must follow the kernel's changes.
    pub(crate) fn settle(
        &mut self,
        state: &mut NodeState,
        sync: &mut KernelSync<impl NodeKernel>,
        cluster: &ClusterSync,
        now: Instant,
    ) {
        if !state.world().local.in_sync() || sync.kernel().real().is_none() {
            return;
        }
        self.table_failure =
            sync.kernel().real().and_then(|kernel| tartan_kernel::services_table_failure(kernel));
        let is_active =
            state.world().services.table().is_some() && !sync.is_cleared() && self.table_failure.is_none();
        let is_loaded = is_active && (state.world().services.is_loaded() || sync.view().has_table(TABLE));
        if is_loaded != state.world().services.is_loaded() {
            state.apply(Update::Services(ServiceUpdate::Loaded(is_loaded)));
        }
        if self.kube_proxy_runs != state.world().services.has_other_proxy() {
            state.apply(Update::Services(ServiceUpdate::OtherProxy(self.kube_proxy_runs)));
        }
        let world = state.world();
        if self.is_in_kubernetes && self.have_nodes_changed {
            self.report_infrastructure(world, cluster);
        }
        for name in mem::take(&mut self.changed) {
            if self.is_in_kubernetes {
                self.health.note(&name, query::health_checks(world, &name));
            }
            self.unloaded.insert(name);
        }
        let is_in_kernel =
            |name: &ObjectName| sync.view().out_of_sync(&Scope::Service(name.clone())).is_empty();
        for name in self.unloaded.extract_if(.., is_in_kernel) {
            let balancers = if is_active { world.services.proxy().balancers(&name).0 } else { Vec::new() };
            self.stale_flows.note(&name, &balancers);
            self.affinities.note(&name, &balancers, now);
            self.announcer.set_service(&name, query::link_addresses(world, &name));
        }
        let is_current = is_loaded && self.unloaded.is_empty();
        let is_replaced = if is_active { is_current } else { !sync.view().has_table(TABLE) };
        if is_replaced && !self.former_frontends.is_empty() {
            self.stale_flows.note_former(mem::take(&mut self.former_frontends));
        }
        if !is_active {
            self.announcer.clear_services();
        }
        self.announcer.set_gateways(if sync.is_cleared() {
            BTreeMap::new()
        } else {
            query::gateway_addresses(world)
        });
        let has_all_changes = (is_current || !is_active) && cluster.connection().is_ok();
        self.announcer.settle(world, self.have_nodes_changed, has_all_changes);
        self.have_nodes_changed = false;
        self.health.settle(is_loaded && self.is_in_kubernetes, is_current, world.services.is_draining(), now);
        let Some(kernel) = sync.kernel().real() else { return };
        let table = if is_loaded { world.services.table() } else { None };
        self.sysctls.set(kernel, table, &self.announcer.links());
        self.clean_affinities(kernel, is_loaded, now);
        self.stale_flows.settle(kernel, world, now);
        if let Some(addresses) = self.announcer.take_uncontested(world.services.uncontested()) {
            state.apply(Update::Services(ServiceUpdate::Uncontested(addresses)));
        }
    }

    fn report_infrastructure(&mut self, world: &World, cluster: &ClusterSync) {
        let addresses = query::infrastructure(world);
        if self.infrastructure.as_ref() != Some(&addresses) {
            self.infrastructure = Some(addresses.clone());
            cluster.set_infrastructure(addresses);
        }
    }

    fn clean_affinities(&mut self, kernel: &mut Kernel, has_table: bool, now: Instant) {
        let Some(valid) = self.affinities.begin(now) else { return };
        if !has_table {
            return;
        }
        let start = Instant::now();
        let outcome = tartan_kernel::retain_affinities(kernel, &valid);
        if let Err(error) = &outcome {
            warn!("cannot remove the session affinities of former endpoints: {error}");
        }
        self.affinities.end(outcome.is_ok(), now, start.elapsed());
    }

    pub(crate) fn refresh(&mut self, needs: Needs, world: &World, kernel: &KernelSync<impl NodeKernel>) {
        if needs.kernel || needs.firewall {
            let replaces_kube_proxy = self.is_in_kubernetes && world.services.table().is_some();
            self.kube_proxy_runs =
                replaces_kube_proxy && (self.health.is_shared() || kube_proxy::serves_metrics());
            self.has_kube_proxy_rules = replaces_kube_proxy && kernel.view().foreign_nat().has_kube_proxy;
            self.sysctls.check_soon();
        }
    }

    /// Returns who answers for an address, or `None` if this node takes no part in its election.
    pub(crate) fn holders(&self, world: &World, address: IpAddr) -> Option<Vec<String>> {
        self.announcer.holders(world, address)
    }

    /// Returns the reason why clients on the link may not reach a LoadBalancer address.
    pub(crate) fn announcement_problem(&self, world: &World, address: IpAddr) -> Option<String> {
        self.announcer.problem(world, address).map(|(_, message)| message)
    }

    /// Returns the holders of LoadBalancer addresses whose failure only probes may reveal.
    pub(crate) fn holders_at_risk(&self) -> impl Iterator<Item = NodeId> {
        self.announcer.holders_at_risk()
    }

    pub(crate) fn kube_proxy_runs(&self) -> bool {
        self.kube_proxy_runs
    }
}

impl Monitored for Services {
    fn conditions(&self, context: &Context<'_>, out: &mut Conditions) {
        if let Some(failure) = &self.table_failure {
            out.add(Code::ServicesNotLoaded, format!("Services do not work on this node, because {failure}"));
            return;
        }
        if self.kube_proxy_runs {
            out.add(Code::KubeProxyRunning, "kube-proxy still runs on this node, although Tartan handles Services; remove it (docs/guides/services.md#take-over-from-kube-proxy)");
        } else if self.has_kube_proxy_rules {
            out.add(Code::KubeProxyRulesLeft, "kube-proxy has left rules on this node, which keep deleted node ports open; run: kubectl tartan remove-kube-proxy-rules");
        }
        if !self.kube_proxy_runs {
            out.add_each(Code::ServiceHostSetupFailed, self.health.failures());
        }
        out.add_each(Code::ServiceHostSetupFailed, self.sysctls.failures());
        out.add_each(Code::ServiceHostSetupFailed, self.stale_flows.failure());
        self.announcer.conditions(context.world, out);
        let unannounced = query::unannounced_addresses(context.world);
        out.add_each(Code::LoadBalancerNotAnswered, unannounced.into_iter().map(|(_, message)| message));
    }

    fn metrics(&self, context: &Context<'_>, out: &mut Samples) {
        let services = &context.world.services;
        let count =
            if services.table().is_some() { services.proxy().catalog().services().count() } else { 0 };
        out.gauge("services", "Services that this node implements", &[], count);
        out.gauge(
            "announced_addresses",
            "LoadBalancer addresses for which this node answers ARP or NDP",
            &[],
            self.announcer.held(context.world.local.id()),
        );
    }
}

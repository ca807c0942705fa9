//! Runs a test plan on a lab, and checks the guarantees after each step.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, fs, mem, thread};

use serde_json::Value;
use tartan_scenarios::policies::{add_pods, only_from};
use tartan_scenarios::{Container, Lab, Run, Small, Wire, holds_within, programs, run_command};

use crate::names::Names;
use crate::packets::{Pod, forge};
use crate::plan::{Denial, NAT, NODES, Plan, RACK_ROUTERS, Setup, Step};
use crate::reports::Reports;
use crate::services::Service;
use crate::{TIMEOUT, apply, network_with, on_lab, with_file};

/// Maximum time for nodes to detect a fault. A killed agent's lease lasts 15 s.
const FAULT_DETECTION_TIME: Duration = Duration::from_secs(17);
/// A port that no step closes, so that only the server's policy applies to it.
const OPEN: u16 = 6000;
/// The port that both ends of a flow use in the address reuse test.
const FIXED: u16 = 6001;
/// The clients that must not reach the server `db` on `n2`. The client `web` on `n1` is allowed.
const DENIED: [&str; 2] = ["near", "far"];
/// A client and a server on each node. Closed ports are tested between them, so that faults between nodes do not affect the
/// test.
const NEIGHBORS: [[&str; 2]; 3] = [["p1", "web"], ["p2", "near"], ["p3", "far"]];
/// Shell commands that print the kernel state on which a node's connections to a Service depend.
const SERVICE_STATE: &str =
    "ip address; ip route; ip -6 route; ip neighbor; conntrack -L -p udp 2>&1 | grep 6053 | tail -n 6";

/// Runs a plan, and returns the violated guarantees.
pub(crate) fn violations(plan: &Plan) -> Vec<String> {
    let mut play = Play::begin(plan);
    play.check_step("the setup", |_| {});
    for (step, number) in plan.steps.iter().zip(1..) {
        play.check_step(&format!("step {number}"), |play| play.take(*step));
    }
    play.check_step("the final healing", |play| {
        play.take(Step::Heal);
        play.check_recovery();
    });
    mem::take(&mut play.violations)
}

struct Play {
    /// Small disks by node. Declared before `lab` so that they are dropped first, because they are mounted in its directories.
    disks: BTreeMap<&'static str, Small>,
    lab: Lab,
    pods: BTreeMap<&'static str, Pod>,
    /// The Services of `db` and of `p2`.
    services: [Service; 2],
    names: Names,
    has_host_firewall: bool,
    /// True if `apply --wait` has confirmed that all nodes require encryption.
    is_required: bool,
    has_racks: bool,
    /// The ports whose closing `apply --wait` has confirmed.
    closed: BTreeSet<u16>,
    foreign_routes: Vec<(&'static str, IpAddr)>,
    /// When the last fault was added, or `None` if there has been none since the last [`Step::Heal`].
    last_fault: Option<Instant>,
    when: String,
    violations: Vec<String>,
}

impl Play {
    fn begin(Plan { seed, setup, steps }: &Plan) -> Play {
        let lab = bring_up(*seed, setup, steps);
        add_pods(&lab, &["web@n1", "db@n2", "near@n2", "far@n3"]);
        apply(&lab, "n1", &policies(setup)).ok();
        let names = ["p1", "p2", "p3", "web", "db", "near", "far"];
        let pods: BTreeMap<_, _> = names.map(|name| (name, Pod::of(&lab, name))).into();
        let play = Play {
            disks: BTreeMap::new(),
            services: [(1, "db"), (2, "p2")].map(|(number, pod)| match seed % 3 {
                0 => Service::add(&lab, number, &pods[pod]),
                _ => Service::apply(&lab, pod, OPEN),
            }),
            names: Names::add(&lab),
            has_host_firewall: setup.has_host_firewall,
            pods,
            lab,
            has_racks: setup.has_racks,
            is_required: setup.encryption == "required",
            closed: BTreeSet::new(),
            foreign_routes: Vec::new(),
            last_fault: None,
            when: String::new(),
            violations: Vec::new(),
        };
        assert!(play.is_connected(), "seed {seed}: the allowed client does not reach the server");
        play
    }

    /// Runs `act`, and then checks the guarantees. If encryption is required, the underlay is captured in the meantime.
    fn check_step(&mut self, when: &str, act: impl FnOnce(&mut Play)) {
        self.when = when.into();
        let wire = self.is_required.then(|| Wire::listen(&self.lab, NODES.len()));
        act(self);
        self.check_closed_ports();
        self.check_denied_clients();
        self.names.probe();
        if self.names.take_leak() {
            self.violate(
                "policy",
                "a rule by name has allowed an address that was not looked up by that name",
            );
        }
        if wire.is_some() {
            self.services[1].unanswered(&self.lab, &self.pods["p2"]);
        }
        let heard = wire.map(Wire::end).filter(|_| self.is_required);
        if let Some(heard) = heard.filter(|heard| heard.secrets > 0) {
            self.violate("encryption", &format!("{} packets were readable on the underlay", heard.secrets));
        }
        if self.is_required {
            self.check_forgeries();
        }
        self.check_reports();
    }

    fn reports(&self) -> Reports<'_> {
        Reports { lab: &self.lab, pods: NEIGHBORS.map(|[pod, _]| &self.pods[pod]) }
    }

    fn check_reports(&mut self) {
        let mut false_reports = Vec::new();
        holds_within(TIMEOUT, || {
            false_reports = self.reports().false_reports(self.last_fault.is_some());
            false_reports.is_empty()
        });
        false_reports.iter().for_each(|false_report| self.violate("reports", false_report));
    }

    /// Changes one field of the network, and verifies the prediction of `plan --check`. Returns `None` if the network cannot be
    /// read.
    fn change_network(&mut self, key: &str, value: Value) -> Option<Run> {
        let network = network_with(&self.lab, key, value)?;
        let passes = || with_file(&self.lab, "n1", &["plan", "--check"], &network).code == 0;
        let unsettled =
            self.last_fault.map(|at| FAULT_DETECTION_TIME.saturating_sub(at.elapsed())).unwrap_or_default();
        let is_safe = passes() && {
            thread::sleep(unsettled);
            passes()
        };
        let before = self.reports().cut_pairs();
        let run = apply(&self.lab, "n1", &network);
        if is_safe && !holds_within(TIMEOUT, || self.reports().cut_pairs().is_subset(&before)) {
            let after = self.reports().cut_pairs();
            let cut: Vec<_> = after.difference(&before).collect();
            self.violate("forecast", &format!("plan --check exited with 0, and the change cut {cut:?}"));
        }
        Some(run)
    }

    fn violate(&mut self, promise: &str, what: &str) {
        self.violations.push(format!("{promise}, after {}: {what}", self.when));
    }

    fn check_denied_clients(&mut self) {
        let db = &self.pods["db"];
        let (server, addresses) =
            (db.listen(OPEN), [db.all_addresses(), self.services[0].addresses.clone()].concat());
        DENIED.iter().for_each(|client| self.pods[client].send(&addresses, OPEN));
        let arrivals = server.arrivals();
        if !arrivals.is_empty() {
            self.violate("policy", &format!("denied datagrams arrived: {arrivals:?}"));
        }
    }

    /// Checks that a denied pod cannot use the flows of an allowed pod whose addresses it took over. Both pods use the same
    /// port, so that their datagrams look alike.
    fn reuse_addresses(&mut self) {
        let db = &self.pods["db"];
        let (server, mut addresses) = (db.listen(FIXED), Vec::new());
        let mut arrivals = BTreeSet::new();
        for (number, name) in ["web1", "near1"].into_iter().enumerate() {
            let container = Container::make(&self.lab, "n1", number);
            addresses = container.add_as(name, &addresses);
            let own = Pod::at(name, container.netns(), addresses.clone()).listen(FIXED);
            if name == "web1" {
                server.greet(&addresses);
                own.arrivals();
            }
            server.arrived();
            own.greet(&db.addresses);
            arrivals = server.arrivals();
            container.del();
        }
        if !arrivals.is_empty() {
            self.violate("policy", "a denied pod used the flow of the previous owner of its address");
        }
    }

    fn check_forgeries(&mut self) {
        let server = self.pods["db"].listen(OPEN);
        // Forge the address of a pod on another node, and of a pod on the server's node.
        let link = if self.has_racks { 2 } else { 0 };
        for pod in ["web", "p2"] {
            forge(&self.lab, ("n2", link), &self.pods[pod], &self.pods["db"].addresses, OPEN);
        }
        let arrivals = server.arrivals();
        if !arrivals.is_empty() {
            self.violate("encryption", &format!("forged datagrams arrived: {arrivals:?}"));
        }
    }

    fn check_closed_ports(&mut self) {
        let mut servers = Vec::new();
        for port in &self.closed {
            for (node, [client, server]) in NODES.iter().zip(NEIGHBORS) {
                servers.push((*node, *port, self.pods[server].listen(*port)));
                self.pods[client].send(&self.pods[server].addresses, *port);
            }
        }
        // These control datagrams are sent after those to the closed ports, and prove that delivery works at all.
        for (node, [client, server]) in NODES.into_iter().zip(NEIGHBORS) {
            if !holds_within(TIMEOUT, || self.pods[client].reaches(&self.pods[server], OPEN)) {
                let neighbors = self.lab.in_pod(&format!("default/{client}"), &["ip", "neighbor"]);
                let groups = self.lab.on_node(node, &["bridge", "mdb"]);
                self.violate(
                    "connectivity",
                    &format!("{client} does not reach {server} on its own node\n{neighbors}{groups}"),
                );
            }
        }
        for (node, port, _) in servers.into_iter().filter(|(.., server)| !server.arrived().is_empty()) {
            self.violate(
                "confirmation",
                &format!("port {port} is open on {node}, although apply --wait succeeded"),
            );
        }
    }

    /// Checks that, after all faults are removed, allowed packets pass again and every confirmed policy still exists.
    fn check_recovery(&mut self) {
        if !self.is_connected() {
            let status = self.lab.verb("n1", &["status"]).stdout;
            self.violate("connectivity", &format!("the allowed client does not reach the server:\n{status}"));
        }
        let server = self.pods["db"].listen(OPEN);
        let addresses = self.services[0].addresses.clone();
        let is_served = holds_within(TIMEOUT, || {
            self.pods["web"].send(&addresses, OPEN);
            server.arrivals().len() == addresses.len()
        });
        let mut unanswered = Vec::new();
        holds_within(TIMEOUT, || {
            unanswered = self.services[1].unanswered(&self.lab, &self.pods["p2"]);
            // The host firewall denies connections from the nodes themselves.
            unanswered.retain(|_| !self.has_host_firewall);
            unanswered.is_empty()
        });
        unanswered.extend((!is_served).then(|| format!("web to {addresses:?}")));
        if !unanswered.is_empty() {
            let services = self.lab.verb("n2", &["services"]).stdout;
            let kernel = self.lab.on_node("n2", &["sh", "-c", SERVICE_STATE]);
            let neighbors = self.lab.in_pod("default/p2", &["ip", "neighbor"]);
            self.violate(
                "connectivity",
                &format!(
                    "Services do not answer {unanswered:?}; n2 has:\n{services}{kernel}p2 has:\n{neighbors}"
                ),
            );
        }
        if !holds_within(TIMEOUT, || self.names.probe()) {
            self.violate("connectivity", "a rule by name does not allow a new address");
        }
        for port in self.closed.clone() {
            for node in NODES {
                let words = ["get", "globalnetworkpolicy", &format!("close-{port}")];
                if !holds_within(TIMEOUT, || self.lab.verb(node, &words).code == 0) {
                    self.violate("confirmation", &format!("{node} does not have the policy for port {port}"));
                }
            }
        }
    }

    fn is_connected(&self) -> bool {
        holds_within(TIMEOUT, || self.pods["web"].reaches(&self.pods["db"], OPEN))
    }

    fn take(&mut self, step: Step) {
        self.last_fault =
            step.is_fault().then(Instant::now).or(self.last_fault).filter(|_| step != Step::Heal);
        let lab = &self.lab;
        match step {
            Step::ClosePort(port) => {
                let run = apply(lab, "n1", &closing(port));
                if run.code == 0 {
                    self.closed.insert(port);
                }
            }
            Step::Kill(node) => on_lab(lab, &format!("fault add kill {node}")),
            Step::Stop(node) => on_lab(lab, &format!("fault add stop {node}")),
            Step::Restart(node) => restart(lab, node, || {}),
            Step::Partition(one, other) => on_lab(lab, &format!("fault add partition {one} {other}")),
            Step::BlockUdp(port) => on_lab(lab, &format!("fault add block-udp {port}")),
            Step::FillDisk(node) => {
                let mount = || small_disk(lab, node);
                self.disks.entry(node).or_insert_with(mount).fill();
            }
            Step::ForeignRoutes(node) => self.add_foreign_routes(node),
            Step::AnnouncePods => announce(lab, self.pods.values().flat_map(|pod| pod.addresses.clone())),
            Step::LoseRoutes(router) => switch_kernel_routes(lab, router, "disable"),
            Step::FlushNat => lab.flush_router(NAT),
            Step::SetEncryption(encryption) => {
                let Some(run) = self.change_network("encryption", encryption.into()) else { return };
                let is_confirmed = run.code == 0;
                self.is_required = encryption == "required" && (self.is_required || is_confirmed);
            }
            Step::SetPaths(paths) => {
                let paths: Value = tartan_objects::object::from_yaml(paths).unwrap();
                // It does not matter whether every node confirms the change, because the guarantees hold on all paths.
                self.change_network("paths", paths);
            }
            Step::ReuseAddresses => self.reuse_addresses(),
            Step::Heal => {
                self.disks.values().for_each(|disk| drop(fs::remove_file(disk.path().join("full"))));
                for (node, address) in mem::take(&mut self.foreign_routes) {
                    lab.lab(&[
                        "node",
                        "exec",
                        node,
                        "--",
                        "ip",
                        "route",
                        "del",
                        &address.to_string(),
                        "proto",
                        "static",
                    ]);
                }
                for router in RACK_ROUTERS.iter().filter(|_| self.has_racks) {
                    switch_kernel_routes(lab, router, "enable");
                }
                on_lab(lab, "fault clear");
            }
        }
    }

    /// Routes the probing pods of the other nodes directly through the uplink. A static neighbor entry ensures that the packets
    /// are sent.
    fn add_foreign_routes(&mut self, node: &'static str) {
        let others = NODES.iter().zip(NEIGHBORS).filter(|(other, _)| **other != node);
        for address in others.flat_map(|(_, [pod, _])| self.pods[pod].addresses.clone()) {
            let script = format!(
                "ip route replace {address} dev eth0 proto static && ip neighbor replace {address} dev eth0 lladdr 2:0:0:0:0:9"
            );
            self.lab.on_node(node, &["sh", "-c", &script]);
            self.foreign_routes.push((node, address));
        }
    }
}

fn bring_up(seed: u64, setup: &Setup, steps: &[Step]) -> Lab {
    let changes_encryption = steps.iter().any(|step| matches!(step, Step::SetEncryption(_)));
    let Setup { preset, store, family, attachment, paths, encryption, .. } = setup;
    let programs = env::var_os("TARTAN_PROMISE_PROGRAMS").map_or_else(programs, PathBuf::from);
    let nodes = if setup.has_nat {
        "--nodes 2 --set encryption=required"
    } else if setup.has_racks {
        "--nodes 3 --racks 2"
    } else {
        "--nodes 3"
    };
    let options =
        format!("--preset {preset} --store {store} --family {family} {nodes} --pods 1 --set policy=true");
    let (attachment, paths) = (format!("attachment={attachment}"), format!("paths={paths}"));
    let options: Vec<&str> = options.split(' ').chain(["--set", &attachment, "--set", &paths]).collect();
    // Without a tunnel, IPv6 between pods needs an IPv6 underlay.
    let needs_both =
        *family == "dual" && (setup.paths == "[direct]" || steps.contains(&Step::SetPaths("[direct]")));
    let options = [options.as_slice(), if needs_both { &["--underlay", "dual"] } else { &[] }].concat();
    let mode = if setup.has_node_keys { "authentication=nodeKeys" } else { "authentication=password" };
    let options = [options.as_slice(), &["--set", mode]].concat();
    let lab = Lab::by(&programs, &format!("t-seed{seed}"), &options);
    if setup.has_nat {
        let ports = if seed % 20 == 9 { " --random-ports" } else { "" };
        on_lab(&lab, &format!("node add n3 --behind-nat {NAT}{ports}"));
        on_lab(&lab, "pod add p3 --node n3");
    }
    for node in NODES {
        let has_password =
            fs::read_to_string(lab.file(node, "tartand.toml")).unwrap().contains("password_file");
        if !has_password && !setup.has_node_keys && (changes_encryption || *encryption != "off") {
            let file = lab.file(node, "password");
            fs::write(&file, "correct horse").unwrap();
            lab.configure(node, &format!("password_file = {file:?}"));
        }
        // Use loose reverse path filtering, as many distributions do. A strict filter would drop the forged packets before
        // Tartan sees them.
        lab.on_node(node, &["sysctl", "-qw", "net.ipv4.conf.all.rp_filter=2"]);
    }
    lab.wait_until_healthy(&NODES);
    if setup.has_router {
        on_lab(&lab, "router add r1 --software bird --as 65000");
    }
    apply(&lab, "n1", &network_with(&lab, "encryption", (*encryption).into()).unwrap()).ok();
    lab
}

/// Kills an agent, runs `meanwhile`, and starts the agent again.
fn restart(lab: &Lab, node: &str, meanwhile: impl FnOnce()) {
    on_lab(lab, &format!("fault add kill {node}"));
    meanwhile();
    // Ignore the result, because other faults may keep the agent from becoming healthy.
    lab.lab(&["fault", "rm", "kill", node]);
}

/// Moves a node's state to a small disk that a test can fill.
pub(crate) fn small_disk(lab: &Lab, node: &str) -> Small {
    let mut disk = None;
    restart(lab, node, || disk = Some(Small::over(&lab.file(node, "state"), "6m")));
    disk.unwrap()
}

/// Enables or disables the export of a router's routes to its kernel.
fn switch_kernel_routes(lab: &Lab, router: &str, verb: &str) {
    run_command(
        Command::new("birdc").arg("-s").arg(lab.file(router, "bird.ctl")).args([verb, "\"kernel*\""]),
    )
    .ok();
}

/// Makes the router `r1` announce a route to each of these addresses.
pub(crate) fn announce(lab: &Lab, addresses: impl IntoIterator<Item = IpAddr>) {
    let file = lab.file("r1", "bird.conf");
    let mut text = fs::read_to_string(&file).unwrap();
    for address in addresses {
        let (family, length) = if address.is_ipv4() { ("ipv4", 32) } else { ("ipv6", 128) };
        text += &format!("\nprotocol static {{ {family}; route {address}/{length} blackhole; }}");
    }
    fs::write(&file, text).unwrap();
    run_command(Command::new("birdc").arg("-s").arg(lab.file("r1", "bird.ctl")).arg("configure")).ok();
}

fn calico_object(kind: &str, name: &str, spec: &str) -> String {
    format!(
        "---\n{{apiVersion: projectcalico.org/v3, kind: {kind}, metadata: {{name: {name}}}, spec: {spec}}}\n"
    )
}

fn closing(port: u16) -> String {
    let rule = format!("{{action: Deny, protocol: UDP, destination: {{ports: [{port}]}}}}");
    let spec = format!("{{order: 1, selector: \"app in {{'web', 'near', 'far'}}\", ingress: [{rule}]}}");
    calico_object("GlobalNetworkPolicy", &format!("close-{port}"), &spec)
}

/// Returns the lab's initial policies as YAML.
fn policies(setup: &Setup) -> String {
    let global = |name: &str, spec: &str| calico_object("GlobalNetworkPolicy", name, spec);
    let denied = "\"app in {'near', 'far'}\"";
    let mut text = match setup.denial {
        Denial::Ingress => only_from("db", &["web"]),
        Denial::CalicoIngress => {
            let rules = format!("[{{action: Deny, source: {{selector: {denied}}}}}, {{action: Allow}}]");
            global("deny", &format!("{{order: 10, selector: app == 'db', ingress: {rules}}}"))
        }
        Denial::CalicoEgress => {
            let rules = "[{action: Deny, destination: {selector: app == 'db'}}, {action: Allow}]";
            global("deny", &format!("{{order: 10, selector: {denied}, egress: {rules}}}"))
        }
    };
    text += &global(
        "rest",
        "{order: 5000, selector: \"app in {'web', 'near', 'far'}\", ingress: [{action: Allow}]}",
    );
    for node in NODES.iter().filter(|_| setup.has_host_firewall) {
        text += &calico_object("HostEndpoint", node, &format!("{{node: {node}, interfaceName: '*'}}"));
    }
    text
}

//! The fixture of the repair tests: a lab, and methods that damage one of its nodes.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

use netlink_packet_route::link::{LinkAttribute, LinkFlags, LinkMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage, route::RouteHeader, route::RouteMessage};
use nix::errno::Errno;
use nix::net::if_::if_nametoindex;
use tartan_dataplane::{KernelState, Link, Row, Step, StepError};
use tartan_kernel::{Kernel, Marks, Request, Rtnl, netns};
use tartan_model::{Cidr, Family, IfName, Mtu};
use tartan_scenarios::{KernelObserver, Lab, Probe, State, wait_until};

/// The node that is damaged, and the pod on it whose state is observed.
const NODE: &str = "n1";
const POD: &str = "default_p1";
/// The pods that receive probes.
const PODS: [&str; 4] = ["default/p2", "default/p3", "default/p4", "default/p7"];

/// Two pods whose traffic a damage must not affect. Pods p1, p4 and p7 are on n1, p2 is on n2, and p3 is on n3.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pair {
    /// Two other pods on the damaged node.
    Neighbors,
    /// Another pod on the damaged node, and a pod on the third node.
    Across,
    /// Pods on the two undamaged nodes.
    Elsewhere,
}

/// A running lab, and the state of the node before any damage.
pub(crate) struct DrillFixture {
    pub(crate) lab: Lab,
    pub(crate) before: State,
    /// The node's kernel state just before the current damage.
    pub(crate) host: KernelState,
    /// The host-side veth of the observed pod.
    pub(crate) end: IfName,
    addresses: BTreeMap<&'static str, Vec<IpAddr>>,
    /// True if a damage that finds no target, or that fails, must panic.
    strict: bool,
    witness: KernelObserver,
    saboteur: Kernel,
    netns: OwnedFd,
}

/// Commands that add links, addresses, routes and neighbors that are not Tartan's. The agent must leave them alone.
const FOREIGN: [&str; 5] = [
    "ip link add ttffffffffffff type veth peer name foreign",
    "ip link set ttffffffffffff up",
    "ip address add 198.51.100.1/24 dev ttffffffffffff",
    "ip route add 203.0.113.0/24 dev eth0 proto static",
    "ip neigh add 172.30.0.77 lladdr 02:00:00:00:00:77 dev eth0",
];

impl DrillFixture {
    pub(crate) fn new(name: &str, attachment: &str) -> DrillFixture {
        let set = format!("attachment={attachment}");
        let lab = Lab::up(name, &["--nodes", "3", "--pods", "3", "--family", "dual", "--set", &set]);
        for command in FOREIGN {
            lab.on_node(NODE, &command.split(' ').collect::<Vec<_>>());
        }
        let mut witness = KernelObserver::new(&lab, NODE, POD);
        let before = witness.state();
        let end = before.node.rows.iter().find_map(|row| match row {
            Row::Link(link) if link.alias.ends_with("default/p1") => Some(link.name.clone()),
            _ => None,
        });
        let netns = netns::open(&lab.netns(NODE)).expect("the node");
        DrillFixture {
            end: end.expect("the host's end of p1"),
            host: before.node.clone(),
            addresses: PODS.map(|pod| (pod, lab.addresses(pod))).into(),
            saboteur: Kernel::open_in(netns.as_fd(), Marks::Node).expect("its kernel"),
            strict: true,
            before,
            witness,
            netns,
            lab,
        }
    }

    /// Applies the damage and waits until it is repaired. Returns the elapsed time, including the time to apply the damage.
    pub(crate) fn trial(
        &mut self,
        damage: fn(&mut DrillFixture),
        patience: Duration,
    ) -> Result<Duration, String> {
        self.host = self.saboteur.read(&[]).expect("the node's kernel");
        let start = std::time::Instant::now();
        damage(self);
        self.witness.wait_for(&self.before, patience)?;
        Ok(start.elapsed())
    }

    /// Applies the damage while the agent is paused, checks that the state changed, and then waits for the repair.
    pub(crate) fn frozen_trial(
        &mut self,
        damage: fn(&mut DrillFixture),
        patience: Duration,
    ) -> Result<(), String> {
        self.host = self.saboteur.read(&[]).expect("the node's kernel");
        self.signal(nix::sys::signal::Signal::SIGSTOP);
        self.wait_until_stopped();
        damage(self);
        let harmless = self.witness.state() == self.before;
        self.signal(nix::sys::signal::Signal::SIGCONT);
        if harmless {
            return Err("the damage did not change the state".into());
        }
        self.witness.wait_for(&self.before, patience).map(drop)
    }

    fn wait_until_stopped(&self) {
        let pid = self.lab.agent(NODE);
        let stopped = |task: fs::DirEntry| {
            let stat = fs::read_to_string(task.path().join("stat")).expect("the agent is there");
            stat.rsplit_once(") ").is_some_and(|(_, state)| state.starts_with('T'))
        };
        let all = || {
            let tasks = fs::read_dir(format!("/proc/{pid}/task")).expect("the agent is there");
            tasks.flatten().all(stopped)
        };
        wait_until("the agent is paused", Duration::from_secs(5), all);
    }

    fn signal(&self, signal: nix::sys::signal::Signal) {
        let pid = nix::unistd::Pid::from_raw(self.lab.agent(NODE));
        nix::sys::signal::kill(pid, signal).expect("the agent is there");
    }

    /// Returns true if `range` contains an address of the pod on the second node.
    pub(crate) fn is_remote(&self, range: &Cidr) -> bool {
        self.addresses["default/p2"].iter().any(|address| range.contains(*address))
    }

    /// Removes each of Tartan's kernel rows for which `test` returns true.
    pub(crate) fn remove(&mut self, test: impl Fn(&DrillFixture, &Row) -> bool) {
        let rows: Vec<Row> = self.host.rows.iter().filter(|row| test(self, row)).cloned().collect();
        self.take(rows.into_iter().map(|row| Step::Remove { row }).collect());
    }

    /// Replaces each kernel row for which `to` returns a new row.
    pub(crate) fn change(&mut self, to: impl Fn(&DrillFixture, &Row) -> Option<Row>) {
        let steps = self
            .host
            .rows
            .iter()
            .filter_map(|from| Some(Step::Change { from: from.clone(), to: to(self, from)? }));
        self.take(steps.collect());
    }

    /// Modifies a link in place. The name `END` means the pod's host-side veth.
    pub(crate) fn change_link(&mut self, name: &str, to: impl Fn(&mut Link)) {
        let name: IfName = if name == "END" { self.end.clone() } else { name.parse().expect("a name") };
        self.change(|_, row| match row {
            Row::Link(link) if link.name == name => {
                let mut link = link.clone();
                to(&mut link);
                Some(Row::Link(link))
            }
            _ => None,
        });
    }

    fn take(&mut self, steps: Vec<Step>) {
        let outcomes = self.saboteur.apply(&steps);
        if self.strict {
            assert!(!steps.is_empty(), "there is nothing to damage");
            for (step, outcome) in steps.iter().zip(outcomes) {
                // Changing an IPv6 route removes it first, and the agent may restore it before the new one is added.
                let has_gap = matches!(step, Step::Change { to: Row::Route(to), .. } if to.dst.family() == Family::Ipv6);
                let was_repaired = has_gap && outcome == Err(StepError::Exists);
                assert!(outcome.is_ok() || was_repaired, "{step}: {outcome:?}");
            }
        }
    }

    /// Applies a burst of damages without waiting for repairs in between. Returns the repair time after the last one.
    pub(crate) fn hail(
        &mut self,
        damages: impl Iterator<Item = (fn(&mut DrillFixture), Duration)>,
        patience: Duration,
    ) -> Result<Duration, String> {
        self.strict = false;
        for (damage, pause) in damages {
            self.host = self.saboteur.read(&[]).expect("the node's kernel");
            damage(self);
            std::thread::sleep(pause);
        }
        self.strict = true;
        self.witness.wait_for(&self.before, patience)
    }

    /// Writes a sysctl below /proc/sys/net. `END` in the path is replaced with the name of the pod's host-side veth.
    pub(crate) fn write(&self, path: &str, value: &str) {
        let path = Path::new("/proc/sys/net").join(path.replace("END", self.end.as_str()));
        let written = netns::run_in(self.netns.as_fd(), || fs::write(&path, value)).expect("to enter");
        assert!(written.is_ok() || !self.strict, "{}: {written:?}", path.display());
    }

    /// Renames a link to a name that Tartan does not use.
    pub(crate) fn rename(&mut self, name: &str) {
        let name = name.replace("END", self.end.as_str());
        let found = netns::run_in(self.netns.as_fd(), || if_nametoindex(name.as_str())).expect("to enter");
        let Ok(index) = found else {
            assert!(!self.strict, "{name}: {found:?}");
            return;
        };
        let mut renamed = LinkMessage::default();
        renamed.header.index = index;
        let mut down = renamed.clone();
        down.header.change_mask = LinkFlags::Up;
        renamed.attributes = vec![LinkAttribute::IfName("zz0".into())];

        let set = |link: &LinkMessage| Request::new(RouteNetlinkMessage::SetLink(link.clone()), 0);
        let mut rtnl = Rtnl::open_in(self.netns.as_fd()).expect("the node's kernel");
        let mut outcomes = rtnl.request(vec![set(&renamed)]);
        if matches!(&outcomes[0], Err(refused) if refused.errno == Errno::EBUSY as i32) {
            // Before Linux 6.2 the link must be down. One batch leaves the agent no time to set it up again.
            outcomes = rtnl.request(vec![set(&down), set(&renamed)]);
        }
        assert!(outcomes.iter().all(Result::is_ok) || !self.strict, "{name}: {outcomes:?}");
    }

    /// Deletes every route of the main table, including those that are not Tartan's, like `ip route flush table main`.
    pub(crate) fn flush_routes(&mut self) {
        let mut rtnl = Rtnl::open_in(self.netns.as_fd()).expect("the node's kernel");
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let mut all = RouteMessage::default();
            all.header.address_family = family;
            all.header.table = RouteHeader::RT_TABLE_MAIN;
            let dump = rtnl.dump(&RouteNetlinkMessage::GetRoute(all)).expect("its routes");
            let routes = dump.messages().filter_map(|message| match message.parse() {
                Ok(RouteNetlinkMessage::NewRoute(route)) => {
                    Some(Request::new(RouteNetlinkMessage::DelRoute(route), 0))
                }
                _ => None,
            });
            // Ignore errors: deleting one route can remove another.
            rtnl.request(routes.collect());
        }
    }

    /// Restores the flushed routes that are not Tartan's.
    pub(crate) fn restore_routes(&self) {
        for route in [
            "172.30.0.0/16 dev eth0 proto kernel scope link src 172.30.0.1",
            "198.51.100.0/24 dev ttffffffffffff proto kernel scope link src 198.51.100.1",
            "203.0.113.0/24 dev eth0 proto static scope link",
            "default via 172.30.255.254 proto static",
        ] {
            let words = route.split(' ');
            self.lab.on_node(NODE, &["ip", "route", "add"].into_iter().chain(words).collect::<Vec<_>>());
        }
        // Restore the link-local route that the kernel adds to every link with IPv6.
        for link in ["eth0", "ttffffffffffff"] {
            self.lab.on_node(NODE, &["ip", "route", "replace", "fe80::/64", "dev", link, "proto", "kernel"]);
        }
    }

    /// Returns the node's IPv4 addresses, IPv4 routes and permanent neighbors that are not Tartan's.
    pub(crate) fn foreign(&self) -> Vec<String> {
        let lists = ["-o -4 address", "-4 route", "neigh show nud permanent"].map(|what| {
            self.lab.on_node(NODE, &["ip"].into_iter().chain(what.split(' ')).collect::<Vec<_>>())
        });
        let ours = |line: &str| {
            line.contains("proto 116")
                || line.contains(" tartan")
                || line.contains(" tt") && !line.contains(" ttffff")
        };
        let lines = lists.iter().flat_map(|list| list.lines()).filter(|line| !ours(line));
        let mut lines: Vec<String> = lines.map(str::to_owned).collect();
        lines.sort();
        lines
    }

    /// Starts probes of 1,000 packets per second in each family, between pods that the damage must not affect.
    pub(crate) fn probes(&self, pair: Pair) -> Vec<Probe> {
        let (from, to) = match pair {
            Pair::Neighbors => ("default_p4", "default/p7"),
            Pair::Across => ("default_p4", "default/p3"),
            Pair::Elsewhere => ("default_p2", "default/p3"),
        };
        let from = self.lab.netns(from);
        let start = |to: &IpAddr| Probe::start(&from, *to, Duration::from_millis(1));
        self.addresses[to].iter().map(start).collect()
    }

    /// Checks that the observed pod reaches pods on its own node and on another node, without packet loss.
    pub(crate) fn check_connectivity(&self) -> Result<(), String> {
        let from = self.lab.netns(POD);
        let others = ["default/p4", "default/p2"].into_iter().flat_map(|pod| &self.addresses[pod]);
        let probes: Vec<_> =
            others.map(|to| (to, Probe::start(&from, *to, Duration::from_millis(1)))).collect();
        std::thread::sleep(Duration::from_millis(10));
        let lost = probes.into_iter().filter_map(|(to, probe)| {
            let outcome = probe.finish();
            (!outcome.lost.is_empty()).then(|| format!("the pod does not reach {to}: {outcome:?}\n"))
        });
        let lost: String = lost.collect();
        if lost.is_empty() { Ok(()) } else { Err(lost) }
    }
}

/// Returns an MTU that differs from all those that Tartan sets.
pub(crate) fn another_mtu() -> Mtu {
    1400.try_into().expect("an MTU")
}

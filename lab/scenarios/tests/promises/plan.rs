//! The test plan that a seed generates: a configuration, a policy that protects the server, and a sequence of changes and
//! faults.

use std::fmt;

use tartan_scenarios::SeededRng;

pub(crate) const NODES: [&str; 3] = ["n1", "n2", "n3"];
pub(crate) const RACK_ROUTERS: [&str; 2] = ["tor1", "tor2"];
pub(crate) const NAT: &str = "home";
/// Number of steps in a plan, not counting [`Step::ReuseAddresses`] and the final [`Step::Heal`].
const STEPS: usize = 6;
const ENCRYPTIONS: [&str; 4] = ["off", "preferred", "required", "required"];

/// The configuration and the steps of one test run.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    pub(crate) setup: Setup,
    pub(crate) steps: Vec<Step>,
}

/// The lab's initial configuration.
#[derive(Debug)]
pub(crate) struct Setup {
    pub(crate) preset: &'static str,
    pub(crate) store: &'static str,
    pub(crate) family: &'static str,
    pub(crate) attachment: &'static str,
    pub(crate) paths: &'static str,
    pub(crate) encryption: &'static str,
    pub(crate) has_host_firewall: bool,
    pub(crate) has_router: bool,
    pub(crate) denial: Denial,
    /// True if `n3` is behind the NAT router [`NAT`].
    pub(crate) has_nat: bool,
    /// True if `n2` is in a different rack from `n1` and `n3`.
    pub(crate) has_racks: bool,
    /// True if nodes authenticate by their keys instead of a password.
    pub(crate) has_node_keys: bool,
}

/// The kind of policy that blocks the denied clients from the server.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Denial {
    /// A Kubernetes ingress policy on the server that allows only the allowed client.
    Ingress,
    /// A Calico ingress policy on the server that denies the denied clients.
    CalicoIngress,
    /// A Calico egress policy on the denied clients that blocks traffic to the server.
    CalicoEgress,
}

/// A configuration change or a fault. Faults stay active until [`Step::Heal`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// Applies a policy through `n1` that denies this UDP port on one pod of each node.
    ClosePort(u16),
    Kill(&'static str),
    Stop(&'static str),
    /// Kills an agent and starts it again.
    Restart(&'static str),
    Partition(&'static str, &'static str),
    BlockUdp(u16),
    FillDisk(&'static str),
    /// Simulates another program that routes the addresses of remote pods out through this node's uplink.
    ForeignRoutes(&'static str),
    /// The BGP router announces each pod's address.
    AnnouncePods,
    /// A rack's router drops its routes to the pods of the other rack.
    LoseRoutes(&'static str),
    /// The NAT router flushes its connection table.
    FlushNat,
    SetEncryption(&'static str),
    SetPaths(&'static str),
    /// A pod that the server allows is deleted, and a denied pod gets its addresses.
    ReuseAddresses,
    Heal,
}

impl Plan {
    pub(crate) fn new(seed: u64) -> Plan {
        let mut chance = SeededRng::new(seed);
        let mut setup = Setup::new(&mut chance);
        if seed % 10 == 9 {
            // NAT traversal needs an encrypted mesh that uses the sleeve.
            setup =
                Setup { store: "gossip", encryption: "required", has_router: false, has_nat: true, ..setup };
        }
        if seed % 10 == 7 {
            setup =
                Setup { preset: "calico", paths: "[direct]", has_router: false, has_racks: true, ..setup };
        }
        setup.has_node_keys = setup.store != "gossip" && !seed.is_multiple_of(3);
        let mut steps: Vec<Step> = Vec::new();
        while steps.len() < STEPS {
            let step = setup.any_step(&mut chance, 7000 + steps.len() as u16);
            let mut standing = steps.iter().rev().take_while(|step| **step != Step::Heal);
            if !standing.any(|earlier| earlier.clashes(step)) {
                steps.push(step);
            }
        }
        steps.insert(chance.below(STEPS as u64 + 1) as usize, Step::ReuseAddresses);
        Plan { seed, setup, steps }
    }
}

impl Setup {
    fn new(chance: &mut SeededRng) -> Setup {
        let preset = pick(chance, &["flannel", "canal", "calico", "weave", "weave"]);
        let is_segment = preset == "weave";
        Setup {
            preset,
            store: pick(chance, &["sqlite", "etcd", "gossip", "gossip"]),
            family: pick(chance, &["ipv4", "ipv6", "dual", "dual"]),
            attachment: if is_segment { "bridge" } else { pick(chance, &["bridge", "routed"]) },
            paths: any_paths(chance, preset),
            encryption: pick(chance, &ENCRYPTIONS),
            has_host_firewall: chance.below(3) == 0,
            has_nat: false,
            has_racks: false,
            has_node_keys: false,
            has_router: preset == "calico" && chance.below(3) > 0,
            denial: pick(chance, &[Denial::Ingress, Denial::CalicoIngress, Denial::CalicoEgress]),
        }
    }

    /// Returns a random step. The agent of `n1` is never left stopped and its disk is never filled, because every `apply` runs
    /// there.
    fn any_step(&self, chance: &mut SeededRng, port: u16) -> Step {
        let other = pick(chance, &NODES[1..]);
        let plug = |node| if self.has_nat && node == "n3" { NAT } else { node };
        match chance.below(16) {
            0..4 => Step::ClosePort(port),
            4 => Step::Kill(other),
            5 => Step::Stop(other),
            6 => Step::Restart(pick(chance, &NODES)),
            // The lab can partition only neighbors on the same link.
            7 if self.has_racks => {
                pick(chance, &[Step::Partition("n1", "n3"), Step::Partition("tor1", "tor2")])
            }
            8 | 11 if self.has_racks => Step::LoseRoutes(pick(chance, &RACK_ROUTERS)),
            7 => pick(chance, &[Step::Partition("n1", plug(other)), Step::Partition("n2", plug("n3"))]),
            8 => Step::BlockUdp(pick(chance, &[8472, 8473, 8474])),
            9 | 10 => Step::FillDisk(other),
            11 if self.has_router => Step::AnnouncePods,
            11 | 12 => Step::ForeignRoutes(pick(chance, &NODES)),
            13 if self.has_nat => Step::FlushNat,
            13 => Step::SetEncryption(pick(chance, &ENCRYPTIONS)),
            14 => Step::SetPaths(any_paths(chance, self.preset)),
            _ => Step::Heal,
        }
    }
}

impl Step {
    /// Returns true if this step breaks something until the next [`Step::Heal`].
    pub(crate) fn is_fault(self) -> bool {
        use Step::{BlockUdp, FillDisk, ForeignRoutes, Kill, LoseRoutes, Partition, Stop};
        matches!(
            self,
            Kill(_) | Stop(_) | Partition(..) | BlockUdp(_) | FillDisk(_) | ForeignRoutes(_) | LoseRoutes(_)
        )
    }

    /// Returns true if the step `later` cannot be taken while this step is still in effect.
    fn clashes(self, later: Step) -> bool {
        let agent = |step: Step| match step {
            Step::Kill(node) | Step::Stop(node) | Step::FillDisk(node) | Step::Restart(node) => Some(node),
            _ => None,
        };
        let is_down = matches!(self, Step::Kill(_) | Step::Stop(_));
        self == later || is_down && agent(self) == agent(later)
    }
}

fn any_paths(chance: &mut SeededRng, preset: &str) -> &'static str {
    match preset {
        "weave" => pick(chance, &["[vxlan, sleeve]", "[vxlan]", "[sleeve]"]),
        "calico" => pick(chance, &["[direct]", "[direct, vxlan]"]),
        _ => pick(chance, &["[vxlan]", "[direct, vxlan]", "[vxlan, sleeve]", "[direct]", "[sleeve]"]),
    }
}

fn pick<T: Copy>(chance: &mut SeededRng, among: &[T]) -> T {
    among[chance.below(among.len() as u64) as usize]
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed {0} (replay it with TARTAN_SEED={0}): {1:?}", self.seed, self.setup)?;
        self.steps.iter().zip(1..).try_for_each(|(step, number)| writeln!(f, "  step {number}: {step:?}"))
    }
}

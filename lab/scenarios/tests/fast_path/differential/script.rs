//! Generates a test script of traffic and cluster changes from a seed.

use tartan_model::Family;
use tartan_scenarios::SeededRng;

use super::stray::Stray;
use crate::testbed::{BRIDGED_CANAL, CALICO, CANAL};

/// The pods' MTU. `NARROW_MTU` is the underlay's MTU while a script lowers it.
pub(super) const MTU: usize = 1400;
pub(super) const NARROW_MTU: usize = 1350;
/// Number of backend pods. The first two are on `n2`, and the last one is on `n1`, with the client.
pub(super) const BACKENDS: usize = 3;

pub(super) const SLOTS: usize = 6;
const EPISODES: usize = 36;
/// Short connections follow one in this many episodes.
const EPISODES_PER_BURST: usize = 6;
/// Duration of an idle step. It is longer than the lease (lifetime) of a cache entry.
const IDLE_MS: u64 = 1100;
const MAX_IDLE_STEPS: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Client,
    Server,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    /// From the client pod to a backend's own address.
    Backend(usize),
    /// From the client pod to a Service.
    Service,
    /// From the client pod to the outside host, with masquerading or through an egress gateway.
    Outside,
    /// From the outside host to the Service's port on `n1`.
    NodePort,
}

/// A pair of client and server ports that successive connections reuse.
#[derive(Debug, Clone, Copy)]
pub(super) struct Slot {
    pub(super) is_tcp: bool,
    pub(super) family: Family,
    pub(super) target: Target,
}

/// An application's action on one [`Slot`]. Only `Exchange` opens a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Traffic {
    /// Alternating requests and responses.
    Exchange {
        count: usize,
        size: usize,
    },
    /// Messages without responses.
    Send {
        from: End,
        count: usize,
        size: usize,
    },
    /// Datagrams that the kernel splits (`UDP_SEGMENT`), with a short last segment.
    Segmented {
        count: usize,
        segment: usize,
    },
    /// A segment whose sequence and acknowledgement numbers are far ahead of the window, or far behind it.
    Stray {
        from: End,
        kind: Stray,
        is_ahead: bool,
    },
    Shutdown(End),
    Reset(End),
}

/// Short TCP connections, one after the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Burst {
    pub(super) target: Target,
    pub(super) family: Family,
    pub(super) count: usize,
    /// The size of each request and response.
    pub(super) size: usize,
    /// True if the first backend connects to the client pod instead.
    pub(super) is_reversed: bool,
    /// True if the connections must fail.
    pub(super) is_cut: bool,
    pub(super) uses_ecn: bool,
}

/// A change to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    /// Gives the Service another backend.
    Select(usize),
    /// Deletes a backend, and adds a new pod at its addresses.
    Replace(usize),
    /// Makes the policy deny all slots, or allow them again.
    Deny(bool),
    /// Makes the nodes prefer the named data path, such as `vxlan`.
    Path(&'static str),
    /// Lowers the MTU between the nodes, or restores it.
    Narrow(bool),
    Offloads(bool),
    /// Makes the underlay mark packets as congested, or stop that.
    Congest(bool),
    /// Drops the tunnel's packets in one of a node's netfilter hooks, or in none.
    Block {
        node: usize,
        hook: Option<&'static str>,
    },
    Encrypt(bool),
    /// Kills the agent of `n2`. Only short connections may follow.
    StopPeer,
    /// Removes `n2` from the cluster.
    RemovePeer,
    /// Suspends the agents, or resumes them. Seeds do not generate this.
    Suspend(bool),
    /// Runs `conntrack -D` for one slot.
    Forget {
        node: usize,
        slot: usize,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Traffic(usize, Traffic),
    Burst(Burst),
    Change(Change),
    Idle { ms: u64 },
}

#[derive(Debug, Clone)]
pub(super) struct Script {
    pub(super) options: &'static str,
    /// True if Tartan implements the Service. Otherwise rules like kube-proxy's do.
    pub(super) has_own_service: bool,
    /// True if `n2` is the egress gateway of the client pod.
    pub(super) has_gateway: bool,
    pub(super) slots: Vec<Slot>,
    pub(super) steps: Vec<Step>,
}

impl Script {
    pub(super) fn generate(seed: u64) -> Script {
        let options = [CANAL, BRIDGED_CANAL, CANAL, CALICO][(seed % 4) as usize];
        let script = Script {
            options,
            has_own_service: seed % 3 == 1,
            has_gateway: seed % 5 == 4,
            slots: Vec::new(),
            steps: Vec::new(),
        };
        let mut generator = Generator { chance: SeededRng::new(seed), script, path: "vxlan" };
        (0..SLOTS).for_each(|number| generator.add_slot(number % 3 != 2));
        for episode in 1..=EPISODES {
            generator.add_episode();
            if episode % EPISODES_PER_BURST == 0 {
                generator.add_short_episode();
            }
        }
        generator.add_removal();
        generator.script
    }
}

struct Generator {
    chance: SeededRng,
    script: Script,
    path: &'static str,
}

impl Generator {
    fn below(&mut self, limit: usize) -> usize {
        self.chance.below(limit as u64) as usize
    }

    fn one_of<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    fn add_slot(&mut self, is_tcp: bool) {
        let (mut target, mut family) = self.destination();
        if self.script.has_gateway && self.script.slots.len() < SLOTS / 2 {
            (target, family) = (Target::Outside, self.one_of(&Family::ALL));
        }
        self.script.slots.push(Slot { is_tcp, family, target });
    }

    fn destination(&mut self) -> (Target, Family) {
        let backend = Target::Backend(self.below(BACKENDS));
        let target = self.one_of(&[
            backend,
            backend,
            Target::Service,
            Target::Service,
            Target::Outside,
            Target::NodePort,
        ]);
        let has_ipv6 = matches!(target, Target::Backend(_) | Target::Service);
        let family = if has_ipv6 { self.one_of(&Family::ALL) } else { Family::Ipv4 };
        (target, family)
    }

    fn traffic(&mut self, slot: usize, traffic: Traffic) {
        self.script.steps.push(Step::Traffic(slot, traffic));
    }

    fn change(&mut self, change: Change) {
        self.script.steps.push(Step::Change(change));
    }

    /// Returns the size of a message that just fills a packet.
    fn full_size(&self, slot: usize) -> usize {
        let Slot { is_tcp, family, .. } = self.script.slots[slot];
        MTU - if family == Family::Ipv4 { 20 } else { 40 } - if is_tcp { 32 } else { 8 }
    }

    fn size(&mut self, slot: usize) -> usize {
        let full = self.full_size(slot);
        self.one_of(&[1, 100, 100, full - 1, full, full + 1, 3 * full])
    }

    fn exchange(&mut self, slot: usize) {
        let (count, size) = (self.one_of(&[2, 20, 20, 40]), self.size(slot));
        self.traffic(slot, Traffic::Exchange { count, size });
    }

    fn send(&mut self, slot: usize, from: End) {
        let (count, size) = if self.script.slots[slot].is_tcp {
            (self.one_of(&[1, 30]), self.one_of(&[100, 60_000]))
        } else {
            (20, self.size(slot))
        };
        self.traffic(slot, Traffic::Send { from, count, size });
    }

    fn maybe_idle(&mut self) {
        let so_far = self.script.steps.iter().filter(|step| matches!(step, Step::Idle { .. })).count();
        if self.below(8) == 0 && so_far < MAX_IDLE_STEPS {
            self.script.steps.push(Step::Idle { ms: IDLE_MS });
        }
    }

    /// Returns true if conntrack may have started to track the slot's connection midstream. Conntrack then accepts a stray FIN
    /// or reset. After a reset from the server, the next connection reuses that entry (`nf_conntrack_tcp_packet`). The fast
    /// path may drop such segments, which is an accepted difference.
    fn is_unchecked(&self, slot: usize) -> bool {
        let latest = self.script.steps.iter().rev().find_map(|step| match *step {
            Step::Change(Change::Forget { slot: it, .. }) if it == slot => Some(true),
            Step::Traffic(it, Traffic::Reset(End::Client) | Traffic::Shutdown(_)) if it == slot => {
                Some(false)
            }
            _ => None,
        });
        latest == Some(true)
    }

    /// Adds a group of steps for a random slot. No retransmission is pending after the group, because its timing would differ
    /// between the two labs.
    fn add_episode(&mut self) {
        let slot = self.below(SLOTS);
        let (one, other) = self.one_of(&[(End::Client, End::Server), (End::Server, End::Client)]);
        let is_tcp = self.script.slots[slot].is_tcp;
        if is_tcp || self.below(3) > 0 {
            self.exchange(slot);
        }
        self.maybe_idle();
        match (self.below(10), is_tcp) {
            (0..3, _) => self.add_change(slot),
            (3, _) | (4..7, false) => self.send(slot, one),
            (4 | 5, true) => {
                let kind = self.one_of(&[Stray::Reset, Stray::Reset, Stray::Fin, Stray::Data]);
                let is_ahead = self.below(2) == 0;
                // Services turn off conntrack's window check for the whole node.
                let is_unchecked = self.script.has_own_service || self.is_unchecked(slot);
                let kind = if is_unchecked { Stray::Data } else { kind };
                self.traffic(slot, Traffic::Stray { from: one, kind, is_ahead });
            }
            (6 | 7, true) => self.traffic(slot, Traffic::Reset(one)),
            (_, true) => {
                self.traffic(slot, Traffic::Shutdown(one));
                if self.below(2) == 0 {
                    self.send(slot, other);
                }
                let last =
                    self.one_of(&[Traffic::Shutdown(other), Traffic::Shutdown(other), Traffic::Reset(other)]);
                self.traffic(slot, last);
            }
            (_, false) => {
                let narrows = self.uses_vxlan() && self.below(2) == 0;
                let segment = self.full_size(slot) - self.one_of(&[0, 0, 500]);
                self.script.steps.extend(narrows.then_some(Step::Change(Change::Narrow(true))));
                self.traffic(slot, Traffic::Segmented { count: 10, segment });
                self.script.steps.extend(narrows.then_some(Step::Change(Change::Narrow(false))));
            }
        }
    }

    /// Returns a burst to a random destination.
    fn burst(&mut self) -> Burst {
        let (target, family) = self.destination();
        let size = self.one_of(&[20, 100, 100, 440, 3 * MTU]);
        Burst { target, family, count: 8, size, is_reversed: false, is_cut: false, uses_ecn: false }
    }

    /// Returns a burst between the client pod and a pod on the other node.
    fn remote_burst(&mut self) -> Burst {
        let (family, is_reversed) = (self.one_of(&Family::ALL), self.below(2) == 0);
        Burst { target: Target::Backend(0), family, is_reversed, ..self.burst() }
    }

    /// Adds short connections that fill the peer cache, a change, and connections that must fail.
    fn add_cut(&mut self, burst: Burst, change: Change) {
        let cut = Burst { count: 2, is_cut: true, ..burst };
        self.script.steps.extend([Step::Burst(burst), Step::Change(change), Step::Burst(cut)]);
    }

    fn uses_vxlan(&self) -> bool {
        self.script.options != CALICO && self.path == "vxlan"
    }

    /// Adds a group of steps with short connections.
    fn add_short_episode(&mut self) {
        let (any, remote) = (self.burst(), self.remote_burst());
        match self.below(8) {
            0 | 1 => {
                self.change(Change::Congest(true));
                self.script.steps.extend([any, remote].map(|it| Step::Burst(Burst { uses_ecn: true, ..it })));
                self.change(Change::Congest(false));
            }
            2 => {
                self.add_cut(remote, Change::Deny(true));
                self.change(Change::Deny(false));
            }
            3 | 4 if self.uses_vxlan() => {
                let (node, hook) = (self.below(2), self.one_of(&["input", "output"]));
                self.add_cut(remote, Change::Block { node, hook: Some(hook) });
                self.change(Change::Block { node, hook: None });
            }
            5 if self.script.options != CALICO => {
                self.script.steps.push(Step::Burst(remote));
                self.change(Change::Encrypt(true));
                self.script.steps.push(Step::Burst(remote));
                self.change(Change::Encrypt(false));
                self.change(Change::Path(self.path));
            }
            _ => {}
        }
        self.script.steps.push(Step::Burst(any));
    }

    /// Ends the script with the removal of `n2`, whose pods then try to connect.
    fn add_removal(&mut self) {
        if self.uses_vxlan() {
            let burst = Burst { is_reversed: true, ..self.remote_burst() };
            self.change(Change::StopPeer);
            self.add_cut(burst, Change::RemovePeer);
        }
    }

    fn add_change(&mut self, slot: usize) {
        let (backend, node, is_on) = (self.below(BACKENDS), self.below(2), self.below(2) == 0);
        match self.below(9) {
            0 | 1 => self.change(Change::Select(backend)),
            2 => self.change(Change::Replace(backend)),
            3 => {
                self.change(Change::Deny(true));
                self.traffic(slot, Traffic::Send { from: End::Client, count: 1, size: 100 });
                self.change(Change::Deny(false));
            }
            4 if self.script.options != CALICO => {
                self.path = self.one_of(&["vxlan", "vxlan", "sleeve", "direct"]);
                self.change(Change::Path(self.path));
            }
            4 | 5 => self.change(Change::Offloads(is_on)),
            6 => {
                // kube-proxy replaces the backend of a UDP flow in this order.
                self.change(Change::Select(backend));
                self.exchange(slot);
                self.change(Change::Forget { node: 0, slot });
            }
            _ => self.change(Change::Forget { node, slot }),
        }
        self.exchange(slot);
    }
}

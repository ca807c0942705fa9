//! The network namespaces of a simulated machine, and the veth pairs between them.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::resume_unwind;

use tartan_dataplane::{ForeignLink, KernelState, Key, Link, LinkKind, Row, Step, StepError};
use tartan_kernel::netns::NetnsId;
use tartan_model::{IfName, NoUplink, Uplink};

/// `EPERM` (errno(3)).
const NOT_PERMITTED: i32 = 1;

/// The panic payload that unwinds a tick to simulate the agent being killed.
pub(crate) struct AgentDied;

/// The network namespaces that an injected fault applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    Node,
    Pod,
}

/// One end of a veth pair.
type End = (NetnsId, IfName);

pub(super) struct Machine {
    /// The node's own network namespace.
    pub(super) own: NetnsId,
    namespaces: BTreeMap<NetnsId, KernelState>,
    veths: Vec<[End; 2]>,
    /// Veth ends that are in the node's namespace and wait to be moved into a pod. The agent sees them as foreign links.
    outside: BTreeMap<IfName, Link>,
    pub(super) uplink: Result<Uplink, NoUplink>,
    pub(super) underlay_changed: bool,
    pub(super) refused: BTreeSet<(Place, &'static str)>,
    pub(super) is_readable: bool,
    pub(super) are_events_lost: bool,
    /// Network namespaces in which another process has already bound the socket that the agent listens on.
    pub(super) taken_sockets: BTreeSet<NetnsId>,
    /// True if the module `br_netfilter` is not loaded.
    pub(super) lacks_bridge_filter: bool,
    pub(super) kills_at: Option<&'static str>,
    /// A counter that increases with each change. `received` is its value when the agent last received notifications.
    pub(super) version: u64,
    pub(super) received: u64,
}

impl Machine {
    pub(super) fn new(own: NetnsId, uplink: Uplink) -> Machine {
        let links = [IfName::LOOPBACK, uplink.name.clone()];
        let foreign = links.into_iter().map(|link| (link, ForeignLink { up: true })).collect();
        Machine {
            own,
            namespaces: BTreeMap::from([(own, KernelState { foreign, ..KernelState::default() })]),
            veths: Vec::new(),
            outside: BTreeMap::new(),
            uplink: Ok(uplink),
            underlay_changed: false,
            refused: BTreeSet::new(),
            is_readable: true,
            are_events_lost: false,
            taken_sockets: BTreeSet::new(),
            lacks_bridge_filter: false,
            kills_at: None,
            version: 0,
            received: 0,
        }
    }

    pub(super) fn state(&self, netns: &NetnsId) -> Option<&KernelState> {
        self.namespaces.get(netns)
    }

    pub(super) fn add_netns(&mut self, netns: NetnsId) {
        let foreign = [(IfName::LOOPBACK, ForeignLink { up: true })].into();
        self.namespaces.insert(netns, KernelState { foreign, ..KernelState::default() });
    }

    pub(super) fn delete_netns(&mut self, netns: &NetnsId) {
        self.namespaces.remove(netns);
        self.remove_single_ends();
    }

    pub(super) fn has_events(&self) -> bool {
        self.version != self.received || self.underlay_changed || self.are_events_lost
    }

    /// Adds a link to the node's namespace, bypassing the agent's kernel driver.
    pub(super) fn add_link(&mut self, link: Link) {
        self.version += 1;
        if let Some(own) = self.namespaces.get_mut(&self.own) {
            own.rows.insert(Row::Link(link));
        }
    }

    /// Removes a row (kernel object), regardless of who created it.
    pub(super) fn remove(&mut self, netns: &NetnsId, key: &Key) {
        let Some(state) = self.namespaces.get_mut(netns) else { return };
        if let Some(row) = state.rows.get(key).cloned() {
            self.version += 1;
            state.apply_step(&Step::Remove { row }).expect("an existing row can be removed");
        }
        if let Key::Link(link) = key
            && *netns == self.own
            && self.outside.remove(link).is_some()
        {
            self.version += 1;
            state.foreign.remove(link);
        }
        self.remove_single_ends();
    }

    /// Moves a link from the node into a pod's network namespace, and sets it up there.
    pub(super) fn move_link(&mut self, link: &IfName, netns: NetnsId, name: &IfName) {
        let moved = self.outside.remove(link).expect("the link to move exists");
        self.version += 1;
        if let Some(own) = self.namespaces.get_mut(&self.own) {
            own.foreign.remove(link);
        }
        let state = self.namespaces.get_mut(&netns).expect("there is such a namespace");
        state.rows.insert(Row::Link(Link { name: name.clone(), up: true, ..moved }));
        let before = (self.own, link.clone());
        for end in self.veths.iter_mut().flatten().filter(|end| **end == before) {
            *end = (netns, name.clone());
        }
    }

    /// Applies one step from the agent, or injects a configured fault. `peer` is the namespace for the other end of a new veth.
    pub(super) fn step(
        &mut self,
        netns: &NetnsId,
        step: &Step,
        peer: Option<NetnsId>,
    ) -> Result<(), StepError> {
        let place = if *netns == self.own { Place::Node } else { Place::Pod };
        let table = step.key().table();
        if place == Place::Node && self.kills_at.take_if(|at| *at == table).is_some() {
            resume_unwind(Box::new(AgentDied));
        }
        if self.refused.contains(&(place, table)) {
            return Err(StepError::Kernel { errno: NOT_PERMITTED, text: "Operation not permitted".into() });
        }
        self.version += 1;
        match step {
            Step::Create { row: Row::Link(link) } if link.peer.is_some() => {
                self.create_veth(netns, link, peer.ok_or(StepError::NoNamespace)?)?;
            }
            _ => self.namespaces.get_mut(netns).ok_or(StepError::NoNamespace)?.apply_step(step)?,
        }
        if matches!(step, Step::Remove { row: Row::Link(_) }) {
            self.remove_single_ends();
        }
        Ok(())
    }

    /// Creates a veth pair. On failure, neither end is created.
    fn create_veth(&mut self, netns: &NetnsId, link: &Link, pod: NetnsId) -> Result<(), StepError> {
        let peer = link.peer.as_ref().ok_or(StepError::NoNamespace)?;
        let inside = self.namespaces.get(&pod).ok_or(StepError::NoNamespace)?;
        if has_link(inside, &peer.name) {
            return Err(StepError::Exists);
        }
        let host = self.namespaces.get_mut(netns).ok_or(StepError::NoNamespace)?;
        host.apply_step(&Step::Create { row: Row::Link(link.clone()) })?;
        let other = Link {
            name: peer.name.clone(),
            kind: LinkKind::Veth,
            mac: peer.mac,
            mtu: link.mtu,
            up: false,
            master: None,
            hairpin_nat: false,
            in_segment: false,
            gso_max_size: None,
            alias: Box::default(),
            peer: None,
        };
        if let Some(inside) = self.namespaces.get_mut(&pod) {
            if pod == self.own {
                inside.foreign.insert(peer.name.clone(), ForeignLink { up: false });
                self.outside.insert(peer.name.clone(), other);
            } else {
                inside.rows.insert(Row::Link(other));
            }
        }
        self.veths.push([(*netns, link.name.clone()), (pod, peer.name.clone())]);
        Ok(())
    }

    /// Removes each veth end whose peer is gone, as Linux does (drivers/net/veth.c, `veth_dellink`).
    fn remove_single_ends(&mut self) {
        let is_there =
            |(netns, link): &End| self.namespaces.get(netns).is_some_and(|state| has_link(state, link));
        let (whole, broken): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.veths).into_iter().partition(|ends| ends.iter().all(is_there));
        self.veths = whole;
        for (netns, link) in broken.into_iter().flatten() {
            self.remove(&netns, &Key::Link(link));
        }
    }
}

fn has_link(state: &KernelState, link: &IfName) -> bool {
    state.rows.link(link).is_some() || state.foreign.contains_key(link)
}

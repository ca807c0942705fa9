//! What a lab remembers of itself, in `lab.json`: what it was asked for and what it made.
//!
//! Every change reads the file anew under a lock and replaces it whole, so that verbs may run at the same time.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};
use tartan_model::{ContainerId, Family, NetworkName, PodName};

use crate::error::Usage;
use crate::fault::Fault;
use crate::names::{LabName, LabNode};
use crate::nat::NatRouter;
use crate::racks::RackDesign;
use crate::router::Router;
use crate::store::LabStore;
use crate::wire::{self, Layout};

/// The most nodes of a lab: a bridge has at most 1023 ports.
pub const MAX_NODES: u32 = 500;
/// The most pods of a lab.
pub const MAX_PODS: u32 = 5000;
/// The longest file that is read: 16 MiB.
const MAX_FILE: u64 = 16 << 20;

/// A lab.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct State {
    /// Its name.
    pub name: LabName,
    /// The preset that it was made from.
    pub preset: String,
    /// The families that its pods have.
    pub families: Vec<Family>,
    /// The family that its nodes talk in.
    pub underlay: Family,
    /// Whether they have addresses of the other family, too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_dual: bool,
    /// Where its state is.
    #[serde(default)]
    pub store: LabStore,
    /// How many links join them.
    #[serde(default = "one")]
    pub links: u8,
    /// How many interfaces each node has. Programs of release 0.1.0 know labs with one only.
    #[serde(default = "one", skip_serializing_if = "is_one")]
    pub uplinks: u8,
    /// If its links are racks, how their nodes are divided into autonomous systems.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub racks: Option<RackDesign>,
    /// What `--set` changed, as it was written.
    pub settings: Vec<String>,
    /// The number of the next node or router; numbers are not used twice, as other nodes may remember an address.
    pub next_index: u32,
    /// Its nodes.
    pub nodes: Vec<NodeState>,
    /// The routers beside its nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routers: Vec<Router>,
    /// The NAT routers in front of some nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nat_routers: Vec<NatRouter>,
    /// Its pods.
    pub pods: Vec<PodState>,
    /// The faults that stand.
    pub faults: Vec<Fault>,
}

/// A node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeState {
    /// Its name.
    pub name: LabNode,
    /// Its number, counted from 0; its address follows from it.
    pub index: u32,
    /// Its address on the wire.
    pub address: IpAddr,
    /// The NAT router that it is behind. Its address is then on that router's private link.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub behind: Option<LabNode>,
}

/// Where a node or router is plugged in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Interface {
    /// The link, counted from 0.
    pub(crate) link: u8,
    /// Its port there.
    pub(crate) port: String,
    /// Its own number: 1 for `eth1`.
    pub(crate) number: u8,
}

/// A pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PodState {
    /// Its name.
    pub name: PodName,
    /// The node that it is on.
    pub node: LabNode,
    /// The id that the plugin knows it by.
    pub container: ContainerId,
    /// The network that it is in.
    pub network: NetworkName,
    /// The addresses that the plugin gave it; none until then.
    pub addresses: Vec<IpAddr>,
    /// The labels that the plugin was told.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Whether `lab pod label` has written an object about it, which goes with it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub declared: bool,
}

/// Labs of before there could be more have one link, and one interface for each node.
#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde hands over a reference")]
fn is_one(number: &u8) -> bool {
    *number == 1
}

fn one() -> u8 {
    1
}

impl State {
    /// What its wire is like.
    pub fn layout(&self) -> Layout {
        let State { underlay, is_dual, links, uplinks, .. } = *self;
        Layout { underlay, is_dual, links, uplinks, has_racks: self.racks.is_some() }
    }

    /// A node by its name.
    ///
    /// # Errors
    /// When there is none; says which there are.
    pub fn node(&self, name: &LabNode) -> Result<&NodeState> {
        let found = self.nodes.iter().find(|node| node.name == *name);
        found.with_context(|| {
            Usage(format!("lab {}: there is no node {name}; there are {}", self.name, self.node_list()))
        })
    }

    /// The interfaces of a node or router by its name.
    ///
    /// # Errors
    /// When there is none; says which there are.
    pub(crate) fn interfaces(&self, name: &LabNode) -> Result<Vec<Interface>> {
        if let Some(router) = self.routers.iter().find(|router| router.name == *name) {
            let links = router.rack.map(|_| wire::SPINE).into_iter().chain([router.link(self.layout())]);
            let interface =
                |(link, number)| Interface { link, port: wire::port_of(router.index, number), number };
            return Ok(links.zip(0..).map(interface).collect());
        }
        if let Some(router) = self.nat_routers.iter().find(|router| router.name == *name) {
            let link = self.layout().link_of(router.index);
            return Ok(vec![Interface { link, port: wire::port(router.index), number: 0 }]);
        }
        let node = self.nodes.iter().find(|node| node.name == *name).with_context(|| {
            let routers = self.router_names().map(ToString::to_string);
            let names = [self.node_list()].into_iter().chain(routers).collect::<Vec<_>>().join(", ");
            Usage(format!("lab {}: there is no node or router {name}; there are {names}", self.name))
        })?;
        if let Some(router) = &node.behind {
            bail!(Usage(format!("lab {}: {name} is behind NAT; specify its NAT router {router}", self.name)));
        }
        let interface = |number| Interface {
            link: self.layout().link_by(node.index, number),
            port: wire::port_of(node.index, number),
            number,
        };
        Ok((0..self.uplinks).map(interface).collect())
    }

    /// The interfaces by which two nodes or routers are on one link; None if no link joins them.
    ///
    /// # Errors
    /// When one of them is not there.
    pub(crate) fn joined(&self, a: &LabNode, b: &LabNode) -> Result<Option<(Interface, Interface)>> {
        let (a, b) = (self.interfaces(a)?, self.interfaces(b)?);
        let mut pairs = a.iter().flat_map(|a| b.iter().map(move |b| (a, b)));
        Ok(pairs.find(|(a, b)| a.link == b.link).map(|(a, b)| (a.clone(), b.clone())))
    }

    /// A pod by its name.
    ///
    /// # Errors
    /// When there is none.
    pub fn pod(&self, name: &PodName) -> Result<&PodState> {
        let found = self.pods.iter().find(|pod| pod.name == *name);
        found.with_context(|| {
            Usage(format!("lab {}: there is no pod {name}; `tartan lab status` lists the pods", self.name))
        })
    }

    /// The nodes whose agents nobody ended.
    pub fn running(&self) -> impl Iterator<Item = &NodeState> {
        let was_ended = |name| self.faults.iter().any(|fault| fault.ended() == Some(name));
        self.nodes.iter().filter(move |node| !was_ended(&node.name))
    }

    /// Takes the next number, for a new node or router of this name.
    ///
    /// # Errors
    /// When one has that name, or there were as many as there can be.
    pub(crate) fn take_number(&mut self, name: &LabNode) -> Result<u32> {
        let (lab, nodes) = (&self.name, self.nodes.iter().map(|node| &node.name));
        if nodes.chain(self.router_names()).any(|other| other == name) {
            bail!(Usage(format!("lab {lab}: node or router {name} already exists; choose another name")));
        }
        if self.next_index >= MAX_NODES {
            bail!(Usage(format!("lab {lab}: it has had {MAX_NODES} nodes and routers, the maximum")));
        }
        self.next_index += 1;
        Ok(self.next_index - 1)
    }

    /// Returns the names of the BGP routers and the NAT routers.
    pub(crate) fn router_names(&self) -> impl Iterator<Item = &LabNode> {
        self.routers
            .iter()
            .map(|router| &router.name)
            .chain(self.nat_routers.iter().map(|router| &router.name))
    }

    fn node_list(&self) -> String {
        let names: Vec<&str> = self.nodes.iter().map(|node| node.name.as_str()).collect();
        names.join(", ")
    }
}

/// Whether there is such a file.
pub fn exists(lab: &LabName) -> bool {
    path(lab).exists()
}

/// Reads a lab's file.
///
/// # Errors
/// When the lab is not up, or its file is gone or unreadable.
pub fn load(lab: &LabName) -> Result<State> {
    let path = path(lab);
    let too_long = fs::metadata(&path).is_ok_and(|file| file.len() > MAX_FILE);
    if too_long {
        bail!("{}: longer than 16 MiB; take the lab down: tartan lab down --lab {lab}", path.display());
    }
    let text = match fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            bail!(Usage(format!("lab {lab} is not up; bring it up: tartan lab up --lab {lab}")))
        }
        other => other.with_context(|| format!("cannot read {}", path.display()))?,
    };
    serde_json::from_str(&text)
        .with_context(|| format!("{}: take the lab down: tartan lab down --lab {lab}", path.display()))
}

/// Writes the file of a new lab.
///
/// # Errors
/// When the file cannot be written.
pub fn create(state: &State) -> Result<()> {
    let directory = state.name.directory();
    fs::create_dir_all(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
    write(state)
}

/// Changes a lab's file; nothing is written when the change fails.
///
/// # Errors
/// When the lab is not up, the change fails, or the file cannot be written.
pub fn change<T>(lab: &LabName, change: impl FnOnce(&mut State) -> Result<T>) -> Result<T> {
    let directory = lab.directory();
    let locked = File::open(&directory).ok().and_then(|file| Flock::lock(file, FlockArg::LockExclusive).ok());
    let mut state = load(lab)?;
    let result = change(&mut state)?;
    write(&state)?;
    drop(locked);
    Ok(result)
}

fn write(state: &State) -> Result<()> {
    let path = path(&state.name);
    let new = path.with_extension("json.new");
    let text = serde_json::to_string_pretty(state)?;
    File::create(&new)
        .and_then(|mut file| file.write_all(text.as_bytes()))
        .and_then(|()| fs::rename(&new, &path))
        .with_context(|| format!("cannot write {}", path.display()))
}

fn path(lab: &LabName) -> PathBuf {
    lab.directory().join("lab.json")
}

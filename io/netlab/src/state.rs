//! A lab's persistent state in `lab.json`: its options and everything that it has created.
//!
//! Every change rereads the file under a lock and replaces it atomically, so that commands can run concurrently.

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

/// Maximum number of nodes in a lab. A bridge has at most 1023 ports.
pub const MAX_NODES: u32 = 500;
/// Maximum number of pods in a lab.
pub const MAX_PODS: u32 = 5000;
/// Maximum size of the state file: 16 MiB.
const MAX_FILE_BYTES: u64 = 16 << 20;

/// A lab's state, as stored in `lab.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct State {
    pub name: LabName,
    /// The preset that the lab was created from.
    pub preset: String,
    /// The pods' address families.
    pub families: Vec<Family>,
    /// The address family of the traffic between nodes.
    pub underlay: Family,
    /// True if nodes have both IPv4 and IPv6 addresses.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_dual: bool,
    /// The kind of datastore that the agents use.
    #[serde(default)]
    pub store: LabStore,
    /// Number of links that the nodes are spread over.
    #[serde(default = "one")]
    pub links: u8,
    /// Number of interfaces per node.
    #[serde(default = "one")]
    pub uplinks: u8,
    /// How the nodes are divided into autonomous systems. `None` if the lab has no racks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub racks: Option<RackDesign>,
    /// The `--set` arguments, as the user wrote them.
    pub settings: Vec<String>,
    /// Index of the next node or router. Indexes are never reused, because other nodes may still remember the old address.
    pub next_index: u32,
    pub nodes: Vec<NodeState>,
    /// The lab's BGP routers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routers: Vec<Router>,
    /// The NAT routers in front of some nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nat_routers: Vec<NatRouter>,
    pub pods: Vec<PodState>,
    /// The injected faults that are currently active.
    pub faults: Vec<Fault>,
}

/// The recorded state of a lab node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeState {
    pub name: LabNode,
    /// Zero-based index that determines the node's address.
    pub index: u32,
    /// The node's underlay address.
    pub address: IpAddr,
    /// The NAT router in front of the node, if any. The node's address is then on that router's private link.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub behind: Option<LabNode>,
}

/// A node's or router's interface on an underlay link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Interface {
    /// Zero-based number of the link.
    pub(crate) link: u8,
    /// Name of the port on the link's bridge.
    pub(crate) port: String,
    /// Number of the interface in the node or router: 1 for `eth1`.
    pub(crate) number: u8,
}

/// The recorded state of a lab pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PodState {
    pub name: PodName,
    /// The node that hosts the pod.
    pub node: LabNode,
    /// The container ID that is passed to the CNI plugin.
    pub container: ContainerId,
    /// The network that the pod is attached to.
    pub network: NetworkName,
    /// The addresses that the CNI plugin assigned. Empty until the plugin has returned.
    pub addresses: Vec<IpAddr>,
    /// The labels that were passed to the CNI plugin.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// True if `lab pod label` has created an object for the pod. That object is deleted together with the pod.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub declared: bool,
}

fn one() -> u8 {
    1
}

impl State {
    /// Returns the layout of the lab's underlay network.
    pub fn layout(&self) -> Layout {
        let State { underlay, is_dual, links, uplinks, .. } = *self;
        Layout { underlay, is_dual, links, uplinks, has_racks: self.racks.is_some() }
    }

    /// Returns the node with this name.
    ///
    /// # Errors
    /// Fails if there is no such node. The error lists the existing nodes.
    pub fn node(&self, name: &LabNode) -> Result<&NodeState> {
        let found = self.nodes.iter().find(|node| node.name == *name);
        found.with_context(|| {
            Usage(format!("lab {}: there is no node {name}; there are {}", self.name, self.node_list()))
        })
    }

    /// Returns the interfaces of the node or router with this name.
    ///
    /// # Errors
    /// Fails if there is no such node or router, or if the node is behind NAT.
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

    /// Returns the interfaces of `a` and `b` on a link that they share, or `None` if they share no link.
    ///
    /// # Errors
    /// Fails if `a` or `b` does not exist or is behind NAT.
    pub(crate) fn joined(&self, a: &LabNode, b: &LabNode) -> Result<Option<(Interface, Interface)>> {
        let (a, b) = (self.interfaces(a)?, self.interfaces(b)?);
        let mut pairs = a.iter().flat_map(|a| b.iter().map(move |b| (a, b)));
        Ok(pairs.find(|(a, b)| a.link == b.link).map(|(a, b)| (a.clone(), b.clone())))
    }

    /// Returns the pod with this name.
    ///
    /// # Errors
    /// Fails if there is no such pod.
    pub fn pod(&self, name: &PodName) -> Result<&PodState> {
        let found = self.pods.iter().find(|pod| pod.name == *name);
        found.with_context(|| {
            Usage(format!("lab {}: there is no pod {name}; `tartan lab status` lists the pods", self.name))
        })
    }

    /// Returns the nodes whose agent has not been stopped by an injected fault.
    pub fn running(&self) -> impl Iterator<Item = &NodeState> {
        let was_ended = |name| self.faults.iter().any(|fault| fault.ended() == Some(name));
        self.nodes.iter().filter(move |node| !was_ended(&node.name))
    }

    /// Allocates the next index for a new node or router called `name`.
    ///
    /// # Errors
    /// Fails if the name is taken, or if all [`MAX_NODES`] indexes have been used.
    pub(crate) fn allocate_index(&mut self, name: &LabNode) -> Result<u32> {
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

/// Returns true if the lab's state file exists.
pub fn exists(lab: &LabName) -> bool {
    path(lab).exists()
}

/// Reads a lab's state file.
///
/// # Errors
/// Fails if the lab is not up, or if its state file is unreadable.
pub fn load(lab: &LabName) -> Result<State> {
    let path = path(lab);
    let too_long = fs::metadata(&path).is_ok_and(|file| file.len() > MAX_FILE_BYTES);
    if too_long {
        bail!("{}: longer than 16 MiB; take the lab down: tartan lab down --lab {lab}", path.display());
    }
    let text = match fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            bail!(Usage(format!(
                "lab {lab} is not up; select another with --lab, or bring it up: tartan lab up --lab {lab}"
            )))
        }
        other => other.with_context(|| format!("cannot read {}", path.display()))?,
    };
    serde_json::from_str(&text)
        .with_context(|| format!("{}: take the lab down: tartan lab down --lab {lab}", path.display()))
}

/// Writes the state file of a new lab.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn create(state: &State) -> Result<()> {
    let directory = state.name.directory();
    fs::create_dir_all(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
    write(state)
}

/// Applies `change` to a lab's state under a lock, and saves the result. Nothing is written if `change` fails.
///
/// # Errors
/// Fails if the lab is not up, `change` fails, or the file cannot be written.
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

//! An in-memory simulation of a node's kernel, including its pods' network namespaces, with fault injection.

mod handle;
mod machine;

use std::cell::RefCell;
use std::fs::{self, File};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use tartan_dataplane::{Key, Link, Row, Rows};
use tartan_kernel::netns;
use tartan_model::{IfName, InterfaceAddress, Mtu, NoUplink, Uplink};

pub use handle::FakeKernel;
pub(crate) use machine::AgentDied;
use machine::{Machine, Place};

/// The name of the link to the other nodes.
const UPLINK: &str = "eth0";
/// Name of the file that represents the node's own network namespace.
const NODE_NETNS_FILE: &str = "node";

/// The test's handle to a node's simulated kernel. It outlives the node's agent.
#[derive(Clone)]
pub struct FakeNode {
    machine: Rc<RefCell<Machine>>,
    /// Directory of the files that represent network namespaces.
    folder: Rc<Path>,
}

impl FakeNode {
    /// Creates a kernel that has an uplink with `address` and no Tartan objects. Files in `folder` represent the network
    /// namespaces.
    pub fn new(folder: &Path, address: InterfaceAddress) -> FakeNode {
        let own = File::create(folder.join(NODE_NETNS_FILE)).expect("the folder can be written");
        let own = netns::id(own.as_fd()).expect("a file has an id");
        let uplink = Uplink {
            name: UPLINK.parse().expect("a name"),
            mtu: Mtu::try_from(1500).expect("an MTU"),
            addresses: vec![address],
            public_addresses: Vec::new(),
            by_default_route: true,
            is_strict: false,
            preferred: None,
        };
        FakeNode { machine: Rc::new(RefCell::new(Machine::new(own, uplink))), folder: folder.into() }
    }

    /// Opens the kernel as an agent does.
    pub fn open(&self) -> FakeKernel {
        FakeKernel::of_node(self.machine.clone())
    }

    /// Returns Tartan's rows (kernel objects) in the node's own network namespace.
    pub fn rows(&self) -> Rows {
        let machine = self.machine.borrow();
        machine.state(&machine.own).map(|state| state.rows.clone()).unwrap_or_default()
    }

    /// Returns all rows (kernel objects) in a pod's network namespace.
    pub fn pod_rows(&self, pod: &str) -> Rows {
        let netns = netns::id(self.open_netns(pod).as_fd()).expect("a file has an id");
        self.machine.borrow().state(&netns).map(|state| state.rows.clone()).unwrap_or_default()
    }

    /// Returns the path of a pod's network namespace.
    pub fn netns_path(&self, pod: &str) -> PathBuf {
        self.folder.join(format!("{pod}.netns"))
    }

    /// Opens a pod's network namespace, creating it if necessary.
    pub fn open_netns(&self, pod: &str) -> OwnedFd {
        let path = self.netns_path(pod);
        if let Ok(file) = File::open(&path) {
            return file.into();
        }
        let file = File::create(path).expect("the folder can be written");
        self.machine.borrow_mut().add_netns(netns::id(file.as_fd()).expect("a file has an id"));
        file.into()
    }

    /// Opens the node's own network namespace.
    pub fn open_own_netns(&self) -> OwnedFd {
        File::open(self.folder.join(NODE_NETNS_FILE)).expect("it is there").into()
    }

    /// Simulates another program moving a link from the node into a pod's network namespace and bringing it up.
    pub fn move_link(&self, link: &IfName, pod: &str, name: &IfName) {
        let id = netns::id(self.open_netns(pod).as_fd()).expect("a file has an id");
        self.machine.borrow_mut().move_link(link, id, name);
    }

    /// Deletes a pod's network namespace, with the links in it.
    pub fn delete_netns(&self, pod: &str) {
        let id = netns::id(self.open_netns(pod).as_fd()).expect("a file has an id");
        self.machine.borrow_mut().delete_netns(&id);
        // Rename the file instead of deleting it, so that a later namespace cannot reuse its inode number.
        let path = self.netns_path(pod);
        fs::rename(&path, path.with_extension(format!("deleted-{}", id.1))).expect("the file is there");
    }

    /// Simulates another program deleting a link on the node.
    pub fn delete_link(&self, link: &IfName) {
        self.delete(&Key::Link(link.clone()));
    }

    /// Simulates another program deleting a row (kernel object) on the node, with everything that Linux removes along with it.
    pub fn delete(&self, key: &Key) {
        let mut machine = self.machine.borrow_mut();
        let own = machine.own;
        machine.remove(&own, key);
    }

    /// Simulates another program deleting a row (kernel object) in a pod's network namespace.
    pub fn delete_in_pod(&self, pod: &str, row: &Row) {
        let id = netns::id(self.open_netns(pod).as_fd()).expect("a file has an id");
        self.machine.borrow_mut().remove(&id, &row.key());
    }

    /// Simulates another program, or another part of the agent, adding a link on the node.
    pub fn add_link(&self, link: Link) {
        self.machine.borrow_mut().add_link(link);
    }

    /// Changes the MTU of the uplink.
    pub fn set_mtu(&self, mtu: u32) {
        let mut machine = self.machine.borrow_mut();
        if let Ok(uplink) = &mut machine.uplink {
            uplink.mtu = Mtu::try_from(mtu).expect("an MTU");
        }
        machine.underlay_changed = true;
    }

    /// Replaces the uplink's address.
    pub fn set_address(&self, address: InterfaceAddress) {
        let mut machine = self.machine.borrow_mut();
        if let Ok(uplink) = &mut machine.uplink {
            uplink.addresses = vec![address];
        }
        machine.underlay_changed = true;
    }

    /// Replaces the uplink, or removes it.
    pub fn set_uplink(&self, uplink: Result<Uplink, NoUplink>) {
        let mut machine = self.machine.borrow_mut();
        (machine.uplink, machine.underlay_changed) = (uplink, true);
    }

    /// Unloads the module `br_netfilter`.
    pub fn unload_bridge_filter(&self) {
        self.machine.borrow_mut().lacks_bridge_filter = true;
    }

    /// Sets whether another process has already bound the sockets that the agent listens on in this pod.
    pub fn take_sockets(&self, pod: &str, are_taken: bool) {
        let id = netns::id(self.open_netns(pod).as_fd()).expect("a file has an id");
        let mut machine = self.machine.borrow_mut();
        if are_taken {
            machine.taken_sockets.insert(id);
        } else {
            machine.taken_sockets.remove(&id);
        }
    }

    /// Makes all steps on a table ([`tartan_dataplane::TABLES`]) fail with `EPERM` in the node's own network namespace.
    pub fn refuse(&self, table: &'static str) {
        self.machine.borrow_mut().refused.insert((Place::Node, table));
    }

    /// Makes all steps on a table fail with `EPERM` in the network namespaces of pods.
    pub fn refuse_in_pods(&self, table: &'static str) {
        self.machine.borrow_mut().refused.insert((Place::Pod, table));
    }

    /// Clears the faults set by [`FakeNode::refuse`] and [`FakeNode::refuse_in_pods`].
    pub fn accept(&self) {
        self.machine.borrow_mut().refused.clear();
    }

    /// Sets whether reading the node's kernel state succeeds.
    pub fn set_readable(&self, is_readable: bool) {
        self.machine.borrow_mut().is_readable = is_readable;
    }

    /// Drops every notification that the agent has not received yet.
    pub fn lose_notifications(&self) {
        self.machine.borrow_mut().are_events_lost = true;
    }

    /// Kills the agent just before its next step on a table in the node's own network namespace.
    pub fn kill_agent_at(&self, table: &'static str) {
        self.machine.borrow_mut().kills_at = Some(table);
    }

    /// Returns true if the kernel has notifications that the agent has not received.
    pub(crate) fn has_events(&self) -> bool {
        self.machine.borrow().has_events()
    }
}

//! Manages the Open vSwitch datapath, its ports and its flows in the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::AsFd;

use nix::errno::Errno;
use tartan_dataplane::DatapathSetup;
use tartan_kernel::{Rtnl, netns};
use tartan_model::{IfName, Mtu};

use crate::OvsError;
use crate::flows::{Flow, FlowId, TO_BRIDGE, TO_NODES, flows};
use crate::message::{Attributes, find, number};
use crate::socket::{GenericNetlink, RequestKind};

/// Names of the datapath's ports: the VXLAN port to other nodes, and the datapath's end of the veth pair to the bridge.
const NODES: &str = "tartan-vx";
const BRIDGE: &str = "tartan-br";
/// Link alias by which, together with the name, the kernel driver recognizes Tartan's links. The driver later sets the full
/// alias.
const ALIAS: &str = "tartan";

/// Generic netlink commands. Datapaths, ports and flows use the same numbers.
const NEW: u8 = 1;
const DELETE: u8 = 2;
const GET: u8 = 3;
const SET: u8 = 4;
/// Attributes of a datapath (`OVS_DP_ATTR_`).
const DATAPATH_NAME: u16 = 1;
const DATAPATH_UPCALLS: u16 = 2;
/// Attributes of a port (`OVS_VPORT_ATTR_`), port types, and the VXLAN port's option for the UDP port.
const PORT_NUMBER: u16 = 1;
const PORT_KIND: u16 = 2;
const PORT_NAME: u16 = 3;
const PORT_OPTIONS: u16 = 4;
const PORT_UPCALLS: u16 = 5;
const KIND_DEVICE: u32 = 1;
const KIND_VXLAN: u32 = 4;
const UDP_PORT: u16 = 1;
/// Attributes of a flow (`OVS_FLOW_ATTR_`), and the flags that make a reply contain only the flow's ID.
const FLOW_KEY: u16 = 1;
const FLOW_ACTIONS: u16 = 2;
const FLOW_MASK: u16 = 7;
const FLOW_ID: u16 = 9;
const FLOW_ID_FLAGS: u16 = 10;
const ONLY_ID: u32 = 7;
/// Size of the header before the attributes (`struct ovs_header`). It holds the interface index of the datapath's device.
const HEADER: usize = 4;
/// Upcall port ID that disables upcalls: frames that match no flow are not sent to any process.
const NO_UPCALLS: u32 = 0;

/// Handle to this node's datapath. The datapath stays in the kernel when the handle is dropped.
pub struct Datapath {
    netlink: GenericNetlink,
    links: Rtnl,
    families: Families,
    /// The verified configuration of the datapath and its ports. `None` if the kernel's state must be checked again.
    ready: Option<Ready>,
    /// The flows that this process has installed in the kernel.
    known: BTreeMap<FlowId, Flow>,
}

/// The generic netlink family IDs of the `openvswitch` module.
#[derive(Debug, Clone, Copy)]
struct Families {
    datapath: u16,
    port: u16,
    flow: u16,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Ready {
    /// The interface index of the datapath's device.
    index: u32,
    link: IfName,
    port: u16,
    mtu: Mtu,
}

impl Datapath {
    /// The name of the datapath's own device, which has no address and stays down.
    pub const NAME: &str = "tartan-dp";

    /// Opens the netlink sockets and loads the kernel module. Does not create the datapath.
    ///
    /// # Errors
    /// Returns [`OvsError::NoModule`] if the kernel lacks the module. Also fails if a socket cannot be opened.
    pub fn open() -> Result<Datapath, OvsError> {
        let mut netlink = GenericNetlink::open().map_err(refused("open a socket"))?;
        let mut family = |name| netlink.family(name).map_err(|_| OvsError::NoModule);
        let families = Families {
            datapath: family("ovs_datapath")?,
            port: family("ovs_vport")?,
            flow: family("ovs_flow")?,
        };
        Ok(Datapath { netlink, links: Rtnl::open()?, families, ready: None, known: BTreeMap::new() })
    }

    /// Makes the next [`Datapath::set`] reread the kernel's state, which another process may have changed.
    pub fn invalidate_cached_state(&mut self) {
        self.ready = None;
    }

    /// Configures the datapath for a segment. `None` removes the datapath.
    ///
    /// # Errors
    /// Fails if the kernel rejects a request. Ports and flows that are already in place keep working.
    pub fn set(&mut self, setup: Option<&DatapathSetup>) -> Result<(), OvsError> {
        let outcome = match setup {
            Some(setup) => self.apply(setup),
            None => self.remove(),
        };
        if outcome.is_err() {
            self.invalidate_cached_state();
        }
        outcome
    }

    fn apply(&mut self, setup: &DatapathSetup) -> Result<(), OvsError> {
        let wanted = flows(setup)?;
        let is_same = |it: &&Ready| (&it.link, it.port, it.mtu) == (&setup.link, setup.port, setup.mtu);
        let ready = self.ready.as_ref().filter(is_same).map(|ready| ready.index);
        let index = match ready {
            Some(index) => index,
            None => self.prepare(setup, &wanted)?,
        };
        let gone: Vec<FlowId> = self.known.keys().filter(|id| !wanted.contains_key(*id)).copied().collect();
        for id in gone {
            self.delete_flow(index, &Attributes::default().with(FLOW_ID, &id))?;
            self.known.remove(&id);
        }
        for (id, flow) in wanted {
            if self.known.get(&id) != Some(&flow) {
                self.put_flow(index, &id, &flow).map_err(refused("add a flow"))?;
                self.known.insert(id, flow);
            }
        }
        Ok(())
    }

    /// Updates a flow's actions, or adds the flow. `NEW` cannot do both: it compares the existing flow's masked key with the
    /// request's unmasked key (`ovs_flow_cmd_new`), and returns ENOENT because they differ.
    fn put_flow(&mut self, index: u32, id: &FlowId, flow: &Flow) -> io::Result<()> {
        let Flow { key, mask, actions } = flow;
        let put = Attributes::default().nested(FLOW_KEY, key).nested(FLOW_ACTIONS, actions);
        let put = put.nested(FLOW_MASK, mask).with(FLOW_ID, id);
        match self.ask(self.families.flow, SET, index, &put) {
            Err(error) if error.raw_os_error() == Some(Errno::ENOENT as i32) => {
                self.ask(self.families.flow, NEW, index, &put).map(drop)
            }
            outcome => outcome.map(drop),
        }
    }

    /// Creates the datapath and its ports if they are missing, and removes unwanted flows. Returns the interface index of the
    /// datapath's device.
    fn prepare(&mut self, setup: &DatapathSetup, wanted: &BTreeMap<FlowId, Flow>) -> Result<u32, OvsError> {
        let index = match self.find()? {
            Some(index) => index,
            None => {
                let new = Attributes::default().text(DATAPATH_NAME, Datapath::NAME);
                let new = new.number(DATAPATH_UPCALLS, NO_UPCALLS);
                self.ask(self.families.datapath, NEW, 0, &new).map_err(refused("create a datapath"))?;
                self.find()?.ok_or(OvsError::NoModule)?
            }
        };
        self.join_bridge(setup)?;
        self.make_port(index, BRIDGE, TO_BRIDGE, KIND_DEVICE, None)?;
        self.make_port(index, NODES, TO_NODES, KIND_VXLAN, Some(setup.port))?;
        self.reconcile_flows(index, wanted)?;
        let DatapathSetup { link, port, mtu, .. } = setup;
        self.ready = Some(Ready { index, link: link.clone(), port: *port, mtu: *mtu });
        Ok(index)
    }

    /// Creates the veth pair between the bridge and the datapath. The kernel driver manages the bridge's end from then on.
    fn join_bridge(&mut self, setup: &DatapathSetup) -> Result<(), OvsError> {
        let inner = inner_link();
        if self.links.index(&setup.link).is_err() || self.links.index(&inner).is_err() {
            // An existing pair belongs to another network or is incomplete. Deleting one end removes both.
            self.links.delete_link(&inner)?;
            self.links.add_veth(&setup.link, setup.mtu, &inner, netns::current()?.as_fd())?;
            self.links.set_mac(&setup.link, setup.mac)?;
            self.links.set_alias(&setup.link, ALIAS)?;
            self.links.set_up(&setup.link)?;
        }
        self.links.set_mtu(&inner, setup.mtu)?;
        self.links.set_up(&inner)?;
        Ok(())
    }

    /// Creates a port if it is missing, or recreates it if its UDP port differs. `udp_port` is only for a VXLAN port.
    fn make_port(
        &mut self,
        index: u32,
        name: &str,
        number: u32,
        kind: u32,
        udp_port: Option<u16>,
    ) -> Result<(), OvsError> {
        let named = Attributes::default().text(PORT_NAME, name);
        let options = udp_port.map(|port| Attributes::default().with(UDP_PORT, &port.to_ne_bytes()));
        if let Some(known) = self.get(self.families.port, index, &named)? {
            let known = known.get(HEADER..).unwrap_or_default();
            let port = find(known, PORT_OPTIONS).and_then(|options| find(options, UDP_PORT)?.first_chunk());
            if port.copied().map(u16::from_ne_bytes) == udp_port {
                return Ok(());
            }
            self.ask(self.families.port, DELETE, index, &named).map_err(refused("remove a port"))?;
        }
        let new = named.number(PORT_NUMBER, number).number(PORT_KIND, kind).number(PORT_UPCALLS, NO_UPCALLS);
        let new = options.iter().fold(new, |new, options| new.nested(PORT_OPTIONS, options));
        self.ask(self.families.port, NEW, index, &new).map_err(refused("add a port"))?;
        Ok(())
    }

    /// Removes the flows that the kernel has lost from `known`, and deletes unwanted flows from the kernel. Wanted flows from a
    /// previous agent stay until they are overwritten, so no frame is lost.
    fn reconcile_flows(&mut self, index: u32, wanted: &BTreeMap<FlowId, Flow>) -> Result<(), OvsError> {
        let ids = Attributes::default().number(FLOW_ID_FLAGS, ONLY_ID);
        let body = [&index.to_ne_bytes()[..], ids.bytes()].concat();
        let answers = self.netlink.ask(self.families.flow, GET, &body, RequestKind::All);
        let (mut there, mut strange) = (BTreeSet::new(), Vec::new());
        for answer in answers.map_err(refused("list flows"))? {
            let answer = answer.get(HEADER..).unwrap_or_default();
            let id = find(answer, FLOW_ID).and_then(|id| FlowId::try_from(id).ok());
            match (id, find(answer, FLOW_KEY)) {
                (Some(id), _) if wanted.contains_key(&id) => {
                    there.insert(id);
                }
                (Some(id), _) => strange.push(Attributes::default().with(FLOW_ID, &id)),
                // A flow without one of our IDs was added by another program.
                (None, Some(key)) => strange.push(Attributes::default().with(FLOW_KEY, key)),
                (None, None) => {}
            }
        }
        self.known.retain(|id, _| there.contains(id));
        strange.iter().try_for_each(|flow| self.delete_flow(index, flow))
    }

    fn delete_flow(&mut self, index: u32, flow: &Attributes) -> Result<(), OvsError> {
        match self.ask(self.families.flow, DELETE, index, flow) {
            Err(error) if error.raw_os_error() == Some(Errno::ENOENT as i32) => Ok(()),
            outcome => outcome.map(drop).map_err(refused("remove a flow")),
        }
    }

    fn remove(&mut self) -> Result<(), OvsError> {
        if let Some(index) = self.find()? {
            let none = Attributes::default();
            self.ask(self.families.datapath, DELETE, index, &none).map_err(refused("remove the datapath"))?;
        }
        self.links.delete_link(&inner_link())?;
        self.known.clear();
        self.ready = None;
        Ok(())
    }

    /// Returns the interface index of the datapath's device, or `None` if there is no datapath.
    fn find(&mut self) -> Result<Option<u32>, OvsError> {
        let named = Attributes::default().text(DATAPATH_NAME, Datapath::NAME);
        let known = self.get(self.families.datapath, 0, &named)?;
        Ok(known.as_deref().and_then(number))
    }

    /// Queries a datapath or port. Returns the reply's header and attributes, or `None` if it does not exist.
    fn get(&mut self, family: u16, index: u32, named: &Attributes) -> Result<Option<Vec<u8>>, OvsError> {
        match self.ask(family, GET, index, named) {
            Ok(answers) => Ok(answers.into_iter().next()),
            Err(error) if error.raw_os_error() == Some(Errno::ENODEV as i32) => Ok(None),
            Err(error) => Err(refused("show its state")(error)),
        }
    }

    fn ask(&mut self, family: u16, command: u8, index: u32, body: &Attributes) -> io::Result<Vec<Vec<u8>>> {
        let body = [&index.to_ne_bytes()[..], body.bytes()].concat();
        self.netlink.ask(family, command, &body, RequestKind::One)
    }
}

/// Returns the name of the datapath's end of the veth pair to the bridge.
#[allow(clippy::expect_used, reason = "the constant is a valid interface name")]
fn inner_link() -> IfName {
    BRIDGE.parse().expect("a valid interface name")
}

fn refused(action: &'static str) -> impl Fn(io::Error) -> OvsError {
    move |reason| OvsError::Refused { action, reason }
}

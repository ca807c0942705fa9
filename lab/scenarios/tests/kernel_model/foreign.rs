//! Kernel objects that belong to another program. Tests create them first and check that Tartan leaves them unchanged.

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::AddressMessage;
use netlink_packet_route::route::{RouteMessage, RouteProtocol};

use crate::rows::name;
use crate::scratch::Node;

/// A name that looks like that of a pod's link. The link lacks Tartan's alias, so Tartan does not own it.
const VETH: &str = "ttabcdef012345";
/// Byte offset of `rtm_protocol` in `struct rtmsg` (rtnetlink(7)).
const PROTOCOL: usize = 5;

/// A snapshot of a link that Tartan does not own, with its addresses and routes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Foreign {
    index: u32,
    addresses: Vec<Vec<u8>>,
    routes: Vec<Vec<u8>>,
}

impl Foreign {
    /// Creates a veth without Tartan's alias, with an address and a static route, and returns its snapshot.
    pub(crate) fn make(node: &Node) -> Foreign {
        let mut rtnl = node.netns.rtnl();
        rtnl.add_veth(&name(VETH), 1450.try_into().unwrap(), &name("other"), node.pods.fd()).unwrap();
        rtnl.set_up(&name(VETH)).unwrap();
        rtnl.add_address(&name(VETH), "198.51.100.1/24".parse().unwrap()).unwrap();
        rtnl.add_route(Some("203.0.113.0/24".parse().unwrap()), "198.51.100.2".parse().unwrap()).unwrap();
        let made = Foreign::look(node);
        assert_eq!((made.addresses.len(), made.routes.len()), (1, 1));
        made
    }

    /// Fails if the kernel's current state differs from this snapshot.
    pub(crate) fn check(&self, node: &Node) -> Result<(), String> {
        let now = Foreign::look(node);
        if *self == now { Ok(()) } else { Err(format!("foreign objects were {self:?} and are {now:?}")) }
    }

    fn look(node: &Node) -> Foreign {
        let mut rtnl = node.netns.rtnl();
        let index = rtnl.index(&name(VETH)).unwrap();
        let mut dump = |message: RouteNetlinkMessage, keep: &dyn Fn(&[u8]) -> bool| -> Vec<Vec<u8>> {
            let dump = rtnl.dump(&message).unwrap();
            let kept = dump.messages().map(|message| message.payload).filter(|payload| keep(payload));
            kept.map(<[u8]>::to_vec).collect()
        };
        let on_it = |payload: &[u8]| payload.get(4..8) == Some(&index.to_ne_bytes());
        let is_static = |payload: &[u8]| payload.get(PROTOCOL) == Some(&RouteProtocol::Static.into());
        Foreign {
            index,
            addresses: dump(RouteNetlinkMessage::GetAddress(AddressMessage::default()), &on_it),
            routes: dump(RouteNetlinkMessage::GetRoute(RouteMessage::default()), &is_static),
        }
    }
}

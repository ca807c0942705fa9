//! Creates ordinary links, addresses and routes without Tartan's ownership marks, for building test networks.

use std::net::IpAddr;
use std::os::fd::{AsRawFd, BorrowedFd};

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{InfoData, InfoKind, InfoVeth, LinkAttribute, LinkFlags, LinkInfo};
use netlink_packet_route::route::{RouteAttribute, RouteProtocol, RouteScope, RouteType};
use tartan_dataplane::Scope;
use tartan_model::{Cidr, Family, IfName, InterfaceAddress, Mac, Mtu};

use crate::message::{self, link_by_name};
use crate::{KernelError, Request, Rtnl};

const CREATE: u16 = NLM_F_CREATE | NLM_F_EXCL;

impl Rtnl {
    /// Creates a veth pair with one end in this namespace and the peer in another. Both ends are down.
    ///
    /// # Errors
    /// Fails if either name is taken.
    pub fn add_veth(
        &mut self,
        name: &IfName,
        mtu: Mtu,
        peer_name: &IfName,
        peer_netns: BorrowedFd<'_>,
    ) -> Result<(), KernelError> {
        let mut peer = link_by_name(peer_name);
        peer.attributes.push(LinkAttribute::Mtu(mtu.into()));
        peer.attributes.push(LinkAttribute::NetNsFd(peer_netns.as_raw_fd()));
        let mut link = link_by_name(name);
        link.attributes.push(LinkAttribute::Mtu(mtu.into()));
        link.attributes.push(LinkAttribute::LinkInfo(vec![
            LinkInfo::Kind(InfoKind::Veth),
            LinkInfo::Data(InfoData::Veth(InfoVeth::Peer(peer))),
        ]));
        self.request_one("add veth", name, Request::new(RouteNetlinkMessage::NewLink(link), CREATE))
    }

    /// Creates a bridge in the down state.
    ///
    /// # Errors
    /// Fails if the name is taken.
    pub fn add_bridge(&mut self, name: &IfName, mtu: Mtu) -> Result<(), KernelError> {
        let mut link = link_by_name(name);
        link.attributes.push(LinkAttribute::Mtu(mtu.into()));
        link.attributes.push(LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Bridge)]));
        self.request_one("add bridge", name, Request::new(RouteNetlinkMessage::NewLink(link), CREATE))
    }

    /// Sets a link up.
    ///
    /// # Errors
    /// Fails if the link does not exist.
    pub fn set_up(&mut self, name: &IfName) -> Result<(), KernelError> {
        self.set_flags(name, LinkFlags::Up)
    }

    /// Sets a link down.
    ///
    /// # Errors
    /// Fails if the link does not exist.
    pub fn set_down(&mut self, name: &IfName) -> Result<(), KernelError> {
        self.set_flags(name, LinkFlags::empty())
    }

    /// Attaches a link to a bridge.
    ///
    /// # Errors
    /// Fails if either link does not exist, or if `bridge` is not a bridge.
    pub fn set_master(&mut self, name: &IfName, bridge: &IfName) -> Result<(), KernelError> {
        let master = self.index(bridge)?;
        self.set(name, LinkAttribute::Controller(master))
    }

    /// Sets a link's MTU.
    ///
    /// # Errors
    /// Fails if the link does not exist or does not support the MTU.
    pub fn set_mtu(&mut self, name: &IfName, mtu: Mtu) -> Result<(), KernelError> {
        self.set(name, LinkAttribute::Mtu(mtu.into()))
    }

    /// Sets a link's MAC address. A bridge without an explicit MAC address uses the lowest address among its ports, so
    /// its address changes as ports are added and removed (net/bridge/br_stp_if.c, `br_stp_recalculate_bridge_id`).
    ///
    /// # Errors
    /// Fails if the link does not exist or rejects the address.
    pub fn set_mac(&mut self, name: &IfName, mac: Mac) -> Result<(), KernelError> {
        self.set(name, LinkAttribute::Address(mac.bytes().to_vec()))
    }

    /// Sets a link's alias, which is a free-form description.
    ///
    /// # Errors
    /// Fails if the link does not exist.
    pub fn set_alias(&mut self, name: &IfName, alias: &str) -> Result<(), KernelError> {
        self.set(name, LinkAttribute::IfAlias(alias.into()))
    }

    /// Sets a link's `gso_max_segs`, the maximum number of segments in one GSO packet. With 1, the kernel segments
    /// every packet, including tunneled ones, before passing it to the link (`gso_features_check`, net/core/dev.c).
    ///
    /// # Errors
    /// Fails if the link does not exist, or if `segments` exceeds 65535.
    pub fn set_max_segments(&mut self, name: &IfName, segments: u32) -> Result<(), KernelError> {
        self.set(name, LinkAttribute::GsoMaxSegs(segments))
    }

    /// Sets a link's `gso_max_size`. The kernel segments a GSO packet of this size or more before passing it to the link.
    ///
    /// # Errors
    /// Fails if the link does not exist.
    pub fn set_max_gso_size(&mut self, name: &IfName, bytes: u32) -> Result<(), KernelError> {
        self.set(name, LinkAttribute::GsoMaxSize(bytes))
    }

    /// Adds an address to a link, without duplicate address detection.
    ///
    /// # Errors
    /// Fails if the link does not exist.
    pub fn add_address(&mut self, name: &IfName, address: InterfaceAddress) -> Result<(), KernelError> {
        let message = message::address(self.index(name)?, address, Scope::Global);
        let request = Request::new(RouteNetlinkMessage::NewAddress(message), NLM_F_CREATE | NLM_F_REPLACE);
        self.request_one("add address", &address, request)
    }

    /// Adds a route via a gateway. If `dst` is `None`, adds the default route of the gateway's address family.
    ///
    /// # Errors
    /// Fails if the gateway is not on a connected network, or if the route already exists.
    pub fn add_route(&mut self, dst: Option<Cidr>, via: IpAddr) -> Result<(), KernelError> {
        self.add_route_with_metric(dst, via, 0)
    }

    /// Adds a route via a gateway, with a metric. Among routes to the same destination, the lowest metric wins.
    ///
    /// # Errors
    /// Fails like [`Rtnl::add_route`].
    pub fn add_route_with_metric(
        &mut self,
        dst: Option<Cidr>,
        via: IpAddr,
        metric: u32,
    ) -> Result<(), KernelError> {
        let dst = dst.unwrap_or(Cidr::everything(Family::of(via)));
        let mut route = message::route(&dst);
        if metric != 0 {
            route.attributes.push(RouteAttribute::Priority(metric));
        }
        route.header.protocol = RouteProtocol::Static;
        route.header.scope = RouteScope::Universe;
        route.header.kind = RouteType::Unicast;
        route.attributes.push(RouteAttribute::Gateway(via.into()));
        self.request_one("add route", &dst, Request::new(RouteNetlinkMessage::NewRoute(route), CREATE))
    }

    /// Deletes a link. Returns false if it did not exist.
    ///
    /// # Errors
    /// Fails if this type of link cannot be deleted.
    pub fn delete_link(&mut self, name: &IfName) -> Result<bool, KernelError> {
        let request = Request::new(RouteNetlinkMessage::DelLink(link_by_name(name)), 0);
        match self.request_one("delete link", name, request) {
            Ok(()) => Ok(true),
            Err(KernelError::Refused { source, .. }) if source.errno == libc::ENODEV => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Makes the kernel process a link's pending carrier change immediately. Does nothing if the link does not exist.
    ///
    /// For most links, the kernel processes carrier changes in one batch per second (net/core/link_watch.c). Until
    /// then, a link that came up before its peer drops all packets, and a bridge does not forward to it. Querying the
    /// link forces the update (`rtnl_getlink`, since Linux 6.8).
    pub fn sync_carrier(&mut self, name: &IfName) {
        let _ = self.index(name);
    }

    /// Returns the index of a link.
    ///
    /// # Errors
    /// Fails if the link does not exist.
    pub fn index(&mut self, name: &IfName) -> Result<u32, KernelError> {
        let mut index = None;
        let request = Request::new(RouteNetlinkMessage::GetLink(message::lookup(name)), 0);
        let mut results = self.exchange(vec![request], |_, reply| index = reply.link_index());
        match results.pop() {
            Some(Err(source)) => {
                Err(KernelError::Refused { action: "find link", object: name.to_string(), source })
            }
            _ => index.ok_or(KernelError::Malformed { what: "link" }),
        }
    }

    fn set_flags(&mut self, name: &IfName, flags: LinkFlags) -> Result<(), KernelError> {
        let mut link = link_by_name(name);
        link.header.flags = flags;
        link.header.change_mask = LinkFlags::Up;
        self.request_one("set link", name, Request::new(RouteNetlinkMessage::SetLink(link), 0))
    }

    fn set(&mut self, name: &IfName, attribute: LinkAttribute) -> Result<(), KernelError> {
        let mut link = link_by_name(name);
        link.attributes.push(attribute);
        self.request_one("set link", name, Request::new(RouteNetlinkMessage::SetLink(link), 0))
    }

    fn request_one(
        &mut self,
        action: &'static str,
        object: &dyn ToString,
        request: Request,
    ) -> Result<(), KernelError> {
        match self.request(vec![request]).pop() {
            Some(Err(source)) => Err(KernelError::Refused { action, object: object.to_string(), source }),
            _ => Ok(()),
        }
    }
}

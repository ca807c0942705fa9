//! Makes the kernel answer ARP and NDP requests for addresses that are not its own.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage,
};
use netlink_packet_route::route::RouteProtocol;
use tartan_model::Family;

use crate::nft::EvictionTables;
use crate::{KernelError, PROTOCOL, Request, Rtnl, message};

const OWN_ENTRY: NeighbourAttribute = NeighbourAttribute::Protocol(RouteProtocol::Other(PROTOCOL));

/// Tartan's proxy neighbor entries, each with the index of its link. They outlive this value and its process.
#[derive(Debug)]
pub struct AddressProxy {
    rtnl: Rtnl,
    evictions: EvictionTables,
}

impl AddressProxy {
    /// # Errors
    /// Fails if the netlink sockets cannot be opened.
    pub fn open() -> Result<AddressProxy, KernelError> {
        Ok(AddressProxy { rtnl: Rtnl::open()?, evictions: EvictionTables::open()? })
    }

    /// Stops answering for all addresses.
    ///
    /// # Errors
    /// Fails if the kernel refuses a change.
    pub fn clear() -> Result<(), KernelError> {
        // Closing an nftables socket takes milliseconds, which most nodes need not spend.
        if own_entries(&mut Rtnl::open()?)?.is_empty() {
            return Ok(());
        }
        let mut proxy = AddressProxy::open()?;
        proxy.allow_evictions(&BTreeSet::new())?;
        proxy.set(&BTreeSet::new())
    }

    /// Returns the addresses for which the kernel answers on a link.
    ///
    /// # Errors
    /// Fails if the entries cannot be read.
    pub fn addresses(&mut self, link: u32) -> Result<BTreeSet<IpAddr>, KernelError> {
        let entries = own_entries(&mut self.rtnl)?.into_iter().filter(|(index, _)| *index == link);
        let mut addresses: BTreeSet<IpAddr> = entries.map(|(_, address)| address).collect();
        for family in Family::ALL {
            for evicted in self.evictions.evicted(family)? {
                addresses.remove(&evicted);
            }
        }
        Ok(addresses)
    }

    /// Replaces all entries.
    ///
    /// # Errors
    /// Fails if the kernel refuses a change.
    pub fn set(&mut self, wanted: &BTreeSet<(u32, IpAddr)>) -> Result<(), KernelError> {
        let found = BTreeSet::from_iter(own_entries(&mut self.rtnl)?);
        for &(link, address) in found.symmetric_difference(wanted) {
            let request = if wanted.contains(&(link, address)) {
                Request::new(
                    RouteNetlinkMessage::NewNeighbour(entry(link, address)),
                    NLM_F_CREATE | NLM_F_REPLACE,
                )
            } else {
                Request::new(RouteNetlinkMessage::DelNeighbour(entry(link, address)), 0)
            };
            if let Some(Err(source)) = self.rtnl.request(vec![request]).pop()
                && source.errno != libc::ENOENT
            {
                let object = address.to_string();
                return Err(KernelError::Refused { action: "change the proxy entry for", object, source });
            }
        }
        Ok(())
    }

    /// Lets other nodes silence these entries, and undoes the evictions that have arrived so far.
    ///
    /// # Errors
    /// Fails if the kernel cannot load the tables.
    pub fn allow_evictions(&mut self, entries: &BTreeSet<(u32, IpAddr)>) -> Result<(), KernelError> {
        let [ipv4, ipv6] = Family::ALL.map(|family| {
            let addresses =
                entries.iter().map(|(_, address)| *address).filter(|it| Family::of(*it) == family);
            self.evictions.reset(family, &addresses.collect())
        });
        ipv4.and(ipv6)
    }
}

pub(crate) fn entry(link: u32, address: IpAddr) -> NeighbourMessage {
    let mut entry = NeighbourMessage::default();
    (entry.header.family, entry.header.ifindex) = (message::family(Family::of(address)), link);
    entry.header.flags = NeighbourFlags::Proxy;
    entry.attributes.extend([NeighbourAttribute::Destination(address.into()), OWN_ENTRY]);
    entry
}

pub(crate) fn destination(entry: &NeighbourMessage) -> Option<IpAddr> {
    entry.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::Destination(NeighbourAddress::Inet(address)) => Some((*address).into()),
        NeighbourAttribute::Destination(NeighbourAddress::Inet6(address)) => Some((*address).into()),
        _ => None,
    })
}

/// Returns the link and the address of each of Tartan's proxy entries.
pub(crate) fn own_entries(rtnl: &mut Rtnl) -> Result<Vec<(u32, IpAddr)>, KernelError> {
    let mut request = NeighbourMessage::default();
    request.header.flags = NeighbourFlags::Proxy;
    let dump = rtnl.dump(&RouteNetlinkMessage::GetNeighbour(request))?;
    let own = |message| match message {
        RouteNetlinkMessage::NewNeighbour(it) if it.attributes.contains(&OWN_ENTRY) => {
            Some((it.header.ifindex, destination(&it)?))
        }
        _ => None,
    };
    Ok(dump.messages().filter_map(|message| message.parse().ok()).filter_map(own).collect())
}

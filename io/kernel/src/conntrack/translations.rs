//! Reads the source translation of tracked connections, and deletes those that are outdated.

use std::cell::RefCell;
use std::net::IpAddr;

use super::{
    CTA_IP_V4_DST, CTA_IP_V4_SRC, CTA_IP_V6_DST, CTA_IP_V6_SRC, CTA_TUPLE_IP, CTA_TUPLE_ORIG,
    CTA_TUPLE_REPLY, Conntrack, IPCTNL_MSG_CT_DELETE, conntrack_key, parse_tuple,
};
use crate::KernelError;
use crate::wire::{self, Attributes};

/// A tracked connection of any protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Translated {
    pub client: IpAddr,
    /// The client's address after SNAT.
    pub source: IpAddr,
    /// The server's address after DNAT.
    pub server: IpAddr,
    /// The protocol and the server's port, if the protocol has ports.
    pub port: Option<(u8, u16)>,
}

impl Translated {
    fn read(body: &[u8]) -> Option<Translated> {
        let reply = wire::find(body, CTA_TUPLE_REPLY)?;
        Some(Translated {
            client: address(wire::find(body, CTA_TUPLE_ORIG)?, [CTA_IP_V4_SRC, CTA_IP_V6_SRC])?,
            source: address(reply, [CTA_IP_V4_DST, CTA_IP_V6_DST])?,
            server: address(reply, [CTA_IP_V4_SRC, CTA_IP_V6_SRC])?,
            port: parse_tuple(reply).map(|(server, protocol, _)| (protocol, server.port())),
        })
    }
}

fn address(tuple: &[u8], kinds: [u16; 2]) -> Option<IpAddr> {
    let ip = wire::find(tuple, CTA_TUPLE_IP)?;
    wire::address(kinds.into_iter().find_map(|kind| wire::find(ip, kind))?)
}

/// Passes every connection to `is_outdated`, and deletes the entries for which it returns true.
///
/// # Errors
/// Fails if the entries cannot be dumped or deleted.
pub fn forget_translations(is_outdated: impl FnMut(Translated) -> bool) -> Result<(), KernelError> {
    let is_outdated = RefCell::new(is_outdated);
    let should_delete = |body: &[u8]| Translated::read(body).is_some_and(&mut *is_outdated.borrow_mut());
    let mut conntrack = Conntrack::open()?;
    let found = conntrack.find(&Attributes::default(), &|message| conntrack_key(message, &should_delete))?;
    conntrack.send(IPCTNL_MSG_CT_DELETE, &found, &|attributes| attributes)
}

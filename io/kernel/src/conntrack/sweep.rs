//! Deletes the conntrack entries that the previous owners of addresses have left.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_model::Cidr;

use super::table::{CTA_TIMESTAMP, CTA_TIMESTAMP_START};
use super::{
    CTA_IP_V4_SRC, CTA_IP_V6_SRC, CTA_TUPLE_IP, CTA_TUPLE_ORIG, CTA_TUPLE_REPLY, Conntrack,
    IPCTNL_MSG_CT_DELETE, conntrack_key,
};
use crate::KernelError;
use crate::wire::{self, Attributes};

/// Selects the entries of an address that are stale.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cutoff {
    /// Entries that began before this time are stale. In microseconds since 1970.
    pub before_us: u64,
    /// True if entries without a timestamp are stale.
    pub includes_untimed: bool,
}

/// One pass over the conntrack table. An entry belongs to the real addresses of its client and server, regardless of NAT.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sweep {
    /// The addresses whose stale entries are deleted.
    pub stale: BTreeMap<IpAddr, Cutoff>,
    /// The ranges in which to find the addresses that have entries.
    pub surveyed: Vec<Cidr>,
}

impl Sweep {
    /// Runs the pass in the calling thread's network namespace, which takes about three microseconds for each entry. Returns the
    /// surveyed addresses that still have entries.
    ///
    /// # Errors
    /// Fails if the entries cannot be dumped or deleted.
    pub fn run(&self) -> Result<BTreeSet<IpAddr>, KernelError> {
        let in_use = RefCell::new(BTreeSet::new());
        let is_stale = |body: &[u8]| {
            let ends = [CTA_TUPLE_ORIG, CTA_TUPLE_REPLY].map(|tuple| source(body, tuple));
            let mut cutoffs = ends.iter().flatten().filter_map(|end| self.stale.get(end));
            if cutoffs
                .any(|cutoff| start_us(body).map_or(cutoff.includes_untimed, |it| it < cutoff.before_us))
            {
                return true;
            }
            let is_surveyed = |end: &IpAddr| self.surveyed.iter().any(|range| range.contains(*end));
            in_use.borrow_mut().extend(ends.into_iter().flatten().filter(is_surveyed));
            false
        };
        let mut conntrack = Conntrack::open()?;
        let stale = conntrack.find(&Attributes::default(), &|message| conntrack_key(message, &is_stale))?;
        conntrack.send(IPCTNL_MSG_CT_DELETE, &stale, &|attributes| attributes)?;
        Ok(in_use.into_inner())
    }
}

fn source(body: &[u8], tuple: u16) -> Option<IpAddr> {
    let ip = wire::find(wire::find(body, tuple)?, CTA_TUPLE_IP)?;
    wire::address(wire::find(ip, CTA_IP_V4_SRC).or_else(|| wire::find(ip, CTA_IP_V6_SRC))?)
}

fn start_us(body: &[u8]) -> Option<u64> {
    Some(wire::be_u64(wire::find(wire::find(body, CTA_TIMESTAMP)?, CTA_TIMESTAMP_START)?)? / 1000)
}

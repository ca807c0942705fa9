//! Egress bandwidth limits, implemented by a token bucket filter (tc-tbf(8)) as the link's root qdisc.

use netlink_packet_core::DefaultNla;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{TcAttribute, TcHandle, TcHeader, TcMessage, TcOption};
use tartan_dataplane::{Key, Notice, Qdisc, Row};

use crate::read::Links;
use crate::rtnl::Message;
use crate::wire::{find, text};
use crate::write::{self, PlannedRequest};
use crate::{Dump, KernelError, Rtnl};

/// The handle that marks a root qdisc as Tartan's. Administrators tend to choose small handles, and the kernel
/// allocates them from 0x8000 up (net/sched/sch_api.c, `qdisc_alloc_handle`).
const HANDLE: TcHandle = TcHandle { major: 0x7474, minor: 0 };
const KIND: &str = "tbf";

// From linux/rtnetlink.h and linux/pkt_sched.h.
pub(crate) const TCA_KIND: u16 = 1;
pub(crate) const TCA_OPTIONS: u16 = 2;
const TCA_TBF_PARMS: u16 = 1;
const TCA_TBF_RATE64: u16 = 4;
const TC_LINKLAYER_ETHERNET: u8 = 1;
/// Size of struct tcmsg, which precedes the attributes.
pub(crate) const TCMSG_LEN: usize = 20;
/// Size of struct tc_ratespec. Struct tc_tbf_qopt holds two of these (rate and peak rate), followed by the limit, the
/// burst and the burst for the peak rate.
const RATESPEC_LEN: usize = 12;

/// Builds the request that installs the limit, replacing the link's root qdisc if it has one.
pub(crate) fn put(index: u32, row: &Qdisc) -> Vec<PlannedRequest> {
    let mut message = root(index);
    let rate32 = u32::try_from(row.rate).unwrap_or(u32::MAX);
    let rate = [0, TC_LINKLAYER_ETHERNET, 0, 0, 0, 0, 0, 0].into_iter().chain(rate32.to_ne_bytes());
    let numbers = [row.limit, row.burst, 0].into_iter().flat_map(u32::to_ne_bytes);
    let parameters = rate.chain([0; RATESPEC_LEN]).chain(numbers).collect();
    let mut options = vec![TcOption::Other(DefaultNla::new(TCA_TBF_PARMS, parameters))];
    if row.rate > u32::MAX.into() {
        let rate = row.rate.to_ne_bytes().to_vec();
        options.push(TcOption::Other(DefaultNla::new(TCA_TBF_RATE64, rate)));
    }
    message.attributes.push(TcAttribute::Options(options));
    vec![write::plan(RouteNetlinkMessage::NewQueueDiscipline(message), write::REPLACE)]
}

/// Builds the request that removes the limit. Errors are ignored, because the kernel returns various errors if the link
/// has a different qdisc or none.
pub(crate) fn remove(index: u32) -> Vec<PlannedRequest> {
    vec![write::plan_removal(RouteNetlinkMessage::DelQueueDiscipline(root(index))).ignore_failure()]
}

/// Dumps the qdiscs of all links.
pub(crate) fn dump(rtnl: &mut Rtnl) -> Result<Dump, KernelError> {
    match rtnl.dump(&RouteNetlinkMessage::GetQueueDiscipline(TcMessage::default())) {
        // A kernel without CONFIG_NET_SCHED has no qdiscs.
        Err(KernelError::Refused { source, .. }) if source.errno == libc::EOPNOTSUPP => Ok(Dump::default()),
        other => other,
    }
}

fn root(index: u32) -> TcMessage {
    let mut message = TcMessage::default();
    message.header = TcHeader {
        index: index.cast_signed(),
        handle: HANDLE,
        parent: TcHandle::ROOT,
        ..TcHeader::default()
    };
    message.attributes.push(TcAttribute::Kind(KIND.into()));
    message
}

/// Decodes a qdisc message. Returns `None` unless it describes Tartan's qdisc on one of Tartan's links.
pub(crate) fn notice(message: &Message<'_>, links: &Links) -> Option<Notice> {
    // In struct tcmsg, the link index is at offset 4, the handle at 8 and the parent at 12.
    let is_ours = message.word(8) == u32::from(HANDLE) && message.word(12) == u32::from(TcHandle::ROOT);
    let link = links.ours(message.word(4)).filter(|_| is_ours)?;
    if message.kind == libc::RTM_DELQDISC {
        return Some(Notice::Gone(Key::Qdisc(link.clone())));
    }
    let attributes = message.payload.get(TCMSG_LEN..)?;
    let is_tbf = find(attributes, TCA_KIND).and_then(text) == Some(KIND);
    let options = find(attributes, TCA_OPTIONS).filter(|_| is_tbf)?;
    let parameters = find(options, TCA_TBF_PARMS)?;
    let word = |at: usize| parameters.get(at..at + 4)?.try_into().ok().map(u32::from_ne_bytes);
    let rate64 = find(options, TCA_TBF_RATE64).and_then(|rate| rate.try_into().ok()).map(u64::from_ne_bytes);
    let rate = rate64.or(word(8).map(u64::from))?;
    let (limit, burst) = (word(2 * RATESPEC_LEN)?, word(2 * RATESPEC_LEN + 4)?);
    Some(Notice::Present(Row::Qdisc(Qdisc { link: link.clone(), rate, burst, limit })))
}

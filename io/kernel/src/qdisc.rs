//! Limits of how much leaves by a link: token bucket filters (tc-tbf(8)) in the place of its root qdisc.

use netlink_packet_core::DefaultNla;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{TcAttribute, TcHandle, TcHeader, TcMessage, TcOption};
use tartan_dataplane::{Key, Notice, Qdisc, Row};

use crate::read::Links;
use crate::rtnl::Message;
use crate::wire::{find, text};
use crate::write::{self, PlannedRequest};

/// The mark that makes a root qdisc ours: people give small numbers, and the kernel those from 8000 on (net/sched/sch_api.c,
/// `qdisc_alloc_handle`).
const HANDLE: TcHandle = TcHandle { major: 0x7474, minor: 0 };
const KIND: &str = "tbf";

// linux/rtnetlink.h and linux/pkt_sched.h.
const TCA_KIND: u16 = 1;
const TCA_OPTIONS: u16 = 2;
const TCA_TBF_PARMS: u16 = 1;
const TCA_TBF_RATE64: u16 = 4;
const TC_LINKLAYER_ETHERNET: u8 = 1;
/// Of struct tcmsg, which attributes follow.
const HEADER: usize = 20;
/// Of struct tc_ratespec; struct tc_tbf_qopt is two of them, and the limit, the burst and another burst for the second.
const RATE: usize = 12;

/// Takes the place of whatever the link has, and needs nothing there.
pub(crate) fn put(index: u32, row: &Qdisc) -> Vec<PlannedRequest> {
    let mut message = root(index);
    let small = u32::try_from(row.rate).unwrap_or(u32::MAX);
    let rate = [0, TC_LINKLAYER_ETHERNET, 0, 0, 0, 0, 0, 0].into_iter().chain(small.to_ne_bytes());
    let numbers = [row.limit, row.burst, 0].into_iter().flat_map(u32::to_ne_bytes);
    let parameters = rate.chain([0; RATE]).chain(numbers).collect();
    let mut options = vec![TcOption::Other(DefaultNla::new(TCA_TBF_PARMS, parameters))];
    if row.rate > u32::MAX.into() {
        let rate = row.rate.to_ne_bytes().to_vec();
        options.push(TcOption::Other(DefaultNla::new(TCA_TBF_RATE64, rate)));
    }
    message.attributes.push(TcAttribute::Options(options));
    vec![write::want(RouteNetlinkMessage::NewQueueDiscipline(message), write::REPLACE)]
}

/// The kernel refuses it in several ways if the link has another one, or none.
pub(crate) fn remove(index: u32) -> Vec<PlannedRequest> {
    vec![write::rid(RouteNetlinkMessage::DelQueueDiscipline(root(index))).or_not()]
}

/// Those of all links.
pub(crate) fn all() -> RouteNetlinkMessage {
    RouteNetlinkMessage::GetQueueDiscipline(TcMessage::default())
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

/// What a message tells of a limit of ours on a link of ours; None if it is about another qdisc.
pub(crate) fn notice(message: &Message<'_>, links: &Links) -> Option<Notice> {
    // struct tcmsg: the link is at 4, the handle at 8, the parent at 12.
    let is_ours = message.word(8) == u32::from(HANDLE) && message.word(12) == u32::from(TcHandle::ROOT);
    let link = links.ours(message.word(4)).filter(|_| is_ours)?;
    if message.kind == libc::RTM_DELQDISC {
        return Some(Notice::Gone(Key::Qdisc(link.clone())));
    }
    let attributes = message.payload.get(HEADER..)?;
    let is_tbf = find(attributes, TCA_KIND).and_then(text) == Some(KIND);
    let options = find(attributes, TCA_OPTIONS).filter(|_| is_tbf)?;
    let parameters = find(options, TCA_TBF_PARMS)?;
    let word = |at: usize| parameters.get(at..at + 4)?.try_into().ok().map(u32::from_ne_bytes);
    let large = find(options, TCA_TBF_RATE64).and_then(|rate| rate.try_into().ok()).map(u64::from_ne_bytes);
    let rate = large.or(word(8).map(u64::from))?;
    let (limit, burst) = (word(2 * RATE)?, word(2 * RATE + 4)?);
    Some(Notice::Is(Row::Qdisc(Qdisc { link: link.clone(), rate, burst, limit })))
}

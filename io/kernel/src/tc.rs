//! Reads and prepares the traffic control hooks of links, to which BPF classifiers attach (tc-bpf(8)).

use netlink_packet_core::NLM_F_CREATE;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{TcAttribute, TcHandle, TcHeader, TcMessage};
use tartan_bpf::{Hook, Slot};

use crate::qdisc::{self, TCA_KIND, TCA_OPTIONS, TCMSG_LEN};
use crate::rtnl::Message;
use crate::wire::{find, text};
use crate::{KernelError, Refused, Request, Rtnl, write};

/// The qdisc that has hooks for both directions. The older qdisc `ingress` takes the same place.
const CLSACT: &str = "clsact";
/// The major number of that place, and the minor numbers of its hooks (linux/pkt_sched.h).
const MAJOR: u16 = 0xffff;
const TC_H_MIN_INGRESS: u16 = 0xfff2;
const TC_H_MIN_EGRESS: u16 = 0xfff3;
// From linux/pkt_cls.h.
const TCA_BPF_NAME: u16 = 7;
const TCA_BPF_ID: u16 = 11;
/// The number of an empty filter chain that marks a qdisc as Tartan's. The qdisc has no other place for a mark.
const MARK_CHAIN: u32 = 0x7474;
/// The prefix of the names of Tartan's classifiers.
const NAME_PREFIX: &str = "tartan_";

/// The state of a link's hooks before [`ensure_clsact`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Hooks {
    /// The link had none, and now has the qdisc `clsact`.
    Created,
    /// The link had the qdisc `clsact`.
    Present,
    /// The link has the qdisc `ingress`, and therefore no egress hook.
    IngressOnly,
}

/// A classifier of any kind and owner.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Filter {
    pub(crate) slot: Slot,
    /// The ID of the BPF program, if it is one of Tartan's.
    pub(crate) own_program: Option<u32>,
}

/// Adds the qdisc `clsact` to a link that has neither it nor the qdisc `ingress`.
///
/// While the kernel adds or deletes a qdisc, it drops the packets that the link sends (net/sched/sch_api.c, `qdisc_graft`).
pub(crate) fn ensure_clsact(rtnl: &mut Rtnl, link: u32) -> Result<Hooks, Refused> {
    let mut message = message(link, TcHandle::INGRESS);
    message.header.handle = TcHandle { major: MAJOR, minor: 0 };
    message.attributes.push(TcAttribute::Kind(CLSACT.into()));
    let mut add = |flags| request(rtnl, RouteNetlinkMessage::NewQueueDiscipline(message.clone()), flags);
    match add(write::CREATE) {
        Err(refused) if refused.errno == libc::EEXIST => {}
        other => return other.map(|()| Hooks::Created),
    }
    // Without NLM_F_EXCL the request changes nothing, and fails if the kinds differ (net/sched/sch_api.c, `tc_modify_qdisc`).
    match add(NLM_F_CREATE) {
        Err(refused) if refused.errno == libc::EINVAL => Ok(Hooks::IngressOnly),
        other => other.map(|()| Hooks::Present),
    }
}

/// Deletes a link's qdisc `clsact` or `ingress`, with all its classifiers.
pub(crate) fn remove_hooks(rtnl: &mut Rtnl, link: u32) -> Result<(), Refused> {
    request(rtnl, RouteNetlinkMessage::DelQueueDiscipline(message(link, TcHandle::INGRESS)), 0)
}

/// Records that Tartan has added a link's qdisc `clsact`.
pub(crate) fn add_mark(rtnl: &mut Rtnl, link: u32) -> Result<(), Refused> {
    request(rtnl, RouteNetlinkMessage::NewTrafficChain(mark(link)), write::CREATE)
}

pub(crate) fn has_mark(rtnl: &mut Rtnl, link: u32) -> bool {
    request(rtnl, RouteNetlinkMessage::GetTrafficChain(mark(link)), 0).is_ok()
}

pub(crate) fn remove_mark(rtnl: &mut Rtnl, link: u32) -> Result<(), Refused> {
    request(rtnl, RouteNetlinkMessage::DelTrafficChain(mark(link)), 0)
}

fn mark(link: u32) -> TcMessage {
    let mut message = message(link, TcHandle { major: MAJOR, minor: TC_H_MIN_EGRESS });
    message.attributes.push(TcAttribute::Chain(MARK_CHAIN));
    message
}

/// Returns the indexes of the links that have the qdisc `clsact`.
pub(crate) fn links_with_clsact(rtnl: &mut Rtnl) -> Result<Vec<u32>, KernelError> {
    let dump = qdisc::dump(rtnl)?;
    let is_clsact = |message: &Message<'_>| attribute(message, TCA_KIND).and_then(text) == Some(CLSACT);
    Ok(dump.messages().filter(is_clsact).map(|message| message.word(4)).collect())
}

/// Returns the classifiers of a link. The qdisc `ingress` reports its classifiers for both hooks.
pub(crate) fn filters(rtnl: &mut Rtnl, link: u32) -> Result<Vec<Filter>, KernelError> {
    let mut filters = Vec::new();
    for (hook, minor) in [(Hook::Ingress, TC_H_MIN_INGRESS), (Hook::Egress, TC_H_MIN_EGRESS)] {
        let dump = rtnl
            .dump(&RouteNetlinkMessage::GetTrafficFilter(message(link, TcHandle { major: MAJOR, minor })))?;
        // In struct tcmsg, the handle is at offset 8, and the priority is the upper half of the word at offset 16. A message
        // without a handle describes a priority, not a classifier.
        filters.extend(dump.messages().filter(|message| message.word(8) != 0).map(|message| Filter {
            slot: Slot { link, hook, priority: (message.word(16) >> 16) as u16, handle: message.word(8) },
            own_program: own_program(&message),
        }));
    }
    Ok(filters)
}

fn own_program(message: &Message<'_>) -> Option<u32> {
    let is_bpf = attribute(message, TCA_KIND).and_then(text) == Some("bpf");
    let options = attribute(message, TCA_OPTIONS).filter(|_| is_bpf)?;
    let is_ours = text(find(options, TCA_BPF_NAME)?)?.starts_with(NAME_PREFIX);
    find(options, TCA_BPF_ID).filter(|_| is_ours)?.try_into().ok().map(u32::from_ne_bytes)
}

fn attribute<'a>(message: &Message<'a>, kind: u16) -> Option<&'a [u8]> {
    find(message.payload.get(TCMSG_LEN..)?, kind)
}

fn message(link: u32, parent: TcHandle) -> TcMessage {
    let mut message = TcMessage::default();
    message.header = TcHeader { index: link.cast_signed(), parent, ..TcHeader::default() };
    message
}

fn request(rtnl: &mut Rtnl, message: RouteNetlinkMessage, flags: u16) -> Result<(), Refused> {
    rtnl.request(vec![Request::new(message, flags)]).pop().unwrap_or(Ok(()))
}

//! States and policies as the kernel's messages (linux/xfrm.h), and back.

use std::net::IpAddr;

use netlink_packet_xfrm::{
    AF_INET, Address, AlgAead, IPPROTO_ESP, IPPROTO_UDP, ReplayEsn, Selector, UserPolicyId, UserPolicyInfo,
    UserSaId, UserSaInfo, UserTemplate, XFRM_ALG_AEAD_NAME_LEN, XFRM_MODE_TRANSPORT, XFRM_MSG_DELPOLICY,
    XFRM_MSG_DELSA, XFRM_MSG_NEWPOLICY, XFRM_MSG_NEWSA, XFRM_MSG_UPDPOLICY, XFRM_MSG_UPDSA, XFRM_POLICY_OUT,
    XFRM_STATE_ESN, XFRM_USER_POLICY_ID_LEN, XFRM_USER_POLICY_INFO_LEN, XFRMA_IF_ID, XFRMA_MARK,
    XFRMA_POLICY, XFRMA_TMPL, XfrmAttrs, XfrmMessage, policy, state,
};
use tartan_dataplane::{EspKey, Key, Notice, Row, XFRM_REQID, XfrmKey, XfrmPolicy, XfrmRow, XfrmState};

use crate::Message;
use crate::wire;

/// AES-GCM as ESP uses it (RFC 4106), by the kernel's name.
const CIPHER: &[u8] = b"rfc4106(gcm(aes))";
/// Bits of the key with its salt, and of the tag behind each packet.
const KEY_BITS: u32 = 288;
const TAG_BITS: u32 = 128;
/// The kernel's largest replay window in packets (XFRMA_REPLAY_ESN_MAX): the queues of a network card reorder packets.
const REPLAY_WINDOW: u32 = 4096;
/// The rank among policies of others for the same packets: the lowest goes first.
const PRIORITY: u32 = 1000;

/// Creates a state. It has no lifetime: the agent replaces it in time, and a state that ends by itself costs packets.
pub(super) fn new_state(state: &XfrmState, key: &EspKey) -> XfrmMessage {
    let mut message = state::ModifyMessage::default();
    let info = &mut message.user_sa_info;
    info.source(&state.source);
    info.destination(&state.destination);
    info.id.proto = IPPROTO_ESP;
    info.id.spi = state.spi;
    info.mode = XFRM_MODE_TRANSPORT;
    info.reqid = XFRM_REQID;
    info.flags = XFRM_STATE_ESN;
    let mut alg_name = [0; XFRM_ALG_AEAD_NAME_LEN];
    alg_name.iter_mut().zip(CIPHER).for_each(|(to, from)| *to = *from);
    let alg_key = key.bytes().to_vec();
    let cipher = AlgAead { alg_name, alg_key_len: KEY_BITS, alg_icv_len: TAG_BITS, alg_key };
    let window =
        ReplayEsn { bmp_len: REPLAY_WINDOW / 32, replay_window: REPLAY_WINDOW, ..ReplayEsn::default() };
    message.nlas = vec![XfrmAttrs::EncryptionAlgAead(cipher), XfrmAttrs::ReplayStateEsn(window)];
    XfrmMessage::AddSa(message)
}

/// Removes a state.
pub(super) fn delete_state(state: &XfrmState) -> XfrmMessage {
    let mut message = state::DelGetMessage::default();
    let id = &mut message.user_sa_id;
    id.destination(&state.destination);
    id.proto = IPPROTO_ESP;
    id.spi = state.spi;
    XfrmMessage::DeleteSa(message)
}

/// Creates a policy. Its packets are encrypted by whichever state between the same nodes is the newest.
pub(super) fn new_policy(policy: &XfrmPolicy) -> XfrmMessage {
    let mut message = policy::ModifyMessage::default();
    let info = &mut message.user_policy_info;
    info.selector = selector(policy);
    info.direction = XFRM_POLICY_OUT;
    info.priority = PRIORITY;
    let mut template = UserTemplate::default();
    template.source(&policy.source);
    template.destination(&policy.destination);
    template.protocol(IPPROTO_ESP);
    template.mode(XFRM_MODE_TRANSPORT);
    template.reqid(XFRM_REQID);
    message.nlas = vec![XfrmAttrs::Template(vec![template])];
    XfrmMessage::AddPolicy(message)
}

/// Asks for the policy with this selector, whosever it is.
pub(super) fn get_policy(policy: &XfrmPolicy) -> XfrmMessage {
    XfrmMessage::GetPolicy(by_selector(policy))
}

/// Removes the policy with this selector.
pub(super) fn delete_policy(policy: &XfrmPolicy) -> XfrmMessage {
    XfrmMessage::DeletePolicy(by_selector(policy))
}

fn by_selector(policy: &XfrmPolicy) -> policy::DelGetMessage {
    let user_policy_id =
        UserPolicyId { selector: selector(policy), direction: XFRM_POLICY_OUT, ..UserPolicyId::default() };
    policy::DelGetMessage { user_policy_id, nlas: Vec::new() }
}

fn selector(policy: &XfrmPolicy) -> Selector {
    let host = if policy.source.is_ipv4() { 32 } else { 128 };
    let mut selector = Selector::default();
    selector.source_prefix(&policy.source, host);
    selector.destination_prefix(&policy.destination, host);
    selector.proto = IPPROTO_UDP;
    selector.dport = policy.port;
    selector.dport_mask = u16::MAX;
    selector
}

/// What a message says of a state or policy: ours is there, or nothing of ours has its key.
pub(super) fn notice(message: &Message<'_>) -> Option<Notice> {
    let payload = message.payload;
    match message.kind {
        XFRM_MSG_NEWSA | XFRM_MSG_UPDSA => {
            let info = UserSaInfo::parse(payload).ok()?;
            let [source, destination] = [info.saddr, info.id.daddr].map(|end| address(info.family, &end));
            let state = XfrmState { source, destination, spi: info.id.spi, key: None };
            // Without an SPI it only stands for keys that somebody has been asked for (`xfrm_state_find`).
            let is_esp = info.id.proto == IPPROTO_ESP && info.id.spi != 0;
            is_esp.then(|| is(XfrmRow::State(state), info.reqid))
        }
        XFRM_MSG_DELSA => {
            let id = UserSaId::parse(payload).ok()?;
            let key = XfrmKey::State(address(id.family, &id.daddr), id.spi);
            (id.proto == IPPROTO_ESP).then_some(Notice::Gone(Key::Xfrm(key)))
        }
        XFRM_MSG_NEWPOLICY | XFRM_MSG_UPDPOLICY => {
            let attributes = payload.get(XFRM_USER_POLICY_INFO_LEN..)?;
            let policy = udp_policy(payload, attributes)?;
            let template = wire::find(attributes, XFRMA_TMPL).map(UserTemplate::parse);
            Some(is(XfrmRow::Policy(policy), template.and_then(Result::ok).map_or(0, |one| one.reqid)))
        }
        XFRM_MSG_DELPOLICY => {
            let attributes = payload.get(XFRM_USER_POLICY_ID_LEN..)?;
            let policy = udp_policy(wire::find(attributes, XFRMA_POLICY)?, attributes)?;
            Some(Notice::Gone(Key::Xfrm(XfrmRow::Policy(policy).key())))
        }
        _ => None,
    }
}

fn is(row: XfrmRow, reqid: u32) -> Notice {
    if reqid == XFRM_REQID { Notice::Is(Row::Xfrm(row)) } else { Notice::Gone(Key::Xfrm(row.key())) }
}

/// A policy, if one of ours could have its selector. Those with a mark or for an XFRM interface stand beside ours.
fn udp_policy(info: &[u8], attributes: &[u8]) -> Option<XfrmPolicy> {
    let UserPolicyInfo { selector: found, direction, .. } = UserPolicyInfo::parse(info).ok()?;
    let policy = XfrmPolicy {
        source: address(found.family, &found.saddr),
        destination: address(found.family, &found.daddr),
        port: found.dport,
    };
    let is_beside = [XFRMA_MARK, XFRMA_IF_ID].iter().any(|kind| wire::find(attributes, *kind).is_some());
    (direction == XFRM_POLICY_OUT && found == selector(&policy) && !is_beside).then_some(policy)
}

fn address(family: u16, address: &Address) -> IpAddr {
    if family == AF_INET { address.to_ipv4().into() } else { address.to_ipv6().into() }
}

#[cfg(test)]
mod tests {
    use netlink_packet_core::NetlinkSerializable;

    use super::*;
    use crate::rtnl::Messages;

    /// The notice that a message would be if the kernel sent it.
    fn told(message: &XfrmMessage) -> Option<Notice> {
        let mut payload = vec![0; NetlinkSerializable::buffer_len(message)];
        message.serialize(&mut payload);
        let length = u32::try_from(16 + payload.len()).unwrap();
        let kind = u32::from(message.message_type());
        let header = [length, kind, 0, 0].map(u32::to_ne_bytes).concat();
        let bytes = [header, payload].concat();
        let message = Messages(&bytes).next().unwrap();
        notice(&message)
    }

    fn policies() -> [XfrmPolicy; 2] {
        [("192.0.2.1", "192.0.2.2"), ("2001:db8::1", "2001:db8::2")].map(|(source, destination)| XfrmPolicy {
            source: source.parse().unwrap(),
            destination: destination.parse().unwrap(),
            port: 8472,
        })
    }

    #[test]
    fn what_is_written_is_read_without_its_key() {
        for policy in policies() {
            let XfrmPolicy { source, destination, .. } = policy;
            let state = XfrmState { source, destination, spi: 0x0102_0304, key: None };
            let key = EspKey::new([7; 36]);
            let found = told(&new_state(&state, &key));
            assert_eq!(found, Some(Notice::Is(Row::Xfrm(XfrmRow::State(state)))));
            assert_eq!(told(&new_policy(&policy)), Some(Notice::Is(Row::Xfrm(XfrmRow::Policy(policy)))));
        }
    }

    #[test]
    fn what_others_have_is_not_ours() {
        for policy in policies() {
            let XfrmMessage::AddPolicy(ours) = new_policy(&policy) else { unreachable!() };
            let gone = Some(Notice::Gone(Key::Xfrm(XfrmRow::Policy(policy).key())));
            // Of another program, with the same selector.
            let mut theirs = ours.clone();
            theirs.nlas.clear();
            assert_eq!(told(&XfrmMessage::AddPolicy(theirs)), gone);
            // With a mark, with another direction, and for all ports: such policies stand beside ours.
            let mut marked = ours.clone();
            marked.nlas.push(XfrmAttrs::IfId(1));
            let mut inbound = ours.clone();
            inbound.user_policy_info.direction = 0;
            let mut wide = ours;
            wide.user_policy_info.selector.dport_mask = 0;
            for policy in [marked, inbound, wide] {
                assert_eq!(told(&XfrmMessage::AddPolicy(policy)), None);
            }
        }
    }
}

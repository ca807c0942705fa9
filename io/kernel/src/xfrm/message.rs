//! Converts IPsec states and policies to and from XFRM netlink messages (linux/xfrm.h).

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

/// The kernel's name for AES-GCM in ESP (RFC 4106).
const CIPHER: &[u8] = b"rfc4106(gcm(aes))";
/// Length of the key including its salt, and of each packet's authentication tag.
const KEY_BITS: u32 = 288;
const TAG_BITS: u32 = 128;
/// The kernel's maximum replay window, in packets (XFRMA_REPLAY_ESN_MAX). Multiqueue network cards reorder packets, so
/// the window must be large.
const REPLAY_WINDOW: u32 = 4096;
/// Priority relative to other programs' policies that match the same packets. The lowest value wins.
const PRIORITY: u32 = 1000;

/// Builds the message that creates a state. The state never expires: the agent replaces it in time, and an expiry would
/// cause packet loss.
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

/// Builds the message that deletes a state.
pub(super) fn delete_state(state: &XfrmState) -> XfrmMessage {
    let mut message = state::DelGetMessage::default();
    let id = &mut message.user_sa_id;
    id.destination(&state.destination);
    id.proto = IPPROTO_ESP;
    id.spi = state.spi;
    XfrmMessage::DeleteSa(message)
}

/// Builds the message that creates a policy. The kernel encrypts matching packets with the newest state between the two
/// nodes.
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

/// Builds a query for the policy with this selector, regardless of who created it.
pub(super) fn get_policy(policy: &XfrmPolicy) -> XfrmMessage {
    XfrmMessage::GetPolicy(by_selector(policy))
}

/// Builds the message that deletes the policy with this selector.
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

/// Decodes a message about a state or policy. The result is `Notice::Is` if the object exists and belongs to Tartan,
/// and `Notice::Gone` if it was deleted or belongs to another program.
pub(super) fn notice(message: &Message<'_>) -> Option<Notice> {
    let payload = message.payload;
    match message.kind {
        XFRM_MSG_NEWSA | XFRM_MSG_UPDSA => {
            let info = UserSaInfo::parse(payload).ok()?;
            let [source, destination] = [info.saddr, info.id.daddr].map(|end| address(info.family, &end));
            let state = XfrmState { source, destination, spi: info.id.spi, key: None };
            // A state without an SPI is only a placeholder for keys requested from a key manager (`xfrm_state_find`).
            let is_esp = info.id.proto == IPPROTO_ESP && info.id.spi != 0;
            is_esp.then(|| ownership_notice(XfrmRow::State(state), info.reqid))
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
            Some(ownership_notice(
                XfrmRow::Policy(policy),
                template.and_then(Result::ok).map_or(0, |one| one.reqid),
            ))
        }
        XFRM_MSG_DELPOLICY => {
            let attributes = payload.get(XFRM_USER_POLICY_ID_LEN..)?;
            let policy = udp_policy(wire::find(attributes, XFRMA_POLICY)?, attributes)?;
            Some(Notice::Gone(Key::Xfrm(XfrmRow::Policy(policy).key())))
        }
        _ => None,
    }
}

fn ownership_notice(row: XfrmRow, reqid: u32) -> Notice {
    if reqid == XFRM_REQID { Notice::Present(Row::Xfrm(row)) } else { Notice::Gone(Key::Xfrm(row.key())) }
}

/// Parses a policy if its selector has the form that Tartan uses. Policies with a mark or an XFRM interface ID are
/// skipped, because they coexist with Tartan's.
fn udp_policy(info: &[u8], attributes: &[u8]) -> Option<XfrmPolicy> {
    let UserPolicyInfo { selector: found, direction, .. } = UserPolicyInfo::parse(info).ok()?;
    let policy = XfrmPolicy {
        source: address(found.family, &found.saddr),
        destination: address(found.family, &found.daddr),
        port: found.dport,
    };
    let is_distinct = [XFRMA_MARK, XFRMA_IF_ID].iter().any(|kind| wire::find(attributes, *kind).is_some());
    (direction == XFRM_POLICY_OUT && found == selector(&policy) && !is_distinct).then_some(policy)
}

fn address(family: u16, address: &Address) -> IpAddr {
    if family == AF_INET { address.to_ipv4().into() } else { address.to_ipv6().into() }
}

#[cfg(test)]
mod tests {
    use netlink_packet_core::NetlinkSerializable;

    use super::*;
    use crate::rtnl::Messages;

    /// Serializes a message and decodes it as if the kernel had sent it.
    fn decode(message: &XfrmMessage) -> Option<Notice> {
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
    fn states_and_policies_round_trip_without_the_key() {
        for policy in policies() {
            let XfrmPolicy { source, destination, .. } = policy;
            let state = XfrmState { source, destination, spi: 0x0102_0304, key: None };
            let key = EspKey::new([7; 36]);
            let found = decode(&new_state(&state, &key));
            assert_eq!(found, Some(Notice::Present(Row::Xfrm(XfrmRow::State(state)))));
            assert_eq!(
                decode(&new_policy(&policy)),
                Some(Notice::Present(Row::Xfrm(XfrmRow::Policy(policy))))
            );
        }
    }

    #[test]
    fn foreign_policies_are_not_reported_as_owned() {
        for policy in policies() {
            let XfrmMessage::AddPolicy(ours) = new_policy(&policy) else { unreachable!() };
            let gone = Some(Notice::Gone(Key::Xfrm(XfrmRow::Policy(policy).key())));
            // Another program's policy with the same selector.
            let mut theirs = ours.clone();
            theirs.nlas.clear();
            assert_eq!(decode(&XfrmMessage::AddPolicy(theirs)), gone);
            // Policies for an XFRM interface, for the other direction or for all ports coexist with Tartan's and are
            // ignored.
            let mut on_interface = ours.clone();
            on_interface.nlas.push(XfrmAttrs::IfId(1));
            let mut inbound = ours.clone();
            inbound.user_policy_info.direction = 0;
            let mut wide = ours;
            wide.user_policy_info.selector.dport_mask = 0;
            for policy in [on_interface, inbound, wide] {
                assert_eq!(decode(&XfrmMessage::AddPolicy(policy)), None);
            }
        }
    }
}

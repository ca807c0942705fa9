//! Builds a transaction on the policy table. It records the origin of each message, so that a kernel error can be
//! attributed to the step that caused it.

use std::collections::BTreeMap;

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE};
use tartan_dataplane::nftables::TableFamily;
use tartan_dataplane::policy::TABLE;

use super::super::socket::Batch;
use super::super::uapi::*;
use super::elements::{Element, encode_comment};
use super::hosts;
use super::layout::{Chain, FORWARD, INPUT, OUTPUT, Rule, Set};
use crate::wire::Attributes;

/// An element list is split into a new message beyond this size, because it must fit in one attribute (64 KiB).
const MAX_ELEMENT_LIST_BYTES: usize = 60_000;

/// The reason why a message is in the transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// The message creates, updates or deletes the table itself.
    Table,
    /// The message restores an existing row while the table is recreated.
    ExistingRow,
    /// The message belongs to the step with this index. If it holds elements of several steps, this is the first of
    /// them.
    Step(usize),
}

/// A transaction under construction.
#[derive(Debug)]
pub(super) struct Transaction {
    batch: Batch,
    origins: Vec<Origin>,
    current_origin: Origin,
    /// Maximum number of set elements per message.
    max_elements: usize,
    /// Elements not yet written to a message, by set name. `is_adding` says whether they are added or deleted.
    pending: BTreeMap<String, (Origin, Vec<Element>)>,
    is_adding: bool,
}

impl Transaction {
    /// Starts a transaction. With `one_per_message`, each set element gets its own message, so that an error identifies
    /// the element. Otherwise elements are batched.
    pub(super) fn new(one_per_message: bool) -> Transaction {
        Transaction {
            batch: Batch::default(),
            origins: Vec::new(),
            current_origin: Origin::Table,
            max_elements: if one_per_message { 1 } else { usize::MAX },
            pending: BTreeMap::new(),
            is_adding: true,
        }
    }

    /// Sets the origin of the messages that follow.
    pub(super) fn begin(&mut self, origin: Origin) {
        self.flush();
        self.current_origin = origin;
    }

    /// Returns the batch and the origin of each of its messages.
    pub(super) fn finish(mut self) -> (Batch, Vec<Origin>) {
        self.flush();
        (self.batch, self.origins)
    }

    pub(super) fn table(&mut self, flags: u32) {
        self.push(NFT_MSG_NEWTABLE, NLM_F_CREATE, in_table().number(NFTA_TABLE_FLAGS, flags));
    }

    pub(super) fn delete_table(&mut self) {
        self.push(NFT_MSG_DELTABLE, 0, in_table());
    }

    pub(super) fn set(&mut self, set: &Set) {
        let attributes = in_table()
            .text(NFTA_SET_NAME, &set.name)
            .number(NFTA_SET_FLAGS, set.flags)
            .number(NFTA_SET_KEY_TYPE, set.key_type())
            .number(NFTA_SET_KEY_LEN, set.key_length());
        let attributes =
            set.data_type().into_iter().fold(attributes, |all, kind| all.number(NFTA_SET_DATA_TYPE, kind));
        let attributes =
            set.description().into_iter().fold(attributes, |all, one| all.nested(NFTA_SET_DESC, one));
        let attributes = set
            .userdata()
            .into_iter()
            .fold(attributes, |all, userdata| all.bytes(NFTA_SET_USERDATA, &userdata));
        // The kernel requires an ID. Rules refer to sets by name, so every set can use the same one.
        self.push(NFT_MSG_NEWSET, NLM_F_CREATE, attributes.number(NFTA_SET_ID, 1));
    }

    pub(super) fn empty_set(&mut self, name: &str) {
        self.push(NFT_MSG_DELSETELEM, 0, in_table().text(NFTA_SET_ELEM_LIST_SET, name));
    }

    pub(super) fn delete_set(&mut self, name: &str) {
        self.push(NFT_MSG_DELSET, 0, in_table().text(NFTA_SET_NAME, name));
    }

    /// Creates or rewrites chains. All chains are created before any rule, so that they can jump to each other.
    pub(super) fn chains(&mut self, chains: &[Chain]) {
        chains.iter().for_each(|chain| self.empty_chain(&chain.name));
        chains.iter().for_each(|chain| self.fill_chain(chain));
    }

    /// Creates a chain if it does not exist, and deletes all its rules.
    pub(super) fn empty_chain(&mut self, name: &str) {
        self.push(NFT_MSG_NEWCHAIN, NLM_F_CREATE, encode_chain(name));
        self.push(NFT_MSG_DELRULE, 0, in_table().text(NFTA_RULE_CHAIN, name));
    }

    pub(super) fn fill_chain(&mut self, chain: &Chain) {
        for rule in &chain.rules {
            let attributes = in_table().text(NFTA_RULE_CHAIN, &chain.name);
            self.push(NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, encode_rule(attributes, rule));
        }
    }

    /// Deletes a chain and its rules.
    pub(super) fn delete_chain(&mut self, name: &str) {
        self.push(NFT_MSG_DELCHAIN, 0, in_table().text(NFTA_CHAIN_NAME, name));
    }

    /// Queues an element to be added (if `add` is true) or deleted.
    pub(super) fn element(&mut self, origin: Origin, add: bool, element: Element) {
        let is_full = self.pending.get(&element.set).is_some_and(|(_, some)| some.len() >= self.max_elements);
        if is_full || self.is_adding != add {
            self.flush();
        }
        self.is_adding = add;
        let (_, pending) = self.pending.entry(element.set.clone()).or_insert_with(|| (origin, Vec::new()));
        pending.push(element);
    }

    fn flush(&mut self) {
        for (set, (origin, elements)) in std::mem::take(&mut self.pending) {
            let mut list = Attributes::default();
            for element in &elements {
                list = list.nested(NFTA_LIST_ELEM, element.encode(self.is_adding));
                if list.len() > MAX_ELEMENT_LIST_BYTES {
                    self.list(origin, &set, std::mem::take(&mut list));
                }
            }
            if list.len() > 0 {
                self.list(origin, &set, list);
            }
        }
    }

    fn list(&mut self, origin: Origin, set: &str, list: Attributes) {
        let attributes =
            in_table().text(NFTA_SET_ELEM_LIST_SET, set).nested(NFTA_SET_ELEM_LIST_ELEMENTS, list);
        let (kind, flags) =
            if self.is_adding { (NFT_MSG_NEWSETELEM, NLM_F_CREATE) } else { (NFT_MSG_DELSETELEM, 0) };
        self.append(origin, kind, flags, attributes);
    }

    fn push(&mut self, kind: u8, flags: u16, attributes: Attributes) {
        self.flush();
        self.append(self.current_origin, kind, flags, attributes);
    }

    fn append(&mut self, origin: Origin, kind: u8, flags: u16, attributes: Attributes) {
        self.batch.push(kind, TableFamily::Inet, flags, attributes);
        self.origins.push(origin);
    }
}

/// Returns the attribute that names the policy table. It is attribute 1 in every type of message.
pub(super) fn in_table() -> Attributes {
    Attributes::default().text(NFTA_TABLE_NAME, TABLE)
}

/// Encodes a chain. The result serves both to create the chain and to compare it with the kernel's dump.
pub(super) fn encode_chain(name: &str) -> Attributes {
    let attributes = in_table().text(NFTA_CHAIN_NAME, name);
    // `INPUT` has a later priority than IPVS (net/netfilter/ipvs/ip_vs_core.c, `ip_vs_ops4`), so it never sees packets
    // that IPVS forwards to a backend. Those are evaluated on output, when the backend is known. Conntrack runs at
    // priority -200 and DNAT at -100 (linux/netfilter_ipv4.h, `enum nf_ip_hook_priorities`).
    let (hook_number, priority): (u32, i32) = match name {
        hosts::RAW => (NF_INET_PRE_ROUTING, -290),
        hosts::PRE_DNAT => (NF_INET_PRE_ROUTING, -150),
        INPUT => (NF_INET_LOCAL_IN, 110),
        hosts::IN => (NF_INET_LOCAL_IN, 120),
        hosts::FORWARD => (NF_INET_FORWARD, -10),
        FORWARD => (NF_INET_FORWARD, 0),
        hosts::RAW_OUT => (NF_INET_LOCAL_OUT, -290),
        OUTPUT => (NF_INET_LOCAL_OUT, 0),
        hosts::OUT => (NF_INET_LOCAL_OUT, 10),
        hosts::OUT_TRANSLATED => (NF_INET_POST_ROUTING, -150),
        _ => return attributes,
    };
    let hook = Attributes::default()
        .number(NFTA_HOOK_HOOKNUM, hook_number)
        .number(NFTA_HOOK_PRIORITY, priority.cast_unsigned());
    attributes
        .nested(NFTA_CHAIN_HOOK, hook)
        .number(NFTA_CHAIN_POLICY, NF_ACCEPT.cast_unsigned())
        .text(NFTA_CHAIN_TYPE, "filter")
}

/// Appends a rule's expressions and comment to `attributes`, which name its table and chain.
pub(super) fn encode_rule(attributes: Attributes, rule: &Rule) -> Attributes {
    let list = Attributes::default();
    let list = rule.expressions.iter().fold(list, |list, one| list.nested(NFTA_LIST_ELEM, one.clone()));
    let attributes = attributes.nested(NFTA_RULE_EXPRESSIONS, list);
    if rule.comment.is_empty() {
        attributes
    } else {
        attributes.bytes(NFTA_RULE_USERDATA, &encode_comment(&rule.comment))
    }
}

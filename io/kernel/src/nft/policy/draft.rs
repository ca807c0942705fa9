//! A transaction on the table of policies, with the step that each of its messages is for.

use std::collections::BTreeMap;

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE};
use tartan_dataplane::nftables::TableFamily;
use tartan_dataplane::policy::TABLE;

use super::super::socket::Batch;
use super::super::uapi::*;
use super::elements::{Element, comment};
use super::hosts;
use super::shape::{Chain, FORWARD, INPUT, OUTPUT, Rule, Set};
use crate::wire::Attributes;

/// Bytes of elements in one message: their list must fit an attribute of 64 KiB.
const IN_A_MESSAGE: usize = 60_000;

/// What a message is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum For {
    /// The table itself.
    Table,
    /// A row that is in it already.
    Kept,
    /// The step of this number, or several from it on.
    Step(usize),
}

/// A transaction that is being written.
#[derive(Debug)]
pub(super) struct Draft {
    batch: Batch,
    reasons: Vec<For>,
    now: For,
    /// Elements that one message may have.
    together: usize,
    /// Elements that are not in a message yet, by their set, and whether they are put in.
    waiting: BTreeMap<String, (For, Vec<Element>)>,
    puts: bool,
}

impl Draft {
    /// Each step by itself, so that it is known which one is refused, or elements together.
    pub(super) fn new(each: bool) -> Draft {
        Draft {
            batch: Batch::default(),
            reasons: Vec::new(),
            now: For::Table,
            together: if each { 1 } else { usize::MAX },
            waiting: BTreeMap::new(),
            puts: true,
        }
    }

    /// What comes is for this.
    pub(super) fn begin(&mut self, reason: For) {
        self.flush();
        self.now = reason;
    }

    /// The messages, and what each is for.
    pub(super) fn finish(mut self) -> (Batch, Vec<For>) {
        self.flush();
        (self.batch, self.reasons)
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
        let attributes =
            set.notes().into_iter().fold(attributes, |all, notes| all.bytes(NFTA_SET_USERDATA, &notes));
        // The kernel wants a number that is the set's only one in the batch.
        self.push(NFT_MSG_NEWSET, NLM_F_CREATE, attributes.number(NFTA_SET_ID, 1));
    }

    pub(super) fn empty_set(&mut self, name: &str) {
        self.push(NFT_MSG_DELSETELEM, 0, in_table().text(NFTA_SET_ELEM_LIST_SET, name));
    }

    pub(super) fn delete_set(&mut self, name: &str) {
        self.push(NFT_MSG_DELSET, 0, in_table().text(NFTA_SET_NAME, name));
    }

    /// Makes chains, or writes them again. They may lead to each other.
    pub(super) fn chains(&mut self, chains: &[Chain]) {
        chains.iter().for_each(|chain| self.empty_chain(&chain.name));
        chains.iter().for_each(|chain| self.fill_chain(chain));
    }

    /// Makes a chain without rules, or takes its rules out.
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

    /// Takes a chain away with its rules.
    pub(super) fn delete_chain(&mut self, name: &str) {
        self.push(NFT_MSG_DELCHAIN, 0, in_table().text(NFTA_CHAIN_NAME, name));
    }

    /// Puts an element in, or takes it out.
    pub(super) fn element(&mut self, reason: For, puts: bool, element: Element) {
        let is_full = self.waiting.get(&element.set).is_some_and(|(_, some)| some.len() >= self.together);
        if is_full || self.puts != puts {
            self.flush();
        }
        self.puts = puts;
        let (_, waiting) = self.waiting.entry(element.set.clone()).or_insert_with(|| (reason, Vec::new()));
        waiting.push(element);
    }

    fn flush(&mut self) {
        for (set, (reason, elements)) in std::mem::take(&mut self.waiting) {
            let mut list = Attributes::default();
            for element in &elements {
                list = list.nested(NFTA_LIST_ELEM, element.encode(self.puts));
                if list.len() > IN_A_MESSAGE {
                    self.list(reason, &set, std::mem::take(&mut list));
                }
            }
            if list.len() > 0 {
                self.list(reason, &set, list);
            }
        }
    }

    fn list(&mut self, reason: For, set: &str, list: Attributes) {
        let attributes =
            in_table().text(NFTA_SET_ELEM_LIST_SET, set).nested(NFTA_SET_ELEM_LIST_ELEMENTS, list);
        let (kind, flags) =
            if self.puts { (NFT_MSG_NEWSETELEM, NLM_F_CREATE) } else { (NFT_MSG_DELSETELEM, 0) };
        self.add(reason, kind, flags, attributes);
    }

    fn push(&mut self, kind: u8, flags: u16, attributes: Attributes) {
        self.flush();
        self.add(self.now, kind, flags, attributes);
    }

    fn add(&mut self, reason: For, kind: u8, flags: u16, attributes: Attributes) {
        self.batch.push(kind, TableFamily::Inet, flags, attributes);
        self.reasons.push(reason);
    }
}

/// What begins every message.
pub(super) fn in_table() -> Attributes {
    Attributes::default().text(NFTA_TABLE_NAME, TABLE)
}

/// The chain as the kernel is asked for it, and tells of it.
pub(super) fn encode_chain(name: &str) -> Attributes {
    let attributes = in_table().text(NFTA_CHAIN_NAME, name);
    // What IPVS sends on to a server
    // never gets to `INPUT`, as ours stand behind it (net/netfilter/ipvs/ip_vs_core.c, `ip_vs_ops4`): it is judged as it
    // leaves, when the server is known. Connections are tracked from -200 on, and destinations translated from -100 on
    // (linux/netfilter_ipv4.h, `enum nf_ip_hook_priorities`).
    let (place, priority): (u32, i32) = match name {
        hosts::RAW => (NF_INET_PRE_ROUTING, -290),
        hosts::BEFORE => (NF_INET_PRE_ROUTING, -150),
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
        .number(NFTA_HOOK_HOOKNUM, place)
        .number(NFTA_HOOK_PRIORITY, priority.cast_unsigned());
    attributes
        .nested(NFTA_CHAIN_HOOK, hook)
        .number(NFTA_CHAIN_POLICY, NF_ACCEPT.cast_unsigned())
        .text(NFTA_CHAIN_TYPE, "filter")
}

/// A rule behind what is said of it beside.
pub(super) fn encode_rule(attributes: Attributes, rule: &Rule) -> Attributes {
    let list = Attributes::default();
    let list = rule.expressions.iter().fold(list, |list, one| list.nested(NFTA_LIST_ELEM, one.clone()));
    let attributes = attributes.nested(NFTA_RULE_EXPRESSIONS, list);
    if rule.about.is_empty() {
        attributes
    } else {
        attributes.bytes(NFTA_RULE_USERDATA, &comment(&rule.about))
    }
}

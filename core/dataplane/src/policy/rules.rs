//! The sets and chains of the policy table. This file has the static ones, which exist regardless of the policies.
//!
//! Rules match on conntrack addresses, so they work for packets in both directions: `ct original saddr` is the client,
//! and `ct reply saddr` is the server after all NAT.

pub mod hosts;
pub mod peers;
pub mod remote;
mod shared;
pub mod strays;

use std::collections::BTreeSet;

use tartan_model::{Family, IfName};

pub use shared::{
    DENY_CHAINS, EPOCH_SET, HAIRPIN, ISOLATED, LOCAL_PODS, LOG_GROUP, PROTOCOLS_WITH_PORTS, TO_NODE_PODS,
    identity_map, log_prefix, verdict_of,
};
use shared::{
    DENY_OTHER, MARK_EPOCH, NO_CONNECTION, accept_current_epoch, by_identity, client, deny_chain, is_reply,
    neighbor_discovery, rate_limited_log, server,
};

use super::{Direction, Epoch, PolicyTable, Stage};
use crate::docker::is_link;
use crate::lookups::{MESSAGE_PROTOCOL, learned};
use crate::nftables::CtState::{Invalid, Untracked};
use crate::nftables::{
    ACCEPT, Chain, DEVICES, DROP, Field, Hook, PODS, Rule, Set, Statement, goto, is, is_family, is_not,
};
use crate::reserved::{mark, priority};

/// The base chain for forwarded packets.
pub const FORWARD: &str = "forward";
/// The base chain for packets to this node.
pub const INPUT: &str = "input";
/// Chain that evaluates a connection that is not marked with the current policy generation, and marks it if allowed.
const EVALUATE: &str = "judge";
/// Chain that evaluates a connection like [`EVALUATE`], but does not mark it with the policy generation.
const EVALUATE_ONLY: &str = "judge_only";
/// Chain for packets that the node sends with a pod's source address. This is how kube-proxy in IPVS mode forwards a
/// pod's packets to a Service (net/netfilter/ipvs/ip_vs_core.c, `ip_vs_in_hook`).
const FROM_POD_ADDRESS: &str = "in_name";
/// Chain for packets that arrive on Tartan's links and are addressed to this node.
const TO_NODE: &str = "to_node";

/// Returns the static sets, including those for the given stages of policies on the node's interfaces.
pub fn sets(stages: &BTreeSet<Stage>) -> Vec<Set> {
    let mut all = vec![&EPOCH_SET, &strays::STATIONS];
    all.extend(strays::TAG_SETS);
    for family in Family::ALL {
        all.extend(Direction::ALL.map(|direction| identity_map(direction, family)));
        all.extend([&LOCAL_PODS, &ISOLATED, &TO_NODE_PODS, &HAIRPIN].map(|sets| &sets[family]));
    }
    all.into_iter().chain(remote::sets()).chain(learned::sets()).cloned().chain(hosts::sets(stages)).collect()
}

/// Returns the static chains, including those for the given stages of policies on the node's interfaces.
///
/// Pre-DNAT policies match the original destination, so they can only be evaluated on the client's packets. If that
/// stage is in use, reply packets do not mark the connection with the policy generation, so that the client's next
/// packet is still evaluated.
pub fn chains(table: &PolicyTable) -> Vec<Chain> {
    let &PolicyTable { epoch, ref stages, .. } = table;
    let has_pre_dnat = stages.contains(&Stage::BeforeDnat);
    // While the table is replaced, the host chains of both tables must see `ALLOWED_EARLY`, so it is cleared here.
    let mut forward = Vec::new();
    if hosts::allows_early(stages) {
        forward.push(vec![Statement::Unmark(mark::ALLOWED_EARLY)]);
    }
    forward.extend([strays::entry(), accept_current_epoch()]);
    forward.extend(has_pre_dnat.then(|| vec![is_reply(), goto(EVALUATE_ONLY)]));
    forward.push(vec![goto(EVALUATE)]);
    let mut output: Vec<Rule> =
        Family::ALL.map(|f| vec![is_family(f), LOCAL_PODS[f].lacks([Field::Source(f)]), ACCEPT]).into();
    // A message about a learned address has the pod's address too. To drop it would confirm that it has taken effect.
    output.push(vec![
        is(Field::Protocol, &[MESSAGE_PROTOCOL]),
        is_link(Field::Oifname, &IfName::LOOPBACK),
        ACCEPT,
    ]);
    output.push(vec![goto(FROM_POD_ADDRESS)]);
    let mut all = vec![
        deny(Direction::Ingress),
        deny(Direction::Egress),
        Chain::new(DENY_OTHER, vec![vec![Statement::Counter, DROP]]),
        Chain::new(NO_CONNECTION, no_connection()),
        mark_epoch_chain(epoch),
        Chain::new(EVALUATE, evaluate(&goto(MARK_EPOCH))),
    ];
    all.extend(strays::chains());
    all.extend(remote::chains());
    all.extend(has_pre_dnat.then(|| Chain::new(EVALUATE_ONLY, evaluate(&ACCEPT))));
    all.extend([
        Chain::new(FROM_POD_ADDRESS, vec![accept_current_epoch(), vec![goto(EVALUATE)]]),
        Chain::new(TO_NODE, to_node()),
        Chain::filter(FORWARD, Hook::Forward, priority::POD_POLICY, forward),
        Chain::filter("output", Hook::Output, priority::POD_POLICY, output),
    ]);
    if table.guards_node {
        all.extend(node_chains());
    }
    all.extend(learned::chains());
    all.extend(hosts::chains(stages));
    all
}

/// Returns the chain that marks connections with the policy generation (epoch). It is rewritten for every epoch, so its
/// rule has no verdict and no jump: adding such a rule would make the kernel validate all chains and all verdict map
/// elements of the table (`nf_tables_newrule`, `nft_lookup_validate`).
pub fn mark_epoch_chain(epoch: Epoch) -> Chain {
    Chain::new(MARK_EPOCH, vec![vec![Statement::Label(epoch.labels())]])
}

/// Returns a deny chain. Logging is a separate rule, so that the packet is dropped even when the log's rate limit is
/// exceeded. Broadcasts and other [`strays`] are not logged: one broadcast is denied at every isolated pod, and would
/// flood the log.
fn deny(direction: Direction) -> Chain {
    let logged = [vec![Statement::Unmarked(mark::STRAY)], rate_limited_log(direction, true)].concat();
    Chain::new(deny_chain(direction), vec![logged, vec![Statement::Counter, DROP]])
}

/// Returns the rules for invalid and untracked packets: accept Neighbor Discovery, and drop everything else that is to
/// or from an isolated pod.
fn no_connection() -> Vec<Rule> {
    let deny = |f| {
        [Field::Source(f), Field::Destination(f)]
            .map(|end| vec![is_family(f), ISOLATED[f].contains([end]), goto(DENY_OTHER)])
    };
    neighbor_discovery().into_iter().chain(Family::ALL.into_iter().flat_map(deny)).collect()
}

/// Returns the rules that apply a pod's egress policies to the connections it opens to this node. Replies on
/// connections that the node opened are accepted.
fn to_node() -> Vec<Rule> {
    let mut rules = vec![accept_current_epoch(), strays::group_membership()];
    // No policy can be evaluated for a packet without a connection.
    rules.extend(neighbor_discovery());
    for family in Family::ALL {
        let from_pod = TO_NODE_PODS[family].contains([Field::Source(family)]);
        let is_odd = Statement::InState(&[Invalid, Untracked]);
        rules.push(vec![is_odd, is_family(family), from_pod, goto(DENY_OTHER)]);
    }
    for family in Family::ALL {
        let others = vec![TO_NODE_PODS[family].lacks([client(family)]), ACCEPT];
        rules.extend([strays::to_node(family), others, vec![by_identity(Direction::Egress, family)]]);
    }
    rules.push(vec![goto(MARK_EPOCH)]);
    rules
}

/// Returns the base chains that apply egress policies to pods' traffic to this node. They also keep that traffic tracked,
/// because NodeLocal DNSCache, for example, exempts its address from conntrack.
pub fn node_chains() -> [Chain; 3] {
    // Most packets arrive on the uplink, and are accepted at once. The rest share a single `goto`, because the kernel
    // validates the target chains again for each rule that refers to them (net/netfilter/nf_tables_api.c,
    // `nft_table_validate`).
    let input = vec![
        vec![is_not(Field::Iifname, PODS), is_not(Field::Iifname, DEVICES), ACCEPT],
        vec![goto(TO_NODE)],
    ];
    let (mut received, mut sent) = (Vec::new(), Vec::new());
    for family in Family::ALL {
        let [from_pod, to_pod] =
            [Field::Source, Field::Destination].map(|end| TO_NODE_PODS[family].contains([end(family)]));
        received.push(vec![is_family(family), from_pod, Statement::ToThisHost, Statement::KeepTracked]);
        sent.push(vec![is_family(family), to_pod, Statement::KeepTracked]);
    }
    [
        Chain::filter(INPUT, Hook::Input, priority::POD_POLICY_INPUT, input),
        Chain::filter("tracked_in", Hook::Prerouting, priority::KEEP_TRACKED, received),
        Chain::filter("tracked_out", Hook::Output, priority::KEEP_TRACKED, sent),
    ]
}

/// Returns the rules that evaluate the client's egress policies, and then the server's ingress policies. `allowed` is
/// the verdict for a connection that both allow.
fn evaluate(allowed: &Statement) -> Vec<Rule> {
    let mut rules = vec![vec![Statement::InState(&[Invalid, Untracked]), goto(NO_CONNECTION)]];
    rules.extend(Family::ALL.map(|f| vec![HAIRPIN[f].contains([client(f), server(f)]), allowed.clone()]));
    for direction in [Direction::Egress, Direction::Ingress] {
        rules.extend(Family::ALL.map(|family| vec![by_identity(direction, family)]));
    }
    rules.push(remote::entry());
    rules.extend(Family::ALL.map(strays::through_pod));
    rules.push(vec![allowed.clone()]);
    rules
}

//! The chains that drop plain packets of pods on the underlay, where a network requires encryption.
//!
//! Such a packet can cross the underlay in two forms. As it is, it has pods' addresses on a link that is not Tartan's, whichever
//! route has led it there. Inside VXLAN, only IPsec can protect it. The sleeve refuses plain packets by itself.
//!
//! IPsec policies cannot do this: another program may flush them, and then packets leave unencrypted. These chains also hold
//! while there are no keys and while no agent runs.

use crate::chain::{DEVICES, IPV4, IPV6, PODS, PRIORITY, UDP, base, chain, is};
use crate::nftables::{BaseKind, Chain, Field, Holds, Hook, KeyType, Rule, Set, Statement};
use crate::reason::{Reason, deny};
use crate::way_out::SOURCE_NAT;

/// The chain whose presence shows that plain packets are refused.
const PLAIN: &str = "plain_out";
/// The chain that counts and drops a packet by the link that it would leave by.
const DENY_OUT: &str = "deny_plain_out";
/// The prefixes of the links that do not lead to the underlay.
const INSIDE: [&[u8]; 3] = [PODS, DEVICES, b"lo\0"];
/// The prefixes of the routed tunnels: VXLAN over IPv4 and IPv6, and the sleeve.
const TUNNELS: [&[u8]; 3] = [b"tartan.", b"tart6.", b"tartan-sl"];

/// The sets and header fields of an address family.
struct Family {
    number: &'static [u8],
    pods: &'static str,
    masquerade: &'static str,
    kept: &'static str,
    source: Field,
    destination: Field,
}

const FAMILIES: [Family; 2] = [
    Family {
        number: IPV4,
        pods: "pods_ipv4",
        masquerade: "masquerade_ipv4",
        kept: "kept_ipv4",
        source: Field::Ipv4Source,
        destination: Field::Ipv4Destination,
    },
    Family {
        number: IPV6,
        pods: "pods_ipv6",
        masquerade: "masquerade_ipv6",
        kept: "kept_ipv6",
        source: Field::Ipv6Source,
        destination: Field::Ipv6Destination,
    },
];

/// Whether the chains are among these names.
pub fn refuses_plain<'a>(chains: impl IntoIterator<Item = &'a str>) -> bool {
    chains.into_iter().any(|chain| chain == PLAIN)
}

/// The sets of the chains. Each range of pods is paired with itself, as all ranges in this table are pairs.
pub(crate) fn sets() -> [Set; 3] {
    let ranges = |name, part: KeyType| Set { name, key: vec![part, part], holds: Holds::Ranges };
    [
        Set { name: "encrypted_vnis", key: vec![KeyType::Port, KeyType::Vni], holds: Holds::Keys },
        ranges("pods_ipv4", KeyType::Ipv4),
        ranges("pods_ipv6", KeyType::Ipv6),
    ]
}

/// The chains for both directions. The output hook sees a VXLAN packet before IPsec encrypts it, and the input hook sees it again
/// after IPsec has decrypted it. `masquerades` says whether some network masquerades, so that connections are tracked anyway.
pub(crate) fn chains(masquerades: bool) -> [Chain; 6] {
    let denied_out = vec![vec![Statement::Count(Reason::Plain.set(), Field::Oifname)], vec![Statement::Drop]];
    let base = |name, hook, rules| base(name, BaseKind::Filter, hook, PRIORITY, rules);
    let mut input: Vec<Rule> = FAMILIES.iter().filter(|_| masquerades).map(Family::not_masqueraded).collect();
    input.extend(refusing(Field::WasDecrypted, deny(Reason::Plain)));
    [
        chain(DENY_OUT, denied_out),
        base("plain_pods_in", Hook::Prerouting, arriving()),
        base("plain_pods_out", Hook::Postrouting, leaving()),
        base(PLAIN, Hook::Output, refusing(Field::WillBeEncrypted, Statement::Goto(DENY_OUT))),
        base("plain_in", Hook::Input, input),
        crate::chain::base("plain_source", BaseKind::Nat, Hook::Postrouting, SOURCE_NAT, own_source()),
    ]
}

/// Gives the node's own connections to remote pods its address in the network, because replies to any other address would not
/// take the tunnel. A connection to a Service has another source, which the kernel chose before it translated the destination.
fn own_source() -> Vec<Rule> {
    let mut rules = vec![vec![Statement::Not(Field::Iif, [0; 4].as_slice().into()), Statement::Accept]];
    for (tunnel, family) in TUNNELS.iter().flat_map(|tunnel| FAMILIES.iter().map(move |it| (tunnel, it))) {
        rules.push(vec![
            is(Field::Oifname, tunnel),
            is(Field::Nfproto, family.number),
            Statement::NotIn(family.pods, vec![family.source; 2]),
            family.is_pod(family.destination),
            Statement::MasqueradeKeepingPort,
        ]);
    }
    rules
}

/// Drops packets between pods that arrive from the underlay, before they can change the state of a tracked connection.
fn arriving() -> Vec<Rule> {
    let inside = INSIDE.map(|link| vec![is(Field::Iifname, link), Statement::Accept]);
    let between_pods = FAMILIES.iter().map(|family| {
        let (from, to) = (family.is_pod(family.source), family.is_pod(family.destination));
        vec![is(Field::Nfproto, family.number), from, to, deny(Reason::Plain)]
    });
    inside.into_iter().chain(between_pods).collect()
}

/// Drops what the node would forward from the underlay with a pod's source address, and what it would send there to a pod, from a pod
/// or from itself. Here destinations are translated already (Services, host ports), and sources are not yet.
fn leaving() -> Vec<Rule> {
    let mut rules: Vec<Rule> = Vec::new();
    let is_forwarded = Statement::Not(Field::Iif, [0; 4].as_slice().into());
    for family in &FAMILIES {
        let is_other = Statement::NotIn(family.pods, vec![family.source; 2]);
        rules.push(vec![
            is_forwarded.clone(),
            is(Field::Nfproto, family.number),
            is_other,
            Statement::Accept,
        ]);
    }
    rules.push(
        [is_forwarded].into_iter().chain(is_underlay(Field::Iifname)).chain([deny(Reason::Plain)]).collect(),
    );
    for family in &FAMILIES {
        let to_pod = [is(Field::Nfproto, family.number), family.is_pod(family.destination)];
        rules.push(
            is_underlay(Field::Oifname)
                .into_iter()
                .chain(to_pod)
                .chain([Statement::Goto(DENY_OUT)])
                .collect(),
        );
    }
    rules
}

fn is_underlay(link: Field) -> [Statement; 3] {
    INSIDE.map(|prefix| Statement::Not(link, prefix.into()))
}

impl Family {
    fn is_pod(&self, address: Field) -> Statement {
        Statement::In(self.pods, vec![address; 2])
    }

    /// Drops a new connection to this node with a pod's address that the pod's own node would have masqueraded: it is forged.
    fn not_masqueraded(&self) -> Rule {
        let pair = || vec![self.source, self.destination];
        let mut rule = vec![Statement::IsNew];
        rule.extend(is_underlay(Field::Iifname));
        rule.extend([
            is(Field::Nfproto, self.number),
            self.is_pod(self.source),
            Statement::In(self.masquerade, pair()),
            Statement::NotIn(self.kept, pair()),
            deny(Reason::Plain),
        ]);
        rule
    }
}

/// Drops VXLAN packets of Tartan's networks that IPsec does not protect.
fn refusing(by_ipsec: Field, refuse: Statement) -> Vec<Rule> {
    let vni = || vec![Field::DestinationPort, Field::Vni];
    vec![
        vec![Statement::Not(Field::Protocol, UDP.into()), Statement::Accept],
        vec![is(by_ipsec, &[1]), Statement::Accept],
        vec![Statement::In("encrypted_vnis", vni()), refuse.clone()],
        vec![Statement::NotIn("encrypted_vnis", vni()), Statement::Accept],
        // Neither holds for a fragment too short to have a VNI, which IPv6 puts together only later.
        vec![Statement::In("tunnels", vec![Field::Protocol, Field::DestinationPort]), refuse],
    ]
}

//! Converts MetalLB's BGPPeers. Each gets a BGPFilter, because MetalLB accepts no routes and announces only its pools.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde_json::{Value, json};
use tartan_model::{Cidr, Family, Name};

use super::advertisement::Advertisement;
use super::output::calico_object;
use super::pool::Pool;
use super::source::Source;
use crate::commands::import::report::{Report, changed, kept};

const BGP_PORT: u16 = 179;
/// The fields without which a session would fail or lead into the wrong network, with advice.
const UNSUPPORTED: [(&str, &str); 4] = [
    ("interface", "name the router by peerAddress"),
    ("dynamicASN", "name the router's AS by peerASN"),
    ("localASN", "a node has one AS, so make the router expect myASN"),
    ("vrf", "Tartan uses only the default VRF"),
];

pub(super) fn convert<'a>(
    peers: impl Iterator<Item = &'a mut Source>,
    pools: &[Pool],
    advertisements: &[Advertisement],
    report: &mut Report,
) -> Result<Vec<Value>, String> {
    let mut objects = Vec::new();
    let mut own_as = None;
    for source in peers {
        let wanted: u32 = source.require("myASN")?;
        if own_as.is_none() {
            objects.push(calico_object(
                "BGPConfiguration",
                &json!({"name": "default"}),
                json!({"asNumber": wanted}),
            )?);
            let note = "it becomes the AS of all nodes; if the cluster has a BGPConfiguration `default`, merge the two";
            report.add(&source.field("myASN"), changed(note));
        }
        if *own_as.get_or_insert(wanted) != wanted {
            let advice = "a node has one AS, so use the same for all peers, and then set other nodes' AS in their Node objects";
            return Err(format!("{}: {advice}", source.field("myASN")));
        }
        let name = format!("metallb-{}", source.name);
        let metadata = json!({"name": name});
        let [ipv4, ipv6] = Family::ALL.map(|family| exports(&source.name, family, pools, advertisements));
        let note = if ipv4.len() + ipv6.len() > 2 {
            ""
        } else {
            "it gets no routes, because no BGPAdvertisement gives it a pool"
        };
        report.add(&source.to_string(), kept(note));
        let nothing = json!([{"action": "Reject"}]);
        let filter = json!({"importV4": nothing, "importV6": nothing, "exportV4": ipv4, "exportV6": ipv6});
        objects.push(calico_object("BGPFilter", &metadata, filter)?);
        objects.push(calico_object("BGPPeer", &metadata, peer_spec(source, &name, report)?)?);
    }
    Ok(objects)
}

fn peer_spec(source: &mut Source, name: &str, report: &mut Report) -> Result<Value, String> {
    for (key, advice) in UNSUPPORTED {
        if source.take::<Option<Value>>(key)?.is_some() {
            return Err(format!("{} is not supported: {advice}", source.field(key)));
        }
    }
    if ![0, BGP_PORT].contains(&source.take("peerPort")?) {
        return Err(format!(
            "{} is not supported: Tartan connects to port {BGP_PORT}",
            source.field("peerPort")
        ));
    }
    // Tartan always allows distant peers, and offers both families. Only the value true of disableMP differs from that.
    source.take::<bool>("ebgpMultiHop")?;
    source.take::<bool>("dualStackAddressFamily")?;
    if source.take("disableMP")? {
        report.add(
            &source.field("disableMP"),
            changed("the session carries each family that the router accepts"),
        );
    }
    if !source.take::<bool>("enableGracefulRestart")? {
        let note = "Tartan always offers it, so a router may keep a stopped agent's routes for 2 minutes";
        report.add(&source.field("enableGracefulRestart"), changed(note));
    }
    let mut secret: Option<String> = source.take("passwordSecret.name")?;
    let mut key = "passwordSecret";
    source.take::<Value>("passwordSecret.namespace")?;
    if source.take::<Option<Value>>("password")?.is_some() {
        secret = Some(name.into());
        key = "password";
    }
    if let Some(secret) = &secret {
        let note = format!(
            "create the Secret {secret} with the key `password` in tartan-system, and list it in the manifest's `secrets`"
        );
        report.add(&source.field(key), changed(&note));
    }
    Ok(json!({
        "peerIP": source.require::<IpAddr>("peerAddress")?,
        "asNumber": source.require::<u32>("peerASN")?,
        "nodeSelector": source.take_selector("nodeSelectors")?,
        "password": secret.map(|name| json!({"secretKeyRef": {"name": name, "key": "password"}})),
        "filters": [name],
    }))
}

/// Returns the rules that select a peer's routes. The last one rejects all others.
fn exports(peer: &Name, family: Family, pools: &[Pool], advertisements: &[Advertisement]) -> Vec<Value> {
    let mut rules = Vec::new();
    for pool in pools {
        let applies = |it: &&Advertisement| {
            it.is_bgp && it.pools.contains(&pool.name) && (it.peers.is_empty() || it.peers.contains(peer))
        };
        let own: Vec<&Advertisement> = advertisements.iter().filter(applies).collect();
        let mut by_length: BTreeMap<u8, BTreeSet<&String>> = BTreeMap::new();
        for advertisement in own {
            by_length
                .entry(advertisement.prefix_length(family))
                .or_default()
                .extend(&advertisement.communities);
        }
        // The first rule that matches applies, and each takes the routes that are at least as long as its own.
        let count = by_length.len();
        for (index, (length, communities)) in by_length.into_iter().rev().enumerate() {
            let operations: Vec<Value> =
                communities.iter().map(|it| json!({"addCommunity": {"value": it}})).collect();
            for range in pool.ranges.iter().filter(|range| range.family() == family) {
                let range = Cidr::containing(range.first(), length.min(range.length())).unwrap_or(*range);
                let rule = json!({
                    "action": "Accept",
                    "cidr": range,
                    "matchOperator": "In",
                    "prefixLength": (index + 1 < count).then(|| json!({"min": length})),
                    "operations": (!operations.is_empty()).then_some(&operations),
                });
                let Value::Object(mut fields) = rule else { continue };
                fields.retain(|_, value| !value.is_null());
                rules.push(fields.into());
            }
        }
    }
    rules.push(json!({"action": "Reject"}));
    rules
}

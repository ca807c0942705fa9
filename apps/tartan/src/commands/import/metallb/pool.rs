//! Converts an IPAddressPool to one IPPool for each of its prefixes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde_json::{Value, json};
use tartan_model::{Cidr, Family, IfName, InterfaceAddress, Name};
use tartan_objects::calico::ObjectSelector;

use super::advertisement::Advertisement;
use super::output::calico_object;
use super::source::{Source, set_of};
use crate::commands::import::report::{Report, changed, kept};

/// The number of addresses at the start of a range to which `avoidBuggyIPs` applies. Addresses are assigned in ascending order.
const MAX_CHECKED_ADDRESSES: u128 = 65_536;

pub(super) struct Pool {
    pub(super) name: Name,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) ranges: Vec<Cidr>,
    is_automatic: bool,
    avoids_buggy_addresses: bool,
    /// Selectors of which a Service's namespace must match one. An empty list allows all namespaces.
    namespaces: Vec<String>,
}

impl Pool {
    pub(super) fn read(source: &mut Source, report: &mut Report) -> Result<Pool, String> {
        let mut ranges = Vec::new();
        for text in source.require::<Vec<String>>("addresses")? {
            let prefix = text.parse::<InterfaceAddress>().ok().map(|it| vec![it.network()]);
            let Some(parts) = prefix.or_else(|| Cidr::split_range(&text)) else {
                return Err(format!(
                    "{}: {text:?} is neither ADDRESS/LENGTH nor FIRST-LAST",
                    source.field("addresses")
                ));
            };
            ranges.extend(parts);
        }
        let mut pool = Pool {
            name: source.name.clone(),
            labels: source.labels.clone(),
            ranges,
            is_automatic: source.take::<Option<bool>>("autoAssign")?.unwrap_or(true),
            avoids_buggy_addresses: source.take("avoidBuggyIPs")?,
            namespaces: Vec::new(),
        };
        let names: Vec<String> = source.take("serviceAllocation.namespaces")?;
        if !names.is_empty() {
            pool.namespaces.push(format!("kubernetes.io/metadata.name in {}", set_of(&names)));
        }
        if let Some(selector) = source.take_selector("serviceAllocation.namespaceSelectors")? {
            pool.namespaces.push(selector.as_str().into());
        }
        if !pool.namespaces.is_empty() {
            let note = "other namespaces can still request the pool or its addresses, and pools are used in the order of their names";
            report.add(&source.field("serviceAllocation"), changed(note));
        }
        if source.take_selector("serviceAllocation.serviceSelectors")?.is_some() {
            pool.is_automatic = false;
            let note = "Services must request the pool with the annotation metallb.io/address-pool, and any Service can";
            report.add(&source.field("serviceAllocation.serviceSelectors"), changed(note));
        }
        Ok(pool)
    }

    pub(super) fn objects(&self, all: &[Advertisement], report: &mut Report) -> Result<Vec<Value>, String> {
        let own: Vec<&Advertisement> = all.iter().filter(|it| it.pools.contains(&self.name)).collect();
        let subject = format!("IPAddressPool {}", self.name);
        let mut annotations = BTreeMap::from([("tartan.dev/pool-group", self.name.to_string())]);
        if all.is_empty() {
            report.add(
                &subject,
                changed("the input has no advertisement, but Tartan announces the addresses anyway"),
            );
        } else {
            annotations.extend(announcement(&own, &subject, report));
        }
        let mut objects = Vec::new();
        let reserved = self.buggy_addresses();
        if !reserved.is_empty() {
            let metadata = json!({"name": format!("metallb-{}", self.name)});
            objects.push(calico_object("IPReservation", &metadata, json!({"reservedCIDRs": reserved}))?);
        }
        let digits = self.ranges.len().to_string().len();
        for (number, range) in (1..).zip(&self.ranges) {
            let name = if self.ranges.len() == 1 {
                self.name.to_string()
            } else {
                format!("{}.{number:0digits$}", self.name)
            };
            let spec = json!({
                "cidr": range,
                "allowedUses": ["LoadBalancer"],
                "assignmentMode": (!self.is_automatic).then_some("Manual"),
                "namespaceSelector": (!self.namespaces.is_empty()).then(|| self.namespaces.join(" || ")),
                "disableBGPExport": (!all.is_empty() && own.iter().all(|it| !it.is_bgp)).then_some(true),
            });
            objects.push(calico_object("IPPool", &json!({"name": name, "annotations": annotations}), spec)?);
        }
        Ok(objects)
    }

    /// Returns the addresses that `avoidBuggyIPs` excludes.
    fn buggy_addresses(&self) -> Vec<IpAddr> {
        let ranges =
            self.ranges.iter().filter(|range| self.avoids_buggy_addresses && range.family() == Family::Ipv4);
        let addresses =
            ranges.flat_map(|range| (0..MAX_CHECKED_ADDRESSES).map_while(|position| range.nth(position)));
        addresses.filter(|it| matches!(it, IpAddr::V4(it) if matches!(it.octets(), [.., 0 | 255]))).collect()
    }
}

/// Returns the annotations that correspond to a pool's advertisements.
fn announcement(
    advertisements: &[&Advertisement],
    subject: &str,
    report: &mut Report,
) -> Vec<(&'static str, String)> {
    let mut annotations = Vec::new();
    let layer2: Vec<&Advertisement> = advertisements.iter().copied().filter(|it| !it.is_bgp).collect();
    let interfaces: BTreeSet<&str> =
        layer2.iter().flat_map(|it| &it.interfaces).map(IfName::as_str).collect();
    if layer2.is_empty() {
        annotations.push(("tartan.dev/announce-on", "none".into()));
        report
            .add(subject, kept(if advertisements.is_empty() { "not announced" } else { "announced by BGP" }));
    } else if layer2.iter().any(|it| it.interfaces.is_empty()) {
        report.add(subject, kept("announced by ARP and NDP, on the interface that has its subnet"));
    } else {
        if interfaces.len() > 1 {
            report.add(subject, changed("each node uses only one of its advertisements' spec.interfaces"));
        }
        let list = Vec::from_iter(interfaces).join(",");
        report.add(subject, kept(&format!("announced by ARP and NDP on {list}")));
        annotations.push(("tartan.dev/announce-on", list));
    }
    if !layer2.is_empty() && layer2.len() < advertisements.len() {
        report.add(
            subject,
            changed("its BGPAdvertisement applies only where no interface announces it by ARP and NDP"),
        );
    }
    let selectors: BTreeSet<Option<&str>> =
        advertisements.iter().map(|it| it.nodes.as_ref().map(ObjectSelector::as_str)).collect();
    if selectors.len() > 1 {
        report.add(
            subject,
            changed("its advertisements differ in spec.nodeSelectors; every node that any of them selects announces the pool"),
        );
    }
    if !selectors.is_empty() && !selectors.contains(&None) {
        annotations
            .push(("tartan.dev/announce-from", Vec::from_iter(selectors.into_iter().flatten()).join(" || ")));
    }
    annotations
}

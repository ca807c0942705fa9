//! Converts MetalLB's objects (docs/guides/moving-from-metallb.md).

mod advertisement;
mod output;
mod peer;
mod pool;
mod source;

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::Value;

use super::report::{Report, without_effect};
use advertisement::Advertisement;
use pool::Pool;
use source::Source;

/// A name for a BGP community.
#[derive(Deserialize)]
struct Alias {
    name: String,
    value: String,
}

/// Returns the equivalent objects, and a report of the differences. Other programs' objects are ignored.
///
/// # Errors
/// Fails with a message that names the field, if a field is invalid or if ignoring it would give a wrong result.
pub(super) fn convert(written: Vec<Value>) -> Result<(Vec<Value>, Report), String> {
    let has_legacy_config = written.iter().any(is_legacy_config);
    let mut sources: Vec<Source> = written.into_iter().filter_map(Source::new).collect::<Result<_, _>>()?;
    let mut seen = BTreeSet::new();
    if let Some(twice) = sources.iter().find(|source| !seen.insert(source.to_string())) {
        return Err(format!("{twice} occurs twice; remove one"));
    }
    let mut report = Report::default();
    let mut pools = Vec::new();
    let mut aliases = BTreeMap::new();
    for source in &mut sources {
        if source.kind == "IPAddressPool" {
            pools.push(Pool::read(source, &mut report)?);
        } else if source.kind == "Community" {
            aliases
                .extend(source.take::<Vec<Alias>>("communities")?.into_iter().map(|it| (it.name, it.value)));
        }
    }
    let mut advertisements = Vec::new();
    for source in
        sources.iter_mut().filter(|it| matches!(it.kind.as_str(), "L2Advertisement" | "BGPAdvertisement"))
    {
        advertisements.push(Advertisement::read(source, &pools, &aliases, &mut report)?);
    }
    let mut objects = Vec::new();
    for pool in &pools {
        objects.extend(pool.objects(&advertisements, &mut report)?);
    }
    let peers = sources.iter_mut().filter(|it| it.kind == "BGPPeer");
    objects.extend(peer::convert(peers, &pools, &advertisements, &mut report)?);
    for source in &sources {
        source.report_rest(&mut report);
    }
    if has_legacy_config {
        let advice =
            "this is the format of MetalLB 0.12; convert it with MetalLB's tool configmaptocrs first";
        report.add("ConfigMap data.config", without_effect(advice));
    }
    if objects.is_empty() {
        let message = format!(
            "the input has no IPAddressPool and no BGPPeer of metallb.io; pass all files at once\n{report}"
        );
        return Err(message.trim_end().into());
    }
    Ok((objects, report))
}

fn is_legacy_config(written: &Value) -> bool {
    written
        .pointer("/data/config")
        .and_then(Value::as_str)
        .is_some_and(|text| text.contains("address-pools:"))
}

#[cfg(test)]
mod tests;

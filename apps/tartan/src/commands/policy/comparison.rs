//! `tartan plan --from --to`: compares two sets of files without an agent, and lists what files alone cannot show.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;

use anyhow::Result;
use tartan_api::verb::Plan;
use tartan_model::Names;
use tartan_objects::object::{Object, ObjectKey, ObjectKind, PolicyObject, PolicyObjectKind};
use tartan_policy::analysis::{
    OfflineCluster, differences, name_sample_addresses, uncompared_policies, unmatched,
};
use tartan_policy::form::{Policy, PolicyId};

use super::{warn, with_all_tiers};
use crate::input::files;
use crate::input::manifest::WITH_HOST_NETWORK;

/// Maximum number of address ranges in which the pods are tried. Each repeats the whole comparison.
const MAX_POD_RANGES: usize = 64;
const ADVICE: &str = "only `tartan plan -f` in the cluster compares";

/// Returns the verdicts that differ between two sets of files.
///
/// # Errors
/// Fails if a file is not valid.
pub(crate) fn compare(from: &Path, to: &Path) -> Result<Plan> {
    let (old, new) = (files::read_offline(&[from.into()])?, files::read_offline(&[to.into()])?);
    let [were_on_hosts, are_on_hosts] = [&old, &new].map(|manifest| {
        manifest
            .skipped
            .iter()
            .filter(|(kind, _)| kind.ends_with(WITH_HOST_NETWORK))
            .map(|(_, count)| count)
            .sum::<usize>()
    });
    let before = with_all_tiers(OfflineCluster::with_replicas(&old.objects, None).with_routes(&old.routes))?;
    let after = with_all_tiers(OfflineCluster::with_replicas(&new.objects, None).with_routes(&new.routes))?;
    let mut plan = of_sites(&before, &after);
    let [old_routes, new_routes] = [old.routes, new.routes].map(BTreeMap::from_iter);
    if old_routes != new_routes {
        let what = "the connections that changed routes or ServiceEntries carry; check them with `tartan policy test -f`";
        plan.not_compared.push(what.into());
    }
    let (old, new) = (old.objects, new.objects);
    let changed = changed_objects(&old, &new);
    if plan.verdicts.is_empty() && !changed.is_empty() {
        let ranges =
            BTreeSet::from_iter([&before, &after].into_iter().flat_map(OfflineCluster::possible_pod_ranges));
        plan.not_compared.extend(at_other_addresses([&old, &new], &ranges));
    }

    if files::nested(from)? != files::nested(to)? {
        plan.not_compared
            .push("the changes in subdirectories; join all files, or compare each directory".into());
    }
    if were_on_hosts != are_on_hosts && changed.iter().any(|(key, _)| key.kind == ObjectKind::Pod) {
        plan.not_compared.push("workloads that start or stop using hostNetwork".into());
    }

    let names = BTreeSet::from_iter(changed.iter().map(|(key, _)| &key.name.name));
    let is_changed = |policy: &PolicyId| names.contains(&policy.name);
    let [known, found] = [&before, &after].map(|site| site.survey(|survey| unmatched(survey, &is_changed)));
    let known = BTreeSet::from_iter(known);
    for finding in found.iter().filter(|finding| !known.contains(finding)) {
        warn(&finding.row(&|policy, rule| after.rule_name(policy, rule)));
    }

    let changes_labels = changed.iter().any(|(key, is_new)| {
        !is_new && matches!(key.kind, ObjectKind::Namespace | ObjectKind::ServiceAccount)
    });
    let changes = |kinds: &[PolicyObjectKind]| {
        changed.iter().any(|(key, _)| kinds.iter().any(|kind| key.kind == (*kind).into()))
    };
    let changes_all = changes_labels || changes(&[PolicyObjectKind::Tier]);
    let changes_sets = changes(&[PolicyObjectKind::NetworkSet, PolicyObjectKind::GlobalNetworkSet]);
    let is_affected = |policy: &Policy| {
        changes_all || changes_sets && policy.all_matches().any(|it| it.selector.is_some() && !it.pods_only)
    };
    let uncompared =
        before.survey(|was| after.survey(|will_be| uncompared_policies([was, will_be], &is_affected)));
    for (policy, reason) in uncompared {
        plan.not_compared.push(format!("{policy}: {reason} in the files; add the workloads"));
    }
    let [old_forwarding, new_forwarding] = [&before, &after].map(OfflineCluster::forwarding_policies);
    let may_affect_hosts = changed.iter().any(|(key, _)| !key.kind.is_network_policy());
    let has_forwarding = !old_forwarding.is_empty() || !new_forwarding.is_empty();
    if has_forwarding && (old_forwarding != new_forwarding || may_affect_hosts) {
        plan.not_compared.push(format!("connections that nodes forward; {ADVICE} them"));
    }
    let others =
        changed.iter().filter(|(key, is_new)| !is_modeled(key.kind) && !(*is_new && is_internal(key, &new)));
    let others: Vec<String> = others.map(|(key, _)| format!("{} {}", key.kind, key.name)).collect();
    let others = Names::first(5, others.into_iter());
    if others.count() > 0 {
        plan.not_compared.push(format!("the changes of {others}; {ADVICE} them"));
    }
    Ok(plan)
}

/// Repeats a comparison with the pods in each of these ranges. Returns what is not compared if a verdict then changes.
fn at_other_addresses(versions: [&[Object]; 2], ranges: &BTreeSet<IpAddr>) -> Option<String> {
    let differs = |base: &IpAddr| {
        let [before, after] = versions.map(|objects| OfflineCluster::with_replicas(objects, Some(*base)));
        let plan = of_sites(&before, &after);
        !plan.verdicts.is_empty() || !plan.not_compared.is_empty()
    };
    let is_unknown = ranges.len() > MAX_POD_RANGES || ranges.iter().any(differs);
    is_unknown.then(|| {
        "verdicts that depend on the pods' addresses; add the ClusterNetwork, or Pods with status.podIPs"
            .into()
    })
}

/// Returns the verdicts that differ between two clusters.
pub(super) fn of_sites(before: &OfflineCluster, after: &OfflineCluster) -> Plan {
    let (found, addresses) = before.survey(|was| {
        after.survey(|will_be| (differences(was, will_be), name_sample_addresses(&[was, will_be])))
    });
    let rule_name = |policy: &PolicyId, rule| after.rule_name(policy, rule);
    Plan {
        verdicts: found.changes.iter().map(|change| change.row(&rule_name, &addresses)).collect(),
        left_out: found.left_out,
        not_compared: found.not_compared(),
        warnings: found.warnings(),
        ..Plan::default()
    }
}

/// Returns the objects that are changed, deleted or new. The flag is true for a new one.
fn changed_objects(old: &[Object], new: &[Object]) -> Vec<(ObjectKey, bool)> {
    let mut old = BTreeMap::from_iter(old.iter().map(|object| (object.key(), object)));
    let mut changed = Vec::new();
    for (key, object) in BTreeMap::from_iter(new.iter().map(|object| (object.key(), object))) {
        match old.remove(&key) {
            Some(earlier) if earlier.eq_ignoring_source(object) => {}
            earlier => changed.push((key, earlier.is_none())),
        }
    }
    changed.extend(old.into_keys().map(|key| (key, false)));
    changed
}

/// Returns true if an [`OfflineCluster`] has all effects that objects of a kind have on verdicts.
fn is_modeled(kind: ObjectKind) -> bool {
    use PolicyObjectKind::{FelixConfiguration, Service};
    match kind {
        ObjectKind::Policy(kind) => ![FelixConfiguration, Service].contains(&kind),
        ObjectKind::NetworkPolicy | ObjectKind::Namespace | ObjectKind::Pod => true,
        ObjectKind::ServiceAccount | ObjectKind::Node => true,
        _ => false,
    }
}

/// Returns true for a Service that only pods and nodes can reach. Policies see its connections as direct ones.
fn is_internal(key: &ObjectKey, objects: &[Object]) -> bool {
    objects.iter().any(|object| {
        let Object::Policy(PolicyObject::Service(service)) = object else { return false };
        let is_cluster_ip = service.spec.kind.as_deref().is_none_or(|kind| kind == "ClusterIP");
        is_cluster_ip && service.spec.external_ips.is_empty() && object.key() == *key
    })
}

//! Tables of policy objects other than Kubernetes NetworkPolicy, such as Calico's policies, tiers and network sets.

use tartan_model::Order;
use tartan_objects::calico::{CalicoPolicySpec, FailsafePort, ObjectSelector, StagedAction};
use tartan_objects::cluster_policy::{ClusterPolicySpec, ClusterSubject, ClusterTier};
use tartan_objects::istio::AuthorizationSpec;
use tartan_objects::object::{Object, PolicyObject, PolicyObjectKind};
use tartan_objects::policy::{Direction, Ports};
use tartan_objects::service::ServicePort;

use super::fields::{labels, or_none, rules, selector};
use super::{lines, list, some, yes};

/// Renders the table for policy objects of one kind.
pub(super) fn objects(kind: PolicyObjectKind, objects: &[Object]) -> String {
    let row = |object: &Object| match object {
        Object::Policy(policy) => {
            let source = some(object.source());
            Some([vec![policy.name().to_string()], cells(policy), vec![source]].concat())
        }
        _ => None,
    };
    let rows: Vec<Vec<String>> = objects.iter().filter_map(row).collect();
    if rows.is_empty() {
        return format!("no objects of the kind {}\n", kind.kind());
    }
    lines(&[["NAME"].as_slice(), columns(kind), &["FROM"]].concat(), rows.into_iter())
}

/// Returns the column names for the cells that [`cells`] returns.
fn columns(kind: PolicyObjectKind) -> &'static [&'static str] {
    match kind {
        PolicyObjectKind::CalicoNetworkPolicy | PolicyObjectKind::GlobalNetworkPolicy => {
            &["TIER", "ORDER", "SELECTOR", "INGRESS", "EGRESS"]
        }
        PolicyObjectKind::StagedNetworkPolicy | PolicyObjectKind::StagedGlobalNetworkPolicy => {
            &["TIER", "ORDER", "SELECTOR", "INGRESS", "EGRESS", "ACTION"]
        }
        PolicyObjectKind::StagedKubernetesNetworkPolicy => &["PODS", "INGRESS", "EGRESS", "ACTION"],
        PolicyObjectKind::Tier => &["ORDER", "DEFAULT ACTION"],
        PolicyObjectKind::NetworkSet | PolicyObjectKind::GlobalNetworkSet => &["LABELS", "RANGES"],
        PolicyObjectKind::HostEndpoint => &["NODE", "INTERFACE", "ADDRESSES", "LABELS", "PROFILES"],
        PolicyObjectKind::Profile => &["LABELS TO APPLY", "INGRESS", "EGRESS"],
        PolicyObjectKind::ClusterNetworkPolicy
        | PolicyObjectKind::AdminNetworkPolicy
        | PolicyObjectKind::BaselineAdminNetworkPolicy => {
            &["TIER", "PRIORITY", "SUBJECT", "INGRESS", "EGRESS"]
        }
        PolicyObjectKind::Service => &["SELECTOR", "TARGET PORTS"],
        PolicyObjectKind::FelixConfiguration => &["FAILSAFE INBOUND", "FAILSAFE OUTBOUND"],
        PolicyObjectKind::KubeControllersConfiguration => &["HOST ENDPOINTS"],
        PolicyObjectKind::AuthorizationPolicy => &["ACTION", "SELECTS", "RULES"],
    }
}

fn cells(object: &PolicyObject) -> Vec<String> {
    match object {
        PolicyObject::CalicoNetworkPolicy(it) => policy(&it.spec),
        PolicyObject::GlobalNetworkPolicy(it) => policy(&it.spec),
        PolicyObject::StagedNetworkPolicy(it) => staged(policy(&it.spec), it.spec.staged_action),
        PolicyObject::StagedGlobalNetworkPolicy(it) => staged(policy(&it.spec), it.spec.staged_action),
        PolicyObject::StagedKubernetesNetworkPolicy(it) => {
            let spec = &it.spec.policy;
            let is_about = |direction| spec.policy_types.contains(&direction);
            let cells = vec![
                selector(&spec.pod_selector),
                rules(is_about(Direction::Ingress), spec.ingress.len()),
                rules(is_about(Direction::Egress), spec.egress.len()),
            ];
            staged(cells, it.spec.staged_action)
        }
        PolicyObject::Tier(it) => vec![order(it.spec.order), format!("{:?}", it.spec.default_action)],
        PolicyObject::NetworkSet(it) => vec![labels(&it.metadata.labels), it.spec.nets.len().to_string()],
        PolicyObject::GlobalNetworkSet(it) => {
            vec![labels(&it.metadata.labels), it.spec.nets.len().to_string()]
        }
        PolicyObject::HostEndpoint(it) => vec![
            it.spec.node.to_string(),
            some(it.spec.interface_name.clone().map(String::from)),
            list(&it.spec.expected_ips),
            labels(&it.metadata.labels),
            list(&it.spec.profiles),
        ],
        PolicyObject::Profile(it) => vec![
            labels(&it.spec.labels_to_apply),
            rules(true, it.spec.ingress.len()),
            rules(true, it.spec.egress.len()),
        ],
        PolicyObject::ClusterNetworkPolicy(it) => cluster_policy(&it.spec),
        PolicyObject::AdminNetworkPolicy(it) => cluster_policy(&it.spec.0),
        PolicyObject::BaselineAdminNetworkPolicy(it) => cluster_policy(&it.spec.0),
        PolicyObject::Service(it) => {
            let selects = it.spec.selector.iter().map(|(key, value)| format!("{key}={value}"));
            let port = |port: &ServicePort| match &port.target {
                Ports::Range(number, _) => format!("{number}/{}", port.protocol),
                Ports::Named(name) => format!("{name}/{}", port.protocol),
                Ports::All => port.protocol.to_string(),
            };
            vec![or_none(selects.collect()), or_none(it.spec.ports.iter().map(port).collect())]
        }
        PolicyObject::FelixConfiguration(it) => {
            vec![
                failsafe(it.spec.failsafe_inbound_host_ports.as_deref()),
                failsafe(it.spec.failsafe_outbound_host_ports.as_deref()),
            ]
        }
        PolicyObject::KubeControllersConfiguration(it) => vec![yes(it.spec.creates_host_endpoints)],
        PolicyObject::AuthorizationPolicy(it) => {
            let AuthorizationSpec { selector, target_refs, action, rules: all, .. } = &it.spec;
            let pods = selector.iter().map(|(key, value)| format!("{key}={value}"));
            let targets = target_refs.iter().map(|target| format!("{} {}", target.kind, target.name));
            let about: Vec<String> = pods.chain(targets).collect();
            let about = if about.is_empty() { "all pods".into() } else { about.join(",") };
            vec![format!("{action:?}"), about, rules(true, all.len())]
        }
    }
}

fn cluster_policy(spec: &ClusterPolicySpec) -> Vec<String> {
    let tier = match spec.tier {
        ClusterTier::Admin => "Admin",
        ClusterTier::Baseline => "Baseline",
    };
    let has = |count: usize| rules(count > 0, count);
    vec![
        tier.into(),
        spec.priority.to_string(),
        subject(&spec.subject),
        has(spec.ingress.len()),
        has(spec.egress.len()),
    ]
}

fn policy(spec: &CalicoPolicySpec) -> Vec<String> {
    let is_about = |direction| spec.types.contains(&direction);
    vec![
        spec.tier.as_ref().map_or_else(|| "default".into(), ToString::to_string),
        order(spec.order),
        spec.selector.as_ref().map_or("all()", ObjectSelector::as_str).to_owned(),
        rules(is_about(Direction::Ingress), spec.ingress.len()),
        rules(is_about(Direction::Egress), spec.egress.len()),
    ]
}

fn staged(mut cells: Vec<String>, action: StagedAction) -> Vec<String> {
    cells.push(format!("{action:?}"));
    cells
}

fn order(order: Order) -> String {
    some(order.number())
}

fn subject(subject: &ClusterSubject) -> String {
    match subject {
        ClusterSubject::Namespaces(namespaces) => format!("namespaces {}", selector(namespaces)),
        ClusterSubject::Pods { namespaces, pods } => {
            format!("pods {} of namespaces {}", selector(pods), selector(namespaces))
        }
    }
}

fn failsafe(ports: Option<&[FailsafePort]>) -> String {
    let Some(ports) = ports else { return "Calico's".into() };
    let port = |port: &FailsafePort| {
        let net = port.net.map_or(String::new(), |net| format!(" for {net}"));
        format!("{}/{}{net}", port.port, port.protocol)
    };
    or_none(ports.iter().map(port).collect())
}

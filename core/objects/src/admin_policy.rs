//! AdminNetworkPolicy and BaselineAdminNetworkPolicy of `policy.networking.k8s.io/v1alpha1`, the predecessors of
//! ClusterNetworkPolicy. Both are parsed into ClusterNetworkPolicy's types.

mod peers;

use serde::{Deserialize, Serialize};

use crate::calico::{Checked, Mistake, Resource, RuleAction, kind};
use crate::cluster_policy::{
    ClusterPeer, ClusterPolicyError, ClusterPolicySpec, ClusterProtocol, ClusterRule, ClusterSubject,
    ClusterTier, MAX_PRIORITY, WrittenPeer,
};
use crate::meta::nullable;
use crate::policy::{PolicyPort, Ports, Protocol};
use crate::written::unless_empty;

const PORTS: &str = "ports must not be empty, a port must have exactly one of portNumber, portRange or namedPort, and a range must not start after its end";

kind!(AdminNetworkPolicyKind { AdminNetworkPolicy });
kind!(BaselineAdminNetworkPolicyKind { BaselineAdminNetworkPolicy });

pub type AdminNetworkPolicy = Resource<AdminNetworkPolicyKind, AdminPolicySpec, AdminPolicyVersion>;
pub type BaselineAdminNetworkPolicy =
    Resource<BaselineAdminNetworkPolicyKind, BaselinePolicySpec, AdminPolicyVersion>;

/// The API version of AdminNetworkPolicy and BaselineAdminNetworkPolicy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdminPolicyVersion {
    #[serde(rename = "policy.networking.k8s.io/v1alpha1")]
    V1alpha1,
}

/// The rules of an AdminNetworkPolicy, which are in the tier `Admin`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "WrittenAdmin", into = "WrittenAdmin")]
pub struct AdminPolicySpec(pub ClusterPolicySpec);

/// The rules of a BaselineAdminNetworkPolicy, which have the last priority of the tier `Baseline`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "WrittenBaseline", into = "WrittenBaseline")]
pub struct BaselinePolicySpec(pub ClusterPolicySpec);

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct WrittenAdmin {
    priority: u16,
    subject: ClusterSubject,
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    ingress: Vec<WrittenIngress>,
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    egress: Vec<WrittenEgress>,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct WrittenBaseline {
    subject: ClusterSubject,
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    ingress: Vec<WrittenIngress>,
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    egress: Vec<WrittenEgress>,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct WrittenIngress {
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    name: String,
    action: WrittenAction,
    #[serde(deserialize_with = "peers::read")]
    from: Vec<WrittenPeer>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ports: Option<Vec<WrittenPort>>,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct WrittenEgress {
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    name: String,
    action: WrittenAction,
    #[serde(deserialize_with = "peers::read")]
    to: Vec<WrittenPeer>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ports: Option<Vec<WrittenPort>>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
enum WrittenAction {
    Allow,
    Deny,
    Pass,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct WrittenPort {
    #[serde(skip_serializing_if = "Option::is_none")]
    port_number: Option<PortNumber>,
    #[serde(skip_serializing_if = "Option::is_none")]
    port_range: Option<PortRange>,
    #[serde(deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    named_port: Option<String>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct PortNumber {
    #[serde(default, deserialize_with = "nullable")]
    protocol: Protocol,
    port: u16,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct PortRange {
    #[serde(default, deserialize_with = "nullable")]
    protocol: Protocol,
    start: u16,
    end: u16,
}

impl From<WrittenBaseline> for BaselinePolicySpec {
    fn from(WrittenBaseline { subject, ingress, egress }: WrittenBaseline) -> BaselinePolicySpec {
        let ingress = ingress.into_iter().map(|WrittenIngress { name, action, from, ports }| {
            rule(name, action, from.into_iter().map(ClusterPeer::client).collect(), ports)
        });
        let egress = egress.into_iter().map(|WrittenEgress { name, action, to, ports }| {
            rule(name, action, to.into_iter().map(ClusterPeer::from).collect(), ports)
        });
        let (tier, ingress, egress) = (ClusterTier::Baseline, ingress.collect(), egress.collect());
        BaselinePolicySpec(ClusterPolicySpec { tier, priority: MAX_PRIORITY, subject, ingress, egress })
    }
}

impl From<BaselinePolicySpec> for WrittenBaseline {
    fn from(BaselinePolicySpec(spec): BaselinePolicySpec) -> WrittenBaseline {
        let ingress = spec.ingress.into_iter().map(parts);
        let egress = spec.egress.into_iter().map(parts);
        WrittenBaseline {
            subject: spec.subject,
            ingress: ingress
                .map(|(name, action, from, ports)| WrittenIngress { name, action, from, ports })
                .collect(),
            egress: egress
                .map(|(name, action, to, ports)| WrittenEgress { name, action, to, ports })
                .collect(),
        }
    }
}

impl TryFrom<WrittenAdmin> for AdminPolicySpec {
    type Error = ClusterPolicyError;

    fn try_from(
        WrittenAdmin { priority, subject, ingress, egress }: WrittenAdmin,
    ) -> Result<Self, ClusterPolicyError> {
        if priority > MAX_PRIORITY {
            return Err(ClusterPolicyError::Priority(priority));
        }
        let BaselinePolicySpec(spec) = WrittenBaseline { subject, ingress, egress }.into();
        Ok(AdminPolicySpec(ClusterPolicySpec { tier: ClusterTier::Admin, priority, ..spec }))
    }
}

impl From<AdminPolicySpec> for WrittenAdmin {
    fn from(AdminPolicySpec(spec): AdminPolicySpec) -> WrittenAdmin {
        let priority = spec.priority;
        let WrittenBaseline { subject, ingress, egress } = BaselinePolicySpec(spec).into();
        WrittenAdmin { priority, subject, ingress, egress }
    }
}

fn rule(
    name: String,
    action: WrittenAction,
    peers: Vec<ClusterPeer>,
    ports: Option<Vec<WrittenPort>>,
) -> ClusterRule {
    let action = match action {
        WrittenAction::Allow => RuleAction::Allow,
        WrittenAction::Deny => RuleAction::Deny,
        WrittenAction::Pass => RuleAction::Pass,
    };
    ClusterRule { name, action, peers, protocols: ClusterProtocol::read_all(action, ports) }
}

fn parts(
    ClusterRule { name, action, peers, protocols }: ClusterRule,
) -> (String, WrittenAction, Vec<WrittenPeer>, Option<Vec<WrittenPort>>) {
    let action = match action {
        RuleAction::Allow => WrittenAction::Allow,
        RuleAction::Pass => WrittenAction::Pass,
        RuleAction::Deny | RuleAction::Log => WrittenAction::Deny,
    };
    let peers = peers.into_iter().map(WrittenPeer::from).collect();
    (name, action, peers, ClusterProtocol::write_all(protocols))
}

impl From<WrittenPort> for ClusterProtocol {
    fn from(WrittenPort { port_number, port_range, named_port }: WrittenPort) -> ClusterProtocol {
        let range = |protocol, start, end| {
            ClusterProtocol::Port(PolicyPort { protocol, ports: Ports::Range(start, end) })
        };
        match (port_number, port_range, named_port) {
            (Some(PortNumber { protocol, port }), None, None) => range(protocol, port, port),
            (None, Some(PortRange { protocol, start, end }), None) if start <= end => {
                range(protocol, start, end)
            }
            (None, None, Some(name)) => ClusterProtocol::Named(name),
            _ => ClusterProtocol::Unknown,
        }
    }
}

impl From<ClusterProtocol> for WrittenPort {
    fn from(protocol: ClusterProtocol) -> WrittenPort {
        let mut written = WrittenPort::default();
        match protocol {
            ClusterProtocol::Port(PolicyPort { protocol, ports: Ports::Range(start, end) }) => {
                match start == end {
                    true => written.port_number = Some(PortNumber { protocol, port: start }),
                    false => written.port_range = Some(PortRange { protocol, start, end }),
                }
            }
            ClusterProtocol::Named(name) => written.named_port = Some(name),
            ClusterProtocol::Port(_) | ClusterProtocol::Unknown => {}
        }
        written
    }
}

impl Checked for AdminNetworkPolicy {
    fn mistake_in_file(&self) -> Mistake {
        self.spec.0.unsupported_rule(PORTS)
    }
}

impl Checked for BaselineAdminNetworkPolicy {
    fn mistake_in_file(&self) -> Mistake {
        let BaselinePolicySpec(spec) = &self.spec;
        if self.metadata.name.as_str() != "default" {
            return Some((
                "name",
                "a cluster has only one BaselineAdminNetworkPolicy; name it default".into(),
            ));
        }
        let lists = [("ingress", &spec.ingress), ("egress", &spec.egress)];
        let passes =
            lists.into_iter().find(|(_, rules)| rules.iter().any(|rule| rule.action == RuleAction::Pass));
        let passes =
            passes.map(|(key, _)| (key, "the action of a baseline rule must be Allow or Deny".into()));
        passes.or_else(|| spec.unsupported_rule(PORTS))
    }
}

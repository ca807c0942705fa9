//! Calico's policies: NetworkPolicy, GlobalNetworkPolicy, and the staged policies, which are previewed but not
//! enforced.

use serde::{Deserialize, Serialize};
use tartan_model::{Name, Order};

use super::check::{Checked, Mistake};
use super::rule::{misleading_rule, mistake_in_rules};
use super::{CalicoRule, NamespacedResource, ObjectSelector, PolicyVersion, Resource, kind};
use crate::label::LabelSelector;
use crate::meta::nullable;
use crate::policy::{Direction, EgressRule, IngressRule, PolicyError, PolicySpec, WrittenSpec};
use crate::written::{Ignored, OrEmpty, unless_empty};

kind!(CalicoNetworkPolicyKind { NetworkPolicy });
kind!(GlobalNetworkPolicyKind { GlobalNetworkPolicy });
kind!(StagedNetworkPolicyKind { StagedNetworkPolicy });
kind!(StagedGlobalNetworkPolicyKind { StagedGlobalNetworkPolicy });
kind!(StagedKubernetesNetworkPolicyKind { StagedKubernetesNetworkPolicy });

/// Calico's NetworkPolicy, which applies to pods in one namespace.
pub type CalicoNetworkPolicy = NamespacedResource<CalicoNetworkPolicyKind, CalicoPolicySpec, PolicyVersion>;
/// Calico's cluster-wide policy, which applies to pods in all namespaces and to host endpoints.
pub type GlobalNetworkPolicy = Resource<GlobalNetworkPolicyKind, CalicoPolicySpec, PolicyVersion>;
/// A Calico NetworkPolicy that is previewed but not enforced.
pub type StagedNetworkPolicy = NamespacedResource<StagedNetworkPolicyKind, CalicoPolicySpec, PolicyVersion>;
/// A GlobalNetworkPolicy that is previewed but not enforced.
pub type StagedGlobalNetworkPolicy = Resource<StagedGlobalNetworkPolicyKind, CalicoPolicySpec, PolicyVersion>;
/// A Kubernetes NetworkPolicy that is previewed but not enforced.
pub type StagedKubernetesNetworkPolicy =
    NamespacedResource<StagedKubernetesNetworkPolicyKind, StagedKubernetesSpec>;

/// The `spec` of a Calico policy. Policies and their rules are evaluated in order, and the first matching `Allow`,
/// `Deny` or `Pass` rule decides.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", from = "WrittenPolicy")]
pub struct CalicoPolicySpec {
    /// The policy's tier. `None` means the tier `default`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tier: Option<Name>,
    /// The policy's position in the evaluation order of its tier. Lower values come first.
    #[serde(skip_serializing_if = "is_last")]
    pub order: Order,
    /// Selects the endpoints that the policy applies to. Default: all endpoints.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selector: Option<ObjectSelector>,
    /// Restricts the policy to pods whose service account's labels match.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_account_selector: Option<ObjectSelector>,
    /// Restricts the policy to pods whose namespace's labels match. This key, `doNotTrack`, `preDNAT` and
    /// `applyOnForward` are only valid in global policies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace_selector: Option<ObjectSelector>,
    /// The directions that the policy applies to. Empty only in the stored form: see [`CalicoPolicySpec::directions`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub types: Vec<Direction>,
    #[serde(skip)]
    pub omits_types: OmitsTypes,
    /// Rules for connections to the selected endpoints.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ingress: Vec<CalicoRule>,
    /// Rules for connections that the selected endpoints open.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub egress: Vec<CalicoRule>,
    /// True if the policy is evaluated before connection tracking. Packets that it allows get no conntrack entry.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub do_not_track: bool,
    /// True if the policy matches the original destination address and port, before DNAT.
    #[serde(rename = "preDNAT", skip_serializing_if = "std::ops::Not::not")]
    pub pre_dnat: bool,
    /// True if the policy also applies to traffic that nodes forward.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub apply_on_forward: bool,
    /// The staged change to the enforced policy with the same name. Only valid in staged policies.
    #[serde(skip_serializing_if = "StagedAction::is_set")]
    pub staged_action: StagedAction,
}

/// True if the text that a policy was parsed from had no `types`. Stores do not keep this, so it never makes two policies
/// unequal.
#[derive(Debug, Clone, Copy, Default, Eq)]
pub struct OmitsTypes(pub bool);

impl PartialEq for OmitsTypes {
    fn eq(&self, _: &OmitsTypes) -> bool {
        true
    }
}

/// The change that a staged policy would make to the enforced policy with the same name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum StagedAction {
    /// Replaces the enforced policy.
    #[default]
    Set,
    /// Deletes the enforced policy.
    Delete,
    /// Changes nothing yet, because a tool is still learning the policy's rules.
    Learn,
    /// Changes nothing.
    Ignore,
}

/// The `spec` of a StagedKubernetesNetworkPolicy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", try_from = "WrittenStaged")]
pub struct StagedKubernetesSpec {
    /// The staged change to the enforced policy with the same name.
    #[serde(skip_serializing_if = "StagedAction::is_set")]
    pub staged_action: StagedAction,
    /// The `spec` of the proposed NetworkPolicy.
    #[serde(flatten)]
    pub policy: PolicySpec,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct WrittenPolicy {
    #[serde(deserialize_with = "unless_empty")]
    tier: Option<Name>,
    order: Order,
    #[serde(deserialize_with = "unless_empty")]
    selector: Option<ObjectSelector>,
    #[serde(deserialize_with = "unless_empty")]
    service_account_selector: Option<ObjectSelector>,
    #[serde(deserialize_with = "unless_empty")]
    namespace_selector: Option<ObjectSelector>,
    #[serde(deserialize_with = "nullable")]
    types: Vec<Direction>,
    #[serde(deserialize_with = "super::rule::rules")]
    ingress: Vec<CalicoRule>,
    #[serde(deserialize_with = "super::rule::rules")]
    egress: Vec<CalicoRule>,
    #[serde(deserialize_with = "nullable")]
    do_not_track: bool,
    #[serde(rename = "preDNAT", deserialize_with = "nullable")]
    pre_dnat: bool,
    #[serde(deserialize_with = "nullable")]
    apply_on_forward: bool,
    #[serde(deserialize_with = "nullable")]
    staged_action: StagedAction,
    /// Ignored, because performance hints never change a verdict.
    #[serde(rename = "performanceHints")]
    _performance_hints: Ignored,
}

impl From<WrittenPolicy> for CalicoPolicySpec {
    fn from(written: WrittenPolicy) -> CalicoPolicySpec {
        let WrittenPolicy { mut types, ingress, egress, .. } = written;
        types.sort_unstable();
        types.dedup();
        CalicoPolicySpec {
            tier: written.tier,
            order: written.order,
            selector: written.selector,
            service_account_selector: written.service_account_selector,
            namespace_selector: written.namespace_selector,
            omits_types: OmitsTypes(types.is_empty()),
            types,
            ingress,
            egress,
            do_not_track: written.do_not_track,
            pre_dnat: written.pre_dnat,
            apply_on_forward: written.apply_on_forward,
            staged_action: written.staged_action,
        }
    }
}

impl Default for CalicoPolicySpec {
    /// Returns the empty spec, which applies to the ingress traffic of all endpoints and has no rules.
    fn default() -> CalicoPolicySpec {
        WrittenPolicy { types: vec![Direction::Ingress], ..WrittenPolicy::default() }.into()
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct WrittenStaged {
    #[serde(default, deserialize_with = "nullable")]
    staged_action: StagedAction,
    pod_selector: Option<LabelSelector>,
    policy_types: Option<Vec<Direction>>,
    ingress: Option<Vec<OrEmpty<IngressRule>>>,
    egress: Option<Vec<OrEmpty<EgressRule>>>,
}

impl TryFrom<WrittenStaged> for StagedKubernetesSpec {
    type Error = PolicyError;
    fn try_from(written: WrittenStaged) -> Result<Self, PolicyError> {
        let WrittenStaged { staged_action, pod_selector, policy_types, ingress, egress } = written;
        let policy = WrittenSpec { pod_selector, policy_types, ingress, egress }.try_into()?;
        Ok(StagedKubernetesSpec { staged_action, policy })
    }
}

impl CalicoPolicySpec {
    /// Returns the directions that the policy applies to. As in Felix, a stored policy without `types` applies to both.
    pub fn directions(&self) -> Vec<Direction> {
        if self.types.is_empty() { vec![Direction::Ingress, Direction::Egress] } else { self.types.clone() }
    }

    /// Returns the `types` that `calicoctl` fills in: the directions that have rules, or else ingress.
    pub fn types_from_rules(&self) -> Vec<Direction> {
        if self.egress.is_empty() {
            vec![Direction::Ingress]
        } else if self.ingress.is_empty() {
            vec![Direction::Egress]
        } else {
            vec![Direction::Ingress, Direction::Egress]
        }
    }

    /// Returns true if the policy has no `types`, and so isolates a direction for which it has no rules.
    pub fn depends_on_missing_types(&self) -> bool {
        self.types.is_empty() && self.types_from_rules() != self.directions()
    }

    fn mistake(&self, is_global: bool, is_staged: bool) -> Mistake {
        let global_keys = [
            ("namespaceSelector", self.namespace_selector.is_some()),
            ("doNotTrack", self.do_not_track),
            ("preDNAT", self.pre_dnat),
            ("applyOnForward", self.apply_on_forward),
        ];
        let selectors = [
            ("selector", &self.selector),
            ("serviceAccountSelector", &self.service_account_selector),
            ("namespaceSelector", &self.namespace_selector),
        ];
        let mut global_keys = global_keys.into_iter().filter(|(_, is_there)| *is_there && !is_global);
        let asks_global = |(_, selector): &(&str, &Option<ObjectSelector>)| {
            selector.as_ref().is_some_and(ObjectSelector::uses_global)
        };
        let names_egress = if self.types.is_empty() {
            !self.egress.is_empty()
        } else {
            self.types.contains(&Direction::Egress)
        };
        let is_early = self.do_not_track || self.pre_dnat;
        let (key, reason) = if let Some((key, _)) = global_keys.next() {
            (key, "only global policies may have this key")
        } else if !is_staged && !self.staged_action.is_set() {
            ("stagedAction", "only staged policies have this key")
        } else if self.do_not_track && self.pre_dnat {
            ("preDNAT", "set either doNotTrack or preDNAT, not both")
        } else if self.pre_dnat && names_egress {
            ("preDNAT", "preDNAT applies only to ingress: remove Egress")
        } else if is_early && !self.apply_on_forward {
            let key = if self.pre_dnat { "preDNAT" } else { "doNotTrack" };
            (key, "this key also affects forwarded traffic: set applyOnForward: true")
        } else if self.apply_on_forward && self.egress.iter().any(CalicoRule::has_domains) {
            ("applyOnForward", "domains works only for pods, not in the policies of host endpoints")
        } else if let Some((key, _)) = selectors.into_iter().find(asks_global) {
            (key, "global() is allowed only in the namespaceSelector of a rule")
        } else {
            return mistake_in_rules(&self.ingress, &self.egress);
        };
        Some((key, reason.into()))
    }
}

impl Checked for CalicoNetworkPolicy {
    fn mistake(&self) -> Mistake {
        self.spec.mistake(false, false)
    }

    fn mistake_in_file(&self) -> Mistake {
        misleading_rule(&self.spec.ingress, &self.spec.egress)
    }
}

impl Checked for GlobalNetworkPolicy {
    fn mistake(&self) -> Mistake {
        self.spec.mistake(true, false)
    }

    fn mistake_in_file(&self) -> Mistake {
        misleading_rule(&self.spec.ingress, &self.spec.egress)
    }
}

impl Checked for StagedNetworkPolicy {
    fn mistake(&self) -> Mistake {
        self.spec.mistake(false, true)
    }

    fn mistake_in_file(&self) -> Mistake {
        misleading_rule(&self.spec.ingress, &self.spec.egress)
    }
}

impl Checked for StagedGlobalNetworkPolicy {
    fn mistake(&self) -> Mistake {
        self.spec.mistake(true, true)
    }

    fn mistake_in_file(&self) -> Mistake {
        misleading_rule(&self.spec.ingress, &self.spec.egress)
    }
}

impl Checked for StagedKubernetesNetworkPolicy {}

impl StagedAction {
    fn is_set(&self) -> bool {
        *self == StagedAction::Set
    }
}

fn is_last(order: &Order) -> bool {
    *order == Order::LAST
}

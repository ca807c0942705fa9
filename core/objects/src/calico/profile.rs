//! Profile: labels for host endpoints, and fallback rules for traffic that no policy decides.

use serde::{Deserialize, Serialize};

use super::check::{Checked, Mistake};
use super::rule::{misleading_rule, mistake_in_rules};
use super::{CalicoRule, Resource, kind};
use crate::label::Labels;
use crate::meta::nullable;

kind!(ProfileKind { Profile });

pub type Profile = Resource<ProfileKind, ProfileSpec>;

/// The labels and rules that a profile gives to endpoints.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct ProfileSpec {
    /// Labels that endpoints inherit. An endpoint's own labels take precedence.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Labels::is_empty")]
    pub labels_to_apply: Labels,
    /// Rules for connections to the endpoints.
    #[serde(deserialize_with = "super::rule::rules", skip_serializing_if = "Vec::is_empty")]
    pub ingress: Vec<CalicoRule>,
    /// Rules for connections that the endpoints open.
    #[serde(deserialize_with = "super::rule::rules", skip_serializing_if = "Vec::is_empty")]
    pub egress: Vec<CalicoRule>,
}

impl Checked for Profile {
    fn mistake_in_file(&self) -> Mistake {
        misleading_rule(&self.spec.ingress, &self.spec.egress)
    }

    fn mistake(&self) -> Mistake {
        let has_domains = self.spec.egress.iter().any(CalicoRule::has_domains);
        let by_name = has_domains.then(|| ("egress", "domains works only for pods, not in profiles".into()));
        by_name.or_else(|| mistake_in_rules(&self.spec.ingress, &self.spec.egress))
    }
}

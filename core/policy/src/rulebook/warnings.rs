//! Warnings about policies that are enforced, but probably not in the way the user intended.

use std::collections::{BTreeMap, BTreeSet};

use tartan_model::{Name, ObjectName};
use tartan_objects::http::RequestMatch;
use tartan_objects::object::PolicyObjectKind;

use super::Rulebook;
use crate::cluster_policy;
use crate::engine::{DEFAULT_ALLOW, Key};
use crate::form::{Direction, Endpoint, Policy, PolicyId, Rule, Stage};
use crate::labels::ACCOUNT;

/// Maximum number of pods listed in a warning.
const MAX_LISTED_PODS: usize = 20;

/// A warning about a policy that is enforced, but probably not in the way the user intended.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum PolicyWarning {
    /// Policies refer to a tier that does not exist, so they are evaluated last.
    MissingTier { tier: String, policies: Vec<PolicyId> },
    /// A policy has rules that match HTTP requests, which only a proxy can see. Without a service mesh these rules
    /// never match.
    NeedsProxy {
        policy: PolicyId,
        /// Number of rules that match HTTP requests.
        rules: usize,
        /// Up to 20 local pods that the policy selects but that have no proxy to enforce these rules.
        pods_without_proxy: Vec<String>,
    },
    /// A stored object is in force although Calico would reject it.
    Hazard { object: PolicyId, reason: String },
    /// A local host endpoint refers to a profile that does not exist. A missing profile denies all traffic.
    MissingProfile { endpoint: String, profile: Name },
    /// A policy has rules with unsupported fields. These rules fail closed: they allow nothing, or deny everything.
    FailsClosed {
        policy: PolicyId,
        /// Number of rules that fail closed.
        rules: usize,
    },
}

impl<K: Key> Rulebook<K> {
    /// Returns the warnings for the objects that are currently in effect.
    pub fn warnings(&self) -> Vec<PolicyWarning> {
        let mut by_tier: BTreeMap<&str, Vec<PolicyId>> = BTreeMap::new();
        for policy in self.enforced_policies().filter(|policy| self.known_tier(&policy.tier.name).is_none()) {
            by_tier.entry(&policy.tier.name).or_default().push(policy.id.clone());
        }
        let no_tier = by_tier.into_iter();
        let no_tier =
            no_tier.map(|(tier, policies)| PolicyWarning::MissingTier { tier: tier.to_owned(), policies });
        let request_rules = self.enforced_policies().filter_map(|policy| {
            let rules = count_request_rules(policy, |_| true);
            (rules > 0).then(|| {
                let unasked = self.engine.pods_without_proxy(policy).into_iter().filter(|pod| pod.local);
                let mut unasked: Vec<String> = unasked.map(Endpoint::full_name).collect();
                unasked.sort_unstable();
                unasked.truncate(MAX_LISTED_PODS);
                PolicyWarning::NeedsProxy { policy: policy.id.clone(), rules, pods_without_proxy: unasked }
            })
        });
        // Istio's own proxies enforce the conditions that only Istio supports. Behind any other proxy, such rules fail
        // closed.
        let istio_only = self.enforced_policies().filter_map(|policy| {
            let rules = count_request_rules(policy, |call| call.is_left_to_istio);
            let has_other_proxy = |pod: &&Endpoint| {
                let role = self.engine.mesh_role(pod);
                pod.local && role.has_proxy && !role.is_istios()
            };
            let is_closed = rules > 0 && self.engine.pods_of(policy).iter().any(has_other_proxy);
            is_closed.then(|| PolicyWarning::FailsClosed { policy: policy.id.clone(), rules })
        });
        let closed = self.objects.iter().filter_map(|((kind, name), object)| {
            let rules = cluster_policy::count_unsupported_rules(object.cluster_policy()?);
            (rules > 0).then(|| PolicyWarning::FailsClosed { policy: PolicyId::of(*kind, name), rules })
        });
        let no_profile = self.hosts.values().filter(|host| host.local).flat_map(|host| {
            let missing = host.profiles.iter().flatten().filter(move |profile| !self.has_profile(profile));
            let endpoint = &host.name;
            missing.map(move |profile| PolicyWarning::MissingProfile {
                endpoint: endpoint.to_string(),
                profile: profile.clone(),
            })
        });
        let of_hosts = self
            .hosts
            .iter()
            .filter(|(_, host)| host.local)
            .filter_map(|(key, _)| self.engine.with_slot(key));
        let of_hosts =
            of_hosts.flat_map(|(slot, _)| self.engine.policies_of(slot, Direction::Egress, Stage::Local));
        let with_names: BTreeSet<&PolicyId> = of_hosts
            .filter(|it| it.all_rules().any(|rule| rule.names().next().is_some()))
            .map(|it| &it.id)
            .collect();
        let on_hosts = with_names.into_iter().map(|id| PolicyWarning::Hazard {
            object: id.clone(),
            reason:
                "its DNS names allow nothing for this node's host endpoint, because they work only for pods"
                    .into(),
        });
        let hazards = self.objects.iter().filter_map(|((kind, name), object)| {
            Some(PolicyWarning::Hazard {
                reason: object.rejection_reason()?,
                object: PolicyId::of(*kind, name),
            })
        });
        no_tier
            .chain(request_rules)
            .chain(istio_only)
            .chain(closed)
            .chain(hazards)
            .chain(on_hosts)
            .chain(self.mesh_hazards())
            .chain(no_profile)
            .collect()
    }

    /// Returns true if a policy has an ingress rule that matches on the client's service account.
    pub fn matches_service_accounts(&self, policy: &PolicyId) -> bool {
        let rules =
            self.enforced_policies().filter(|known| known.id == *policy).flat_map(|known| &known.ingress);
        let mut clients = rules.flatten().flat_map(|rule| rule.peers.iter().flatten());
        clients.any(|client| client.selector.as_ref().is_some_and(|it| it.to_string().contains(ACCOUNT)))
    }

    fn has_profile(&self, name: &Name) -> bool {
        let key = ObjectName { namespace: None, name: name.clone() };
        name.as_str() == DEFAULT_ALLOW || self.object(PolicyObjectKind::Profile, &key).is_some()
    }
}

/// Counts the ingress rules, as the user wrote them, that have an HTTP condition for which `predicate` returns true.
pub(crate) fn count_request_rules(policy: &Policy, predicate: impl Fn(&RequestMatch) -> bool) -> usize {
    let has_condition = |rule: &&Rule| rule.request.as_ref().is_some_and(|call| predicate(call));
    let numbers = policy.ingress.iter().flatten().filter(has_condition).map(|rule| rule.number);
    numbers.collect::<BTreeSet<usize>>().len()
}

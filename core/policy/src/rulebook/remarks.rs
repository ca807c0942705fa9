//! What people should know of their policies.

use std::collections::{BTreeMap, BTreeSet};

use tartan_model::{Name, ObjectName};
use tartan_objects::call::CallMatch;
use tartan_objects::object::{PolicyObject, PolicyObjectKind};

use super::Rulebook;
use crate::cluster_policy;
use crate::engine::{DEFAULT_ALLOW, Key};
use crate::form::{Endpoint, Policy, PolicyId, Rule};
use crate::labels::ACCOUNT;

/// How many pods are named.
const NAMED: usize = 20;

/// Something that holds, but hardly as it was meant.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Remark {
    /// A tier does not exist, so its policies are judged last.
    NoTier {
        /// Its name.
        tier: String,
        /// The policies in it.
        policies: Vec<PolicyId>,
    },
    /// Rules ask about calls, which only proxies see. Without a service mesh they match none.
    AsksCalls {
        /// The policy.
        policy: PolicyId,
        /// How many of its rules.
        rules: usize,
        /// Pods of this node that it selects and for which nobody asks about calls: 20 at most.
        unasked: Vec<String>,
    },
    /// A host endpoint of this node names a profile that does not exist, which denies everything.
    NoProfile {
        /// The host endpoint.
        endpoint: String,
        /// The profile.
        profile: Name,
    },
    /// Rules are not understood: they allow nothing, or deny everything.
    Closed {
        /// The policy.
        policy: PolicyId,
        /// How many of its rules.
        rules: usize,
    },
}

impl<K: Key> Rulebook<K> {
    /// What people should know of the objects that have taken effect.
    pub fn remarks(&self) -> Vec<Remark> {
        let mut by_tier: BTreeMap<&str, Vec<PolicyId>> = BTreeMap::new();
        for policy in self.written().filter(|policy| self.known_tier(&policy.tier.name).is_none()) {
            by_tier.entry(&policy.tier.name).or_default().push(policy.id.clone());
        }
        let no_tier = by_tier.into_iter();
        let no_tier = no_tier.map(|(tier, policies)| Remark::NoTier { tier: tier.to_owned(), policies });
        let asks_calls = self.written().filter_map(|policy| {
            let rules = asking(policy, |_| true);
            (rules > 0).then(|| {
                let unasked = self.engine.unasked(policy).into_iter().filter(|pod| pod.local);
                let mut unasked: Vec<String> = unasked.map(Endpoint::full_name).collect();
                unasked.sort_unstable();
                unasked.truncate(NAMED);
                Remark::AsksCalls { policy: policy.id.clone(), rules, unasked }
            })
        });
        // Istio's proxies judge themselves what only they see.
        let left = self.written().filter_map(|policy| {
            let rules = asking(policy, |call| call.is_left_to_istio);
            let is_open = |pod: &&Endpoint| {
                pod.local && self.engine.mesh_role(pod).is_asked() && !self.engine.is_asked_by_istio(pod)
            };
            let is_closed = rules > 0 && self.engine.pods_of(policy).iter().any(is_open);
            is_closed.then(|| Remark::Closed { policy: policy.id.clone(), rules })
        });
        let closed = self.objects.iter().filter_map(|((kind, name), object)| {
            let PolicyObject::ClusterNetworkPolicy(policy) = object.as_ref() else { return None };
            let rules = cluster_policy::closed(&policy.spec);
            (rules > 0).then(|| Remark::Closed { policy: PolicyId::of(*kind, name), rules })
        });
        let no_profile = self.hosts.values().filter(|host| host.local).flat_map(|host| {
            let missing = host.profiles.iter().flatten().filter(move |profile| !self.has_profile(profile));
            let endpoint = &host.name;
            missing.map(move |profile| Remark::NoProfile {
                endpoint: endpoint.to_string(),
                profile: profile.clone(),
            })
        });
        no_tier.chain(asks_calls).chain(left).chain(closed).chain(no_profile).collect()
    }

    /// Whether a policy has rules about the service accounts of clients.
    pub fn asks_accounts(&self, policy: &PolicyId) -> bool {
        let rules = self.written().filter(|known| known.id == *policy).flat_map(|known| &known.ingress);
        let mut clients = rules.flatten().flat_map(|rule| rule.remotes.iter().flatten());
        clients.any(|client| client.selector.as_ref().is_some_and(|it| it.to_string().contains(ACCOUNT)))
    }

    fn has_profile(&self, name: &Name) -> bool {
        let key = ObjectName { namespace: None, name: name.clone() };
        name.as_str() == DEFAULT_ALLOW || self.object(PolicyObjectKind::Profile, &key).is_some()
    }
}

/// How many rules of a policy, as they are written, ask such things about calls.
pub(crate) fn asking(policy: &Policy, asks: impl Fn(&CallMatch) -> bool) -> usize {
    let asks = |rule: &&Rule| rule.call.as_ref().is_some_and(|call| asks(call));
    let numbers = policy.ingress.iter().flatten().filter(asks).map(|rule| rule.number);
    numbers.collect::<BTreeSet<usize>>().len()
}

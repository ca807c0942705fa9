//! What people should know of their policies. It is found at the end of a batch of updates, if it may have changed.

use std::collections::BTreeSet;

use tartan_model::{Attachment, Encryption, KNOWN_KINDS, Node};
use tartan_objects::object::{ObjectKind, PolicyObjectKind};
use tartan_policy::Remark;

use crate::segment::EVALUATES_STRAYS;
use crate::workloads::ENFORCED;
use crate::{Condition, Names, Scope, World};

impl World {
    /// What there is to say, once enough is known.
    pub(crate) fn remarks(&self) -> &[Condition] {
        if self.is_certain() { &self.policy_state.remarks } else { &[] }
    }

    /// Looks at policies again, if something about them has changed.
    pub(crate) fn settle_remarks(&mut self) -> BTreeSet<Scope> {
        // Networks decide whether older nodes lack something, and their changes do not mark the remarks.
        let is_needed = self.needs_protections();
        let is_other = std::mem::replace(&mut self.policy_state.needed_protections, is_needed) != is_needed;
        if !std::mem::take(&mut self.policy_state.are_remarks_stale) && !is_other {
            return BTreeSet::new();
        }
        let is_meshed = self.has_service_mesh();
        let written = self.policy_state.book.remarks().into_iter();
        let written = written.filter_map(|remark| condition(remark, is_meshed));
        let without_link = self.policy_state.hosts.without_link.iter().cloned();
        let without_link = without_link.map(|endpoint| Condition::NoHostLink { endpoint });
        let others = self.too_much_for_hosts().into_iter().chain(self.lacking_kinds());
        let others = others
            .chain(self.lacking_service_mesh())
            .chain(self.lacking_protections())
            .chain(self.taken_sockets());
        let remarks: Vec<Condition> = written.chain(without_link).chain(others).collect();
        if remarks == self.policy_state.remarks {
            return BTreeSet::new();
        }
        self.policy_state.remarks = remarks;
        BTreeSet::from([Scope::Node])
    }

    /// The other nodes that leave policies alone, as their release is older than these.
    fn lacking_kinds(&self) -> Option<Condition> {
        let behind: Vec<&Node> = self.peers().filter(|node| node.knows < KNOWN_KINDS).collect();
        if behind.is_empty() {
            return None;
        }
        let is_enforced =
            |kind: &PolicyObjectKind| ENFORCED.contains(kind) || *kind == PolicyObjectKind::HostEndpoint;
        let kinds = self.policy_state.book.objects().map(|object| object.kind()).filter(is_enforced);
        let kinds: BTreeSet<PolicyObjectKind> = kinds.collect();
        let newest = kinds.iter().map(|kind| ObjectKind::Policy(*kind).generation()).max()?;
        let nodes = behind.into_iter().filter(|node| node.knows < newest);
        let nodes = Names::of(nodes.map(|node| node.name.to_string()));
        let kinds = Names::of(kinds.iter().map(|kind| ObjectKind::Policy(*kind).to_string()));
        (nodes.count() > 0).then_some(Condition::LackingKinds { nodes, kinds })
    }

    /// Whether a network has policies for bridged pods, or requires encryption.
    fn needs_protections(&self) -> bool {
        let has_bridged_policy = self.networks().any(|it| it.policy && it.attachment == Attachment::Bridge);
        has_bridged_policy || self.encryption() == Encryption::Required
    }

    /// The other nodes on which packets get past policies or encryption that this cluster uses.
    fn lacking_protections(&self) -> Option<Condition> {
        let is_needed = self.needs_protections();
        let behind = self.peers().filter(|node| is_needed && node.knows < EVALUATES_STRAYS);
        let nodes = Names::of(behind.map(|node| node.name.to_string()));
        (nodes.count() > 0).then_some(Condition::LackingProtections { nodes })
    }

    /// The other nodes that let nothing pass which a proxy would judge.
    fn lacking_service_mesh(&self) -> Option<Condition> {
        /// The generation that brought service meshes.
        const FIRST: u32 = 2;
        let behind = self.peers().filter(|node| node.knows < FIRST && self.has_service_mesh());
        let nodes = Names::of(behind.map(|node| node.name.to_string()));
        (nodes.count() > 0).then_some(Condition::LackingServiceMesh { nodes })
    }
}

fn condition(remark: Remark, is_meshed: bool) -> Option<Condition> {
    Some(match remark {
        Remark::NoTier { tier, policies } => Condition::NoTier { tier, policies: Names::of(policies) },
        Remark::AsksCalls { policy, rules, .. } if !is_meshed => Condition::IdleCallRules { policy, rules },
        // All pods that it is about have a proxy.
        Remark::AsksCalls { unasked, .. } if unasked.is_empty() => return None,
        Remark::AsksCalls { policy, rules, unasked } => {
            Condition::UnaskedCallRules { policy, rules, pods: Names::of(unasked) }
        }
        Remark::Closed { policy, rules } => Condition::ClosedRules { policy, rules },
        Remark::NoProfile { endpoint, profile } => Condition::NoProfile { endpoint, profile },
    })
}

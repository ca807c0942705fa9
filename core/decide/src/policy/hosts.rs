//! Stores host endpoints, which are network interfaces of nodes that policies can select.
//!
//! Users define them with HostEndpoint objects, or a KubeControllersConfiguration gives every node an automatic one.
//! The policy compiler knows the addresses of all host endpoints, but this node enforces policies only on its own. Host
//! endpoints are recomputed at the end of a batch of updates.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tartan_dataplane::policy::FailsafeRule;
use tartan_model::{IfName, Name};
use tartan_objects::calico::{HostEndpointSpec, HostInterface};
use tartan_objects::object::PolicyObject;
use tartan_policy::form;

use crate::Scope;
use crate::maps::assign;

/// An automatic host endpoint is named after its node, followed by this suffix.
pub(super) const AUTOMATIC_SUFFIX: &str = "-auto-hep";

/// The host endpoints of this node by interface name. The key `None` stands for all interfaces that have no entry.
pub(crate) type HostLinks = BTreeMap<Option<IfName>, Name>;

#[derive(Debug, Clone, Default)]
pub(crate) struct HostEndpoints {
    /// The HostEndpoint objects. Unlike the other fields, this one changes during a batch.
    objects: BTreeMap<Name, Arc<PolicyObject>>,
    /// The user-defined and automatic host endpoints of all nodes.
    all: BTreeMap<Name, Host>,
    links: HostLinks,
    /// Host endpoints of this node that specify only addresses, none of which is on a known interface.
    without_link: Vec<Name>,
    /// The connections of this node that are allowed regardless of policy.
    failsafe: Vec<FailsafeRule>,
    stale: StaleNodes,
}

/// A host endpoint, with the node and the interface that it belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Host {
    pub(crate) node: Name,
    /// `None` if the interface is identified by its addresses.
    pub(crate) interface: Option<HostInterface>,
    pub(crate) endpoint: form::Endpoint,
}

/// The nodes whose host endpoints have to be recomputed.
#[derive(Debug, Clone, Default)]
pub(super) struct StaleNodes {
    has_all: bool,
    nodes: BTreeSet<Name>,
}

impl StaleNodes {
    pub(super) fn is_empty(&self) -> bool {
        !self.has_all && self.nodes.is_empty()
    }

    pub(super) fn has(&self, node: &Name) -> bool {
        self.has_all || self.nodes.contains(node)
    }
}

impl HostEndpoints {
    /// Returns true if there is neither a HostEndpoint object nor a computed host endpoint.
    pub(super) fn is_empty(&self) -> bool {
        self.objects.is_empty() && self.all.is_empty()
    }

    pub(super) fn objects(&self) -> &BTreeMap<Name, Arc<PolicyObject>> {
        &self.objects
    }

    pub(crate) fn all(&self) -> &BTreeMap<Name, Host> {
        &self.all
    }

    /// Returns the addresses of the host endpoints of all nodes.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpAddr> + '_ {
        self.all.values().flat_map(|host| host.endpoint.addresses.iter().copied())
    }

    pub(super) fn links(&self) -> &HostLinks {
        &self.links
    }

    /// Returns true if this node enforces policies on one of its own interfaces.
    pub(crate) fn has_local(&self) -> bool {
        !self.links.is_empty()
    }

    pub(super) fn is_local(&self, name: &Name) -> bool {
        self.links.values().any(|local| local == name)
    }

    pub(super) fn without_link(&self) -> &[Name] {
        &self.without_link
    }

    pub(super) fn failsafe(&self) -> &[FailsafeRule] {
        &self.failsafe
    }

    /// Returns the scopes of this node's host endpoints, and of the policy table that holds their rows.
    pub(super) fn scopes(&self) -> BTreeSet<Scope> {
        self.links.values().cloned().map(Scope::HostEndpoint).chain([Scope::Policy]).collect()
    }

    pub(super) fn invalidate(&mut self, node: &str) {
        self.stale.nodes.extend(node.parse::<Name>().ok());
    }

    pub(super) fn invalidate_all(&mut self) {
        self.stale.has_all = true;
    }

    pub(super) fn take_stale(&mut self) -> StaleNodes {
        std::mem::take(&mut self.stale)
    }

    /// Stores or deletes a HostEndpoint object.
    pub(super) fn set_object(&mut self, name: &Name, object: Option<Arc<PolicyObject>>) {
        let old = match &object {
            Some(object) => self.objects.insert(name.clone(), object.clone()),
            None => self.objects.remove(name),
        };
        let specs = old.iter().chain(&object).filter_map(|object| spec_of(object));
        self.stale.nodes.extend(specs.map(|spec| spec.node.clone()));
        // An object with the name of an automatic host endpoint replaces that one.
        if let Some(node) = name.as_str().strip_suffix(AUTOMATIC_SUFFIX) {
            self.invalidate(node);
        }
    }

    /// Replaces the host endpoints of the stale nodes. Returns the changed ones, with `None` for those that were removed.
    pub(super) fn replace(
        &mut self,
        stale: &StaleNodes,
        current: BTreeMap<Name, Host>,
    ) -> Vec<(Name, Option<form::Endpoint>)> {
        let removed =
            self.all.extract_if(.., |name, host| stale.has(&host.node) && !current.contains_key(name));
        let mut changed: Vec<_> = removed.map(|(name, _)| (name, None)).collect();
        for (name, host) in current {
            if self.all.get(&name) != Some(&host) {
                changed.push((name.clone(), Some(host.endpoint.clone())));
                self.all.insert(name, host);
            }
        }
        changed
    }

    /// Returns true if the list changed.
    pub(super) fn set_without_link(&mut self, names: Vec<Name>) -> bool {
        assign(&mut self.without_link, names)
    }

    /// Returns true if the links or the rules changed.
    pub(super) fn set_links(&mut self, links: HostLinks, failsafe: Vec<FailsafeRule>) -> bool {
        assign(&mut self.links, links) | assign(&mut self.failsafe, failsafe)
    }
}

pub(crate) fn spec_of(object: &PolicyObject) -> Option<&HostEndpointSpec> {
    match object {
        PolicyObject::HostEndpoint(host) => Some(&host.spec),
        _ => None,
    }
}

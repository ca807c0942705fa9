//! Planning of the steps that bring the kernel from its observed state to the desired state.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use tartan_model::{Family, IfName};

use crate::policy::{PolicyKey, PolicyRow};
use crate::{ForeignLink, KernelState, Key, Link, LinkKind, Row, Rows, Step};

const POLICY_TABLE: Key = Key::Policy(PolicyKey::Table);

/// Returns the steps that turn the observed state `have` into the desired state `want`.
///
/// The plan first removes VXLAN devices and set elements that would conflict with new ones. It then creates and updates
/// objects in dependency order, and finally removes unwanted objects in reverse order. Sysctls are never reverted.
/// Objects on a deleted link get no step, because the kernel deletes them with the link.
///
/// The plan omits what cannot be created: a veth whose peer is unknown and the objects on it, routes through foreign
/// links that are down, and IPsec states whose key is unknown.
pub fn diff(want: &Rows, have: &KernelState) -> Vec<Step> {
    plan(want, have, want.keys().chain(have.rows.keys()).collect())
}

/// Like [`diff`], but compares only `keys` and the objects on links that the plan recreates or sets down.
///
/// The cost is proportional to the number of keys, except that recreating a link scans all objects, and so does
/// setting one down that is not a pod's. Routes through a newly created link are compared only if they are in `keys`.
pub fn diff_keys(want: &Rows, have: &KernelState, keys: &BTreeSet<Key>) -> Vec<Step> {
    plan(want, have, keys.iter().collect())
}

fn plan<'a>(want: &'a Rows, have: &'a KernelState, mut keys: BTreeSet<&'a Key>) -> Vec<Step> {
    let comparison = Comparison::new(want, have, &keys);
    comparison.add_dependents(&mut keys);
    let mut keys: Vec<&Key> = keys.into_iter().collect();
    keys.sort_by_key(|key| comparison.place(key));
    let mut steps: Vec<Step> = keys.iter().filter_map(|key| comparison.remove_conflicting(key)).collect();
    steps.extend(keys.iter().flat_map(|key| comparison.build(key)));
    steps.extend(keys.iter().rev().filter_map(|key| comparison.clear(key)));
    steps
}

/// The desired and the observed kernel objects, and the links that the plan creates, deletes or sets down.
struct Comparison<'a> {
    want: &'a Rows,
    have: &'a Rows,
    foreign: &'a BTreeMap<IfName, ForeignLink>,
    /// Existing links that are no longer desired, or that occupy the name of a link that another program must create.
    removed: BTreeSet<&'a IfName>,
    /// Existing links that must be recreated because an immutable attribute differs, or that must be deleted first
    /// because they conflict with a new link.
    replaced: BTreeSet<&'a IfName>,
    /// Links that are up and must be set down, which also deletes some of the objects on them.
    lowered: BTreeSet<&'a IfName>,
    /// Desired links that do not exist yet.
    created: BTreeSet<&'a IfName>,
}

impl<'a> Comparison<'a> {
    fn new(want: &'a Rows, have: &'a KernelState, keys: &BTreeSet<&'a Key>) -> Self {
        let mut this = Comparison {
            want,
            have: &have.rows,
            foreign: &have.foreign,
            removed: BTreeSet::new(),
            replaced: BTreeSet::new(),
            lowered: BTreeSet::new(),
            created: BTreeSet::new(),
        };
        for key in keys {
            if let Key::Link(name) = key {
                this.classify_link(name);
            }
        }
        let in_the_way: Vec<_> =
            this.removed.iter().copied().filter(|name| this.is_in_the_way(name)).collect();
        this.replaced.extend(in_the_way);
        this
    }

    /// Returns true if this VXLAN device conflicts with one that the plan creates, which happens if the device was
    /// renamed. Two devices in one namespace cannot have the same VNI and port (`vxlan_vni_in_use`).
    fn is_in_the_way(&self, name: &IfName) -> bool {
        let kind = self.have.link(name).map(|link| &link.kind);
        let is_same = |created: &&IfName| self.want.link(created).map(|link| &link.kind) == kind;
        matches!(kind, Some(LinkKind::Vxlan { .. })) && self.created.iter().any(is_same)
    }

    fn classify_link(&mut self, name: &'a IfName) {
        match (self.want.link(name), self.have.link(name)) {
            (None, Some(_)) => self.removed.insert(name),
            (Some(want), None) => want.can_be_created() && self.created.insert(name),
            (Some(want), Some(have)) if want.kind != have.kind => {
                let links = if want.can_be_created() { &mut self.replaced } else { &mut self.removed };
                links.insert(name)
            }
            (Some(want), Some(have)) => have.up && !want.up && self.lowered.insert(name),
            (None, None) => false,
        };
    }

    /// Adds the keys of dependent objects: the objects on links that are created or set down, the ports of recreated
    /// bridges, and the contents of new nftables tables.
    fn add_dependents(&self, keys: &mut BTreeSet<&'a Key>) {
        if self.ruleset_created(keys) {
            keys.extend(self.want.element_keys());
        }
        self.add_policies(keys);
        keys.extend(self.created.iter().flat_map(|name| self.want.keys_on(name)));
        for rows in [self.want, self.have] {
            let on = self.lowered.iter().flat_map(|link| rows.keys_on(link).chain(rows.keys_through(link)));
            keys.extend(on.filter(|key| rows.get(key).is_some_and(|row| self.is_lost_on_link_down(row))));
            if !self.replaced.is_empty() {
                keys.extend(
                    rows.entries().filter(|(_, row)| self.depends_on_replaced(row)).map(|(key, _)| key),
                );
            }
        }
    }

    /// Adds the keys of the contents of a policy table or peer address set that the plan creates empty.
    fn add_policies(&self, keys: &mut BTreeSet<&'a Key>) {
        let is_created = |key: &Key| self.want.get(key).is_some() && self.have.get(key).is_none();
        if keys.contains(&POLICY_TABLE) && is_created(&POLICY_TABLE) {
            keys.extend(self.want.policy_keys());
        }
        let created = keys.range::<Key, _>(POLICY_TABLE..).filter_map(|key| match key {
            Key::Policy(PolicyKey::PeerSet(id)) if is_created(key) => Some(*id),
            _ => None,
        });
        let members: Vec<&Key> = created.flat_map(|id| self.want.peer_set_entry_keys(id)).collect();
        keys.extend(members);
    }

    /// Returns true if the plan creates the ruleset. All of its set elements must then be created too.
    fn ruleset_created(&self, keys: &BTreeSet<&Key>) -> bool {
        keys.contains(&Key::Ruleset)
            && self.want.get(&Key::Ruleset).is_some()
            && self.have.get(&Key::Ruleset).is_none()
    }

    /// Returns true for a route, neighbor or IPv6 address that is lost because its link is set down.
    fn is_lost_on_link_down(&self, row: &Row) -> bool {
        let goes = match row {
            Row::Address(address) => address.address.family() == Family::Ipv6,
            Row::Neighbor(_) | Row::Route(_) => true,
            Row::Ruleset(_)
            | Row::Element(_)
            | Row::Policy(_)
            | Row::Xfrm(_)
            | Row::Sysctl(_)
            | Row::Link(_)
            | Row::Qdisc(_)
            | Row::Fdb(_)
            | Row::PortMac(_)
            | Row::Flood(_)
            | Row::RoutingRule(_) => false,
        };
        goes && row.links().any(|link| self.lowered.contains(link))
    }

    fn depends_on_replaced(&self, row: &Row) -> bool {
        let master = if let Row::Link(link) = row { link.master.as_ref() } else { None };
        row.links().chain(master).any(|link| self.replaced.contains(link))
    }

    /// Returns true if a route loses some of its links, but not all. What the kernel keeps of such a route depends on
    /// the address family and the order of events, so the plan writes it again.
    fn is_partly_lost(&self, row: &Row) -> bool {
        let is_lost = |link: &IfName| self.lowered.contains(link) || self.replaced.contains(link);
        matches!(row, Row::Route(_)) && row.links().any(is_lost) && !row.links().all(is_lost)
    }

    /// Returns the key's rank in the creation order. This is the key order, except that a bridge precedes its ports and
    /// a link precedes its sysctls.
    fn place(&self, key: &Key) -> u8 {
        let kind = |name| self.want.link(name).or_else(|| self.have.link(name)).map(|link| &link.kind);
        match key {
            Key::Ruleset => 0,
            Key::Element(_) => 1,
            Key::Policy(_) => 2,
            Key::Xfrm(_) => 3,
            Key::Sysctl(key) if key.managed_link().is_none() => 4,
            Key::Link(name) => match kind(name) {
                Some(LinkKind::Bridge) => 5,
                Some(LinkKind::Vxlan { .. } | LinkKind::Tun | LinkKind::WireGuard) => 6,
                Some(LinkKind::Veth) | None => 7,
            },
            Key::Sysctl(_) => 8,
            Key::Qdisc(_) => 9,
            Key::Address(..) => 10,
            Key::Fdb(..) => 11,
            Key::PortMac(..) => 12,
            Key::Flood(..) => 13,
            Key::Neighbor(..) => 14,
            Key::Route(_) => 15,
            Key::RoutingRule(_) => 16,
        }
    }

    fn remove_conflicting(&self, key: &Key) -> Option<Step> {
        let row = self.have.get(key)?;
        let goes = match row {
            Row::Link(link) => self.removed.contains(&link.name) && self.replaced.contains(&link.name),
            // The kernel rejects a set element that overlaps an existing one.
            Row::Element(element) => {
                element.is_exclusive() && self.want.get(key).is_none() && !self.ruleset_removed()
            }
            Row::Policy(PolicyRow::Failsafe(_)) => {
                self.want.get(key).is_none() && self.want.policy(PolicyKey::Table).is_some()
            }
            _ => false,
        };
        goes.then(|| Step::Remove { row: row.clone() })
    }

    fn build(&self, key: &Key) -> Vec<Step> {
        let Some(want) = self.want.get(key) else { return Vec::new() };
        let Some(to) = self.possible(want) else {
            return self.conflicting_link(key).map(|row| Step::Remove { row }).into_iter().collect();
        };
        let remove = |from: Cow<'_, Row>| Step::Remove { row: from.into_owned() };
        let create = || Step::Create { row: to.clone().into_owned() };
        match (&*to, self.found(key)) {
            (_, None) => vec![create()],
            (_, Some(from)) if self.is_partly_lost(&from) => {
                vec![Step::Change { from: from.into_owned(), to: to.into_owned() }]
            }
            // The kernel keeps a next hop whose link is down, and uses it again when the link is up.
            (_, Some(from)) if to.matches(&from) || want.matches(&from) => Vec::new(),
            (Row::Link(link), Some(from)) if self.replaced.contains(&link.name) => {
                vec![remove(from), create()]
            }
            // Replacing an address does not update its scope (`inet_rtm_newaddr`), so delete and recreate it.
            (Row::Address(_), Some(from)) => vec![remove(from), create()],
            (_, Some(from)) => vec![Step::Change { from: from.into_owned(), to: to.into_owned() }],
        }
    }

    /// Returns the existing link of the wrong type that occupies the name of a link that only another program can
    /// create.
    fn conflicting_link(&self, key: &Key) -> Option<Row> {
        let Key::Link(name) = key else { return None };
        let is_in_the_way = self.removed.contains(name) && !self.replaced.contains(name);
        self.have.get(key).filter(|_| is_in_the_way).cloned()
    }

    fn clear(&self, key: &Key) -> Option<Step> {
        let row = self.have.get(key).filter(|_| self.want.get(key).is_none())?;
        let is_gone = |link: &IfName| self.removed.contains(link) || self.replaced.contains(link);
        let is_deleted_implicitly = row.links().next().is_some() && row.links().all(is_gone);
        // Objects that are deleted together with their nftables table or set need no step of their own.
        let is_deleted_implicitly = is_deleted_implicitly
            || match key {
                Key::Element(_) => self.ruleset_removed(),
                Key::Policy(key) => self.is_deleted_with_parent(*key),
                _ => false,
            };
        let stays =
            matches!(row, Row::Sysctl(_)) || is_deleted_implicitly || self.remove_conflicting(key).is_some();
        (!stays).then(|| Step::Remove { row: row.clone() })
    }

    fn ruleset_removed(&self) -> bool {
        self.want.get(&Key::Ruleset).is_none()
    }

    fn is_deleted_with_parent(&self, key: PolicyKey) -> bool {
        let unwanted = |key: PolicyKey| self.want.policy(key).is_none();
        match key {
            PolicyKey::Table => false,
            PolicyKey::PeerSetEntry(peer_set, _) => {
                let peer_set = PolicyKey::PeerSet(peer_set);
                unwanted(PolicyKey::Table) || unwanted(peer_set) && self.have.policy(peer_set).is_some()
            }
            _ => unwanted(PolicyKey::Table),
        }
    }

    /// Returns the kernel object as it will be when the plan reaches it. By then, replaced links have lost their
    /// objects and bridge ports, and links that were set down have lost their routes, neighbors and IPv6 addresses.
    fn found(&self, key: &Key) -> Option<Cow<'a, Row>> {
        let row = self.have.get(key)?;
        match row {
            _ if self.is_partly_lost(row) => Some(Cow::Borrowed(row)),
            _ if self.is_lost_on_link_down(row) => None,
            _ if !self.depends_on_replaced(row) => Some(Cow::Borrowed(row)),
            Row::Link(port) => Some(Cow::Owned(Row::Link(port.released()))),
            _ => None,
        }
    }

    /// Returns the part of a desired kernel object that can be created now, if any. A route omits the next hops whose
    /// links are missing or down.
    fn possible<'r>(&self, row: &'r Row) -> Option<Cow<'r, Row>> {
        let is_possible = match row {
            Row::Link(link) => self.is_or_can_be_made(link),
            Row::Xfrm(xfrm) => xfrm.can_be_created() || self.have.get(&row.key()).is_some(),
            Row::Route(route) if route.links().nth(1).is_some() => {
                if !route.links().all(|link| self.carries(link)) {
                    return route.limited_to(|link| self.carries(link)).map(Row::Route).map(Cow::Owned);
                }
                true
            }
            Row::Route(_) if row.links().any(|link| self.is_foreign_and_down(link)) => false,
            _ => row.links().filter_map(|link| self.want.link(link)).all(|link| self.is_or_can_be_made(link)),
        };
        is_possible.then_some(Cow::Borrowed(row))
    }

    /// Returns true if the link can be used for a next hop.
    fn carries(&self, name: &IfName) -> bool {
        let is_foreign = self.foreign.contains_key(name) && !self.is_foreign_and_down(name);
        is_foreign || self.want.link(name).is_some_and(|link| self.is_or_can_be_made(link))
    }

    /// Returns true if the link is not owned by Tartan and is down.
    fn is_foreign_and_down(&self, name: &IfName) -> bool {
        self.foreign.get(name).is_some_and(|link| !link.up)
    }

    fn is_or_can_be_made(&self, want: &Link) -> bool {
        want.can_be_created() || self.have.link(&want.name).is_some_and(|have| have.kind == want.kind)
    }
}

//! Applies steps to the kernel: resolves link names to indexes, turns each step into netlink requests, and maps the
//! kernel's replies to one result per step.

use std::collections::{BTreeSet, HashMap};
use std::os::fd::{AsFd, AsRawFd};

use netlink_packet_route::RouteNetlinkMessage;
use tartan_dataplane::{Key, Link, LinkKind, PortMac, Row, Step, StepError, SysctlKey};
use tartan_model::{Family, IfName};

use crate::fast_path::Affected;
use crate::kernel::Kernel;
use crate::message::lookup;
use crate::read::LinkInfo;
use crate::sysctl::FORWARDING_SWITCHES;
use crate::write::{self, PlannedRequest};
use crate::{Refused, Request, Rtnl, qdisc, routes, routing_rules, sys, tables, tc};

pub(crate) type StepResult = Result<(), StepError>;

/// The kernel's error text for a link type that is neither built in nor available as a module (net/core/rtnetlink.c).
const UNKNOWN_KIND: &str = "Unknown device type";

/// Maximum number of steps that are converted to requests at a time.
const STEPS_PER_BATCH: usize = 512;

/// A class of steps that can be sent in one batch. Links get their own batch because later steps need their indexes.
/// Bridge ports are separate because they need their bridge's index. Link removals are merged into one deletion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Group {
    Filter,
    Policy,
    Xfrm,
    Sysctls,
    Links,
    Ports,
    LinkRemovals,
    Rest,
}

impl Kernel {
    /// Applies steps in order and returns one result per step. A failed step does not stop later steps.
    ///
    /// Steps on the policy table are the exception: they are all applied together, at the position of the first.
    pub fn apply(&mut self, steps: &[Step]) -> Vec<StepResult> {
        let mut answers = Vec::with_capacity(steps.len());
        let mut unguarded = Unguarded::default();
        let mut policy_results = None;
        for run in steps.chunk_by(|a, b| group(a) == group(b)) {
            answers.extend(match run.first().map(group) {
                Some(Group::Filter) => {
                    let answers = self.apply_ruleset(run);
                    if run.iter().any(|step| matches!(step.key(), Key::Ruleset)) {
                        self.settle_forwarding();
                    }
                    unguarded.record_failures(run, &answers);
                    answers
                }
                Some(Group::Policy) => {
                    let policy_results =
                        policy_results.get_or_insert_with(|| self.apply_policy(steps).into_iter());
                    let answers: Vec<StepResult> = policy_results.take(run.len()).collect();
                    unguarded.record_failures(run, &answers);
                    answers
                }
                _ if run.iter().any(|step| unguarded.would_bring_up(step)) => {
                    self.apply_guarded(run, &unguarded)
                }
                Some(Group::Xfrm) => run.iter().map(|step| self.apply_xfrm(step)).collect(),
                Some(Group::Sysctls) => self.apply_sysctls(run),
                Some(Group::LinkRemovals) => self.remove_links(run),
                Some(Group::Links | Group::Ports) => {
                    let answers = self.send_rest(run);
                    self.prepare_new_links(run);
                    answers
                }
                _ => self.send_rest(run),
            });
            let mut affected = Affected::default();
            run.iter().for_each(|step| affected.add_step(step, &self.links));
            self.fast_path.invalidate(affected);
        }
        answers
    }

    /// Gives new tunnels and pods' links the flow cache's qdisc before they carry traffic. Adding it later would drop packets.
    fn prepare_new_links(&mut self, steps: &[Step]) {
        if !self.fast_path.is_expected {
            return;
        }
        let names = steps.iter().filter_map(|step| match step {
            Step::Create {
                row:
                    Row::Link(Link {
                        name,
                        kind: LinkKind::Vxlan { .. } | LinkKind::Tun | LinkKind::WireGuard | LinkKind::Veth,
                        ..
                    }),
            } => Some(name),
            _ => None,
        });
        let LinksByName(links) = self.find_links(names);
        for link in links.values().filter(|seen| self.links.is_ours(seen)) {
            // The fast path repeats a failed request, and reports its error.
            tc::ensure_clsact(&mut self.requests, link.index).ok();
        }
    }

    /// Applies steps, but fails those that would bring up a link whose nftables protection could not be installed.
    fn apply_guarded(&mut self, steps: &[Step], unguarded: &Unguarded) -> Vec<StepResult> {
        let (blocked, rest): (Vec<Step>, Vec<Step>) =
            steps.iter().cloned().partition(|step| unguarded.would_bring_up(step));
        let mut answers = self.apply(&rest).into_iter();
        let answer = |step| if blocked.contains(step) { Err(StepError::NoRuleset) } else { Ok(()) };
        steps.iter().map(|step| answer(step).and_then(|()| answers.next().unwrap_or(Ok(())))).collect()
    }

    /// Applies steps on the nftables ruleset. The transaction's result shows whether the ruleset was written; changes
    /// to set elements arrive as notifications.
    fn apply_ruleset(&mut self, steps: &[Step]) -> Vec<StepResult> {
        if steps.iter().any(|step| step.key() == Key::Ruleset) {
            self.read_forwarding();
        }
        let Some(filter) = &mut self.filter else { return vec![Err(no_filter()); steps.len()] };
        let mut answers = filter.ruleset.apply(steps);
        self.pending.rows.append(&mut filter.ruleset.tables.notices);
        self.update_programs(steps, &mut answers);
        self.delete_stale_host_port_connections(steps, &answers);
        if steps.iter().any(|step| step.key() == Key::Ruleset) {
            self.pending.ruleset_stale = true;
        }
        answers
    }

    /// Applies all steps on the policy table. If the kernel accepts them, the written rows are
    /// reported as events without reading them back.
    fn apply_policy(&mut self, steps: &[Step]) -> Vec<StepResult> {
        let steps: Vec<&Step> = steps.iter().filter(|step| matches!(step.key(), Key::Policy(_))).collect();
        let Some(filter) = &mut self.filter else { return vec![Err(no_filter()); steps.len()] };
        let outcome = filter.policy.apply(&steps);
        self.fast_path.invalidate(outcome.affected);
        self.pending.rows.extend(outcome.notices);
        self.pending.policy_stale |= outcome.is_stale;
        outcome.results
    }

    fn apply_sysctls(&mut self, steps: &[Step]) -> Vec<StepResult> {
        let has_switch = steps
            .iter()
            .any(|step| matches!(step.key(), Key::Sysctl(key) if FORWARDING_SWITCHES.contains(&key)));
        if has_switch {
            self.receive_events();
        }
        let enables_ipv6 = |step: &Step| {
            !matches!(step, Step::Remove { .. }) && step.key() == Key::Sysctl(SysctlKey::Ipv6Forward)
        };
        let kept = if steps.iter().any(enables_ipv6) { self.keep_advertisements(true) } else { Ok(()) };
        let apply = |step: &Step| match &kept {
            // Forwarding would delete the routes that the host has learned.
            Err(error) if enables_ipv6(step) => {
                let text = format!("cannot raise accept_ra first: {error}");
                Err(self.step_error(step, Refused { text, ..Refused::from_io(error) }))
            }
            _ => self.apply_sysctl(step),
        };
        let answers = steps.iter().map(apply).collect();
        if has_switch {
            // These writes are not another program's.
            self.receive_sysctl_writes(false);
            self.settle_forwarding();
        }
        answers
    }

    fn apply_sysctl(&self, step: &Step) -> StepResult {
        match step {
            Step::Create { row: Row::Sysctl(row) } | Step::Change { to: Row::Sysctl(row), .. } => self
                .settings
                .set(self.netns.as_ref().map(AsFd::as_fd), row)
                .map_err(|refused| self.step_error(step, refused)),
            // Removing a sysctl row does nothing. The original value is saved in a file for uninstalling.
            _ => Ok(()),
        }
    }

    /// Converts a kernel error to a [`StepError`]. A kernel without IPv6 returns a different errno for each kind of
    /// row, so that case is detected from the step instead.
    fn step_error(&self, step: &Step, refused: Refused) -> StepError {
        if self.ipv6 || !needs_ipv6(step) { step_error(step, refused) } else { StepError::NoIpv6 }
    }

    /// Sends steps over rtnetlink, pausing for an RCU grace period between a route change and the removal of neighbor
    /// or FDB entries.
    ///
    /// Packets in flight may have looked up the old route and still need its entries. A plan always lists additions
    /// before removals. The removal of a whole link is not delayed.
    fn send_rest(&mut self, steps: &[Step]) -> Vec<StepResult> {
        let changes = |step: &Step| matches!(step, Step::Change { to: Row::Route(_), .. });
        let removes_next_hop = |step: &Step| match step {
            Step::Remove { row } => {
                matches!(row, Row::Neighbor(_) | Row::Fdb(_) | Row::PortMac(_) | Row::Flood(_))
            }
            _ => false,
        };
        let mut from_first_change = steps.iter().enumerate().skip_while(|(_, step)| !changes(step));
        let end = from_first_change
            .find(|(_, step)| removes_next_hop(step))
            .map_or(steps.len(), |(position, _)| position);
        let (before, after) = steps.split_at(end);
        let mut answers = self.send_all(before);
        if !after.is_empty() {
            // Cached flows also still use the old route.
            self.fast_path.invalidate(Affected::All);
            sys::wait_rcu_grace_period();
            answers.extend(self.send_all(after));
        }
        answers
    }

    /// Sends steps in batches. A startup with thousands of peers has tens of thousands of steps, too many to hold all
    /// their requests in memory at once.
    fn send_all(&mut self, steps: &[Step]) -> Vec<StepResult> {
        steps.chunks(STEPS_PER_BATCH).flat_map(|batch| self.send_steps(batch)).collect()
    }

    fn send_steps(&mut self, steps: &[Step]) -> Vec<StepResult> {
        let links = self.find_links(steps.iter().flat_map(names));
        let plans: Vec<Result<Vec<PlannedRequest>, StepError>> =
            steps.iter().map(|step| self.plan_requests(step, &links)).collect();
        let requests = plans.iter().flatten().flatten().map(|planned| planned.request.clone()).collect();
        let mut results = self.requests.request(requests).into_iter();
        let mut rollbacks = Vec::new();
        let mut answers = Vec::with_capacity(steps.len());
        for (step, plan) in steps.iter().zip(plans) {
            answers.push(plan.and_then(|plan| {
                let results: Vec<Result<(), Refused>> = results.by_ref().take(plan.len()).collect();
                let begun = results.first().is_some_and(Result::is_ok);
                let Some(refused) = first_refusal(&plan, results) else { return Ok(()) };
                rollbacks.extend(created_link(step).filter(|_| begun).map(write::undo_create_link));
                Err(self.step_error(step, refused))
            }));
        }
        self.requests.request(rollbacks);
        self.guard_new_links(steps, &mut answers);
        self.query_unreported_changes(steps, &answers, &links);
        // If the foreign route was already gone, the kernel sends no notification, so the routes must be read again.
        let removes_foreign_route =
            |step: &Step| matches!(step, Step::Remove { row: Row::Route(route) } if route.is_foreign());
        self.pending.routes_stale |= steps.iter().any(removes_foreign_route);
        answers
    }

    fn plan_requests(&self, step: &Step, links: &LinksByName) -> Result<Vec<PlannedRequest>, StepError> {
        match step {
            Step::Create { row } => self.create(row, links),
            Step::Change { from, to } => self.change(from, to, links),
            Step::Remove { row } => Ok(remove(row, links)),
        }
    }

    fn create(&self, row: &Row, links: &LinksByName) -> Result<Vec<PlannedRequest>, StepError> {
        Ok(match row {
            // These rows do not use rtnetlink; `apply` handles them separately.
            Row::Ruleset(_) | Row::Element(_) | Row::Policy(_) | Row::Xfrm(_) | Row::Sysctl(_) => Vec::new(),
            Row::Link(link) => self.create_link(link, links)?,
            Row::Qdisc(row) => qdisc::put(links.index(&row.link)?, row),
            Row::Address(row) => write::put_address(links.index(&row.link)?, row),
            Row::Fdb(row) => write::put_fdb(links.index(&row.link)?, row),
            Row::PortMac(row) => write::put_port_mac(links.port(row)?, row),
            Row::Flood(row) => write::put_flood(links.index(&row.link)?, row),
            Row::Neighbor(row) => write::put_neighbor(links.index(&row.link)?, row),
            Row::Route(row) => {
                if !row.table.is_main() {
                    self.check_routing_tables(row.dst.family())?;
                }
                routes::create_route(row, &|name| links.index(name))?
            }
            Row::RoutingRule(row) => {
                self.check_routing_tables(row.family())?;
                routing_rules::create(*row)
            }
        })
    }

    /// Fails if the kernel has no routing rules for a family. Such a kernel would put the routes of every table into the
    /// main table (include/net/ip_fib.h and net/ipv6/ip6_fib.c, `fib_new_table` and `fib6_new_table`).
    fn check_routing_tables(&self, family: Family) -> StepResult {
        if family == Family::Ipv6 && !self.ipv6 {
            return Err(StepError::NoIpv6);
        }
        if self.single_table_families.contains(&family) {
            return Err(StepError::NoKernelOptions(routing_rules::kernel_option(family).into()));
        }
        Ok(())
    }

    fn create_link(&self, link: &Link, links: &LinksByName) -> Result<Vec<PlannedRequest>, StepError> {
        // The requests that set the alias address the link by name, so they would modify an existing link of that name.
        if links.get(&link.name).is_some() {
            return Err(StepError::Exists);
        }
        let netns = match link.kind {
            LinkKind::Veth => {
                let peer = link.peer.as_ref().ok_or(StepError::NoNamespace)?;
                Some(self.netns(peer.netns).ok_or(StepError::NoNamespace)?.as_raw_fd())
            }
            LinkKind::Tun => return Err(StepError::NoLink),
            LinkKind::Vxlan { .. } | LinkKind::Bridge | LinkKind::WireGuard => None,
        };
        let link = Link { up: link.up && !self.is_guarded_later(link), ..link.clone() };
        Ok(write::create_link(&link, links.master(&link)?, netns, self.ipv6))
    }

    fn change(&self, from: &Row, to: &Row, links: &LinksByName) -> Result<Vec<PlannedRequest>, StepError> {
        Ok(match (from, to) {
            (Row::Link(from), Row::Link(to)) => {
                let seen =
                    links.get(&to.name).filter(|seen| self.links.is_ours(seen)).ok_or(StepError::Gone)?;
                write::change_link(seen.index, from, to, links.master(to)?)
            }
            (Row::Route(from), Row::Route(to)) => routes::change_route(from, to, &|name| links.index(name))?,
            _ => self.create(to, links)?,
        })
    }

    /// Removes links. Several links are deleted as a link group, so that the kernel waits for RCU once instead of once
    /// per link.
    fn remove_links(&mut self, steps: &[Step]) -> Vec<StepResult> {
        let links = self.find_links(steps.iter().flat_map(names));
        let indexes: Vec<Option<u32>> = steps.iter().map(|step| self.removable(step, &links)).collect();
        let present: Vec<u32> = indexes.iter().flatten().copied().collect();
        let group = if present.len() > 1 { unused_link_group(&mut self.requests) } else { None };
        let mut requests: Vec<PlannedRequest> = match group {
            Some(group) => present.iter().map(|index| write::group_link(*index, group)).collect(),
            None => present.iter().map(|index| write::remove_link(*index)).collect(),
        };
        requests.extend(group.map(write::remove_group));
        let mut results =
            self.requests.request(requests.into_iter().map(|planned| planned.request).collect());
        let group_error = if group.is_some() { results.pop().and_then(Result::err) } else { None };
        let mut results = results.into_iter();
        steps
            .iter()
            .zip(indexes)
            .map(|(step, index)| {
                let link_error = index.and_then(|_| results.next()).and_then(Result::err);
                let refused = link_error.or_else(|| index.and(group_error.clone()));
                refused
                    .filter(|refused| !is_not_found(refused.errno))
                    .map_or(Ok(()), |refused| Err(step_error(step, refused)))
            })
            .collect()
    }

    /// Returns the index of the link that a step removes, if the link exists and belongs to Tartan.
    fn removable(&self, step: &Step, links: &LinksByName) -> Option<u32> {
        let Step::Remove { row: Row::Link(link) } = step else { return None };
        links.get(&link.name).filter(|seen| self.links.is_ours(seen)).map(|seen| seen.index)
    }

    /// Looks up links by name. Queries the kernel instead of the cached link table, so the result is current.
    pub(crate) fn find_links<'a>(&mut self, names: impl Iterator<Item = &'a IfName>) -> LinksByName {
        let names: Vec<&IfName> = names.collect::<BTreeSet<_>>().into_iter().collect();
        let request = |name: &&IfName| Request::new(RouteNetlinkMessage::GetLink(lookup(name)), 0);
        let mut links = HashMap::new();
        self.requests.exchange(names.iter().map(request).collect(), |position, message| {
            // Use the requested name as the key: the kernel also matches alternative names, which count as taken.
            if let (Some(name), Some(seen)) = (names.get(position), LinkInfo::read(&message)) {
                links.insert((*name).clone(), seen);
            }
        });
        LinksByName(links)
    }

    /// Reads back the changes that the kernel reports only after its acknowledgement, or not at all.
    fn query_unreported_changes(&mut self, steps: &[Step], answers: &[StepResult], links: &LinksByName) {
        let done = steps.iter().zip(answers).filter(|(_, answer)| answer.is_ok());
        let requests: Vec<Request> = done.filter_map(|(step, _)| readback_request(step, links)).collect();
        if !requests.is_empty() {
            self.query_as_events(requests);
        }
    }
}

fn no_filter() -> StepError {
    let text = "this kernel has no nf_tables, which is required for pod anti-spoofing".into();
    StepError::Kernel { errno: libc::EPROTONOSUPPORT, text }
}

/// Returns a link group number that no link uses, or `None` if the links cannot be read.
pub(crate) fn unused_link_group(rtnl: &mut Rtnl) -> Option<u32> {
    const FIRST: u32 = u32::from_be_bytes(*b"tart");
    let dump = rtnl.dump(&tables::links()).ok()?;
    let mut taken = BTreeSet::new();
    for message in dump.messages().filter(|message| message.kind == libc::RTM_NEWLINK) {
        // Give up on a link that cannot be parsed, because its group is unknown.
        let RouteNetlinkMessage::NewLink(link) = message.parse().ok()? else { return None };
        taken.extend(LinkInfo::of(&link).map(|seen| seen.group));
    }
    (FIRST..).find(|group| !taken.contains(group))
}

/// The links that must stay down because the nftables steps that protect them failed.
#[derive(Default)]
struct Unguarded {
    /// True if all pod links are affected.
    all: bool,
    /// Individual pod links that are affected.
    links: BTreeSet<IfName>,
    /// True if tunnels are affected, because the rules that drop unencrypted packets are missing.
    tunnels: bool,
}

impl Unguarded {
    fn record_failures(&mut self, steps: &[Step], answers: &[StepResult]) {
        for (step, _) in steps.iter().zip(answers).filter(|(_, answer)| answer.is_err()) {
            match step.key() {
                Key::Ruleset | Key::Policy(_) => self.all = true,
                Key::Element(element) => self.links.extend(element.link().cloned()),
                _ => {}
            }
            self.tunnels |= match step {
                Step::Create { row } | Step::Change { to: row, .. } => requires_encryption(row),
                Step::Remove { .. } => false,
            };
        }
    }

    /// Returns true if a step would bring up one of the unprotected links.
    fn would_bring_up(&self, step: &Step) -> bool {
        let (Step::Create { row: Row::Link(link) } | Step::Change { to: Row::Link(link), .. }) = step else {
            return false;
        };
        let is_unguarded = match link.kind {
            LinkKind::Veth => self.all || self.links.contains(&link.name),
            LinkKind::Vxlan { .. } => self.tunnels,
            _ => false,
        };
        link.up && is_unguarded
    }
}

/// Returns true if an nftables row causes unencrypted packets to be dropped.
fn requires_encryption(row: &Row) -> bool {
    match row {
        Row::Ruleset(ruleset) => ruleset.refuses_plain,
        Row::Element(element) => tartan_dataplane::plain::requires_encryption(element),
        _ => false,
    }
}

/// A snapshot of links by name, freshly read from the kernel.
pub(crate) struct LinksByName(HashMap<IfName, LinkInfo>);

impl LinksByName {
    pub(crate) fn get(&self, name: &IfName) -> Option<&LinkInfo> {
        self.0.get(name)
    }

    fn index(&self, name: &IfName) -> Result<u32, StepError> {
        self.get(name).map(|seen| seen.index).ok_or(StepError::NoLink)
    }

    /// Returns the index of the row's port, provided that the port belongs to the row's bridge. The kernel does not
    /// check this: it adds the FDB entry to whichever bridge has the port.
    fn port(&self, row: &PortMac) -> Result<u32, StepError> {
        let bridge = self.index(&row.bridge)?;
        let port = self.get(&row.port).filter(|port| port.master == Some(bridge));
        port.map(|port| port.index).ok_or(StepError::NoLink)
    }

    fn master(&self, link: &Link) -> Result<Option<u32>, StepError> {
        link.master.as_ref().map(|master| self.index(master)).transpose()
    }
}

fn group(step: &Step) -> Group {
    match step {
        Step::Remove { row: Row::Link(_) } => Group::LinkRemovals,
        Step::Create { row } | Step::Change { to: row, .. } | Step::Remove { row } => match row {
            Row::Ruleset(_) | Row::Element(_) => Group::Filter,
            Row::Policy(_) => Group::Policy,
            Row::Xfrm(_) => Group::Xfrm,
            Row::Sysctl(_) => Group::Sysctls,
            Row::Link(link) if link.master.is_some() => Group::Ports,
            Row::Link(_) => Group::Links,
            _ => Group::Rest,
        },
    }
}

/// Returns the names of all links that a step refers to.
fn names(step: &Step) -> impl Iterator<Item = &IfName> {
    let (old, row) = match step {
        Step::Create { row } | Step::Remove { row } => (None, row),
        Step::Change { from, to } => (Some(from), to),
    };
    let (link, master) = match row {
        Row::Link(link) => (Some(&link.name), link.master.as_ref()),
        _ => (None, None),
    };
    old.into_iter().flat_map(Row::links).chain(row.links()).chain(link).chain(master)
}

/// Returns a query for the result of a step, if the kernel does not report that result in time.
///
/// The notification for a new IPv6 address without duplicate address detection comes from a work queue
/// (net/ipv6/addrconf.c, `inet6_addr_add` and `addrconf_dad_work`). There is none at all for the alias of a link that
/// is down (net/core/dev.c, `netdev_state_change`) or for a change of `gso_max_size` (net/core/rtnetlink.c,
/// `do_setlink`).
fn readback_request(step: &Step, links: &LinksByName) -> Option<Request> {
    let (Step::Create { row } | Step::Change { to: row, .. }) = step else { return None };
    match row {
        Row::Link(link) if !link.up || changes_gso_max_size(step) => {
            Some(Request::new(RouteNetlinkMessage::GetLink(lookup(&link.name)), 0))
        }
        Row::Address(row) if row.address.family() == Family::Ipv6 => {
            Some(tables::address(links.index(&row.link).ok()?, row.address))
        }
        _ => None,
    }
}

fn changes_gso_max_size(step: &Step) -> bool {
    match step {
        Step::Change { from: Row::Link(from), to: Row::Link(to) } => from.gso_max_size != to.gso_max_size,
        _ => false,
    }
}

/// Returns the name of the link that a step creates, if any.
fn created_link(step: &Step) -> Option<&IfName> {
    match step {
        Step::Create { row: Row::Link(link) } => Some(&link.name),
        _ => None,
    }
}

fn first_refusal(plan: &[PlannedRequest], results: Vec<Result<(), Refused>>) -> Option<Refused> {
    plan.iter().zip(results).find_map(|(planned, result)| {
        let is_ignored =
            |refused: &Refused| planned.may_fail || planned.may_be_absent && is_not_found(refused.errno);
        result.err().filter(|refused| !is_ignored(refused))
    })
}

/// Builds the requests that remove a row. If the row's link no longer exists, the row was deleted with it.
fn remove(row: &Row, links: &LinksByName) -> Vec<PlannedRequest> {
    let mut indexes = row.links().map(|name| links.index(name)).peekable();
    let needs_link = indexes.peek().is_some();
    let link = indexes.find_map(Result::ok);
    match (row, link) {
        (_, None) if needs_link => Vec::new(),
        (Row::Qdisc(_), Some(link)) => qdisc::remove(link),
        (Row::Address(row), Some(link)) => write::remove_address(link, row),
        (Row::Fdb(row), Some(link)) => write::remove_fdb(link, row),
        (Row::PortMac(row), Some(_)) => {
            links.port(row).map(|port| write::remove_port_mac(port, row)).unwrap_or_default()
        }
        (Row::Flood(row), Some(link)) => write::remove_flood(link, row),
        (Row::Neighbor(row), Some(link)) => write::remove_neighbor(link, row),
        (Row::Route(row), _) => routes::remove_route(row, &|name| links.index(name)),
        (Row::RoutingRule(row), _) => routing_rules::remove(*row),
        _ => Vec::new(),
    }
}

/// Returns true if an errno means that the object does not exist. ENXIO means that the link has no IPv6
/// (net/ipv6/addrconf.c, `inet6_addr_del`).
fn is_not_found(errno: i32) -> bool {
    matches!(errno, libc::ENODEV | libc::ENOENT | libc::ESRCH | libc::EADDRNOTAVAIL | libc::ENXIO)
}

fn needs_ipv6(step: &Step) -> bool {
    let (Step::Create { row } | Step::Change { to: row, .. } | Step::Remove { row }) = step;
    match row {
        Row::Sysctl(row) => row.key.path().starts_with("net/ipv6/"),
        Row::Address(row) => row.address.family() == Family::Ipv6,
        Row::Neighbor(row) => row.address.is_ipv6(),
        Row::Route(row) => row.dst.family() == Family::Ipv6,
        _ => false,
    }
}

/// Maps the kernel's errno to a [`StepError`], depending on the kind of step.
fn step_error(step: &Step, refused: Refused) -> StepError {
    let (Step::Create { row } | Step::Change { to: row, .. } | Step::Remove { row }) = step;
    let changes = matches!(step, Step::Change { .. });
    match (refused.errno, row) {
        // `create_link` has checked that the name is free, so the conflict is with a VXLAN device of the same VNI and
        // port.
        (libc::EEXIST, Row::Link(Link { kind: LinkKind::Vxlan { .. }, .. })) => StepError::SameTunnel,
        (libc::EEXIST, _) => StepError::Exists,
        // Bringing a VXLAN device up binds its UDP port (drivers/net/vxlan, `vxlan_open`).
        (libc::EADDRINUSE, Row::Link(Link { kind: LinkKind::Vxlan { .. }, .. })) => StepError::PortTaken,
        (libc::EOPNOTSUPP, Row::Link(link)) if refused.text == UNKNOWN_KIND => {
            StepError::NoModule { module: module(&link.kind) }
        }
        (libc::ENODEV, Row::Link(_)) if changes => StepError::Gone,
        (libc::ENODEV, _) => StepError::NoLink,
        (libc::ENOENT, Row::Sysctl(row)) if row.key.link().is_some() => StepError::NoLink,
        (libc::ENOENT | libc::ESRCH, Row::Fdb(_) | Row::PortMac(_) | Row::Neighbor(_) | Row::Route(_))
            if changes =>
        {
            StepError::Gone
        }
        // For a route, EINVAL means that no link has its source address, or that its gateway is a local address.
        (libc::ENETDOWN, _) | (libc::EINVAL, Row::Route(_)) => StepError::NotReady,
        (
            libc::EINVAL | libc::EOPNOTSUPP,
            Row::Address(_) | Row::Fdb(_) | Row::PortMac(_) | Row::Flood(_) | Row::Neighbor(_),
        ) => StepError::NoLink,
        (libc::EOPNOTSUPP, Row::Link(link)) if link.master.is_some() => StepError::NoLink,
        _ => StepError::Kernel { errno: refused.errno, text: refused.text },
    }
}

/// Returns the name of the kernel module that implements a link type.
fn module(kind: &LinkKind) -> &'static str {
    match kind {
        LinkKind::Vxlan { .. } => "vxlan",
        LinkKind::Bridge => "bridge",
        LinkKind::Veth => "veth",
        LinkKind::Tun => "tun",
        LinkKind::WireGuard => "wireguard",
    }
}

#[cfg(test)]
mod tests {
    use tartan_dataplane::{Sysctl, SysctlKey};
    use tartan_model::{Mac, Mtu};

    use super::*;

    /// Returns a step that creates a VXLAN device, optionally as a port of a bridge.
    fn tunnel(master: Option<IfName>) -> Step {
        let (vni, local) = (1_u32.try_into().unwrap(), "192.0.2.1".parse().unwrap());
        Step::Create {
            row: Row::Link(Link {
                name: "tartan.1".parse().unwrap(),
                kind: LinkKind::Vxlan { vni, local, port: 8472 },
                mac: Mac::from_bytes([2, 0, 0, 0, 0, 1]),
                mtu: Mtu::IPV6_MIN,
                up: true,
                master,
                hairpin_nat: false,
                in_segment: false,
                gso_max_size: None,
                alias: "tartan network default".into(),
                peer: None,
            }),
        }
    }

    #[test]
    fn vxlan_errors_name_the_missing_module_or_busy_port() {
        let no_module = Refused { errno: libc::EOPNOTSUPP, text: UNKNOWN_KIND.into() };
        for step in [tunnel(None), tunnel(Some("tartan0".parse().unwrap()))] {
            assert_eq!(step_error(&step, no_module.clone()), StepError::NoModule { module: "vxlan" });
            assert_eq!(step_error(&step, Refused::from_errno(libc::EADDRINUSE)), StepError::PortTaken);
        }
    }

    #[test]
    fn only_ipv6_sysctls_need_ipv6() {
        let link: IfName = "tartan.1".parse().unwrap();
        for (key, expected) in [
            (SysctlKey::Ipv4Forward, false),
            (SysctlKey::LinkForward(link.clone()), false),
            (SysctlKey::Ipv6Forward, true),
            (SysctlKey::DisableIpv6(link), true),
        ] {
            let step = Step::Create { row: Row::Sysctl(Sysctl { key, value: 1 }) };
            assert_eq!(needs_ipv6(&step), expected, "{step}");
        }
    }
}

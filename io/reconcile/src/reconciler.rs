//! The reconciliation loop: receives kernel notifications, compares observed with desired state, and fixes differences.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use tartan_dataplane::policy::PolicyKey;
use tartan_dataplane::{
    KernelState, Key, LinkKind, NetnsRole, Notice, Row, Rows, Step, StepError, SysctlKey, diff, diff_keys,
    guard,
};
use tartan_kernel::KernelError;
use tartan_model::IfName;
use tracing::{debug, info, warn};

use crate::Dataplane;
use crate::desired::DesiredState;
use crate::limiter::ResyncLimiter;

/// Maximum number of compare-and-apply rounds in one call. Two are enough from any starting state (a property of
/// `tartan-dataplane`). The third allows for concurrent changes to the kernel.
const MAX_ROUNDS: usize = 3;
/// Maximum number of lines about repairs that are logged in [`REPAIR_LOG_PERIOD`].
const MAX_REPAIR_LINES: u32 = 30;
const REPAIR_LOG_PERIOD: Duration = Duration::from_secs(60);

/// Controls whether leftovers are removed now: the links and neighbor entries of deleted pods, and unused policy
/// definitions. Each removal waits for an RCU grace period, about 20 ms, which the objects of one batch share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sweep {
    /// Keeps leftovers until a later call passes [`Sweep::Now`].
    Later,
    /// Removes all leftovers in one batch.
    Now,
}

/// A desired kernel object that is missing or differs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutOfSync {
    pub row: Row,
    /// The reason why the kernel object could not be applied, if it is known.
    pub reason: Option<String>,
}

/// Statistics since the reconciler was created.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Counters {
    /// The number of objects that were repaired after another process changed them, by kind of object.
    pub repairs: BTreeMap<&'static str, u64>,
    /// The number of failed steps and failed reads.
    pub errors: u64,
    /// The number of notifications received.
    pub notices: u64,
    /// The number of times that notifications were lost.
    pub lost: u64,
}

/// Holds the desired and the observed kernel state, and applies the difference. `S` is the scope: the owner of a group
/// of desired kernel objects.
pub struct Reconciler<S> {
    role: NetnsRole,
    desired: DesiredState<S>,
    observed: KernelState,
    /// The kernel objects whose desired or observed state changed since they were last compared.
    dirty: BTreeSet<Key>,
    /// The error message for each kernel object whose last change failed.
    failed: BTreeMap<Key, String>,
    /// The errors that were already logged for the keys in this round, so that they are not logged twice.
    last_logged: BTreeMap<Key, String>,
    /// Desired links that are missing and that the reconciler cannot create, such as a veth whose peer is unknown.
    missing_links: BTreeSet<Key>,
    /// True once the desired state is complete, so that kernel objects outside it may be removed.
    may_remove: bool,
    /// Schedules reading the routes when they may be stale.
    routes: ResyncLimiter,
    /// Schedules reading Tartan's nftables ruleset when it may be stale.
    ruleset: ResyncLimiter,
    /// Schedules reading the policy table when it may be stale.
    policy: ResyncLimiter,
    /// Schedules detecting the uplink when it may have changed.
    underlay: ResyncLimiter,
    /// Schedules reading the whole state, for example after notifications were lost.
    everything: ResyncLimiter,
    /// The kernel objects that another process changed since they were last compared.
    externally_changed: BTreeSet<Key>,
    counters: Counters,
    /// When the current period of logging repairs began, and the number of lines since.
    repair_lines: (Option<Instant>, u32),
}

impl<S: Ord + Clone> Reconciler<S> {
    /// Creates a reconciler. It does not access the kernel until it is first polled or run.
    pub fn new(role: NetnsRole) -> Self {
        Self {
            role,
            desired: DesiredState::new(),
            observed: KernelState::default(),
            dirty: BTreeSet::new(),
            failed: BTreeMap::new(),
            last_logged: BTreeMap::new(),
            missing_links: BTreeSet::new(),
            may_remove: false,
            routes: ResyncLimiter::with_burst(4),
            ruleset: ResyncLimiter::with_burst(4),
            policy: ResyncLimiter::with_burst(4),
            underlay: ResyncLimiter::with_burst(4),
            everything: ResyncLimiter::with_burst(1),
            externally_changed: BTreeSet::new(),
            counters: Counters::default(),
            repair_lines: (None, 0),
        }
        .with_pending_resync()
    }

    fn with_pending_resync(mut self) -> Self {
        self.everything.mark_stale_if(true);
        self
    }

    /// Returns the state that the kernel has reported.
    pub fn observed(&self) -> &KernelState {
        &self.observed
    }

    /// Allows the removal of kernel objects that are not desired. Call this once the desired state is
    /// complete.
    pub fn allow_removal(&mut self) {
        if !self.may_remove {
            self.may_remove = true;
            self.dirty.extend(self.observed.rows.keys().cloned());
        }
    }

    /// Replaces the desired kernel objects of one owner (`scope`). If several owners set the same key, the last one
    /// wins, and the object stays until all of them drop it.
    pub fn set_desired(&mut self, scope: &S, rows: Vec<Row>) {
        let changed = self.desired.replace(scope, rows, &self.observed.rows);
        for key in &changed {
            self.externally_changed.remove(key);
        }
        for key in changed.iter().filter(|key| self.desired.rows().get(key).is_none()) {
            self.failed.remove(key);
        }
        self.dirty.extend(changed);
    }

    /// Protects these links from removal even if they are not desired yet. Another thread creates them, so the kernel
    /// may report a link before it is added to the desired state.
    pub fn expect_links(&mut self, links: BTreeSet<IfName>) {
        self.dirty.extend(self.desired.expect(links));
    }

    /// Clears the whole desired state. The next run with [`Sweep::Now`] removes all of Tartan's kernel objects.
    pub fn clear_desired(&mut self) {
        self.failed.clear();
        self.missing_links.clear();
        self.dirty.extend(self.desired.clear());
        self.may_remove = true;
        self.dirty.extend(self.observed.rows.keys().cloned());
    }

    /// Applies the desired state to the kernel. Failed steps are recorded, and do not stop the other steps.
    ///
    /// # Errors
    /// Fails if the kernel cannot be read. The desired state is kept, and a later call retries the read.
    pub fn reconcile(
        &mut self,
        kernel: &mut impl Dataplane,
        sweep: Sweep,
        now: Instant,
    ) -> Result<(), KernelError> {
        for round in 0..MAX_ROUNDS {
            self.receive_events(kernel, round == 0, now)?;
            let steps = self.plan_dirty(sweep);
            if steps.is_empty() {
                // After a start, this set has every row. Only a change of a link can explain a later failure.
                self.externally_changed
                    .retain(|key| matches!(key, Key::Link(_) | Key::Address(..)) || self.dirty.contains(key));
                // Do not poll again. Later notifications must stay queued so that they wake the caller.
                return Ok(());
            }
            self.apply_steps(kernel, &steps);
            // The next notifications are caused by the steps that were just applied.
            self.externally_changed.clear();
        }
        let received = self.receive_events(kernel, false, now);
        self.externally_changed.clear();
        received
    }

    /// Returns the statistics since the reconciler was created.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Updates the observed state from the kernel's notifications. Where they are not sufficient, reads the state
    /// again, as often as a [`ResyncLimiter`] allows. Until that read, the state reflects the notifications that did
    /// arrive.
    ///
    /// # Errors
    /// Fails if the kernel cannot be read.
    pub fn poll_events(&mut self, kernel: &mut impl Dataplane, now: Instant) -> Result<(), KernelError> {
        self.receive_events(kernel, true, now)
    }

    /// Processes pending notifications. `external` is true if none of them can result from the reconciler's own steps.
    fn receive_events(
        &mut self,
        kernel: &mut impl Dataplane,
        external: bool,
        now: Instant,
    ) -> Result<(), KernelError> {
        let notices = kernel.poll_events();
        self.counters.notices += notices.rows.len() as u64;
        self.counters.lost += u64::from(notices.lost);
        self.routes.mark_stale_if(notices.routes_stale);
        self.ruleset.mark_stale_if(notices.ruleset_stale);
        self.policy.mark_stale_if(notices.policy_stale);
        self.underlay.mark_stale_if(notices.underlay);
        self.everything.mark_stale_if(notices.lost);
        if self.everything.take(now) {
            return self.read_all(kernel).inspect_err(|_| {
                self.counters.errors += 1;
                self.everything.failed(now);
            });
        }
        let mut policy_keys = Vec::new();
        for notice in notices.rows {
            let key = notice.key();
            let (is_foreign, is_gone) =
                (matches!(notice, Notice::Foreign(..)), matches!(notice, Notice::Gone(_)));
            let is_changed = self.observed.observe(notice);
            if is_changed && !is_gone && matches!(key, Key::Policy(_)) {
                // A start reports up to hundreds of thousands of these rows. If short-lived allocations alternated with
                // those of the observed rows, the allocator could not return their memory.
                self.observed.rows.share(&key, self.desired.rows());
                policy_keys.push(key);
            } else if is_changed {
                self.externally_changed.insert(key.clone());
                self.note_change(key);
            } else if let (Key::Link(name), true) = (&key, is_foreign) {
                self.retry_routes_via(name);
            } else if is_gone {
                // The kernel deletes an IPv4 route when the link of any of its next hops is deleted.
                if let Key::Link(name) = &key
                    && self.desired.rows().get(&key).is_none()
                {
                    self.retry_routes_via(name);
                }
                // The reconciler's own steps only get here by rolling back a half-created link, which must not trigger
                // a retry. A removed address is always another process's change.
                if external || matches!(key, Key::Address(..)) {
                    self.retry_blocked_by(&key);
                }
            }
        }
        for key in policy_keys {
            self.externally_changed.insert(key.clone());
            self.note_change(key);
        }
        // A read can fail because another process keeps changing the table. That must not prevent the other reads.
        if self.routes.take(now) {
            match self.routes.record_read("the routes", kernel.read_routes(), now) {
                Some(found) => self.replace_table(found, |row| matches!(row, Row::Route(_))),
                None => self.counters.errors += 1,
            }
        }
        if self.ruleset.take(now) {
            match self.ruleset.record_read("tartan's nftables rules", kernel.read_ruleset(), now) {
                Some(found) => {
                    self.replace_table(found, |row| matches!(row, Row::Ruleset(_) | Row::Element(_)))
                }
                None => self.counters.errors += 1,
            }
        }
        if self.policy.take(now) {
            match self.policy.record_read("tartan's policy table", kernel.read_policy(), now) {
                Some(found) => self.replace_table(found, |row| matches!(row, Row::Policy(_))),
                None => self.counters.errors += 1,
            }
        }
        Ok(())
    }

    /// Returns true if the underlay may have changed and the rate limit allows checking it now. Clears the flag.
    pub fn take_underlay_changed(&mut self, now: Instant) -> bool {
        self.underlay.take(now)
    }

    /// Schedules another check of the underlay after a failed one.
    pub fn retry_underlay(&mut self, now: Instant) {
        self.underlay.failed(now);
    }

    /// Makes the next [`Reconciler::poll_events`] read stale state regardless of the rate limit. Use this when a client
    /// is waiting for a response.
    pub fn resync_without_delay(&mut self) {
        self.routes.skip_delay();
        self.ruleset.skip_delay();
        self.policy.skip_delay();
        self.everything.skip_delay();
    }

    /// Returns true if all observed state may be stale, because a full read is pending, as it is after lost
    /// notifications.
    pub fn is_stale(&self) -> bool {
        self.everything.due().is_some()
    }

    /// Returns the time at which the next read of stale state is due.
    pub fn deadline(&self) -> Option<Instant> {
        [&self.everything, &self.routes, &self.ruleset, &self.policy, &self.underlay]
            .into_iter()
            .filter_map(ResyncLimiter::due)
            .min()
    }

    /// Returns true if work is pending for which no kernel notification will wake the caller.
    pub fn has_work(&self) -> bool {
        self.dirty.iter().any(|key| self.may_remove && !self.is_leftover(key))
    }

    /// Returns the owners whose desired link has disappeared since the last call and that the reconciler cannot
    /// recreate, such as a veth whose peer is unknown.
    pub fn take_missing_links(&mut self) -> Vec<S> {
        let mut gone = mem::take(&mut self.missing_links);
        gone.retain(|key| self.observed.rows.get(key).is_none());
        self.desired.owners(&gone).into_values().cloned().collect()
    }

    /// Returns an error message for each kernel object that could not be removed.
    pub fn failed_removals(&self) -> impl Iterator<Item = String> + '_ {
        let unwanted = self.failed.iter().filter(|(key, _)| self.desired.rows().get(key).is_none());
        unwanted.filter_map(|(key, reason)| {
            Some(format!("cannot remove {}: {reason}", self.observed.rows.get(key)?))
        })
    }

    /// Reads the desired sysctls again, because they can change without a notification.
    pub fn read_sysctls(&mut self, kernel: &mut impl Dataplane) {
        self.refresh_sysctls(kernel, self.desired.rows().iter().filter_map(sysctl_key).collect());
    }

    fn refresh_sysctls(&mut self, kernel: &mut impl Dataplane, settings: Vec<SysctlKey>) {
        for key in settings {
            if let Some(row) = kernel.read_sysctl(&key)
                && self.observed.observe(Notice::Present(row.clone()))
            {
                self.note_change(row.key());
            }
        }
    }

    /// Makes [`Reconciler::reconcile`] read the whole state and retry failed steps, as soon as the rate limit allows.
    pub fn request_full_resync(&mut self) {
        self.everything.mark_stale_if(true);
    }

    /// Makes the next [`Reconciler::reconcile`] retry the failed steps.
    pub fn retry(&mut self) {
        self.dirty.extend(self.failed.keys().cloned());
    }

    /// Returns true if a step has failed and has not succeeded since.
    pub fn has_failed(&self) -> bool {
        !self.failed.is_empty()
    }

    /// Returns true if leftovers are waiting to be removed in a batch.
    pub fn has_leftovers(&self) -> bool {
        self.may_remove && self.dirty.iter().any(|key| self.is_leftover(key))
    }

    /// Returns the desired kernel objects of one owner.
    pub fn desired<'a>(&'a self, scope: &S) -> impl Iterator<Item = &'a Row> {
        self.desired.rows_of(scope)
    }

    /// Returns one owner's desired kernel objects that are missing or differ.
    pub fn out_of_sync(&self, scope: &S) -> Vec<OutOfSync> {
        let is_out_of_sync = |row: &&Row| !is_settled(self.desired.rows(), &self.observed, &row.key());
        self.desired.rows_of(scope).filter(is_out_of_sync).map(|row| self.out_of_sync_row(row)).collect()
    }

    /// Returns all desired kernel objects that are missing or differ.
    pub fn all_out_of_sync(&self) -> impl Iterator<Item = OutOfSync> + '_ {
        let missing = self.desired.rows().missing_from(&self.observed.rows);
        missing.filter(|row| !self.observed.has(row)).map(|row| self.out_of_sync_row(row))
    }

    /// Returns all desired kernel objects that are missing or differ, each with one of its owners.
    pub fn all_out_of_sync_by_scope(&self) -> Vec<(&S, OutOfSync)> {
        let missing: BTreeMap<Key, OutOfSync> =
            self.all_out_of_sync().map(|missing| (missing.row.key(), missing)).collect();
        let keys = missing.keys().cloned().collect();
        let owners = self.desired.owners(&keys);
        missing.into_iter().filter_map(|(key, missing)| Some((*owners.get(&key)?, missing))).collect()
    }

    /// Returns the steps that would be applied if `want` were the desired state, without applying them.
    pub fn plan(&self, want: &Rows) -> Vec<Step> {
        let may_remove = |step: &Step| self.may_remove && !self.desired.is_only_expected(&step.key());
        // Unused policy definitions have no effect, and disappear with the next sweep.
        let is_unused = |step: &Step| matches!(step, Step::Remove { row: row @ Row::Policy(_) } if self.is_leftover(&row.key()));
        let steps = diff(want, &self.observed).into_iter().filter(|step| !is_unused(step));
        let steps = steps.filter(|step| !matches!(step, Step::Remove { .. }) || may_remove(step));
        guard(steps.collect(), &self.observed, &self.role).0
    }

    fn out_of_sync_row(&self, row: &Row) -> OutOfSync {
        OutOfSync { row: row.clone(), reason: self.failed.get(&row.key()).cloned() }
    }

    fn plan_dirty(&mut self, sweep: Sweep) -> Vec<Step> {
        let mut dirty = mem::take(&mut self.dirty);
        dirty.retain(|key| !self.desired.is_only_expected(key));
        // Retry failed policy objects with every policy or link change. A new policy generation makes the kernel
        // evaluate established connections again, which needs the current rules. A new link must not be opened without
        // its policies.
        let is_policy = |key: &&Key| matches!(key, Key::Policy(_));
        if dirty.iter().any(|key| matches!(key, Key::Policy(_) | Key::Link(_))) {
            dirty.extend(self.failed.keys().filter(is_policy).cloned());
        }
        let (leftover, keys): (BTreeSet<Key>, BTreeSet<Key>) =
            dirty.into_iter().partition(|key| sweep == Sweep::Later && self.is_leftover(key));
        let missing_links: Vec<Key> = keys.iter().filter(|key| self.is_missing_link(key)).cloned().collect();
        // The caller recreates these missing links, so count the repairs here.
        let lost = missing_links.iter().filter(|key| self.externally_changed.contains(key)).count();
        if lost > 0 {
            *self.counters.repairs.entry("link").or_default() += lost as u64;
        }
        self.missing_links.extend(missing_links);
        for key in &keys {
            self.observed.rows.share(key, self.desired.rows());
        }
        let mut steps = diff_keys(self.desired.rows(), &self.observed, &keys);
        if !self.may_remove {
            steps.retain(|step| self.is_replacement(step));
        }
        self.dirty = leftover;
        let before: BTreeMap<Key, String> =
            keys.iter().filter_map(|key| self.failed.remove_entry(key)).collect();
        let (steps, refused) = guard(steps, &self.observed, &self.role);
        self.last_logged = before;
        for refusal in refused {
            self.fail(&refusal.step, refusal.reason.to_string());
        }
        steps
    }

    /// Returns true unless the step removes a kernel object permanently. Removing one in order to recreate it is safe.
    fn is_replacement(&self, step: &Step) -> bool {
        !matches!(step, Step::Remove { .. }) || self.desired.rows().get(&step.key()).is_some()
    }

    /// Returns true if the key is a harmless leftover: a deleted pod's veth or its neighbor entry on a bridge, or a
    /// policy definition that nothing uses any more.
    fn is_leftover(&self, key: &Key) -> bool {
        let (link, kind) = match key {
            Key::Policy(policy) => {
                let is_desired = |key| self.desired.rows().policy(key).is_some();
                return policy.definition().is_some_and(|it| !is_desired(it) && is_desired(PolicyKey::Table))
                    && self.observed.rows.get(key).is_some();
            }
            Key::Link(name) => (name, LinkKind::Veth),
            Key::Neighbor(bridge, _) => (bridge, LinkKind::Bridge),
            _ => return false,
        };
        let is_of_pod = self.observed.rows.link(link).is_some_and(|link| link.kind == kind);
        is_of_pod && self.desired.rows().get(key).is_none()
    }

    fn is_missing_link(&self, key: &Key) -> bool {
        matches!(self.desired.rows().get(key), Some(Row::Link(link)) if !link.can_be_created())
            && self.observed.rows.get(key).is_none()
    }

    fn apply_steps(&mut self, kernel: &mut impl Dataplane, steps: &[Step]) {
        for step in steps {
            debug!("{step}");
        }
        let outcomes = kernel.apply(steps);
        let (mut policy_failed, mut restored) = (false, Vec::new());
        for (step, outcome) in steps.iter().zip(outcomes) {
            let key = step.key();
            if let Key::Sysctl(sysctl) = &key {
                // The kernel sends no notification for sysctls, so read the value back.
                if let Some(row) = kernel.read_sysctl(sysctl) {
                    self.observed.rows.insert(row);
                }
            }
            if let Err(error) = outcome {
                // Policy steps fail together, so only the first failure is reported.
                if matches!(key, Key::Policy(_)) && mem::replace(&mut policy_failed, true) {
                    debug!("failed: {step}: {error}");
                    self.failed.insert(key, error.to_string());
                    continue;
                }
                // A link that is being deleted is first reported as down, and then its routes and addresses as gone,
                // possibly in separate rounds. So do not warn yet. If the failure persists, the next attempt records a
                // different reason and logs it.
                let is_link_changing =
                    self.externally_changed.iter().any(|key| matches!(key, Key::Link(_) | Key::Address(..)))
                        || self.externally_changed.contains(&key);
                if is_link_changing && matches!(error, StepError::Gone | StepError::NoLink) {
                    debug!("failed: {step}: {error}");
                    self.counters.errors += 1;
                    self.failed.insert(key, "another program is removing its interface".into());
                    continue;
                }
                self.fail(step, error.to_string());
                self.refresh_link_sysctls(kernel, step);
            } else {
                let follows_host =
                    matches!(step, Step::Change { from: Row::Ruleset(it), .. } if it.is_outdated);
                if self.externally_changed.contains(&key) && !follows_host {
                    *self.counters.repairs.entry(key.table()).or_default() += 1;
                    // The kernel itself adds a link-local IPv6 address to a new link, so its removal is not logged.
                    let is_automatic = matches!(step, Step::Remove { row: Row::Address(row) }
                        if matches!(row.address.address(), IpAddr::V6(address) if address.is_unicast_link_local()));
                    restored.extend((!is_automatic).then_some(step));
                }
                // A step can succeed without having an effect, so compare the kernel object again in the next round.
                self.dirty.insert(key);
            }
        }
        self.log_repairs(&restored);
    }

    /// Logs the repairs of another program's changes in one line. Lines beyond the rate limit go to the debug level.
    fn log_repairs(&mut self, steps: &[&Step]) {
        let Some(first) = steps.iter().find(|step| matches!(step.key(), Key::Link(_))).or(steps.first())
        else {
            return;
        };
        let what = match first {
            Step::Create { row } => format!("restored {row}, which another program had removed"),
            Step::Change { to, .. } => format!("restored {to}, which another program had changed"),
            Step::Remove { row } => format!("removed {row}, which another program had added"),
        };
        let more =
            if steps.len() > 1 { format!("; and {} more repairs", steps.len() - 1) } else { String::new() };
        let (start, lines) = &mut self.repair_lines;
        if start.is_none_or(|start| start.elapsed() >= REPAIR_LOG_PERIOD) {
            (*start, *lines) = (Some(Instant::now()), 0);
        }
        *lines = lines.saturating_add(1);
        if *lines <= MAX_REPAIR_LINES { info!("{what}{more}") } else { debug!("{what}{more}") }
    }

    /// Reads the sysctls of a failed step's links again, because one of them may have caused the failure. For example,
    /// the kernel sends no notification when IPv6 is disabled on a link.
    fn refresh_link_sysctls(&mut self, kernel: &mut impl Dataplane, step: &Step) {
        let (Step::Create { row } | Step::Change { to: row, .. } | Step::Remove { row }) = step;
        let on = row.links().flat_map(|link| self.desired.keys_on(link));
        self.refresh_sysctls(
            kernel,
            on.filter_map(|key| if let Key::Sysctl(key) = key { Some(key.clone()) } else { None }).collect(),
        );
    }

    /// Records a failed step. Logs a warning, unless the previous attempt failed for the same reason.
    fn fail(&mut self, step: &Step, reason: String) {
        let key = step.key();
        self.counters.errors += 1;
        if self.last_logged.get(&key) == Some(&reason) {
            debug!("failed again: {step}: {reason}");
        } else {
            warn!("failed: {step}: {reason}");
        }
        self.failed.insert(key, reason);
    }

    /// Schedules a changed kernel object and its dependents for comparison. Objects depend on their link and its
    /// sysctls, set elements on the ruleset, policy objects on the policy table, and peer addresses on their set.
    fn note_change(&mut self, key: Key) {
        let link = match &key {
            Key::Ruleset => {
                self.dirty
                    .extend(self.desired.rows().keys().filter(|key| matches!(key, Key::Element(_))).cloned());
                None
            }
            // Only a deletion affects dependent objects. While the table or set exists, its contents are reported
            // individually.
            Key::Policy(gone) if self.observed.rows.get(&key).is_none() => {
                let desired = self.desired.rows();
                match gone {
                    PolicyKey::Table => self.dirty.extend(desired.policy_keys().cloned()),
                    PolicyKey::PeerSet(id) => self.dirty.extend(desired.peer_set_entry_keys(*id).cloned()),
                    _ => {}
                }
                None
            }
            Key::Link(name) => Some(name),
            Key::Sysctl(key) => key.managed_link(),
            _ => None,
        };
        if let Some(name) = link {
            let on = self
                .desired
                .keys_on(name)
                .filter(|key| !is_settled(self.desired.rows(), &self.observed, key));
            self.dirty.extend(on.cloned());
        }
        self.dirty.insert(key);
    }

    /// Retries Tartan's routes via a foreign link, after that link has appeared, come up or disappeared.
    fn retry_routes_via(&mut self, link: &IfName) {
        let on =
            self.desired.keys_on(link).filter(|key| !is_settled(self.desired.rows(), &self.observed, key));
        self.dirty.extend(on.cloned());
    }

    /// Retries the failed changes that another program's removed object may have blocked: the object with the same key,
    /// and the same address on the same link with any prefix length, because IPv6 allows an address only once per link.
    fn retry_blocked_by(&mut self, gone: &Key) {
        let blocked: Vec<Key> = match gone {
            Key::Address(link, theirs) => {
                let is_same = |key: &&Key| matches!(key, Key::Address(on, ours) if on == link && ours.address() == theirs.address());
                self.failed.keys().filter(is_same).cloned().collect()
            }
            // Another program's route is only reported when it replaces a route, so nothing was unblocked.
            Key::Route(..) => return,
            _ if self.failed.contains_key(gone) => vec![gone.clone()],
            _ => return,
        };
        blocked.into_iter().for_each(|key| self.note_change(key));
    }

    fn read_all(&mut self, kernel: &mut impl Dataplane) -> Result<(), KernelError> {
        let sysctls: Vec<SysctlKey> = self.desired.rows().iter().filter_map(sysctl_key).collect();
        self.observed = kernel.read(&sysctls)?;
        self.routes.mark_current();
        self.ruleset.mark_current();
        self.policy.mark_current();
        self.underlay.mark_stale_if(true);
        self.dirty.extend(self.desired.rows().keys().cloned());
        self.dirty.extend(self.observed.rows.keys().cloned());
        Ok(())
    }

    /// Replaces the observed kernel objects that `is_of_table` selects with `found`, and marks changed ones as dirty.
    fn replace_table(&mut self, found: Vec<Row>, is_of_table: impl Fn(&Row) -> bool) {
        let found = Rows::from_iter(found);
        let old = self.observed.rows.iter().filter(|row| is_of_table(row)).map(Row::key);
        let gone: Vec<Key> = old.filter(|key| found.get(key).is_none()).collect();
        for key in gone {
            self.observed.rows.remove(&key);
            self.externally_changed.insert(key.clone());
            self.note_change(key);
        }
        for row in found.iter() {
            if self.observed.rows.get(&row.key()) != Some(row) {
                self.externally_changed.insert(row.key());
                self.dirty.insert(row.key());
                self.observed.rows.insert(row.clone());
            }
        }
    }
}

fn is_settled(want: &Rows, have: &KernelState, key: &Key) -> bool {
    want.get(key).zip(have.rows.get(key)).is_some_and(|(want, found)| want.matches(found))
}

fn sysctl_key(row: &Row) -> Option<SysctlKey> {
    match row {
        Row::Sysctl(sysctl) => Some(sysctl.key.clone()),
        _ => None,
    }
}

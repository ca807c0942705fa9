//! Learns the addresses that pods look up, for rules by DNS name and for the flow log.
//! docs/decisions/0042-dns-answers-are-held-in-a-queue.md explains the design.

mod capture;
mod learner;
mod misses;
mod saved;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tartan_dataplane::nftables::TableId;
use tartan_dataplane::{Denial, Row, lookups};
use tartan_decide::{LookupHandle, Scope, Update, World, query};
use tartan_kernel::nft::TemporaryTable;
use tartan_kernel::{Kernel, Messenger};
use tartan_lookups::{ClientSettings, LookupTable};
use tartan_model::{Code, NetworkName};
use tartan_reconcile::OutOfSync;
use tracing::warn;

use crate::kernel::{KernelSync, Needs, NodeKernel};
use crate::monitor::{Conditions, Context, Monitored, Samples};
use crate::state::NodeState;
use capture::Capture;
use learner::{Learner, now_ms};
use misses::{MissReason, Misses};
use saved::SavedLookups;

/// Delay before a failed start is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between checks of the table, on kernels that let other programs delete it.
const TABLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a missed or untrusted answer is reported.
const WARNING_TIME_MS: u64 = 600_000;

#[derive(Default)]
pub(crate) struct Lookups {
    /// `None` in a simulated agent, and if the learner could not start.
    learner: Option<(Arc<Learner>, SavedLookups)>,
    capture: Option<Capture>,
    /// Why answers cannot be read or held.
    failure: Option<String>,
    retry_at: Option<Instant>,
    table_check_at: Option<Instant>,
    has_rules: bool,
    /// The networks' settings when all pods were last passed to the learner. `None` if all must be passed again.
    defaults: Option<BTreeMap<NetworkName, ClientSettings>>,
    /// The policy table that has all learned addresses.
    policy_table: u64,
    /// The version of the lookups that the flow log has seen.
    version: u64,
    misses: Misses,
}

impl Lookups {
    /// Takes over the previous agent's lookups. Call this before any pod is added, so that no pod inherits another pod's lookups.
    pub(crate) fn start(kernel: &mut Kernel, state: &mut NodeState, file: PathBuf) -> Lookups {
        TemporaryTable::remove_stale(TableId::inet(lookups::TABLE));
        let saved = SavedLookups(file);
        let mut restore = || {
            let messenger = Messenger::open()?;
            // `settle` removes the elements that cannot be read now.
            let elements = tartan_kernel::learned_addresses(kernel).unwrap_or_default();
            let clients = query::lookup_clients(state.world());
            let table = LookupTable::restore(clients, saved.load(), elements, now_ms(), &mut |message| {
                messenger.send(message);
            });
            anyhow::Ok(Arc::new(Learner::new(table, messenger)))
        };
        match restore() {
            Ok(learner) => {
                state.apply(Update::Lookups(LookupHandle(Some(learner.clone()))));
                Lookups { learner: Some((learner, saved)), ..Lookups::default() }
            }
            Err(error) => {
                warn!("pods' DNS lookups are not read: {error:#}");
                // Nothing would expire the previous agent's addresses.
                tartan_kernel::clear_learned_addresses(kernel);
                Lookups { failure: Some(format!("{error:#}")), ..Lookups::default() }
            }
        }
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.retry_at.into_iter().chain(self.table_check_at).min()
    }

    /// Ends the capture if another program has deleted its table, so that it starts again.
    fn check_table(&mut self, now: Instant) {
        if self.table_check_at.take_if(|at| now >= *at).is_none() {
            return;
        }
        let Some(capture) = &mut self.capture else { return };
        if capture.table.is_lost() {
            self.capture = None;
            self.retry_at = Some(now);
        } else {
            self.table_check_at = Some(now + TABLE_CHECK_INTERVAL);
        }
    }

    /// Follows changes of pods and rules. Call this before the kernel changes, so that a new rule finds its addresses.
    pub(crate) fn prepare(&mut self, dirty: &BTreeSet<Scope>, world: &World, now: Instant) {
        let is_relevant = |scope: &Scope| {
            matches!(scope, Scope::Node | Scope::Network(_) | Scope::Endpoint(_) | Scope::PeerSet(_))
        };
        self.check_table(now);
        let is_retry = self.retry_at.take_if(|at| now >= *at).is_some();
        if !is_retry && !dirty.iter().any(is_relevant) {
            return;
        }
        let defaults = Some(query::lookup_defaults(world));
        let changed =
            if defaults == self.defaults { query::changed_lookup_clients(world, dirty) } else { None };
        self.defaults = defaults;
        let mut is_partial = changed.is_some();
        let mut clients = changed.unwrap_or_else(|| query::lookup_clients(world));
        self.has_rules =
            is_partial && self.has_rules || clients.values().any(|client| !client.sets.is_empty());
        let Some((learner, saved)) = self.learner.clone() else { return };
        if world.local.in_sync() && self.retry_at.is_none() {
            let failure = self.capture(&learner, saved, world).err().map(|error| format!("{error:#}"));
            if let Some(message) = &failure {
                if failure != self.failure {
                    warn!("pods' DNS answers are not read: {message}");
                }
                self.retry_at = Some(now + RETRY_INTERVAL);
            }
            self.failure = failure;
            if self.capture.as_ref().is_some_and(|capture| !capture.table.is_owned()) {
                self.table_check_at.get_or_insert(now + TABLE_CHECK_INTERVAL);
            }
        }
        // Without the queue, a first connection would pass or fail by chance.
        if self.failure.is_some() {
            clients = query::lookup_clients(world);
            is_partial = false;
            self.defaults = None;
            for client in clients.values_mut() {
                client.sets.clear();
            }
        }
        let mut state = learner.lock_current();
        state.failure = self.failure_of_rules();
        // The policy table may not exist yet. `settle` then sends the addresses again.
        let refused = state.refused;
        let apply = if is_partial { LookupTable::update } else { LookupTable::configure };
        state.change(|table, now, send| apply(table, clients, now, send));
        state.refused = refused;
    }

    fn capture(&mut self, learner: &Arc<Learner>, saved: SavedLookups, world: &World) -> anyhow::Result<()> {
        if !self.has_rules && query::logged_ranges(world).is_err() {
            self.capture = None;
            return Ok(());
        }
        let capture = match &mut self.capture {
            Some(capture) => capture,
            None => self.capture.insert(Capture::start(learner, saved)?),
        };
        if self.has_rules {
            return capture.hold(learner);
        }
        capture.stop_holding();
        Ok(())
    }

    /// Repairs the addresses of a policy table that was just created or replaced. Call this after the kernel has changed.
    pub(crate) fn settle<K: NodeKernel>(&mut self, sync: &mut KernelSync<K>) {
        let Some((learner, _)) = &self.learner else { return };
        let has_former_rules = learner.lock().table.has_former_rules();
        let is_policy = |(_, missing): &(_, OutOfSync)| matches!(missing.row, Row::Policy(_));
        let keeps_former_rules = has_former_rules && sync.view().all_out_of_sync().iter().any(is_policy);
        learner.lock().table.keeps_former_rules = keeps_former_rules;
        if let Some(kernel) = sync.kernel().real()
            && tartan_kernel::policy_table_version(kernel) != self.policy_table
            && let Ok(found) = tartan_kernel::learned_addresses(kernel)
        {
            self.policy_table = tartan_kernel::policy_table_version(kernel);
            learner.lock().change(|table, _, send| table.repair(&found, send));
        }
    }

    pub(crate) fn note_denials(&self, denials: &[Denial]) {
        let Some((learner, _)) = &self.learner else { return };
        for denial in denials.iter().filter(|_| self.has_rules) {
            learner.lock().table.note_denial(denial.source, denial.destination, now_ms());
        }
    }

    /// Returns true if an address has got or lost a name since the last call.
    pub(crate) fn take_changed(&mut self) -> bool {
        let Some((learner, _)) = &self.learner else { return false };
        if self.capture.is_none() {
            return false;
        }
        let seen = self.version;
        self.version = learner.lock_current().table.counters().version;
        self.version != seen
    }

    /// Reads the counters of missed answers, if a query needs them.
    pub(crate) fn refresh(&mut self, needs: Needs) {
        let Some((learner, _)) = &self.learner else { return };
        let Some(capture) = &mut self.capture else { return };
        if !needs.kernel && !needs.denials {
            return;
        }
        let skipped = capture.skipped();
        let state = learner.lock();
        let counters = state.table.counters();
        let lost_copies = state.copies.as_ref().map_or(0, |copies| copies.lost());
        for reason in MissReason::ALL {
            let count = match reason {
                MissReason::Rate => skipped + counters.over_budget,
                MissReason::Buffer => state.not_held + lost_copies,
                MissReason::Evicted => counters.evicted,
                MissReason::Refused => state.refused,
                MissReason::Reset => counters.reset,
            };
            self.misses.record(reason, count, now_ms());
        }
    }

    fn failure_of_rules(&self) -> Option<String> {
        if !self.has_rules {
            return None;
        }
        let failure = self.failure.as_ref()?;
        Some(format!(
            "rules by DNS name deny new addresses, because the agent cannot hold DNS answers: {failure}"
        ))
    }
}

/// Describes the latest denial of an expired address, if it is recent and the address is still expired.
fn expired_lookup(table: &LookupTable, world: &World) -> Option<String> {
    let (time, client, server) = table.counters().expired?;
    let lookups = table.of_address(client, server, now_ms());
    if now_ms() >= time + WARNING_TIME_MS || lookups.iter().any(|lookup| !lookup.is_expired) {
        return None;
    }
    let pod = query::local_pod_at(world, client)?;
    let name = lookups.first()?.names.first()?;
    Some(format!(
        "pod {pod} was denied {name} ({server}), because its lookup has expired; set spec.lookupRenewal to true, or raise \
         spec.lookupGraceSeconds"
    ))
}

impl Monitored for Lookups {
    fn conditions(&self, Context { world, .. }: &Context<'_>, out: &mut Conditions) {
        out.add_each(Code::DnsAnswersNotHeld, self.failure_of_rules());
        if !self.has_rules {
            if let Some(failure) = &self.failure
                && query::logged_ranges(world).is_ok()
            {
                out.add(Code::DnsAnswersMissed, format!("the flow log shows no DNS names: {failure}"));
            }
            return;
        }
        let Some((learner, _)) = &self.learner else { return };
        let is_recent = |time: u64| now_ms() < time + WARNING_TIME_MS;
        for reason in MissReason::ALL {
            if self.misses.grown_at_ms(reason).is_some_and(is_recent) {
                let cause = reason.description();
                out.add(
                    Code::DnsAnswersMissed,
                    format!("rules by DNS name may have denied allowed connections: {cause}"),
                );
            }
        }
        out.add_each(Code::DnsLookupExpired, expired_lookup(&learner.lock().table, world));
        let untrusted = learner.lock().table.counters().untrusted;
        if let Some((time, client, resolver)) = untrusted
            && is_recent(time)
            && let Some(pod) = query::local_pod_at(world, client)
            && query::lookup_clients(world)
                .get(&client)
                .is_some_and(|it| !it.trusted_resolvers.contains(&resolver))
        {
            let message = format!(
                "pod {pod} has looked up an allowed name at {resolver}, whose answers do not count; if that is your DNS \
                 server, list it with the others in spec.trustedResolvers"
            );
            out.add(Code::DnsResolverNotTrusted, message);
        }
    }

    fn metrics(&self, _: &Context<'_>, out: &mut Samples) {
        let mut answers = 0;
        let mut size = 0;
        if let Some((learner, _)) = &self.learner {
            let state = learner.lock();
            answers = state.table.counters().answers;
            size = state.table.size();
        }
        out.counter("lookup_answers", "DNS answers with addresses that pods have received", &[], answers);
        out.gauge("lookup_addresses", "Addresses that the agent remembers from pods' DNS lookups", &[], size);
        for reason in MissReason::ALL {
            out.counter(
                "lookup_missed",
                "DNS packets and addresses that the agent has missed",
                &[("reason", &reason.label())],
                self.misses.count(reason),
            );
        }
    }
}

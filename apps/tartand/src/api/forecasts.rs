//! Answers expensive queries that analyze all connections, such as `plan`, `lint` and `graph`. The event loop only
//! copies its state, and the API socket's thread does the computation.

use std::time::{Duration, Instant};

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use tartan_api::flows::{Evaluation, EvaluationQuery};
use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::{ConditionRow, EndingConnection, GraphEdge, GraphFocus, LintRow, Plan};
use tartan_dataplane::Connection;
use tartan_decide::{Forecast, Update, World, query};
use tartan_kernel::trim_heap;
use tartan_objects::object::{Object, PolicyObject, PolicyObjectKind};

use crate::api::{SocketApi, outages, references};
use crate::event::Inbox;
use crate::kernel::Needs;
use crate::query::View;
use crate::reply::failure;

/// Minimum interval between updates of the metric that counts the connections that staged policies would cut.
const COUNT_INTERVAL: Duration = Duration::from_secs(60);

impl SocketApi {
    /// Returns how applying these objects would change the kernel, verdicts and established connections.
    pub(super) fn plan(&self, mut objects: Vec<Object>) -> Result<Plan, Failure> {
        if objects.is_empty() {
            return self.answer(Needs::PLAN, move |view| view.plan(&objects));
        }
        if self.cluster.reports_own_pods() {
            self.drop_unchanged_services(&mut objects);
        }
        // `plan` must see the addresses and node ports that `apply` would assign.
        let unassigned = self.complete_services(&mut objects).err();
        let refusal = unassigned.or_else(|| references::check(self.cluster.as_ref(), &objects, &[]).err());
        let differing = self.differing(objects.clone());
        let (needs, members) = (Needs::PLAN.and(Needs::CONNECTIONS), self.members(None));
        let (plan, assumed, (before, connections)) = self.answer(needs, move |view| {
            let assumed = view.predict(&objects, members.as_ref())?;
            Ok((view.steps_to(&assumed.after), assumed, snapshot(view)))
        })?;
        let forecast = Forecast::new(&before, &assumed.after, &connections);
        let (mut outages, changes) = (outages::predict(&assumed), assumed.changes.clone());
        drop((before, assumed));
        trim_heap();
        let Forecast { verdicts, connections, skipped_groups: left_out, mut not_compared, warnings } =
            forecast;
        match refusal {
            Some(Failure { code: FailureCode::Invalid, message }) => outages.push(outages::refused(&message)),
            Some(Failure { message, .. }) => {
                not_compared.push(format!("whether `tartan apply` would succeed: {message}"))
            }
            None => {}
        }
        let objects = differing;
        Ok(Plan {
            verdicts,
            connections,
            left_out,
            not_compared,
            changes,
            outages,
            objects,
            warnings,
            ..plan
        })
    }

    /// Removes the Services that Kubernetes already has. A change of the others cannot be predicted.
    fn drop_unchanged_services(&self, objects: &mut Vec<Object>) {
        let kind = PolicyObjectKind::Service.into();
        if objects.iter().all(|object| object.kind() != kind) {
            return;
        }
        let mut served = BTreeMap::new();
        for object in self.cluster.get(kind, None).unwrap_or_default() {
            if let Object::Policy(PolicyObject::Service(service)) = object {
                served.insert(service.metadata.object_name(), service.spec);
            }
        }
        objects.retain(|object| {
            let Object::Policy(PolicyObject::Service(service)) = object else { return true };
            served.get(&service.metadata.object_name()).is_none_or(|spec| !service.spec.is_served_as(spec))
        });
    }

    /// Names the objects that `apply` would create or change. An object counts as changed if the store cannot be read.
    fn differing(&self, mut objects: Vec<Object>) -> Vec<String> {
        let mut stored = BTreeMap::new();
        for kind in BTreeSet::from_iter(objects.iter().map(Object::kind)) {
            let Ok(all) = self.cluster.get(kind, None) else { break };
            stored.extend(all.into_iter().map(|object| (object.key(), object)));
        }
        objects.retain(|object| stored.get(&object.key()).is_none_or(|old| !old.eq_ignoring_source(object)));
        objects.iter().map(|object| format!("{} {}", object.kind(), object.name())).collect()
    }

    /// Returns the traffic that these objects would cut although policies allow it.
    pub(super) fn outages(&self, objects: Vec<Object>) -> Result<Vec<ConditionRow>, Failure> {
        let members = self.members(None);
        let assumed = self.answer(Needs::NOTHING, move |view| view.predict(&objects, members.as_ref()))?;
        // A change that would be rejected causes no outages.
        let outages = if assumed.refusal.is_some() { Vec::new() } else { outages::predict(&assumed) };
        drop(assumed);
        trim_heap();
        Ok(outages)
    }

    /// Returns probable mistakes in policy rules.
    pub(super) fn lint(&self) -> Result<Vec<LintRow>, Failure> {
        self.ask_world(query::lint_policies)
    }

    /// The selectors in these objects that would match nothing.
    pub(super) fn unmatched(&self, objects: Vec<Object>) -> Result<Vec<LintRow>, Failure> {
        let names: BTreeSet<String> = objects.iter().map(Object::name).collect();
        self.ask_world_with(objects, |world| query::unmatched_selectors(world, &names))
    }

    /// Returns `None` if the query asks for staged policies, and none has an effect.
    pub(super) fn evaluate_observed(
        &self,
        mut asked: EvaluationQuery,
    ) -> Result<Option<Evaluation>, Failure> {
        let objects = std::mem::take(&mut asked.objects);
        self.ask_world_with(objects, |world| {
            if asked.staged {
                *world = query::with_staged(world)?;
            }
            Some(query::evaluate_with_stand_ins(world, &asked))
        })
    }

    fn ask_world_with<T>(
        &self,
        mut objects: Vec<Object>,
        ask: impl FnOnce(&mut World) -> T,
    ) -> Result<T, Failure> {
        self.complete_services(&mut objects).ok();
        let mut world = self.answer(Needs::NOTHING, |view| Ok(Box::new(view.state.world().clone())))?;
        // Skip invalid objects. `tartan apply` reports them.
        for update in objects.into_iter().filter_map(|object| Update::from_object(object).ok()) {
            let _ = world.apply(update);
        }
        world.finish_batch();
        let answer = ask(&mut world);
        drop(world);
        trim_heap();
        Ok(answer)
    }

    /// Returns the connections that policies allow.
    pub(super) fn graph(&self, focus: Option<GraphFocus>) -> Result<Vec<GraphEdge>, Failure> {
        let edges = self.ask_world(|world| query::allowed_connections(world, focus.as_ref()))?;
        edges.map_err(|error| failure(FailureCode::TryAgain, error.to_string()))
    }

    /// Returns this node's established connections that staged policies would cut.
    pub(super) fn staged(&self) -> Result<Vec<EndingConnection>, Failure> {
        let snapshot = self.answer(Needs::CONNECTIONS, |view| Ok(snapshot(view)))?;
        Ok(ending(snapshot))
    }

    fn ask_world<T>(&self, ask: impl FnOnce(&World) -> T) -> Result<T, Failure> {
        let world = self.answer(Needs::NOTHING, |view| Ok(Box::new(view.state.world().clone())))?;
        let answer = ask(&world);
        drop(world);
        trim_heap();
        Ok(answer)
    }
}

/// The cached number of connections that staged policies would cut, and the time at which they were counted.
#[derive(Debug, Default)]
pub(super) struct StagedCount(Mutex<Option<(Instant, i64)>>);

impl StagedCount {
    /// Returns the cached count, or counts again if it is older than [`COUNT_INTERVAL`].
    pub(super) fn get(&self, inbox: &Inbox, timeout: Duration) -> i64 {
        // The lock is held while counting, so concurrent callers share one result.
        let mut last = self.0.lock();
        let now = Instant::now();
        if let Some((at, count)) = *last
            && now.duration_since(at) < COUNT_INTERVAL
        {
            return count;
        }
        // Check for staged policies first: most clusters have none, and listing the connections can be expensive.
        let are_needed =
            inbox.ask(Needs::NOTHING, timeout, |view| query::has_staged_policies(view.state.world()));
        let snapshot = are_needed.and_then(|are_needed| {
            are_needed.then(|| inbox.ask(Needs::CONNECTIONS, timeout, snapshot)).transpose()
        });
        // Keep the last count if the event loop does not respond.
        let Ok(snapshot) = snapshot else {
            return last.map_or(0, |(_, count)| count);
        };
        let count = snapshot.map_or(0, |snapshot| i64::try_from(ending(snapshot).len()).unwrap_or(i64::MAX));
        *last = Some((now, count));
        count
    }
}

/// Copies the agent's model of the cluster and the established connections for use in another thread.
///
/// The `World` is boxed because it is a 3 kB struct. Otherwise every request's thread, even for an ADD, would reserve
/// stack space for several copies.
fn snapshot(view: &View<'_>) -> (Box<World>, Vec<Connection>) {
    (Box::new(view.state.world().clone()), view.kernel.connections().to_vec())
}

fn ending((world, connections): (Box<World>, Vec<Connection>)) -> Vec<EndingConnection> {
    let staged = query::with_staged(&world);
    let ending = staged.map(|staged| query::ending_connections(&world, &staged, &connections));
    drop(world);
    trim_heap();
    ending.unwrap_or_default()
}

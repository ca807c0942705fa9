//! Answers about all connections, which take time: the event loop only copies its state, and the socket's thread computes.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use std::collections::BTreeSet;

use tartan_api::flows::{ConnectionKey, Evaluation};
use tartan_api::rpc::Failure;
use tartan_api::verb::{ConditionRow, EndingConnection, GraphEdge, GraphFocus, LintRow, Plan};
use tartan_dataplane::Connection;
use tartan_decide::{Forecast, Update, World, query};
use tartan_kernel::trim_heap;
use tartan_objects::object::Object;

use crate::api::{SocketApi, outages};
use crate::event::Inbox;
use crate::kernel::Needs;
use crate::query::View;

/// How often the connections that staged policies would end are counted for metrics.
const COUNTED: Duration = Duration::from_secs(60);

impl SocketApi {
    /// What objects would change in the kernel, and for connections.
    pub(super) fn plan(&self, objects: Vec<Object>) -> Result<Plan, Failure> {
        if objects.is_empty() {
            return self.answer(Needs::PLAN, move |view| view.plan(&objects));
        }
        let (needs, members) = (Needs::PLAN.and(Needs::CONNECTIONS), self.cluster.members());
        let (plan, assumed, (before, connections)) = self.answer(needs, move |view| {
            let assumed = view.assume(&objects, members.as_ref())?;
            Ok((view.steps_to(&assumed.after), assumed, lent(view)))
        })?;
        let forecast = Forecast::new(&before, &assumed.after, &connections);
        let (outages, changes) = (outages::of(&assumed), assumed.changes.clone());
        drop((before, assumed));
        trim_heap();
        let Forecast { verdicts, connections, skipped_groups: left_out } = forecast;
        Ok(Plan { verdicts, connections, left_out, changes, outages, ..plan })
    }

    /// Returns the traffic that these objects would cut although policies allow it.
    pub(super) fn outages(&self, objects: Vec<Object>) -> Result<Vec<ConditionRow>, Failure> {
        let members = self.cluster.members();
        let assumed = self.answer(Needs::NOTHING, move |view| view.assume(&objects, members.as_ref()))?;
        // A change that is refused cuts nothing.
        let outages = if assumed.refusal.is_some() { Vec::new() } else { outages::of(&assumed) };
        drop(assumed);
        trim_heap();
        Ok(outages)
    }

    /// Rules that do not do what they seem to.
    pub(super) fn lint(&self) -> Result<Vec<LintRow>, Failure> {
        self.ask_world(query::lint_policies)
    }

    /// The selectors in these objects that would match nothing.
    pub(super) fn unmatched(&self, objects: Vec<Object>) -> Result<Vec<LintRow>, Failure> {
        let names: BTreeSet<String> = objects.iter().map(Object::name).collect();
        self.ask_world_with(objects, |world| query::unmatched_selectors(world, &names))
    }

    /// Evaluates the policies for connections, as if these objects were applied.
    pub(super) fn evaluate(
        &self,
        objects: Vec<Object>,
        connections: &[ConnectionKey],
    ) -> Result<Evaluation, Failure> {
        self.ask_world_with(objects, |world| query::evaluate_connections(world, connections))
    }

    fn ask_world_with<T>(&self, objects: Vec<Object>, ask: impl FnOnce(&World) -> T) -> Result<T, Failure> {
        let mut world = self.answer(Needs::NOTHING, |view| Ok(Box::new(view.state.world().clone())))?;
        // An object that cannot be taken is refused when it is applied.
        for update in objects.into_iter().filter_map(|object| Update::from_object(object).ok()) {
            let _ = world.apply(update);
        }
        world.finish_batch();
        let answer = ask(&world);
        drop(world);
        trim_heap();
        Ok(answer)
    }

    /// How many groups the graph leaves out.
    pub(super) fn groups_left_out(&self) -> Result<u64, Failure> {
        self.ask_world(query::skipped_groups)
    }

    /// Returns the connections that policies allow.
    pub(super) fn graph(&self, focus: Option<GraphFocus>) -> Result<Vec<GraphEdge>, Failure> {
        self.ask_world(|world| query::allowed_connections(world, focus.as_ref()))
    }

    /// This node's living connections that staged policies would end.
    pub(super) fn staged(&self) -> Result<Vec<EndingConnection>, Failure> {
        let lent = self.answer(Needs::CONNECTIONS, |view| Ok(lent(view)))?;
        Ok(ending(lent))
    }

    fn ask_world<T>(&self, ask: impl FnOnce(&World) -> T) -> Result<T, Failure> {
        let world = self.answer(Needs::NOTHING, |view| Ok(Box::new(view.state.world().clone())))?;
        let answer = ask(&world);
        drop(world);
        trim_heap();
        Ok(answer)
    }
}

/// Counts connections that staged policies would end, once in a while.
#[derive(Debug, Default)]
pub(super) struct StagedCount(Mutex<Option<(Instant, i64)>>);

impl StagedCount {
    /// The last count, or a new one.
    pub(super) fn get(&self, inbox: &Inbox, patience: Duration) -> i64 {
        // Whoever asks at the same time waits for the same count.
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        if let Some((at, count)) = *last
            && now.duration_since(at) < COUNTED
        {
            return count;
        }
        // Most clusters have none, and a node may have many connections.
        let are_needed =
            inbox.ask(Needs::NOTHING, patience, |view| query::has_staged_policies(view.state.world()));
        let lent = are_needed.and_then(|are_needed| {
            are_needed.then(|| inbox.ask(Needs::CONNECTIONS, patience, lent)).transpose()
        });
        // An agent that does not answer is no reason to forget the last count.
        let Ok(lent) = lent else {
            return last.map_or(0, |(_, count)| count);
        };
        let count = lent.map_or(0, |lent| i64::try_from(ending(lent).len()).unwrap_or(i64::MAX));
        *last = Some((now, count));
        count
    }
}

/// Copies what the event loop knows, for a thread that computes with it. Boxed: a `World` is a struct of 3 kB, and the thread of
/// each request, also of an ADD, would have room for several of them on its stack.
fn lent(view: &View<'_>) -> (Box<World>, Vec<Connection>) {
    (Box::new(view.state.world().clone()), view.kernel.connections().to_vec())
}

fn ending((world, connections): (Box<World>, Vec<Connection>)) -> Vec<EndingConnection> {
    let staged = query::with_staged(&world);
    let ending = staged.map(|staged| query::ending_connections(&world, &staged, &connections));
    drop(world);
    trim_heap();
    ending.unwrap_or_default()
}

//! Queries the event loop for the node's health, both for monitoring and to publish it in the cluster.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::Context;
use tartan_api::rpc::{Failure, FailureCode};

use crate::cluster::{ClusterBackend, Members};
use crate::event::Inbox;
use crate::kernel::Needs;
use crate::query::View;

/// Maximum time that the event loop may take to answer a health query.
pub(super) const HEALTH_TIMEOUT: Duration = Duration::from_secs(1);
/// Intervals at which the node's health is published: before the node can accept pods, and afterwards.
const STARTUP_INTERVAL: Duration = Duration::from_secs(1);
const NORMAL_INTERVAL: Duration = Duration::from_secs(10);

/// A client for health queries to the event loop.
pub(super) struct Observer {
    inbox: Inbox,
    cluster: Arc<dyn ClusterBackend>,
}

impl Observer {
    pub(super) fn new(inbox: Inbox, cluster: Arc<dyn ClusterBackend>) -> Observer {
        Observer { inbox, cluster }
    }

    /// Runs `answer` in the event loop. The list of running agents is expensive for the store, so it is fetched only if
    /// the answer depends on it.
    pub(super) fn ask<T: Send + 'static>(
        &self,
        needs: Needs,
        answer: impl FnOnce(&View<'_>, Option<&Members>, bool) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let is_answering = self.cluster.is_reachable();
        let first = self.inbox.ask(needs, HEALTH_TIMEOUT, move |view| {
            if view.needs_members() { Err(answer) } else { Ok(answer(view, None, is_answering)) }
        })?;
        match first {
            Ok(answered) => Ok(answered),
            Err(answer) => {
                let members = self.cluster.members();
                self.inbox
                    .ask(needs, HEALTH_TIMEOUT, move |view| answer(view, members.as_ref(), is_answering))
            }
        }
    }

    /// Publishes the node's health periodically, until the event loop stops.
    fn show_health(&self) {
        loop {
            let pause = match self.ask(Needs::READINESS, |view, members, _| view.health(members)) {
                Ok(health) => {
                    let pause = if health.admits_pods { NORMAL_INTERVAL } else { STARTUP_INTERVAL };
                    self.cluster.publish_health(health);
                    pause
                }
                Err(failure) if failure.code == FailureCode::Stopping => return,
                Err(_) => NORMAL_INTERVAL,
            };
            thread::sleep(pause);
        }
    }
}

/// Starts a thread that publishes the node's health, if the cluster backend supports that.
pub fn show_health(inbox: Inbox, cluster: Arc<dyn ClusterBackend>) -> anyhow::Result<()> {
    if cluster.publishes_health() {
        let observer = Observer::new(inbox, cluster);
        let thread = thread::Builder::new().name("health".into());
        thread.spawn(move || observer.show_health()).context("cannot start a thread")?;
    }
    Ok(())
}

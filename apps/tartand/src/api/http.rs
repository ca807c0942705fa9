//! What monitoring asks for over HTTP: `/healthz`, `/readyz` and `/metrics`.

use std::sync::Arc;

use tartan_http::{Handler, Reply};

use crate::api::forecasts::StagedCount;
use crate::api::observer::{Observer, PATIENCE};
use crate::cluster::{ClusterBackend, Members};
use crate::event::Inbox;
use crate::kernel::Needs;
use crate::metrics::Metrics;
use crate::query::View;

/// Answers them.
pub struct HttpApi {
    inbox: Inbox,
    observer: Observer,
    metrics: Arc<Metrics>,
    staged: StagedCount,
}

impl Handler for HttpApi {
    fn handle(&self, path: &str, accept: &str) -> Reply {
        match path {
            "/healthz" => self.health(),
            "/readyz" => self.readiness(),
            "/metrics" => self.metrics(accept),
            _ => Reply::text(404, "use /metrics, /healthz or /readyz\n"),
        }
    }
}

impl HttpApi {
    /// Serves the agent behind this inbox.
    pub fn new(inbox: Inbox, cluster: Arc<dyn ClusterBackend>, metrics: Arc<Metrics>) -> HttpApi {
        HttpApi {
            inbox: inbox.clone(),
            observer: Observer::new(inbox, cluster),
            metrics,
            staged: StagedCount::default(),
        }
    }

    fn health(&self) -> Reply {
        match self.inbox.ask(Needs::NOTHING, PATIENCE, |_| ()) {
            Ok(()) => Reply::text(200, "ok\n"),
            Err(failure) => Reply::text(503, format!("{failure}\n")),
        }
    }

    /// One reason a line.
    fn readiness(&self) -> Reply {
        let unreadiness = |view: &View<'_>, members: Option<&Members>, is_answering: bool| -> Vec<String> {
            view.unreadiness(members, is_answering).into_iter().map(|report| report.message).collect()
        };
        let reasons = self.observer.ask(Needs::READINESS, unreadiness);
        let reasons = reasons.unwrap_or_else(|failure| vec![failure.message]);
        if reasons.is_empty() {
            return Reply::text(200, "ready\n");
        }
        Reply::text(503, reasons.iter().map(|reason| reason.replace('\n', " ") + "\n").collect::<String>())
    }

    fn metrics(&self, accept: &str) -> Reply {
        self.metrics.policy_staged.set(self.staged.get(&self.inbox, PATIENCE));
        let metrics = self.metrics.clone();
        let collected = self.observer.ask(Needs::METRICS, move |view, members, is_answering| {
            view.scrape(members, is_answering, &metrics);
        });
        if collected.is_err() {
            // What was measured before may not hold any more; counters stay right.
            self.metrics.healthy.set(0);
            self.metrics.ready.set(0);
        }
        let (content_type, body) = self.metrics.text(accept);
        Reply { status: 200, content_type, body }
    }
}

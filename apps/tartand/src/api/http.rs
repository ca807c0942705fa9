//! The HTTP endpoints for monitoring: `/healthz`, `/readyz` and `/metrics`.

use std::sync::Arc;

use tartan_http::{Handler, Reply};

use crate::api::forecasts::StagedCount;
use crate::api::observer::{HEALTH_TIMEOUT, Observer};
use crate::cluster::{ClusterBackend, Members};
use crate::event::Inbox;
use crate::kernel::Needs;
use crate::metrics::Metrics;
use crate::query::View;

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
    /// Creates a handler that sends its queries to the event loop through `inbox`.
    pub fn new(inbox: Inbox, cluster: Arc<dyn ClusterBackend>, metrics: Arc<Metrics>) -> HttpApi {
        HttpApi {
            inbox: inbox.clone(),
            observer: Observer::new(inbox, cluster),
            metrics,
            staged: StagedCount::default(),
        }
    }

    fn health(&self) -> Reply {
        match self.inbox.check_alive(HEALTH_TIMEOUT) {
            Ok(()) => Reply::text(200, "ok\n"),
            Err(failure) => Reply::text(503, format!("{failure}\n")),
        }
    }

    /// Answers `/readyz`. If the node is not ready, the body has one reason per line.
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
        self.metrics.policy_staged.set(self.staged.get(&self.inbox, HEALTH_TIMEOUT));
        let metrics = self.metrics.clone();
        let collected = self.observer.ask(Needs::METRICS, move |view, members, is_answering| {
            view.scrape(members, is_answering, &metrics);
        });
        if collected.is_err() {
            // The event loop did not respond, so do not report the node as healthy or ready. Counters remain valid.
            self.metrics.healthy.set(0);
            self.metrics.ready.set(0);
        }
        let (content_type, body) = self.metrics.text(accept);
        Reply::new(200, content_type, body)
    }
}

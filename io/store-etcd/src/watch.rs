//! Watches on etcd. A task follows the watch stream, reopens it when it breaks, and signals changes through an eventfd.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::Duration;

use http::uri::PathAndQuery;
use nix::sys::eventfd::{EfdFlags, EventFd};
use parking_lot::{Mutex, MutexGuard};
use tartan_store::{Change, Entry, Revision, StoreError, Watch};
use tartan_threads::Runtime;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::Stream;
use tonic::{Request, Streaming};
use tonic_prost::ProstCodec;

use crate::client::{ATTEMPT_TIMEOUT, CALL_TIMEOUT, Client, key_of};
use crate::fault::{Fault, unavailable};
use crate::history::{ObservedHistory, marker_of};
use crate::wire::{Event, TxnRequest, WatchCreate, WatchRequest, WatchResponse, range, signed, unsigned};

/// Initial delay before a broken stream is reopened. It doubles after each failure in a row, up to one second.
const RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A watch on etcd.
pub(crate) struct EtcdWatch {
    shared: Arc<Shared>,
    task: tokio::task::AbortHandle,
    client: Arc<Client>,
    /// Keeps the runtime thread that runs the task alive.
    _runtime: Arc<Runtime>,
}

/// State that the task shares with the watch. The task signals the eventfd after each update.
struct Shared {
    wakeup: EventFd,
    told: Mutex<PendingUpdates>,
}

#[derive(Default)]
struct PendingUpdates {
    /// The latest change of each key since changes were last fetched.
    changes: BTreeMap<String, Change>,
    /// The error that ended the stream. `None` while a stream is open.
    fault: Option<Fault>,
    /// True if changes were lost, so that the caller must list again.
    compacted: bool,
}

/// The reason why a watch stream ended.
enum End {
    Broken(Fault),
    /// etcd has compacted the revisions after the last delivered change, or the store's history was replaced.
    Compacted,
}

impl From<Fault> for End {
    fn from(fault: Fault) -> End {
        match fault {
            Fault::RevisionCompacted => End::Compacted,
            fault => End::Broken(fault),
        }
    }
}

type StartedReceiver = oneshot::Receiver<Result<(), Fault>>;

impl EtcdWatch {
    /// Starts a watch. Also returns a receiver that reports when the first stream has been established.
    pub(crate) fn start(
        client: &Arc<Client>,
        runtime: &Arc<Runtime>,
        prefix: &str,
        after: Revision,
    ) -> Result<(EtcdWatch, StartedReceiver), Fault> {
        // The eventfd starts out readable, so that the caller checks for changes once.
        let wakeup = EventFd::from_value_and_flags(1, EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)
            .map_err(|errno| Fault::Broken { endpoint: "the watch".into(), reason: errno.to_string() })?;
        let shared = Arc::new(Shared { wakeup, told: Mutex::default() });
        let (tell, begun) = oneshot::channel();
        let follower = Follower {
            client: Arc::clone(client),
            shared: Arc::clone(&shared),
            prefix: prefix.to_owned(),
            last: signed(after),
            epoch: client.seen().epoch,
            begun: Some(tell),
        };
        let task = runtime.spawn(follower.run());
        let watch = EtcdWatch { shared, task, client: Arc::clone(client), _runtime: Arc::clone(runtime) };
        Ok((watch, begun))
    }
}

impl Watch for EtcdWatch {
    fn changes(&mut self) -> Result<Vec<Change>, StoreError> {
        // Reset the eventfd. The read fails if it was not signaled, which is harmless.
        let _ = self.shared.wakeup.read();
        let mut told = self.shared.told();
        if told.compacted {
            return Err(StoreError::Compacted);
        }
        if let Some(fault) = &told.fault {
            return Err(unavailable(&self.client.url, fault.clone()));
        }
        let mut changes: Vec<Change> = std::mem::take(&mut told.changes).into_values().collect();
        changes.sort_by_key(Change::revision);
        Ok(changes)
    }
}

impl AsFd for EtcdWatch {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.shared.wakeup.as_fd()
    }
}

impl Drop for EtcdWatch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Shared {
    fn told(&self) -> MutexGuard<'_, PendingUpdates> {
        self.told.lock()
    }

    fn tell(&self, tell: impl FnOnce(&mut PendingUpdates)) {
        tell(&mut self.told());
        // The write fails only if the eventfd's 64-bit counter overflows.
        let _ = self.wakeup.write(1);
    }
}

/// The background task that reads the watch stream.
struct Follower {
    client: Arc<Client>,
    shared: Arc<Shared>,
    prefix: String,
    /// The revision up to which all changes have been delivered.
    last: i64,
    /// The history epoch in which the watch started.
    epoch: u64,
    /// Notifies the caller that waits for the first stream to be established.
    begun: Option<oneshot::Sender<Result<(), Fault>>>,
}

impl Follower {
    async fn run(mut self) {
        let mut pause = RETRY_DELAY;
        loop {
            let start = Instant::now();
            let fault = match self.follow().await {
                Ok(never) => match never {},
                Err(End::Broken(fault)) => fault,
                Err(End::Compacted) => {
                    self.shared.tell(|told| told.compacted = true);
                    self.report_started(Ok(()));
                    return;
                }
            };
            if self.begun.is_some() {
                self.report_started(Err(fault));
                return;
            }
            self.shared.tell(|told| told.fault = Some(fault));
            pause = if start.elapsed() > MAX_RETRY_DELAY {
                RETRY_DELAY
            } else {
                (pause * 2).min(MAX_RETRY_DELAY)
            };
            sleep(pause).await;
        }
    }

    fn report_started(&mut self, outcome: Result<(), Fault>) {
        if let Some(begun) = self.begun.take() {
            // Sending fails only if the caller has stopped waiting.
            let _ = begun.send(outcome);
        }
    }

    /// Opens a watch stream and reads it until it ends.
    async fn follow(&mut self) -> Result<std::convert::Infallible, End> {
        let mut epochs = self.client.epochs();
        self.look().await?;
        let open = self.client.open(Instant::now() + CALL_TIMEOUT).await?;
        let broken = |fault: Fault| (Arc::clone(&open), fault);
        let (_requests, mut stream) = match timeout(ATTEMPT_TIMEOUT, self.begin(&open)).await {
            Ok(Ok(begun)) => begun,
            Ok(Err(fault)) => return Err(self.leave(broken(fault)).await),
            Err(_) => {
                let fault = Fault::NoResponse { endpoint: open.endpoint.clone(), waited: ATTEMPT_TIMEOUT };
                return Err(self.leave(broken(fault)).await);
            }
        };
        loop {
            let answer = tokio::select! {
                answer = stream.message() => answer,
                changed = epochs.wait_for(|epoch| *epoch != self.epoch) => {
                    drop(changed);
                    return Err(End::Compacted);
                }
            };
            let fault = match answer {
                Ok(Some(answer)) => match self.take(answer)? {
                    None => continue,
                    Some(reason) => Fault::Broken { endpoint: open.endpoint.clone(), reason },
                },
                Ok(None) => {
                    Fault::Broken { endpoint: open.endpoint.clone(), reason: "it ended the watch".into() }
                }
                Err(status) => open.fault(&status),
            };
            return Err(self.leave(broken(fault)).await);
        }
    }

    async fn leave(&self, (open, fault): (Arc<crate::client::Open>, Fault)) -> End {
        if fault.is_retryable() {
            self.client.leave(&open).await;
        }
        fault.into()
    }

    /// Checks that the store's history continues from the last delivered revision. etcd would not report a rollback: a watch
    /// from a future revision simply waits.
    async fn look(&mut self) -> Result<(), End> {
        let key = self.client.url.marker();
        let txn = TxnRequest { success: vec![range(&key, b"")], ..TxnRequest::default() };
        let answer = self.client.txn(txn, Instant::now() + CALL_TIMEOUT).await?.answer;
        let revision = answer.revision();
        let marker = answer.ranges().flat_map(|range| range.kvs).next();
        match marker.as_ref().map(marker_of).transpose()? {
            Some(marker) => self.client.note(|seen| seen.find(&marker.id)),
            None => self.client.note(ObservedHistory::miss),
        }
        if self.client.seen().epoch != self.epoch || revision < self.last {
            return Err(End::Compacted);
        }
        Ok(())
    }

    /// Opens a watch stream. Unless private entries are requested, it covers all of Tartan's other keys, so that deletion of
    /// the store's marker arrives together with the deletion of the entries.
    async fn begin(
        &self,
        open: &crate::client::Open,
    ) -> Result<(mpsc::Sender<WatchRequest>, Streaming<WatchResponse>), Fault> {
        let (key, range_end) = self.client.url.watched(&self.prefix);
        let create = WatchCreate {
            key,
            range_end,
            start_revision: self.last.saturating_add(1),
            progress_notify: true,
            fragment: true,
        };
        // The stream stays open as long as the sender exists.
        let (requests, queue) = mpsc::channel(1);
        let full = |_| Fault::Broken {
            endpoint: open.endpoint.clone(),
            reason: "the watch request queue is full".into(),
        };
        requests.try_send(WatchRequest { create: Some(create) }).map_err(full)?;
        let mut grpc = open.grpc();
        grpc.ready().await.map_err(|error| Fault::of_connection(&open.endpoint, &error))?;
        let mut request = Request::new(Queue(queue));
        open.sign(request.metadata_mut());
        // With this header, a member that is cut off from the leader ends the stream instead of staying silent forever.
        request.metadata_mut().insert("hasleader", tonic::metadata::MetadataValue::from_static("true"));
        let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
        let codec = ProstCodec::<WatchRequest, WatchResponse>::default();
        let told = |status| open.fault(&status);
        Ok((requests, grpc.streaming(request, path, codec).await.map_err(told)?.into_inner()))
    }

    /// Processes a watch response. Returns the reason if etcd canceled the watch.
    fn take(&mut self, mut answer: WatchResponse) -> Result<Option<String>, End> {
        if answer.canceled {
            let forgot = answer.compact_revision > 0;
            return if forgot { Err(End::Compacted) } else { Ok(Some(answer.cancel_reason)) };
        }
        if answer.created {
            self.report_started(Ok(()));
            self.shared.tell(|told| told.fault = None);
        }
        // A progress notification, which etcd sends every 10 minutes while no watched key changes. Without it, etcd would
        // eventually compact past our last revision because of other clients' writes, and a broken stream would force every
        // agent to list everything again.
        if !answer.created
            && answer.events.is_empty()
            && let Some(header) = answer.header
        {
            self.last = self.last.max(header.revision);
        }
        // A lagging member that catches up from a snapshot may repeat older changes (`syncWatchers` in etcd's
        // `watchable_store.go`).
        answer.events.retain(|event| event.kv.as_ref().is_some_and(|kv| kv.mod_revision > self.last));
        let marker = self.client.url.marker();
        let is_marker =
            |event: &Event| event.kv.as_ref().is_some_and(|kv| kv.key == marker) && event.kind == 1;
        if answer.events.iter().any(is_marker) {
            // The marker was deleted, so the whole store was wiped. Do not report that as the deletion of individual entries.
            return Err(End::Compacted);
        }
        let newest =
            answer.events.iter().filter_map(|event| event.kv.as_ref()).map(|kv| kv.mod_revision).max();
        let changes: Vec<Change> = answer.events.into_iter().filter_map(|event| self.change(event)).collect();
        if !changes.is_empty() {
            self.shared.tell(|told| {
                told.changes.extend(changes.into_iter().map(|change| (change.key().to_owned(), change)));
            });
        }
        // A revision that is split into fragments is incomplete until the last fragment arrives.
        let told = if answer.fragment { newest.map(|newest| newest - 1) } else { newest };
        self.last = self.last.max(told.unwrap_or(0));
        Ok(None)
    }

    fn change(&self, event: Event) -> Option<Change> {
        let found = event.kv?;
        let key = key_of(&self.client.url, &found.key).filter(|key| key.starts_with(&self.prefix))?;
        let revision = unsigned(found.mod_revision);
        Some(match event.kind {
            0 => Change::Put(Entry { key, value: found.value, revision }),
            _ => Change::Delete { key, revision },
        })
    }
}

/// Adapts the channel of watch requests to a `Stream`.
struct Queue(mpsc::Receiver<WatchRequest>);

impl Stream for Queue {
    type Item = WatchRequest;

    fn poll_next(
        mut self: std::pin::Pin<&mut Self>,
        context: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<WatchRequest>> {
        self.0.poll_recv(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::EtcdFiles;
    use crate::wire::{Header, KeyValue};

    #[test]
    fn repeated_old_change_does_not_replace_a_newer_one() {
        let url = "etcd://127.0.0.1".parse().unwrap();
        let wakeup = EventFd::from_value_and_flags(0, EfdFlags::EFD_NONBLOCK).unwrap();
        let mut follower = Follower {
            client: Arc::new(Client::new(url, &EtcdFiles::default()).unwrap()),
            shared: Arc::new(Shared { wakeup, told: Mutex::default() }),
            prefix: String::new(),
            last: 5,
            epoch: 0,
            begun: None,
        };
        let put = |revision| {
            let key = b"/tartan/entry/a".to_vec();
            let kv = KeyValue { key, mod_revision: revision, ..KeyValue::default() };
            WatchResponse { events: vec![Event { kind: 0, kv: Some(kv) }], ..WatchResponse::default() }
        };
        let progress = |revision| {
            let header = Header { revision, ..Header::default() };
            WatchResponse { header: Some(header), ..WatchResponse::default() }
        };
        for (answer, last) in [(put(7), 7), (put(6), 7), (progress(9), 9), (progress(8), 9), (put(9), 9)] {
            assert!(follower.take(answer).is_ok());
            assert_eq!(follower.last, last);
        }
        let told = follower.shared.told();
        assert_eq!(told.changes.values().map(Change::revision).collect::<Vec<_>>(), [Revision(7)]);
    }
}

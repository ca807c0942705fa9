//! The events that other threads send to the event loop, and the eventfd that wakes the loop.

use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryIter, channel};
use std::time::{Duration, Instant};

use anyhow::Context;
use nix::sys::eventfd::{EfdFlags, EventFd};
use parking_lot::Mutex;
use tartan_api::rpc::{Failure, FailureCode};
use tartan_decide::{ProxyQuestion, query};

use crate::authorizer::{AnswerCallback, QuestionSink};
use crate::cluster::{ClusterEvent, EventSink, LeaveRequest};
use crate::kernel::Needs;
use crate::name_status::NameReport;
use crate::pods::PodRequest;
use crate::query::{Query, View};
use crate::reply::{Reply, failure};
use crate::routing::{RouteEvent, RouteSink};
use crate::tunnel::{TunnelEvent, TunnelSink};

/// Maximum time since the last finished iteration for which a busy event loop counts as alive. It exceeds the kubelet's
/// interval between probes, which is also the longest time that an idle loop sleeps in Kubernetes.
const MAX_STALL: Duration = Duration::from_secs(20);

/// A message for the event loop.
pub enum Event {
    /// A change in the cluster, or the result of a command to the cluster backend.
    Cluster(ClusterEvent),
    /// A request from a container runtime.
    Pod(PodRequest),
    /// A request to remove this node from the cluster.
    Leave(LeaveRequest),
    /// A report from a routing protocol.
    Routes(RouteEvent),
    /// A report from the userspace tunnel.
    Tunnel(TunnelEvent),
    /// The current state of the DNS server for containers.
    Names(NameReport),
    /// A read-only query of the agent's state.
    Query(Query),
}

/// The handle through which other threads send events to the event loop.
#[derive(Clone)]
pub struct Inbox {
    sender: Sender<Event>,
    wakeup: Arc<EventFd>,
    /// The time at which the event loop last finished an iteration.
    progress: Arc<Mutex<Instant>>,
}

/// The receiving end of an [`Inbox`], which the event loop reads.
pub struct Events {
    receiver: Receiver<Event>,
    wakeup: Arc<EventFd>,
    /// The time at which the event loop last finished an iteration.
    progress: Arc<Mutex<Instant>>,
}

impl Inbox {
    /// Creates an inbox and its receiving end.
    pub fn new() -> anyhow::Result<(Inbox, Events)> {
        let wakeup = EventFd::from_value_and_flags(0, EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)
            .context("cannot create an eventfd")?;
        let (wakeup, (sender, receiver)) = (Arc::new(wakeup), channel());
        let progress = Arc::new(Mutex::new(Instant::now()));
        let inbox = Inbox { sender, wakeup: wakeup.clone(), progress: progress.clone() };
        Ok((inbox, Events { receiver, wakeup, progress }))
    }

    /// Succeeds if the event loop answers within `timeout`, or is busy but has finished an iteration within [`MAX_STALL`].
    /// Restarting a slow agent would only add load.
    pub(crate) fn check_alive(&self, timeout: Duration) -> Result<(), Failure> {
        let Err(failure) = self.ask(Needs::NOTHING, timeout, |_| ()) else { return Ok(()) };
        let stall = self.progress.lock().elapsed();
        if failure.code == FailureCode::TryAgain && stall < MAX_STALL { Ok(()) } else { Err(failure) }
    }

    /// Sends an event to the event loop. Returns false if the loop has ended.
    pub fn put(&self, event: Event) -> bool {
        // The write fails only if the eventfd's counter overflows, after 2^64 unread events.
        self.sender.send(event).is_ok() && self.wakeup.write(1).is_ok()
    }

    pub fn cluster_events(&self) -> EventSink {
        let inbox = self.clone();
        EventSink::new(move |event| inbox.put(Event::Cluster(event)))
    }

    pub fn route_events(&self) -> RouteSink {
        let inbox = self.clone();
        Arc::new(move |event| inbox.put(Event::Routes(event)))
    }

    pub fn tunnel_events(&self) -> TunnelSink {
        let inbox = self.clone();
        Arc::new(move |event| inbox.put(Event::Tunnel(event)))
    }

    /// Returns a callback that passes the authorization queries of pods' proxies to the event loop.
    pub fn proxy_questions(&self) -> QuestionSink {
        let inbox = self.clone();
        Arc::new(move |question: ProxyQuestion, answered: AnswerCallback| {
            let answer = move |view: &View<'_>| answered(query::answer_proxy(view.state.world(), &question));
            inbox.put(Event::Query(Query::new(Needs::NOTHING, answer)))
        })
    }

    /// Runs `answer` on the event loop with a read-only view of the agent, and waits for the result. Fails if the agent
    /// is stopping, or does not answer within `timeout`.
    pub fn ask<T: Send + 'static>(
        &self,
        needs: Needs,
        timeout: Duration,
        answer: impl FnOnce(&View<'_>) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let make = |reply: Reply<T>| Event::Query(Query::new(needs, |view| reply.send(Ok(answer(view)))));
        self.request(timeout, make)
    }

    /// Sends the event that `make` builds from a reply handle, and waits for the answer. Fails if the event loop
    /// answers with an error, is stopping, or does not answer within `timeout`.
    pub fn request<T>(&self, timeout: Duration, make: impl FnOnce(Reply<T>) -> Event) -> Result<T, Failure> {
        let (reply, answer) = Reply::channel();
        let stopping =
            || Err(failure(FailureCode::Stopping, "the agent is stopping; try again when it is back"));
        if !self.put(make(reply)) {
            return stopping();
        }
        match answer.recv_timeout(timeout) {
            Ok(answer) => answer,
            // The loop ends only between two iterations, so a request without an answer was never started.
            Err(RecvTimeoutError::Disconnected) => stopping(),
            Err(RecvTimeoutError::Timeout) => {
                Err(failure(FailureCode::TryAgain, "the agent is busy; try again, and check its log"))
            }
        }
    }
}

impl Events {
    /// Records that the event loop has finished an iteration.
    pub(crate) fn note_progress(&self, now: Instant) {
        *self.progress.lock() = now;
    }

    /// Resets the eventfd, and returns all pending events.
    pub(crate) fn drain(&self) -> TryIter<'_, Event> {
        // The read fails if the counter is already zero, which is harmless.
        let _ = self.wakeup.read();
        self.receiver.try_iter()
    }
}

impl AsFd for Events {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.wakeup.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_loop_is_alive_until_it_stalls_or_ends() {
        let (inbox, events) = Inbox::new().unwrap();
        let check = || inbox.check_alive(Duration::ZERO).map_err(|failure| failure.code);
        events.note_progress(Instant::now().checked_sub(MAX_STALL).unwrap());
        assert_eq!(check(), Err(FailureCode::TryAgain));
        events.note_progress(Instant::now());
        assert_eq!(check(), Ok(()));
        drop(events);
        assert_eq!(check(), Err(FailureCode::Stopping));
    }
}

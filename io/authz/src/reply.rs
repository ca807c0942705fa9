//! The verdict on a check, and the handle that sends it or moves its evaluation back to the server's thread.

use tokio::sync::oneshot::{self, Sender};

/// The verdict on a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// The request is allowed by the named rule. The proxy gets the name for its access log, as dynamic metadata under the key
    /// `rule`.
    Allow(String),
    /// The request is denied by the named rule. The client gets only status 403.
    Deny(String),
    /// The request cannot be evaluated now. The proxy sees an error, not a denial.
    Unavailable,
}

/// A handle that answers one request, from any thread. Dropping it sends [`Answer::Unavailable`].
pub struct Reply(Sender<Step>);

enum Step {
    Answer(Answer),
    Work(Box<dyn FnOnce(Reply) + Send>),
}

impl Reply {
    /// Sends the answer. Does nothing if the proxy has already canceled the call.
    pub fn send(self, answer: Answer) {
        let _ = self.0.send(Step::Answer(answer));
    }

    /// Runs `work` on the server's thread, and passes it a new `Reply` that replaces this one.
    pub fn resume(self, work: impl FnOnce(Reply) + Send + 'static) {
        let _ = self.0.send(Step::Work(Box::new(work)));
    }
}

/// Calls `judge` and waits for its answer, running any work that is sent back with [`Reply::resume`].
pub(crate) async fn answer(judge: impl FnOnce(Reply)) -> Answer {
    let (sender, mut outcome) = oneshot::channel();
    judge(Reply(sender));
    loop {
        match outcome.await {
            Ok(Step::Answer(answer)) => return answer,
            Ok(Step::Work(work)) => {
                let (sender, next) = oneshot::channel();
                work(Reply(sender));
                outcome = next;
            }
            Err(_) => return Answer::Unavailable,
        }
    }
}

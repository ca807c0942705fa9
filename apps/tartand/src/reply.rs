//! Typed replies between the agent's threads. They are converted to JSON only at the agent's socket.

use std::error::Error;
use std::io;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use nix::errno::Errno;
use tartan_api::rpc::{Failure, FailureCode};

/// The handle through which the answer to one request is sent.
#[derive(Debug)]
pub struct Reply<T>(SyncSender<Result<T, Failure>>);

impl<T> Reply<T> {
    /// Creates a reply handle, and the receiver for its answer.
    pub fn channel() -> (Reply<T>, Receiver<Result<T, Failure>>) {
        let (sender, receiver) = sync_channel(1);
        (Reply(sender), receiver)
    }

    /// Sends the answer. It is discarded if the requester has stopped waiting.
    pub(crate) fn send(self, answer: Result<T, Failure>) {
        let _ = self.0.try_send(answer);
    }
}

/// Formats an error and its causes, separated by colons.
pub(crate) fn error_chain(error: &(dyn Error + 'static)) -> String {
    causes(error).skip(1).fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

/// Converts a kernel error to a failure for a container runtime. A lack of descriptors or memory becomes `TryAgain`.
pub(crate) fn kernel_failure(about: &str, error: &(dyn Error + 'static)) -> Failure {
    let lacks_room = |cause: &(dyn Error + 'static)| {
        let errno = cause.downcast_ref::<io::Error>().and_then(io::Error::raw_os_error);
        let errno = errno.map(Errno::from_raw).or_else(|| cause.downcast_ref::<Errno>().copied());
        matches!(errno, Some(Errno::EMFILE | Errno::ENFILE | Errno::ENOMEM | Errno::ENOBUFS))
    };
    let code = if causes(error).any(lacks_room) { FailureCode::TryAgain } else { FailureCode::Kernel };
    failure(code, format!("{about}: {}", error_chain(error)))
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |cause: &&'a (dyn Error + 'static)| (*cause).source())
}

pub(crate) fn failure(code: FailureCode, message: impl Into<String>) -> Failure {
    Failure { code, message: message.into() }
}

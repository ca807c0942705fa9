//! Sends requests to the agent, and retries while the agent restarts.

use std::ffi::OsStr;
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use serde_json::Value;
use tartan_api::cni::{Add, Del};
use tartan_api::rpc::{Answer, FailureCode, Request};
use tartan_fault::{Point, reach};
use tartan_model::NetworkName;
use tartan_rpc::{DelQueue, RpcError};

use crate::failure::Failure;

/// Maximum time to wait for an agent that is down. A restart takes less than a second.
const AGENT_WAIT: Duration = Duration::from_secs(10);
/// Shorter wait for DEL and GC, which runtimes send for many interfaces in a row. CRI-O allows 30 s in total for all DELs of
/// one garbage collection (internal/config/cnimgr, `doGC`).
const AGENT_WAIT_FOR_CLEANUP: Duration = Duration::from_secs(3);
/// Maximum time for the agent's answer to STATUS. The kubelet gives its runtime 5 s for its own status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Initial and maximum delay between retries. Polling is needed because no event reliably signals the agent's return: the
/// socket's folder may be missing, and a socket file looks the same with or without a listener.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(100));

/// Sends a request to the agent, and retries while the agent is down.
pub(crate) fn with_retries(
    socket: &str,
    request: &Request,
    netns: Option<BorrowedFd<'_>>,
    deadline: Instant,
) -> Result<Value, Failure> {
    let outcome = ask(socket, request, netns, max_wait(request), deadline);
    reach(Point::PluginAnswered);
    value(outcome)
}

/// Asks the agent whether it could serve an ADD. Succeeds if the agent is down or does not answer: otherwise runtimes would
/// report the node as not ready, and Kubernetes would evict pods whose network still works.
pub(crate) fn for_status(socket: &str, network: NetworkName) -> Result<(), Failure> {
    let outcome = call(socket, &Request::Ready { network }, None, Instant::now() + STATUS_TIMEOUT);
    let is_silent = matches!(
        outcome,
        Err(RpcError::Timeout { .. }
            | RpcError::Broken { .. }
            | RpcError::Unreachable { reason: Errno::EAGAIN, .. })
    );
    if is_silent || is_absent(&outcome) { Ok(()) } else { value(outcome).map(drop) }
}

/// Sends an ADD request to the agent.
pub(crate) fn for_add(
    socket: &str,
    add: Add,
    netns: BorrowedFd<'_>,
    deadline: Instant,
) -> Result<Value, Failure> {
    let key = add.key.clone();
    let outcome = ask(socket, &Request::Add(add), Some(netns), AGENT_WAIT, deadline);
    if let Ok(Answer::Ok(_)) = outcome {
        // A DEL for the container's previous interface may still be queued, if it got no answer. Remove that DEL, or the next
        // agent would delete the new interface.
        let left = DelQueue::beside(Path::new(socket)).list().into_iter().filter(|(_, del)| del.key == key);
        left.for_each(|(file, _)| drop(std::fs::remove_file(file)));
    }
    reach(Point::PluginAnswered);
    value(outcome)
}

/// Sends a DEL request to the agent. If no agent is running, queues the request for the next agent. Otherwise Kubernetes would
/// keep the pod until an agent runs again, and podman, which never retries, would leak the address.
pub(crate) fn for_del(socket: &str, del: Del, deadline: Instant) -> Result<Value, Failure> {
    let queue = DelQueue::beside(Path::new(socket));
    let request = Request::Del(del.clone());
    let mut outcome = ask(socket, &request, None, max_wait(&request), deadline);
    if is_absent(&outcome) {
        match enqueue_del(&queue, &del, is_uninstalled) {
            // Tartan was uninstalled, which also removed the interface.
            Ok(None) => return Ok(Value::Null),
            Ok(Some(file)) => {
                // Try once more: an agent may have just started and read the queue before this DEL was written.
                outcome = call(socket, &request, None, deadline);
                if is_absent(&outcome) {
                    return Ok(Value::Null);
                }
                // The agent answered, so the queued DEL is not needed (the agent may have removed the file already). Without an
                // answer, keep the file: the DEL may not have been done, and podman never retries.
                if outcome.is_ok() {
                    let _ = std::fs::remove_file(file);
                }
            }
            Err(_) => {}
        }
    }
    reach(Point::PluginAnswered);
    value(outcome)
}

/// Queues a DEL for the next agent and returns the path of its file. Returns `None` if Tartan was uninstalled while this
/// process waited.
///
/// `tartan uninstall` removes the plugin and then the queue. This function writes to the queue and then checks for the plugin,
/// so one of the two always removes the file. The Debian package keeps the plugin installed, but there the socket's folder is
/// removed, which disables the queue.
fn enqueue_del(
    queue: &DelQueue,
    del: &Del,
    is_uninstalled: impl Fn() -> bool,
) -> io::Result<Option<PathBuf>> {
    if is_uninstalled() {
        return Ok(None);
    }
    let file = queue.push(del);
    if !is_uninstalled() {
        return file.map(Some);
    }
    let _ = file.and_then(std::fs::remove_file);
    // This fails while other processes have DELs in the folder. The last of those processes removes the folder.
    let _ = std::fs::remove_dir(queue.folder());
    Ok(None)
}

/// Returns true if this program's file was deleted and not replaced by an upgrade. The kernel appends " (deleted)" to the path
/// of a removed executable (proc_pid_exe(5)).
fn is_uninstalled() -> bool {
    let Ok(path) = std::env::current_exe() else { return false };
    let removed = path.as_os_str().as_bytes().strip_suffix(b" (deleted)");
    removed.is_some_and(|path| !Path::new(OsStr::from_bytes(path)).exists())
}

/// Sends a DEL that is immediately followed by an ADD. Waits for the agent as long as the ADD would, and never queues the DEL
/// for the next agent.
pub(crate) fn for_del_before_add(socket: &str, del: Del, deadline: Instant) -> Result<Value, Failure> {
    let outcome = ask(socket, &Request::Del(del), None, AGENT_WAIT, deadline);
    reach(Point::PluginAnswered);
    value(outcome)
}

/// Retries the request until an agent answers, or until `patience` or `deadline` runs out.
fn ask(
    socket: &str,
    request: &Request,
    netns: Option<BorrowedFd<'_>>,
    max_wait: Duration,
    deadline: Instant,
) -> Result<Answer, RpcError> {
    reach(Point::PluginAsks);
    let until = deadline.min(Instant::now() + max_wait);
    let mut pause = RETRY_DELAYS.0;
    loop {
        let outcome = call(socket, request, netns, deadline);
        if !is_retryable(&outcome, request) || Instant::now() + pause >= until {
            return outcome;
        }
        std::thread::sleep(pause);
        pause = RETRY_DELAYS.1.min(pause * 2);
    }
}

fn max_wait(request: &Request) -> Duration {
    match request {
        Request::Del(_) | Request::Gc(_) => AGENT_WAIT_FOR_CLEANUP,
        _ => AGENT_WAIT,
    }
}

fn call(
    socket: &str,
    request: &Request,
    netns: Option<BorrowedFd<'_>>,
    deadline: Instant,
) -> Result<Answer, RpcError> {
    tartan_rpc::call(Path::new(socket), request, netns, deadline.saturating_duration_since(Instant::now()))
}

/// Returns true if no agent is running, or if the agent is shutting down.
fn is_absent(outcome: &Result<Answer, RpcError>) -> bool {
    match outcome {
        Ok(Answer::Error(failure)) => failure.code == FailureCode::Stopping,
        Err(RpcError::Unreachable { reason, .. }) => matches!(reason, Errno::ENOENT | Errno::ECONNREFUSED),
        _ => false,
    }
}

/// Returns true if the request can be retried: it was never started, or it is safe to repeat. An interrupted ADD may have
/// completed, so it is not retried here. The runtime is told to try again, and it sends a DEL first.
fn is_retryable(outcome: &Result<Answer, RpcError>, request: &Request) -> bool {
    match outcome {
        // The socket's listen backlog is full.
        Err(RpcError::Unreachable { reason: Errno::EAGAIN, .. }) => true,
        Err(RpcError::Broken { .. }) => !matches!(request, Request::Add(_)),
        _ => is_absent(outcome),
    }
}

fn value(outcome: Result<Answer, RpcError>) -> Result<Value, Failure> {
    match outcome? {
        Answer::Ok(value) => Ok(value),
        Answer::Error(failure) => Err(failure.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queued_del_is_removed_if_plugin_is_uninstalled_meanwhile() {
        let folder = tempfile::tempdir().unwrap();
        let queue = DelQueue::beside(&folder.path().join("tartand.sock"));
        let key =
            serde_json::from_value(serde_json::json!({"container": "c1", "interface": "eth0"})).unwrap();
        assert_eq!(enqueue_del(&queue, &Del { key }, || !queue.list().is_empty()).unwrap(), None);
        assert!(!queue.folder().exists());
    }
}

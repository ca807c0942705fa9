//! Asking the agent, which may be restarting.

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

/// How long an agent that is away is waited for. It is back within a second of a restart.
const AWAY: Duration = Duration::from_secs(10);
/// The same where runtimes call for many interfaces in a row: CRI-O gives all DELs of one garbage collection 30 s together
/// (internal/config/cnimgr, `doGC`).
const AWAY_FOR_MANY: Duration = Duration::from_secs(3);
/// Maximum time for the agent's answer to STATUS. The kubelet gives its runtime 5 s for its own status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// The first and the longest pause between two tries. Nothing tells of an agent that comes back in every case: its
/// folder may be missing, and a socket that nobody listens on looks as one that somebody does.
const PAUSES: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(100));

/// Asks; waits for an agent that is away.
pub(crate) fn patiently(
    socket: &str,
    request: &Request,
    netns: Option<BorrowedFd<'_>>,
    deadline: Instant,
) -> Result<Value, Failure> {
    let outcome = ask(socket, request, netns, patience(request), deadline);
    reach(Point::PluginAnswered);
    value(outcome)
}

/// Asks whether an ADD could be served. An agent that is down or silent is no failure: runtimes would report the node as not
/// ready, and Kubernetes would then evict pods whose network still works.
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

/// Asks for an ADD. An upgrade replaces this plugin before the agent, and agents of release 0.1.0 refuse a pod's uid: they are
/// asked without it. What else they do not know is refused, for the pod would not get it.
pub(crate) fn for_add(
    socket: &str,
    add: Add,
    netns: BorrowedFd<'_>,
    deadline: Instant,
) -> Result<Value, Failure> {
    let key = add.key.clone();
    let mut outcome = ask(socket, &Request::Add(add.clone()), Some(netns), AWAY, deadline);
    if add.uid.is_some() && knows_no_uid(&outcome) {
        outcome = ask(socket, &Request::Add(Add { uid: None, ..add }), Some(netns), AWAY, deadline);
    }
    if let Ok(Answer::Ok(_)) = outcome {
        // A DEL of the container's last interface may still be there: agents of release 0.1.0 read none. The next agent would
        // remove this interface.
        let left = DelQueue::beside(Path::new(socket)).list().into_iter().filter(|(_, del)| del.key == key);
        left.for_each(|(file, _)| drop(std::fs::remove_file(file)));
    }
    reach(Point::PluginAnswered);
    value(outcome)
}

/// Asks for a DEL. One that no agent is there for is left for the next one: otherwise Kubernetes would keep the pod until an
/// agent runs again, and podman, which asks only once, would leave its address taken.
pub(crate) fn for_del(socket: &str, del: Del, deadline: Instant) -> Result<Value, Failure> {
    let queue = DelQueue::beside(Path::new(socket));
    let request = Request::Del(del.clone());
    let mut outcome = ask(socket, &request, None, patience(&request), deadline);
    if is_absent(&outcome) {
        match leave(&queue, &del, is_uninstalled) {
            // The interface went with the rest.
            Ok(None) => return Ok(Value::Null),
            Ok(Some(file)) => {
                // An agent that has come meanwhile may have read the queue before.
                outcome = call(socket, &request, None, deadline);
                if is_absent(&outcome) {
                    return Ok(Value::Null);
                }
                // Its answer counts; it may have taken the file already. Without one the DEL may not be done, and podman asks
                // only once.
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

/// Leaves a DEL for the next agent, and gives its file; None if Tartan was uninstalled while this process waited.
///
/// `tartan uninstall` removes the plugin and then the queue, and this writes to the queue and then looks for the plugin. So one
/// of the two removes the file. The Debian package's plugin stays, but there the socket's folder goes, which ends the queue.
fn leave(queue: &DelQueue, del: &Del, is_uninstalled: impl Fn() -> bool) -> io::Result<Option<PathBuf>> {
    if is_uninstalled() {
        return Ok(None);
    }
    let file = queue.push(del);
    if !is_uninstalled() {
        return file.map(Some);
    }
    let _ = file.and_then(std::fs::remove_file);
    // With DELs of other processes in it, the last of them removes it.
    let _ = std::fs::remove_dir(queue.folder());
    Ok(None)
}

/// Whether this program's file is gone, and no upgrade has put another in its place. The kernel marks the path of a removed
/// file (proc_pid_exe(5)).
fn is_uninstalled() -> bool {
    let Ok(path) = std::env::current_exe() else { return false };
    let removed = path.as_os_str().as_bytes().strip_suffix(b" (deleted)");
    removed.is_some_and(|path| !Path::new(OsStr::from_bytes(path)).exists())
}

/// Asks for a DEL that an ADD follows at once. It waits for an agent as long as the ADD would, and leaves nothing for the next
/// agent.
pub(crate) fn for_del_before_add(socket: &str, del: Del, deadline: Instant) -> Result<Value, Failure> {
    let outcome = ask(socket, &Request::Del(del), None, AWAY, deadline);
    reach(Point::PluginAnswered);
    value(outcome)
}

/// Asks until there is an agent that answers, or patience ends.
fn ask(
    socket: &str,
    request: &Request,
    netns: Option<BorrowedFd<'_>>,
    patience: Duration,
    deadline: Instant,
) -> Result<Answer, RpcError> {
    reach(Point::PluginAsks);
    let until = deadline.min(Instant::now() + patience);
    let mut pause = PAUSES.0;
    loop {
        let outcome = call(socket, request, netns, deadline);
        if !is_away(&outcome, request) || Instant::now() + pause >= until {
            return outcome;
        }
        std::thread::sleep(pause);
        pause = PAUSES.1.min(pause * 2);
    }
}

fn patience(request: &Request) -> Duration {
    match request {
        Request::Del(_) | Request::Gc(_) => AWAY_FOR_MANY,
        _ => AWAY,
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

/// Whether an agent could not read the request for the pod's uid in it.
fn knows_no_uid(outcome: &Result<Answer, RpcError>) -> bool {
    let Ok(Answer::Error(failure)) = outcome else { return false };
    failure.code == FailureCode::Invalid && failure.message.contains("unknown field `uid`")
}

/// Whether no agent runs, or only one that is about to end.
fn is_absent(outcome: &Result<Answer, RpcError>) -> bool {
    match outcome {
        Ok(Answer::Error(failure)) => failure.code == FailureCode::Stopping,
        Err(RpcError::Unreachable { reason, .. }) => matches!(reason, Errno::ENOENT | Errno::ECONNREFUSED),
        _ => false,
    }
}

/// Whether the request was not begun, or can be done twice. An ADD that was cut off may have been done: the runtime
/// is told to try again, and deletes first.
fn is_away(outcome: &Result<Answer, RpcError>, request: &Request) -> bool {
    match outcome {
        // Its backlog is full.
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
    fn a_del_is_taken_back_if_the_plugin_goes_while_it_is_written() {
        let folder = tempfile::tempdir().unwrap();
        let queue = DelQueue::beside(&folder.path().join("tartand.sock"));
        let key =
            serde_json::from_value(serde_json::json!({"container": "c1", "interface": "eth0"})).unwrap();
        assert_eq!(leave(&queue, &Del { key }, || !queue.list().is_empty()).unwrap(), None);
        assert!(!queue.folder().exists());
    }
}

//! Stops this node's agent for `tartan uninstall`. Asks a running agent to leave the cluster, and holds its locks so that it
//! cannot restart during the removal.

use std::fs::{self, File};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::fcntl::{Flock, FlockArg};
use nix::sys::socket::sockopt::PeerCredentials;
use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, UnixAddr, UnixCredentials, bind, connect, getsockopt, listen,
    socket,
};
use nix::unistd::geteuid;
use tartan_api::rpc::{Leave, Request};
use tartan_api::verb::{AgentState, EndpointRow, LeaveResult, Uninstalled};

use super::{agent_still_running, places::AgentPaths};
use crate::client;

/// How long to wait for the agent to exit after it has left the cluster.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a killed agent may still hold its locks. The kernel releases them only when its last thread has exited.
const LOCK_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay between attempts to take the locks of an agent that does not answer.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between checks whether the agent has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Name of the abstract Unix socket that an agent binds to lock its network namespace.
const NAMESPACE: &[u8] = b"tartand";

/// The state of this node's agent.
pub(crate) enum Agent {
    /// The agent is running and answers requests. Holds the names of its pods.
    Answers(Vec<String>),
    /// The agent is running but does not answer. Holds a description of the lock that it has taken.
    Silent(String),
    /// No agent is running.
    Dead,
}

/// The agent's locks. While this value exists, no agent can start on this node.
pub(crate) struct Lock {
    _state: Option<Flock<File>>,
    _namespace: Option<OwnedFd>,
}

impl Lock {
    /// Takes the locks that an agent takes at startup. If another process holds one, the inner error describes that lock.
    fn take(places: &AgentPaths) -> Result<Result<Lock, String>> {
        let path = places.lock();
        let state = match File::options().write(true).open(&path) {
            Ok(file) => match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
                Ok(lock) => Some(lock),
                Err(_) => return Ok(Err(path.display().to_string())),
            },
            // If the lock file cannot be opened, for example because the state directory is gone, there is nothing to lock.
            Err(_) => None,
        };
        let name = UnixAddr::new_abstract(NAMESPACE)?;
        let own = open()?;
        if bind(own.as_raw_fd(), &name).is_ok() {
            listen(&own, Backlog::MAXCONN)?;
            return Ok(Ok(Lock { _state: state, _namespace: Some(own) }));
        }
        match listener(&name) {
            // Any user can bind an abstract socket name. A holder that runs as another user is not an agent, so ignore it.
            Ok(holder) if holder.uid() != geteuid().as_raw() => {
                Ok(Ok(Lock { _state: state, _namespace: None }))
            }
            _ => Ok(Err("this network namespace".into())),
        }
    }
}

fn open() -> nix::Result<OwnedFd> {
    // The holder of the lock socket never accepts connections, so `connect` must not block when the backlog is full.
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    socket(AddressFamily::Unix, SockType::Stream, flags, None)
}

/// Returns the credentials of the process that listens on a Unix socket.
fn listener(name: &UnixAddr) -> nix::Result<UnixCredentials> {
    let asking = open()?;
    connect(asking.as_raw_fd(), name)?;
    getsockopt(&asking, PeerCredentials)
}

/// Returns true if a process has the same root directory as this one, which is not the case in a container or a chroot. A
/// process outside this PID namespace has PID 0 (net/core/sock.c, cred_to_ucred), which is not in /proc, so the result is
/// false.
fn shares_root(pid: i32) -> bool {
    let root = |path: &str| fs::metadata(path).map(|folder| (folder.dev(), folder.ino())).ok();
    root(&format!("/proc/{pid}/root")).is_some_and(|theirs| Some(theirs) == root("/"))
}

impl Agent {
    /// Determines the agent's state. If no agent is running, also takes and returns its locks.
    pub(crate) fn look(places: &AgentPaths) -> Result<(Agent, Option<Lock>)> {
        let until = Instant::now() + LOCK_RELEASE_TIMEOUT;
        loop {
            let held = match Lock::take(places).context("cannot check whether the agent is running")? {
                Ok(lock) => return Ok((Agent::Dead, Some(lock))),
                Err(held) => held,
            };
            let asked =
                client::agent::Agent::Socket(places.socket()).ask::<Vec<EndpointRow>>(&Request::Endpoints);
            if let Ok(rows) = asked {
                let mut pods: Vec<String> = rows.iter().map(|row| row.pod.to_string()).collect();
                pods.dedup();
                return Ok((Agent::Answers(pods), None));
            }
            if Instant::now() >= until {
                return Ok((Agent::Silent(held), None));
            }
            sleep(LOCK_RETRY_INTERVAL);
        }
    }

    /// Returns true if the running agent belongs to another installation: it runs in a container, or outside this process's
    /// chroot.
    pub(crate) fn belongs_to_other_installation(places: &AgentPaths) -> bool {
        let names = [UnixAddr::new(places.socket().as_path()), UnixAddr::new_abstract(NAMESPACE)];
        let holders = names.into_iter().flatten().filter_map(|name| listener(&name).ok());
        // Ignore processes of other users, because any user can bind the abstract socket name.
        holders.filter(|holder| holder.uid() == geteuid().as_raw()).any(|holder| !shares_root(holder.pid()))
    }

    pub(crate) fn state(&self) -> AgentState {
        match self {
            Agent::Answers(_) => AgentState::Running,
            Agent::Silent(_) => AgentState::Silent,
            Agent::Dead => AgentState::Stopped,
        }
    }

    pub(crate) fn pods(&self) -> Vec<String> {
        match self {
            Agent::Answers(pods) => pods.clone(),
            Agent::Silent(_) | Agent::Dead => Vec::new(),
        }
    }

    /// Checks that the agent either answers or is not running. The uninstall must not start otherwise.
    ///
    /// # Errors
    /// Fails if an agent is running but does not answer.
    pub(crate) fn must_answer(&self, places: &AgentPaths) -> Result<()> {
        match self {
            Agent::Answers(_) | Agent::Dead => Ok(()),
            Agent::Silent(held) => Err(agent_still_running(format!(
                "tartand runs on this node (it holds {held}) and does not answer at {}; nothing was changed: stop it first",
                places.socket().display()
            ))
            .into()),
        }
    }

    /// Tells the agent to stop creating Docker networks. Otherwise, when uninstall removes a network whose subnets differ from
    /// the cluster's, the agent would create a replacement.
    pub(crate) fn stop_making_networks(&self, places: &AgentPaths) {
        if matches!(self, Agent::Answers(_)) {
            // Ignore errors, because the agent may be about to exit.
            let _ = client::agent::Agent::Socket(places.socket()).ask::<()>(&Request::StopMakingNetworks);
        }
    }

    /// Asks a running agent to leave the cluster, waits until it exits, and returns its locks.
    ///
    /// # Errors
    /// Fails if the agent rejects the request, or if an agent still holds the locks after the timeout.
    pub(crate) fn end(
        &self,
        places: &AgentPaths,
        lock: Option<Lock>,
        outcome: &mut Uninstalled,
    ) -> Result<Lock> {
        if let Some(lock) = lock {
            return Ok(lock);
        }
        let leave = Leave { node: None, force: true, without_store: true };
        let left: LeaveResult = client::agent::Agent::Socket(places.socket()).ask(&Request::Leave(leave))?;
        outcome.blocks = left.blocks;
        outcome.removed.extend(left.pods.iter().map(|pod| format!("interface of pod {pod}")));
        let deadline = Instant::now() + EXIT_TIMEOUT;
        loop {
            match Lock::take(places)? {
                Ok(lock) => return Ok(lock),
                Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL),
                Err(held) => {
                    return Err(agent_still_running(format!(
                        "tartand has left the cluster, but was started again (it holds {held}): stop its service, then \
                         run this again"
                    ))
                    .into());
                }
            }
        }
    }
}

//! Starts, stops and queries the agents of a lab. Each agent is a `tartand` process in its node's namespace.

use std::fs::{self, OpenOptions};
use std::io::{Read, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Error, Result, bail};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use serde::de::DeserializeOwned;
use tartan_api::rpc::{Answer, Request};
use tartan_api::verb::Status;
use tartan_kernel::netns::{self, NetnsId};

use crate::error::Unreachable;
use crate::machine;
use crate::names::{LabName, LabNode};
use crate::process;
use crate::programs::{Programs, spawn_in};
use crate::store;
use crate::wire::{self, INTERFACE};

/// How long to wait for an agent to exit before sending SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a new process to appear in /proc with its program's name.
const EXEC_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for an agent's response to a status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of log lines shown with an error.
const LOG_LINES: usize = 15;
/// Number of bytes read from the end of a log to find its last lines.
const LOG_BYTES: u64 = 16 << 10;

/// Writes an agent's configuration file. `store` holds the TOML lines that configure the store.
///
/// # Errors
/// Fails if a file cannot be written.
pub fn configure(lab: &LabName, node: &LabNode, store: &str) -> Result<()> {
    let files = lab.files(node);
    for folder in [&store::folder(lab), files.directory()] {
        fs::create_dir_all(folder).with_context(|| format!("cannot create {}", folder.display()))?;
    }
    let text = format!(
        "node_name = {:?}\n{store}state_dir = {:?}\nrun_dir = {:?}\ninterface = {INTERFACE:?}\n",
        node.as_str(),
        files.state(),
        files.directory(),
    );
    let config = files.config();
    fs::write(&config, text).with_context(|| format!("cannot write {}", config.display()))
}

/// Starts an agent without waiting for it to be ready.
///
/// # Errors
/// Fails if the node has no namespace, or the program cannot be started.
pub fn start(lab: &LabName, node: &LabNode, programs: &Programs) -> Result<()> {
    start_by(lab, node, &programs.tartand())
}

/// Starts an agent without waiting for it to be ready. `program` is `tartand`, or a wrapper that executes it.
///
/// # Errors
/// Fails for the same reasons as [`start`].
pub fn start_by(lab: &LabName, node: &LabNode, program: &Path) -> Result<()> {
    let files = lab.files(node);
    let log = OpenOptions::new().create(true).append(true).open(files.log());
    let log = log.with_context(|| format!("cannot open {}", files.log().display()))?;
    let mut command = Command::new(program);
    command.arg("--config").arg(files.config()).current_dir("/").process_group(0);
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    remove_tartan_env(&mut command);
    machine::identify(lab, node, &mut command);
    let mut child = spawn_in(wire::open(&lab.netns(node.as_str()))?.as_fd(), &mut command)?;
    let pid_file = files.pid();
    fs::write(&pid_file, format!("{}\n", child.id()))
        .with_context(|| format!("cannot write {}", pid_file.display()))?;
    // Spawning returns shortly before the kernel sets the process's new name (`begin_new_exec`, fs/exec.c), which `pid` checks.
    process::wait_until(EXEC_TIMEOUT, || pid(lab, node).is_some() || !matches!(child.try_wait(), Ok(None)));
    Ok(())
}

/// Stops an agent with `signal`, and with SIGKILL if it is still running after 5 seconds. If the agent is already exiting, only
/// waits for it. Does nothing if no agent is running.
///
/// # Errors
/// Fails if the agent still exists after SIGKILL.
pub fn end(lab: &LabName, node: &LabNode, signal: Signal) -> Result<()> {
    if let Some(pid) = last(lab, node)
        && !process::end(pid, namespace_of(lab, node)?, signal, STOP_TIMEOUT)
    {
        bail!("node {node}: the agent (process {pid}) did not exit, even after SIGKILL");
    }
    fs::remove_file(lab.files(node).pid()).ok();
    Ok(())
}

/// Returns the process ID of a node's agent, or `None` if it is not running.
pub fn pid(lab: &LabName, node: &LabNode) -> Option<Pid> {
    let namespace = namespace_of(lab, node).ok()?;
    last(lab, node).filter(|pid| process::is_in(*pid, namespace))
}

/// Returns the process ID from the node's PID file if that `tartand` process still exists, even if it is exiting.
fn last(lab: &LabName, node: &LabNode) -> Option<Pid> {
    let text = fs::read_to_string(lab.files(node).pid()).ok()?;
    let pid = Pid::from_raw(text.trim().parse().ok().filter(|pid| *pid > 1)?);
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
    (name.trim() == "tartand").then_some(pid)
}

/// Sends a request to a node's agent and returns the response.
///
/// # Errors
/// Returns [`Unreachable`] if the agent does not respond within `patience`, or the agent's error if it rejects the request.
pub fn ask<T: DeserializeOwned>(
    lab: &LabName,
    node: &LabNode,
    request: &Request,
    patience: Duration,
) -> Result<T> {
    let unreachable = || Unreachable(format!("node {node}: its agent does not respond"));
    match tartan_rpc::call(&lab.files(node).socket(), request, None, patience).with_context(unreachable)? {
        Answer::Ok(value) => serde_json::from_value(value)
            .with_context(|| format!("node {node}: cannot parse the agent's response")),
        Answer::Error(failure) => Err(Error::new(failure).context(format!("node {node}"))),
    }
}

/// Returns an agent's status.
///
/// # Errors
/// Fails if the agent does not respond.
pub fn status(lab: &LabName, node: &LabNode) -> Result<Status> {
    ask(lab, node, &Request::Status, STATUS_TIMEOUT)
}

/// Waits until an agent responds, whether or not it is healthy.
///
/// # Errors
/// Fails if the agent exits or does not respond in time. The error includes the end of its log.
pub fn wait_for_answer(
    lab: &LabName,
    node: &LabNode,
    patience: Duration,
    stop: &dyn Fn() -> Result<()>,
) -> Result<()> {
    wait(lab, node, patience, stop, |_| None)
}

/// Waits until an agent is healthy and at least `peers` of its peers are up.
///
/// # Errors
/// Fails if the agent exits or is not healthy in time. The error includes the agent's reasons and the end of its log.
pub fn wait_until_healthy(
    lab: &LabName,
    node: &LabNode,
    peers: usize,
    patience: Duration,
    stop: &dyn Fn() -> Result<()>,
) -> Result<()> {
    wait(lab, node, patience, stop, |status| {
        if !status.healthy {
            Some(format!("it is not healthy: {}", status.reasons.join("; ")))
        } else if status.peers.up < peers {
            Some(format!("{} of {peers} peers are up", status.peers.up))
        } else {
            None
        }
    })
}

/// Adds the node's name and the end of its log to an error.
pub fn with_log(lab: &LabName, node: &LabNode, error: &Error) -> Error {
    let path = lab.files(node).log();
    match last_lines(&path) {
        Ok(lines) if !lines.is_empty() => {
            anyhow::anyhow!("node {node}: {error:#}\nThe end of {}:\n{lines}", path.display())
        }
        _ => anyhow::anyhow!("node {node}: {error:#}\n{} is empty", path.display()),
    }
}

/// Waits until the agent responds and `missing` returns `None` for its status. Aborts if `stop` returns an error.
fn wait(
    lab: &LabName,
    node: &LabNode,
    patience: Duration,
    stop: &dyn Fn() -> Result<()>,
    missing: impl Fn(&Status) -> Option<String>,
) -> Result<()> {
    let mut reason = None;
    let mut stopped = Ok(());
    let done = process::wait_until(patience, || {
        stopped = stop();
        reason = match status(lab, node) {
            Ok(status) => missing(&status),
            Err(error) => Some(format!("{error:#}")),
        };
        reason.is_none() || stopped.is_err() || pid(lab, node).is_none()
    });
    stopped?;
    match reason {
        None => Ok(()),
        Some(_) if done => Err(with_log(lab, node, &anyhow::anyhow!("the agent has exited"))),
        Some(reason) => {
            let seconds = patience.as_secs();
            Err(with_log(lab, node, &anyhow::anyhow!("not ready after {seconds} s: {reason}")))
        }
    }
}

fn namespace_of(lab: &LabName, node: &LabNode) -> Result<NetnsId> {
    Ok(netns::id(wire::open(&lab.netns(node.as_str()))?.as_fd())?)
}

/// Removes inherited `TARTAN_*` variables, so that the user's settings for a real agent do not affect the lab.
pub(crate) fn remove_tartan_env(command: &mut Command) {
    let ours = std::env::vars_os().map(|(name, _)| name);
    for name in ours.filter(|name| name.to_string_lossy().starts_with("TARTAN_")) {
        command.env_remove(name);
    }
}

fn last_lines(path: &Path) -> Result<String> {
    let mut file = fs::File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(LOG_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(LOG_BYTES).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    let last = lines.get(lines.len().saturating_sub(LOG_LINES)..).unwrap_or_default();
    Ok(last.iter().map(|line| format!("  {line}\n")).collect::<String>().trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_excerpt_has_the_last_fifteen_lines() {
        let path = std::env::temp_dir().join(format!("tartan-netlab-log-{}", std::process::id()));
        let text: String = (1..=40).map(|line| format!("line {line}\n")).collect();
        fs::write(&path, text).unwrap();
        let lines = last_lines(&path).unwrap();
        fs::remove_file(&path).unwrap();
        assert_eq!(lines.lines().count(), 15);
        assert!(lines.starts_with("  line 26\n") && lines.ends_with("  line 40"), "{lines}");
    }
}

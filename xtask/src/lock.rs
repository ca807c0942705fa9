//! The machine-wide lock for network tests. Scenarios take the same lock in `lab/scenarios/src/lib.rs`.
//!
//! Labs take a shared lock, because each lab has its own network namespaces. A test that measures time or inspects the whole
//! machine takes an exclusive lock.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};

use crate::stop::Stop;

const PATH: &str = "/run/lock/tartan-test";
/// The environment variable that tells a test that the test runner already holds the lock.
pub(crate) const LOCK_HELD_VARIABLE: &str = "TARTAN_TEST_LOCK_HELD";
/// How often to check for a signal while waiting for the lock.
const SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A guard that releases the lock when it is dropped.
pub(crate) struct Lock {
    _file: Option<Flock<File>>,
}

impl Lock {
    /// Takes a shared lock, waiting until no process holds an exclusive lock.
    ///
    /// # Errors
    /// Fails if the lock file cannot be opened or a signal arrives.
    pub(crate) fn shared(stop: &Stop) -> Result<Lock> {
        take(FlockArg::LockShared, stop)
    }

    /// Takes an exclusive lock, waiting until no other process holds the lock.
    ///
    /// # Errors
    /// Fails if the lock file cannot be opened or a signal arrives.
    pub(crate) fn alone(stop: &Stop) -> Result<Lock> {
        take(FlockArg::LockExclusive, stop)
    }
}

fn take(how: FlockArg, stop: &Stop) -> Result<Lock> {
    if stop.is_requested() {
        bail!("stopped by a signal");
    }
    // flock(2) works on a read-only descriptor, so the file may belong to another user.
    let file = File::open(PATH)
        .or_else(|_| OpenOptions::new().write(true).create(true).truncate(false).mode(0o644).open(PATH));
    // On some systems, only root can create the file. Other users start no labs in tests.
    if file.is_err() && !tartan_privileges::is_privileged() {
        return Ok(Lock { _file: None });
    }
    let file = file.with_context(|| format!("cannot open {PATH}"))?;
    let at_once = match how {
        FlockArg::LockShared => FlockArg::LockSharedNonblock,
        _ => FlockArg::LockExclusiveNonblock,
    };
    match Flock::lock(file, at_once) {
        Ok(file) => Ok(Lock { _file: Some(file) }),
        Err((file, Errno::EWOULDBLOCK)) => wait(file, how, stop),
        Err((_, errno)) => Err(errno).with_context(|| format!("cannot lock {PATH}")),
    }
}

/// Waits for the lock on a separate thread. A blocking flock(2) call gets a place in the kernel's wait queue, but a signal does
/// not interrupt it.
fn wait(file: File, how: FlockArg, stop: &Stop) -> Result<Lock> {
    println!("waiting for other tests on this machine (lock {PATH})");
    let (sender, locked) = channel();
    // If the caller stops waiting, the send fails and the lock is released.
    std::thread::spawn(move || sender.send(Flock::lock(file, how)));
    loop {
        match locked.recv_timeout(SIGNAL_POLL_INTERVAL) {
            Ok(Ok(file)) => return Ok(Lock { _file: Some(file) }),
            Ok(Err((_, errno))) => return Err(errno).with_context(|| format!("cannot lock {PATH}")),
            Err(RecvTimeoutError::Timeout) if !stop.is_requested() => {}
            Err(_) => bail!("stopped while waiting for the lock {PATH}"),
        }
    }
}

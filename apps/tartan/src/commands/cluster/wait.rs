//! Waits for a node, and tells the user why that takes long.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;
use tartan_api::rpc::{Failure, FailureCode};

use crate::output::say;

/// How long a node may take for a step, including the pull of an image.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Repeats `attempt` until it succeeds, and regularly prints its error. `what` completes "waiting for".
pub(super) fn wait_for<T>(node: &str, what: &str, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let start = Instant::now();
    let mut reported_at = start;
    let mut reported = String::new();
    loop {
        let reason = match attempt() {
            Ok(value) => return Ok(value),
            Err(error) => format!("{error:#}"),
        };
        if start.elapsed() >= STEP_TIMEOUT {
            let message = format!("timed out waiting for {what}: {reason}");
            return Err(Failure { code: FailureCode::TryAgain, message }.into());
        }
        if reported_at.elapsed() >= REPORT_INTERVAL && reason != reported {
            say(format_args!("node {node}: still waiting for {what}: {reason}"));
            reported_at = Instant::now();
            reported = reason;
        }
        sleep(POLL_INTERVAL);
    }
}

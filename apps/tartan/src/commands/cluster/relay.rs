//! `tartan relay`: passes a request from standard input to the agent, and its answer back. `kubectl tartan` runs it in a pod.

use std::io::{self, BufRead, Read};

use anyhow::{Context, Result};
use tartan_api::VERSION;
use tartan_api::rpc::{Answer, Failure, FailureCode, MAX_MESSAGE, Request};

use crate::client::agent::Agent;
use crate::client::target::Shared;
use crate::output::print;

/// Forwards one request to the agent and prints the answer. The request ends at a newline, because some kubectl versions do not
/// pass the end of standard input to the pod.
///
/// # Errors
/// Fails if the agent does not answer.
pub(crate) fn relay(shared: &Shared) -> Result<()> {
    let mut line = String::new();
    let limit = MAX_MESSAGE as u64 + 1;
    io::stdin().lock().take(limit).read_line(&mut line).context("cannot read the request")?;
    let answer = match serde_json::from_str::<Request>(&line) {
        Ok(request) => Agent::Socket(shared.socket()?).answer(&request)?,
        Err(error) => {
            let message = format!("tartan {VERSION} on this node does not support the request: {error}");
            Answer::Error(Failure { code: FailureCode::Invalid, message })
        }
    };
    print(&(serde_json::to_string(&answer)? + "\n"))
}

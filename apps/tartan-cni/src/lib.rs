//! The Tartan CNI plugin (https://www.cni.dev/docs/spec/). It forwards the container runtime's requests to the node's agent and
//! returns the agent's answers. It keeps no state and starts no other program.
//!
//! podman 5, which does not support CNI, runs it with a subcommand. When the program is named `loopback`, it acts as the
//! `loopback` plugin.

mod agent_client;
mod config;
mod environment;
mod failure;
mod gc;
mod loopback;
mod netns;
mod outcome;
mod pod;
mod podman;
mod serve;

use std::env;
use std::io::Write;
use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use serde_json::{Value, json};
use tartan_api::cni::Version;
use tartan_api::conflist::LOOPBACK;

use environment::Environment;
use failure::Failure;

/// Runs the program with the arguments and the environment of this process.
pub fn main() -> ExitCode {
    let deadline = Instant::now() + serve::TIMEOUT;
    let mut words = env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned());
    if let Some(verb) = words.next() {
        return match podman::command(&verb, words.next().as_deref(), deadline) {
            Ok(answer) => print_answer(answer, ExitCode::SUCCESS),
            Err(failure) => print_answer(Some(json!({"error": failure.msg})), ExitCode::FAILURE),
        };
    }
    let text = config::read(std::io::stdin().lock());
    let version = text.as_ref().ok().and_then(|text| config::version(text).ok()).unwrap_or(Version::NEWEST);
    let is_loopback = env::args_os().next().is_some_and(|program| Path::new(&program).ends_with(LOOPBACK));
    let served = text.and_then(|text| match is_loopback {
        true => loopback::command(&Environment::of_process(), &text),
        false => serve::command(&Environment::of_process(), &text, deadline),
    });
    match served {
        Ok(answer) => print_answer(answer, ExitCode::SUCCESS),
        Err(failure) => print_answer(Some(failure.json(version)), ExitCode::FAILURE),
    }
}

/// Prints the answer for the runtime. If the write fails, the command fails, so that the runtime retries it.
fn print_answer(answer: Option<Value>, code: ExitCode) -> ExitCode {
    let Some(answer) = answer else { return code };
    match writeln!(std::io::stdout().lock(), "{answer:#}") {
        Ok(()) => code,
        Err(_) => ExitCode::FAILURE,
    }
}

/// The result of a command: optional JSON for standard output, or an error.
type CommandResult = Result<Option<Value>, Failure>;

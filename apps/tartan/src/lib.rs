//! The Tartan command line tool: sends requests to the node's agent and prints the responses.

mod args;
mod client;
mod commands;
#[cfg(test)]
mod documentation;
mod help;
mod input;
mod output;
mod pages;

use std::process::ExitCode;

use clap::FromArgMatches;

use args::Cli;
use client::kubectl::Kubectl;
use input::files::BadInput;
use input::usage::Usage;
use output::say;
use tartan_api::rpc::Failure;
use tartan_rpc::RpcError;

/// Note printed after an error if `kubectl tartan` found no cluster to connect to.
const NO_CLUSTER: &str =
    "the command ran against this machine, because kubectl is missing or has no current context";

/// Runs the program with the arguments and the environment of this process. `commit` is the Git commit that it was built from.
pub fn main(commit: &str) -> ExitCode {
    let (cli, note) = read(tartan_api::version_with_commit(commit).leak());
    output::terminal::Terminal::detect(cli.shared.output == output::Output::Wide);
    commands::run(cli, commit).unwrap_or_else(|error| {
        say(format_args!("error: {error:#}"));
        if let Some(note) = note {
            say(format_args!("{note}"));
        }
        ExitCode::from(exit_code(&error))
    })
}

/// Parses the command line. Also returns a note to print after any error.
///
/// When run as a kubectl plugin, the program queries the agents of a cluster, unless the user names an agent's socket or
/// kubectl has no current context.
fn read(version: &'static str) -> (Cli, Option<&'static str>) {
    let command = help::command().version(version);
    let called = std::env::args_os().next().unwrap_or_default();
    if !called.to_string_lossy().ends_with("kubectl-tartan") {
        let mut matches = command.bin_name("tartan").get_matches();
        return (Cli::from_arg_matches_mut(&mut matches).unwrap_or_else(|error| error.exit()), None);
    }
    let mut matches = Kubectl::add_flags(command.bin_name("kubectl tartan")).get_matches();
    let cluster = Kubectl::from_matches(&mut matches);
    let mut cli = Cli::from_arg_matches_mut(&mut matches).unwrap_or_else(|error| error.exit());
    if cli.shared.names_socket() {
        return (cli, None);
    }
    // With `--node`, assume a cluster even if kubectl reports no context.
    if cli.shared.node.is_none() && !cluster.is_known() {
        return (cli, Some(NO_CLUSTER));
    }
    cli.shared.cluster = Some(cluster);
    (cli, None)
}

/// Returns the exit code for an error: 1 for a negative result or another failure, 2 for invalid input, and 3 if the agent or
/// the store is unreachable.
fn exit_code(error: &anyhow::Error) -> u8 {
    if let Some(failure) = error.downcast_ref::<Failure>() {
        return failure.code.exit_code();
    }
    match error.downcast_ref::<RpcError>() {
        Some(RpcError::LongRequest { .. }) => 2,
        Some(_) => 3,
        None if error.is::<Usage>() || error.is::<BadInput>() => 2,
        None => 1,
    }
}

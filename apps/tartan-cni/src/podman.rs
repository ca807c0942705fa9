//! The netavark plugin for podman 5. netavark runs this program with a subcommand, and with JSON on standard input. Errors are
//! printed as `{"error": …}` on standard output, because podman shows standard error to the user unchanged.

use std::fs;
use std::io::stdin;
use std::os::fd::AsFd;
use std::path::Path;
use std::time::Instant;

use serde_json::json;
use tartan_api::cni::Add;
use tartan_api::netavark::{self, API_VERSION, Attachment, PodmanError};

use crate::failure::{Failure, code};
use crate::{CommandResult, agent_client, config, netns, serve};

/// Number of user IDs that `/proc/self/uid_map` shows in the host's initial user namespace.
const ALL_USERS: &str = "4294967295";

/// Runs podman's subcommand `verb`. `netns` is the argument after the subcommand.
pub(crate) fn command(verb: &str, netns: Option<&str>, deadline: Instant) -> CommandResult {
    match (verb, netns) {
        ("info", _) => Ok(Some(json!({"version": tartan_api::VERSION, "api_version": API_VERSION}))),
        ("create", _) => create(&config::read(stdin().lock())?),
        ("setup", Some(path)) => setup(&config::read(stdin().lock())?, path, deadline),
        ("teardown", _) => teardown(&config::read(stdin().lock())?, deadline),
        _ => {
            let verb: String = verb.chars().take(64).collect();
            let msg = format!(
                "{verb:?} is not supported; podman calls info, create, setup NETNS and teardown NETNS; CNI \
                 passes no arguments"
            );
            Err(Failure::new(code::ENVIRONMENT, msg))
        }
    }
}

/// Fills in the defaults of a new network's definition, which podman then stores. The agent is not involved.
fn create(text: &[u8]) -> CommandResult {
    refuse_rootless()?;
    let network: netavark::Network = config::from_json(text)?;
    let created = netavark::complete_network(&network, config::from_json(text)?).map_err(refused)?;
    if network.options.get("network").is_none_or(|name| name == "default") {
        // podman shows the plugin's standard error to the user.
        eprintln!(
            "warning: this network is not isolated from the network tartan, because both use the ClusterNetwork default; \
             `tartan network create NAME` creates a separate one"
        );
    }
    Ok(Some(created))
}

fn setup(text: &[u8], path: &str, deadline: Instant) -> CommandResult {
    refuse_rootless()?;
    let attachment: Attachment = config::from_json(text)?;
    let add = attachment.add(path).map_err(refused)?;
    let whom = format!("pod {}", add.pod);
    attach(attachment.network.socket(), add, deadline).map_err(|failure| failure.about(&whom))
}

fn attach(socket: &str, add: Add, deadline: Instant) -> CommandResult {
    let netns = netns::open(Path::new(&add.netns))?;
    // podman sends no teardown after a reboot or a crash, so this container ID may still have an interface.
    serve::detach_before_add(socket, add.key.clone(), deadline)?;
    let answer = agent_client::for_add(socket, add, netns.as_fd(), deadline)?;
    Ok(Some(netavark::status(&serve::added(socket, answer)?)))
}

/// Removes an interface. podman never retries, so the request is queued for the next agent if no agent is running.
fn teardown(text: &[u8], deadline: Instant) -> CommandResult {
    let attachment: Attachment = config::from_json(text)?;
    serve::detach(attachment.network.socket(), attachment.key(), deadline).map(|()| None)
}

/// Rejects rootless containers. podman runs them in a separate network namespace, which cannot reach the agent.
fn refuse_rootless() -> Result<(), Failure> {
    let users = fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    // The fields are the first ID inside the namespace, the first ID outside, and the number of IDs (user_namespaces(7)).
    match users.split_whitespace().nth(2) {
        Some(count) if count != ALL_USERS => {
            let msg = "rootless podman cannot use Tartan, because its containers are in the user's own network \
             namespace: run podman as root";
            Err(Failure::new(code::ENVIRONMENT, msg))
        }
        _ => Ok(()),
    }
}

fn refused(error: PodmanError) -> Failure {
    Failure::new(code::CONFIG, error.to_string())
}

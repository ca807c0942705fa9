//! Serves podman 5, whose netavark starts this program with a verb and JSON. Refusals are `{"error": …}` on standard output:
//! podman shows standard error to people as it is.

use std::fs;
use std::io::stdin;
use std::os::fd::AsFd;
use std::path::Path;
use std::time::Instant;

use serde_json::json;
use tartan_api::cni::Add;
use tartan_api::netavark::{self, API_VERSION, Attachment, PodmanError};

use crate::failure::{Failure, code};
use crate::{Served, ask, config, netns, serve};

/// The user ids of a user namespace that has all of them: that of the machine.
const ALL_USERS: &str = "4294967295";

/// Does what podman asks for; `netns` is the word behind the verb.
pub(crate) fn command(verb: &str, netns: Option<&str>, deadline: Instant) -> Served {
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

/// Completes a network for podman, which keeps it. The agent needs to know nothing of it.
fn create(text: &[u8]) -> Served {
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

fn setup(text: &[u8], path: &str, deadline: Instant) -> Served {
    refuse_rootless()?;
    let attachment: Attachment = config::from_json(text)?;
    let add = attachment.add(path).map_err(refused)?;
    let whom = format!("pod {}", add.pod);
    attach(attachment.network.socket(), add, deadline).map_err(|failure| failure.about(&whom))
}

fn attach(socket: &str, add: Add, deadline: Instant) -> Served {
    let netns = netns::open(Path::new(&add.netns))?;
    // podman deletes nothing after a reboot or a crash, so this id may have an interface already.
    serve::detach_before_add(socket, add.key.clone(), deadline)?;
    let answer = ask::for_add(socket, add, netns.as_fd(), deadline).map_err(of_old_agent)?;
    Ok(Some(netavark::status(&serve::added(socket, answer)?)))
}

/// Removes an interface. podman asks only once: without an agent the request is left for the next one.
fn teardown(text: &[u8], deadline: Instant) -> Served {
    let attachment: Attachment = config::from_json(text)?;
    serve::detach(attachment.network.socket(), attachment.key(), deadline).map(|()| None)
}

/// Refuses containers of other users: podman runs them in a network namespace of its own, which cannot reach the agent.
fn refuse_rootless() -> Result<(), Failure> {
    let users = fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    // The first id inside, the first outside, and how many (user_namespaces(7)).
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

/// Says what to do where the agent does not know podman's containers: an upgrade replaces this program first.
fn of_old_agent(failure: Failure) -> Failure {
    if failure.msg.contains("unknown field `container`") {
        let msg = "the agent is an older release that does not support podman containers: upgrade the agent";
        return Failure::new(failure.code, msg);
    }
    failure
}

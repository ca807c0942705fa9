//! The CNI commands: ADD, DEL, CHECK, GC, STATUS and VERSION.

use std::os::fd::AsFd;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tartan_api::capability;
use tartan_api::cni::{Add, Added, Check, Del, Gc, NetConf, Version};
use tartan_api::rpc::{FailureCode, Request};
use tartan_model::{AttachmentKey, PodName};

use crate::environment::{self, Environment, PodArgs};
use crate::failure::{Failure, code};
use crate::{CommandResult, agent_client, config, gc, netns, outcome, pod};

/// Maximum duration of one CNI command.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// Runs the command that the runtime set in `CNI_COMMAND`.
pub(crate) fn command(environment: &Environment, text: &[u8], deadline: Instant) -> CommandResult {
    match environment.command()? {
        "ADD" if config::is_paused(text) => Err(Failure::new(
            code::TRY_AGAIN,
            "this node is migrating to Tartan; if that has stopped, run `kubectl tartan migrate` again",
        )),
        "DEL" | "CHECK" | "GC" | "STATUS" if config::is_paused(text) => Ok(None),
        "ADD" => add(environment, text, deadline),
        "DEL" => del(environment, text, deadline),
        "CHECK" => check(environment, text, deadline),
        "GC" => gc(text, deadline),
        "STATUS" => status(text),
        "VERSION" => version(text),
        other => Err(unknown(other)),
    }
}

/// Returns the failure for a command that the specification does not have.
pub(crate) fn unknown(command: &str) -> Failure {
    let command: String = command.chars().take(64).collect();
    let msg = format!(
        "CNI_COMMAND: {command:?} is not supported; this plugin supports ADD, DEL, CHECK, GC, STATUS and VERSION"
    );
    Failure::new(code::ENVIRONMENT, msg)
}

fn add(environment: &Environment, text: &[u8], deadline: Instant) -> CommandResult {
    let conf = config::parse(text)?;
    let key = environment.key()?;
    let args = environment.pod_args()?;
    let pod = pod::identity(&args, &key.container)?;
    let whom = format!("pod {pod}");
    attach(environment, conf, key, pod, &args, deadline).map_err(|failure| failure.about(&whom))
}

fn attach(
    environment: &Environment,
    conf: NetConf,
    key: AttachmentKey,
    pod: PodName,
    args: &PodArgs,
    deadline: Instant,
) -> CommandResult {
    config::supported(&conf)?;
    let path = environment.netns()?;
    let netns = netns::open(Path::new(path))?;
    outcome::ensure_name_is_free(&conf, &key.interface, path)?;
    let labels = conf.args.cni.label_map().map_err(|error| Failure::new(code::CONFIG, error.to_string()))?;
    let mut ips = conf.ips().map_err(|error| Failure::new(code::CONFIG, error.to_string()))?;
    if ips.is_empty() {
        ips.extend(args.ip);
    }
    let by_capability = conf.runtime_config.mac.as_deref().filter(|mac| !mac.is_empty());
    let mac = by_capability.map(|mac| environment::mac("runtimeConfig.mac", mac)).transpose()?.or(args.mac);
    let host_ports = capability::host_ports(&conf.runtime_config.port_mappings)
        .map_err(|error| Failure::new(code::CONFIG, error.to_string()))?;
    let request = Add {
        key,
        pod,
        network: conf.network.clone(),
        netns: path.into(),
        labels,
        list: Some(conf.name.clone()),
        ips,
        mac,
        uid: args.uid.clone(),
        host_ports,
        bandwidth: conf.runtime_config.bandwidth.limits(),
        container: None,
    };
    let answer = agent_client::for_add(&conf.socket, request, netns.as_fd(), deadline)?;
    Ok(Some(outcome::result(conf.clone(), &added(&conf.socket, answer)?, path)))
}

/// Handles DEL, which is idempotent, prints nothing, and does not need the namespace (it may be gone). Unused configuration
/// fields, such as `prevResult`, are not parsed, so an error in them cannot leak an address.
fn del(environment: &Environment, text: &[u8], deadline: Instant) -> CommandResult {
    let socket = config::socket(text)?;
    let key = environment.key()?;
    let pod = environment.pod_args().and_then(|args| pod::identity(&args, &key.container));
    // The pod name is only used in messages. An invalid `CNI_ARGS` must not fail the DEL and leak an address.
    let whom = pod.map_or_else(|_| format!("container {key}"), |pod| format!("pod {pod}"));
    detach(&socket, key, deadline).map(|()| None).map_err(|failure| failure.about(&whom))
}

/// Asks the agent to remove an interface. Succeeds if the agent does not know the interface.
pub(crate) fn detach(socket: &str, key: AttachmentKey, deadline: Instant) -> Result<(), Failure> {
    removed(agent_client::for_del(socket, Del { key }, deadline))
}

/// Asks the agent to remove any leftovers of an interface that is about to be added.
pub(crate) fn detach_before_add(socket: &str, key: AttachmentKey, deadline: Instant) -> Result<(), Failure> {
    removed(agent_client::for_del_before_add(socket, Del { key }, deadline))
}

fn removed(outcome: Result<Value, Failure>) -> Result<(), Failure> {
    match outcome {
        Err(failure) if failure.code != FailureCode::NotFound.cni_code() => Err(failure),
        _ => Ok(()),
    }
}

fn check(environment: &Environment, text: &[u8], deadline: Instant) -> CommandResult {
    config::needs("CHECK", Version::V0_4_0, text)?;
    let conf = config::parse(text)?;
    let key = environment.key()?;
    let pod = pod::identity(&environment.pod_args()?, &key.container)?;
    let whom = format!("pod {pod}");
    compare(environment, &conf, key, deadline).map_err(|failure| failure.about(&whom))
}

fn compare(
    environment: &Environment,
    conf: &NetConf,
    key: AttachmentKey,
    deadline: Instant,
) -> CommandResult {
    let wrong = |what: String| Failure::new(code::CONFIG, what);
    let path = environment.netns()?;
    let netns = netns::open(Path::new(path))?;
    let result = conf.prev_result.as_ref();
    let result = result.ok_or_else(|| wrong("a CHECK needs prevResult, the result of the ADD".into()))?;
    let listed = result.listed(&key.interface, path).map_err(|error| wrong(error.to_string()))?;
    let request = Request::Check(Check { key, listed });
    agent_client::with_retries(&conf.socket, &request, Some(netns.as_fd()), deadline).map(|_| None)
}

fn gc(text: &[u8], deadline: Instant) -> CommandResult {
    config::needs("GC", Version::V1_1_0, text)?;
    let conf = gc::parse(text)?;
    let whom = format!("network {}", conf.name);
    let request = Request::Gc(Gc { valid: conf.valid()?, list: conf.name });
    agent_client::with_retries(&conf.socket, &request, None, deadline)
        .map(|_| None)
        .map_err(|failure| failure.about(&whom))
}

fn status(text: &[u8]) -> CommandResult {
    config::needs("STATUS", Version::V1_1_0, text)?;
    let conf = config::parse(text)?;
    if conf.always_ready {
        return Ok(None);
    }
    let whom = format!("network {}", conf.network);
    let unready = |failure: Failure| match failure.code {
        code::LIMITED => failure.about(&whom),
        _ => Failure { code: code::NOT_AVAILABLE, ..failure.about(&whom) },
    };
    agent_client::for_status(&conf.socket, conf.network).map(|()| None).map_err(unready)
}

/// Handles VERSION. Accepts any `cniVersion`, because the runtime uses this command to find a version that both sides support.
pub(crate) fn version(text: &[u8]) -> CommandResult {
    let written = if text.trim_ascii().is_empty() { None } else { config::written_version(text)? };
    let version = written.unwrap_or_else(|| Version::NEWEST.as_str().into());
    Ok(Some(json!({"cniVersion": version, "supportedVersions": Version::ALL})))
}

/// Parses the agent's answer to an ADD.
pub(crate) fn added(socket: &str, answer: Value) -> Result<Added, Failure> {
    serde_json::from_value(answer).map_err(|error| {
        let msg = format!("invalid response from the agent at {socket}: {error}; check that the agent and this plugin are the \
         same release");
        Failure::new(code::IO, msg)
    })
}

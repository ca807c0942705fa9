//! `tartan init` and `tartan join`: configure a running agent and the container runtimes, so that containers can reach each
//! other.

mod config;
pub(crate) mod docker;
pub(crate) mod firewall;
mod firewall_manager;
mod interrupt;
mod mesh_join;
pub(crate) mod network;
mod outside;
pub(crate) mod podman;
mod ranges;
mod runtime;
mod uplink;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use serde::Serialize;
use tartan_api::docker::RESTART_MARKER;
use tartan_api::rpc::{Failure, FailureCode, Request};
use tartan_api::verb::{Applied, ConditionRow, Status};
use tartan_model::{Cidr, Pool};
use tartan_objects::network::{ApiVersion, ClusterNetwork, FastPath, Kind, Metadata, Preset, Spec};
use tartan_objects::object::{Object, ObjectKind};

use crate::args::{Init, Join, SetupPaths};
use crate::client::agent::Agent;
use crate::client::target::Shared;
use crate::commands::managers;
use crate::commands::mesh;
use crate::input::prompt::Prompt;
use crate::input::usage::Usage;
use crate::output::waiting::waiting_for;
use crate::output::{Output, json, print, print_text, say};
use config::AgentConfig;
use docker::DaemonConfig;
use firewall::{Ports, Senders};
use firewall_manager::{FirewallManager, Needs};
use interrupt::Interrupts;

/// How long to wait for an agent to restart and connect to its store.
const RESTART_TIMEOUT: Duration = Duration::from_secs(15);
const INTERRUPTED: &str = "interrupted";
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Codes of the conditions that explain why an agent cannot use its store. Root causes come before their consequences.
const CAUSES: [&str; 5] = ["StoreUnavailable", "NoPassword", "NameInUse", "JoinWaits", "NotSynced"];
/// Name of the gossip store, in which the machines share the cluster's state directly with each other.
const GOSSIP: &str = "gossip";
const GOSSIP_SCHEME: &str = "gossip://";
/// The last of the suggested next commands. It is also suggested after a join.
const JOIN: &str = "tartan join";
const FAST_PATH: &str = "the fast path is enabled. Cached packets bypass other programs' counters and rate limits. To stop \
                         caching, set `fastPath: off` in the ClusterNetwork";

/// Result of `tartan init` or `tartan join`: what was done, and what the user should do next.
#[derive(Debug, Default, Serialize)]
struct SetupReport {
    /// Names of the ClusterNetworks that exist after the setup.
    networks: Vec<String>,
    /// True if this command created the networks.
    #[serde(skip)]
    are_networks_new: bool,
    /// The files that were written.
    written: Vec<PathBuf>,
    /// Problems that may cause trouble later, each with a remedy.
    warnings: Vec<String>,
    /// Effects on this machine that the user should know.
    notes: Vec<String>,
    /// Commands that the user may want to run next.
    next: Vec<String>,
}

/// What setup may change on this machine if the user consents.
struct Host {
    prompt: Prompt,
    firewall: Option<FirewallManager>,
}

impl Host {
    fn find(shared: &Shared, prompt: Prompt, may_open_firewall: bool) -> Host {
        Host {
            prompt,
            firewall: FirewallManager::find(Path::new("/"), prompt, may_open_firewall)
                .filter(|_| shared.lab.is_none()),
        }
    }

    /// Returns a warning if the firewall stays closed.
    fn open_firewall(&mut self, needs: &Needs) -> Result<Option<String>> {
        self.firewall.as_mut().map_or(Ok(None), |firewall| firewall.open(needs))
    }
}

/// Runs `tartan init`: selects the store, creates the network if there is none, and configures the container runtimes.
///
/// # Errors
/// Fails if the agent does not answer, or if a file cannot be written.
pub(crate) fn init(shared: &Shared, args: &Init) -> Result<()> {
    let agent = Agent::Socket(shared.socket()?);
    let mut done = SetupReport::default();
    let pools = pools(&args.pools, args.preset.unwrap_or(Preset::Flannel))?;
    // Check the given ranges before changing anything. `existing_networks` checks the default range.
    if let Some(pools) = pools.as_deref().filter(|_| shared.lab.is_none()) {
        ranges::check(pools)?;
        ranges::confirm_routes(pools, Prompt::new(args.yes))?;
    }
    if let Some(interface) = &args.interface {
        uplink::set(shared, &args.places, interface, &mut done)?;
    }
    let config = AgentConfig::find(shared, &args.places)?;
    let status: Status = agent.ask(&Request::Status)?;
    let is_weave = args.preset == Some(Preset::Weave);
    let store = args.store.as_deref().or(is_weave.then_some(GOSSIP));
    if store == Some(GOSSIP) && status.store.kind != GOSSIP {
        let left = names(&agent).ok().filter(|names| !names.is_empty());
        let warning = left.map(|names| mesh_join::replacement_warning(&names, &status.store.kind));
        Prompt::new(args.yes).confirm(|| warning.clone())?;
        done.warnings.extend(warning);
    }
    // The nodes of a lab already have a password.
    if is_weave && shared.lab.is_none() {
        done.written.extend(config.make_password()?);
    }
    let accept = || existing_networks(&agent, args, store, shared.lab.is_none());
    let known = match store {
        Some(store) => use_store(&agent, &status, &config, &[("store", store)], &mut done, accept)?,
        None => accept()?,
    };
    if known.is_empty() && shared.lab.is_none() {
        done.warnings.extend(outside::warning(pools.as_deref()));
    }
    done.are_networks_new = known.is_empty();
    done.networks = if known.is_empty() { make_network(&agent, args, pools)? } else { known };
    // An agent that does not settle causes only a warning: a machine without an uplink can still run pods.
    match agent.wait_for_all() {
        Err(error) if is_unsettled(&error) => done.warnings.push(format!("{error:#}")),
        answer => answer?,
    }
    finish(shared, &agent, &args.places, Host::find(shared, Prompt::new(args.yes), args.open_firewall), done)
}

fn is_unsettled(error: &anyhow::Error) -> bool {
    error.downcast_ref::<Failure>().is_some_and(|failure| failure.code == FailureCode::NotSettled)
}

/// Runs `tartan join`. With a store argument, joins this machine to that cluster. Without one, prints the command to run on the
/// next machine.
///
/// # Errors
/// Fails if the store supports only one machine, if the agent does not answer, or if a file cannot be written.
pub(crate) fn join(shared: &Shared, args: Join) -> Result<()> {
    let mut done = SetupReport::default();
    if let Some(interface) = &args.interface {
        uplink::set(shared, &args.places, interface, &mut done)?;
    }
    let config = AgentConfig::find(shared, &args.places)?;
    let Some(store) = args.store else {
        let line = match config.keys()?.store.as_deref() {
            Some(GOSSIP) => {
                let address = mesh_join::reachable_address(&Agent::Socket(shared.socket()?))?;
                say(format_args!("{}", mesh_join::password_hint(&config.password_file()?)));
                format!("tartan join {GOSSIP_SCHEME}{address}")
            }
            _ => config.join_command()?,
        };
        return match shared.output {
            Output::Json => print(&json(&serde_json::json!({ "command": line }))?),
            _ => print(&(line + "\n")),
        };
    };
    let agent = Agent::Socket(shared.socket()?);
    let mut host = Host::find(shared, Prompt::new(false), args.open_firewall);
    if let Some(machines) = mesh_join::machines(&store) {
        mesh_join::require_password(&config.password_file()?)?;
        // Members must be able to connect to this node before it can read the mesh's state.
        let uplink = agent.ask::<Status>(&Request::Status)?.uplink.map(|it| it.interface.to_string());
        let nodes = Some(Ports { has_esp: true, ..Ports::of_nodes(None, true) });
        let closed = host.open_firewall(&Needs { nodes, uplink, ..Needs::default() })?;
        let joined =
            join_mesh(&agent, &config, machines, args.leave_mine, &mut done).and_then(|()| names(&agent));
        if let Some(closed) = closed.filter(|_| joined.is_err()) {
            say(format_args!("warning: {closed}"));
        }
        joined?;
        if shared.lab.is_none() {
            uplink::follow_contacts(shared, &args.places, machines, &mut done)?;
        }
        return finish_join(shared, &agent, &args.places, host, done);
    }
    if args.leave_mine {
        let usage = format!(
            "--leave-mine applies only when joining a mesh: specify one of its machines, as in {GOSSIP_SCHEME}HOST"
        );
        return Err(Usage(usage).into());
    }
    let authority = args.etcd_ca_text.map(|text| config.write_authority(&text)).transpose()?;
    done.written.extend(authority.clone());
    let authority = authority.map(|path| path.display().to_string());
    let mut keys = vec![("store", store.as_str())];
    keys.extend(args.etcd_user.as_deref().map(|user| ("etcd_user", user)));
    keys.extend(authority.as_deref().map(|path| ("etcd_ca", path)));
    let status: Status = agent.ask(&Request::Status)?;
    use_store(&agent, &status, &config, &keys, &mut done, || Ok(()))?;
    finish_join(shared, &agent, &args.places, host, done)
}

fn finish_join(
    shared: &Shared,
    agent: &Agent,
    places: &SetupPaths,
    host: Host,
    mut done: SetupReport,
) -> Result<()> {
    done.networks = names(agent)?;
    if done.networks.is_empty() {
        done.warnings
            .push("the cluster has no network yet: create one with `tartan init` on any machine".into());
    }
    finish(shared, agent, places, host, done)
}

/// Joins the mesh that `machines` belong to, and waits until the agent has synchronized its state with the mesh.
fn join_mesh(
    agent: &Agent,
    config: &AgentConfig,
    machines: &str,
    leave_mine: bool,
    done: &mut SetupReport,
) -> Result<()> {
    let status: Status = agent.ask(&Request::Status)?;
    use_store(agent, &status, config, &[("store", GOSSIP), ("peers", machines)], done, || Ok(()))?;
    let contacts: Vec<String> = machines.split(',').map(|machine| machine.trim().to_owned()).collect();
    let joined = waiting_for(&format!("the mesh of {machines}"), || {
        // Connect explicitly, because an agent that had started its own mesh would otherwise stay in that mesh.
        mesh::connect(agent, &contacts, leave_mine)?;
        let until = Instant::now() + RESTART_TIMEOUT;
        let is_behind =
            |status: Status| status.conditions.iter().any(|condition| condition.code == "NotSynced");
        while Instant::now() < until && agent.ask(&Request::Status).is_ok_and(is_behind) {
            sleep(POLL_INTERVAL);
        }
        Ok(())
    });
    // After a failed join, a mesh member stays in its current mesh. Restore its peers, so that it does not keep a mistyped
    // address.
    if joined.is_err() && status.store.kind == GOSSIP && done.written.iter().any(|path| path == config.path())
    {
        config.restore()?;
        restart(agent, true)?;
    }
    joined
}

/// Writes `keys` to the agent's configuration, and restarts the agent if the file changed. Reverts to the previous store if the
/// new store does not answer, or if `accept` rejects its contents.
fn use_store<T>(
    agent: &Agent,
    before: &Status,
    config: &AgentConfig,
    keys: &[(&str, &str)],
    done: &mut SetupReport,
    accept: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let interrupts = Interrupts::hold()?;
    let Some(old) = config.set(keys)? else { return accept() };
    if let Err(error) = agent.ask::<()>(&Request::Restart) {
        // The agent did not restart and keeps its old settings, so restore the configuration file to match.
        old.put_back()?;
        return Err(error);
    }
    let path = config.path();
    let changed = if matches!(keys, [("interface", _)]) { "interface" } else { "store" };
    let restored =
        format!("the agent uses its previous {changed} again, and {} is unchanged", path.display());
    let what = "the agent to reach its new store; Ctrl-C reverts the change";
    let reached = waiting_for(what, || wait_for_store(agent, before, &interrupts));
    let is_interrupted = reached.as_ref().is_err_and(|reason| reason == INTERRUPTED);
    let outcome = match reached {
        Ok(()) => accept().map_err(|error| error.context(restored)),
        Err(reason) => {
            let message = format!("{reason}; {restored}");
            Err(Failure { code: FailureCode::Store, message }.into())
        }
    };
    if outcome.is_ok() {
        done.written.push(path.to_owned());
        return outcome;
    }
    // Revert the change, so that a mistyped address does not remove the node from its current cluster.
    old.put_back()?;
    let unchanged = || format!("{} is unchanged, but the agent must be restarted", path.display());
    waiting_for("the agent to return to its previous store", || restart(agent, !is_interrupted))
        .with_context(unchanged)?;
    outcome
}

/// Restarts an agent that may still be starting, and optionally waits until it answers again. An agent opens its socket only after its first
/// attempt to reach the store.
fn restart(agent: &Agent, should_wait: bool) -> Result<()> {
    let before: Status = retry(|| agent.ask(&Request::Status))?;
    retry(|| agent.ask::<()>(&Request::Restart))?;
    if !should_wait {
        return Ok(());
    }
    let mut was_away = false;
    retry(|| match agent.ask::<Status>(&Request::Status) {
        Ok(status) if !was_away && status.since == before.since => bail!("the agent did not restart"),
        answer => answer.map(drop).inspect_err(|_| was_away = true),
    })
}

/// Retries a request until it succeeds or [`RESTART_TIMEOUT`] has passed.
fn retry<T>(mut request: impl FnMut() -> Result<T>) -> Result<T> {
    let until = Instant::now() + RESTART_TIMEOUT;
    loop {
        match request() {
            Err(_) if Instant::now() < until => sleep(POLL_INTERVAL),
            answer => return answer,
        }
    }
}

/// Waits until the agent has restarted and is connected to its store. On timeout or interrupt, returns the reason as the error.
fn wait_for_store(agent: &Agent, before: &Status, interrupts: &Interrupts) -> Result<(), String> {
    let (until, mut was_away) = (Instant::now() + RESTART_TIMEOUT, false);
    loop {
        let reason = match agent.ask::<Status>(&Request::Status) {
            Ok(status) if !was_away && status.since == before.since => "the agent did not restart".to_owned(),
            Ok(status) if status.store.connected => return Ok(()),
            Ok(status) => cause(&status.conditions),
            Err(error) => {
                was_away = true;
                format!("{error:#}")
            }
        };
        if interrupts.was_signaled() {
            return Err(INTERRUPTED.into());
        }
        if Instant::now() >= until {
            return Err(reason);
        }
        sleep(POLL_INTERVAL);
    }
}

/// Returns the message of the condition that best explains why the agent cannot reach its store.
fn cause(conditions: &[ConditionRow]) -> String {
    let of = |code: &str| conditions.iter().find(|condition| condition.code == code);
    let cause = CAUSES.into_iter().find_map(of);
    cause.map_or_else(
        || "the store or the other machines do not answer".into(),
        |condition| condition.message.clone(),
    )
}

/// Returns the traffic that the machine's firewall must accept. The ports are those of the first network.
fn needs(agent: &Agent) -> Result<Needs> {
    let status: Status = agent.ask(&Request::Status)?;
    let networks =
        Vec::from_iter(cluster_networks(agent)?.iter().filter_map(|network| network.resolve().ok()));
    let has_peers = status.store.kind != "sqlite";
    Ok(Needs {
        nodes: has_peers.then(|| Ports::of_nodes(networks.first(), status.store.kind == GOSSIP)),
        uplink: status.uplink.map(|it| it.interface.to_string()),
        pools: networks.iter().flat_map(|network| network.ranges()).collect(),
        name_servers: status.name_servers,
    })
}

fn cluster_networks(agent: &Agent) -> Result<Vec<ClusterNetwork>> {
    let objects: Vec<Object> = agent.ask(&Request::Get { kind: ObjectKind::ClusterNetwork, name: None })?;
    let network = |object| match object {
        Object::ClusterNetwork(network) => Some(network),
        _ => None,
    };
    Ok(objects.into_iter().filter_map(network).collect())
}

fn names(agent: &Agent) -> Result<Vec<String>> {
    Ok(cluster_networks(agent)?.iter().map(|network| network.metadata.name.to_string()).collect())
}

/// Returns the names of the existing networks. Fails if networks exist but none matches the flags, or if none exists and the
/// default range conflicts with this machine's addresses. `is_here` is true if the agent runs in this process's network
/// namespace.
fn existing_networks(agent: &Agent, args: &Init, store: Option<&str>, is_here: bool) -> Result<Vec<String>> {
    let known = names(agent)?;
    if known.is_empty() {
        if is_here && args.pools.is_empty() {
            let range = default_range(args.preset.unwrap_or(Preset::Flannel));
            let pools = [Pool::new(range.parse()?, None)?];
            ranges::check(&pools)?;
            ranges::confirm_routes(&pools, Prompt::new(args.yes))?;
        }
    } else if !cluster_networks(agent)?.iter().any(|network| matches_flags(network, args)) {
        let change =
            "change it: tartan get clusternetwork -o yaml >network.yaml, then tartan apply -f network.yaml";
        // The agent returns to its previous store after this error, so suggest switching to the new store first.
        let first = store.map(|store| format!("use it as it is (tartan init --store {store}), then "));
        let (known, first) = (known.join(", "), first.unwrap_or_default());
        return Err(Usage(format!("a network already exists ({known}); {first}{change}")).into());
    }
    Ok(known)
}

/// Returns true if a network has the settings that the flags ask for, so that `init` can be repeated.
fn matches_flags(network: &ClusterNetwork, args: &Init) -> bool {
    let has_pools = || network.resolve().is_ok_and(|network| network.ranges().eq(args.pools.iter().copied()));
    args.preset.is_none_or(|preset| network.spec.preset == Some(preset))
        && args.fast_path.is_none_or(|mode| network.resolve().is_ok_and(|network| network.fast_path == mode))
        && (args.pools.is_empty() || has_pools())
}

/// Creates the ClusterNetwork `default`, and returns the names of the applied objects.
fn make_network(agent: &Agent, args: &Init, pools: Option<Vec<Pool>>) -> Result<Vec<String>> {
    let object = Object::ClusterNetwork(ClusterNetwork {
        api_version: ApiVersion::V1alpha1,
        kind: Kind::ClusterNetwork,
        metadata: Metadata { name: "default".parse()? },
        spec: Spec {
            preset: Some(args.preset.unwrap_or(Preset::Flannel)),
            pools,
            fast_path: args.fast_path,
            ..Spec::default()
        },
    });
    let applied: Vec<Applied> = agent.ask(&Request::Apply { objects: vec![object] })?;
    Ok(applied.into_iter().map(|applied| applied.name).collect())
}

/// Returns the preset's default pod range, which is used without `--pool`.
fn default_range(preset: Preset) -> &'static str {
    match preset {
        Preset::Flannel | Preset::Canal | Preset::Calico => "10.244.0.0/16",
        Preset::Weave => "10.32.0.0/12",
    }
}

fn pools(ranges: &[Cidr], preset: Preset) -> Result<Option<Vec<Pool>>> {
    let pools: Vec<Pool> = ranges
        .iter()
        .map(|range| {
            // Use the preset's block size only if such a block fits into the range.
            let size = preset.block_size(range.family()).filter(|size| *size >= range.length());
            Pool::new(*range, size).map_err(|error| Usage(format!("--pool {range}: {error}")))
        })
        .collect::<Result<_, _>>()?;
    Ok((!pools.is_empty()).then_some(pools))
}

/// Configures the container runtimes for the network, and prints the result with warnings and next steps.
fn finish(
    shared: &Shared,
    agent: &Agent,
    places: &SetupPaths,
    mut host: Host,
    mut done: SetupReport,
) -> Result<()> {
    done.written.dedup();
    let runtime = runtime::Runtime::find(shared, places)?;
    let (network, socket) = (done.networks.first().cloned(), shared.socket()?);
    if let Some(network) = &network {
        done.written.extend(runtime.describe(network, &socket)?);
        done.warnings.extend(runtime.others());
    }
    let needs = needs(agent)?;
    done.warnings.extend(host.open_firewall(&needs)?);
    let status: Status = agent.ask(&Request::Status)?;
    done.warnings.extend(status.reasons.into_iter().chain(status.warnings));
    let has_fast_path =
        |network: &ClusterNetwork| network.resolve().is_ok_and(|it| it.fast_path == FastPath::Auto);
    if cluster_networks(agent)?.iter().any(has_fast_path) {
        done.notes.push(FAST_PATH.into());
    }
    if shared.lab.is_none() {
        let machine = Path::new("/");
        done.warnings.extend(managers::warnings(machine));
        if let (None, Some(ports)) = (&host.firewall, &needs.nodes) {
            done.warnings.extend(firewall::warnings(ports));
        }
        if let Some(network) = &network {
            configure_engines(machine, network, &socket, &needs, &host, &mut done)?;
        }
        // The agent reported Docker's DNS setting before this command wrote it.
        if done.written.iter().any(|path| path.ends_with("daemon.json")) {
            let outdated = status.conditions.iter().find(|condition| condition.code == "DockerDnsNotSet");
            done.warnings.retain(|warning| outdated.is_none_or(|it| *warning != it.message));
        }
    }
    if done.next.is_empty() {
        done.next.push("podman run --network tartan --rm busybox ip address".into());
    }
    done.next.push("tartan status".into());
    if status.store.kind != "sqlite" {
        done.next.push(JOIN.into());
    }
    match shared.output {
        Output::Json => print(&json(&done)?),
        _ => print_text(&text(&done)),
    }
}

/// Formats the result as text: written files, networks, notes, warnings and suggested next commands.
fn text(done: &SetupReport) -> String {
    let written = done.written.iter().map(|path| format!("wrote {}\n", path.display()));
    let state = if done.are_networks_new { "was created" } else { "exists" };
    let networks = done.networks.iter().map(|name| format!("network {name} {state}\n"));
    let notes = done.notes.iter().map(|note| format!("note: {note}\n"));
    let warnings = done.warnings.iter().map(|warning| format!("warning: {warning}\n"));
    let remark =
        |command: &str| if command == JOIN { "    # prints the command for the next machine" } else { "" };
    let next = done.next.iter().map(|command| format!("  {command}{}\n", remark(command)));
    written.chain(networks).chain(notes).chain(warnings).chain(["next:\n".into()]).chain(next).collect()
}

/// Configures podman and Docker, if they are installed, for the network and the node's DNS servers. The agent creates Docker's
/// network itself.
fn configure_engines(
    root: &Path,
    network: &str,
    socket: &Path,
    needs: &Needs,
    host: &Host,
    done: &mut SetupReport,
) -> Result<()> {
    let name_servers = &needs.name_servers;
    let [docker, podman] = ["dockerd", "podman"].map(|name| runtime::program(root, name).is_some());
    if docker {
        done.next.push("docker run --network tartan --rm busybox ip address".into());
    }
    if podman {
        done.written.extend(podman::describe(root, network, socket)?);
        done.warnings.extend(podman::warning(root));
        if podman::enable_socket(root, host.prompt)? {
            done.notes.push(podman::SOCKET_ENABLED.into());
        }
        done.next.push("podman run --network tartan --rm busybox ip address".into());
    }
    // Docker needs an IPv4 DNS server, because it does not support IPv6-only networks.
    let of_docker = name_servers.iter().find(|server| docker && server.is_ipv4());
    if of_docker.is_none() && (!podman || name_servers.is_empty()) {
        return Ok(());
    }
    let numbers = vec![("udp", 53), ("tcp", 53)];
    let ports =
        Ports { senders: Senders::Containers(name_servers.to_vec()), what: "DNS", numbers, has_esp: false };
    let closed = if host.firewall.is_none() { firewall::warnings(&ports) } else { Vec::new() };
    let is_closed = !closed.is_empty() || host.firewall.as_ref().is_some_and(|it| !it.allows_dns(needs));
    if let Some(server) = of_docker
        && let Err(error) = configure_docker_dns(root, socket, *server, is_closed, done)
    {
        done.warnings.push(format!("cannot configure Docker to use the DNS server {server}: {error:#}"));
    }
    done.warnings.extend(closed);
    Ok(())
}

/// Configures Docker to give containers the node's DNS server. If a firewall may block that server (`is_closed`), only warns,
/// because containers would then be unable to resolve any name.
fn configure_docker_dns(
    root: &Path,
    socket: &Path,
    server: IpAddr,
    is_closed: bool,
    done: &mut SetupReport,
) -> Result<()> {
    let mut config = DaemonConfig::read(root)?;
    if config.names(server) {
        return Ok(());
    }
    config.add(server);
    let (path, dns) = (config.path().display().to_string(), config.dns());
    let names = "then containers can resolve the names of containers on other machines";
    if docker::has_flag(root) {
        done.warnings.push(format!("Docker's name servers are set by --dns: put {server} first; {names}"));
    } else if is_closed {
        done.warnings
            .push(format!("open the firewall, then repeat this command, or put {dns} into {path}; {names}"));
    } else {
        config.write()?;
        done.written.push(config.path().to_owned());
        // The marker only makes `tartan status` repeat the warning below.
        let _ = std::fs::write(socket.with_file_name(RESTART_MARKER), "");
        done.warnings
            .push(format!("restart Docker, so that it reads {path}: systemctl restart docker; {names}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_join_reports_the_root_cause() {
        let condition =
            |code: &str| ConditionRow { code: code.into(), message: format!("of {code}"), count: 1 };
        let all = ["NotSynced", "NoNetwork", "NoPassword"].map(condition);
        assert_eq!(cause(&all), "of NoPassword");
        assert_eq!(cause(&all[..2]), "of NotSynced");
        assert!(!cause(&[condition("PeerUnreachable")]).contains("PeerUnreachable"));
    }
}

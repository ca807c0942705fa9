//! The entry point of `tartand`: reads the configuration, builds the agent and runs it.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::Instant;

use anyhow::Context;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use tartan_kernel::{Kernel, Marks, Pins, use_one_arena};
use tartan_rpc::DelQueue;
use tracing::{error, info, warn};
use tracing_subscriber::EnvFilter;

use crate::agent::{Agent, End, Parts};
use crate::api::{HttpApi, SocketApi, show_health};
use crate::authorizer::AuthorizerThread;
use crate::cluster::{self, IdentityTaken, Owner, SavedCopy};
use crate::config::{Config, Guards, StoreUrl, print_error, print_man_page};
use crate::containers::{Containers, DaemonSettings};
use crate::event::Inbox;
use crate::flows::Archive;
use crate::installation::Installation;
use crate::kernel::UplinkConfig;
use crate::machine::Machine;
use crate::metrics::Metrics;
use crate::names::Names;
use crate::node::{Identity, Lock};
use crate::state::{Backup, Journal};
use crate::systemd::{self, LogWriter};
use crate::tunnel::{TunnelConfig, TunnelThread};
use crate::wireguard::WireGuardConfig;
use crate::{boot, conflist, node_name};

/// The log target of messages about the program as a whole.
const LOG: &str = "tartand";
/// The exit code for an invalid configuration, or a host on which the agent cannot run.
const EXIT_INVALID: u8 = 2;
/// The exit code for a store that cannot be reached.
const EXIT_STORE_UNREACHABLE: u8 = 3;

/// Runs the agent with this process's arguments and environment. `commit` is the Git commit that it was built from.
pub fn main(commit: &str) -> ExitCode {
    systemd::table_owners::close_passed();
    use_one_arena();
    // Only packaging needs `--man-page`, so it is not a documented flag.
    if std::env::args().nth(1).is_some_and(|word| word == "--man-page") {
        return print_man_page();
    }
    // The chart starts the change feed's writer. Tests pass a kubeconfig as the second argument.
    #[cfg(feature = "kubernetes")]
    if std::env::args().nth(1).is_some_and(|word| word == "change-feed") {
        start_log("info");
        return exit_code(cluster::kube::run_change_feed(std::env::args_os().nth(2).map(Into::into)));
    }
    // The unit `tartand-firewall` passes this flag. It must work even if the configuration is invalid.
    if std::env::args().nth(1).is_some_and(|word| word == "--restore-firewall") {
        start_log("info");
        return exit_code(boot::restore_firewall(&Config::find_state_dir()));
    }
    let config = match Config::load(tartan_api::version_with_commit(commit).leak()) {
        Ok(config) => config,
        Err(refused) => return refused.exit(),
    };
    if config.only_validates {
        return exit_code(cluster::check_files(&config));
    }
    start_log(&config.log);
    match run(&config) {
        Ok(End::Stop | End::Left) => ExitCode::SUCCESS,
        Ok(End::Restart) => {
            let error = restart();
            error!(target: LOG, "cannot restart: {error}");
            ExitCode::from(EXIT_INVALID)
        }
        Err(error) => {
            error!(target: LOG, "{error:#}");
            print_error(&format_args!("{error:#}"));
            let is_unreachable = error.chain().any(|cause| cause.is::<tartan_store::StoreError>());
            ExitCode::from(if is_unreachable { EXIT_STORE_UNREACHABLE } else { EXIT_INVALID })
        }
    }
}

fn exit_code(outcome: anyhow::Result<()>) -> ExitCode {
    let Err(error) = outcome else { return ExitCode::SUCCESS };
    print_error(&format_args!("{error:#}"));
    ExitCode::from(EXIT_INVALID)
}

fn start_log(filter: &str) {
    let filter = EnvFilter::try_new(filter).unwrap_or_else(|_| EnvFilter::new("info"));
    // Drop log lines that cannot be written. By default, tracing reports such a failure on standard error, and panics
    // if standard error is the stream that failed.
    let to_journal = systemd::logs_to_journal();
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(LogWriter { to_journal });
    let log = log.with_ansi(false).log_internal_errors(false);
    if to_journal { log.without_time().init() } else { log.init() }
}

/// Executes the program again in this process, so that it rereads the configuration. Returns only on failure.
fn restart() -> std::io::Error {
    let program = match std::env::current_exe() {
        // The kernel appends " (deleted)" to the path if an upgrade has replaced the program's file.
        Ok(program) => program.to_string_lossy().trim_end_matches(" (deleted)").to_owned(),
        Err(error) => return error,
    };
    Command::new(program).args(std::env::args_os().skip(1)).exec()
}

fn run(config: &Config) -> anyhow::Result<End> {
    if let Some(point) = tartan_fault::Point::chosen() {
        warn!(target: LOG, "{}: this agent will kill itself at fault point {}", tartan_fault::VARIABLE, point.name());
    }
    // The event loop reads signals from a signalfd. Block them now, so that all later threads inherit the mask.
    let signals = block_signals()?;
    raise_open_file_limit();
    let _lock = Lock::take(&config.state_dir)?;
    let machine = Machine::find(config.machine.clone());
    let backup = restore_state(config)?;
    let mut identity = Identity::load_or_make(&config.state_dir, config.node_name.clone(), &machine)?;
    if let Some(name) = node_name::before_renaming(config) {
        identity = Identity { name, is_renamed: true, ..identity };
    }
    let metrics = Arc::new(Metrics::new());
    let (inbox, events) = Inbox::new()?;
    // Start the userspace tunnel first, because its traffic is interrupted until it runs. A node that may be a clone
    // must register with the cluster before it starts the tunnel.
    let start = |identity: &Identity| start_tunnel(config, identity, &inbox);
    let mut tunnel = identity.is_original.then(|| start(&identity)).transpose()?;
    let join = |identity: &Identity| {
        let copy = open_copy(config, identity, &machine);
        let joined = cluster::start(identity, config, &metrics, copy.clone(), inbox.cluster_events());
        anyhow::Ok((joined.inspect_err(|_| copy.close())?, copy))
    };
    let (cluster, copy) = match join(&identity) {
        Err(error) if error.is::<IdentityTaken>() => {
            warn!(target: LOG, "{error:#}");
            tunnel = None;
            identity = Identity::replace(&config.state_dir, config.node_name.clone(), &machine)?;
            join(&identity)?
        }
        joined => joined?,
    };
    // A failure is not fatal, because the record is only needed to detect clones of this node.
    if cluster.is_registered()
        && let Err(error) = identity.confirm(&config.state_dir, &machine)
    {
        warn!(target: LOG, "{error:#}");
    }
    if let Err(error) = node_name::keep(config, &identity.name) {
        warn!(target: LOG, "{error:#}");
    }
    // The tunnel is dropped last, so that it forwards packets until just before the next agent starts.
    let tunnel = Arc::new(tunnel.map_or_else(|| start(&identity), Ok)?);
    tunnel.join(cluster.clone());
    let journal = open_journal(config, machine.boot, backup)?;
    let kernel = open_kernel(config)?;
    let server = tartan_rpc::Server::bind(&config.socket())?;
    if let Err(error) = import_queued_dels(&config.socket(), &journal) {
        warn!(target: LOG, "pods deleted while the agent was down are not cleaned up until the next start: {error:#}");
    }
    let installation = Installation::of(config, cluster::check_next_start);
    let parts = Parts {
        identity: identity.clone(),
        uplink: UplinkConfig {
            interface: config.interface.clone(),
            address: config.address,
            public_addresses: config.public_addresses.clone(),
        },
        labels: config.labels.clone(),
        probes: config.probes,
        installation: installation.clone(),
        journal,
        swept_file: Some(config.run_dir.join("swept")),
        busy_ports_file: Some(config.state_dir.join("busy-ports.json")),
        kernel,
        cluster: cluster.clone(),
        events,
        routes: inbox.route_events(),
        tunnel: tunnel.clone(),
        authorizer: Arc::new(AuthorizerThread::new(inbox.proxy_questions(), metrics.clone())),
        metrics: metrics.clone(),
        serves_names: config.containers.names,
        services: config.services.clone(),
    };
    let mut agent = Agent::build(parts, Instant::now())?;
    agent.keep_copy(copy.clone());
    agent.keep_gateways_in(config.run_dir.join("gateways.json"));
    agent.keep_checksum_need_in(config.state_dir.join("needs-checksums"));
    agent.read_lookups(config.run_dir.join("lookups.json"));
    agent.use_wireguard(WireGuardConfig {
        key_file: config.state_dir.join("wireguard.key"),
        port: config.wireguard_port,
    });
    let http = HttpApi::new(inbox.clone(), cluster.clone(), metrics.clone());
    show_health(inbox.clone(), cluster.clone())?;
    // Start Docker's driver before reporting readiness. dockerd starts right after that, and does not start containers
    // whose network driver is not listening.
    let containers = start_containers(config, &inbox, &metrics)?;
    let internal = containers.as_ref().map(|containers| containers.internal_subnets()).unwrap_or_default();
    let resolvers = containers.as_ref().map(|containers| containers.chosen_resolvers()).unwrap_or_default();
    let start_names = || {
        Names::start(
            inbox.clone(),
            cluster.clone(),
            agent.name_clients(),
            internal,
            resolvers,
            &config.state_dir,
        )
    };
    let _names = config.containers.names.then(start_names).transpose()?;
    let api = SocketApi::new(inbox, cluster.clone(), metrics).with_containers(containers);
    let archive = Arc::new(Archive::new(&config.state_dir, config.flow_file.clone(), config.flow_metrics));
    agent.keep_flows_in(archive.clone());
    let flow_keeper = api.keep_flows(archive)?;
    let server = server.serve(Arc::new(api))?;
    let keep_written = |folder| conflist::keep_written(folder, config.socket(), installation);
    let _conflist = config.cni_config_dir.clone().map(keep_written).transpose()?;
    let _monitored = match &config.metrics_listen {
        Some(listen) => Some(tartan_http::serve(listen, Arc::new(http)).context("cannot serve metrics")?),
        None => None,
    };
    info!(target: LOG, "node {} ({}) is listening on {}", identity.name, identity.id, config.socket().display());
    let outcome = agent.run(&signals, || {
        let wrong = cluster::check_next_start().err();
        if let Some(refused) = &wrong {
            error!(target: LOG, "not restarting, because the configuration is invalid: {refused:#}");
        }
        wrong.is_none()
    });
    if matches!(outcome, Ok(End::Left)) {
        node_name::forget(config);
    }
    // A restart must not send `STOPPING=1`: systemd kills a service that announces a stop and keeps running.
    let is_restart = matches!(outcome, Ok(End::Restart));
    systemd::notify(if is_restart { "RELOADING=1" } else { "STOPPING=1" });
    drop(flow_keeper);
    agent.save_flows();
    // From here on, requests fail with "the agent is stopping". The kernel keeps forwarding packets.
    drop(agent);
    server.shutdown();
    copy.close();
    cluster.stop();
    outcome
}

fn open_copy(config: &Config, identity: &Identity, machine: &Machine) -> SavedCopy {
    let owner = Owner {
        id: identity.id,
        name: identity.name.clone(),
        store: config.store.to_string(),
        labels: config.labels.clone(),
        mesh_port: config.mesh_port,
    };
    SavedCopy::open(&config.state_dir, &owner, !identity.has_changed_machine(&config.state_dir, machine))
}

/// Restores a Kubernetes node's state directory if it is lost, and returns the backup to maintain.
fn restore_state(config: &Config) -> anyhow::Result<Option<Backup>> {
    // The removal of the Debian package spares a directory with this mark, even while the agent is down.
    let mark = config.state_dir.join("kubernetes");
    if !matches!(config.store, StoreUrl::Kubernetes(_)) {
        let _ = std::fs::remove_file(mark);
        return Ok(None);
    }
    if let Err(error) = std::fs::write(&mark, "") {
        warn!(target: LOG, "cannot write {}: {error}", mark.display());
    }
    let backup = Backup::new(&config.run_dir, &config.state_dir);
    Journal::restore(&config.state_dir, &backup).context("cannot open or restore the node's pod records")?;
    Ok(Some(backup))
}

fn open_journal(config: &Config, boot: Option<String>, backup: Option<Backup>) -> anyhow::Result<Journal> {
    let mut journal = Journal::open_in_boot(&config.state_dir, boot)?;
    if let Some(backup) = backup
        && let Err(error) = journal.keep_backup(backup)
    {
        warn!(target: LOG, "cannot keep a copy of the pods' records in {}: {error:#}", config.run_dir.display());
    }
    Ok(journal)
}

fn start_tunnel(config: &Config, identity: &Identity, inbox: &Inbox) -> anyhow::Result<TunnelThread> {
    let tunnel = TunnelConfig {
        node: identity.id,
        port: config.sleeve_port,
        cipher: config.cipher,
        password_file: config.password_file.clone(),
        state_dir: config.state_dir.clone(),
    };
    TunnelThread::start(tunnel, inbox.tunnel_events())
}

/// Starts the integration with Docker and podman. Returns `None` in Kubernetes, which adds all containers by CNI.
fn start_containers(
    config: &Config,
    inbox: &Inbox,
    metrics: &Arc<Metrics>,
) -> anyhow::Result<Option<Arc<Containers>>> {
    if matches!(config.store, StoreUrl::Kubernetes(_)) {
        return Ok(None);
    }
    let containers = Containers::start(
        &config.containers,
        &config.run_dir,
        &config.state_dir,
        inbox.clone(),
        metrics.clone(),
    )?;
    Ok(Some(Arc::new(containers)))
}

/// Moves the DEL requests that the CNI plugin queued while the agent was down into the journal. The agent's socket must
/// already be bound, so that the plugin queues no more.
fn import_queued_dels(socket: &Path, journal: &Journal) -> anyhow::Result<()> {
    let left = DelQueue::beside(socket).list();
    journal.begin_dels(left.iter().map(|(_, del)| &del.key))?;
    // If a file cannot be removed, the next agent repeats that DEL, which is harmless.
    left.iter().for_each(|(file, _)| drop(std::fs::remove_file(file)));
    Ok(())
}

/// Raises the soft limit on open files to the hard limit (getrlimit(2)). The default of 1024 is too low, because each
/// thread of each pod's Envoy opens a connection to the agent.
fn raise_open_file_limit() {
    let limit = Resource::RLIMIT_NOFILE;
    if let Err(error) = getrlimit(limit).and_then(|(_, most)| setrlimit(limit, most, most)) {
        warn!(target: LOG, "cannot raise the open file limit: {error}");
    }
}

/// Blocks the signals that end the agent, and returns the descriptor that reports them.
fn block_signals() -> anyhow::Result<SignalFd> {
    let signals = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP]);
    signals.thread_block().context("cannot block signals")?;
    SignalFd::with_flags(&signals, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)
        .context("cannot read signals")
}

fn open_kernel(config: &Config) -> anyhow::Result<Kernel> {
    let mut kernel = Kernel::open(Marks::Node)
        .context("cannot access the kernel's network configuration; tartand must run as root")?;
    systemd::table_owners::take_over(&mut kernel);
    kernel.use_sysctls_below(config.sysctl_dir.clone());
    kernel.save_settings_in(config.state_dir.join("sysctls.json"));
    kernel.record_forwarding_in(config.run_dir.join("forwarding"));
    kernel.keep_forward_policy_if(|| DaemonSettings::read(Path::new("/")).declines_forward_drop());
    let pins = Pins::new(&config.run_dir, config.bpf_dir.clone());
    if config.guards == Guards::Bpf {
        match kernel.use_programs(pins.clone()) {
            Ok(()) => {
                info!(target: LOG, "anti-spoofing guards use BPF");
                return Ok(kernel);
            }
            Err(error) => {
                info!(target: LOG, "anti-spoofing guards use nftables; BPF is unavailable: {:#}", anyhow::Error::new(error));
            }
        }
    }
    kernel.use_rules(pins);
    Ok(kernel)
}

//! The subcommands, each in its own module, and the function that dispatches to them.

pub(crate) mod apply;
pub(crate) mod bundle;
pub(crate) mod check;
pub(crate) mod cluster;
pub(crate) mod delete;
pub(crate) mod denied;
pub(crate) mod explain;
pub(crate) mod flows;
pub(crate) mod get;
pub(crate) mod import;
pub(crate) mod inspect;
pub(crate) mod kubernetes;
pub(crate) mod lab;
pub(crate) mod managers;
pub(crate) mod mesh;
pub(crate) mod node;
pub(crate) mod plan;
pub(crate) mod policy;
pub(crate) mod previous_network;
pub(crate) mod router;
pub(crate) mod secrets;
mod services;
pub(crate) mod setup;
pub(crate) mod ui;
pub(crate) mod uninstall;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};
use serde_json::json;
use tartan_api::VERSION;
use tartan_api::mesh::MeshStatus;
use tartan_api::rpc::Request;
use tartan_api::verb::{BgpPeerRow, EndpointRow, MacRow, PeerRow, RouteRow};
use tartan_objects::object::ObjectKind;

use crate::args::{BgpVerb, Check, Cli, NetworkVerb, NodeVerb, PlanArgs, PolicyVerb, Verb};
use crate::client::agent::Agent;
use crate::client::fleet::agent;
use crate::client::target::Shared;
use crate::input::files;
use crate::input::manifest::ReadOptions;
use crate::input::prompt::Prompt;
use crate::input::usage::Usage;
use crate::output::table;
use crate::output::{Output, say};
use crate::pages;
use bundle::Place;
use inspect::{exit_code, findings, rows, sections};
use mesh::{EncryptionVerb, MeshVerb};
use policy::{Graph, Matrix};

/// Runs the subcommand given on the command line.
///
/// # Errors
/// Returns the command's error, whose message is meant for the user.
pub(crate) fn run(cli: Cli, commit: &str) -> Result<ExitCode> {
    let Cli { shared, verb } = cli;
    // The default hosts do not apply to commands that work on one machine only.
    let default = shared.with_default_hosts()?.filter(|all| verb.check_for_many(all).is_ok());
    let shared = default.unwrap_or(shared);
    let prints_objects = matches!(
        verb,
        Verb::Get { .. }
            | Verb::Import { .. }
            | Verb::Manifest(_)
            | Verb::Policy { verb: PolicyVerb::Suggest(_) }
    );
    if shared.output == Output::Yaml && !prints_objects {
        return Err(Usage(
            "-o yaml is for `get`, `import`, `manifest` and `policy suggest` only: use -o json".into(),
        )
        .into());
    }
    if shared.cluster.is_some() {
        verb.check_for_cluster(&shared)?;
    } else if shared.selects_many() {
        verb.check_for_many(&shared)?;
    }
    // These two commands have something to do before they enter a lab.
    if !matches!(verb, Verb::Lab(_) | Verb::Ui(_)) {
        shared.enter_lab()?;
    }
    match verb {
        Verb::Lab(verb) => return lab::run(verb, shared.lab.as_deref(), shared.output),
        Verb::Status => return inspect::status(&shared),
        Verb::Nodes => inspect::nodes(&shared)?,
        Verb::Peers => return rows::<PeerRow>(&shared, Request::Peers),
        Verb::Endpoints { all: false } => return rows::<EndpointRow>(&shared, Request::Endpoints),
        Verb::Endpoints { all: true } => inspect::pods(&shared, None)?,
        Verb::Pods { namespace } => inspect::pods(&shared, namespace.as_ref())?,
        Verb::Denied { staged: true, since, .. } => return denied::staged(&shared, since),
        Verb::Denied { follow: false, .. } => return sections(&shared, Request::Denied, table::denied),
        Verb::Denied { follow: true, .. } => denied::follow(&shared)?,
        Verb::Flows(args) => return flows::run(&shared, &args),
        Verb::Ui(args) => ui::run(&shared, &args)?,
        Verb::Explain(args) => return explain::run(&shared, args),
        Verb::Macs => return rows::<MacRow>(&shared, Request::Macs),
        Verb::Ipam => return inspect::ipam(&shared),
        Verb::Routes => return rows::<RouteRow>(&shared, Request::Routes),
        Verb::Services { namespace } => services::list(&shared, namespace.as_ref())?,
        Verb::RemoveKubeProxyRules => return services::remove_kube_proxy_rules(&shared),
        Verb::Bgp { verb: BgpVerb::Peers } => return rows::<BgpPeerRow>(&shared, Request::BgpPeers),
        Verb::Bgp { verb: BgpVerb::Routes { prefix } } => {
            return findings(&shared, move |agent: &Agent| Ok((agent.bgp_routes(prefix)?, true)));
        }
        Verb::Bgp { verb: BgpVerb::Config { software, routers } } => {
            let config = router::config(&agent(&shared)?, software, &routers)?;
            shared.show(&json!({"config": config}), || config)?;
        }
        Verb::Mesh { verb: MeshVerb::Status } => {
            let status: MeshStatus = agent(&shared)?.ask(&Request::MeshStatus)?;
            shared.show(&status, || table::mesh(&status))?;
        }
        Verb::Mesh { verb: MeshVerb::Connect { contacts } } => {
            mesh::connect(&agent(&shared)?, &contacts, false)?;
            shared
                .show(&json!({"connected": true}), || "connected: the nodes are in the same mesh\n".into())?;
        }
        Verb::Mesh { verb: MeshVerb::Forget { name, force, yes } } => {
            delete::forget(&shared, name, force, Prompt::new(yes))?
        }
        Verb::Encryption { verb: EncryptionVerb::Password(args) } => {
            let password = mesh::password(args.file, args.next)?;
            shared.show(&password, || password.text())?;
        }
        Verb::Encryption { verb: EncryptionVerb::Rotate } => {
            let rotated = mesh::rotate(&agent(&shared)?)?;
            shared.show(&rotated, || rotated.text())?;
            return Ok(exit_code(rotated.is_done()));
        }
        Verb::Plan(args) => return plan::run(&shared, &args),
        Verb::Policy { verb } => return policies(&shared, verb),
        Verb::Apply { files, wait, namespace, strict, dry_run, yes } => {
            let agent = agent(&shared)?;
            let objects = files::read(&files, &ReadOptions { namespace, strict, ..ReadOptions::default() })?;
            if dry_run {
                say(format_args!(
                    "note: nothing is written; `tartan plan` shows the same preview, and has more options"
                ));
                return plan::of_objects(&shared, &agent, objects, &PlanArgs::default());
            }
            apply::apply(&agent, objects, wait, Prompt::new(yes), |applied| {
                shared.show(&applied, || applied.iter().map(table::applied).collect())
            })?;
        }
        Verb::Get { kind, name, namespace, .. } => {
            get::run(&shared, kind, name.as_deref(), namespace.as_ref())?
        }
        Verb::Delete { files, namespace, yes, .. } if !files.is_empty() => {
            return delete::all(&shared, &files, namespace, Prompt::new(yes));
        }
        Verb::Delete { kind: Some(kind), all: true, all_namespaces, namespace, yes, .. } => {
            let namespace = namespace.map_or_else(|| "default".into(), String::from);
            return delete::of_kind(&shared, kind, (!all_namespaces).then_some(&namespace), Prompt::new(yes));
        }
        Verb::Delete { kind, name, namespace, yes, .. } => {
            let (Some(kind), Some(name)) = (kind, name) else {
                return Err(Usage("specify a kind and an object name, or files with -f".into()).into());
            };
            delete::one(&shared, kind, &name, namespace.as_ref(), Prompt::new(yes))?;
        }
        Verb::Init(args) => setup::init(&shared, &args)?,
        Verb::Join(args) => setup::join(&shared, args)?,
        Verb::Network { verb: NetworkVerb::Create { name, pools, yes } } => {
            setup::network::create(&shared, name, &pools, Prompt::new(yes))?;
        }
        Verb::Network { verb: NetworkVerb::Ls } => {
            get::run(&shared, get::Listing::Kind(ObjectKind::ClusterNetwork), None, None)?
        }
        Verb::Uninstall(args) => {
            return match &shared.cluster {
                Some(cluster) => cluster::uninstall(cluster, &shared, &args),
                None => uninstall::run(&shared, &args),
            };
        }
        Verb::Migrate(args) => {
            let no_cluster = || Usage("this command is for Kubernetes: run kubectl tartan migrate".into());
            return cluster::migrate(shared.cluster.as_ref().ok_or_else(no_cluster)?, &shared, &args);
        }
        Verb::PreviousNetwork { step } => previous_network::run(&step)?,
        Verb::Manifest(args) => kubernetes::print_manifest(shared.output, &args)?,
        Verb::Import { verb } => import::run(&shared, &verb)?,
        Verb::Node { verb: NodeVerb::Label { name, changes } } => {
            let labelled = node::label(&agent(&shared)?, name, &changes)?;
            shared.show(&labelled, || labelled.text())?;
        }
        Verb::Node { verb: NodeVerb::Leave { name, force, yes } } => {
            return delete::leave(&shared, name, force, Prompt::new(yes));
        }
        Verb::Check { what: None } => {
            // Check this machine only if the agent is local. Lab nodes are not separate machines, and cluster nodes are remote.
            let is_here = shared.lab.is_none() && !shared.selects_many() && shared.cluster.is_none();
            return findings(&shared, move |agent: &Agent| {
                check::node(agent, is_here.then_some(Path::new("/")))
            });
        }
        Verb::Check { what: Some(Check::Connectivity { nodes }) } => {
            return findings(&shared, move |agent: &Agent| check::connectivity(agent, nodes.clone()));
        }
        Verb::Check { what: Some(Check::Kernel { preset }) } => {
            let rows = check::kernel::test(preset)?;
            shared.show(&rows, || table::render(&rows))?;
            return Ok(exit_code(rows.iter().all(|row| row.problem().is_none())));
        }
        Verb::Bundle { file, config, log } => bundle(&shared, &file, config, log)?,
        Verb::Completion { shell } => pages::completion(shell)?,
        Verb::ManPages { folder } => pages::man_pages(&folder)?,
        Verb::FindApiServer(args) => kubernetes::find_api_server(&args)?,
        Verb::InstallCni(args) => kubernetes::install_cni(&args)?,
        Verb::CreateNetwork(args) => kubernetes::create_network(&args)?,
        Verb::ServeMetrics(args) => kubernetes::serve_metrics(&args)?,
        Verb::Relay => cluster::relay(&shared)?,
        Verb::Version => {
            let text = || format!("tartan {}\n", tartan_api::version_with_commit(commit));
            shared.show(&json!({"version": VERSION, "commit": commit}), text)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn bundle(shared: &Shared, file: &Path, config: PathBuf, log: Option<PathBuf>) -> Result<()> {
    if let Some(cluster) = &shared.cluster {
        return cluster::bundle(cluster, shared.node.as_deref(), file, shared.output);
    }
    let socket = shared.socket()?;
    let agent = Agent::Socket(socket.clone());
    // A lab agent keeps its files in the folder of its socket, and has its own network namespace.
    let place = match (&shared.lab, &shared.node, socket.parent()) {
        (Some(lab), Some(node), Some(folder)) => Place {
            config: folder.join("tartand.toml"),
            log: log.or_else(|| Some(folder.join(tartan_rpc::LAB_LOG))),
            netns: Some(format!("/run/netns/tartan-{lab}_{node}").into()),
            agent,
        },
        _ => Place { agent, config, log, netns: None },
    };
    let parts = bundle::gather(&place);
    bundle::write(&parts, file)?;
    if file == Path::new("-") {
        return Ok(());
    }
    let names: Vec<&str> = parts.iter().map(|part| part.name.as_str()).collect();
    shared.show(&json!({"file": file, "parts": names}), || {
        let (file, count) = (file.display(), names.len());
        format!(
            "wrote {file} ({count} files); it has names and addresses but no secrets, so review it before you share it\n"
        )
    })
}

/// Runs a subcommand of `tartan policy`.
fn policies(shared: &Shared, verb: PolicyVerb) -> Result<ExitCode> {
    let agent = || agent(shared);
    match verb {
        PolicyVerb::Suggest(args) => policy::suggest::run(shared, &args),
        PolicyVerb::Promote(args) => policy::promote::run(shared, &args),
        PolicyVerb::Lint { unused, .. } if unused.unused => policy::unused::run(shared, &unused),
        PolicyVerb::Lint { objects, .. } => {
            let findings = policy::lint(agent, &objects)?;
            shared.show(&findings, || table::render(&findings) + &policy::fixes(&findings))?;
            Ok(exit_code(findings.is_empty()))
        }
        PolicyVerb::Test { expected, objects } => policy::test::run(shared, &expected, &objects),
        PolicyVerb::Graph(args) => {
            let focus = args.focus()?;
            let edges = policy::edges(agent, &args.objects, focus.as_ref())?;
            let graph = Graph::new(&edges, args.all, focus.as_ref());
            match &args.svg {
                Some(file) => {
                    let title = focus.as_ref().map_or(String::new(), |focus| format!(" of {focus}"));
                    let svg = Matrix::new(&graph)?.svg(&format!("Allowed connections{title}"));
                    std::fs::write(file, svg).with_context(|| format!("cannot write {}", file.display()))?;
                    shared.show(&json!({"file": file}), || format!("wrote {}\n", file.display()))?;
                }
                None => shared.show(&edges, || policy::dot(&graph))?,
            }
            Ok(ExitCode::SUCCESS)
        }
    }
}

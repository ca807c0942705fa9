//! What each verb asks and shows.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tartan_api::VERSION;
use tartan_api::mesh::MeshStatus;
use tartan_api::rpc::Request;
use tartan_api::verb::{BgpRouteRow, DeniedConnection, DeniedRow, EndingConnection, IpamRow, Status};
use tartan_model::{Cidr, Name};

use crate::args::{BgpVerb, Check, Cli, NetworkVerb, NodeVerb, PolicyVerb, Shared, Verb};
use crate::ask::Agent;
use crate::bundle::Place;
use crate::manifest::Reading;
use crate::mesh::{EncryptionVerb, MeshVerb};
use crate::output::{Output, json, offer, offer_text, print, print_text, say};
use crate::policy::{Graph, Matrix};
use crate::prompt::Prompt;
use crate::table::{self, Rows};
use crate::usage::Usage;
use crate::{
    apply, bundle, check, cluster, delete, explain, files, flows, get, import, kubernetes, lab, mesh, node,
    pages, policy, previous_network, router, setup, ui, uninstall,
};

/// How often `denied -f` looks.
const LOOK: Duration = Duration::from_secs(1);

/// Does what was typed.
///
/// # Errors
/// With what is wrong, where, and what to do.
pub(crate) fn run(cli: Cli, commit: &str) -> Result<ExitCode> {
    let Cli { shared, verb } = cli;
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
        shared.check_for_cluster(&verb)?;
    }
    match verb {
        Verb::Lab(verb) => return lab::run(verb, shared.lab.as_deref(), shared.output),
        Verb::Status => return status(&shared),
        Verb::Nodes => {
            let mut rows: Vec<tartan_api::verb::NodeRow> = agent(&shared)?.ask(&Request::Nodes)?;
            if let Some(cluster) = &shared.cluster {
                cluster.mark_stopped_agents(&mut rows)?;
            }
            show(&shared, &rows, || table::render(&rows))?;
        }
        Verb::Peers => rows::<tartan_api::verb::PeerRow>(&shared, &Request::Peers)?,
        Verb::Endpoints { all: false } => {
            rows::<tartan_api::verb::EndpointRow>(&shared, &Request::Endpoints)?
        }
        Verb::Endpoints { all: true } => pods(&shared, None)?,
        Verb::Pods { namespace } => pods(&shared, namespace.as_ref())?,
        Verb::Denied { staged: true, .. } => staged(&shared)?,
        Verb::Denied { follow: false, .. } => denied(&shared)?,
        Verb::Denied { follow: true, .. } => follow_denied(&shared)?,
        Verb::Flows(args) => return flows::run(&shared, args),
        Verb::Ui(args) => ui::run(&shared, &args)?,
        Verb::Explain(args) => return explain::run(&shared, args),
        Verb::Macs => rows::<tartan_api::verb::MacRow>(&shared, &Request::Macs)?,
        Verb::Ipam => ipam(&shared)?,
        Verb::Routes => rows::<tartan_api::verb::RouteRow>(&shared, &Request::Routes)?,
        Verb::Bgp { verb: BgpVerb::Peers } => {
            rows::<tartan_api::verb::BgpPeerRow>(&shared, &Request::BgpPeers)?;
        }
        Verb::Bgp { verb: BgpVerb::Routes { prefix } } => {
            rows_of(&shared, |agent| bgp_routes(agent, prefix))?;
        }
        Verb::Bgp { verb: BgpVerb::Config { software, routers } } => {
            let config = router::config(&agent(&shared)?, software, &routers)?;
            show(&shared, &json!({"config": config}), || config)?;
        }
        Verb::Mesh { verb: MeshVerb::Status } => {
            let status: MeshStatus = agent(&shared)?.ask(&Request::MeshStatus)?;
            show(&shared, &status, || table::mesh(&status))?;
        }
        Verb::Mesh { verb: MeshVerb::Connect { contacts } } => {
            mesh::connect(&agent(&shared)?, &contacts, false)?;
            show(&shared, &json!({"connected": true}), || {
                "connected: the nodes are in the same mesh\n".into()
            })?;
        }
        Verb::Mesh { verb: MeshVerb::Forget { name, force, yes } } => {
            delete::forget(&shared, name, force, Prompt::new(yes))?
        }
        Verb::Mesh { verb: MeshVerb::Password(args) }
        | Verb::Encryption { verb: EncryptionVerb::Password(args) } => {
            let password = mesh::password(args.file, args.next)?;
            show(&shared, &password, || password.text())?;
        }
        Verb::Mesh { verb: MeshVerb::Rotate } | Verb::Encryption { verb: EncryptionVerb::Rotate } => {
            let rotated = mesh::rotate(&agent(&shared)?)?;
            show(&shared, &rotated, || rotated.text())?;
            return Ok(code(rotated.is_done()));
        }
        Verb::Plan(args) => {
            let plan = policy::plan(|| agent(&shared), &args)?;
            let is_compared = args.from.is_some();
            show(&shared, &plan, || {
                if is_compared {
                    table::comparison(&plan)
                } else {
                    table::plan(&plan, args.verbose || args.files.is_empty())
                }
            })?;
            let is_harmless =
                plan.verdicts.is_empty() && plan.connections.is_empty() && plan.outages.is_empty();
            return Ok(code(!args.check || is_harmless));
        }
        Verb::Policy { verb } => return policies(&shared, verb),
        Verb::Apply { files, wait, namespace, strict, dry_run, yes } => {
            let agent = agent(&shared)?;
            let objects = files::read(&files, &Reading { namespace, strict, ..Reading::default() })?;
            if dry_run {
                say(format_args!(
                    "note: nothing is written; `tartan plan` shows the same preview, and has more options"
                ));
                let plan = policy::plan_of(&agent, objects)?;
                return show(&shared, &plan, || table::plan(&plan, false)).map(|()| ExitCode::SUCCESS);
            }
            apply::apply(&agent, objects, wait, Prompt::new(yes), |applied| {
                show(&shared, &applied, || applied.iter().map(table::applied).collect())
            })?;
        }
        Verb::Get { kind, name, namespace } => get::run(&shared, kind, name.as_deref(), namespace.as_ref())?,
        Verb::Delete { files, namespace, yes, .. } if !files.is_empty() => {
            return delete::all(&shared, &files, namespace, Prompt::new(yes));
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
        Verb::Import { verb } => import::run(shared.output, &verb)?,
        Verb::Node { verb: NodeVerb::Label { name, changes } } => {
            let labelled = node::label(&agent(&shared)?, name, &changes)?;
            show(&shared, &labelled, || labelled.text())?;
        }
        Verb::Node { verb: NodeVerb::Leave { name, force, yes } } => {
            return delete::leave(&shared, name, force, Prompt::new(yes));
        }
        Verb::Check { what: None } => {
            // A lab's nodes have no machine of their own, and those of a cluster are others.
            let is_here = shared.lab.is_none() && shared.cluster.is_none();
            return findings(&shared, |agent| check::node(agent, is_here.then_some(Path::new("/"))));
        }
        Verb::Check { what: Some(Check::Connectivity { nodes }) } => {
            return findings(&shared, |agent| check::connectivity(agent, nodes.clone()));
        }
        Verb::Check { what: Some(Check::Kernel { preset }) } => {
            let rows = check::kernel::test(preset)?;
            show(&shared, &rows, || table::render(&rows))?;
            return Ok(code(rows.iter().all(|row| row.problem().is_none())));
        }
        Verb::Bundle { file, config, log } => bundle(&shared, &file, config, log)?,
        Verb::Completion { shell } => pages::completion(shell)?,
        Verb::ManPages { folder } => pages::man_pages(&folder)?,
        Verb::InstallCni(args) => kubernetes::install_cni(&args)?,
        Verb::CreateNetwork(args) => kubernetes::create_network(&args)?,
        Verb::ServeMetrics(args) => kubernetes::serve_metrics(&args)?,
        Verb::Relay => cluster::relay(&shared)?,
        Verb::Version => {
            let text = || format!("tartan {}\n", tartan_api::version_with_commit(commit));
            show(&shared, &json!({"version": VERSION, "commit": commit}), text)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The paths to a prefix and to its parts. Of a single address, those to all prefixes that it is in.
pub(crate) fn bgp_routes(agent: &Agent, range: Option<Cidr>) -> Result<Vec<BgpRouteRow>> {
    let Some(address) = range.filter(|range| range.length() == range.family().bits()) else {
        return agent.ask(&Request::BgpRoutes { range });
    };
    let mut routes: Vec<BgpRouteRow> = agent.ask(&Request::BgpRoutes { range: None })?;
    routes.retain(|route| route.prefix.covers(&address));
    Ok(routes)
}

fn bundle(shared: &Shared, file: &Path, config: PathBuf, log: Option<PathBuf>) -> Result<()> {
    if let Some(cluster) = &shared.cluster {
        return cluster::bundle(cluster, shared.node.as_deref(), file, shared.output);
    }
    let socket = shared.socket()?;
    let agent = Agent::Socket(socket.clone());
    // A lab's agent has its files beside its socket, and a namespace of its own.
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
    show(shared, &json!({"file": file, "parts": names}), || {
        let (file, count) = (file.display(), names.len());
        format!(
            "wrote {file} ({count} files); it has names and addresses but no secrets, so review it before you share it\n"
        )
    })
}

/// The agent that is asked; any, if those of a whole cluster are meant.
pub(crate) fn agent(shared: &Shared) -> Result<Agent> {
    match &shared.cluster {
        Some(cluster) => cluster.agent(shared.node.as_deref()),
        None => Ok(Agent::Socket(shared.socket()?)),
    }
}

pub(crate) fn show(shared: &Shared, value: &impl Serialize, text: impl FnOnce() -> String) -> Result<()> {
    match shared.output {
        Output::Json => print(&json(value)?),
        Output::Table | Output::Wide | Output::Yaml => print_text(&text()),
    }
}

fn rows<T: Rows + Serialize + DeserializeOwned + Send>(shared: &Shared, request: &Request) -> Result<()> {
    rows_of(shared, |agent| agent.ask::<Vec<T>>(request))
}

/// Shows the rows that an agent gives, or the agents of all nodes.
fn rows_of<T: Rows + Serialize + Send>(
    shared: &Shared,
    ask: impl Fn(&Agent) -> Result<Vec<T>> + Sync,
) -> Result<()> {
    if let Some(cluster) = shared.all_nodes() {
        return cluster.ask_all(ask)?.show(shared.output, table::by_node);
    }
    let rows = ask(&agent(shared)?)?;
    show(shared, &rows, || table::render(&rows))
}

fn pods(shared: &Shared, namespace: Option<&Name>) -> Result<()> {
    let mut rows = agent(shared)?.all_endpoints()?;
    rows.retain(|row| namespace.is_none_or(|namespace| row.pod.namespace.as_str() == namespace.as_str()));
    show(shared, &rows, || table::render(&rows))
}

fn denied(shared: &Shared) -> Result<()> {
    if let Some(cluster) = shared.all_nodes() {
        let answers = cluster.ask_all(|agent| agent.ask::<Vec<DeniedRow>>(&Request::Denied))?;
        return answers.show(shared.output, |nodes| table::parts(nodes, |rows| table::denied(rows)));
    }
    let rows: Vec<DeniedRow> = agent(shared)?.ask(&Request::Denied)?;
    show(shared, &rows, || table::denied(&rows))
}

/// What is asked of policies as a whole.
fn policies(shared: &Shared, verb: PolicyVerb) -> Result<ExitCode> {
    let agent = || agent(shared);
    match verb {
        PolicyVerb::Suggest(args) => policy::suggest::run(shared, &args),
        PolicyVerb::Lint { unused, .. } if unused.unused => policy::unused::run(shared, &unused),
        PolicyVerb::Lint { objects, .. } => {
            let findings = policy::lint(agent, &objects)?;
            show(shared, &findings, || table::render(&findings))?;
            Ok(code(findings.is_empty()))
        }
        PolicyVerb::Test { expected, objects } => {
            let differences = policy::test(agent, &expected, &objects)?;
            show(shared, &differences, || table::render(&differences))?;
            Ok(code(differences.is_empty()))
        }
        PolicyVerb::Graph(args) => {
            let focus = args.focus()?;
            let edges = policy::edges(agent, &args.objects, focus.as_ref())?;
            let graph = Graph::new(&edges, args.all, focus.as_ref());
            match &args.svg {
                Some(file) => {
                    let title = focus.as_ref().map_or(String::new(), |focus| format!(" of {focus}"));
                    let svg = Matrix::new(&graph)?.svg(&format!("Allowed connections{title}"));
                    std::fs::write(file, svg).with_context(|| format!("cannot write {}", file.display()))?;
                    show(shared, &json!({"file": file}), || format!("wrote {}\n", file.display()))?;
                }
                None => show(shared, &edges, || policy::dot(&graph))?,
            }
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// Each node knows its own connections.
fn staged(shared: &Shared) -> Result<()> {
    let ask = |agent: &Agent| agent.ask::<Vec<EndingConnection>>(&Request::Staged);
    if let Some(cluster) = shared.all_nodes() {
        let answers = cluster.ask_all(ask)?;
        return answers.show(shared.output, |nodes| table::parts(nodes, |rows| table::ending(rows)));
    }
    let connections = ask(&agent(shared)?)?;
    show(shared, &connections, || table::ending(&connections))
}

/// All nodes know all blocks, and each knows how full its own are.
fn ipam(shared: &Shared) -> Result<()> {
    let Some(cluster) = shared.all_nodes() else { return rows::<IpamRow>(shared, &Request::Ipam) };
    let answers = cluster.ask_all(|agent| agent.ask::<Vec<IpamRow>>(&Request::Ipam))?;
    let checked = answers.check();
    if answers.by_node.is_empty() {
        return checked;
    }
    let mut rows: Vec<IpamRow> = answers.by_node.into_iter().flat_map(|(_, rows)| rows).collect();
    rows.sort_by(|a, b| {
        let key = |row: &IpamRow| (row.network.clone(), row.block, row.used.is_none());
        key(a).cmp(&key(b))
    });
    rows.dedup_by(|next, row| (&next.network, next.block) == (&row.network, row.block));
    show(shared, &rows, || table::render(&rows))
}

/// Shows what a check finds on the node, or on all of them; the exit code says whether all is well.
fn findings<T: Rows + Serialize + Send>(
    shared: &Shared,
    check: impl Fn(&Agent) -> Result<(Vec<T>, bool)> + Sync,
) -> Result<ExitCode> {
    let Some(cluster) = shared.all_nodes() else {
        let (rows, is_well) = check(&agent(shared)?)?;
        show(shared, &rows, || table::render(&rows))?;
        return Ok(code(is_well));
    };
    let are_well = AtomicBool::new(true);
    let answers = cluster.ask_all(|agent| {
        let (rows, is_well) = check(agent)?;
        are_well.fetch_and(is_well, Ordering::Relaxed);
        Ok(rows)
    })?;
    answers.show(shared.output, table::by_node)?;
    Ok(code(are_well.into_inner()))
}

fn code(is_well: bool) -> ExitCode {
    if is_well { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// What is refused from now on: rows with what came since the last look.
fn follow_denied(shared: &Shared) -> Result<()> {
    let agent = agent(shared)?;
    let mut lines = table::DeniedLines::default();
    let mut before: Vec<DeniedRow> = agent.ask(&Request::Denied)?;
    loop {
        std::thread::sleep(LOOK);
        let now: Vec<DeniedRow> = agent.ask(&Request::Denied)?;
        let rows: Vec<DeniedRow> = now.iter().filter_map(|row| since(&before, row)).collect();
        let is_read = match shared.output {
            Output::Json => offer(&rows.iter().map(json).collect::<Result<String>>()?)?,
            Output::Table | Output::Wide | Output::Yaml => offer_text(&lines.next(&rows))?,
        };
        if !is_read {
            return Ok(());
        }
        before = now;
    }
}

/// What of a row is new. A counter that was made anew counts from its beginning.
fn since(before: &[DeniedRow], row: &DeniedRow) -> Option<DeniedRow> {
    let old = before.iter().find(|old| is_of_one(old, row));
    let old = old.filter(|old| old.packets <= row.packets && old.bytes <= row.bytes);
    let (packets, bytes) = old.map_or((0, 0), |old| (old.packets, old.bytes));
    let new = DeniedRow { packets: row.packets - packets, bytes: row.bytes - bytes, ..row.clone() };
    (new.packets > 0).then_some(new)
}

/// Whether two rows count the same. Whose addresses they are, and which policy refuses it, may have changed.
fn is_of_one(a: &DeniedRow, b: &DeniedRow) -> bool {
    match (&a.connection, &b.connection) {
        (None, None) => (&a.link, &a.reason) == (&b.link, &b.reason),
        (Some(a), Some(b)) => {
            let of = |one: &DeniedConnection| {
                (one.direction, one.from.address, one.to.address, one.port, one.icmp_type)
            };
            of(a) == of(b) && (&a.protocol, &a.request) == (&b.protocol, &b.request)
        }
        _ => false,
    }
}

/// A question about the state, so its exit code answers it.
fn status(shared: &Shared) -> Result<ExitCode> {
    if let Some(cluster) = shared.all_nodes() {
        let mut answers = cluster.ask_all(|agent| agent.ask::<Status>(&Request::Status))?;
        answers.add_published_health(cluster);
        match shared.output {
            Output::Json => print(&json(&answers.with_missing())?)?,
            Output::Table | Output::Wide | Output::Yaml => {
                print_text(&table::statuses(&answers.by_node, &answers.missing))?
            }
        }
        answers.require_all()?;
        return Ok(code(answers.by_node.iter().all(|(_, status)| status.healthy)));
    }
    let status: Status = agent(shared)?.ask(&Request::Status)?;
    show(shared, &status, || table::status(&status))?;
    Ok(code(status.healthy))
}

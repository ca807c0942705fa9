//! Runs a parsed `tartan lab` command and returns its exit code.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use tartan_model::{Name, PodName};
use tartan_netlab::down::{down, labs};
use tartan_netlab::error::{Usage, exit_code, require_root};
use tartan_netlab::exec::{self, NotStarted};
use tartan_netlab::fault::Fault;
use tartan_netlab::matrix::{self, Question};
use tartan_netlab::names::LabName;
use tartan_netlab::nat::Behind;
use tartan_netlab::pod::{self, NewPod};
use tartan_netlab::programs::Programs;
use tartan_netlab::racks::{RackDesign, Racks};
use tartan_netlab::router::NewRouter;
use tartan_netlab::store::{self, LabStore};
use tartan_netlab::{demo, fault, label, node, respond, rootless, router, state, status, up};
use tartan_privileges::is_privileged;

use super::fault::FaultVerb;
use super::show::Show;
use super::{
    Families, Lab, MatrixFlags, NamespaceVerb, NodeVerb, PodVerb, RouterVerb, Store, StoreVerb, Up, Verb,
};
use crate::output::{Output, say};

/// Exit code of `tartan lab matrix` if some pods cannot reach each other.
const EXIT_UNREACHABLE: u8 = 1;

/// Name of the lab if the command line does not give one.
const DEFAULT_LAB: &str = "lab";

/// Runs a lab command. Prints errors to standard error itself, because the lab has its own exit codes.
///
/// # Errors
/// Never fails: an error is printed and converted to an exit code.
pub(crate) fn run(Lab { name, verb }: Lab, of_agent: Option<&str>, output: Output) -> Result<ExitCode> {
    let show = Show { json: output == Output::Json };
    lab_name(name, of_agent).and_then(|lab| dispatch(lab, verb, show)).or_else(|error| {
        say(format_args!("error: {error:#}"));
        Ok(ExitCode::from(exit_code(&error)))
    })
}

fn dispatch(lab: LabName, verb: Verb, show: Show) -> Result<ExitCode> {
    enter_labs(&lab, &verb)?;
    match verb {
        Verb::Up(flags) => bring_up(&lab, flags, show)?,
        Verb::Down { all } => take_down(lab, all, show)?,
        Verb::List => show.list(&status::list()?)?,
        Verb::Status => {
            show.status(&status::status(&lab)?)?;
            note_missing_root();
        }
        Verb::Node(NodeVerb::Exec { node, command }) => {
            return Ok(report_not_started(exec::on_node(&lab, &node, &command)?));
        }
        Verb::Node(verb) => change_nodes(&lab, verb, show)?,
        Verb::Router(RouterVerb::Add { router: name, software, asn, uplink, networks }) => {
            let new = NewRouter { name, software: software.into(), asn, uplink, networks };
            show.router_added(&router::add(&lab, &new)?)?;
        }
        Verb::Router(RouterVerb::Rm { router }) => {
            router::remove(&lab, &router)?;
            show.removed("router", router.as_str())?;
        }
        Verb::Pod(verb) => change_pods(&lab, verb, show)?,
        Verb::Namespace(NamespaceVerb::Label { namespace, changes }) => {
            require_root()?;
            let labels = label::namespace(&lab, &namespace, &changes)?;
            show.labelled("namespace", namespace.as_str(), &labels)?;
        }
        Verb::Exec { pod, namespace, command } => {
            return Ok(report_not_started(exec::in_pod(&lab, &pod_name(&pod, namespace)?, &command)?));
        }
        Verb::Matrix(flags) => return probe_matrix(&lab, flags, show),
        Verb::Fault(verb) => change_faults(&lab, verb, show)?,
        Verb::Store(verb) => change_store(&lab, verb, show)?,
        Verb::Demo { pod } => demo::run(&lab, &pod)?,
        Verb::Respond { pod } => respond::run(pod)?,
        Verb::Hold => loop {
            std::thread::park();
        },
    }
    Ok(ExitCode::SUCCESS)
}

/// Moves this process to the user's own labs, unless the user is root.
fn enter_labs(lab: &LabName, verb: &Verb) -> Result<()> {
    match verb {
        Verb::Up(_) | Verb::Demo { .. } | Verb::Respond { .. } | Verb::Hold => {}
        Verb::Down { .. } | Verb::List => rootless::enter()?,
        _ => {
            rootless::enter()?;
            if !is_privileged() {
                // Report a missing lab, rather than missing privileges.
                state::load(lab)?;
            }
        }
    }
    Ok(())
}

fn note_missing_root() {
    if rootless::is_inside() {
        say(format_args!(
            "note: this lab runs without root, so it has no BPF: no fast path, and nftables for anti-spoofing"
        ));
        say(format_args!(
            "note: its files in /run/tartan-lab are visible in `tartan lab node exec NODE -- sh`"
        ));
    }
}

fn bring_up(lab: &LabName, flags: Up, show: Show) -> Result<()> {
    let usual = if flags.preset == "weave" { Store::Gossip } else { Store::Sqlite };
    let store = match (flags.store.unwrap_or(usual), flags.etcd_members) {
        (Store::Etcd, members) => LabStore::Etcd(members.unwrap_or(1)),
        (_, Some(_)) => bail!(Usage("--etcd-members requires --store etcd".into())),
        (Store::Sqlite, None) => LabStore::Sqlite,
        (Store::Gossip, None) => LabStore::Gossip,
    };
    // The calico preset has no tunnel, so each pod IP family needs next hops of the same family on the nodes.
    let usual = if flags.preset == "calico" { flags.family } else { Families::from(flags.family.first()) };
    let underlay = flags.underlay.unwrap_or(usual);
    let options = up::Options {
        lab: lab.clone(),
        preset: flags.preset,
        families: flags.family.list(),
        underlay: underlay.first(),
        is_dual: underlay == Families::Dual,
        links: flags.racks.unwrap_or(flags.links),
        racks: flags.racks.map(|_| Racks {
            software: flags.software.map_or(router::Software::Bird, Into::into),
            design: if flags.one_as { RackDesign::OneAs } else { RackDesign::AsPerRack },
        }),
        uplinks: flags.uplinks,
        nodes: flags.nodes,
        pods: flags.pods,
        store,
        settings: flags.settings,
        keep: flags.keep,
        demo: flags.demo,
    };
    let programs = Programs::find()?;
    rootless::enter_or_create()?;
    up::up(&options, &programs)?;
    show.built(&status::status(lab)?, options.demo)
}

fn take_down(lab: LabName, all: bool, show: Show) -> Result<()> {
    let names = if all { labs()?.into_iter().collect() } else { vec![lab] };
    if !is_privileged() && !labs()?.iter().any(|lab| names.contains(lab)) {
        return show.down(&Vec::from_iter(names.into_iter().map(|name| (name, false))));
    }
    require_root()?;
    // Continue after an error, so that one failure does not leave the other labs running.
    let results: Vec<(LabName, Result<bool>)> = names
        .into_iter()
        .map(|name| {
            let result = down(&name);
            (name, result)
        })
        .collect();
    let mut gone = Vec::new();
    let mut errors = Vec::new();
    for (name, result) in results {
        match result {
            Ok(was_there) => gone.push((name, was_there)),
            Err(error) => errors.push(format!("{error:#}")),
        }
    }
    show.down(&gone)?;
    if std::env::var_os("SUDO_UID").is_some()
        && !rootless::is_inside()
        && !gone.iter().any(|(_, was_there)| *was_there)
    {
        say(format_args!(
            "hint: to remove a lab that you started without sudo, run this command without sudo"
        ));
    }
    if errors.is_empty() { Ok(()) } else { bail!(errors.join("\n")) }
}

fn change_nodes(lab: &LabName, verb: NodeVerb, show: Show) -> Result<()> {
    match verb {
        NodeVerb::Add { node, behind_nat, random_ports } => {
            let behind = behind_nat.map(|router| Behind { router, has_random_ports: random_ports });
            node::add(lab, &node, behind.as_ref(), &Programs::find()?)?;
            let row = status::status(lab)?.nodes.into_iter().find(|row| row.name == node);
            show.node_added(&row.with_context(|| format!("node {node} was already removed"))?)
        }
        NodeVerb::Rm { node } => {
            node::remove(lab, &node)?;
            show.removed("node", &node.to_string())
        }
        NodeVerb::Reboot { node } => {
            node::reboot(lab, &node, &Programs::find()?)?;
            show.rebooted(&node.to_string())
        }
        NodeVerb::Exec { .. } => Ok(()),
    }
}

fn change_pods(lab: &LabName, verb: PodVerb, show: Show) -> Result<()> {
    require_root()?;
    match verb {
        PodVerb::Add { pod, node, namespace, labels, network } => {
            let labels: BTreeMap<String, String> = labels.into_iter().collect();
            let new = NewPod { name: PodName { namespace, name: pod }, node: node.parse()?, network, labels };
            show.pod_added(&pod::add(lab, &new, &Programs::find()?)?)
        }
        PodVerb::Label { pod, namespace, changes } => {
            let name = pod_name(&pod, namespace)?;
            let labels = label::pod(lab, &name, &changes)?;
            show.labelled("pod", &name.to_string(), &labels)
        }
        PodVerb::Move { pod, node, namespace } => {
            let name = pod_name(&pod, namespace)?;
            show.pod_added(&pod::move_to(lab, &name, &node.parse()?)?)
        }
        PodVerb::Rm { pod, namespace } => {
            let name = pod_name(&pod, namespace)?;
            pod::remove(lab, &name)?;
            show.removed("pod", &name.to_string())
        }
    }
}

fn probe_matrix(lab: &LabName, flags: MatrixFlags, show: Show) -> Result<ExitCode> {
    let question = Question {
        protocol: flags.protocol.into(),
        port: flags.port,
        family: flags.family.map(Into::into),
        network: flags.network,
    };
    let matrix = matrix::of_lab(lab, &question)?;
    show.matrix(&matrix)?;
    Ok(if matrix.is_full() { ExitCode::SUCCESS } else { ExitCode::from(EXIT_UNREACHABLE) })
}

fn change_store(lab: &LabName, verb: StoreVerb, show: Show) -> Result<()> {
    match verb {
        StoreVerb::Stop => store::stop(lab)?,
        StoreVerb::Start => store::start(lab)?,
        StoreVerb::Wipe => store::wipe(lab)?,
    }
    show.store(match verb {
        StoreVerb::Stop => "stopped",
        StoreVerb::Start => "started",
        StoreVerb::Wipe => "wiped",
    })
}

fn change_faults(lab: &LabName, verb: FaultVerb, show: Show) -> Result<()> {
    match verb {
        FaultVerb::Clear => show.cleared(&fault::clear(lab, &Programs::find()?)?),
        FaultVerb::Rm(kind) => {
            let healed = Fault::from(kind);
            fault::remove(lab, &healed, &Programs::find()?)?;
            show.removed("fault", &healed.to_string())
        }
        FaultVerb::Add(kind) | FaultVerb::Kind(kind) => {
            let new = Fault::from(kind);
            fault::add(lab, &new)?;
            show.fault(&new)
        }
    }
}

/// Returns the lab's name from `--name`, or from the global `--lab` flag that other commands use to find a lab's agents.
fn lab_name(name: Option<LabName>, of_agent: Option<&str>) -> Result<LabName> {
    match (name, of_agent) {
        (Some(name), Some(other)) if name.to_string() != other => {
            bail!(Usage(format!("--name {name} and --lab {other} specify different labs: omit one of them")))
        }
        (Some(name), _) => Ok(name),
        (None, other) => {
            let lab = other.unwrap_or(DEFAULT_LAB).parse::<LabName>();
            lab.map_err(|error| Usage(error.to_string()).into())
        }
    }
}

/// Parses a pod name given as `NAME` or `NAMESPACE/NAME`. `namespace` is the value of `-n`, and must not conflict with the
/// name.
fn pod_name(text: &str, namespace: Option<Name>) -> Result<PodName> {
    let wrong = |why: &str| Usage(format!("pod {text:?}: {why}"));
    match (text.split_once('/'), namespace) {
        (Some((said, _)), Some(namespace)) if said != namespace.as_str() => {
            bail!(wrong(&format!("conflicts with -n {namespace}; specify the namespace only once")))
        }
        (Some(_), _) => text.parse().map_err(|error| wrong(&format!("{error}")).into()),
        (None, namespace) => {
            let namespace = namespace.map_or_else(|| "default".parse(), Ok)?;
            let name = text.parse().map_err(|error| wrong(&format!("{error}")))?;
            Ok(PodName { namespace, name })
        }
    }
}

fn report_not_started(NotStarted { exit_code, message }: NotStarted) -> ExitCode {
    say(format_args!("error: {message}"));
    ExitCode::from(exit_code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lab_is_named_by_either_flag() {
        let named = |name: Option<&str>, of_agent| {
            lab_name(name.map(|name| name.parse().unwrap()), of_agent).map(|lab| lab.to_string()).ok()
        };
        assert_eq!(named(None, None).as_deref(), Some("lab"));
        assert_eq!(named(Some("blue"), None).as_deref(), Some("blue"));
        assert_eq!(named(None, Some("blue")).as_deref(), Some("blue"));
        assert_eq!(named(Some("blue"), Some("blue")).as_deref(), Some("blue"));
        assert_eq!(named(Some("lab"), Some("blue")), None);
        assert_eq!(named(None, Some("../x")), None);
    }

    #[test]
    fn a_pod_is_named_with_or_without_its_namespace() {
        let named = |text, namespace: Option<&str>| {
            pod_name(text, namespace.map(|name| name.parse().unwrap())).map(|pod| pod.to_string()).ok()
        };
        assert_eq!(named("p1", None).as_deref(), Some("default/p1"));
        assert_eq!(named("p1", Some("x")).as_deref(), Some("x/p1"));
        assert_eq!(named("x/p1", Some("x")).as_deref(), Some("x/p1"));
        assert_eq!(named("x/p1", Some("y")), None);
        assert_eq!(named("P1", None), None);
    }
}

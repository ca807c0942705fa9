//! `tartan import`: converts another network plugin's configuration to Tartan's objects.

mod calico;
mod felix;
mod installation;
mod metallb;
mod pools;
mod report;

use std::path::{Path, PathBuf};

use anyhow::Result;
use serde::Serialize;
use serde_json::{Value, json};
use tartan_api::rpc::Request;
use tartan_model::NetworkName;
use tartan_objects::flannel;
use tartan_objects::network::ClusterNetwork;
use tartan_objects::object::{Object, ObjectKind};

use crate::args::ImportVerb;
use crate::client::agent::Agent;
use crate::client::target::Shared;
use crate::commands::cluster::migrate;
use crate::input::files::{self, BadInput};
use crate::output::{Output, json, print, say};

/// Prints the converted objects to standard output, and the differences from the original configuration to standard
/// error.
///
/// # Errors
/// Fails if the input cannot be read, or does not describe a network.
pub(crate) fn run(shared: &Shared, verb: &ImportVerb) -> Result<()> {
    let output = shared.output;
    match verb {
        ImportVerb::Flannel { file, name } => {
            let mut network = of_flannel(file, name)?;
            if has_policies(shared)? {
                say(format_args!(
                    "policy: set to false, because the cluster has policies, which flannel ignores"
                ));
                network.ignore_policies();
            }
            show(output, &network)
        }
        ImportVerb::Calico { path } => show(output, &of_calico(path)?),
        ImportVerb::Metallb { paths } => show_all(output, &of_metallb(paths)?),
    }
}

/// Returns true if Kubernetes, or else a running agent's store, has network policies.
fn has_policies(shared: &Shared) -> Result<bool> {
    if let Some(cluster) = &shared.cluster {
        return migrate::policies::exist(cluster);
    }
    let socket = shared.socket()?;
    if !socket.try_exists()? {
        return Ok(false);
    }
    let agent = Agent::Socket(socket);
    for kind in ObjectKind::ALL.into_iter().filter(|kind| kind.is_network_policy()) {
        if !agent.ask::<Vec<Object>>(&Request::Get { kind, name: None })?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

fn show(output: Output, network: &impl Serialize) -> Result<()> {
    match output {
        Output::Json => print(&json(network)?),
        Output::Table | Output::Wide | Output::Yaml => print(&serde_saphyr::to_string(network)?),
    }
}

fn show_all(output: Output, objects: &[Value]) -> Result<()> {
    if output == Output::Json {
        return show(output, &json!({"apiVersion": "v1", "kind": "List", "items": objects}));
    }
    let documents: Result<Vec<String>, _> = objects.iter().map(serde_saphyr::to_string).collect();
    print(&documents?.join("---\n"))
}

fn of_metallb(paths: &[PathBuf]) -> Result<Vec<Value>, BadInput> {
    let mut written = Vec::new();
    for path in paths {
        written.extend(files::survey(path)?.into_iter().map(|it| it.written));
    }
    let (objects, report) = metallb::convert(written).map_err(BadInput::File)?;
    report.to_string().lines().for_each(|line| say(format_args!("{line}")));
    Ok(objects)
}

fn of_flannel(file: &Path, network: &NetworkName) -> Result<flannel::Written, BadInput> {
    let (name, text) = files::text(file).map_err(BadInput::File)?;
    let imported = flannel::import(&text, network)
        .map_err(|error| BadInput::File(flannel::with_position(&name, error.at(), &error)))?;
    for word in &imported.notes {
        say(format_args!("{}", flannel::with_position(&name, word.at, word)));
    }
    Ok(imported.network)
}

fn of_calico(path: &Path) -> Result<ClusterNetwork, BadInput> {
    let name = if path == Path::new("-") { "standard input".into() } else { path.display().to_string() };
    let (network, report) = calico::convert(&files::survey(path)?)
        .map_err(|reason| BadInput::File(format!("{name}: {reason}")))?;
    say(format_args!("{report}"));
    Ok(network)
}

//! `kubectl tartan migrate`: moves nodes from flannel, Canal or Calico to Tartan, or back, one at a time.

mod calico;
mod daemon_set;
mod definitions;
mod flannel;
mod installation;
mod leftovers;
mod node;
mod objects;
pub(in crate::commands) mod policies;
mod previous;
mod reach;
mod readiness;
mod steps;
mod workloads;

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tartan_model::Names;

use super::uninstall::DISABLED;
use super::wait::wait_for;
use crate::args::Migrate;
use crate::client::kubectl::{Kubectl, text};
use crate::client::target::Shared;
use crate::commands::uninstall::confirmed;
use crate::input::usage::Usage;
use crate::output::say;
use daemon_set::DaemonSet;
use installation::Installation;
use leftovers::Leftovers;
use node::Node;
use previous::{Findings, Previous};
use readiness::Readiness;
use steps::NodeMove;
use workloads::Workloads;

const STEPS: &str =
    "  1. check the node's kernel, firewall and CNI configuration, and ping the other nodes from a new pod
  2. drain it, which deletes the data in its pods' emptyDir volumes
  3. delete the pods of DaemonSets while the previous network can still clean up after them
  4. replace the previous network's daemon with Tartan's agent
  5. remove the previous network's links, routes, rules and files
  6. ping the other nodes again, and uncordon the node";
const UNDO_STEPS: &str = "  1. drain the node, which deletes the data in its pods' emptyDir volumes
  2. stop Tartan's agent, and hand its links and routes to the previous network
  3. delete the pods of DaemonSets, and start the previous network's daemon
  4. uninstall Tartan from the node
  5. ping the other nodes from a new pod, and uncordon the node";

/// Checks the cluster, shows the steps, and moves the nodes. It stops at the first failure.
///
/// # Errors
/// Fails if a check or a step fails, or the user does not confirm.
pub(crate) fn migrate(cluster: &Kubectl, shared: &Shared, args: &Migrate) -> Result<ExitCode> {
    let previous = find_previous(cluster)?;
    if args.finish {
        finish(cluster, shared, args, previous.as_deref())?;
    } else {
        let previous = previous.context(
            "no DaemonSet runs flannel, Canal or Calico. For the flannel that is built into k3s, and for other networks, see \
             docs/guides/moving-from-flannel.md#migrate-a-node-by-hand",
        )?;
        move_nodes(cluster, shared, args, previous.as_ref())?;
    }
    Ok(ExitCode::SUCCESS)
}

fn find_previous(cluster: &Kubectl) -> Result<Option<Box<dyn Previous>>> {
    let is_daemon = |container: &_| flannel::is_daemon(container) || calico::is_daemon(container);
    let Some(daemon_set) = DaemonSet::find(cluster, is_daemon)? else { return Ok(None) };
    if daemon_set.containers().any(flannel::is_daemon) {
        return Ok(Some(Box::new(flannel::Flannel::new(daemon_set, policies::exist(cluster)?)?)));
    }
    Ok(Some(Box::new(calico::Calico::read(cluster, daemon_set)?)))
}

fn confirm(args: &Migrate) -> Result<()> {
    if !args.yes && !confirmed()? {
        return Err(Usage("not confirmed, so nothing was changed; answer yes, or add --yes".into()).into());
    }
    Ok(())
}

fn move_nodes(cluster: &Kubectl, shared: &Shared, args: &Migrate, previous: &dyn Previous) -> Result<()> {
    let tartan = Installation::find(cluster)?;
    let readiness = Readiness { cluster, previous, tartan: tartan.as_ref(), is_undo: args.undo };
    let Findings { problems, warnings } = readiness.check(&args.nodes)?;
    for warning in &warnings {
        say(format_args!("warning: {warning}"));
    }
    ensure!(problems.is_empty(), "nothing was changed, because:\n  {}", problems.join("\n  "));
    let Some(tartan) = &tartan else {
        let flags = previous.manifest_flags();
        return Err(Usage(format!(
            "Tartan is not installed. Keep its agents off all nodes, and install it with the settings of {previous}:\n  kubectl \
             label nodes --all {DISABLED}\n  tartan manifest {flags} | kubectl apply -f -"
        ))
        .into());
    };
    let (direction, steps) = if args.undo { ("back to", UNDO_STEPS) } else { ("from", STEPS) };
    if !previous.daemon_set().is_restricted() {
        say(format_args!(
            "First, {previous} is restricted to nodes with the label {DISABLED}. This restarts its pods."
        ));
    }
    say(format_args!(
        "These nodes move {direction} {previous}, one at a time: {}\n{steps}",
        args.nodes.join(", ")
    ));
    if args.dry_run {
        return shared.show(&json!({"nodes": args.nodes, "warnings": warnings}), || {
            "the cluster's checks passed; nothing was changed\n".into()
        });
    }
    confirm(args)?;
    previous.daemon_set().restrict(cluster, &cluster.list(&["nodes"])?)?;
    previous.prepare(cluster)?;
    let mut outcomes = BTreeMap::new();
    for name in &args.nodes {
        // The moves of earlier nodes have changed where pods run.
        wait_for(name, "its checks to pass", || {
            let problems = readiness.check_node(name, &Workloads::read(cluster)?)?.problems;
            ensure!(problems.is_empty(), problems.join("; "));
            Ok(())
        })
        .with_context(|| format!("stopped before node {name}"))?;
        let node =
            NodeMove { node: Node { cluster, name }, tartan, previous, drain_timeout: &args.drain_timeout };
        let removed = if args.undo { node.undo() } else { node.migrate() };
        let removed = removed.with_context(|| {
            format!("stopped at node {name}, which may still be cordoned; fix the cause, and run the command again, with or without --undo")
        })?;
        outcomes.insert(name, json!({"removed": removed}));
    }
    let network = if args.undo { previous.to_string() } else { "Tartan".into() };
    shared.show(&outcomes, || outcomes.keys().map(|node| format!("node {node} runs {network}\n")).collect())
}

/// Removes the previous network, and checks that no policy or pool has gone with it.
fn finish(cluster: &Kubectl, shared: &Shared, args: &Migrate, previous: Option<&dyn Previous>) -> Result<()> {
    let leftovers = Leftovers::find(cluster, previous)?;
    let removed = leftovers.by_kind();
    let outcome = json!({"removed": removed});
    if removed.is_empty() {
        if !args.dry_run {
            definitions::add_dns_names(cluster)?;
        }
        return shared.show(&outcome, || "nothing is left of the previous network\n".into());
    }
    say(format_args!(
        "These are removed, after which no node can move back. CRDs, policies and IPPools stay."
    ));
    for (kind, names) in &removed {
        say(format_args!("  {kind}: {}", Names::first(12, names.iter())));
    }
    if args.dry_run {
        return shared.show(&outcome, || "nothing was changed\n".into());
    }
    confirm(args)?;
    let kept = || -> Result<BTreeSet<String>> {
        let mut kept = BTreeSet::new();
        for object in policies::list(cluster)? {
            let kind = text(&object, "/kind").unwrap_or_default();
            let name = objects::full_name(&object);
            if !removed.get(kind).is_some_and(|names| names.contains(&name)) {
                kept.insert(format!("{kind} {name}"));
            }
        }
        Ok(kept)
    };
    let before = kept()?;
    say(format_args!("removing them, and waiting for their pods to end"));
    leftovers.remove(cluster)?;
    definitions::add_dns_names(cluster)?;
    let lost = Names::of(&before - &kept()?);
    ensure!(
        lost.count() == 0,
        "the previous network was removed, but these objects were deleted meanwhile: {lost}"
    );
    shared.show(&outcome, || {
        format!("the previous network was removed; {} policies, pools and settings were kept\n", before.len())
    })
}

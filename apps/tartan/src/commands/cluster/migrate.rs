//! `kubectl tartan migrate`: moves nodes from flannel or Canal to Tartan, or back, one at a time.

mod flannel;
mod node;

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::{Context, Result};
use serde_json::json;

use super::uninstall::DISABLED;
use crate::args::Migrate;
use crate::client::kubectl::{Kubectl, NAMESPACE, text};
use crate::client::target::Shared;
use crate::commands::uninstall::confirmed;
use crate::input::usage::Usage;
use crate::output::say;
use flannel::Flannel;
use node::NodeMove;

const STEPS: &str = "  1. check the node's kernel, firewall and CNI configuration
  2. drain it, which deletes the data in its pods' emptyDir volumes
  3. delete the pods of DaemonSets while the previous network can still clean up after them
  4. replace the previous network's daemon with Tartan's agent
  5. remove the previous network's links, routes, rules and files
  6. ping the other nodes from a new pod, and uncordon the node";
const UNDO_STEPS: &str = "  1. drain the node, which deletes the data in its pods' emptyDir volumes
  2. replace Tartan's agent with the previous network's daemon
  3. delete the pods of DaemonSets, and uninstall Tartan from the node
  4. ping the other nodes from a new pod, and uncordon the node";

/// Checks the cluster, shows the steps, and moves the nodes. It stops at the first failure.
///
/// # Errors
/// Fails if a check or a step fails, or the user does not confirm.
pub(crate) fn migrate(cluster: &Kubectl, shared: &Shared, args: &Migrate) -> Result<ExitCode> {
    let (flannel, nodes) = (Flannel::find(cluster)?, cluster.list(&["nodes"])?);
    let daemon_sets = cluster.list(&["daemonsets", "--namespace", NAMESPACE])?;
    let Some(agents) = daemon_sets.iter().find(|set| text(set, "/metadata/name") == Some("tartan")) else {
        let flags = flannel.manifest_flags();
        return Err(Usage(format!(
            "Tartan is not installed. Keep its agents off all nodes, and install it with the settings of {flannel}:\n  kubectl \
             label nodes --all {DISABLED}\n  tartan manifest {flags} | kubectl apply -f -"
        ))
        .into());
    };
    let network = flannel::tartan_network(cluster)?;
    let mut problems = Vec::from_iter(flannel.mismatch(&network, args.undo));
    if !args.undo {
        problems.extend(
            flannel.node_problems(agents, &nodes).into_iter().chain(flannel::refusals(cluster, &network)?),
        );
    }
    let mut moves = Vec::new();
    for name in &args.nodes {
        let is_known = nodes.iter().any(|node| text(node, "/metadata/name") == Some(name));
        if !is_known {
            return Err(Usage(format!("there is no node {name}; `kubectl get nodes` lists them")).into());
        }
        let node = NodeMove { cluster, agents, flannel: &flannel, attachment: network.attachment, name };
        problems.extend(node.problems()?.into_iter().map(|problem| format!("node {name}: {problem}")));
        moves.push(node);
    }
    if !problems.is_empty() {
        anyhow::bail!("nothing was changed, because:\n  {}", problems.join("\n  "));
    }
    let (direction, steps) = if args.undo { ("back to", UNDO_STEPS) } else { ("from", STEPS) };
    if !flannel.is_restricted() {
        say(format_args!(
            "First, {flannel} is restricted to nodes with the label {DISABLED}. This restarts its pods."
        ));
    }
    say(format_args!(
        "These nodes move {direction} {flannel}, one at a time: {}\n{steps}",
        args.nodes.join(", ")
    ));
    if args.dry_run {
        shared.show(&json!({"nodes": args.nodes}), || {
            "the cluster's checks passed; nothing was changed\n".into()
        })?;
        return Ok(ExitCode::SUCCESS);
    }
    if !args.yes && !confirmed()? {
        return Err(Usage("not confirmed, so nothing was changed; answer yes, or add --yes".into()).into());
    }
    flannel.restrict(cluster, &nodes)?;
    let mut outcomes = BTreeMap::new();
    for node in moves {
        let removed =
            if args.undo { node.undo(&args.drain_timeout) } else { node.migrate(&args.drain_timeout) };
        let removed = removed.with_context(|| {
            format!(
                "stopped at node {}, which may still be cordoned; fix the cause, and run the command again",
                node.name
            )
        })?;
        outcomes.insert(node.name, json!({"removed": removed}));
    }
    let network = if args.undo { flannel.to_string() } else { "Tartan".into() };
    shared
        .show(&outcomes, || outcomes.keys().map(|node| format!("node {node} runs {network}\n")).collect())?;
    Ok(ExitCode::SUCCESS)
}

//! The arguments of `kubectl tartan migrate`.

use clap::Args;

/// The arguments of `migrate`: the nodes to migrate, and the direction.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # report what could stop the move, and show the steps
  kubectl tartan migrate n1 --dry-run
  kubectl tartan migrate n1 n2 n3
  kubectl tartan migrate n3 --undo
  # after the last node, remove the previous network
  kubectl tartan migrate --finish

Each node is drained, and its pods are recreated. The command stops at the first failure, and continues if you run it again. docs/guides/moving-from-flannel.md and moving-from-calico.md have the details.")]
pub(crate) struct Migrate {
    /// The nodes, in the order in which they move
    #[arg(value_name = "NODE", required_unless_present = "finish")]
    pub(crate) nodes: Vec<String>,
    /// Move the nodes back to the previous network
    #[arg(long)]
    pub(crate) undo: bool,
    /// Remove the previous network from the cluster. No node can move back afterwards
    #[arg(long, conflicts_with_all = ["nodes", "undo"])]
    pub(crate) finish: bool,
    /// Only check the cluster, and show the steps
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub(crate) yes: bool,
    /// How long the drain of one node may take
    #[arg(long, value_name = "DURATION", default_value = "15m", value_parser = seconds)]
    pub(crate) drain_timeout: String,
}

/// Converts a duration to a form that kubectl accepts.
fn seconds(text: &str) -> Result<String, humantime::DurationError> {
    Ok(format!("{}s", humantime::parse_duration(text)?.as_secs().max(1)))
}

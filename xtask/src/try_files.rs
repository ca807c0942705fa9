//! `cargo xtask try` where no lab can run: shows what Tartan can tell from the example files alone.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use crate::{debian, machine, run};

const PODS: &str = "docs/examples/db-pods.yaml";
const POLICY: &str = "docs/examples/db-policy.yaml";

/// Builds the command line, and runs `plan` and `policy graph`. `reason` is why no lab can run.
///
/// # Errors
/// Fails if the build or a command fails.
pub(crate) fn run(root: &Path, reason: &str) -> Result<()> {
    println!("No lab can run here: {reason}");
    println!("No packet will be sent. Tartan will analyze the example policies instead.");
    println!("\n1/4 checking the build dependencies");
    debian::ensure(debian::TO_BUILD)?;
    println!("\n2/4 building the command line (minutes the first time, seconds after)");
    run::shown(&mut run::cargo(root, &["build", "--profile", "try", "-p", "tartan"]))?;
    let built = machine::target_directory(root)?.join("try");
    let tartan = |words: &[&str]| run::command(built.join("tartan"), root, words);
    let folder = built.strip_prefix(root).unwrap_or(&built);

    println!("\n3/4 previewing {POLICY}; the label of the pod web2 has a typo");
    let proposed = folder.join("proposed.yaml");
    let objects = [fs::read_to_string(root.join(PODS))?, fs::read_to_string(root.join(POLICY))?];
    fs::write(root.join(&proposed), objects.join("---\n"))
        .with_context(|| format!("cannot write {}", proposed.display()))?;
    run::shown(tartan(&["plan", "--all", "--from", PODS, "--to"]).arg(&proposed))?;

    println!("\n4/4 drawing the connections that this policy allows, and those of a larger example");
    run::shown(tartan(&["policy", "graph", "-f"]).arg(&proposed))?;
    let picture = folder.join("policy-graph.svg");
    run::shown(tartan(&["policy", "graph", "-f", "docs/examples/tiers", "--svg"]).arg(&picture))?;
    println!("Open {} in a browser.", picture.display());
    println!("\nNo packet was sent, because no lab can run here: {reason}");
    Ok(())
}

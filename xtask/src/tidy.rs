//! `cargo xtask tidy`: lints for the whole workspace.
//!
//! Each lint is a pure function of a [`Workspace`] value, so a test can pass it a workspace that contains a violation.

mod agent;
mod code;
mod cycles;
mod layers;
mod read;
mod sources;
mod workspace;

use std::path::Path;

use anyhow::{Result, bail};

use workspace::{Violation, Workspace};

/// Reads the workspace, runs every lint, and prints one line per violation.
///
/// # Errors
/// Fails if the workspace cannot be read or a lint finds a violation.
pub(crate) fn run(root: &Path) -> Result<()> {
    let workspace = read::workspace(root)?;
    let violations = violations(&workspace);
    for breach in &violations {
        println!("{breach}");
    }
    if !violations.is_empty() {
        bail!("tidy: {} violations", violations.len());
    }
    println!(
        "tidy: {} crates and {} files pass every lint",
        workspace.members().count(),
        workspace.files.len()
    );
    Ok(())
}

fn violations(workspace: &Workspace) -> Vec<Violation> {
    let mut found: Vec<Violation> = [layers::LINTS, sources::LINTS, agent::LINTS, cycles::LINTS]
        .concat()
        .iter()
        .flat_map(|lint| lint(workspace))
        .collect();
    found.sort();
    found.dedup();
    found
}

//! `kubectl tartan bundle`: downloads a node's support archive to this machine.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::json;

use crate::client::kubectl::Kubectl;
use crate::output::{self, Output, say};

/// Creates the archive in the agent's pod, and writes it to a new file or to standard output.
///
/// # Errors
/// Fails if no agent runs on the node, or if the file exists or cannot be written.
pub(crate) fn bundle(cluster: &Kubectl, node: Option<&str>, path: &Path, output: Output) -> Result<()> {
    let agent = cluster.agent_pod(node)?;
    let archive = agent.exec(&["bundle", "-"], &[])?;
    if path == Path::new("-") {
        let mut stdout = io::stdout().lock();
        let written = stdout.write_all(&archive).and_then(|()| stdout.flush());
        return written.context("cannot write to standard output");
    }
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    file.and_then(|mut file| file.write_all(&archive))
        .with_context(|| format!("cannot write {}; choose another file", path.display()))?;
    say(format_args!(
        "wrote {} for node {}; it contains names and addresses but no secrets, so review it before you share it",
        path.display(),
        agent.node
    ));
    match output {
        Output::Json => output::print(&output::json(&json!({"file": path, "node": agent.node}))?),
        Output::Table | Output::Wide | Output::Yaml => Ok(()),
    }
}

//! The lints that clippy reported during a build.

use anyhow::{Context, Result};
use cargo_metadata::{Message, PackageId};

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Lints {
    /// The warnings and errors, as the compiler prints them.
    pub(super) diagnostics: Vec<String>,
    /// True if every target of the workspace was compiled in this build, and none was reused.
    pub(super) is_complete: bool,
}

impl Lints {
    /// Reads cargo's JSON messages.
    pub(super) fn read(messages: &str, members: &[PackageId]) -> Result<Lints> {
        let mut lints = Lints { diagnostics: Vec::new(), is_complete: true };
        for message in Message::parse_stream(messages.as_bytes()) {
            match message.context("cannot read cargo's messages")? {
                Message::CompilerMessage(message) => lints.diagnostics.push(message.to_string()),
                Message::CompilerArtifact(built) if members.contains(&built.package_id) => {
                    lints.is_complete &= !built.fresh;
                }
                _ => {}
            }
        }
        Ok(lints)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::crates::tests::artifact;

    fn read(messages: &[Value]) -> Lints {
        let lines: Vec<String> = messages.iter().map(Value::to_string).collect();
        Lints::read(&lines.join("\n"), &[PackageId { repr: "own".into() }]).unwrap()
    }

    #[test]
    fn a_reused_crate_of_the_workspace_was_not_linted() {
        let (reused, mut compiled) = (artifact("own", "/x"), artifact("own", "/x"));
        compiled["fresh"] = false.into();
        assert!(read(&[artifact("serde", "/x"), compiled.clone()]).is_complete);
        assert!(!read(&[compiled, reused]).is_complete);
    }

    #[test]
    fn warnings_are_collected() {
        let warning = json!({
            "reason": "compiler-message",
            "package_id": "own",
            "target": {"name": "x", "kind": ["lib"], "src_path": "/x.rs"},
            "message": {"message": "m", "level": "warning", "spans": [], "children": [], "rendered": "warning: m\n"},
        });
        assert_eq!(read(&[warning]).diagnostics, ["warning: m\n"]);
    }
}

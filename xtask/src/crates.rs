//! Caching of compiled dependencies. A full test run saves them for the next build that starts with an empty `target/`.
//!
//! Cargo decides which cached files it can reuse. The name of each unit's folder is a hash of the version, features, profile and compiler,
//! and cargo recompiles anything that is missing or has changed.

mod cache;
mod lints;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use cargo_metadata::{Message, MetadataCommand, PackageId};

use crate::run;
use cache::Cache;
use lints::Lints;

/// The script that compiles the workspace's crates with clippy, and their dependencies with rustc.
const LINT_WRAPPER: &str = "xtask/lint-wrapper";

/// The dependencies that the builds of one run use.
pub(crate) struct Crates<'a> {
    root: &'a Path,
    /// Cargo's folder `target/debug`.
    debug: PathBuf,
    /// The workspace's own packages, which are never cached.
    members: Vec<PackageId>,
    /// The folders of the dependencies' compiled units: `target/debug/build/PACKAGE/HASH`.
    units: BTreeSet<PathBuf>,
    /// True if `target/debug` did not exist, so that the first build compiles every crate of the workspace.
    is_first_build: bool,
}

impl<'a> Crates<'a> {
    /// Restores compiled dependencies if `target/debug` does not exist, and prints how many.
    ///
    /// # Errors
    /// Fails if cargo cannot read the workspace. An unusable cache only causes a warning.
    pub(crate) fn restore(root: &'a Path) -> Result<Crates<'a>> {
        let metadata = MetadataCommand::new().manifest_path(root.join("Cargo.toml")).no_deps().exec();
        let metadata = metadata.context("cargo metadata failed")?;
        let debug: PathBuf = metadata.target_directory.join("debug").into();
        let is_first_build = !debug.exists();
        match Cache::of_user().and_then(|cache| cache.restore(&debug)) {
            Ok(Some(amount)) => println!("restored {amount} from the cache"),
            Ok(None) => {}
            Err(error) => println!("warning: cannot restore compiled crates: {error:#}"),
        }
        Ok(Crates {
            root,
            debug,
            members: metadata.workspace_members,
            units: BTreeSet::new(),
            is_first_build,
        })
    }

    /// Runs a cargo build command, and records which dependencies it uses.
    ///
    /// # Errors
    /// Fails if the build fails.
    pub(crate) fn build(&mut self, verb: &str, arguments: &[&str]) -> Result<()> {
        let mut command = run::cargo(self.root, &[verb, "--message-format=json-render-diagnostics"]);
        let messages = run::captured(command.args(arguments))?;
        self.units.extend(units(&messages, &self.members)?);
        Ok(())
    }

    /// Returns true if nothing of the workspace has been compiled yet.
    pub(crate) fn is_first_build(&self) -> bool {
        self.is_first_build
    }

    /// Runs `cargo build` with clippy in place of the compiler. Returns true if clippy has checked every target and found nothing.
    ///
    /// `cargo clippy` cannot reuse compiled crates, and would check all dependencies a second time. `RUSTC_WRAPPER` is not part of
    /// cargo's hashes, so later commands reuse this build. For the same reason, a target that is already built is not linted.
    /// Unlike rustc, clippy adds no debug checks to dereferences of raw pointers, and does not optimize MIR.
    ///
    /// # Errors
    /// Fails if the build fails.
    pub(crate) fn build_and_lint(&mut self, arguments: &[&str]) -> Result<bool> {
        let mut command = run::cargo(self.root, &["build", "--message-format=json"]);
        command.args(arguments).env("RUSTC_WRAPPER", self.root.join(LINT_WRAPPER));
        let output = command.stderr(Stdio::inherit()).output().context("cannot start cargo")?;
        let messages = String::from_utf8_lossy(&output.stdout);
        let lints = Lints::read(&messages, &self.members)?;
        eprint!("{}", lints.diagnostics.concat());
        ensure!(output.status.success(), "`cargo build` failed: {}", output.status);
        self.units.extend(units(&messages, &self.members)?);
        Ok(lints.is_complete && lints.diagnostics.is_empty())
    }

    /// Saves the compiled dependencies of all builds so far to the cache, unless it already has them, and prints how many.
    pub(crate) fn keep(&self) {
        match Cache::of_user().and_then(|cache| cache.keep(&self.debug, &self.units)) {
            Ok(Some(amount)) => println!("kept {amount} for the next clean build"),
            Ok(None) => {}
            Err(error) => println!("warning: cannot keep compiled crates: {error:#}"),
        }
    }
}

/// Returns the folders of the compiled units in cargo's messages, except for the workspace's own packages.
fn units(messages: &str, members: &[PackageId]) -> Result<BTreeSet<PathBuf>> {
    let mut units = BTreeSet::new();
    for message in Message::parse_stream(messages.as_bytes()) {
        let (package, paths) = match message.context("cannot read cargo's messages")? {
            Message::CompilerArtifact(artifact) => (artifact.package_id, artifact.filenames),
            Message::BuildScriptExecuted(script) => (script.package_id, vec![script.out_dir]),
            _ => continue,
        };
        if !members.contains(&package) {
            // A unit's files are in its folder `out`.
            let outputs =
                paths.iter().filter_map(|path| path.ancestors().find(|folder| folder.ends_with("out")));
            units.extend(outputs.filter_map(|output| output.parent()).map(PathBuf::from));
        }
    }
    Ok(units)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    pub(super) fn artifact(package: &str, file: &str) -> Value {
        json!({
            "reason": "compiler-artifact",
            "package_id": package,
            "target": {"name": "x", "kind": ["lib"], "src_path": "/x.rs"},
            "profile": {"opt_level": "0", "debug_assertions": true, "overflow_checks": true, "test": false},
            "features": [],
            "filenames": [file],
            "executable": null,
            "fresh": true,
        })
    }

    fn lint_wrapper() -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(LINT_WRAPPER)
    }

    #[test]
    fn the_first_build_lints_members_and_survives_cargo_clippy() {
        let folder = tempfile::tempdir().unwrap();
        let package = |name| format!("[package]\nname = '{name}'\nedition = '2024'\n");
        let workspace = "[dependencies]\ndependency.path = '../dependency'\n[workspace]\n";
        for (path, text) in [
            ("dependency/Cargo.toml", package("dependency")),
            ("dependency/build.rs", "fn main() {}".into()),
            ("dependency/src/lib.rs", String::new()),
            ("member/Cargo.toml", package("member") + workspace),
            ("member/src/lib.rs", "pub fn one() -> u8 { return 1; }".into()),
        ] {
            let path = folder.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        let cargo = |verb: &str, wrapper: &Path| {
            let mut command = run::cargo(&folder.path().join("member"), &[verb, "--target-dir=target"]);
            let output = command.env("RUSTC_WRAPPER", wrapper).output().unwrap();
            assert!(output.status.success(), "{output:?}");
            String::from_utf8(output.stderr).unwrap()
        };
        assert!(cargo("build", &lint_wrapper()).contains("needless_return"));
        cargo("clippy", Path::new(""));
        let second = cargo("build", Path::new(""));
        assert!(!second.contains("Compiling"), "{second}");
    }

    #[test]
    fn the_lint_wrapper_keeps_variables_with_a_hyphen_in_their_name() {
        let name = "CARGO_BIN_EXE_tartan-cni";
        let mut wrapper = std::process::Command::new(lint_wrapper());
        wrapper.env_remove("CARGO_PRIMARY_PACKAGE").env(name, "path");
        let output = wrapper.args(["printenv", name]).output().unwrap();
        assert_eq!(output.stdout, b"path\n");
    }

    #[test]
    fn dependencies_are_found_in_messages() {
        let script = json!({
            "reason": "build-script-executed",
            "package_id": "ring",
            "linked_libs": [],
            "linked_paths": [],
            "cfgs": [],
            "env": [],
            "out_dir": "/out/debug/build/ring/33/out",
        });
        let messages = [
            artifact("serde", "/out/debug/build/serde/11/out/libserde-11.rmeta"),
            artifact("ring", "/out/debug/build/ring/22/out/build_script_build"),
            script,
            artifact("own", "/out/debug/build/own/44/out/libown-44.rlib"),
            json!({"reason": "build-finished", "success": true}),
        ];
        let messages = messages.map(|message| message.to_string()).join("\n");
        let found = units(&messages, &[PackageId { repr: "own".into() }]).unwrap();
        let expected =
            ["serde/11", "ring/22", "ring/33"].map(|unit| Path::new("/out/debug/build").join(unit));
        assert_eq!(found, BTreeSet::from(expected));
    }
}

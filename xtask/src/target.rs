//! The processor architecture of a release build, and the tools that build for it.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

use crate::{debian, dist, run};

/// The programs that Tartan ships.
pub(crate) const PROGRAMS: [&str; 3] = ["tartand", "tartan", "tartan-cni"];

/// A CPU architecture, identified by the name that Rust and GCC use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) cpu: &'static str,
}

impl Target {
    pub(crate) const NATIVE: Target = Target { cpu: std::env::consts::ARCH };
    pub(crate) const RELEASED: [Target; 2] = [Target { cpu: "x86_64" }, Target { cpu: "aarch64" }];

    /// Returns the architecture name that Debian and OCI images use.
    pub(crate) fn name(self) -> &'static str {
        match self.cpu {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        }
    }

    /// Installs the cross-compiler and libraries for this architecture. Does nothing for the native architecture.
    ///
    /// # Errors
    /// Fails if Rust or dpkg is not set up for the architecture. The error names the command that fixes this.
    pub(crate) fn prepare(self, root: &Path) -> Result<()> {
        let Some(triple) = self.cross_triple() else { return Ok(()) };
        let name = self.name();
        let otherwise = format!("or build for this machine only: --arch {}", Target::NATIVE.name());
        let library =
            run::captured(&mut run::command("rustc", root, &["--print=target-libdir", "--target", &triple]))?;
        ensure!(
            Path::new(library.trim()).is_dir(),
            "Rust cannot build for {name}; run `rustup target add {triple}`, {otherwise}"
        );
        let foreign = run::captured(&mut run::command("dpkg", root, &["--print-foreign-architectures"]))?;
        ensure!(
            foreign.lines().any(|line| line == name),
            "apt cannot install libraries for {name}; run `dpkg --add-architecture {name}`, {otherwise}"
        );
        debian::ensure(&[
            &format!("gcc-{}-linux-gnu", self.cpu.replace('_', "-")),
            &format!("libc6-dev-{name}-cross"),
            &format!("libelf-dev:{name}"),
            &format!("zlib1g-dev:{name}"),
        ])
    }

    /// Builds dynamically linked programs, and returns their directory.
    pub(crate) fn build(self, root: &Path) -> Result<PathBuf> {
        debian::ensure(debian::TO_BUILD)?;
        run::shown(self.cargo(root, "build").args(PROGRAMS.map(|program| format!("--package={program}"))))?;
        Ok(self.output(root).join("release"))
    }

    /// Builds statically linked programs, and returns their directory.
    pub(crate) fn build_static(self, root: &Path) -> Result<PathBuf> {
        debian::ensure(debian::TO_BUILD)?;
        // Since Debian 13, libelf depends on zstd. No crate links zstd, so add it explicitly.
        let libelf = run::captured(&mut run::command("pkg-config", root, &["--static", "--libs", "libelf"]))?;
        let zstd: &[&str] = if libelf.contains("-lzstd") { &["-l", "zstd"] } else { &[] };
        let (built, programs) = (self.output(root).join("release"), self.output(root).join("static"));
        for program in PROGRAMS {
            let name = format!("static-{program}");
            let link = ["--package=tartan-static", "--bin", &name, "--", "-C", "target-feature=+crt-static"];
            run::shown(self.cargo(root, "rustc").args(link).args(zstd))?;
            dist::copy(&built.join(name), &programs.join(program), 0o755)?;
        }
        Ok(programs)
    }

    /// Copies a program, and removes the symbols from the copy.
    ///
    /// # Errors
    /// Fails if the file is missing or is not a program for this architecture.
    pub(crate) fn copy_stripped(self, from: &Path, to: &Path) -> Result<()> {
        dist::copy(from, to, 0o755)?;
        run::captured(Command::new(self.tool("strip")).arg(to)).map(drop)
    }

    fn cross_triple(self) -> Option<String> {
        (self != Target::NATIVE).then(|| format!("{}-unknown-linux-gnu", self.cpu))
    }

    fn tool(self, name: &str) -> String {
        if self == Target::NATIVE { name.into() } else { format!("{}-linux-gnu-{name}", self.cpu) }
    }

    fn output(self, root: &Path) -> PathBuf {
        root.join("target").join(self.cross_triple().unwrap_or_default())
    }

    fn cargo(self, root: &Path, verb: &str) -> Command {
        let mut command = run::cargo(root, &[verb, "--release"]);
        if let Some(triple) = self.cross_triple() {
            command.args([
                "--target",
                &triple,
                "--config",
                &format!("target.{triple}.linker='{}'", self.tool("gcc")),
            ]);
        }
        command
    }
}

//! `cargo xtask try`: builds Tartan, starts a cluster on this machine, and checks connectivity between all pods.

use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result};
use clap::Args;

use crate::{debian, machine, run, try_files};

const EXAMPLES: &str = "\
Examples:
  cargo xtask try                          three nodes, six pods, IPv4
  cargo xtask try --demo                   a small shop, and a live page of its traffic
  cargo xtask try --family dual            any flag of `tartan lab up` may follow
  cargo xtask try --nodes 5 --name blue    a second lab beside the first";

/// Default flags for `tartan lab up`. Each applies unless the user gives the same flag or `--demo`.
const DEFAULTS: [(&str, &str); 3] = [("--preset", "flannel"), ("--nodes", "3"), ("--pods", "2")];
/// The name of the extra lab that is started to show the web UI, if the first lab is not the demo.
const DEMO_NAME: &str = "demo";
const DEFAULT_NAME: &str = "lab";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    /// Flags for `tartan lab up`.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "FLAG")]
    up: Vec<String>,
}

/// Builds the programs, starts the lab, shows its status, and offers to take it down.
///
/// # Errors
/// Fails if the build or the lab fails, or a pod cannot reach another pod.
pub(crate) fn run(root: &Path, options: &Options) -> Result<()> {
    if let Some(reason) = machine::why_no_lab()? {
        return try_files::run(root, &reason);
    }
    println!("1/4 checking the build dependencies");
    debian::ensure(debian::TO_BUILD)?;
    println!("\n2/4 building the three programs (minutes the first time, seconds after)");
    let words = ["build", "--profile", "try", "-p", "tartan", "-p", "tartand", "-p", "tartan-cni"];
    // `--no-default-features` leaves out the `kubernetes` store.
    run::shown(run::cargo(root, &words).arg("--no-default-features"))?;
    let program = machine::target_directory(root)?.join("try/tartan");
    let lab = Lab { root, program, name: value_of(&options.up, "--name").unwrap_or(DEFAULT_NAME) };
    println!("\n3/4 starting the lab `{}`", lab.name);
    lab.up(&options.up)?;
    println!("\n4/4 checking status and connectivity");
    if has(&options.up, "--demo") {
        // Skip the connectivity matrix, because the demo's policies deny traffic between most pods.
        lab.lab("status")?;
        if is_interactive() && confirm("\nserve the live page of its traffic? [y/N] ")? {
            return lab.serve_page();
        }
        println!("\nTo see its traffic:\n  {} --lab {} ui", lab.display_path(), lab.name);
        return lab.offer_down();
    }
    let shown = lab.show();
    lab.print_next_steps();
    lab.offer_down()?;
    if shown.is_ok()
        && is_interactive()
        && confirm("\nstart a demo shop, and serve the live page of its traffic? [y/N] ")?
    {
        let demo = Lab { name: DEMO_NAME, ..lab };
        demo.up(&["--demo", "--name", DEMO_NAME].map(str::to_owned))?;
        return demo.serve_page();
    }
    shown
}

struct Lab<'a> {
    root: &'a Path,
    program: PathBuf,
    name: &'a str,
}

impl Lab<'_> {
    fn up(&self, flags: &[String]) -> Result<()> {
        if self.is_up() {
            println!("the lab is already running, and keeps the programs that it was started with");
            println!("(to start a new lab, first run: {})", self.down_command());
            return Ok(());
        }
        let begin = Instant::now();
        let arguments = up_arguments(flags);
        run::shown(&mut run::command(&self.program, self.root, &words(&arguments)))
            .with_context(|| format!("the lab did not start; clean up with `{}`", self.down_command()))?;
        println!("up after {}", run::format_duration(begin.elapsed()));
        Ok(())
    }

    /// Returns true if the lab is up and belongs to this user.
    fn is_up(&self) -> bool {
        let words = ["lab", "node", "exec", "--name", self.name, "wire", "--", "true"];
        run::works(&mut run::command(&self.program, self.root, &words))
    }

    fn show(&self) -> Result<()> {
        let status = self.lab("status");
        let matrix = self.lab("matrix").context("some pods cannot reach each other");
        status.and(matrix)
    }

    fn lab(&self, verb: &str) -> Result<()> {
        run::shown(&mut run::command(&self.program, self.root, &["lab", verb, "--name", self.name]))
    }

    fn print_next_steps(&self) {
        let (tartan, lab, flag) = (self.display_path(), self.name, self.name_flag());
        println!("\nTry next:");
        println!("  {tartan} --lab {lab} --node n1 peers    # how n1 reaches the others");
        println!("  {tartan} lab fault add kill n2{flag}    # kill an agent: traffic continues");
        println!("  {tartan} lab exec{flag} p1 -- sh    # a shell in a pod's network");
        println!(
            "  cargo xtask try --demo --name {DEMO_NAME}    # a small shop, and a live page of its traffic"
        );
    }

    /// Serves the web UI until the user interrupts it.
    fn serve_page(&self) -> Result<()> {
        println!("\nThe lab stays up after Ctrl-C. To take it down:\n  {}\n", self.down_command());
        run::shown(&mut run::command(&self.program, self.root, &["--lab", self.name, "ui"]))
    }

    fn offer_down(&self) -> Result<()> {
        if is_interactive() && confirm("\ntake the lab down now? [y/N] ")? {
            return self.lab("down");
        }
        println!("\nThe lab stays up. To take it down:\n  {}", self.down_command());
        Ok(())
    }

    fn down_command(&self) -> String {
        format!("{} lab down{}", self.display_path(), self.name_flag())
    }

    fn name_flag(&self) -> String {
        if self.name == DEFAULT_NAME { String::new() } else { format!(" --name {}", self.name) }
    }

    /// Returns the program's path as the user would type it in the workspace root.
    fn display_path(&self) -> String {
        self.program.strip_prefix(self.root).unwrap_or(&self.program).display().to_string()
    }
}

fn up_arguments(flags: &[String]) -> Vec<String> {
    let unset = DEFAULTS.iter().filter(|(flag, _)| !has(flags, flag) && !has(flags, "--demo"));
    let defaults = unset.flat_map(|(flag, value)| [*flag, *value]);
    ["lab", "up"].into_iter().chain(defaults).map(str::to_owned).chain(flags.iter().cloned()).collect()
}

fn words(arguments: &[String]) -> Vec<&str> {
    arguments.iter().map(String::as_str).collect()
}

fn has(flags: &[String], flag: &str) -> bool {
    flags.iter().any(|word| word == flag || word.strip_prefix(flag).is_some_and(|rest| rest.starts_with('=')))
}

fn value_of<'a>(flags: &'a [String], flag: &str) -> Option<&'a str> {
    let joined = flags.iter().find_map(|word| word.strip_prefix(flag)?.strip_prefix('='));
    joined.or_else(|| flags.iter().skip_while(|word| *word != flag).nth(1).map(String::as_str))
}

fn is_interactive() -> bool {
    std::io::stdin().is_terminal()
}

fn confirm(question: &str) -> Result<bool> {
    print!("{question}");
    std::io::stdout().flush()?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flags(line: &str) -> Vec<String> {
        line.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn the_callers_flags_replace_the_defaults() {
        assert_eq!(up_arguments(&[]), flags("lab up --preset flannel --nodes 3 --pods 2"));
        assert_eq!(up_arguments(&flags("--demo")), flags("lab up --demo"));
        assert_eq!(
            up_arguments(&flags("--nodes=5 --pods 1 --family dual")),
            flags("lab up --preset flannel --nodes=5 --pods 1 --family dual")
        );
    }

    /// `cargo xtask try` builds the agent without the `kubernetes` store. No CI step does that, so check that only the
    /// two files with a `cfg` attribute for it refer to the store.
    #[test]
    fn only_startup_code_refers_to_the_kubernetes_store() {
        let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("../apps/tartand/src");
        let words = ["-rlE", "--exclude-dir=kube", "tartan_store_kube|(cluster|super)::kube", "."];
        let found = run::captured(&mut run::command("grep", &sources, &words)).unwrap();
        let mut files: Vec<&str> = found.lines().collect();
        files.sort_unstable();
        assert_eq!(files, ["./cluster/start.rs", "./program.rs"]);
    }

    #[test]
    fn the_labs_name_is_found_in_both_spellings() {
        assert_eq!(value_of(&flags("--nodes 5 --name blue"), "--name"), Some("blue"));
        assert_eq!(value_of(&flags("--name=red"), "--name"), Some("red"));
        assert_eq!(value_of(&flags("--nodes 5"), "--name"), None);
    }
}

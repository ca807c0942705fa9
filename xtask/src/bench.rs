//! `cargo xtask bench`: runs the benchmarks, and saves their tables together with a description of the machine.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;

use crate::target::{PROGRAMS, Target};
use crate::{chart, debian, dist, envoy, image, kernels, kubernetes, machine, run};

/// Path of the results page, relative to the workspace root.
const OUTPUT: &str = "bench/RESULTS.md";
/// Path of the page that compares Tartan with other networks.
const NETWORKS_OUTPUT: &str = "bench/NETWORKS.md";
/// Path of the traffic chart.
const CHART: &str = "bench/traffic.svg";
/// The test programs, in the order of their tables.
const TESTS: [&str; 8] =
    ["traffic", "flows", "many_services", "bench", "starts", "policies", "scale", "drills"];
/// Optimizes the code that generates and times the traffic. Its dependencies are reused from `cargo xtask test`.
const OPTIMIZED: &str = "--config=profile.dev.package.tartan-scenarios.opt-level=2";
/// Tests to skip: those that need another build (see bench/BUILD.md) or other networks, and those of `cargo xtask soak`.
const SKIPPED: [&str; 5] = [
    "--skip=baseline",
    "--skip=builds::",
    "--skip=other_networks::",
    "--skip=records::",
    "--skip=screenshots::",
];
const INTRODUCTION: &str = "\
# Measurements

`cargo xtask bench` wrote this page in one run, with the programs of the Debian package. Settings are the defaults (preset
`flannel`, SQLite) unless a section names others. All nodes are network namespaces on one kernel, so the figures show CPU cost and not the
speed of a physical network.

↑ means that higher is better, and ↓ that lower is better. An A/A control measures the same setup twice, and shows the noise.
p50 is the median, and n is the number of samples. An aim is met unless it is marked **missed**.
";
const NETWORKS_INTRODUCTION: &str = "\
# Tartan and other networks

`cargo xtask bench --networks FILE` wrote this page in one run ([method](../CONTRIBUTING.md#compare-with-another-network)). All nodes are
network namespaces on one kernel, so the figures show CPU cost and not the speed of a physical network. ↑ means that higher is better,
and ↓ that lower is better. The A/A control measures the same setup twice, and shows the noise.
";
const EXAMPLES: &str = "\
Examples:
  cargo xtask bench && git diff bench/RESULTS.md
  cargo xtask bench --networks networks.yaml

networks.yaml lists running networks, each with a pod on two nodes of this machine:
  - {name: flannel 0.28, client: /run/netns/pod1, server: /proc/4711/ns/net, address: 10.244.2.2}";
const BEGIN: &str = "BENCH-BEGIN";
const END: &str = "BENCH-END";
/// The line that libtest prints when a test fails, possibly in the middle of a table.
const FAILED: &str = "FAILED";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    /// Only compare pod traffic with the running networks that this file describes, and write bench/NETWORKS.md.
    #[arg(long, value_name = "FILE")]
    networks: Option<PathBuf>,
}

/// Builds and runs the benchmarks, and writes their tables.
///
/// # Errors
/// Fails without root, if a benchmark fails or is skipped, or if none prints a table. A missed aim is only marked in its table.
pub(crate) fn run(root: &Path, options: &Options) -> Result<()> {
    machine::require_root("`cargo xtask bench`")?;
    let networks = options
        .networks
        .as_deref()
        .map(|file| file.canonicalize().with_context(|| format!("cannot open {}", file.display())));
    let networks = networks.transpose()?;
    debian::ensure_all()?;
    let machine = machine::described(root)?;
    if let Some(file) = networks {
        return compare_networks(root, &file, &machine);
    }
    run::shown(&mut run::cargo(root, &kubernetes::BUILD))?;
    kernels::run(root)?;
    envoy::run(root)?;
    kubernetes::prepare(root)?;
    let programs = stage_programs(root)?;
    let (mut tables, mut failed) = (Tables::default(), Vec::new());
    for test in TESTS {
        let mut command =
            run::cargo(root, &["test", "--workspace", OPTIMIZED, "--no-fail-fast", "--test", test]);
        command.args(["--", "--ignored", "--nocapture", "--test-threads=1"]).args(SKIPPED);
        let mut is_skipped = false;
        let outcome = run::streamed(command.env("TARTAN_PROGRAMS", &programs), |line| {
            is_skipped |= line.contains("SKIPPED: ");
            tables.see(line);
        });
        if outcome.inspect_err(|error| println!("error: {error:#}")).is_err() || is_skipped {
            failed.push(test);
        }
    }
    let failures: String = failed
        .iter()
        .map(|test| {
            format!("- **failed or skipped:** the benchmark `{test}`; its tables may be incomplete\n")
        })
        .collect();
    write(root, &(machine + &failures), &tables)?;
    ensure!(failed.is_empty(), "benchmarks failed or were skipped: {}", failed.join(", "));
    Ok(())
}

/// Measures the networks that a file describes, together with Tartan's.
fn compare_networks(root: &Path, file: &Path, machine: &str) -> Result<()> {
    let programs = Target::NATIVE.build(root)?;
    let mut command = run::cargo(root, &["test", "--workspace", OPTIMIZED, "--test", "traffic"]);
    command.args(["--", "--ignored", "--nocapture", "--test-threads=1", "other_networks::"]);
    command.env("TARTAN_PROGRAMS", programs).env("TARTAN_BENCH_NETWORKS", file);
    let mut tables = Tables::default();
    run::streamed(&mut command, |line| tables.see(line))?;
    write_page(root, NETWORKS_OUTPUT, &format!("{NETWORKS_INTRODUCTION}\n{machine}"), &tables)?;
    Ok(())
}

/// Collects the release programs, their image and the tests' own tools in one directory, and returns it.
fn stage_programs(root: &Path) -> Result<PathBuf> {
    let (built, tools, to) =
        (Target::NATIVE.build(root)?, kubernetes::programs(root)?, root.join("target/measured"));
    for program in PROGRAMS {
        Target::NATIVE.copy_stripped(&built.join(program), &to.join(program))?;
    }
    for tool in ["xtask", "tartan-kubernetes"] {
        dist::copy(&tools.join(tool), &to.join(tool), 0o755)?;
    }
    image::run(root, &image::Options { programs: None, to: Some(to.join("image")) })?;
    Ok(to)
}

/// Writes the results page and its chart.
fn write(root: &Path, machine: &str, tables: &Tables) -> Result<()> {
    let text = write_page(root, OUTPUT, &format!("{INTRODUCTION}\n{machine}"), tables)?;
    let Some(chart) = chart::svg(&text) else { return Ok(()) };
    std::fs::write(root.join(CHART), chart).with_context(|| format!("cannot write {CHART}"))?;
    println!("written: {CHART}");
    Ok(())
}

/// Writes a page with tables, and returns its text.
fn write_page(root: &Path, page: &str, head: &str, tables: &Tables) -> Result<String> {
    if !tables.is_there() {
        bail!("the test printed no table between {BEGIN} and {END}");
    }
    let text = format!("{head}{}", tables.text).replace("\n\n\n", "\n\n");
    let path = root.join(page);
    if let Some(folder) = path.parent() {
        std::fs::create_dir_all(folder).with_context(|| format!("cannot make {}", folder.display()))?;
    }
    std::fs::write(&path, &text).with_context(|| format!("cannot write {}", path.display()))?;
    println!("written: {page}");
    Ok(text)
}

/// Collects the output lines between `BEGIN` and `END`. Each table starts with an empty line.
#[derive(Default)]
struct Tables {
    text: String,
    inside: bool,
}

impl Tables {
    fn is_there(&self) -> bool {
        !self.text.trim().is_empty()
    }

    fn see(&mut self, line: &str) {
        // With --nocapture, libtest prints `test NAME ... ` on the same line as a test's first output.
        if line.ends_with(BEGIN) {
            self.inside = true;
            self.text.push('\n');
        } else if line.ends_with(END) || line == FAILED {
            self.inside = false;
        } else if self.inside {
            self.text.push_str(line);
            self.text.push('\n');
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(lines: &str) -> Tables {
        let mut tables = Tables::default();
        lines.lines().for_each(|line| tables.see(line));
        tables
    }

    #[test]
    fn only_tables_are_kept() {
        let lines = "noise\ntest add ... BENCH-BEGIN\n| a |\n| 1 |\nBENCH-END\nok\nBENCH-BEGIN\n| b |\nBENCH-END\nnoise";
        assert_eq!(seen(lines).text, "\n| a |\n| 1 |\n\n| b |\n");
    }

    #[test]
    fn a_failed_test_keeps_its_partial_tables() {
        let lines = "test add ... BENCH-BEGIN\n| a |\nFAILED\n\nfailures:\n    add\ntest result: FAILED.";
        assert_eq!(seen(lines).text, "\n| a |\n");
        assert!(!seen("test add ... BENCH-BEGIN\nFAILED\nfailures:").is_there());
    }

    #[test]
    fn a_run_without_tables_writes_nothing() {
        let folder = std::env::temp_dir().join(format!("tartan-xtask-{}", std::process::id()));
        let error = write(&folder, "", &seen("BENCH-BEGIN")).unwrap_err();
        assert!(error.to_string().contains("no table"), "{error}");
        assert!(!folder.exists());
    }
}

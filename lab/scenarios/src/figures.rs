//! Benchmark helpers that print result tables and measure a process's CPU time and memory.

use std::fs;
use std::time::Duration;

use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;

/// The environment variable that makes [`promised`] assert its time limit. `cargo xtask soak` sets it, because it runs one test
/// at a time.
const ASSERT_TIMES_VARIABLE: &str = "TARTAN_PROMISED_TIMES";

/// Prints a table row with a measurement's name, its result, and its target.
pub fn row(what: &str, figure: &str, aim: &str) {
    println!("| {what} | {figure} | {aim} |");
}

/// Prints a row with a time for which Tartan promises a limit. The limit is asserted only under `cargo xtask soak`, where the
/// test runs alone. In CI several labs share the cores, so the time mostly reflects their load.
#[track_caller]
pub fn promised(what: &str, took: Duration, most: Duration) {
    row(what, &format!("{:.1} s", took.as_secs_f64()), &format!("{} s", most.as_secs_f64()));
    let is_alone = std::env::var_os(ASSERT_TIMES_VARIABLE).is_some();
    assert!(!is_alone || took < most, "{what}: {took:?}, which is not under {most:?}");
}

/// Starts a section of `bench/RESULTS.md`. `setup` states the method, and every setting that is not a default.
pub fn section(title: &str, setup: &str) {
    println!("BENCH-BEGIN\n## {title}\n\n{setup}\n");
}

/// Starts a section whose table consists of [`row`]s.
pub fn table(title: &str, setup: &str) {
    section(title, setup);
    header();
}

/// Prints the header of a table of [`row`]s.
pub fn header() {
    println!("| Measurement | Result | Aim |\n|---|---|---|");
}

/// Returns the text of a benchmark target, marked if the target was missed.
pub fn aim(text: &str, is_met: bool) -> String {
    if is_met { text.into() } else { format!("{text}: **missed**") }
}

/// Prints a row whose value should be below a limit.
pub fn below(what: &str, value: f64, limit: f64, unit: &str) {
    let digits = if value < 10.0 { 2 } else { 1 };
    row(what, &format!("{value:.digits$} {unit}"), &aim(&format!("< {limit} {unit}"), value < limit));
}

/// Prints a row with a memory size, given in KiB, that should be below `limit` MB.
pub fn memory(what: &str, kib: u64, limit: f64) {
    below(what, kib as f64 * 1024.0 / 1e6, limit, "MB");
}

/// Prints a row with the median and the 99th percentile, or the maximum if there are fewer than 100 samples. Each target in
/// `aims` is a percentile with its limit in milliseconds.
pub fn spread(what: &str, mut times: Vec<Duration>, aims: &[(u8, f64)]) {
    let name = |percentile: u8| if percentile == 100 { "max".into() } else { format!("p{percentile}") };
    let count = times.len();
    let tail = if count < 100 { 100 } else { 99 };
    let mut at = |percentile: u8| quantile(&mut times, f64::from(percentile) / 100.0);
    let figure = format!("p50 {:.2} ms, {} {:.2} ms (n = {count})", at(50), name(tail), at(tail));
    let marked = |&(percentile, limit): &(u8, f64)| {
        aim(&format!("{} < {limit} ms", name(percentile)), at(percentile) < limit)
    };
    row(what, &figure, &aims.iter().map(marked).collect::<Vec<_>>().join(", "));
}

/// Returns a quantile of the times in milliseconds. `share` is between 0 and 1, such as 0.5 for the median.
pub fn quantile(times: &mut [Duration], share: f64) -> f64 {
    times.sort();
    let at = ((times.len() as f64 * share).ceil() as usize).clamp(1, times.len()) - 1;
    times[at].as_secs_f64() * 1e3
}

/// Returns the user and system CPU time of a process, including threads that have exited.
pub fn cpu(pid: i32) -> Duration {
    let clock = clock_getcpuclockid(Pid::from_raw(pid)).expect("the process should exist");
    Duration::from(clock.now().expect("its clock"))
}

/// Returns the number of voluntary context switches of all threads in a process.
pub fn switches(pid: i32) -> u64 {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).expect("the process should exist");
    let statuses = tasks.filter_map(|task| fs::read_to_string(task.ok()?.path().join("status")).ok());
    let number = |status: String| {
        status
            .lines()
            .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:")?.trim().parse::<u64>().ok())
    };
    statuses.filter_map(number).sum()
}

/// Returns the resident memory of a process in KiB.
pub fn resident_kib(pid: i32) -> u64 {
    status_kib(pid, "VmRSS:")
}

/// Returns the part of a process's resident memory that no file backs, in KiB.
pub fn private_kib(pid: i32) -> u64 {
    status_kib(pid, "RssAnon:")
}

fn status_kib(pid: i32, key: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the agent should be running");
    let line = status.lines().find_map(|line| line.strip_prefix(key)).expect("a line");
    line.trim().trim_end_matches(" kB").parse().expect("a number")
}

/// Formats a memory size, given in KiB, as megabytes.
pub fn megabytes(kib: u64) -> String {
    format!("{:.1} MB", kib as f64 * 1024.0 / 1e6)
}

//! `tartan uninstall`: removes everything that Tartan has left on this node.
//!
//! The command first inspects the node and prints its plan. It then executes the plan, and reports what it removed and what
//! failed. It also works if the agent is not running, the store is gone, or the installation is incomplete. A second run finds
//! nothing to do.

mod agent;
mod docker;
mod files;
mod forwarding;
mod interrupt;
mod places;
mod store;

use std::io::{self, BufRead, IsTerminal, Write};
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context, Result};
use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::{Setting, UninstallPlan, Uninstalled};
use tartan_kernel::{Leftovers, sysctl};

use crate::args::Uninstall;
use crate::client::target::Shared;
use crate::input::usage::Usage;
use crate::output::table;
use crate::output::{Output, json, print, print_text, say, say_part};
use agent::Agent;
use files::Files;
use forwarding::Forwarding;
use interrupt::explain_interrupts;
use places::AgentPaths;

/// Maximum number of passes that find and remove Tartan's kernel objects. A later pass finds objects that another process added
/// during an earlier one.
const ROUNDS: usize = 3;

/// Uninstalls Tartan from this node. With `--dry-run`, only prints the plan.
///
/// # Errors
/// Fails if the node cannot be inspected, if the user does not confirm, or if the agent cannot be stopped.
pub(crate) fn run(shared: &Shared, args: &Uninstall) -> Result<ExitCode> {
    let places = AgentPaths::find(shared, args)?;
    places.enter()?;
    let (agent, lock) = Agent::look(&places)?;
    if args.package && Agent::belongs_to_other_installation(&places) {
        files::keep_plugin(&places)?;
        say(format_args!(
            "the agent on this node does not belong to this package: it runs in a container, or outside this \
             chroot. The agent, its files and the pod network are kept"
        ));
        return Ok(ExitCode::SUCCESS);
    }
    if args.package && places.is_kubernetes_node() {
        files::keep_plugin(&places)?;
        say(format_args!(
            "this node belongs to a Kubernetes cluster, so its files and its pod network are kept"
        ));
        return Ok(ExitCode::SUCCESS);
    }
    let plan = plan(&places, &agent)?;
    if args.dry_run {
        match shared.output {
            Output::Json => print(&json(&plan)?)?,
            _ => print_text(&table::uninstall_plan(&plan))?,
        }
        return Ok(ExitCode::SUCCESS);
    }
    if plan.is_empty() {
        return print_outcome(shared, &Uninstalled::default());
    }
    // Print the plan to standard error, because standard output is reserved for the result, which may be JSON.
    say_part(format_args!("{}", table::uninstall_plan(&plan)));
    if !args.yes && !confirmed()? {
        return Err(Usage("not confirmed, so nothing was changed; answer yes, or add --yes".into()).into());
    }
    let mut outcome = Uninstalled::default();
    agent.must_answer(&places)?;
    explain_interrupts()?;
    if matches!(agent, Agent::Answers(_)) {
        outcome.kept.extend(store::save_mesh_objects(&places)?);
    }
    agent.stop_making_networks(&places);
    docker::remove_networks(&places, &mut outcome);
    // Stop the agent before removing its state, because it may refuse, and then that state must stay intact. The agent accepts
    // no new pods while it leaves, and none can be added after it has exited.
    let lock = match agent.end(&places, lock, &mut outcome) {
        Ok(lock) => lock,
        Err(error) => {
            if outcome != Uninstalled::default() {
                outcome.failed.push(format!("the agent: {error:#}"));
                // The error determines the exit code.
                let _ = print_outcome(shared, &outcome)?;
            }
            return Err(error);
        }
    };
    // Remove the CNI configuration and plugin first, so that runtimes stop calling the plugin. Its queue of DEL requests is
    // removed later, in case a running plugin still adds to it.
    files::remove_all(&Files::find(&places).of_runtime(&places), &mut outcome);
    docker::remove_name_server(&places, &mut outcome);
    carry_out(&places, matches!(agent, Agent::Answers(_)), &mut outcome);
    drop(lock);
    print_outcome(shared, &outcome)
}

fn print_outcome(shared: &Shared, outcome: &Uninstalled) -> Result<ExitCode> {
    match shared.output {
        Output::Json => print(&json(outcome)?)?,
        _ => print_text(&table::uninstalled(outcome))?,
    }
    Ok(if outcome.failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn plan(places: &AgentPaths, agent: &Agent) -> Result<UninstallPlan> {
    let mut kernel = Leftovers::open(places.pins.clone())
        .context("cannot read the kernel's state; run tartan uninstall as root")?;
    let found = kernel.find().context("cannot read the kernel's state")?;
    let files = Files::find(places);
    let (settings, notes) = settings(places);
    let mut kept = files.kept;
    kept.extend(notes);
    Ok(UninstallPlan {
        agent: agent.state(),
        pods: agent.pods(),
        store: store::plan(places, matches!(agent, Agent::Answers(_))),
        kernel: found.iter().map(ToString::to_string).collect(),
        settings,
        files: files.ours.iter().map(|path| path.display().to_string()).chain(docker::find(places)).collect(),
        kept,
    })
}

/// Returns the sysctls that will be restored, and notes about those that will be left unchanged.
fn settings(places: &AgentPaths) -> (Vec<Setting>, Vec<String>) {
    let file = places.saved_settings();
    match sysctl::saved(&places.settings, &file) {
        Ok(mut saved) => {
            let notes = Forwarding::find(places).keep(&mut saved);
            let differs = |saved: &sysctl::Saved| saved.now.as_ref().is_some_and(|now| *now != saved.old);
            let changed = saved.into_iter().filter(differs);
            let setting = |saved: sysctl::Saved| Setting {
                key: saved.key,
                now: saved.now.unwrap_or_default(),
                then: saved.old,
            };
            (changed.map(setting).collect(), notes)
        }
        Err(error) => {
            let file = file.display();
            (Vec::new(), vec![format!("{file}: cannot be read ({error}); settings are not restored")])
        }
    }
}

/// Performs the removal in this order: leave the store, so that other nodes stop sending traffic here; remove kernel objects;
/// restore sysctls; delete files. Files come last, because a later attempt needs them to know what remains.
fn carry_out(places: &AgentPaths, had_agent: bool, outcome: &mut Uninstalled) {
    store::leave(places, had_agent, outcome);
    release_tables(places);
    clear_kernel(places, outcome);
    restore_settings(places, outcome);
    let complete = outcome.failed.is_empty();
    let mut files = Files::find(places);
    if !complete {
        // Keep the saved sysctl values and the node's ID, which the next attempt needs.
        files.keep_retry_state(places);
    }
    outcome.kept.extend(files.kept.iter().cloned());
    files::remove_all(&files.ours, outcome);
    files::remove_folders(places, outcome);
}

/// Makes systemd close the sockets by which it protects a stopped agent's nftables tables. If that fails although it has any, the
/// removal of the tables reports it.
fn release_tables(places: &AgentPaths) {
    const CLOSING_TIME: Duration = Duration::from_millis(200);
    if places.machine.is_some() && Path::new("/run/systemd/system").exists() {
        let systemctl = |words: &[&str]| {
            let output = Command::new("systemctl").args(words).arg("tartand.service").output();
            output.is_ok_and(|output| output.status.success())
        };
        // systemd cleans no unit that has failed or waits for its restart.
        systemctl(&["stop"]);
        systemctl(&["reset-failed"]);
        if systemctl(&["clean", "--what=fdstore"]) {
            std::thread::sleep(CLOSING_TIME);
        }
    }
}

fn clear_kernel(places: &AgentPaths, outcome: &mut Uninstalled) {
    let mut kernel = match Leftovers::open(places.pins.clone()) {
        Ok(kernel) => kernel,
        Err(error) => return outcome.failed.push(format!("the kernel: {error}")),
    };
    for round in 1..=ROUNDS {
        let found = match kernel.find() {
            Ok(found) => found,
            Err(error) => return outcome.failed.push(format!("the kernel: {error}")),
        };
        let answers = kernel.remove(&found);
        for (remain, answer) in found.iter().zip(answers) {
            match answer {
                Ok(()) => outcome.removed.push(remain.to_string()),
                Err(refused) if round == ROUNDS => outcome.failed.push(format!("{remain}: {}", refused.text)),
                Err(_) => {}
            }
        }
        if found.is_empty() {
            return;
        }
    }
}

fn restore_settings(places: &AgentPaths, outcome: &mut Uninstalled) {
    let mut saved = match sysctl::saved(&places.settings, &places.saved_settings()) {
        Ok(saved) => saved,
        Err(error) => {
            let file = places.saved_settings();
            return outcome.failed.push(format!("{}: {error}; settings are not restored", file.display()));
        }
    };
    outcome.kept.extend(Forwarding::find(places).keep(&mut saved));
    for saved in saved {
        match sysctl::restore(&places.settings, &saved) {
            Ok(None) => {}
            Ok(Some(now)) => outcome.restored.push(Setting { key: saved.key, now, then: saved.old }),
            Err(error) => outcome.failed.push(format!("setting {}: {error}", saved.key)),
        }
    }
}

/// Asks the user for confirmation. Returns false if standard input is not a terminal.
pub(crate) fn confirmed() -> Result<bool> {
    if !io::stdin().is_terminal() {
        return Ok(false);
    }
    say_part(format_args!("Continue? Type yes: "));
    io::stderr().flush().context("cannot prompt for confirmation")?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer).context("cannot read the answer")?;
    Ok(answer.trim() == "yes")
}

/// Returns the failure for an agent that is still running and blocks the uninstall.
fn agent_still_running(message: String) -> Failure {
    Failure { code: FailureCode::TryAgain, message }
}

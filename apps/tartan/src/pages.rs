//! Generates shell completions, man pages, and the command reference in `docs/` from the command line's definition.

use std::path::Path;

use anyhow::{Context, Result};
use clap::CommandFactory;
use clap_complete::Shell;

use crate::args::Cli;
use crate::output::print;

/// Prints the completion script for a shell.
pub(crate) fn completion(shell: Shell) -> Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "tartan", &mut script);
    print(&String::from_utf8(script).context("the completion script is not valid UTF-8")?)
}

/// Writes a man page for the program, and one for each subcommand.
pub(crate) fn man_pages(folder: &Path) -> Result<()> {
    clap_mangen::generate_to(Cli::command(), folder)
        .with_context(|| format!("cannot write into {}", folder.display()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use clap::builder::PossibleValue;
    use clap::{Arg, Command};

    use super::*;

    /// Converts a help text to one line for a Markdown table cell, and escapes `|`.
    fn line(text: &str) -> String {
        text.split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "\\|")
    }

    fn row(argument: &Arg) -> Option<String> {
        let is_listed = !argument.is_hide_set() && argument.get_id() != "help";
        let help = argument.get_help().filter(|_| is_listed)?;
        let names = argument.get_value_names().unwrap_or_default().join(" ");
        let takes_value = argument.get_action().takes_values();
        let value = if takes_value && !names.is_empty() { format!(" {names}") } else { String::new() };
        let name = match (argument.get_short(), argument.get_long()) {
            (Some(short), Some(long)) => format!("-{short}, --{long}{value}"),
            (None, Some(long)) => format!("--{long}{value}"),
            _ => names,
        };
        let values = if takes_value { argument.get_possible_values() } else { Vec::new() };
        let values: Vec<&str> =
            values.iter().filter(|value| !value.is_hide_set()).map(PossibleValue::get_name).collect();
        let values = if values.is_empty() { String::new() } else { format!(": {}", values.join(", ")) };
        let defaults: Vec<_> =
            argument.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
        let default = if defaults.is_empty() || !takes_value {
            String::new()
        } else {
            format!(" [default: {}]", defaults.join(","))
        };
        Some(format!("| `{}` | {} |\n", name.replace('|', "\\|"), line(&format!("{help}{values}{default}"))))
    }

    fn section(path: &str, parent: &Command, command: &Command) -> String {
        let name = format!("{path} {}", command.get_name());
        // Each fault type appears three times: under `lab fault add`, under `lab fault delete`, and directly under `lab fault`.
        // List only those under `add`.
        let is_repeated = |verb: &Command| match name.as_str() {
            "tartan lab fault" => !["add", "delete", "clear"].contains(&verb.get_name()),
            "tartan lab fault delete" => true,
            _ => false,
        };
        let shown = command.get_subcommands().filter(|verb| is_shown(verb) && !is_repeated(verb));
        let verbs: Vec<&Command> = shown.collect();
        // clap copies a global flag to every subcommand. List it only under the command that defines it.
        let is_inherited = |argument: &Arg| {
            argument.is_global_set() && parent.get_arguments().any(|it| it.get_id() == argument.get_id())
        };
        let rows: String = command.get_arguments().filter(|it| !is_inherited(it)).filter_map(row).collect();
        let mut text = String::new();
        if verbs.is_empty() || !rows.is_empty() || !command.is_subcommand_required_set() {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            text += &format!("\n## {name}\n\n{}.\n", line(&about).trim_end_matches('.'));
            if !rows.is_empty() {
                text += &format!("\n| argument | description |\n|---|---|\n{rows}");
            }
        }
        text + &verbs.into_iter().map(|verb| section(&name, command, verb)).collect::<String>()
    }

    fn is_shown(command: &Command) -> bool {
        !command.is_hide_set() && command.get_name() != "help"
    }

    /// Checks that the generated command reference is up to date. `cargo xtask bless` regenerates it.
    #[test]
    fn the_reference_has_every_verb_and_flag() {
        let mut cli = Cli::command();
        cli.build();
        let global: String =
            cli.get_arguments().filter(|argument| argument.is_global_set()).filter_map(row).collect();
        let verbs: String = cli
            .get_subcommands()
            .filter(|verb| is_shown(verb))
            .map(|verb| section("tartan", &cli, verb))
            .collect();
        let text = format!(
            "# Commands\n\nThis generated page lists all commands and flags of `tartan`. \
             For examples, run `tartan COMMAND --help`.\n\n\
             Every command accepts these global flags:\n\n| argument | description |\n|---|---|\n{global}\n\
             Exit codes: 0 success, 1 failure or negative result, 2 invalid usage or input, 3 the agent or the store \
             is unreachable, or a node did not confirm.\n{verbs}"
        );
        tartan_docs::assert_generated_file("docs/reference/commands.md", &text);
    }

    #[test]
    fn there_are_completions_and_man_pages() {
        let folder = tempfile::tempdir().unwrap();
        man_pages(folder.path()).unwrap();
        assert!(fs::read_to_string(folder.path().join("tartan-apply.1")).unwrap().contains("tartan\\-apply"));
    }
}

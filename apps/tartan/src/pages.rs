//! What is made of the command line's definition: shell completions, man pages, and the reference in `docs/`.

use std::path::Path;

use anyhow::{Context, Result};
use clap::CommandFactory;
use clap_complete::Shell;

use crate::args::Cli;
use crate::output::print;

/// Prints the script by which a shell completes our words.
pub(crate) fn completion(shell: Shell) -> Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "tartan", &mut script);
    print(&String::from_utf8(script).context("the script is no text")?)
}

/// Writes a page for the program, and one for each verb.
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

    /// One line of text: the reference has no room for more, and `tartan VERB --help` has.
    fn line(text: &str) -> String {
        text.split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "\\|")
    }

    fn row(argument: &Arg) -> Option<String> {
        let is_own = !argument.is_hide_set() && !argument.is_global_set() && argument.get_id() != "help";
        let help = argument.get_help().filter(|_| is_own)?;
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

    fn section(path: &str, command: &Command) -> String {
        let name = format!("{path} {}", command.get_name());
        // Faults stand there three times: they are added, also without that word, and healed by the same words.
        let is_repeated = |verb: &Command| match name.as_str() {
            "tartan lab fault" => !["add", "delete", "clear"].contains(&verb.get_name()),
            "tartan lab fault delete" => true,
            _ => false,
        };
        let shown = command.get_subcommands().filter(|verb| is_shown(verb) && !is_repeated(verb));
        let verbs: Vec<&Command> = shown.collect();
        let mut text = String::new();
        if verbs.is_empty() || !command.is_subcommand_required_set() {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            text += &format!("\n## {name}\n\n{}.\n", line(&about).trim_end_matches('.'));
            let rows: String = command.get_arguments().filter_map(row).collect();
            if !rows.is_empty() {
                text += &format!("\n| argument | |\n|---|---|\n{rows}");
            }
        }
        text + &verbs.into_iter().map(|verb| section(&name, verb)).collect::<String>()
    }

    fn is_shown(command: &Command) -> bool {
        !command.is_hide_set() && command.get_name() != "help"
    }

    /// `cargo xtask bless` writes the page.
    #[test]
    fn the_reference_has_every_verb_and_flag() {
        let mut cli = Cli::command();
        cli.build();
        let global: String = cli
            .get_arguments()
            .filter(|argument| argument.is_global_set())
            .filter_map(|argument| row(&argument.clone().global(false)))
            .collect();
        let verbs: String =
            cli.get_subcommands().filter(|verb| is_shown(verb)).map(|verb| section("tartan", verb)).collect();
        let text = format!(
            "# Commands\n\nAll verbs and flags of `tartan`. `tartan VERB --help` shows the same with examples. This page is generated.\n\n\
             These go with every verb:\n\n| argument | |\n|---|---|\n{global}\n\
             Exit codes: 0 done, 1 failed or the answer is no, 2 wrong usage or input, 3 the agent or the store \
             cannot be reached.\n{verbs}"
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

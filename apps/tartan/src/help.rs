//! The top-level help, which lists the commands in groups.

use clap::{Command, CommandFactory};

use crate::args::Cli;

/// Width of the column of command names. A longer name gets its own line.
const NAME_WIDTH: usize = 12;
const GROUPS: [(&str, &[&str]); 5] = [
    (
        "Set up",
        &[
            "init",
            "join",
            "network",
            "manifest",
            "import",
            "migrate",
            "remove-kube-proxy-rules",
            "lab",
            "uninstall",
        ],
    ),
    ("Troubleshoot", &["status", "check", "explain", "denied", "flows", "ui", "bundle"]),
    ("Inspect", &["nodes", "peers", "pods", "services", "endpoints", "ipam", "routes", "macs", "bgp"]),
    ("Configure", &["get", "plan", "apply", "delete", "policy", "node", "mesh", "encryption"]),
    ("Other", &["completion", "version"]),
];

/// Returns the definition of the command line, with its help.
pub(crate) fn command() -> Command {
    let command = Cli::command();
    let mut groups = String::new();
    for (title, names) in GROUPS {
        groups += &format!("{title}:\n");
        for verb in names.iter().filter_map(|name| command.find_subcommand(name)) {
            let about = verb.get_about().map(ToString::to_string).unwrap_or_default();
            let name = verb.get_name();
            let gap = if name.len() < NAME_WIDTH { "" } else { "\n              " };
            groups += &format!("  {name:<NAME_WIDTH$}{gap}{about}\n");
        }
        groups += "\n";
    }
    command.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{groups}Global options:\n{{options}}{{after-help}}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all_commands(command: &Command) -> Vec<&Command> {
        std::iter::once(command).chain(command.get_subcommands().flat_map(all_commands)).collect()
    }

    #[test]
    fn every_command_is_in_one_group_and_the_help_fits_80_columns() {
        let mut command = command().term_width(80);
        let visible = command.get_subcommands().filter(|verb| !verb.is_hide_set());
        let mut visible: Vec<&str> = visible.map(Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(visible, grouped);
        let help = command.render_help().to_string();
        assert!(help.lines().all(|line| line.len() <= 80), "{help}");
        insta::assert_snapshot!(help);
    }

    /// clap wraps each line of the help separately. The wrapped rest of a long shell comment would look like a command, and a
    /// paragraph with manual line breaks would be wrapped twice.
    #[test]
    fn comments_of_examples_fit_and_paragraphs_are_not_wrapped_by_hand() {
        for command in all_commands(&command()) {
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            for line in help.lines() {
                let is_example = line.starts_with(' ') || line.starts_with("Example");
                assert!(!line.contains("# ") || line.len() <= 80, "{line}");
                assert!(is_example || line.is_empty() || line.ends_with(['.', ':']), "{line}");
            }
        }
    }
}

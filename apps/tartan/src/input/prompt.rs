//! Asks for confirmation before a destructive command, if it runs in a terminal. Scripts are never prompted.

use std::io::{self, IsTerminal};

use anyhow::{Context, Result, bail};

use crate::output::{say, say_part};

/// A confirmation prompt. It is active only in a terminal, and only without `--yes`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Prompt {
    is_active: bool,
}

impl Prompt {
    /// Creates a prompt. `yes` is the value of the `--yes` flag.
    pub(crate) fn new(yes: bool) -> Prompt {
        Prompt { is_active: !yes && io::stdin().is_terminal() && io::stderr().is_terminal() }
    }

    /// Offers an optional change. Returns true only if the user agrees in a terminal.
    pub(crate) fn offer(self, change: &str) -> bool {
        self.is_active && self.confirm(|| Some(change.into())).is_ok()
    }

    /// Prints the text that `consequence` returns, and asks the user to confirm. Does nothing if it returns `None` or the
    /// prompt is inactive.
    ///
    /// # Errors
    /// Fails if the user declines.
    pub(crate) fn confirm(self, consequence: impl FnOnce() -> Option<String>) -> Result<()> {
        let Some(consequence) = self.is_active.then(consequence).flatten() else { return Ok(()) };
        say(format_args!("{consequence}"));
        say_part(format_args!("Continue? [y/N] "));
        let mut answer = String::new();
        io::stdin().read_line(&mut answer).context("cannot read the answer")?;
        if !["y", "yes"].contains(&answer.trim().to_lowercase().as_str()) {
            bail!("canceled; nothing was changed");
        }
        Ok(())
    }
}

/// Returns `1 pod` or `N pods`.
pub(crate) fn pods(count: usize) -> String {
    format!("{count} pod{}", if count == 1 { "" } else { "s" })
}

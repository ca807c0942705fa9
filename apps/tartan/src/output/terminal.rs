//! The terminal on standard output, if there is one: its width and its colors.

use std::io::{self, IsTerminal};
use std::sync::OnceLock;

/// The width of a terminal that does not report one.
const DEFAULT_WIDTH: usize = 80;
/// Narrower terminals are treated as this wide.
const MIN_WIDTH: usize = 40;
/// Placeholder character that ends a colored part of a text.
const RESET: char = '\u{4}';

static TERMINAL: OnceLock<Option<Terminal>> = OnceLock::new();

/// The properties of a terminal.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Terminal {
    pub(crate) width: usize,
    pub(crate) has_color: bool,
}

/// The meaning of a colored word.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tone {
    Good,
    Warning,
    Bad,
}

impl Terminal {
    /// Detects whether standard output is a terminal, and stores the result. If `is_wide` is true, output is formatted as for a
    /// pipe.
    pub(crate) fn detect(is_wide: bool) {
        let variable = |name| std::env::var_os(name).unwrap_or_default();
        let size = terminal_size::terminal_size_of(io::stdout());
        let terminal = Terminal {
            width: size.map_or(DEFAULT_WIDTH, |(width, _)| usize::from(width.0)).max(MIN_WIDTH),
            // See no-color.org.
            has_color: variable("NO_COLOR").is_empty() && variable("TERM") != "dumb",
        };
        TERMINAL.get_or_init(|| (io::stdout().is_terminal() && !is_wide).then_some(terminal));
    }

    /// Returns the terminal that output should fit, or `None` for a pipe or a file.
    pub(crate) fn get() -> Option<Terminal> {
        TERMINAL.get().copied().flatten()
    }
}

impl Tone {
    const ALL: [Tone; 3] = [Tone::Good, Tone::Warning, Tone::Bad];

    /// Returns the color's placeholder character and its escape sequence (ECMA-48, SGR).
    ///
    /// Text holds only the placeholder until it is printed. This allows removing all escape sequences from untrusted names and
    /// messages.
    const fn marks(self) -> (char, &'static str) {
        match self {
            Tone::Good => ('\u{1}', "\u{1b}[32m"),
            Tone::Warning => ('\u{2}', "\u{1b}[33m"),
            Tone::Bad => ('\u{3}', "\u{1b}[31m"),
        }
    }

    /// Wraps a text in the placeholder characters for this color, if the terminal supports colors.
    pub(crate) fn paint(self, text: &str) -> String {
        match Terminal::get().is_some_and(|terminal| terminal.has_color) {
            true => format!("{}{text}{RESET}", self.marks().0),
            false => text.into(),
        }
    }
}

/// Returns the escape sequence for a placeholder character that [`Tone::paint`] inserted.
pub(crate) fn escape_sequence(mark: char) -> Option<&'static str> {
    Terminal::get().filter(|terminal| terminal.has_color)?;
    let mut all = Tone::ALL.into_iter().map(Tone::marks).chain([(RESET, "\u{1b}[0m")]);
    all.find(|(known, _)| *known == mark).map(|(_, sequence)| sequence)
}

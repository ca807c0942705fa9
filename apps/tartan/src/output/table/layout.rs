//! Table layout. Piped output has all columns, and a terminal shows the most important columns, fitted to its width.

use std::time::{Duration, SystemTime};

use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

use super::clean;
use crate::output::terminal::{Terminal, Tone};

/// Number of spaces between two columns in piped output.
const GAP: usize = 3;
/// Number of spaces between two columns on a terminal.
const NARROW_GAP: usize = 2;
/// A word of up to this many characters, such as an IPv6 address, is never broken.
const LONGEST_WORD: usize = 43;
/// The indentation of the notes below a row.
const INDENT: &str = "  ";

/// The columns of a table.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Layout<'a> {
    /// The names of all columns. Scripts depend on their order, so new ones go last. Empty for a list of keys and values.
    pub(crate) header: &'a [&'a str],
    /// The columns that a terminal shows, most important first. If empty, it shows all columns except those in `notes`.
    pub(crate) brief: &'a [&'a str],
    /// Columns that hold sentences. A terminal shows them below their row.
    pub(crate) notes: &'a [&'a str],
}

struct Column {
    place: usize,
    width: usize,
    /// The width below which words would have to be broken.
    least: usize,
}

impl Layout<'_> {
    /// Returns the table for standard output.
    pub(crate) fn render(&self, rows: impl Iterator<Item = Vec<String>>) -> String {
        let rows: Vec<Vec<String>> =
            rows.map(|cells| cells.iter().map(|cell| clean(cell)).collect()).collect();
        match Terminal::get() {
            Some(terminal) => self.fitted(&rows, terminal.width),
            None => self.whole(rows),
        }
    }

    fn whole(&self, rows: Vec<Vec<String>>) -> String {
        let header = (!self.header.is_empty()).then(|| self.header.iter().map(ToString::to_string).collect());
        let rows: Vec<Vec<String>> = header.into_iter().chain(rows).collect();
        // An empty column is one space wide.
        let width = |place| {
            rows.iter().filter_map(|row| row.get(place)).map(|cell: &String| cell.width()).fold(1, usize::max)
        };
        let widths: Vec<usize> = (0..rows.iter().map(Vec::len).max().unwrap_or(0)).map(width).collect();
        let padded =
            |(cell, width): (&String, &usize)| cell.clone() + &" ".repeat(width - cell.width() + GAP);
        rows.iter()
            .map(|row| row.iter().zip(&widths).map(padded).collect::<String>().trim_end().to_owned() + "\n")
            .collect()
    }

    fn fitted(&self, rows: &[Vec<String>], width: usize) -> String {
        let header: Vec<String> = (0..self.header.len()).map(|place| self.title(place).into()).collect();
        let rows: Vec<Vec<String>> = rows.iter().map(|row| self.with_ages(row)).collect();
        let mut columns: Vec<Column> =
            self.shown(&rows).map(|place| Column::new(place, &header, &rows)).collect();
        let total = |columns: &[Column], of: fn(&Column) -> usize| {
            columns.iter().map(|column| of(column) + NARROW_GAP).sum::<usize>().saturating_sub(NARROW_GAP)
        };
        // Columns that cannot fit go below the row, so that nothing is lost.
        let mut below = Vec::new();
        while columns.len() > 2 && total(&columns, |column| column.least) > width {
            below.splice(0..0, columns.pop().map(|column| column.place));
        }
        while total(&columns, |column| column.width) > width {
            let slack = |column: &&mut Column| (column.width - column.least.min(column.width), column.width);
            let Some(widest) = columns.iter_mut().max_by_key(slack) else { break };
            widest.width -= 1;
        }
        let mut text = if header.is_empty() { String::new() } else { line(&columns, &header, |_| None) };
        for row in &rows {
            let name = |place: usize| {
                self.header.get(place).copied().or(row.first().map(String::as_str)).unwrap_or_default()
            };
            text += &line(&columns, row, |place| tone(name(place), row.get(place)?));
            let cell = |place: &usize| row.get(*place).filter(|cell| !matches!(cell.as_str(), "" | "-"));
            // A plain "yes" is the normal case, and not worth a line.
            let labelled = below
                .iter()
                .filter(|place| cell(place).is_some_and(|cell| cell != "yes"))
                .filter_map(|place| Some(format!("{}: {}", self.title(*place).to_lowercase(), cell(place)?)));
            let notes = self.notes.iter().filter_map(|name| cell(&self.place_of(name)?).cloned());
            for note in labelled.chain(notes) {
                text.extend(
                    wrapped(&note, width - INDENT.len()).iter().map(|line| format!("{INDENT}{line}\n")),
                );
            }
        }
        text
    }

    fn place_of(&self, name: &str) -> Option<usize> {
        self.header.iter().position(|known| *known == name)
    }

    /// Returns the indexes of the columns that a terminal shows.
    fn shown(&self, rows: &[Vec<String>]) -> impl Iterator<Item = usize> {
        let count = rows.iter().map(Vec::len).max().unwrap_or(0).max(self.header.len());
        let is_note = |place: &usize| self.header.get(*place).is_some_and(|name| self.notes.contains(name));
        let all = (0..count).filter(move |place| self.brief.is_empty() && !is_note(place));
        all.chain(self.brief.iter().filter_map(|name| self.place_of(name)))
    }

    /// Returns the name of a column on a terminal.
    fn title(&self, place: usize) -> &str {
        match self.header.get(place).copied().unwrap_or_default() {
            "SINCE" => "AGE",
            // In a table of objects (one with a `NAME` column), `FROM` is the object's source file. In other tables it is the
            // client.
            "FROM" if self.header.contains(&"NAME") => "FILE",
            "WRITTEN" => "FILE",
            name => name,
        }
    }

    fn with_ages(&self, row: &[String]) -> Vec<String> {
        let shown = |(place, cell): (usize, &String)| match (self.header.get(place).copied(), age(cell)) {
            (Some("SINCE"), Some(age)) => age,
            (Some("LAST" | "START"), Some(age)) => age + " ago",
            _ => cell.clone(),
        };
        row.iter().enumerate().map(shown).collect()
    }
}

impl Column {
    fn new(place: usize, header: &[String], rows: &[Vec<String>]) -> Column {
        let title = header.get(place).map_or(0, |title| title.width());
        let cells = || rows.iter().filter_map(|row| row.get(place));
        let width = cells().map(|cell| cell.width()).fold(title, usize::max);
        let least =
            cells().flat_map(|cell| words(cell)).map(|word| word.trim_end().width().min(LONGEST_WORD));
        Column { place, width, least: least.fold(title, usize::max) }
    }
}

/// Formats one row. It takes several lines if cells are wider than their columns.
fn line(columns: &[Column], row: &[String], tone: impl Fn(usize) -> Option<Tone>) -> String {
    let cell = |column: &Column| wrapped(row.get(column.place).map_or("", String::as_str), column.width);
    let cells: Vec<Vec<String>> = columns.iter().map(cell).collect();
    let mut text = String::new();
    for number in 0..cells.iter().map(Vec::len).max().unwrap_or(0) {
        let mut line = String::new();
        for (column, lines) in columns.iter().zip(&cells) {
            let part = lines.get(number).map_or("", String::as_str);
            line += &tone(column.place)
                .filter(|_| !part.is_empty())
                .map_or_else(|| part.into(), |tone| tone.paint(part));
            line += &" ".repeat(column.width.saturating_sub(part.width()) + NARROW_GAP);
        }
        text = text + line.trim_end() + "\n";
    }
    text
}

/// Returns the color for a cell. `name` is the column's name, or the row's key in a list of keys and values.
fn tone(name: &str, cell: &str) -> Option<Tone> {
    let is_state =
        ["STATE", "HEALTH", "HEALTHY", "OK", "ALIVE", "READY", "INSTALLED", "health"].contains(&name);
    match cell {
        "\u{2713}" => Some(Tone::Good),
        "\u{2717}" => Some(Tone::Bad),
        "denied" if ["VERDICT", "RESULT"].contains(&name) => Some(Tone::Bad),
        "refused" | "unanswered" if name == "RESULT" => Some(Tone::Warning),
        "warning" if name == cell || name == "CHECK" => Some(Tone::Warning),
        "healthy" | "reachable" | "yes" | "alive" | "Established" if is_state => Some(Tone::Good),
        "degraded" | "unknown" | "suspect" | "large packets lost" if is_state => Some(Tone::Warning),
        "unhealthy" | "not healthy" | "dead" | "one way" | "no" if is_state => Some(Tone::Bad),
        _ => None,
    }
}

/// Splits a text after spaces and commas.
fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split_inclusive([' ', ','])
}

/// Breaks a text into lines of at most this width, between words where possible.
fn wrapped(text: &str, width: usize) -> Vec<String> {
    let (mut lines, mut line) = (Vec::new(), String::new());
    for word in words(text) {
        if !line.trim().is_empty() && visible_width(&line) + visible_width(word.trim_end()) > width {
            lines.push(std::mem::take(&mut line));
        }
        // Drop a space at the start of a line. It is left over from a line break after a comma.
        for character in
            word.chars().filter(|_| word != " " || !line.is_empty() || lines.is_empty()).collect::<Vec<_>>()
        {
            if character != ' '
                && !line.is_empty()
                && visible_width(&line) + character.width().unwrap_or(0) > width
            {
                lines.push(std::mem::take(&mut line));
            }
            line.push(character);
        }
    }
    lines.push(line);
    lines.iter().map(|line| line.trim_end().into()).collect()
}

/// Returns the display width of a text, without its color marks.
fn visible_width(text: &str) -> usize {
    text.chars().filter_map(UnicodeWidthChar::width).sum()
}

/// Breaks the lines of a text between words so that they fit the terminal, if there is one.
pub(crate) fn flowed(text: &str) -> String {
    let Some(terminal) = Terminal::get() else { return text.into() };
    let flow = |line: &str| {
        let indent = " ".repeat(line.len() - line.trim_start().len());
        let room = terminal.width.saturating_sub(indent.len() + INDENT.len());
        match visible_width(line) > terminal.width {
            true => {
                format!("{indent}{}\n", wrapped(line.trim_start(), room).join(&format!("\n{indent}{INDENT}")))
            }
            false => format!("{line}\n"),
        }
    };
    text.lines().map(flow).collect()
}

/// Formats a timestamp: unchanged for a pipe, and as an age such as `5m ago` for a terminal.
pub(crate) fn when(time: &str) -> String {
    Terminal::get().and_then(|_| age(time)).map_or_else(|| time.into(), |age| age + " ago")
}

/// Returns how long ago an RFC 3339 time was.
#[expect(clippy::disallowed_methods, reason = "this is a timestamp, not a timeout")]
fn age(time: &str) -> Option<String> {
    let then = humantime::parse_rfc3339(time).ok()?;
    Some(short(SystemTime::now().duration_since(then).unwrap_or_default()))
}

/// Returns a duration in one unit, as kubectl does.
fn short(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ ..120 => format!("{seconds}s"),
        seconds @ ..7200 => format!("{}m", seconds / 60),
        seconds @ ..172_800 => format!("{}h", seconds / 3600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

/// A value that can be shown as a table row.
pub(crate) trait Rows {
    /// Names of all columns.
    const HEADER: &[&str];
    /// The columns that a terminal shows. If empty, it shows all columns except those in `NOTES`.
    const BRIEF: &[&str] = &[];
    /// The columns that a terminal shows below their row.
    const NOTES: &[&str] = &[];
    /// The plural noun for the message about an empty table, as in "no pods".
    const PLURAL: &str;
    /// Returns the row's cells, in the order of `HEADER`.
    fn cells(&self) -> Vec<String>;
}

/// Renders rows as a table, or returns a message such as "no pods" if there are none.
pub(crate) fn render<T: Rows>(rows: &[T]) -> String {
    if rows.is_empty() {
        return format!("no {}\n", T::PLURAL);
    }
    Layout { header: T::HEADER, brief: T::BRIEF, notes: T::NOTES }.render(rows.iter().map(T::cells))
}

/// Renders a table with all columns, also on a terminal. An empty header is omitted.
pub(super) fn lines(header: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    Layout { header, ..Layout::default() }.render(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PODS: Layout<'_> = Layout {
        header: &["POD", "LINK", "ADDRESSES", "LABELS", "REASON"],
        brief: &["POD", "ADDRESSES", "LABELS"],
        notes: &["REASON"],
    };

    fn rows() -> Vec<Vec<String>> {
        let row = |cells: [&str; 5]| cells.map(String::from).to_vec();
        vec![
            row(["shop/web", "tt0", "10.244.1.2,fd00:10:244:1::2", "app=web,tier=front", "-"]),
            row([
                "shop/\u{6570}\u{636e}",
                "tt1",
                "10.244.1.3",
                "app=db",
                "its interface is gone; delete the pod and add it again",
            ]),
        ]
    }

    #[test]
    fn a_terminal_gets_the_brief_columns_and_notes_below_their_row() {
        insta::assert_snapshot!(PODS.fitted(&rows(), 48), @r"
            POD        ADDRESSES             LABELS
            shop/web   10.244.1.2,           app=web,
                       fd00:10:244:1::2      tier=front
            shop/数据  10.244.1.3            app=db
              its interface is gone; delete the pod and add
              it again
            ");
    }

    #[test]
    fn no_line_is_wider_than_the_terminal_and_nothing_is_lost() {
        for width in 20..100 {
            let text = PODS.fitted(&rows(), width);
            assert!(text.lines().all(|line| line.width() <= width), "{width}:\n{text}");
            assert!(
                width < 30 || text.contains("fd00:10:244:1::2") && text.contains("tier=front"),
                "{width}:\n{text}"
            );
        }
    }

    #[test]
    fn ages_have_one_unit() {
        let ages = [0, 119, 300, 7200, 200_000].map(|seconds| short(Duration::from_secs(seconds)));
        assert_eq!(ages, ["0s", "119s", "5m", "2h", "2d"]);
    }
}

//! Draws the graph as an SVG matrix, with a row for each client and a column for each server.
//!
//! Rules for DNS and monitoring connect almost every pair of groups. In a diagram with arrows, these connections would hide all
//! others. The cells of a matrix never overlap.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use super::{Access, Graph, Group, Kind};
use crate::input::usage::Usage;

/// Maximum number of rows, and of columns.
const MAX_GROUPS: usize = 200;
/// Maximum number of characters of a name, and of a line in a cell. Tooltips have the full text.
const MAX_NAME: usize = 24;
const MAX_CELL_LINE: usize = 16;
const MAX_CELL_LINES: usize = 2;
/// Sizes in pixels. The font is monospaced, so the width of a text is known.
const CHARACTER: usize = 7;
const PADDING: usize = 4;
const LINE: usize = 13;
const ROW: usize = 30;
const MARGIN: usize = 16;
/// The space above the grid, for the title and two rows of headings.
const TOP: usize = 80 + 2 * ROW;
const MIN_WIDTH: usize = 740;
const HEADING_COLOR: &str = "#f6f8fa";

/// The layout of a policy graph as a matrix of rows and columns.
pub(crate) struct Matrix<'a> {
    graph: &'a Graph<'a>,
    rows: Vec<Track<'a>>,
    columns: Vec<Track<'a>>,
    /// The widths of the two columns of headings: sections and names.
    headings: (usize, usize),
}

/// A row or a column.
struct Track<'a> {
    index: usize,
    group: Group<'a>,
    start: usize,
    size: usize,
}

/// A rectangle: left, top, width and height.
type Area = (usize, usize, usize, usize);

impl<'a> Matrix<'a> {
    /// Computes the positions and sizes of the rows and columns.
    ///
    /// # Errors
    /// Fails if there are too many groups.
    pub(crate) fn new(graph: &'a Graph<'a>) -> Result<Matrix<'a>> {
        let (clients, servers): (BTreeSet<usize>, BTreeSet<usize>) =
            graph.shown().map(|(pair, _)| pair).unzip();
        let count = clients.len().max(servers.len());
        let advice = "select fewer with --namespace or --pod";
        ensure!(
            count <= MAX_GROUPS,
            Usage(format!("cannot draw {count} groups (the limit is {MAX_GROUPS}); {advice}"))
        );

        let widest = |text: fn(&Group<'_>) -> String| {
            let groups = clients.iter().filter_map(|index| graph.groups.get(*index));
            groups.map(|group| width(&shortened(&text(group), MAX_NAME))).max().unwrap_or_default()
        };
        let headings = (widest(|group| group.section.title().into()), widest(|group| group.label()));
        let column_width = |server: usize, group: &Group<'_>| {
            let cells =
                graph.shown().filter(|((_, to), _)| *to == server).flat_map(|(_, access)| cell_lines(access));
            let same_section =
                |index: &&usize| graph.groups.get(**index).is_some_and(|it| it.section == group.section);
            let title = width(&shortened(group.section.title(), MAX_NAME));
            let share_of_title = title.div_ceil(servers.iter().filter(same_section).count());
            cells
                .chain([shortened(&group.label(), MAX_NAME)])
                .map(|text| width(&text))
                .fold(share_of_title, usize::max)
        };
        let rows = tracks(graph, &clients, TOP, |_, _| ROW);
        let columns = tracks(graph, &servers, MARGIN + headings.0 + headings.1, column_width);
        Ok(Matrix { graph, rows, columns, headings })
    }

    /// Renders the matrix as an SVG document.
    pub(crate) fn svg(&self, title: &str) -> String {
        let end = |tracks: &[Track<'_>]| tracks.last().map_or(TOP, |last| last.start + last.size);
        let (right, bottom) = (end(&self.columns), end(&self.rows));
        let mut body = format!(
            "<text x=\"{MARGIN}\" y=\"36\" font-size=\"18\" font-weight=\"bold\">{}</text>\n",
            escaped(title)
        );
        body += &note(
            60,
            "Each row is a client, and each column is a server. A cell shows the allowed ports: TCP unless named.",
        );
        body += &self.cells();
        body += &self.headings(right, bottom);
        let (legend, height) = self.legend(bottom + MARGIN, right.max(MIN_WIDTH));
        let width = right.max(MIN_WIDTH) + MARGIN;
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{height}\" viewBox=\"0 0 {width} {height}\" \
             font-family=\"ui-monospace, Menlo, Consolas, 'DejaVu Sans Mono', monospace\" font-size=\"11.5\" fill=\"#1f2328\">\n\
             <rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n{body}{legend}</svg>\n"
        )
    }

    fn cells(&self) -> String {
        let mut svg = String::new();
        for (row, column) in
            self.rows.iter().flat_map(|row| self.columns.iter().map(move |column| (row, column)))
        {
            let area = (column.start, row.start, column.size, row.size);
            svg += &match self.graph.access.get(&(row.index, column.index)) {
                Some(access) => {
                    let (from, to, kind) = (row.group.members(), column.group.members(), access.kind());
                    let tooltip =
                        format!("{from} → {to}: {} ({})", access.lines().join("; "), kind.meaning());
                    cell(
                        area,
                        kind.colors().0,
                        &if self.graph.shows(access) { cell_lines(access) } else { Vec::new() },
                        &tooltip,
                    )
                }
                None if !self.graph.covers(&row.group, &column.group) => {
                    cell(area, "white", &["–".into()], "not evaluated")
                }
                None => cell(area, "white", &[], ""),
            };
        }
        svg
    }

    /// Draws the row and column headings, and a frame around each section.
    fn headings(&self, right: usize, bottom: usize) -> String {
        let (sections, names) = self.headings;
        let heading = |area, text: &str, tooltip: &str| {
            cell(area, HEADING_COLOR, &[shortened(text, MAX_NAME)], tooltip)
        };
        let (mut svg, mut frames) = (String::new(), String::new());
        for Track { group, start, size, .. } in &self.rows {
            svg += &heading((MARGIN + sections, *start, names, *size), &group.label(), &group.members());
        }
        for Track { group, start, size, .. } in &self.columns {
            svg += &heading((*start, TOP - ROW, *size, ROW), &group.label(), &group.members());
        }
        svg += "<g font-weight=\"bold\">\n";
        for (title, start, size) in section_spans(&self.rows) {
            svg += &heading((MARGIN, start, sections, size), title, title);
            frames += &frame((MARGIN, start, right - MARGIN, size));
        }
        for (title, start, size) in section_spans(&self.columns) {
            svg += &heading((start, TOP - 2 * ROW, size, ROW), title, title);
            frames += &frame((start, TOP - 2 * ROW, size, bottom + 2 * ROW - TOP));
        }
        svg += &format!("<text x=\"{MARGIN}\" y=\"{}\">from ↓  to →</text>\n</g>\n", TOP - LINE);
        svg + &frames
    }

    /// Returns the legend, and the height of the whole picture.
    fn legend(&self, top: usize, right: usize) -> (String, usize) {
        let is_used = |kind: &Kind| self.graph.access.values().any(|access| access.kind() == *kind);
        let entries = Kind::ALL.into_iter().filter(is_used).map(|kind| (kind.colors().0, kind.meaning()));
        let (mut svg, mut x, mut y) = (String::new(), MARGIN, top);
        for (color, meaning) in entries.chain([("white", self.meaning_of_empty())]) {
            let size = ROW + width(meaning) + MARGIN;
            if x + size > right {
                (x, y) = (MARGIN, y + ROW);
            }
            svg += &cell((x, y, ROW, 18), color, &[], "");
            svg += &format!("<text x=\"{}\" y=\"{}\">{meaning}</text>\n", x + ROW + PADDING, y + LINE);
            x += size;
        }
        let omitted = match self.graph.shows_default {
            true => "Rows and columns without an allowed connection are omitted.",
            false => "More connections may be allowed by default: --all shows them.",
        };
        svg += &note(y + ROW + LINE, &format!("{omitted} A node always reaches its own pods."));
        svg += &note(
            y + 2 * ROW,
            "–: not evaluated. +N: N more members with the same policies. Hover over a cell for details.",
        );
        (svg, y + 2 * ROW + MARGIN)
    }

    /// Returns the legend text for an empty cell. It does not always mean "denied": many clients that share a rule are merged
    /// into one row, and such a client may also have a second row that allows the connection.
    fn meaning_of_empty(&self) -> &'static str {
        let overlaps = |tracks: &[Track<'_>]| {
            let mut seen = BTreeSet::new();
            let is_partial = tracks.iter().any(|track| track.group.is_partial());
            is_partial || !tracks.iter().flat_map(|track| track.group.names).all(|name| seen.insert(name))
        };
        match overlaps(&self.rows) || overlaps(&self.columns) {
            _ if self.graph.hides_exceptions => {
                "denied, unless --all shows a cell for the same pods that allows it"
            }
            true => "denied, unless another cell for the same pods allows it",
            false => "denied",
        }
    }
}

fn tracks<'a>(
    graph: &Graph<'a>,
    indexes: &BTreeSet<usize>,
    mut start: usize,
    size: impl Fn(usize, &Group<'_>) -> usize,
) -> Vec<Track<'a>> {
    let groups = indexes.iter().filter_map(|index| Some((*index, *graph.groups.get(*index)?)));
    let place = |(index, group)| {
        let track = Track { index, group, start, size: size(index, &group) };
        start += track.size;
        track
    };
    groups.map(place).collect()
}

/// Returns the title, start and size of each section.
fn section_spans<'a>(tracks: &'a [Track<'a>]) -> impl Iterator<Item = (&'a str, usize, usize)> {
    tracks.chunk_by(|one, next| one.group.section == next.group.section).filter_map(|section| {
        let first = section.first()?;
        Some((first.group.section.title(), first.start, section.iter().map(|track| track.size).sum()))
    })
}

/// Returns the shortened lines of text for a cell. ICMP is listed only if nothing else is allowed.
fn cell_lines(access: &Access<'_>) -> Vec<String> {
    let mut lines: Vec<String> =
        access.lines().into_iter().filter(|line| !line.starts_with("icmp")).collect();
    lines.sort_by_key(|line| !line.starts_with("tcp"));
    if lines.is_empty() {
        return vec!["icmp".into()];
    }
    let has_more = lines.len() > MAX_CELL_LINES;
    lines.truncate(MAX_CELL_LINES);
    if let Some(last) = lines.last_mut().filter(|_| has_more) {
        *last += " …";
    }
    let bare = |line: &'_ String| if line == "tcp all" { line.clone() } else { line.replace("tcp ", "") };
    lines
        .iter()
        .map(|line| shortened(&bare(&as_exceptions(line).unwrap_or(line.clone())), MAX_CELL_LINE))
        .collect()
}

/// Rewrites a port list that omits only individual ports: `tcp 1-21,23-65535` becomes `tcp not 22`. Returns `None` for other
/// lists.
fn as_exceptions(line: &str) -> Option<String> {
    let (protocol, ranges) = line.split_once(" 1-")?;
    let gap = |gap: &str| {
        let (last, next) = gap.split_once(',')?;
        let port = last.parse::<u32>().ok()? + 1;
        (next.parse() == Ok(port + 1)).then(|| port.to_string())
    };
    let ports: Option<Vec<String>> = ranges.strip_suffix("-65535")?.split('-').map(gap).collect();
    Some(format!("{protocol} not {}", ports?.join(",")))
}

fn cell((x, y, width, height): Area, color: &str, lines: &[String], tooltip: &str) -> String {
    let mut svg = match tooltip {
        "" => String::from("<g>"),
        _ => format!("<g><title>{}</title>", escaped(tooltip)),
    };
    svg += &format!(
        "<rect x=\"{x}\" y=\"{y}\" width=\"{width}\" height=\"{height}\" fill=\"{color}\" stroke=\"#d1d9e0\"/>"
    );
    let first_baseline = y + (height - lines.len() * LINE) / 2 + LINE - 3;
    for (line, y) in lines.iter().zip((first_baseline..).step_by(LINE)) {
        svg += &format!(
            "<text x=\"{}\" y=\"{y}\" text-anchor=\"middle\">{}</text>",
            x + width / 2,
            escaped(line)
        );
    }
    svg + "</g>\n"
}

fn frame((x, y, width, height): Area) -> String {
    format!(
        "<rect x=\"{x}\" y=\"{y}\" width=\"{width}\" height=\"{height}\" fill=\"none\" stroke=\"#59636e\"/>\n"
    )
}

fn note(y: usize, text: &str) -> String {
    format!("<text x=\"{MARGIN}\" y=\"{y}\" fill=\"#59636e\">{text}</text>\n")
}

fn width(text: &str) -> usize {
    text.chars().count() * CHARACTER + 2 * PADDING
}

fn shortened(text: &str, limit: usize) -> String {
    if text.chars().count() <= limit {
        text.into()
    } else {
        text.chars().take(limit - 1).chain(['…']).collect()
    }
}

/// Escapes text for XML, which cannot represent most control characters.
fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace(char::is_control, " ")
}

//! Draws the README's chart from the first table of the benchmark of pod traffic.

/// The start of the table's header.
const HEADER: &str = "| Network, ipv4 pods |";
/// Positions and sizes in pixels.
const WIDTH: u32 = 800;
const TOP: usize = 68;
const ROW: usize = 30;
const LONGEST_BAR: f64 = 220.0;

/// One half of the chart, which shows one column of the table.
struct Panel {
    /// The start of the column's header.
    column: &'static str,
    title: &'static str,
    subtitle: &'static str,
    left: f64,
    label: fn(f64) -> String,
}

const PANELS: [Panel; 2] = [
    Panel {
        column: "TCP, 1 stream",
        title: "Long connections",
        subtitle: "TCP throughput; longer is better",
        left: 230.0,
        label: |ratio| format!("{:.0} %", ratio * 100.0),
    },
    Panel {
        column: "Connect, request and close",
        title: "Short connections",
        subtitle: "Time for one request; shorter is better",
        left: 520.0,
        label: |ratio| format!("{ratio:.1}×"),
    },
];

/// Returns the chart as SVG, or `None` if the results lack the table or one of its columns.
pub(crate) fn svg(results: &str) -> Option<String> {
    let networks = column(results, PANELS[0].column)?;
    let height = TOP + networks.len() * ROW + 10;
    let mut svg = format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" font-family="sans-serif" font-size="14" fill="#1f2328">
<rect width="100%" height="100%" rx="6" fill="white"/>
"##
    );
    for (number, (name, _)) in networks.into_iter().enumerate() {
        let (x, y, name) =
            (PANELS[0].left, TOP + number * ROW, name.replace('&', "&amp;").replace('<', "&lt;"));
        svg += &format!("<text x=\"{x}\" y=\"{y}\" dx=\"-10\" dy=\"16\" text-anchor=\"end\">{name}</text>\n");
    }
    for panel in &PANELS {
        svg += &panel.draw(&column(results, panel.column)?);
    }
    Some(svg + "</svg>\n")
}

impl Panel {
    fn draw(&self, bars: &[(&str, f64)]) -> String {
        let Panel { title, subtitle, left, label, .. } = self;
        let mut svg = format!(
            r##"<text x="{left}" y="28" font-size="17" font-weight="bold">{title}</text>
<text x="{left}" y="50" fill="#59636e">{subtitle}</text>
"##
        );
        let largest = bars.iter().map(|bar| bar.1).fold(1.0, f64::max);
        for (number, &(name, ratio)) in bars.iter().enumerate() {
            let (y, length) = (TOP + number * ROW, ratio / largest * LONGEST_BAR);
            let color = if name.starts_with("Tartan") { "#1f6feb" } else { "#afb8c1" };
            svg += &format!(
                r#"<rect x="{left}" y="{y}" width="{length:.0}" height="22" rx="2" fill="{color}"/>
<text x="{:.0}" y="{y}" dx="8" dy="16">{}</text>
"#,
                left + length,
                label(ratio)
            );
        }
        svg
    }
}

/// Returns each network with its ratio to the first row, which holds absolute figures.
fn column<'a>(results: &'a str, header: &str) -> Option<Vec<(&'a str, f64)>> {
    let mut lines = results.split_once(HEADER)?.1.lines();
    let index = lines.next()?.split('|').position(|cell| cell.trim().starts_with(header))?;
    let rows = lines.skip(1).map_while(|line| line.strip_prefix('|'));
    let networks = rows.filter(|row| !row.contains("A/A control")).enumerate();
    networks
        .map(|(number, row)| {
            let mut cells = row.split('|').map(str::trim);
            Some((cells.next()?, if number == 0 { 1.0 } else { cells.nth(index)?.parse().ok()? }))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_network_has_one_bar_in_each_panel() {
        let results = format!(
            "{HEADER} TCP, 1 stream ↑ | b | Connect, request and close ↓ |\n|---|---|---|---|\n| Hosts | 9 Gbit/s | 2 | 80 µs |\n\
             | Tartan | 0.79 | 9 | 3.61 |\n| A/A control | 1.01 | 1 | 1 |\n\n| c | 4 |\n"
        );
        assert_eq!(column(&results, "TCP, 1 stream").unwrap(), [("Hosts", 1.0), ("Tartan", 0.79)]);
        let chart = svg(&results).unwrap();
        assert!(chart.contains(">79 %<") && chart.contains(">3.6×<"), "{chart}");
    }

    #[test]
    fn results_without_the_table_have_no_chart() {
        assert!(svg("| a | b |\n|---|---|\n| c | 1 |\n").is_none());
    }
}

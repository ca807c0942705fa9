//! Draws the README's chart of TCP throughput per network. The data comes from the first table of the fast path benchmark.

/// The start of the header of the results table. The chart shows the table's first numeric column.
const HEADER: &str = "| Network, ipv4 pods | TCP, 1 stream";
/// Positions and sizes in pixels.
const WIDTH: u32 = 720;
const TOP: usize = 68;
const ROW: usize = 30;
const LEFT: f64 = 250.0;
const FULL_BAR: f64 = 400.0;

/// Returns the chart as SVG, or `None` if the results lack the table.
pub(crate) fn svg(results: &str) -> Option<String> {
    let bars = bars(results)?;
    let height = TOP + bars.len() * ROW + 10;
    let mut svg = format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" font-family="sans-serif" font-size="14" fill="#1f2328">
<rect width="100%" height="100%" rx="6" fill="white"/>
<text x="16" y="28" font-size="17" font-weight="bold">TCP throughput between pods on two nodes</text>
<text x="16" y="50" fill="#59636e">One stream, relative to host-to-host traffic. Longer is better.</text>
"##
    );
    for (number, (name, ratio)) in bars.into_iter().enumerate() {
        let (y, length) = (TOP + number * ROW, ratio * FULL_BAR);
        let color = if name.starts_with("Tartan") { "#1f6feb" } else { "#afb8c1" };
        let name = name.replace('&', "&amp;").replace('<', "&lt;");
        svg += &format!(
            r#"<text x="{LEFT}" y="{y}" dx="-10" dy="16" text-anchor="end">{name}</text>
<rect x="{LEFT}" y="{y}" width="{length:.0}" height="22" rx="2" fill="{color}"/>
<text x="{:.0}" y="{y}" dx="8" dy="16">{:.0} %</text>
"#,
            LEFT + length,
            ratio * 100.0
        );
    }
    Some(svg + "</svg>\n")
}

/// Returns each network's name and its throughput relative to the first row. Only the first row holds absolute values.
fn bars(results: &str) -> Option<Vec<(&str, f64)>> {
    let rows = results.split_once(HEADER)?.1.lines().skip(2).map_while(|line| line.strip_prefix('|'));
    let networks = rows.filter(|row| !row.contains("A/A control")).enumerate();
    networks
        .map(|(number, row)| {
            let mut cells = row.split('|').map(str::trim);
            Some((cells.next()?, if number == 0 { 1.0 } else { cells.next()?.parse().ok()? }))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_network_has_one_bar() {
        let results = format!(
            "{HEADER} | b |\n|---|---|---|\n| Hosts | 9 Gbit/s | 2 |\n| Tartan | 0.79 | 3 |\n| A/A control | 1.01 | 1 |\n\n| c | 4 |\n"
        );
        assert_eq!(bars(&results).unwrap(), [("Hosts", 1.0), ("Tartan", 0.79)]);
        assert!(svg(&results).unwrap().contains(">79 %<"));
    }

    #[test]
    fn results_without_the_table_have_no_chart() {
        assert!(svg("| a | b |\n|---|---|\n| c | 1 |\n").is_none());
    }
}

//! Compares the output that a page shows with the output of a run.

use std::sync::LazyLock;

use regex::Regex;

/// A line of a page that stands for any number of lines.
const OMITTED: &str = "...";

/// Values that differ between runs, each with its replacement.
static VARYING: LazyLock<Vec<(Regex, &str)>> = LazyLock::new(|| {
    let patterns = [
        (r"\b([0-9a-f]{2}:){5}[0-9a-f]{2}\b", "MAC"),
        (r"\b(\d{4}-\d\d-\d\d[T ])?\d\d:\d\d:\d\d(\.\d+)?Z?($|[^:])", "TIME$3"),
        // Nodes claim their address blocks in the order in which they start.
        (r"\b(\d+)(\.\d+){3}\b", "$1.ADDRESS"),
        (r"\b(f[de][0-9a-f]{2}):[0-9a-f:]+", "$1:ADDRESS"),
        (r"\b(t[a-z])?[0-9a-f]{8,}(-dirty)?\b", "ID"),
        (r"\b(\d+(\.\d+)? ?(µs|ms|s|m|h|d))+\b", "DURATION"),
        // A command prints this notice if it takes more than a second.
        (r"^waiting for .*", ""),
        // These depend on the traffic of the last second.
        (r"\d+% of packets cached, \d+ of", "CACHED of"),
        // On a busy machine, a late reply to a probe counts as loss.
        (r"\b\d{1,2}%", "LOSS"),
        // The number depends on whether the nodes have claimed their first blocks.
        (r"^\d+ changes in this node", "N changes in this node"),
        // The last column of the nodes of a lab.
        (r"(ADDRESS\s+(yes|no))\s+\d+$", "$1 PID"),
        // The blocks that a member of a mesh owns depend on the order in which members join.
        (r"(ADDRESS:8474)\s+\d+", "$1 BLOCKS"),
    ];
    patterns.map(|(pattern, name)| (Regex::new(pattern).expect("a valid pattern"), name)).into()
});

/// Returns true if the texts are equal apart from times, addresses, ids, the order of rows, and lines that the page omits.
pub(crate) fn matches(shown: &str, printed: &str) -> bool {
    // A table that is sorted by address has its rows in another order in each run.
    let rows = |text: &str| {
        let mut rows: Vec<Vec<String>> = text.trim().lines().map(normalized).collect();
        rows.sort();
        rows
    };
    words_match(&normalized(shown), &normalized(printed)) || rows(shown) == rows(printed)
}

/// Returns the words of a text. Column widths and line breaks depend on the lengths of values that vary.
fn normalized(text: &str) -> Vec<String> {
    let normalize = |line: &str| {
        VARYING.iter().fold(line.trim().to_owned(), |line, (from, to)| from.replace_all(&line, *to).into())
    };
    let lines: Vec<String> = text.lines().map(normalize).collect();
    lines.join(" ").split_whitespace().map(str::to_owned).collect()
}

fn words_match(shown: &[String], printed: &[String]) -> bool {
    match shown.split_first() {
        None => printed.is_empty(),
        Some((word, rest)) if word == OMITTED => {
            (0..=printed.len()).any(|skipped| words_match(rest, printed.split_at(skipped).1))
        }
        Some((word, rest)) => {
            printed.split_first().is_some_and(|(first, others)| first == word && words_match(rest, others))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_that_vary_between_runs_are_ignored() {
        assert!(matches(
            "n2  10.244.1.0/24  fd00:1::2  0.25 ms  5s  2026-01-02T03:04:05Z  tt0123456789ab  02:42:10:11:12:13",
            "n2 10.244.20.0/24 fd00:1:0:3::2 12.1 ms 1m5s 2027-11-12T13:14:15Z ttba9876543210 aa:bb:cc:dd:ee:ff\n",
        ));
    }

    #[test]
    fn a_slow_command_may_say_what_it_waits_for() {
        assert!(matches("created", "waiting for all live nodes to apply the change\ncreated"));
    }

    #[test]
    fn words_counts_ports_and_prefix_lengths_must_be_equal() {
        for (shown, printed) in [
            ("allowed", "denied"),
            ("2 of 2 up", "1 of 2 up"),
            ("10.244.0.2:80", "10.244.0.2:81"),
            ("10.244.0.0/24", "10.244.0.0/26"),
            ("10.244.0.1", "172.30.0.1"),
            ("a", "a\nb"),
            ("", "a"),
        ] {
            assert!(!matches(shown, printed), "{shown} and {printed}");
        }
    }

    #[test]
    fn rows_may_change_their_order_but_not_their_cells() {
        assert!(matches("n1 yes\nn2 no", "n2  no\nn1  yes\n"));
        assert!(!matches("n1 yes\nn2 no", "n1 no\nn2 yes"));
    }

    #[test]
    fn three_dots_stand_for_any_lines() {
        assert!(matches("a\n...\nd", "a\nb\nc\nd"));
        assert!(matches("a\n...", "a"));
        assert!(!matches("a\n...\nb", "a\nb\nc"));
    }
}

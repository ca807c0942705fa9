//! The durations of a run's tests.

use std::cmp::Reverse;
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::run;

/// How many of the slowest tests are printed.
const SHOWN: usize = 10;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Times(pub(super) Vec<(Duration, String)>);

impl Times {
    /// Prints the slowest tests, and writes all durations to `file`. Does nothing after a run of a few tests.
    pub(crate) fn report(&mut self, file: &Path) -> Result<()> {
        if self.0.len() <= SHOWN {
            return Ok(());
        }
        self.0.sort_by_key(|(took, _)| Reverse(*took));
        println!("\nthe slowest tests ({} has all):", file.display());
        for (took, name) in self.0.iter().take(SHOWN) {
            println!("{:>12}  {name}", run::format_duration(*took));
        }
        let lines: String =
            self.0.iter().map(|(took, name)| format!("{:.2}\t{name}\n", took.as_secs_f64())).collect();
        fs::write(file, lines).with_context(|| format!("cannot write {}", file.display()))
    }
}

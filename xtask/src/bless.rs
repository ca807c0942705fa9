//! `cargo xtask bless`: updates all snapshot files to match the current output.

use std::path::Path;

use anyhow::Result;

use crate::stop::Stop;
use crate::testing::{self, Conditions, Filter, Golden, Part, Settings, Tally};
use crate::{debian, machine, run};

/// Runs the tests with insta set to overwrite, then shows what changed.
///
/// # Errors
/// Fails if a test fails for a reason other than a snapshot mismatch. The changes are still shown.
pub(crate) fn run(root: &Path) -> Result<()> {
    debian::ensure(debian::TO_BUILD)?;
    run::shown(&mut run::cargo(root, &["build", "--workspace", "--bins", "--tests"]))?;
    let stop = Stop::on_signals()?;
    let at_once = std::thread::available_parallelism()?.get();
    let conditions = Conditions { is_quick: false, obstacle: machine::why_not_root() };
    let settings = Settings { repeat: 1, forbids_skips: false, at_once, golden: Golden::Accept };
    if conditions.obstacle.is_none() {
        debian::ensure_all()?;
    }
    let accept = |part| {
        let tests = testing::select(root, part, &Filter::default(), &conditions)?;
        testing::run(root, &tests, &settings, &stop, &mut Tally::default())
    };
    let units = accept(Part::Unit);
    let scenarios = accept(Part::Scenarios);
    run::shown(&mut machine::git(root, &["--no-pager", "diff", "--stat"]))?;
    println!("new snapshots:");
    run::shown(&mut machine::git(root, &["ls-files", "--others", "--exclude-standard", "*.snap"]))?;
    units.and(scenarios)
}

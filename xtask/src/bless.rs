//! `cargo xtask bless`: updates all snapshot files to match the current output.

use std::path::Path;

use anyhow::Result;

use crate::stop::Stop;
use crate::testing::{self, Golden, Part, Selection, Tally};
use crate::{machine, run};

/// Runs the tests with insta set to overwrite, then shows what changed.
///
/// # Errors
/// Fails if a test fails for a reason other than a snapshot mismatch. The changes are still shown.
pub(crate) fn run(root: &Path) -> Result<()> {
    run::shown(&mut run::cargo(root, &["build", "--workspace", "--bins", "--tests"]))?;
    let stop = Stop::on_signals()?;
    let at_once = std::thread::available_parallelism()?.get();
    let accept = |part| {
        let selection = Selection {
            part,
            filter: &testing::Filter::default(),
            forbids_skips: false,
            at_once,
            golden: Golden::Accept,
        };
        testing::run(root, &selection, &stop, &mut Tally::default())
    };
    let units = accept(Part::Unit);
    let scenarios = if machine::is_root()? {
        accept(Part::Scenarios)
    } else {
        println!("not root: the snapshots of lab/scenarios are not updated");
        Ok(())
    };
    run::shown(&mut machine::git(root, &["--no-pager", "diff", "--stat"]))?;
    println!("new snapshots:");
    run::shown(&mut machine::git(root, &["ls-files", "--others", "--exclude-standard", "*.snap"]))?;
    units.and(scenarios)
}

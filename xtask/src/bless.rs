//! `cargo xtask bless`: accept every golden text as it is now.

use std::path::Path;

use anyhow::Result;

use crate::stop::Stop;
use crate::testing::{self, Golden, Part, Selection, Tally};
use crate::{machine, run};

/// Runs the tests with insta set to overwrite, then shows what changed.
///
/// # Errors
/// When a test fails for another reason than its golden text; the changes are shown in any case.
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
        println!("not root: the golden texts of lab/scenarios stay as they are");
        Ok(())
    };
    run::shown(&mut machine::git(root, &["--no-pager", "diff", "--stat"]))?;
    println!("new golden texts:");
    run::shown(&mut machine::git(root, &["ls-files", "--others", "--exclude-standard", "*.snap"]))?;
    units.and(scenarios)
}

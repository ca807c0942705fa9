//! The record of every attempt at a test, with one line of JSON each. It lets a run resume, and keeps earlier failures visible.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Attempt {
    pub(super) test: String,
    /// The reason for the failure, or `None` if the test passed.
    pub(super) failure: Option<String>,
    pub(super) seconds: u64,
    /// The path of the log, relative to the journal's folder.
    pub(super) log: PathBuf,
}

/// An open journal, which is locked against other runs.
pub(super) struct Journal {
    folder: PathBuf,
    file: File,
    attempts: Vec<Attempt>,
}

impl Journal {
    pub(super) fn open(folder: &Path) -> Result<Journal> {
        fs::create_dir_all(folder).with_context(|| format!("cannot create {}", folder.display()))?;
        let path = folder.join("attempts.jsonl");
        let file = OpenOptions::new().create(true).append(true).open(&path)?;
        file.try_lock().with_context(|| format!("another run uses {}", folder.display()))?;
        let mut text = fs::read(&path)?;
        // A crash can leave an incomplete last line.
        text.truncate(text.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1));
        file.set_len(text.len().try_into()?)?;
        let attempts: Result<_, _> = serde_json::Deserializer::from_slice(&text).into_iter().collect();
        let attempts = attempts.with_context(|| format!("{} is damaged; delete it", path.display()))?;
        Ok(Journal { folder: folder.to_owned(), file, attempts })
    }

    pub(super) fn folder(&self) -> &Path {
        &self.folder
    }

    pub(super) fn record(&mut self, attempt: Attempt) -> Result<()> {
        let line = serde_json::to_string(&attempt)? + "\n";
        self.file.write_all(line.as_bytes()).context("cannot record a result")?;
        self.attempts.push(attempt);
        Ok(())
    }

    /// Returns the attempts at one test, oldest first.
    pub(super) fn attempts(&self, test: &str) -> Vec<&Attempt> {
        self.attempts.iter().filter(|attempt| attempt.test == test).collect()
    }

    /// Returns true if the last attempt at the test passed.
    pub(super) fn has_passed(&self, test: &str) -> bool {
        self.attempts(test).last().is_some_and(|attempt| attempt.failure.is_none())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(crate) fn attempt(test: &str, failure: Option<&str>) -> Attempt {
        Attempt { test: test.into(), failure: failure.map(String::from), seconds: 1, log: "a.log".into() }
    }

    #[test]
    fn results_survive_a_crash_during_a_write() {
        let folder = tempfile::tempdir().unwrap();
        let complete = serde_json::to_string(&attempt("a", None)).unwrap();
        fs::write(folder.path().join("attempts.jsonl"), complete + "\n{\"test\":\"b").unwrap();
        let mut first = Journal::open(folder.path()).unwrap();
        first.record(attempt("c", None)).unwrap();
        assert!(Journal::open(folder.path()).is_err(), "the journal is locked");
        first.file.unlock().unwrap();
        let second = Journal::open(folder.path()).unwrap();
        assert_eq!(["a", "b", "c"].map(|test| second.has_passed(test)), [true, false, true]);
    }
}

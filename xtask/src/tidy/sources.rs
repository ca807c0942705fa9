//! Lints for files: the location of unsafe code, shared lint settings, markers of unfinished work, and the numbering of
//! decision records.

use super::code::{code_with, line_of, words};
use super::workspace::{File, Lint, Violation, Workspace};

/// All lints in this file.
pub(crate) const LINTS: &[Lint] = &[
    unsafe_code_is_only_in_sys,
    crates_take_the_lints_of_the_workspace,
    no_unfinished_work_markers,
    decisions_are_numbered_without_gap,
];

// Each word is split in two, so that this file passes its own lint.
const LEFTOVER_WORDS: [&str; 2] = [concat!("TO", "DO"), concat!("FIX", "ME")];

fn unsafe_code_is_only_in_sys(workspace: &Workspace) -> Vec<Violation> {
    let elsewhere = rust(workspace).filter(|file| !is_sys(&file.path));
    let in_file = |file: &File| {
        let code = code_with(&["unsafe"], &file.text);
        let lines: Vec<usize> = words(&code, "unsafe").map(|place| line_of(&code, place)).collect();
        at_lines(file, lines, "unsafe code", "unsafe only in io/*/src/sys.rs")
    };
    elsewhere.flat_map(in_file).collect()
}

fn crates_take_the_lints_of_the_workspace(workspace: &Workspace) -> Vec<Violation> {
    let manifests = workspace.files.iter().filter(|file| file.path.ends_with("/Cargo.toml"));
    let bare = manifests.filter(|file| !takes_lints(&file.text));
    bare.map(|file| breach(&file.path, "has no `[lints] workspace = true`", "one set of lints")).collect()
}

fn no_unfinished_work_markers(workspace: &Workspace) -> Vec<Violation> {
    let in_file = |file: &File| {
        at_lines(file, leftovers(&file.text), "marker of unfinished work", "no unfinished work")
    };
    rust(workspace).flat_map(in_file).collect()
}

fn decisions_are_numbered_without_gap(workspace: &Workspace) -> Vec<Violation> {
    const LINT: &str = "decisions are numbered without gap";
    let inside = |file: &File| file.path.strip_prefix("docs/decisions/").map(str::to_owned);
    let mut names: Vec<String> = workspace.files.iter().filter_map(inside).collect();
    names.sort();
    let wrong = (1..).zip(&names).find(|(expected, name)| number_of(name) != Some(*expected));
    wrong
        .map(|(expected, name)| {
            breach(
                &format!("docs/decisions/{name}"),
                &format!("should be called {expected:04}-TITLE.md"),
                LINT,
            )
        })
        .into_iter()
        .collect()
}

fn rust(workspace: &Workspace) -> impl Iterator<Item = &File> {
    workspace.files.iter().filter(|file| file.path.ends_with(".rs"))
}

/// Returns true if the path has the form `io/FOLDER/src/sys.rs`.
fn is_sys(path: &str) -> bool {
    let folder = path.strip_prefix("io/").and_then(|path| path.strip_suffix("/src/sys.rs"));
    folder.is_some_and(|folder| !folder.contains('/'))
}

/// Returns true if the manifest has `workspace = true` in its `[lints]` section. This simple check needs no TOML parser,
/// because cargo rejects malformed manifests.
fn takes_lints(manifest: &str) -> bool {
    let mut section = "";
    for line in manifest.lines().map(str::trim) {
        if line.starts_with('[') {
            section = line;
        } else if section == "[lints]" && line.replace(' ', "") == "workspace=true" {
            return true;
        }
    }
    false
}

fn leftovers(text: &str) -> Vec<usize> {
    LEFTOVER_WORDS.iter().flat_map(|word| words(text, word).map(|place| line_of(text, place))).collect()
}

/// Parses the number from a file name of the form `NNNN-title.md`.
fn number_of(name: &str) -> Option<u32> {
    let (number, title) = name.strip_suffix(".md")?.split_once('-')?;
    (number.len() == 4 && !title.is_empty()).then(|| number.parse().ok()).flatten()
}

fn at_lines(
    file: &File,
    lines: impl IntoIterator<Item = usize>,
    what: &str,
    lint: &'static str,
) -> Vec<Violation> {
    lines.into_iter().map(|line| breach(&format!("{}:{line}", file.path), what, lint)).collect()
}

fn breach(path: &str, what: &str, lint: &'static str) -> Violation {
    Violation { path: path.to_owned(), what: what.to_owned(), lint }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paths(lint: Lint, files: &[(&str, &str)]) -> Vec<String> {
        lint(&Workspace::of_files(files)).into_iter().map(|breach| breach.path).collect()
    }

    #[test]
    fn good_files_pass() {
        let workspace = Workspace::of_files(&[
            ("io/kernel/src/sys.rs", "// SAFETY: the pointer lives\nlet x = unsafe { f(p) };\n"),
            (
                "core/model/src/lib.rs",
                "// unsafe is denied\nconst S: &str = \"unsafe {\";\n#![deny(unsafe_code)]\n",
            ),
            ("core/model/Cargo.toml", "[package]\n\n[lints]\nworkspace = true\n"),
            ("Cargo.toml", "[workspace]\n"),
            ("docs/decisions/0001-a.md", ""),
            ("docs/decisions/0002-b.md", ""),
        ]);
        assert_eq!(super::super::violations(&workspace), []);
    }

    #[test]
    fn unsafe_code_elsewhere_is_reported() {
        let code = "fn f() {\n    unsafe { g() }\n}\n";
        let files = [
            ("core/model/src/lib.rs", code),
            ("io/kernel/src/sys.rs", code),
            ("io/kernel/src/deep/src/sys.rs", code),
            ("io/kernel/tests/sys.rs", "unsafe impl Send for X {}"),
            ("core/model/src/sys.rs", code),
        ];
        assert_eq!(
            paths(unsafe_code_is_only_in_sys, &files),
            [
                "core/model/src/lib.rs:2",
                "io/kernel/src/deep/src/sys.rs:2",
                "io/kernel/tests/sys.rs:1",
                "core/model/src/sys.rs:2"
            ]
        );
    }

    #[test]
    fn a_crate_with_its_own_lints_is_reported() {
        let own = "[dependencies]\nworkspace = true\n[lints.rust]\nunsafe_code = \"allow\"\n";
        assert_eq!(
            paths(crates_take_the_lints_of_the_workspace, &[("io/a/Cargo.toml", own)]),
            ["io/a/Cargo.toml"]
        );
    }

    #[test]
    fn unfinished_work_markers_are_reported() {
        let words: Vec<String> =
            LEFTOVER_WORDS.iter().map(|word| format!("fn f() {{}}\n// {word}: finish\n")).collect();
        for text in &words {
            assert_eq!(paths(no_unfinished_work_markers, &[("a.rs", text)]), ["a.rs:2"], "{text}");
        }
        assert!(
            paths(
                no_unfinished_work_markers,
                &[("a.rs", "let todo = \"todo!\"; // todo!"), ("b.md", &words[0])]
            )
            .is_empty()
        );
    }

    #[test]
    fn missing_duplicate_and_unnumbered_decisions_are_reported() {
        let lint = decisions_are_numbered_without_gap;
        let (one, two, twin) =
            ("docs/decisions/0001-a.md", "docs/decisions/0002-b.md", "docs/decisions/0002-c.md");
        assert_eq!(paths(lint, &[(two, ""), (twin, "")]), [two]);
        assert_eq!(paths(lint, &[(one, ""), (two, ""), (twin, "")]), [twin]);
        assert_eq!(paths(lint, &[(one, ""), ("docs/decisions/notes.md", "")]), ["docs/decisions/notes.md"]);
    }
}

//! Checks that every link between pages, and every page that source code names, exists.

use std::fs;
use std::path::Path;
use std::process::Command;

use regex::Regex;

use crate::root;

/// Returns the lines of a page that are outside blocks of code.
fn prose(page: &str) -> String {
    page.split("```").step_by(2).collect()
}

/// Returns the anchors that GitHub generates for the headings of a page.
fn anchors(page: &str) -> Vec<String> {
    let anchor = |heading: &str| {
        let kept = heading.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
        kept.collect::<String>().trim().to_lowercase().replace(' ', "-")
    };
    prose(page).lines().filter(|line| line.starts_with('#')).map(anchor).collect()
}

/// Returns true if a link leads to a file and, if it names one, to a heading. `from` is the page that contains it.
fn exists(from: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { from.to_owned() } else { from.with_file_name(file) };
    let has_anchor = |page: String| anchors(&page).iter().any(|found| found == anchor);
    if anchor.is_empty() { target.exists() } else { fs::read_to_string(target).is_ok_and(has_anchor) }
}

#[test]
fn links_lead_to_pages_and_headings() {
    if !root().join(".git").exists() {
        return println!("SKIPPED: git lists the pages, and this directory is not a git checkout");
    }
    let link = Regex::new(r"\]\(([^):\s]+)\)").expect("a valid pattern");
    let mention = Regex::new(r"\b(docs/[a-z0-9/-]+\.md(#[a-z0-9_-]+)?)").expect("a valid pattern");
    let mut git = Command::new("git");
    git.args(["-c", "safe.directory=*", "ls-files", "*.md", "apps", "core", "deploy", "io"])
        .current_dir(root());
    let files = String::from_utf8(git.output().expect("git").stdout).expect("file names in UTF-8");
    let (mut count, mut broken) = (0, Vec::new());
    for file in files.lines() {
        let Ok(text) = fs::read_to_string(root().join(file)) else { continue };
        let (pattern, text, from) = match file.ends_with(".md") {
            true => (&link, prose(&text), root().join(file)),
            false => (&mention, text, root().join("README.md")),
        };
        for found in pattern.captures_iter(&text).filter_map(|captures| captures.get(1)) {
            count += 1;
            if !exists(&from, found.as_str()) {
                broken.push(format!("{file}: {}", found.as_str()));
            }
        }
    }
    assert!(count > 200, "only {count} links were found");
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn the_index_lists_every_page() {
    let index = fs::read_to_string(root().join("docs/README.md")).expect("the index");
    for (path, _) in crate::pages() {
        let Some(page) = path.strip_prefix("docs/") else { continue };
        let is_exempt = page == "README.md" || page.starts_with("decisions/");
        assert!(is_exempt || index.contains(&format!("]({page})")), "docs/README.md does not list {page}");
    }
}

#[test]
fn missing_pages_and_headings_are_detected() {
    assert_eq!(anchors("# A `b_c`: d, e\n```\n# no\n```\n## 1. F"), ["a-b_c-d-e", "1-f"]);
    let readme = root().join("README.md");
    assert!(exists(&readme, "#tartan") && exists(&readme, "docs/limits.md"));
    assert!(!exists(&readme, "#nothing") && !exists(&readme, "docs/nothing.md"));
}

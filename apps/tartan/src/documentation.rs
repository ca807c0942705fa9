//! Tests that every command and object in the documentation and in the help texts can be parsed.

use clap::error::ErrorKind;
use clap::{Command, CommandFactory};
use tartan_docs::{blocks, calls, pages};

use crate::args::Cli;
use crate::client::kubectl::Kubectl;
use crate::input::manifest::{self, ReadOptions};

/// Returns the `tartan` and `kubectl tartan` commands in a shell script, each as a list of words.
fn our_calls(text: &str) -> Vec<Vec<String>> {
    let is_ours = |words: &Vec<String>| words.get(1).is_some_and(|word| word == "tartan");
    calls("tartan", text).into_iter().chain(calls("kubectl", text).into_iter().filter(is_ours)).collect()
}

#[track_caller]
fn assert_parsed(place: &str, words: &[String]) {
    let parsed = match words.split_first() {
        Some((first, rest)) if first == "kubectl" => {
            Kubectl::add_flags(Cli::command()).try_get_matches_from(rest)
        }
        _ => Cli::command().try_get_matches_from(words),
    };
    let wrong = parsed
        .err()
        .filter(|error| !matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion));
    assert!(
        wrong.is_none(),
        "{place}: {words:?}: {}",
        wrong.map(|error| error.to_string()).unwrap_or_default()
    );
}

#[test]
fn commands_in_code_blocks_parse() {
    let mut count = 0;
    for block in blocks().iter().filter(|block| ["", "sh"].contains(&block.language.as_str())) {
        for words in our_calls(&block.text) {
            assert_parsed(&block.place, &words);
            count += 1;
        }
    }
    assert!(count > 50, "only {count} commands were found");
}

/// Commands in running text may omit required arguments, and may have upper-case placeholders.
#[test]
fn inline_commands_parse() {
    let is_placeholder =
        |word: &String| word.starts_with(|c: char| c == '[' || c.is_ascii_uppercase()) || word.contains('…');
    let mut count = 0;
    for (path, text) in pages() {
        // Drop the fenced blocks. In the remaining text, every second part between backticks is inline code.
        let blocks = text.split("```").step_by(2).collect::<String>();
        for span in blocks
            .split('`')
            .skip(1)
            .step_by(2)
            .filter(|span| span.trim_start_matches("kubectl ").starts_with("tartan "))
        {
            for words in our_calls(span) {
                let known = words.iter().position(is_placeholder).unwrap_or(words.len());
                let mut words: Vec<String> = words.into_iter().take(known).collect();
                // Drop a trailing flag whose value was a placeholder.
                while words.last().is_some_and(|word| word.starts_with('-') && word != "--") {
                    words.pop();
                }
                words.push("--help".into());
                assert_parsed(&path, &words);
                count += 1;
            }
        }
    }
    assert!(count > 50, "only {count} commands were found");
}

#[test]
fn help_examples_parse() {
    fn check(command: &Command) {
        let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
        for words in our_calls(&help) {
            assert_parsed(command.get_name(), &words);
        }
        command.get_subcommands().for_each(check);
    }
    check(&Cli::command());
}

#[test]
fn documented_objects_parse() {
    let mut count = 0;
    for block in blocks().iter().filter(|block| block.language == "yaml" && block.text.contains("kind:")) {
        // These are input for `tartan import`, which the test of their guide runs.
        if block.text.starts_with("apiVersion: metallb.io/") {
            continue;
        }
        let read = manifest::read(
            &block.place,
            &block.text,
            &ReadOptions { strict: true, ..ReadOptions::default() },
        );
        count += read.unwrap_or_else(|error| panic!("{error}")).objects.len();
    }
    assert!(count > 2, "only {count} objects were found");
}

/// Header to prepend when a page shows only a fragment of an object.
const NETWORK: &str = "apiVersion: tartan.dev/v1alpha1\nkind: ClusterNetwork\nmetadata: {name: default}\n";
const POLICY: &str =
    "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: a}\nspec:\n  podSelector: {}\n";

#[test]
fn documented_object_fragments_parse() {
    let mut count = 0;
    for block in blocks().iter().filter(|block| block.language == "yaml" && !block.text.contains("kind:")) {
        let head = match block.text.split([':', ' ']).find(|word| !word.is_empty()) {
            Some("spec") => NETWORK,
            Some("egress" | "ingress") => POLICY,
            // Compose services, Prometheus alerts and lists for `tartan policy test` have their own tests.
            Some("services" | "groups" | "-") => continue,
            other => panic!("{}: no test reads a block that begins with {other:?}", block.place),
        };
        let text = format!("{head}{}", block.text);
        let read =
            manifest::read(&block.place, &text, &ReadOptions { strict: true, ..ReadOptions::default() });
        count += read.unwrap_or_else(|error| panic!("{error}")).objects.len();
    }
    assert!(count > 2, "only {count} parts were found");
}

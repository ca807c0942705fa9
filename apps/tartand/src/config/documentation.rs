//! Tests that the reference lists every configuration key, and that every example in the documentation is valid.

use std::collections::BTreeSet;

use clap::CommandFactory;
use tartan_docs::{DocumentedKey, assert_generated, blocks, key_table, keys_named_by, root};

use super::{File, Flags};

#[test]
fn the_reference_has_every_key() {
    let unknown = toml::from_str::<File>("\"\" = 1").expect_err("an unknown key").to_string();
    let of_file: BTreeSet<String> = keys_named_by(&unknown).into_iter().collect();
    let flags = Flags::command();
    let keys = flags.get_arguments().filter(|flag| of_file.contains(flag.get_id().as_str())).map(|flag| {
        DocumentedKey { name: flag.get_id().to_string(), comment: flag.get_help().expect("help").to_string() }
    });
    let keys: Vec<DocumentedKey> = keys.collect();
    assert_eq!(keys.len(), of_file.len(), "a key of the file is no flag");
    assert_generated("docs/reference/configuration.md", "the flags of `tartand`", &key_table("key", &keys));
}

#[test]
fn documented_configurations_are_valid() {
    // The agent's configuration has no TOML tables. Examples with tables are for podman or containerd.
    let of_agent = |text: &str| !text.lines().any(|line| line.starts_with('['));
    let texts = blocks().into_iter().filter(|block| block.language == "toml" && of_agent(&block.text));
    let texts: Vec<(String, String)> = texts.map(|block| (block.place, block.text)).collect();
    assert!(texts.len() > 1, "{texts:?}");
    for (place, text) in texts {
        toml::from_str::<File>(&text).unwrap_or_else(|error| panic!("{place}: {error}"));
    }
}

/// Also parses each commented-out setting, one at a time, because a key may have several examples.
#[test]
fn the_packaged_example_is_valid() {
    let text = std::fs::read_to_string(root().join("deploy/tartand.toml")).expect("the file");
    toml::from_str::<File>(&text).expect("a configuration");
    for line in text.lines().filter_map(|line| line.strip_prefix("# ")).filter(|line| line.contains(" = ")) {
        toml::from_str::<File>(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    }
}

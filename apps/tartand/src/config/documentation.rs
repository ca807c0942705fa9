//! The reference has every key, and every configuration in the documentation is one.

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
fn configurations_are_right() {
    // Ours has no tables: others are podman's and containerd's.
    let of_agent = |text: &str| !text.lines().any(|line| line.starts_with('['));
    let texts = blocks().into_iter().filter(|block| block.language == "toml" && of_agent(&block.text));
    let texts: Vec<(String, String)> = texts.map(|block| (block.place, block.text)).collect();
    assert!(texts.len() > 1, "{texts:?}");
    for (place, text) in texts {
        toml::from_str::<File>(&text).unwrap_or_else(|error| panic!("{place}: {error}"));
    }
}

/// With every line that is commented out, but the second of a key.
#[test]
fn the_packages_example_is_right() {
    let text = std::fs::read_to_string(root().join("deploy/tartand.toml")).expect("the file");
    toml::from_str::<File>(&text).expect("a configuration");
    for line in text.lines().filter_map(|line| line.strip_prefix("# ")).filter(|line| line.contains(" = ")) {
        toml::from_str::<File>(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    }
}

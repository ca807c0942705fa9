//! A seeded property test: a misspelled key in any example object is an error with its line, or changes nothing.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use proptest::prelude::*;
use serde_json::Value;
use tartan_objects::object::{self, Object, ObjectKind};

use crate::input::manifest::{self, ReadOptions};

/// Objects with the keys that the other examples lack.
const MORE: &str = include_str!("examples.yaml");
/// The keys whose values are maps with keys of the user's choice.
const FREE_FORM: [&str; 6] =
    ["annotations", "labels", "labelsToApply", "matchLabels", "selector", "managedFields"];

/// Returns the valid objects of the manual, of the sample manifests and of [`MORE`].
fn examples() -> Vec<Value> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut texts = vec![MORE.to_owned()];
    texts.extend(tartan_docs::blocks().into_iter().filter(|it| it.language == "yaml").map(|it| it.text));
    for folder in ["tests/manifests", "../../docs/examples/tiers"] {
        let files = fs::read_dir(root.join(folder)).unwrap();
        texts.extend(files.filter_map(|file| fs::read_to_string(file.unwrap().path()).ok()));
    }
    let mut examples = Vec::new();
    for text in &texts {
        for document in object::documents(text) {
            let value: Value = object::from_yaml(document.text).unwrap_or_default();
            if value.get("apiVersion").is_some() && read(&value).is_ok_and(|objects| !objects.is_empty()) {
                examples.push(value);
            } else {
                assert_ne!(text, MORE, "{:?}", read(&value));
            }
        }
    }
    examples
}

/// Reads an object as a file in a folder, where the most documents are skipped.
fn read(object: &Value) -> Result<Vec<Object>, String> {
    let how = ReadOptions { in_folder: true, ..ReadOptions::default() };
    let objects = manifest::read("a.yaml", &format!("{object:#}"), &how)?.objects;
    Ok(objects.into_iter().map(|object| object.from_source(None)).collect())
}

/// Returns the JSON pointer of each map with each of its keys.
fn keys(value: &Value, pointer: &str, found: &mut Vec<(String, String)>) {
    for (index, item) in value.as_array().into_iter().flatten().enumerate() {
        keys(item, &format!("{pointer}/{index}"), found);
    }
    for (key, inner) in value.as_object().into_iter().flatten() {
        found.push((pointer.to_owned(), key.clone()));
        if !FREE_FORM.contains(&key.as_str()) || inner.get("matchLabels").is_some() {
            keys(inner, &format!("{pointer}/{key}"), found);
        }
    }
}

fn misspell(key: &str, seed: usize) -> String {
    let mut letters: Vec<char> = key.chars().collect();
    let at = seed / 5 % letters.len();
    match seed % 5 {
        0 => drop(letters.remove(at)),
        1 => letters.insert(at, letters[at]),
        2 => letters.swap(at, at.saturating_sub(1)),
        3 => letters[at] = 'q',
        _ => letters = key.to_ascii_uppercase().chars().collect(),
    }
    String::from_iter(letters)
}

#[test]
fn examples_cover_every_kind() {
    let kinds = BTreeSet::from_iter(examples().iter().flat_map(|it| read(it).unwrap()).map(|it| it.kind()));
    assert_eq!(Vec::from_iter(ObjectKind::ALL.into_iter().filter(|kind| !kinds.contains(kind))), []);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2, rng_seed: prop::test_runner::RngSeed::Fixed(1), max_shrink_iters: 0, ..ProptestConfig::default() })]

    #[test]
    fn a_misspelled_key_is_an_error_or_changes_nothing(seed in 0..1_usize << 32) {
        let mut silent = BTreeSet::new();
        for (number, example) in examples().iter().enumerate() {
            let (meaning, mut places) = (read(example), Vec::new());
            keys(example, "", &mut places);
            // The items of a long list repeat their keys.
            let mut shapes = BTreeSet::new();
            places.retain(|(pointer, key)| shapes.insert((pointer.replace(char::is_numeric, ""), key.clone())));
            for (index, (pointer, key)) in places.iter().enumerate() {
                let typo = misspell(key, seed + 7 * number + 13 * index);
                let mut edited = example.clone();
                let map = edited.pointer_mut(pointer).and_then(Value::as_object_mut).unwrap();
                // A typo that gives another valid key cannot be recognized.
                if map.contains_key(&typo) || ["clusterIP", "targetRef"].contains(&typo.as_str()) {
                    continue;
                }
                let value = map.remove(key).unwrap();
                map.insert(typo.clone(), value);
                let result = read(&edited);
                let has_line = |error: &String| error.strip_prefix("a.yaml:").is_some_and(|it| it.starts_with(char::is_numeric));
                if !result.as_ref().is_err_and(has_line) && result != meaning {
                    silent.insert(format!("{} {pointer}/{typo}: {:?}", example["kind"], result.err()));
                }
            }
        }
        prop_assert!(silent.is_empty(), "{silent:#?}");
    }
}

#[test]
fn the_error_has_the_line_of_the_key() {
    let text =
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata:\n  name: deny\n  namepsace: shop\n";
    let error = manifest::read("a.yaml", text, &ReadOptions::default()).unwrap_err();
    assert_eq!(error, "a.yaml:5: unknown key \"namepsace\" in metadata; did you mean namespace?");
}

//! Reads the manifest files that the user supplies. All files are read and checked before anything is sent to the agent.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, IsTerminal, Read};
use std::path::{Path, PathBuf};

use tartan_objects::object::Object;
use thiserror::Error;

use crate::input::manifest::{self, Manifest, ReadOptions, Surveyed};
use crate::input::workload;
use crate::output::say;

/// Maximum size of an input file: 32 MiB. Tartan's objects often share a file with much larger objects.
const MAX_FILE: usize = 32 << 20;

/// An error in the input files, with one line for each invalid file.
#[derive(Debug, Error)]
pub(crate) enum BadInput {
    /// Errors in objects that would have been sent to the agent.
    #[error("{}\nnothing was sent to the agent; correct this and try again", .0.join("\n"))]
    Objects(Vec<String>),
    /// Errors in files that are only read locally.
    #[error("{0}")]
    File(String),
}

/// Returns every object in these files and directories. A directory's files are read in name order, without subdirectories.
/// Unless `how.strict` is set, objects that are not for Tartan are skipped and reported on standard error.
///
/// # Errors
/// Fails if any file is invalid. The error covers all invalid files.
pub(crate) fn read(paths: &[PathBuf], how: &ReadOptions) -> Result<Vec<Object>, BadInput> {
    read_all(paths, how).map(|all| all.objects).map_err(BadInput::Objects)
}

/// Returns every object in these files and directories, for commands that run without an agent. Each workload is read as one
/// pod.
///
/// # Errors
/// Fails if any file is invalid. The error covers all invalid files.
pub(crate) fn read_offline(paths: &[PathBuf]) -> Result<Manifest, BadInput> {
    let how = ReadOptions { as_pods: true, ..ReadOptions::default() };
    read_all(paths, &how).map_err(|wrong| BadInput::File(wrong.join("\n")))
}

/// Reads files as [`read_offline`] does, and also keeps every document as written, including those that are not for Tartan.
///
/// # Errors
/// Fails if any file is invalid. The error covers all invalid files.
pub(crate) fn read_with_documents(paths: &[PathBuf]) -> Result<Manifest, BadInput> {
    let how = ReadOptions { as_pods: true, keeps_documents: true, ..ReadOptions::default() };
    read_all(paths, &how).map_err(|wrong| BadInput::File(wrong.join("\n")))
}

/// Returns every object in a file or folder, of whatever kind, including those that `apply` would reject.
///
/// # Errors
/// Fails if a file cannot be read, or is not YAML or JSON.
pub(crate) fn survey(path: &Path) -> Result<Vec<Surveyed>, BadInput> {
    let how = ReadOptions { surveys: true, in_folder: path.is_dir(), ..ReadOptions::default() };
    let mut all = Vec::new();
    for file in sources(path) {
        all.extend(file.and_then(|file| parse(&file, &how)).map_err(BadInput::File)?.1.surveyed);
    }
    Ok(all)
}

fn read_all(paths: &[PathBuf], how: &ReadOptions) -> Result<Manifest, Vec<String>> {
    let (mut all, mut wrong) = (Manifest::default(), Vec::new());
    for path in paths {
        let (mut found, mut others) = (0, Vec::new());
        let is_folder = path != Path::new("-") && path.is_dir();
        let how = &ReadOptions { in_folder: is_folder, ..how.clone() };
        for file in sources(path) {
            match file.and_then(|file| parse(&file, how)) {
                Ok((name, manifest)) => {
                    let count =
                        (manifest.objects.len() + manifest.routes.len()).max(manifest.documents.len());
                    found += count;
                    if !manifest.skipped.is_empty() {
                        let kinds = manifest::counted(&manifest.skipped);
                        let but = if how.keeps_documents { ", except for service mesh settings" } else { "" };
                        others.push(format!("{name}: skipped {kinds}{but}"));
                    }
                    // A file with only other programs' objects is an error, unless it was found in a directory. An empty list
                    // is not an error: it may be the result of a cluster query that matched nothing.
                    if count == 0 && !manifest.skipped.is_empty() && !is_folder {
                        wrong.push(manifest.nothing_in(&name));
                    }
                    if count == 0 && manifest.skipped.is_empty() {
                        let why = if manifest.has_list {
                            "the list is empty"
                        } else {
                            "the file contains no objects"
                        };
                        say(format_args!("{name}: {why}"));
                    }
                    for warning in &manifest.warnings {
                        say(format_args!("warning: {warning}"));
                    }
                    for (kind, count) in manifest.skipped {
                        *all.skipped.entry(kind).or_default() += count;
                    }
                    all.objects.extend(manifest.objects);
                    all.routes.extend(manifest.routes);
                    all.documents.extend(manifest.documents);
                }
                Err(reason) => wrong.push(reason),
            }
        }
        for folder in subfolders(path).unwrap_or_default() {
            others.push(format!("{}: skipped this subdirectory", folder.display()));
        }
        if is_folder && found == 0 && wrong.is_empty() {
            wrong.push(format!("{}: no objects of a kind that Tartan uses", path.display()));
        }
        for line in others.iter().filter(|_| found > 0) {
            say(format_args!("{line}"));
        }
    }
    wrong.extend(duplicates(&all.objects, how));
    if how.as_pods {
        workload::separate_namesakes(&mut all.objects);
    }
    if wrong.is_empty() { Ok(all) } else { Err(wrong) }
}

/// Returns an error for each object that would replace a different one of the same name.
fn duplicates(objects: &[Object], how: &ReadOptions) -> Vec<String> {
    let place = |object: &Object| object.source().map(|source| format!("{source}: ")).unwrap_or_default();
    let (mut seen, mut errors) = (BTreeMap::new(), Vec::new());
    for object in objects {
        // Workloads of several kinds can have one name, and a machine can have Kubernetes' Node and Calico's.
        if how.as_pods && matches!(object, Object::Pod(_) | Object::Node(_)) {
            continue;
        }
        if let Some(earlier) = seen.insert(object.key(), object)
            && !earlier.eq_ignoring_source(object)
        {
            let earlier = earlier.source().map_or("an earlier place".into(), ToString::to_string);
            let (place, kind, name) = (place(object), object.kind(), object.name());
            errors.push(format!(
                "{place}{kind} {name} differs from the one at {earlier}; rename or remove one of them"
            ));
        }
    }
    errors
}

fn parse(path: &Path, how: &ReadOptions) -> Result<(String, Manifest), String> {
    let (name, text) = text(path)?;
    let manifest = manifest::read(&name, &text, how)?;
    Ok((name, manifest))
}

/// Expands a path to a list of files: the path itself, or the YAML and JSON files in a directory.
fn sources(path: &Path) -> Vec<Result<PathBuf, String>> {
    if path == Path::new("-") || !path.is_dir() {
        return vec![Ok(path.into())];
    }
    match in_folder(path) {
        Ok(files) if files.is_empty() => {
            vec![Err(format!("{}: the directory has no .yaml, .yml or .json file", path.display()))]
        }
        Ok(files) => files.into_iter().map(Ok).collect(),
        Err(error) => vec![Err(format!("{}: cannot be read: {error}", path.display()))],
    }
}

fn in_folder(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(folder)?.collect::<io::Result<Vec<_>>>()?;
    let wanted = |path: &PathBuf| {
        let end = path.extension().unwrap_or_default();
        ["yaml", "yml", "json"].iter().any(|known| end.eq_ignore_ascii_case(known)) && !path.is_dir()
    };
    let mut files: Vec<PathBuf> = entries.iter().map(fs::DirEntry::path).filter(wanted).collect();
    files.sort();
    Ok(files)
}

/// Returns a directory's subdirectories, except hidden ones and symbolic links.
fn subfolders(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() && !entry.file_name().as_encoded_bytes().starts_with(b".") {
            found.push(entry.path());
        }
    }
    found.sort();
    Ok(found)
}

/// Returns the contents of the manifests in all subdirectories of a path, which commands do not read, by relative path.
///
/// # Errors
/// Fails if a directory or file cannot be read.
pub(crate) fn nested(path: &Path) -> io::Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut folders = if path.is_dir() { subfolders(path)? } else { Vec::new() };
    let mut found = BTreeMap::new();
    while let Some(folder) = folders.pop() {
        folders.extend(subfolders(&folder)?);
        for file in in_folder(&folder)? {
            found.insert(file.strip_prefix(path).unwrap_or(&file).to_owned(), fs::read(&file)?);
        }
    }
    Ok(found)
}

/// Reads a file in UTF-8 or UTF-16, or standard input for `-`. Returns the name to use in messages, and the text.
pub(crate) fn text(path: &Path) -> Result<(String, String), String> {
    let limit = MAX_FILE as u64 + 1;
    let mut bytes = Vec::new();
    let (name, read) = if path == Path::new("-") {
        if io::stdin().is_terminal() {
            say(format_args!("reading standard input; end it with Ctrl-D"));
        }
        ("standard input".to_string(), io::stdin().lock().take(limit).read_to_end(&mut bytes))
    } else {
        let read = File::open(path).and_then(|file| file.take(limit).read_to_end(&mut bytes));
        (path.display().to_string(), read)
    };
    read.map_err(|error| format!("{name}: cannot be read: {error}"))?;
    if bytes.len() > MAX_FILE {
        return Err(format!("{name}: the input is larger than {} MiB", MAX_FILE >> 20));
    }
    match decode(bytes) {
        // A lone carriage return also ends a line (YAML 1.2.2, section 5.4).
        Ok(text) if !text.contains('\n') => Ok((name, text.replace('\r', "\n"))),
        Ok(text) => Ok((name, text)),
        Err(Some(line)) => Err(format!("{name}:{line}: invalid UTF-8")),
        Err(None) => Err(format!("{name}: invalid UTF-16")),
    }
}

/// Decodes UTF-8 or UTF-16, and removes the byte-order mark (YAML 1.2.2, section 5.2). On failure, returns the number of the
/// invalid line, or `None` for UTF-16.
fn decode(bytes: Vec<u8>) -> Result<String, Option<usize>> {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let (pairs, rest) = bytes.as_chunks();
        let units = pairs.iter().map(|pair| unit(*pair));
        let text: Result<String, _> = char::decode_utf16(units).collect();
        text.ok().filter(|_| rest.is_empty()).ok_or(None)
    };
    match bytes.as_slice() {
        [0xff, 0xfe, text @ ..] => utf16(text, u16::from_le_bytes),
        [0xfe, 0xff, text @ ..] => utf16(text, u16::from_be_bytes),
        // Without a byte-order mark, the first characters are assumed to be ASCII, so their zero bytes reveal the encoding.
        [first, 0, _, 0, ..] if *first != 0 => utf16(&bytes, u16::from_le_bytes),
        [0, first, 0, _, ..] if *first != 0 => utf16(&bytes, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, text @ ..] => utf8(text.to_vec()),
        _ => utf8(bytes),
    }
}

fn utf8(bytes: Vec<u8>) -> Result<String, Option<usize>> {
    String::from_utf8(bytes).map_err(|error| {
        let valid = error.as_bytes().iter().take(error.utf8_error().valid_up_to());
        Some(valid.filter(|byte| **byte == b'\n').count() + 1)
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;
    use serde_json::{Map, Value};

    use super::*;

    /// The objects that Kubernetes reads from a sample in `tests/manifests`, and the kinds that are skipped.
    #[derive(Deserialize)]
    struct Expected {
        objects: Vec<Value>,
        skipped: BTreeMap<String, usize>,
    }

    /// Normalizes an object for comparison: removes annotations, empty maps, and the defaults that an API server adds.
    fn normalized(mut object: Value) -> Value {
        let is_empty = |value: &Value| value.as_object().is_some_and(Map::is_empty);
        if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
            metadata.remove("annotations");
            if let Some(labels) = metadata.get_mut("labels").and_then(Value::as_object_mut) {
                labels.remove("kubernetes.io/metadata.name");
            }
            metadata.retain(|_, value| !is_empty(value));
        }
        if object["kind"] == "Pod"
            && let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut)
        {
            spec.retain(|key, value| key != "serviceAccountName" || value != "default");
        }
        if let Some(object) = object.as_object_mut() {
            object.retain(|_, value| !is_empty(value));
        }
        // A range of one port is equivalent to that port.
        for direction in ["ingress", "egress"] {
            let rules = object.pointer_mut(&format!("/spec/{direction}")).and_then(Value::as_array_mut);
            let ports =
                |rule: &mut Value| rule.get_mut("ports").and_then(Value::as_array_mut).map(std::mem::take);
            for rule in rules.into_iter().flatten() {
                if let Some(mut ports) = ports(rule) {
                    for port in ports.iter_mut().filter_map(Value::as_object_mut) {
                        if port.get("endPort") == port.get("port") {
                            port.remove("endPort");
                        }
                    }
                    rule["ports"] = ports.into();
                }
            }
        }
        object
    }

    #[test]
    fn manifests_are_parsed_as_kubernetes_parses_them() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/manifests");
        let mut files: Vec<PathBuf> =
            fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect();
        files.retain(|path| !path.to_string_lossy().ends_with(".expected.json"));
        files.sort();
        assert!(files.len() >= 60, "{}", files.len());
        let mut wrong = Vec::new();
        for path in files {
            let expected = fs::read_to_string(path.with_extension("expected.json")).unwrap();
            let expected: Expected = serde_json::from_str(&expected).unwrap();
            let wanted: Vec<Value> = expected.objects.into_iter().map(normalized).collect();
            let name = path.file_name().unwrap().display();
            match parse(&path, &ReadOptions::default()) {
                Ok((_, manifest)) => {
                    let found = manifest.objects.iter().map(|object| serde_json::to_value(object).unwrap());
                    let found: Vec<Value> = found.map(normalized).collect();
                    if found != wanted || manifest.skipped != expected.skipped {
                        wrong.push(format!(
                            "{name}: {} and {:?}\n  not {} and {:?}",
                            Value::from(found),
                            manifest.skipped,
                            Value::from(wanted),
                            expected.skipped
                        ));
                    }
                }
                Err(reason) => wrong.push(format!("{name}: refused: {reason}")),
            }
        }
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    }

    #[test]
    fn text_is_read_in_every_encoding_that_editors_write() {
        let text = "kind: X # ä\r\n";
        let utf16 = |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
        let (little, big) = (utf16(u16::to_le_bytes), utf16(u16::to_be_bytes));
        for bytes in [
            text.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", text.as_bytes()].concat(),
            [b"\xff\xfe", little.as_slice()].concat(),
            [b"\xfe\xff", big.as_slice()].concat(),
            little,
            big,
        ] {
            assert_eq!(decode(bytes).as_deref(), Ok(text));
        }
        assert_eq!(decode(b"a\n\xe4".to_vec()), Err(Some(2)), "a legacy code page");
        assert_eq!(decode(b"\xff\xfea\0b".to_vec()), Err(None), "truncated UTF-16");
    }
}

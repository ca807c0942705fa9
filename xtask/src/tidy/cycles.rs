//! Lint against import cycles between the files of a crate.
//!
//! A file imports another file if it uses a path to an item in that file. Re-exports are followed to the file that defines the
//! item. Names exported by the crate root are an exception: any file may use them. Test modules are ignored.

use std::collections::{BTreeMap, BTreeSet};

use super::code::{code_only, words};
use super::workspace::{Lint, Violation, Workspace};

pub(crate) const LINTS: &[Lint] = &[import_cycles_are_small];

const CRATES: [&str; 2] = ["apps/tartan/src/", "core/decide/src/"];
/// Maximum number of files in an import cycle. Small cycles are allowed, because a module and its submodules may need each
/// other.
const MAX_FILES: usize = 3;

/// The segments of a Rust path. A module's path is relative to the crate root.
type Path = Vec<String>;

fn import_cycles_are_small(workspace: &Workspace) -> Vec<Violation> {
    let mut violations = Vec::new();
    for folder in CRATES {
        let files = workspace.files.iter().filter_map(|file| {
            let name = file.path.strip_prefix(folder)?.strip_suffix(".rs")?.trim_end_matches("/mod");
            let code = code_only(file.text.split("\nmod tests {").next()?);
            (!["lib", "main"].contains(&name)).then(|| (name.split('/').map(String::from).collect(), code))
        });
        for cycle in cycles(&imports(&files.collect())).into_iter().filter(|cycle| cycle.len() > MAX_FILES) {
            let what = format!(
                "these {} files import each other: {}",
                cycle.len(),
                Vec::from_iter(cycle).join(", ")
            );
            violations.push(Violation {
                path: folder.trim_end_matches('/').into(),
                what,
                lint: "import cycles are small",
            });
        }
    }
    violations
}

/// Returns the modules that each module imports.
fn imports(modules: &BTreeMap<Path, String>) -> BTreeMap<String, BTreeSet<String>> {
    let mut exports: BTreeMap<Path, Path> = BTreeMap::new();
    let mut used: Vec<(&Path, Path)> = Vec::new();
    for (module, code) in modules {
        let children =
            modules.keys().filter_map(|other| other.split_last().filter(|(_, parent)| parent == module));
        for start in children.map(|(child, _)| child.as_str()).chain(["crate", "super"]) {
            for (before, after) in words(code, start).map(|place| code.split_at(place)) {
                let is_export =
                    ["pub use ", "pub(crate) use ", "pub(super) use "].iter().any(|it| before.ends_with(it));
                let paths = expand(&mut after.chars().peekable()).into_iter().filter(|path| path.len() > 1);
                for path in paths.filter(|_| !before.ends_with("::")).map(|path| absolute(module, path)) {
                    // Record private imports as exports too, because child modules can use them.
                    if let Some(name) = path.last().filter(|_| before.ends_with("use ")) {
                        exports
                            .insert([module.as_slice(), std::slice::from_ref(name)].concat(), path.clone());
                    }
                    used.extend((!is_export).then_some((module, path)));
                }
            }
        }
    }
    let mut imports: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (module, path) in &used {
        let prefixes = |path: &Path| {
            Vec::from_iter((1..=path.len()).rev().filter_map(|end| Some(path.get(..end)?.to_vec())))
        };
        let path = prefixes(path).iter().find_map(|prefix| exports.get(prefix)).unwrap_or(path);
        let target = prefixes(path).into_iter().find(|prefix| modules.contains_key(prefix));
        imports.entry(module.join("/")).or_default().extend(target.map(|target| target.join("/")));
    }
    imports
}

/// Parses one path, or a `use` tree such as `a::{b, c::d}`, and returns all paths that it contains.
fn expand(text: &mut std::iter::Peekable<std::str::Chars<'_>>) -> Vec<Path> {
    while text.next_if(|c| c.is_whitespace()).is_some() {}
    if text.next_if_eq(&'{').is_some() {
        let mut paths = expand(text);
        while text.find(|c| matches!(c, ',' | '}')) == Some(',') {
            paths.extend(expand(text));
        }
        return paths;
    }
    let name: String = std::iter::from_fn(|| text.next_if(|c| c.is_alphanumeric() || *c == '_')).collect();
    if name.is_empty() {
        return Vec::new();
    }
    let has_more = text.next_if_eq(&':').and_then(|_| text.next_if_eq(&':')).is_some();
    let rests =
        has_more.then(|| expand(text)).filter(|rests| !rests.is_empty()).unwrap_or_else(|| vec![Vec::new()]);
    rests.into_iter().map(|rest| [vec![name.clone()], rest].concat()).collect()
}

/// Resolves `crate`, `super` and `self` in a path that is used in `module`.
fn absolute(module: &Path, path: Path) -> Path {
    path.into_iter().fold(module.clone(), |mut resolved, segment| {
        match segment.as_str() {
            "crate" => resolved.clear(),
            "super" => drop(resolved.pop()),
            "self" => {}
            _ => resolved.push(segment),
        }
        resolved
    })
}

/// Returns the import cycles: the groups of modules that all import each other, directly or indirectly.
fn cycles(imports: &BTreeMap<String, BTreeSet<String>>) -> BTreeSet<BTreeSet<&str>> {
    let reachable = |start: &String| {
        let (mut seen, mut next) = (BTreeSet::new(), vec![start.clone()]);
        while let Some(module) = next.pop() {
            next.extend(
                imports
                    .get(&module)
                    .into_iter()
                    .flatten()
                    .filter(|other| seen.insert(other.as_str()))
                    .cloned(),
            );
        }
        seen
    };
    let reaches: BTreeMap<&str, BTreeSet<&str>> =
        imports.keys().map(|module| (module.as_str(), reachable(module))).collect();
    let leads_back = |from: &str, to: &str| reaches.get(from).is_some_and(|all| all.contains(to));
    reaches
        .iter()
        .map(|(module, all)| all.iter().copied().filter(|other| leads_back(other, module)).collect())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reported(last: &str) -> Vec<String> {
        let files = [
            ("a.rs", "use crate::{World, b::{self, X as Y}};"),
            ("b.rs", "mod inner;\npub(crate) use inner::X;"),
            ("b/inner.rs", "fn f() { super::super::c::g() }"),
            ("c.rs", "mod d;\nfn g() { d::h() }"),
            ("c/d.rs", last),
        ];
        let files = files.map(|(path, text)| (format!("{}{path}", CRATES[0]), text));
        let files = files.each_ref().map(|(path, text)| (path.as_str(), *text));
        import_cycles_are_small(&Workspace::of_files(&files)).into_iter().map(|breach| breach.what).collect()
    }

    #[test]
    fn cycle_of_four_files_is_reported_and_one_of_three_is_not() {
        assert_eq!(reported("use crate::a::Z;"), ["these 4 files import each other: a, b/inner, c, c/d"]);
        assert_eq!(reported("use crate::b::X;"), [""; 0]);
        assert_eq!(reported("// crate::a\nmod tests {\nuse crate::a::Z;"), [""; 0]);
    }
}

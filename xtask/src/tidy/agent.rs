//! Lints for the agent's structure: each component owns its state, and only the event loop connects components.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::code::{code_only, line_of, words};
use super::workspace::{File, Lint, Violation, Workspace};

/// All lints in this file.
pub(crate) const LINTS: &[Lint] = &[components_do_not_take_the_agent, components_have_no_import_cycle];

const SOURCES: &str = "apps/tartand/src/";
/// The file that defines `struct Agent`.
const AGENT: &str = "apps/tartand/src/agent.rs";
/// The crate roots, `lib.rs` and `main.rs`, which belong to no component.
const ROOTS: [&str; 2] = ["lib", "main"];

/// A map from each component's name to the components that it imports.
type Uses<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

fn components_do_not_take_the_agent(workspace: &Workspace) -> Vec<Violation> {
    let in_file = |file: &File| {
        let code = code_only(&file.text);
        let breach = |place: usize| {
            let what = if is_borrowed_mutably(&code, place) {
                "takes `&mut Agent`; pass the components that it needs"
            } else if is_implemented(&code, place) {
                "adds methods to Agent; give them to a component"
            } else {
                return None;
            };
            let path = format!("{}:{}", file.path, line_of(&code, place));
            Some(Violation { path, what: what.into(), lint: "only agent.rs has &mut Agent" })
        };
        words(&code, "Agent").filter_map(breach).collect::<Vec<_>>()
    };
    sources(workspace).filter(|file| file.path != AGENT).flat_map(in_file).collect()
}

/// Returns true if the type name at byte offset `place` follows `mut`. The name may have a path prefix.
fn is_borrowed_mutably(code: &str, place: usize) -> bool {
    let before = code.split_at(place).0;
    let is_path = |c: char| c.is_alphanumeric() || c == '_' || c == ':';
    let before = if before.ends_with(':') { before.trim_end_matches(is_path) } else { before };
    before.trim_end().strip_suffix("mut").is_some_and(|rest| !rest.ends_with(is_path))
}

/// Returns true if the type name at byte offset `place` is in the header of an `impl` block, whose methods could take `&mut
/// self`.
fn is_implemented(code: &str, place: usize) -> bool {
    let before = code.split_at(place).0;
    let header = before.rsplit(['{', '}', ';']).next().unwrap_or_default();
    header.lines().any(|line| line.starts_with("impl ") || line.starts_with("impl<"))
}

fn components_have_no_import_cycle(workspace: &Workspace) -> Vec<Violation> {
    let code: Vec<(&str, String)> =
        sources(workspace).filter_map(|file| Some((component(file)?, code_only(&file.text)))).collect();
    let names: BTreeSet<&str> = code.iter().map(|(name, _)| *name).collect();
    let mut uses = Uses::new();
    for (name, code) in &code {
        let paths = paths(code);
        uses.entry(*name)
            .or_default()
            .extend(names.iter().filter(|other| *other != name && paths.contains(**other)));
    }
    let mut circles: Vec<Vec<&str>> = Vec::new();
    for &name in &names {
        if !circles.iter().any(|circle| circle.contains(&name)) {
            circles.extend(shortest_cycle(&uses, name));
        }
    }
    let breach = |circle: Vec<&str>| Violation {
        path: SOURCES.trim_end_matches('/').into(),
        what: format!("components import each other: {}", circle.join(" -> ")),
        lint: "no cycle between components",
    };
    circles.into_iter().map(breach).collect()
}

/// Returns a file's component: the name of its top-level directory or file under `src/`.
fn component(file: &File) -> Option<&str> {
    let path = file.path.strip_prefix(SOURCES)?;
    let name = path.split('/').next()?.trim_end_matches(".rs");
    (!ROOTS.contains(&name)).then_some(name)
}

/// Returns the first segment after `crate::` of every path in the code, including groups such as `crate::{a::X, b}`.
fn paths(code: &str) -> BTreeSet<&str> {
    let mut found = BTreeSet::new();
    for place in words(code, "crate") {
        let Some(path) = code.split_at(place).1.strip_prefix("crate::") else { continue };
        match path.strip_prefix('{') {
            Some(group) => found.extend(first_names(group)),
            None => found.extend(path.split(|c: char| !c.is_alphanumeric() && c != '_').next()),
        }
    }
    found
}

/// Returns the first segment of each path in a `use` group. `group` starts after the opening brace.
fn first_names(group: &str) -> Vec<&str> {
    let (mut depth, mut begin, mut found) = (0_u32, 0, Vec::new());
    for (place, c) in group.char_indices() {
        match c {
            '{' => depth += 1,
            '}' | ',' if depth == 0 => {
                let path = group.get(begin..place).unwrap_or_default().trim();
                found.extend(path.split([':', ' ']).next());
                begin = place + 1;
                if c == '}' {
                    break;
                }
            }
            '}' => depth -= 1,
            _ => {}
        }
    }
    found
}

/// Returns the shortest import cycle through the component `start`. The list begins and ends with `start`.
fn shortest_cycle<'a>(uses: &Uses<'a>, start: &'a str) -> Option<Vec<&'a str>> {
    let mut seen = BTreeSet::new();
    let mut ways = VecDeque::from([vec![start]]);
    while let Some(way) = ways.pop_front() {
        for next in way.last().and_then(|last| uses.get(last)).into_iter().flatten() {
            let longer = [way.as_slice(), &[*next]].concat();
            if *next == start {
                return Some(longer);
            }
            if seen.insert(*next) {
                ways.push_back(longer);
            }
        }
    }
    None
}

fn sources(workspace: &Workspace) -> impl Iterator<Item = &File> {
    workspace.files.iter().filter(|file| file.path.starts_with(SOURCES) && file.path.ends_with(".rs"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reported(lint: Lint, files: &[(&str, &str)]) -> Vec<String> {
        let files: Vec<(String, &str)> =
            files.iter().map(|(path, text)| (format!("{SOURCES}{path}"), *text)).collect();
        let files: Vec<(&str, &str)> = files.iter().map(|(path, text)| (path.as_str(), *text)).collect();
        lint(&Workspace::of_files(&files))
            .iter()
            .map(|breach| format!("{}: {}", breach.path, breach.what))
            .collect()
    }

    #[test]
    fn a_component_that_takes_the_agent_is_reported() {
        let files = [
            ("agent.rs", "fn f(agent: &mut Agent) {}"),
            ("main.rs", "// &mut Agent\nlet mut agent = Agent::new(&Agent);"),
            ("pods/mod.rs", "fn f(a: &mut AgentId) {}\nfn g(a: &'a mut Agent<K>) {}"),
            ("kernel.rs", "fn f(\n    a: &mut crate::agent::Agent,\n) {}"),
            ("agent/leave.rs", "use super::X;\nimpl<K: X> Agent<K> {\n    fn f(&mut self) {}\n}"),
            ("query.rs", "impl X {\n    fn f(a: &Agent) {}\n}"),
        ];
        let reported = reported(components_do_not_take_the_agent, &files);
        let places: Vec<&str> = reported.iter().filter_map(|line| line.split(": ").next()).collect();
        let expected = ["pods/mod.rs:2", "kernel.rs:2", "agent/leave.rs:2"];
        assert_eq!(places, expected.map(|place| format!("{SOURCES}{place}")));
    }

    #[test]
    fn a_cycle_is_reported_once_with_its_components() {
        let files = [
            ("a.rs", "use crate::{b::{X, d}, e as f};"),
            ("b/mod.rs", "// crate::a"),
            ("b/deep.rs", "fn f() { crate::c::g() }"),
            ("c.rs", "use crate::a::Y;\nuse crate::c::Z;"),
            ("d.rs", "use crate::a;"),
            ("e.rs", "use other::a;"),
            ("lib.rs", "use crate::a;"),
        ];
        assert_eq!(
            reported(components_have_no_import_cycle, &files),
            ["apps/tartand/src: components import each other: a -> b -> c -> a"]
        );
    }
}

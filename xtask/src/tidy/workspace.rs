//! An in-memory model of the workspace: its packages, their dependencies, and the text of every file.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

/// The input of every lint: the dependency graph and the files.
#[derive(Debug, Default)]
pub(crate) struct Workspace {
    pub(crate) packages: Vec<Package>,
    pub(crate) edges: Vec<Edge>,
    pub(crate) files: Vec<File>,
}

/// A package in the resolved dependency graph: a workspace member or an external crate.
#[derive(Debug)]
pub(crate) struct Package {
    pub(crate) name: String,
    /// The directory of a workspace member, relative to the root, such as `core/model`. `None` for an external crate.
    pub(crate) folder: Option<String>,
}

/// A dependency of the package `from` on the package `to`. Both are indexes into [`Workspace::packages`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Edge {
    pub(crate) from: usize,
    pub(crate) to: usize,
    /// True for a dev-dependency, which only tests and examples need.
    pub(crate) dev: bool,
}

/// A project file: either tracked by git, or untracked and not ignored.
#[derive(Debug)]
pub(crate) struct File {
    /// The path relative to the workspace root, with `/` as the separator.
    pub(crate) path: String,
    pub(crate) text: String,
}

/// A lint violation: its location, its description, and the name of the lint.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Violation {
    pub(crate) path: String,
    pub(crate) what: String,
    pub(crate) lint: &'static str,
}

/// A lint: a function that returns all violations that it finds.
pub(crate) type Lint = fn(&Workspace) -> Vec<Violation>;

/// A crate's architectural layer, given by the first directory of its path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Layer {
    Core,
    Io,
    Apps,
    Lab,
    Xtask,
}

/// The kinds of dependencies to follow when searching the dependency graph.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DependencyScope {
    /// Only the dependencies that are needed to build the crate.
    Build,
    /// The dependencies that are needed to build the crate, plus its own dev-dependencies.
    BuildAndOwnTests,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} [{}]", self.path, self.what, self.lint)
    }
}

impl Package {
    /// Returns the layer that contains the package's directory, if any.
    pub(crate) fn layer(&self) -> Option<Layer> {
        let folder = self.folder.as_deref()?;
        match folder.split_once('/').unwrap_or((folder, "")) {
            ("xtask", "") => Some(Layer::Xtask),
            ("core", path) if is_one_folder(path) => Some(Layer::Core),
            ("io", path) if is_one_folder(path) => Some(Layer::Io),
            ("apps", path) if is_one_folder(path) => Some(Layer::Apps),
            ("lab", path) if is_one_folder(path) => Some(Layer::Lab),
            _ => None,
        }
    }

    /// Returns the last component of the package's directory.
    pub(crate) fn folder_name(&self) -> Option<&str> {
        self.folder.as_deref().and_then(|folder| folder.rsplit('/').next())
    }

    /// Returns the path of the package's Cargo.toml for messages, or the name of an external crate.
    pub(crate) fn manifest(&self) -> String {
        self.folder.as_ref().map_or_else(|| self.name.clone(), |folder| format!("{folder}/Cargo.toml"))
    }
}

impl Workspace {
    /// Returns the workspace members with their indexes in `packages`.
    pub(crate) fn members(&self) -> impl Iterator<Item = (usize, &Package)> {
        self.packages.iter().enumerate().filter(|(_, package)| package.folder.is_some())
    }

    /// Returns the direct dependencies between workspace members, including dev-dependencies.
    pub(crate) fn own_edges(&self) -> impl Iterator<Item = (&Package, &Package)> {
        let pairs = self
            .edges
            .iter()
            .filter_map(|edge| Some((self.packages.get(edge.from)?, self.packages.get(edge.to)?)));
        pairs.filter(|(from, to)| from.folder.is_some() && to.folder.is_some())
    }

    /// Returns all direct and indirect dependencies of `start`, each with the shortest chain of package names that leads to it.
    pub(crate) fn reached(&self, start: usize, through: DependencyScope) -> Vec<(&Package, String)> {
        let came_from = self.breadth_first(start, through);
        let others = came_from.keys().filter(|&&place| place != start);
        others.filter_map(|&place| Some((self.packages.get(place)?, self.chain(&came_from, place)))).collect()
    }

    fn breadth_first(&self, start: usize, through: DependencyScope) -> BTreeMap<usize, usize> {
        let counts =
            |edge: &Edge| !edge.dev || (edge.from == start && through == DependencyScope::BuildAndOwnTests);
        let mut came_from = BTreeMap::from([(start, start)]);
        let mut waiting = VecDeque::from([start]);
        while let Some(place) = waiting.pop_front() {
            for edge in self.edges.iter().filter(|edge| edge.from == place && counts(edge)) {
                came_from.entry(edge.to).or_insert_with(|| {
                    waiting.push_back(edge.to);
                    place
                });
            }
        }
        came_from
    }

    fn chain(&self, came_from: &BTreeMap<usize, usize>, end: usize) -> String {
        let step = |place: &usize| came_from.get(place).copied().filter(|before| before != place);
        let mut places: Vec<usize> = std::iter::successors(Some(end), step).collect();
        places.reverse();
        let names = places.iter().filter_map(|&place| self.packages.get(place));
        names.map(|package| package.name.as_str()).collect::<Vec<_>>().join(" -> ")
    }
}

fn is_one_folder(path: &str) -> bool {
    !path.is_empty() && !path.contains('/')
}

#[cfg(test)]
impl Workspace {
    /// Builds a dependency graph for tests. A path such as `core/model` is a workspace member, and a name such as `tokio` is an
    /// external crate. `a -> b` is a dependency, and `a ~> b` is a dev-dependency.
    pub(crate) fn from_graph(lines: &[&str]) -> Self {
        let mut workspace = Self::default();
        for line in lines {
            let arrow = if line.contains("~>") { "~>" } else { "->" };
            let places: Vec<usize> =
                line.split(arrow).map(|word| workspace.find_or_add_package(word.trim())).collect();
            for pair in places.windows(2) {
                workspace.edges.push(Edge { from: pair[0], to: pair[1], dev: arrow == "~>" });
            }
        }
        workspace
    }

    /// Builds a workspace for tests that has the given files and no packages.
    pub(crate) fn of_files(files: &[(&str, &str)]) -> Self {
        let file = |(path, text): &(&str, &str)| File { path: (*path).to_owned(), text: (*text).to_owned() };
        Self { files: files.iter().map(file).collect(), ..Self::default() }
    }

    fn find_or_add_package(&mut self, word: &str) -> usize {
        let folder = (word.contains('/') || word == "xtask").then(|| word.to_owned());
        let folder_name = word.rsplit('/').next().unwrap_or(word);
        let prefixed = word.contains('/') && !word.starts_with("apps/");
        let name = if prefixed { format!("tartan-{folder_name}") } else { folder_name.to_owned() };
        self.packages.iter().position(|package| package.name == name).unwrap_or_else(|| {
            self.packages.push(Package { name, folder });
            self.packages.len() - 1
        })
    }
}

//! A compact list of the paths to one prefix.

use std::ops::{Deref, DerefMut};
use std::{mem, slice};

use crate::path::Path;

/// The paths to a prefix. Most prefixes have one, which needs no allocation.
#[derive(Debug, Clone)]
pub(crate) enum PathList {
    One(Path),
    Other(Box<[Path]>),
}

impl Default for PathList {
    fn default() -> PathList {
        PathList::Other(Box::default())
    }
}

impl PathList {
    pub(crate) fn push(&mut self, path: Path) {
        if self.is_empty() {
            *self = PathList::One(path);
            return;
        }
        self.change(|paths| {
            paths.reserve_exact(1);
            paths.push(path);
        });
    }

    pub(crate) fn retain(&mut self, keeps: impl FnMut(&Path) -> bool) {
        self.change(|paths| paths.retain(keeps));
    }

    fn change(&mut self, change: impl FnOnce(&mut Vec<Path>)) {
        let mut paths = match mem::take(self) {
            PathList::One(path) => vec![path],
            PathList::Other(paths) => paths.into_vec(),
        };
        change(&mut paths);
        *self = match <[Path; 1]>::try_from(paths) {
            Ok([path]) => PathList::One(path),
            Err(paths) => PathList::Other(paths.into_boxed_slice()),
        };
    }
}

impl Deref for PathList {
    type Target = [Path];

    fn deref(&self) -> &[Path] {
        match self {
            PathList::One(path) => slice::from_ref(path),
            PathList::Other(paths) => paths,
        }
    }
}

impl DerefMut for PathList {
    fn deref_mut(&mut self) -> &mut [Path] {
        match self {
            PathList::One(path) => slice::from_mut(path),
            PathList::Other(paths) => paths,
        }
    }
}

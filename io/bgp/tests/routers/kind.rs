//! Helpers that run a test with both iBGP and eBGP, for features that exist in both.

use std::fmt;
use std::thread;

use crate::lan::OWN_AS;

/// The kind of a session (iBGP or eBGP), given by the AS numbers of its two ends.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Kind {
    /// The speaker's AS number.
    pub(crate) own_as: u32,
    /// The router's AS number.
    pub(crate) router_as: u32,
}

impl Kind {
    pub(crate) const INTERNAL: Kind = Kind { own_as: OWN_AS, router_as: OWN_AS };
    pub(crate) const EXTERNAL: Kind = Kind { own_as: OWN_AS, router_as: 65002 };

    pub(crate) fn is_internal(self) -> bool {
        self.own_as == self.router_as
    }
}

/// Formats the kind for use in the names of namespaces and threads.
impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_internal() { "ibgp" } else { "ebgp" })
    }
}

/// Runs a test with iBGP and eBGP in parallel, because it mostly waits. Each thread is named after its kind, so a panic shows
/// which one failed.
pub(crate) fn with_both_kinds(test: fn(Kind)) {
    thread::scope(|scope| {
        for kind in [Kind::INTERNAL, Kind::EXTERNAL] {
            let builder = thread::Builder::new().name(kind.to_string());
            builder.spawn_scoped(scope, move || test(kind)).unwrap();
        }
    });
}

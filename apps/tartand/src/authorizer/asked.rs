//! Collects the requests that proxies ask about, until the event loop passes them to the flow log.

use std::collections::{HashMap, HashSet};

use tartan_api::flows::ProxiedRequest;
use tartan_flows::{Asked, shape};

/// Maximum number of different requests between two collections.
const MAX_ENTRIES: usize = 4096;
/// Number of entries beyond which a request is kept only if it is the first of its client, target and verdict. One client with
/// ever new paths then cannot hide the others.
const MANY_ENTRIES: usize = 512;
/// Number of entries beyond which a request is left out if it differs from another one only in IDs.
const FEW_ENTRIES: usize = 16;

#[derive(Debug, Default)]
pub struct AskedRequests {
    /// The first and the last time of each request, in microseconds since the Unix epoch.
    pub periods: HashMap<Asked, [u64; 2]>,
    /// The number of requests whose client and target are not in `periods`.
    pub lost: u64,
    ends: HashSet<Asked>,
    shapes: HashSet<Asked>,
}

impl AskedRequests {
    pub fn note(&mut self, asked: Asked, now_us: u64) {
        if let Some([_, last]) = self.periods.get_mut(&asked) {
            *last = now_us;
            return;
        }
        let ends = Asked { request: ProxiedRequest::default(), ..asked };
        if self.periods.len() >= MANY_ENTRIES && self.ends.contains(&ends) {
            return;
        }
        let path = Vec::from_iter(shape(&asked.request)).join("/");
        let shaped =
            Asked { request: ProxiedRequest { method: asked.request.method.clone(), path }, ..asked };
        if self.periods.len() >= FEW_ENTRIES && self.shapes.contains(&shaped) {
            return;
        }
        if self.periods.len() >= MAX_ENTRIES {
            self.lost += 1;
            return;
        }
        self.ends.insert(ends);
        self.shapes.insert(shaped);
        self.periods.insert(asked, [now_us; 2]);
    }
}

#[cfg(test)]
mod tests {
    use tartan_model::Verdict;

    use super::*;

    fn asked(client: u16, path: usize) -> Asked {
        let request = ProxiedRequest { method: "GET".into(), path: format!("/{path}") };
        let client = [0xfd00, 0, 0, 0, 0, 0, 0, client].into();
        Asked { client, target: "[fd00:1::1]:80".parse().unwrap(), request, verdict: Verdict::Allow }
    }

    #[test]
    fn a_client_with_many_paths_hides_no_other_client() {
        let mut all = AskedRequests::default();
        (0..2 * MAX_ENTRIES).for_each(|path| all.note(asked(1, path), 1));
        all.note(asked(2, 0), 2);
        all.note(asked(2, 0), 3);
        assert_eq!(
            (all.periods.get(&asked(2, 0)), all.periods.len(), all.lost),
            (Some(&[2, 3]), FEW_ENTRIES + 1, 0)
        );
        (3..5000).for_each(|client| all.note(asked(client, 0), 4));
        assert!(all.periods.len() == MAX_ENTRIES && all.lost > 0);
    }
}

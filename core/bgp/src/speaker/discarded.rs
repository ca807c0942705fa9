//! The routes of a peer that never enter the table. They are kept only so that users can see them.

use std::collections::BTreeMap;
use std::mem::discriminant;
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::Cidr;

use crate::attribute::Attributes;
use crate::best_path::Rejection;
use crate::prefix::Nlri;
use crate::report::PathReport;
use crate::speaker::next_hop_of;

/// Maximum number of discarded routes that are kept for a peer. They do not count toward its limit of prefixes.
const MAX_ROUTES: usize = 1000;

/// The discarded routes of one session.
#[derive(Debug, Default)]
pub(super) struct Discarded {
    routes: BTreeMap<(Cidr, u32), (Arc<Attributes>, Rejection)>,
    /// One example of each reason that has occurred.
    reasons: Vec<Rejection>,
}

impl Discarded {
    /// Records a route. Returns true if it is the session's first one with this reason.
    pub(super) fn insert(&mut self, route: Nlri, attributes: Arc<Attributes>, reason: Rejection) -> bool {
        self.remove(route);
        if self.routes.len() < MAX_ROUTES {
            self.routes.insert((route.prefix, route.path_id), (attributes, reason));
        }
        let is_new = self.reasons.iter().all(|known| discriminant(known) != discriminant(&reason));
        self.reasons.extend(is_new.then_some(reason));
        is_new
    }

    pub(super) fn remove(&mut self, route: Nlri) {
        self.routes.remove(&(route.prefix, route.path_id));
    }

    pub(super) fn count(&self) -> usize {
        self.routes.len()
    }

    /// Returns the routes within a range, or all of them.
    pub(super) fn report(&self, peer: IpAddr, range: Option<Cidr>) -> impl Iterator<Item = PathReport> {
        let asked =
            self.routes.iter().filter(move |((prefix, _), _)| range.is_none_or(|it| it.covers(prefix)));
        asked.map(move |((prefix, _), (attributes, reason))| PathReport {
            prefix: *prefix,
            peer,
            next_hop: next_hop_of(attributes),
            attributes: attributes.clone(),
            rejection: Some(*reason),
        })
    }
}

//! Tables of the BGP speaker: its peers, and the paths that they announce.

use tartan_api::verb::{BgpPeerRow, BgpRouteRow};

use super::{Rows, list, some, yes};

impl Rows for BgpPeerRow {
    const HEADER: &[&str] = &[
        "NAME",
        "ADDRESS",
        "AS",
        "STATE",
        "BFD",
        "RECEIVED",
        "ACCEPTED",
        "ADVERTISED",
        "SINCE",
        "LAST ERROR",
        "DISCARDED",
    ];
    const BRIEF: &[&str] = &["NAME", "AS", "STATE", "BFD", "RECEIVED", "ACCEPTED", "SINCE"];
    const NOTES: &[&str] = &["LAST ERROR"];
    const PLURAL: &str = "BGP peers";
    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.address.to_string(),
            self.asn.to_string(),
            self.state.clone(),
            some(self.bfd.as_ref()),
            self.received.to_string(),
            self.accepted.to_string(),
            self.advertised.to_string(),
            some(self.since.as_ref()),
            some(self.last_error.as_ref()),
            self.discarded.to_string(),
        ]
    }
}

impl Rows for BgpRouteRow {
    const HEADER: &[&str] = &["PREFIX", "NEXT HOP", "PEER", "AS PATH", "COMMUNITIES", "BEST", "REASON"];
    const BRIEF: &[&str] = &["PREFIX", "BEST", "NEXT HOP", "PEER", "AS PATH"];
    const NOTES: &[&str] = &["REASON"];
    const PLURAL: &str = "BGP routes";
    fn cells(&self) -> Vec<String> {
        vec![
            self.prefix.to_string(),
            list(&self.next_hops),
            self.peer.clone(),
            list(&self.as_path),
            list(&self.communities),
            yes(self.best),
            some(self.reason.as_ref()),
        ]
    }
}

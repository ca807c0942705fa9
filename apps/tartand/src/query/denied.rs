//! Reports denied traffic: packets dropped by the anti-spoofing guards or by policies, and HTTP requests denied by
//! proxies.

use std::collections::BTreeMap;

use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::DeniedRow;
use tartan_dataplane::Reason;
use tartan_decide::query;
use tartan_model::IfName;

use crate::query::View;
use crate::reply::failure;
use crate::state::time_of;

impl View<'_> {
    /// Returns the rows of `tartan denied`.
    pub(crate) fn denied(&self) -> Result<Vec<DeniedRow>, Failure> {
        let mut rows = self.denied_by_guards()?;
        let world = self.state.world();
        let time = |after| time_of(self.denials.start() + after);
        rows.extend(query::report_denials(world, self.denials.denials(), time));
        rows.extend(query::report_refused_requests(
            world,
            &self.proxies.denied_requests(self.denials.start()),
            time,
        ));
        Ok(rows)
    }

    /// Returns the traffic that the anti-spoofing guards dropped, with one row per interface and reason. Counters from
    /// several tables are added up.
    pub(super) fn denied_by_guards(&self) -> Result<Vec<DeniedRow>, Failure> {
        let counted = self.kernel.denied().map_err(|error| {
            failure(FailureCode::Kernel, format!("cannot read the log of denied packets: {error}"))
        })?;
        let mut rows: BTreeMap<(IfName, Reason), (u64, u64)> = BTreeMap::new();
        for denied in counted {
            let (packets, bytes) = rows.entry((denied.interface.clone(), denied.reason)).or_default();
            *packets = packets.saturating_add(denied.packets);
            *bytes = bytes.saturating_add(denied.bytes);
        }
        let row = |((link, reason), (packets, bytes)): ((IfName, Reason), (u64, u64))| DeniedRow {
            pod: self.state.world().workloads.pod_of(&link).cloned(),
            link: Some(link),
            reason: reason.to_string(),
            packets,
            bytes,
            connection: None,
        };
        Ok(rows.into_iter().map(row).collect())
    }
}

//! `tartan denied --follow`: shows packets as they are denied.

use std::time::Duration;

use anyhow::Result;
use tartan_api::rpc::Request;
use tartan_api::verb::{DeniedConnection, DeniedRow};

use crate::client::fleet::agent;
use crate::client::target::Shared;
use crate::output::table;
use crate::output::{Output, json, offer, offer_text};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// What is refused from now on: rows with what came since the last look.
pub(crate) fn follow(shared: &Shared) -> Result<()> {
    let agent = agent(shared)?;
    let mut lines = table::DeniedLines::default();
    let mut before: Vec<DeniedRow> = agent.ask(&Request::Denied)?;
    loop {
        std::thread::sleep(POLL_INTERVAL);
        let now: Vec<DeniedRow> = agent.ask(&Request::Denied)?;
        let rows: Vec<DeniedRow> = now.iter().filter_map(|row| since(&before, row)).collect();
        let is_read = match shared.output {
            Output::Json => offer(&rows.iter().map(json).collect::<Result<String>>()?)?,
            Output::Table | Output::Wide | Output::Yaml => offer_text(&lines.next(&rows))?,
        };
        if !is_read {
            return Ok(());
        }
        before = now;
    }
}

/// What of a row is new. A counter that was made anew counts from its beginning.
fn since(before: &[DeniedRow], row: &DeniedRow) -> Option<DeniedRow> {
    let old = before.iter().find(|old| is_of_one(old, row));
    let old = old.filter(|old| old.packets <= row.packets && old.bytes <= row.bytes);
    let (packets, bytes) = old.map_or((0, 0), |old| (old.packets, old.bytes));
    let new = DeniedRow { packets: row.packets - packets, bytes: row.bytes - bytes, ..row.clone() };
    (new.packets > 0).then_some(new)
}

/// Whether two rows count the same. Whose addresses they are, and which policy refuses it, may have changed.
fn is_of_one(a: &DeniedRow, b: &DeniedRow) -> bool {
    match (&a.connection, &b.connection) {
        (None, None) => (&a.link, &a.reason) == (&b.link, &b.reason),
        (Some(a), Some(b)) => {
            let of = |one: &DeniedConnection| {
                (one.direction, one.from.address, one.to.address, one.port, one.icmp_type)
            };
            of(a) == of(b) && (&a.protocol, &a.request) == (&b.protocol, &b.request)
        }
        _ => false,
    }
}

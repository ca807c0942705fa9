//! `tartan denied --follow`, which shows denied packets live, and `--staged`, which shows what staged policies would deny.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use tartan_api::rpc::Request;
use tartan_api::verb::{DeniedConnection, DeniedRow};

use super::flows::{Breakage, cut_host_connections};
use super::inspect::sections;
use crate::args::ObservedArgs;
use crate::client::fleet::agent;
use crate::client::target::Shared;
use crate::output::table;
use crate::output::terminal::Terminal;
use crate::output::{Output, json, print_text, say, try_print, try_print_text};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Lists the observed traffic that staged policies would deny, and then the established connections that they would cut.
pub(crate) fn staged(shared: &Shared, since: Option<Duration>) -> Result<ExitCode> {
    let unchecked =
        |error: &anyhow::Error| say(format_args!("warning: observed traffic was not checked: {error:#}"));
    let breakage = Breakage::find(shared, &ObservedArgs { since, flows: Vec::new() }, Vec::new(), true)
        .inspect_err(unchecked)
        .ok();
    if breakage.as_ref().is_some_and(|it| !it.has_staged_policies()) {
        say(format_args!("note: there are no staged policies"));
    }
    let Some(breakage) = breakage.filter(Breakage::has_staged_policies) else {
        return sections(shared, Request::Staged, table::ending);
    };
    breakage.print_notes();
    if shared.output == Output::Json {
        if !breakage.rows.is_empty() {
            say(format_args!(
                "warning: observed traffic would be denied; list it with: tartan flows --staged --summary -o json"
            ));
        }
    } else if Terminal::get().is_some() {
        print_text(&table::breakage(&breakage))?;
        let of_hosts = cut_host_connections(shared)?;
        if !of_hosts.is_empty() {
            print_text(&format!(
                "\nestablished connections of nodes that would be cut:\n{}",
                table::ending(&of_hosts)
            ))?;
        }
        return breakage.require_answers().map(|()| ExitCode::SUCCESS);
    } else if !breakage.rows.is_empty() {
        print_text(&(table::breakage(&breakage) + "\nestablished connections:\n"))?;
    } else {
        say(format_args!("note: {}", table::breakage(&breakage).trim_end()));
    }
    sections(shared, Request::Staged, table::ending)
}

/// Polls the agent, and prints the packets that were denied since the previous poll.
pub(crate) fn follow(shared: &Shared) -> Result<()> {
    let agent = agent(shared)?;
    let mut lines = table::DeniedLines::default();
    let mut before: Vec<DeniedRow> = agent.ask(&Request::Denied)?;
    loop {
        std::thread::sleep(POLL_INTERVAL);
        let now: Vec<DeniedRow> = agent.ask(&Request::Denied)?;
        let rows: Vec<DeniedRow> = now.iter().filter_map(|row| increase_since(&before, row)).collect();
        let is_read = match shared.output {
            Output::Json => try_print(&rows.iter().map(json).collect::<Result<String>>()?)?,
            Output::Table | Output::Wide | Output::Yaml => try_print_text(&lines.next(&rows))?,
        };
        if !is_read {
            return Ok(());
        }
        before = now;
    }
}

/// Returns the increase of a row's counters since the previous poll, or `None` if there is none. A counter that was reset
/// counts from zero.
fn increase_since(before: &[DeniedRow], row: &DeniedRow) -> Option<DeniedRow> {
    let old = before.iter().find(|old| is_same_counter(old, row));
    let old = old.filter(|old| old.packets <= row.packets && old.bytes <= row.bytes);
    let (packets, bytes) = old.map_or((0, 0), |old| (old.packets, old.bytes));
    let new = DeniedRow { packets: row.packets - packets, bytes: row.bytes - bytes, ..row.clone() };
    (new.packets > 0).then_some(new)
}

/// Returns true if two rows count the same traffic. Ignores the owners of the addresses and the denying policy, which can
/// change between polls.
fn is_same_counter(a: &DeniedRow, b: &DeniedRow) -> bool {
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

//! `tartand --restore-firewall`: loads the node's last host firewall at boot, before any interface is up.

use std::path::Path;
use std::time::Instant;

use anyhow::{anyhow, bail};
use tartan_dataplane::{Key, NetnsRole, Row};
use tartan_decide::{Update, lower};
use tartan_kernel::{Kernel, Marks};
use tartan_reconcile::{Reconciler, Sweep};
use tracing::info;

use crate::cluster;
use crate::node::Lock;
use crate::state::Journal;

/// Loads the nftables rules of the last known state, if the node has a host firewall and the kernel has no rules of Tartan.
///
/// # Errors
/// Fails if the saved state is damaged, or if the kernel refuses the rules.
pub(crate) fn restore_firewall(state_dir: &Path) -> anyhow::Result<()> {
    if !state_dir.exists() {
        return Ok(());
    }
    // A running agent has its own rules.
    let Ok(_lock) = Lock::take(state_dir) else { return Ok(()) };
    let Some(mut world) = cluster::last_world(state_dir)? else { return Ok(()) };
    let mut journal = Journal::open_in_boot(state_dir, None)?;
    for update in journal.uplink_and_epoch()?.into_iter().chain([Update::InSync]) {
        world.apply(update).map_err(|refused| anyhow!("{refused}"))?;
    }
    let records = world.finish_batch().records;
    if !world.policy.has_host_firewall() {
        return Ok(());
    }

    let mut kernel = Kernel::open(Marks::Node)?;
    let mut rows = Reconciler::new(NetnsRole::Node);
    rows.poll_events(&mut kernel, Instant::now())?;
    if rows.observed().rows.get(&Key::Ruleset).is_some() {
        return Ok(());
    }
    // The agent must begin a later epoch, so that it evaluates the connections that these rules accept. A full disk must
    // not leave the host open, though.
    journal.persist(records).ok();
    for scope in world.scopes() {
        let mut wanted = world.decide(&scope).choice.map(|choice| lower(&choice, None)).unwrap_or_default();
        wanted.retain(|row| matches!(row, Row::Ruleset(_) | Row::Element(_) | Row::Policy(_)));
        rows.set_desired(&scope, wanted);
    }
    rows.reconcile(&mut kernel, Sweep::Later, Instant::now())?;
    if let Some(missing) = rows.all_out_of_sync().next() {
        bail!("cannot load the host firewall: {}", crate::kernel::describe(&missing));
    }
    info!("loaded the host firewall from this node's copy of the store");
    Ok(())
}

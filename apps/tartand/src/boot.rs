//! `tartand --restore-firewall`: loads the node's last host firewall at boot, before any interface is up.

use std::fs;
use std::path::Path;
use std::time::Instant;

use anyhow::{anyhow, bail};
use nix::unistd::{AccessFlags, access};
use tartan_dataplane::{Key, NetnsRole, Row};
use tartan_decide::{Update, World, lower};
use tartan_kernel::{Kernel, Marks};
use tartan_model::{Mtu, Uplink};
use tartan_reconcile::{Reconciler, Sweep};
use tempfile::TempDir;
use tracing::{info, warn};

use crate::cluster;
use crate::node::{AgentRuns, Lock};
use crate::state::Journal;

/// Loads the nftables rules of the last known state, if the node has a host firewall and the kernel has no rules of Tartan.
///
/// # Errors
/// Fails if the saved state is damaged, or if the kernel refuses the rules.
pub(crate) fn restore_firewall(state_dir: &Path) -> anyhow::Result<()> {
    if !state_dir.exists() {
        return Ok(());
    }
    if access(state_dir, AccessFlags::W_OK).is_err() {
        return restore_from(writable_copy(state_dir)?.path());
    }
    restore_from(state_dir)
}

/// SQLite cannot open the databases on a file system that has become read-only.
fn writable_copy(state_dir: &Path) -> anyhow::Result<TempDir> {
    let folder = tempfile::tempdir_in("/run")?;
    for entry in fs::read_dir(state_dir)? {
        let name = entry?.file_name();
        let is_needed = |prefix: &&str| name.as_encoded_bytes().starts_with(prefix.as_bytes());
        if ["tartand.lock", "store.db", "mesh.db", "records.db"].iter().any(is_needed) {
            fs::copy(state_dir.join(&name), folder.path().join(&name))?;
        }
    }
    Ok(folder)
}

fn restore_from(state_dir: &Path) -> anyhow::Result<()> {
    let _lock = match Lock::take(state_dir) {
        // A running agent has its own rules.
        Err(error) if error.is::<AgentRuns>() => return Ok(()),
        lock => lock?,
    };
    let Some(mut world) = cluster::last_world(state_dir)? else { return Ok(()) };
    // A damaged journal stops the agent, so the host needs these rules all the more.
    let mut journal = Journal::open_in_boot(state_dir, None).inspect_err(|error| warn!("{error:#}")).ok();
    let saved = journal.as_mut().and_then(|journal| journal.uplink_and_epoch().ok());
    let mut saved = saved.unwrap_or_default();
    let knows_uplink = saved.iter().any(|update| matches!(update, Update::LastUplink(_)));
    if !knows_uplink {
        saved.push(Update::Uplink(Ok(placeholder_uplink()?)));
    }
    for update in saved.into_iter().chain([Update::InSync]) {
        world.apply(update).map_err(|refused| anyhow!("{refused}"))?;
    }
    let records = world.finish_batch().records;
    if world.policy.has_host_firewall() {
        // The agent must begin a later epoch, so that it evaluates the connections that these rules accept. A full disk must
        // not leave the host open, though.
        load(&world, || drop(journal.as_mut().map(|journal| journal.persist(records))))?;
    }
    if !knows_uplink && world.policy.has_host_endpoint_without_link() {
        bail!(
            "cannot load the rules of a HostEndpoint without interfaceName, because records.db is lost or damaged"
        );
    }
    Ok(())
}

/// Loads the rules, unless the kernel has Tartan's. Calls `prepare` just before.
fn load(world: &World, prepare: impl FnOnce()) -> anyhow::Result<()> {
    let mut kernel = Kernel::open(Marks::Node)?;
    let mut rows = Reconciler::new(NetnsRole::Node);
    rows.poll_events(&mut kernel, Instant::now())?;
    if rows.observed().rows.get(&Key::Ruleset).is_some() {
        return Ok(());
    }
    prepare();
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

/// Policies are computed only for a node that has an uplink.
fn placeholder_uplink() -> anyhow::Result<Uplink> {
    Ok(Uplink {
        name: "lo".parse()?,
        mtu: Mtu::IPV6_MIN,
        addresses: vec!["127.0.0.1/8".parse()?, "::1/128".parse()?],
        public_addresses: Vec::new(),
        is_strict: false,
        preferred: None,
        by_default_route: false,
    })
}

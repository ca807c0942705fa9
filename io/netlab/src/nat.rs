//! Simulates home NAT routers. Each has a private link to its nodes, masquerades their outgoing connections, and drops incoming
//! ones.

use std::os::fd::AsFd;

use anyhow::{Result, anyhow, bail};
use serde::{Deserialize, Serialize};
use tartan_dataplane::nftables::{
    Base, BaseKind, Chain, CtState, DROP, Field, Hook, Statement, Table, TableFamily, TableId,
};
use tartan_kernel::{Batch, Nftables, netns};

use crate::error::Usage;
use crate::names::{LabName, LabNode};
use crate::state::{self, State};
use crate::store::LabStore;
use crate::{fault, wire};

const TABLE: &str = "tartan-lab";
/// The netfilter priority of source NAT (`NF_IP_PRI_NAT_SRC`).
const SOURCE_NAT: i32 = 100;

/// A NAT router of a lab.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NatRouter {
    pub name: LabNode,
    /// The router's number among all nodes and routers, which determines its external address.
    pub index: u32,
    /// True if each connection gets a random source port. Otherwise a port is kept if it is free.
    pub has_random_ports: bool,
}

/// The NAT router to place a new node behind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Behind {
    /// The router's name. The router is created together with its first node.
    pub router: LabNode,
    /// See [`NatRouter::has_random_ports`].
    pub has_random_ports: bool,
}

/// Records the router in the lab's state. Returns the router if it is new and must be created.
pub(crate) fn claim(state: &mut State, behind: &Behind) -> Result<Option<NatRouter>> {
    let (lab, name) = (&state.name, &behind.router);
    if state.store != LabStore::Gossip {
        bail!(Usage(format!(
            "lab {lab}: only a mesh works through NAT; create one: tartan lab up --preset weave"
        )));
    }
    if state.nodes.iter().all(|node| node.behind.is_some()) {
        bail!(Usage(format!("lab {lab}: a mesh needs one node that is not behind NAT; add that first")));
    }
    match state.nat_routers.iter().find(|router| router.name == *name) {
        Some(router) if behind.has_random_ports && !router.has_random_ports => {
            bail!(Usage(format!(
                "lab {lab}: the router {name} preserves ports; omit --random-ports, or name a new router"
            )))
        }
        Some(_) => Ok(None),
        None => {
            let index = state.allocate_index(name)?;
            let router = NatRouter { name: name.clone(), index, has_random_ports: behind.has_random_ports };
            state.nat_routers.push(router.clone());
            Ok(Some(router))
        }
    }
}

/// Creates a router's namespace, links and rules.
pub(crate) fn create(state: &State, router: &NatRouter) -> Result<()> {
    wire::plug_nat_router(&state.name, router.name.as_str(), router.index, state.layout())?;
    let mut batch = Batch::default();
    batch.add_table(TableFamily::Inet, TABLE, 0);
    batch.fill_table(&table(router));
    let netns = wire::open(&state.name.netns(router.name.as_str()))?;
    let mut nftables = netns::run_in(netns.as_fd(), Nftables::open)??;
    let refused =
        |reasons| anyhow!("the kernel refused the rules of the router {}: {reasons:?}", router.name);
    nftables.commit(&batch).map_err(refused)
}

/// Removes the NAT routers that no longer have any nodes.
pub(crate) fn remove_unused(lab: &LabName) -> Result<()> {
    let state = state::load(lab)?;
    let is_used =
        |router: &NatRouter| state.nodes.iter().any(|node| node.behind.as_ref() == Some(&router.name));
    for router in state.nat_routers.iter().filter(|router| !is_used(router)) {
        fault::forget_node(lab, &router.name)?;
        netns::remove(&lab.netns(router.name.as_str()))?;
        state::change(lab, |state| {
            state.nat_routers.retain(|other| other != router);
            Ok(())
        })?;
    }
    Ok(())
}

fn table(router: &NatRouter) -> Table {
    let outside = |field| Statement::Is(field, format!("{}\0", wire::INTERFACE).into_bytes().into());
    let chain = |name: &'static str, kind, hook, priority, rule| Chain {
        name: name.into(),
        base: Some(Base { kind, hook, priority }),
        rules: vec![rule],
    };
    let refuse = || vec![outside(Field::Iifname), Statement::InState(&[CtState::New]), DROP];
    let masquerade =
        if router.has_random_ports { Statement::Masquerade(None) } else { Statement::MasqueradeKeepingPort };
    let chains = vec![
        chain("input", BaseKind::Filter, Hook::Input, 0, refuse()),
        chain("forward", BaseKind::Filter, Hook::Forward, 0, refuse()),
        chain(
            "masquerading",
            BaseKind::Nat,
            Hook::Postrouting,
            SOURCE_NAT,
            vec![outside(Field::Oifname), masquerade],
        ),
    ];
    Table { id: TableId { family: TableFamily::Inet, name: TABLE }, sets: Vec::new(), chains }
}

//! Reads a member's records without starting the member.

use std::path::Path;

use anyhow::Context;
use tartan_gossip::{Mesh, Moment, Own, Start};
use tartan_store::{Sqlite, Store};

use crate::cluster::gossip::files::{ADMISSION, DATABASE};
use crate::cluster::gossip::member::clock;
use crate::cluster::saved::Owner;

pub(in crate::cluster) fn saved_records(
    state_dir: &Path,
    owner: &Owner,
) -> anyhow::Result<Vec<(String, Vec<u8>)>> {
    let saved = Sqlite::open(&state_dir.join(DATABASE))?.list("")?.entries.into_iter();
    let entries = Vec::from_iter(saved.filter(|it| it.key != ADMISSION).map(|it| (it.key, it.value)));
    if entries.is_empty() {
        return Ok(entries);
    }
    let own = Own { node: owner.id, name: owner.name.clone(), machine: 0 };
    let start = Start::Resume { entries, is_same_boot: false };
    let mesh = Mesh::new(own, start, [0; 32], clock(Moment::ZERO)).context("cannot read the mesh's state")?;
    Ok(mesh.records("").map(|(key, value)| (key.into(), value.into())).collect())
}

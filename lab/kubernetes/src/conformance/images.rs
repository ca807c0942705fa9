//! Builds substitutes for the suites' images, because the lab cannot reach a registry. They all share one layer.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use tartan_vm::{Suite, build_once};

use super::suites::{INVALID_SEGMENT_SERVER, Suites};
use crate::cache::Cache;
use crate::command::run;
use crate::image::{Image, Variant};
use crate::pki::{Authority, Subject};

/// The programs of this machine that tests run in pods. BusyBox supplies the rest.
const TOOLS: [&str; 9] = [
    "/bin/bash",
    "/bin/ip",
    "/bin/nc.openbsd",
    "/bin/ss",
    "/usr/bin/curl",
    "/usr/bin/dig",
    "/usr/bin/getent",
    "/usr/bin/nslookup",
    "/usr/bin/wget",
];
const IPERF_SCRIPT: &str = r#"#!/bin/sh
exec /iperf/usr/lib/*-gnu/ld-linux* --library-path /iperf/usr/lib/*-gnu /iperf/usr/bin/iperf "$@"
"#;

/// Writes one archive with all images. Temporary files go into `work`.
pub(super) fn save(suites: &Suites, cache: &Cache, work: &Path, archive: &Path) -> Result<()> {
    let image = Image::new(work)?;
    let root = image.root();
    image.add_image(&cache.image("coredns"))?;
    symlink("bin/coredns", root.join("coredns"))?;
    for tool in TOOLS {
        image.add_program(Path::new(tool))?;
    }
    image.link("nc", "nc.openbsd")?;
    // The shell of a static BusyBox would prefer its own commands to these tools.
    image.link("sh", "bash")?;
    image.add_busybox()?;
    add_iperf(&image, cache, work)?;
    // The tests expect BusyBox's wget, which tries once. Debian 12's build of it crashes with `-T`.
    fs::write(root.join("etc/wgetrc"), "tries = 1\n")?;
    fs::write(root.join("etc/nsswitch.conf"), "hosts: files dns\n")?;
    fs::copy(suites.program("agnhost"), root.join("agnhost"))?;
    image.add_program(&suites.program(INVALID_SEGMENT_SERVER))?;
    Authority::new()?.issue(&root, "localhost", Subject { user: "localhost", ..Subject::default() })?;
    let variants: Vec<Variant> = suites.images().iter().map(|name| variant(name)).collect();
    image.save_variants(&variants, archive)
}

/// Adds Debian 13's iperf with its own libraries. The suite cannot parse the output of Debian 12's.
fn add_iperf(image: &Image, cache: &Cache, work: &Path) -> Result<()> {
    let unpacked = cache.root().join("iperf");
    build_once(&unpacked, "the cache of iperf", |folder| {
        Suite::read("trixie", work)?.unpack(&["iperf", "libc6", "libgcc-s1", "libstdc++6"], folder)
    })?;
    run(Command::new("cp").arg("--archive").arg(unpacked).arg(image.root()))?;
    let script = image.root().join("bin/iperf");
    fs::write(&script, IPERF_SCRIPT)?;
    Ok(fs::set_permissions(script, Permissions::from_mode(0o755))?)
}

fn variant(name: &str) -> Variant<'_> {
    if name.contains("/agnhost:") {
        return Variant { name, entrypoint: &["/agnhost"], arguments: &["pause"] };
    }
    if name.contains(INVALID_SEGMENT_SERVER) {
        return Variant { name, entrypoint: &[INVALID_SEGMENT_SERVER], arguments: &[] };
    }
    // Pods with other images either have their own command, or only need to keep running.
    Variant { name, entrypoint: &[], arguments: &["/agnhost", "pause"] }
}

//! Builds substitutes for the suites' images, because the lab cannot reach a registry. They all share one layer.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::Result;

use super::suites::{INVALID_SEGMENT_SERVER, Suites};
use crate::cache::Cache;
use crate::image::{Image, Variant};
use crate::pki::{Authority, Subject};

/// The programs of this machine that tests run in pods. BusyBox supplies the rest.
const TOOLS: [&str; 10] = [
    "/bin/bash",
    "/bin/ip",
    "/bin/nc.openbsd",
    "/bin/ss",
    "/usr/bin/curl",
    "/usr/bin/dig",
    "/usr/bin/getent",
    "/usr/bin/iperf",
    "/usr/bin/nslookup",
    "/usr/bin/wget",
];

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
    // The tests expect BusyBox's wget, which tries once. Debian 12's build of it crashes with `-T`.
    fs::write(root.join("etc/wgetrc"), "tries = 1\n")?;
    fs::write(root.join("etc/nsswitch.conf"), "hosts: files dns\n")?;
    fs::copy(suites.program("agnhost"), root.join("agnhost"))?;
    image.add_program(&suites.program(INVALID_SEGMENT_SERVER))?;
    Authority::new()?.issue(&root, "localhost", Subject { user: "localhost", ..Subject::default() })?;
    let variants: Vec<Variant> = suites.images().iter().map(|name| variant(name)).collect();
    image.save_variants(&variants, archive)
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

//! Prepares the machine for the tests that create namespaces.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use crate::run;

/// This directory exists while the module `br_netfilter` is loaded.
const BRIDGE_SYSCTLS: &str = "/proc/sys/net/bridge";

/// Prints a warning for each step that fails, because most tests can run without it. Needs root.
pub(super) fn prepare(root: &Path) {
    for outcome in [keep_namespace_folder(root), load_bridge_filter(root)] {
        if let Err(error) = outcome {
            println!("warning: {error:#}");
        }
    }
}

/// Makes `/run/netns` a permanent mount point, which is a side effect of `ip netns add`. Otherwise the first lab would mount it
/// and the last lab would unmount it, possibly while another test creates a namespace there.
fn keep_namespace_folder(root: &Path) -> Result<()> {
    let name = format!("tartan-test-{}", std::process::id());
    for verb in ["add", "delete"] {
        run::captured(&mut run::command("ip", root, &["netns", verb, &name]))?;
    }
    Ok(())
}

/// Loads `br_netfilter`, which the kernel never loads on demand. As with the Debian package, the host's own bridges stay
/// unfiltered, so that its virtual machines keep their connections.
fn load_bridge_filter(root: &Path) -> Result<()> {
    if Path::new(BRIDGE_SYSCTLS).exists() {
        return Ok(());
    }
    run::shown(&mut run::command("modprobe", root, &["br_netfilter"]))
        .context("the tests of bridged pods will fail without the kernel module br_netfilter")?;
    for table in ["iptables", "ip6tables", "arptables"] {
        let path = format!("{BRIDGE_SYSCTLS}/bridge-nf-call-{table}");
        fs::write(&path, "0").with_context(|| format!("cannot write 0 to {path}"))?;
    }
    Ok(())
}

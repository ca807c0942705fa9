//! Runs the basic feature checks for each preset, with encryption `required` and `off`.

use tartan_kubernetes::{Families, Options, ProxyMode};

use crate::common::Shared;
use crate::common::everyday::Everyday;

const PASSWORD: &str = "--set=authentication=password";

/// Installs Tartan with `encryption: required` and these flags, and runs the checks with and then without encryption.
fn check(flags: &[&str], proxy: ProxyMode) {
    let Some(cluster) = Shared::bare(Options { family: Families::Dual, proxy }) else { return };
    let manifest = cluster.manifest(&[flags, &["--set=encryption=required"]].concat()).unwrap();
    cluster.load_image(&manifest).unwrap();
    cluster.apply(&manifest).unwrap();
    if flags.contains(&PASSWORD) {
        cluster.create_password();
    }
    cluster.wait_for_network().unwrap();
    cluster.wait_until_encrypted();
    let everyday = Everyday::deploy(&cluster);
    everyday.check(true);
    cluster.end_encryption();
    everyday.check(false);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn flannel() {
    check(&[], ProxyMode::Iptables);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn calico() {
    check(&["--preset=calico"], ProxyMode::Nftables);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn canal() {
    check(&["--preset=canal", PASSWORD], ProxyMode::Nftables);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn weave() {
    check(&["--preset=weave"], ProxyMode::Iptables);
}

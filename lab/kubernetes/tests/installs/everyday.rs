//! The everyday checks for each preset, with encryption off and `required`.

use tartan_kubernetes::{Families, Options, ProxyMode};

use crate::common::Shared;
use crate::common::everyday::Everyday;

fn check(preset: &str, proxy: ProxyMode) {
    let Some(cluster) = Shared::bare(Options { family: Families::Dual, proxy }) else { return };
    let flags = ["--preset", preset, "--set", "secrets=[encryption]", "--set", "encryption=required"];
    let manifest = cluster.manifest(&flags).unwrap();
    cluster.load_image(&manifest).unwrap();
    cluster.apply(&manifest).unwrap();
    cluster.create_password();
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
    check("flannel", ProxyMode::Iptables);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn calico() {
    check("calico", ProxyMode::Nftables);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn canal() {
    check("canal", ProxyMode::Nftables);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn weave() {
    check("weave", ProxyMode::Iptables);
}

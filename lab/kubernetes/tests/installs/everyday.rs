//! The everyday checks for each preset, with encryption off and `required`.

use serde_json::json;
use tartan_kubernetes::{Families, Options, ProxyMode};
use tartan_scenarios::wait_until;

use crate::common::everyday::Everyday;
use crate::common::{PATIENCE, Shared};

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
    cluster.edit_network(&json!({"encryption": "off"}));
    wait_until("no node uses the sleeve", PATIENCE, || {
        let peers = cluster.json(&["tartan", "peers"]);
        let rows = peers.as_object().into_iter().flatten().flat_map(|(_, rows)| rows.as_array().unwrap());
        rows.filter(|row| row["path"] == "vxlan" || row["path"] == "direct").count() == 6
    });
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
